"""On a mesh with stacked and sharded blocks, an optimizer updates each parameter as on one device."""

import functools
import math
import re

import jax
import jax.numpy as jnp
import meshes
import numpy as np
import optax
import pytest

from jfed import mesh
from jfed.parallel import on_mesh
from jfed.parallel.layers.layered import Axes, Parts
from jfed.parallel.mesh import _placement
from jfed.parallel.mesh._placement import shardings_of, specs_like
from jfed.parallel.mesh._unstacked import unstacked

WIDTH, LAYERS = 8, 4
MESH = {"data": 2, "pipe": 2, "tensor": 2}


MODEL = meshes.residual()
PARAMS = jax.device_get(MODEL.init(None))


def by_axes(params):
    return jax.tree.map(lambda x: x.ndim > 1, params)


def label(path, _):
    name = jax.tree_util.keystr(path)
    return "frozen" if "block_0" in name or "embed" in name else "scales" if "bias" in name else "rest"


def labels(params):
    return jax.tree_util.tree_map_with_path(label, params)


def rate_of(path):
    """Deeper blocks learn faster."""
    name = jax.tree_util.keystr(path)
    return 0.5 ** (3 - int(name.split("block_")[1][0])) if "block_" in name else 1.0


def by_depth(updates, params=None):
    return jax.tree_util.tree_map_with_path(lambda path, g: g * rate_of(path), updates)


OPTIMIZERS = {
    "sgd": optax.sgd(0.1, momentum=0.9),
    "decay of matrices": optax.adamw(0.01, weight_decay=1.0, mask=by_axes),
    "decay by a tree": optax.chain(optax.add_decayed_weights(1.0, mask=by_axes(PARAMS)), optax.sgd(0.1)),
    "moments of matrices": optax.chain(optax.masked(optax.scale_by_adam(), by_axes), optax.sgd(0.1)),
    "lamb": optax.lamb(0.02, mask=by_axes),
    "lars": optax.lars(0.02),
    "clip of the whole": optax.chain(optax.clip_by_global_norm(0.1), optax.sgd(0.1)),
    "clip of blocks": optax.chain(optax.clip_by_block_rms(0.1), optax.sgd(0.1)),
    "adafactor": optax.adafactor(0.01, min_dim_size_to_factor=4),
    "muon": optax.contrib.muon(0.01),
    "labels": optax.multi_transform(
        {"frozen": optax.set_to_zero(), "scales": optax.sgd(0.1), "rest": optax.adam(0.01)}, labels
    ),
    "rates by depth": optax.chain(optax.adam(0.01), optax.stateless(by_depth)),
    "if finite": optax.apply_if_finite(optax.adam(0.01), 3),
    "plateau": optax.chain(optax.adam(0.01), optax.contrib.reduce_on_plateau(patience=1)),
    "two steps in one": optax.MultiSteps(optax.lamb(0.02), 2).gradient_transformation(),
    "hyperparameters": optax.inject_hyperparams(optax.adamw)(optax.linear_schedule(0.01, 0.0, 4), weight_decay=0.1),
}


def shared(updates, params=None):
    """All blocks take the mean of their gradients, as in ALBERT."""
    blocks = [name for name in updates if "block_" in name]
    mean = jax.tree.map(lambda *g: sum(g) / len(g), *(updates[name] for name in blocks))
    return updates | dict.fromkeys(blocks, mean)


MIXED = {
    "on parts": optax.chain(
        OPTIMIZERS["clip of the whole"], OPTIMIZERS["decay of matrices"], OPTIMIZERS["labels"], optax.scale(30.0)
    ),
    "on whole arrays": OPTIMIZERS["adafactor"],
    "across blocks": optax.chain(optax.stateless(shared), optax.sgd(0.1)),
}


GRADIENTS = jax.tree.map(lambda x: np.random.default_rng(x.size).normal(size=(3, *x.shape)).astype(np.float32), PARAMS)


def trained(optimizer, split=lambda x: x, join=lambda x: x, place=lambda x: x):
    """Params and state after three steps of given gradients."""
    optimizer = optax.with_extra_args_support(optimizer)

    @jax.jit
    def run(params, gradients):
        def step(now, gradient):
            params, state = now
            updates, state = optimizer.update(split(gradient), state, params, value=jnp.float32(1.0))
            return (optax.apply_updates(params, updates), place(state)), None

        params = split(params)
        (params, state), _ = jax.lax.scan(step, (params, place(optimizer.init(params))), gradients)
        return join(params), state

    return jax.device_get(run(PARAMS, GRADIENTS))


PLACING = _placement.of("test", MODEL, mesh.make(tuple(MESH.values()), tuple(MESH)), chunks=2, fully_sharded=True)
joined = functools.partial(_placement.joined, MODEL)


def of_parts(optimizer):
    return unstacked(optax.with_extra_args_support(optimizer), MODEL, PLACING.shapes)


def shardings(state):
    return shardings_of(specs_like(state, PLACING.shapes, PLACING.specs), PLACING.mesh)


def stacked(params):
    parts = MODEL.split(params)
    return parts._replace(blocks=jax.tree.map(lambda x: x.reshape(2, 2, *x.shape[1:]), parts.blocks))


@pytest.mark.parametrize("name", MIXED)
def test_an_optimizer_does_on_stacked_blocks_what_it_does_on_single_ones(name):
    want, _ = trained(MIXED[name])
    got, _ = trained(of_parts(MIXED[name]), stacked, joined)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-5), got, want)
    assert abs(got["out"] - PARAMS["out"]).max() > 1e-3


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_an_optimizer_does_on_a_mesh_what_it_does_on_one_device(name):
    want, _ = trained(OPTIMIZERS[name])

    def place(state):
        return jax.lax.with_sharding_constraint(state, shardings(state))

    got, _ = trained(of_parts(OPTIMIZERS[name]), PLACING.parts, joined, place)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-5), got, want)


@pytest.mark.parametrize("name", ["sgd", "lamb", "if finite", "two steps in one", "hyperparameters"])
def test_states_are_kept_as_those_of_stacked_parameters(name):
    """So that checkpoints restore, also those of versions whose optimizers saw the stacks."""
    state, plain = (jax.eval_shape(o.init, PLACING.shapes) for o in (of_parts(OPTIMIZERS[name]), OPTIMIZERS[name]))
    assert jax.tree.structure(state) == jax.tree.structure(plain)
    assert [(x.shape, x.dtype) for x in jax.tree.leaves(state)] == [(x.shape, x.dtype) for x in jax.tree.leaves(plain)]


@pytest.mark.parametrize("name", ["adafactor", pytest.param("muon", marks=pytest.mark.slow)])
def test_a_run_whose_optimizer_saw_stacked_parameters_can_go_on_so(name):
    optimizer, options = OPTIMIZERS[name], {"mesh": PLACING.mesh, "microbatches": 4}
    (seen, now) = (
        jax.eval_shape(on_mesh(MODEL, optimizer, stacked=flag, **options).init, PARAMS) for flag in (True, False)
    )
    plain = jax.eval_shape(optimizer.init, seen.params)
    assert jax.tree.map(jnp.shape, seen.optimizer) == jax.tree.map(jnp.shape, plain)
    assert jax.tree.map(jnp.shape, seen.optimizer) != jax.tree.map(jnp.shape, now.optimizer)


def test_masks_written_for_the_parts_of_a_model_are_masks_of_these():
    mask = Parts(True, {"kernel": True, "bias": False}, False)
    params, _ = trained(of_parts(optax.masked(optax.set_to_zero(), mask)), stacked, joined)
    moved = jax.tree.map(lambda a, b: bool(abs(a - b).max() > 0), params, PARAMS)
    assert moved == {name: {"kernel": False, "bias": True} for name in PARAMS if "block" in name} | {
        "embed": False,
        "out": True,
    }


def one_device(model, batch, optimizer):
    functions = model.functions(Axes())

    def loss(params):
        parts = model.split(params)
        h = functions.enter(parts.enter, batch)
        for i in range(model.layers):
            h = functions.block(jax.tree.map(lambda x, i=i: x[i], parts.blocks), h)
        return jnp.mean(functions.leave(parts.leave, h, batch))

    params = model.init(None)
    updates, _ = optimizer.update(jax.grad(loss)(params), optimizer.init(params), params)
    return optax.apply_updates(params, updates)


@pytest.mark.slow
def test_a_mesh_trains_in_double_precision():
    with jax.enable_x64(True):
        params = jax.tree.map(np.float64, PARAMS)
        layered, optimizer = MODEL._replace(init=lambda key: jax.tree.map(jnp.asarray, params)), optax.lamb(0.02)
        batch = {"x": np.arange(8)[:, None], "y": np.arange(8)[:, None] % 5}
        method = on_mesh(layered, optimizer, mesh=mesh.make((2, 2), ("data", "pipe")), microbatches=2)
        state, metrics = jax.jit(method.round)(method.init(layered.init(None)), batch, None)
        assert metrics["loss"].dtype == jnp.float64
        want = one_device(layered, batch, optimizer)
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-14), method.params(state), want)


def repeated():
    """One block, applied four times."""
    once = meshes.residual(layers=1)

    def split(params):
        parts = once.split(params)
        return parts._replace(blocks=jax.tree.map(lambda x: jnp.concatenate([x] * LAYERS), parts.blocks))

    return once._replace(split=split, join=lambda parts: once.join(parts), layers=LAYERS)


def computed():
    """A model whose `split` does more than to stack."""
    plain = meshes.residual()

    def turned(params):
        return params | {"out": params["out"].T}

    return plain._replace(
        init=lambda key: turned(plain.init(key)),
        split=lambda params: plain.split(turned(params)),
        join=lambda parts: turned(plain.join(parts)),
    )


@pytest.mark.slow
@pytest.mark.parametrize("make", [functools.partial(meshes.residual, tied=True), repeated, computed])
def test_a_parameter_used_in_two_places_has_the_sum_of_both_gradients(make):
    """So has one that `split` computes with."""
    layered, optimizer = make(), optax.chain(optax.clip_by_global_norm(0.1), optax.lamb(0.02))
    batch = {"x": np.arange(8)[:, None], "y": np.arange(8)[:, None] % 5}
    method = on_mesh(layered, optimizer, mesh=mesh.make((2, 2), ("data", "pipe")), microbatches=2)
    state, _ = jax.jit(method.round)(method.init(layered.init(None)), batch, None)
    want = one_device(layered, batch, optimizer)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=0, atol=1e-5), method.params(state), want)


@pytest.mark.parametrize("name", [pytest.param("decay of matrices", marks=pytest.mark.slow), "clip of the whole"])
def test_an_elementwise_optimizer_sends_the_models_norm_between_devices_and_no_parameters(name):
    optimizer = of_parts(OPTIMIZERS[name])
    state = jax.eval_shape(optimizer.init, PLACING.shapes)
    given = [
        jax.tree.map(lambda x, sharding: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), x, shardings(x))
        for x in (PLACING.shapes, state, PLACING.shapes)
    ]
    step = jax.jit(optimizer.update, out_shardings=(shardings(PLACING.shapes), shardings(state)))
    program = step.lower(*given).compile().as_text()
    messages = re.findall(r"= (.*?) (?:all-|reduce-scatter|collective-permute)[a-z-]*\(", program)
    numbers = [
        math.prod(map(int, filter(None, x.split(",")))) for text in messages for x in re.findall(r"\[([\d,]*)\]", text)
    ]
    assert sum(numbers) <= (0 if "decay" in name else 4 * len(jax.tree.leaves(PARAMS))), messages
