"""`on_mesh` splits models as large ones are written: under `scan`, with odd sizes, experts and their own shardings."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from flax import nnx
from helpers import own_models, tiny_models
from helpers.own_models import (
    ROWS,
    TOKENS,
    assert_close,
    assert_trains_as_one_device,
    method_of,
    on_one_device,
    trained,
)
from jax import lax

from jfed import algorithms, checkpoint, clients, data, local, mesh, messages, models, parallel, sampling, tree
from jfed.local import regularisers

KEY = jax.random.key(0)
slow = pytest.mark.slow


def stack(layers, *, axis=0, reverse=False, width=12):
    """Dense layers under `scan`, whose outputs the head reads too."""

    def init(key):
        blocks = jnp.moveaxis(jax.random.normal(key, (layers, width, width)) / 4, 0, axis)
        return {"blocks": blocks, "head": jax.random.normal(key, (layers, 3))}

    def block(h, w):
        return h + jnp.tanh(h @ w), h.mean(1)

    def apply(params, x):
        h, means = lax.scan(
            block, jnp.resize(x.T, (width, len(x))).T, jnp.moveaxis(params["blocks"], axis, 0), reverse=reverse
        )
        return h[:, :3] + means.T @ params["head"]

    return models.from_pair(init, apply)


class Normalised(nn.Module):
    train: bool = False

    @nn.compact
    def __call__(self, x):
        def block(_, h, __):
            return h + nn.relu(nn.BatchNorm(not self.train)(nn.Dense(12, use_bias=False)(h))), None

        stacked = {"variable_axes": {"params": 0, "batch_stats": 0}, "split_rngs": {"params": True}}
        return nn.scan(block, length=4, **stacked)(self, x, None)[0][:, :3]


class InNnx(nnx.Module):
    def __init__(self, rngs):
        self.blocks = nnx.vmap(lambda key: nnx.Linear(12, 12, rngs=nnx.Rngs(key)))(jax.random.split(rngs.params(), 4))

    def __call__(self, x):
        step = nnx.remat(lambda h, block: h + jnp.tanh(block(h)))
        return nnx.scan(step, in_axes=(nnx.Carry, 0), out_axes=nnx.Carry)(x, self.blocks)[:, :3]


def frozen_stack():
    base = stack(4)
    blocks = np.asarray(base.init(KEY)["blocks"])
    return models.from_pair(
        lambda key: base.init(key)["head"], lambda head, x: base.apply({"blocks": blocks, "head": head}, x)
    )


SCANNED = {
    "reversed, along the second axis": lambda: stack(5, axis=1, reverse=True),
    "BatchNorm": lambda: models.from_linen(Normalised(), ROWS["x"]),
    "NNX": lambda: models.from_nnx(InNnx),
    "within a checkpoint": lambda: models.from_pair(stack(4).init, jax.checkpoint(lambda w, x: stack(4).apply(w, x))),
    "rematerialised": lambda: models.rematerialised(stack(4)),
    "frozen": frozen_stack,
}


@pytest.mark.parametrize("name", [next(iter(SCANNED)), *tiny_models.slow(*list(SCANNED)[1:])])
def test_scanned_layers_are_cut_and_train_as_on_one_device(name):
    optimizer = optax.apply_if_finite(optax.chain(regularisers.clip_gradient(0.1), optax.lamb(0.01, eps=1e-3)), 2)
    method, _ = assert_trains_as_one_device(SCANNED[name](), ROWS, {"pipe": 2}, optimizer, fill=np.nan)
    plan = parallel.explain(method)
    assert {row["device"] for row in plan.parameters if len(row["shape"]) == 3} == {0, 1}
    assert plan.sent["pipe"] - parallel.explain(method_of(SCANNED[name](), ROWS, {"pipe": 2})).sent["pipe"] < 200


def test_the_stages_of_a_loop_are_even_or_begin_at_the_layers_that_are_named():
    def pieces(**options):
        plan = parallel.explain(method_of(stack(9, width=32), ROWS, {"pipe": 3}, **options))
        assert plan.memory["optimizer"] <= 2 * plan.memory["parameters"] + 4
        return [row["name"] for row in plan.parameters]

    assert pieces() == ["blocks[0:3]", "blocks[3:6]", "blocks[6:9]", "head"]
    assert pieces(cuts=["blocks:2", "blocks:7"]) == ["blocks[0:2]", "blocks[2:7]", "blocks[7:9]", "head"]


@slow
def test_a_cut_and_padded_state_resumes_on_another_mesh_and_takes_other_batches(tmp_path):
    model, half = stack(5, width=17), jax.tree.map(lambda x: x[:8], ROWS)
    first, second = (
        method_of(model, ROWS, {"pipe": 2, "tensor": 2}),
        method_of(model, ROWS, {"data": 2, "pipe": 3}, fully_sharded=True),
    )
    checkpoint.save(tmp_path, 1, trained(first, first.init(model.init(KEY)), half, [0])[0])
    _, state = checkpoint.restore(tmp_path, second.init(model.init(KEY)))
    assert_close(second.params(trained(second, state, half, [1, 2])[0]), on_one_device(model, half)[0])


def test_an_odd_vocabulary_is_padded_and_sends_what_an_even_one_does():
    def sent(vocabulary):
        model = models.transformer(vocabulary, width=16, layers=1, heads=4, context=6)
        return parallel.explain(method_of(model, TOKENS, {"tensor": 4}, regularisers.clip_gradient(1.0))).sent

    assert sent(1001) == sent(1004)


def test_the_vocabulary_of_a_pretrained_model_is_split():
    plan = parallel.explain(method_of(tiny_models.load("gpt2")[0], TOKENS, {"tensor": 4}))
    assert {row["name"]: row["tensor"] for row in plan.parameters}["embed/tokens/embedding"] == 0


def test_heads_that_the_devices_do_not_divide_are_named_with_a_mesh_that_does():
    model = models.transformer(32, width=48, layers=1, heads=6, context=6)
    with pytest.warns(
        messages.SlowOrLarge, match=r"the 6 heads or units of block_0/qkv.*make\(\(2, 2\), \('data', 'ten"
    ):
        method_of(model, TOKENS, {"tensor": 4})


def experts(params, x):
    chosen = x[:, :3].argmax(1)
    order, sizes = jnp.argsort(chosen), jnp.bincount(chosen, length=3)
    return lax.ragged_dot(jnp.tanh(lax.ragged_dot(x[order], params[0], sizes)), params[1], sizes)[jnp.argsort(order)]


@pytest.mark.parametrize("axis", ["data", "tensor"])
def test_devices_share_the_products_of_ragged_experts(axis):
    model = models.from_pair(
        lambda key: [jax.random.normal(key, shape) for shape in ((3, 12, 32), (3, 32, 3))], experts
    )
    method, state = assert_trains_as_one_device(model, ROWS, {axis: 4})
    program = str(jax.make_jaxpr(method.round)(state, ROWS, KEY))
    assert "f32[8,32]" not in program and f"f32[{'2,32' if axis == 'data' else '8,8'}] = ragged_dot" in program


@pytest.mark.parametrize("sizes", [{"data": 4}, pytest.param({"data": 2, "pipe": 2, "tensor": 2}, marks=slow)])
def test_the_sharding_constraints_of_a_model_yield_to_the_plan(sizes):
    sharding = jax.NamedSharding(mesh.make(tuple(sizes.values()), tuple(sizes)), jax.P("data"))

    def apply(pin, w, x):
        return lax.scan(lambda h, w: (pin(jnp.tanh(h @ w)), None), pin(x), w["blocks"])[0][:, :3]

    pins = functools.partial(lax.with_sharding_constraint, shardings=sharding), jnp.asarray
    pinned, plain = (models.from_pair(stack(2).init, functools.partial(apply, pin)) for pin in pins)
    assert_trains_as_one_device(pinned, ROWS, sizes, expected=on_one_device(plain, ROWS), fully_sharded=True)


def test_fsdp_that_gathers_once_sends_what_data_parallelism_does():
    model, sizes, options = stack(4), {"data": 2, "pipe": 2}, {"microbatches": 4, "fully_sharded": True}
    once, _ = assert_trains_as_one_device(model, ROWS, sizes, gather_once=True, **options)
    often, whole = method_of(model, ROWS, sizes, **options), method_of(model, ROWS, sizes, microbatches=4)
    once, often, whole = map(parallel.explain, (once, often, whole))
    assert (
        once.sent["data"] == pytest.approx(whole.sent["data"], rel=0.05) and often.sent["data"] > 4 * once.sent["data"]
    )
    assert once.memory["optimizer"] == often.memory["optimizer"] < 0.6 * whole.memory["optimizer"]


def share_of_a_device(params):
    return tree.nbytes([x.addressable_shards[0].data for x in jax.tree.leaves(params)]) / tree.nbytes(params)


def test_the_planner_splits_the_model_of_a_worker():
    model, batch = models.mlp(12, 16, 3), ROWS
    workers = parallel.islands(mesh.make((2, 2), ("workers", "tensor")), model=model, batch=batch)
    split, whole = (
        parallel.diloco(models.cross_entropy(model), inner=own_models.ADAM, workers=x, steps=2) for x in (workers, 2)
    )
    state, expected = (trained(method, method.init(model.init(KEY)), batch)[0] for method in (split, whole))
    assert_close(state.params, jax.device_get(expected.params))
    assert share_of_a_device(state.params) < 0.55


@slow
def test_the_planner_splits_the_model_of_a_client():
    (model, batch), devices = own_models.model_of("scanned transformer"), mesh.make((2, 2), ("clients", "model"))
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=4)
    fedavg = algorithms.fedavg(work, client_map=clients.sharded(devices, clients.lanes(1)))
    split, whole = parallel.split_model(fedavg, mesh=devices, model=model, batch=batch), algorithms.fedavg(work)
    cohort = sampling.full(steps=work.steps)(data.population(batch, [7, 9]), KEY, 0)
    state, expected = (jax.jit(method.round)(method.init(model.init(KEY)), cohort, KEY)[0] for method in (split, whole))
    assert_close(state.params, jax.device_get(expected.params))
    assert share_of_a_device(state.params) < 0.55


def test_the_stages_of_a_loop_run_backward_in_the_same_ticks_by_default():
    def bubble(**options):
        return parallel.explain(method_of(stack(4, width=64), ROWS, {"pipe": 4}, microbatches=8, **options)).bubble

    assert bubble() == pytest.approx(3 / (8 + 3), abs=0.01)
    assert bubble(schedule=parallel.schedules.one_f_one_b) > 0.5
