"""`on_mesh` trains an unedited model on any mesh as one device does, and each device holds only its part."""

import contextlib
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from helpers import own_models
from helpers.own_models import (
    MESHES,
    ROWS,
    TOKENS,
    assert_close,
    assert_trains_as_one_device,
    method_of,
    model_of,
    on_one_device,
    trained,
)

from jfed import analysis, checkpoint, collectives, data, mesh, messages, models, parallel, run, tree
from jfed._jax import bodies
from jfed.parallel import schedules

KEY = jax.random.key(0)
slow = pytest.mark.slow
MLP = models.mlp(12, 16, 16, 3)


def cases(table, *usual):
    return [pytest.param(name, marks=() if name in usual else slow) for name in table]


@functools.cache
def expected(name):
    return on_one_device(*model_of(name))


@pytest.mark.parametrize("where", cases(MESHES, "2x2x2"))
@pytest.mark.parametrize("name", cases(own_models.MODELS, "small"))
def test_three_steps_of_adam_equal_those_of_one_device(name, where):
    sizes, options = MESHES[where]
    method, _ = assert_trains_as_one_device(*model_of(name), sizes, expected=expected(name), **options)
    assert "computes them in full" not in str(parallel.explain(method))


@slow
@pytest.mark.filterwarnings("ignore:on_mesh leaves a device")  # its weights lie in a few convolutions
@pytest.mark.parametrize("where", MESHES)
def test_resnet_20_equals_one_device_in_double_precision(where):
    """Its nineteen normalisations over eight images amplify the rounding of float32."""
    net, (sizes, options) = models.resnet(20, (8, 8, 3), 3, norm="batch"), MESHES[where]
    with jax.enable_x64(True):
        model = net._replace(init=lambda key: jax.tree.map(jnp.float64, net.init(key)))
        batch = own_models.IMAGES | {"x": own_models.IMAGES["x"].astype(float)}
        assert_trains_as_one_device(model, batch, sizes, **options)


def test_the_host_of_a_gpu_waits_twice_in_a_tick(pretended_gpu):
    method, state = assert_trains_as_one_device(MLP, ROWS, {"pipe": 3}, fill=np.nan)
    (ticks,) = bodies.find(jax.make_jaxpr(method.round)(state, ROWS, KEY).jaxpr, bodies.Scan)
    switches = [one for one in bodies.find(ticks.body.jaxpr, bodies.Cond) if not one.by_platform]
    assert len(switches) == 2 and not bodies.find(ticks.body.jaxpr, bodies.While)


def dense_layers(dtype=None):
    layers = [x for _ in range(6) for x in (nn.Dense(64, use_bias=False, dtype=dtype), jnp.tanh)]
    return models.from_linen(nn.Sequential([*layers, jnp.float32]), ROWS["x"])


@pytest.mark.parametrize(
    ("make", "share"),
    [(lambda: dense_layers(jnp.bfloat16), 1 / 2), (lambda: models.mixed_precision(dense_layers(), "bfloat16"), 2 / 3)],
)
def test_fsdp_sends_16_bits_where_the_model_rounds_to_them(make, share):
    def method_and_state(model, fully_sharded=True):
        method = method_of(model, ROWS, {"data": 4}, optax.sgd(1.0), fully_sharded=fully_sharded, microbatches=1)
        return method, method.init(model.init(KEY))

    def sent(method, state):
        return analysis.count.traced(method.round, state, ROWS, KEY).sent.max()

    sharded, whole = method_and_state(make()), method_and_state(make(), fully_sharded=False)
    assert sent(*sharded) / sent(*method_and_state(dense_layers())) == pytest.approx(share, abs=0.02)
    assert_close(*(method.params(trained(method, state, ROWS, [0])[0]) for method, state in (sharded, whole)))


def test_tensor_parallelism_sends_16_bits_under_mixed_precision(request):
    model = models.mixed_precision(models.transformer(31, width=16, layers=1, heads=2, context=6), "bfloat16")
    batch = jax.tree.map(lambda x: x % 31, TOKENS)

    def sent_and_params():
        method = method_of(model, batch, {"tensor": 2}, optax.sgd(0.1), microbatches=1)
        state = method.init(model.init(KEY))
        sent = analysis.count.traced(method.round, state, batch, KEY).sent.max()
        return sent, method.params(trained(method, state, batch, [0])[0])

    in_32_bits, expected = sent_and_params()
    request.getfixturevalue("pretended_gpu")
    sent, found = sent_and_params()
    assert sent <= 0.75 * in_32_bits  # what no product makes or reads keeps 32 bits
    assert_close(found, expected, 2e-3)


@pytest.mark.parametrize("schedule", [schedules.one_f_one_b, pytest.param(schedules.zb_h1, marks=slow)])
def test_the_host_of_a_gpu_waits_twice_in_a_tick_of_a_layered_model(schedule, request):
    model = parallel.layers.transformer.transformer(32, width=8, layers=4, heads=2, context=6)

    def params_and_program():
        options = {"mesh": mesh.make((4,), ("pipe",)), "schedule": schedule, "microbatches": 4, "fill": np.nan}
        method = parallel.on_mesh(model, optax.sgd(0.1), **options)
        state = method.init(model.init(KEY))
        return method.params(trained(method, state, TOKENS)[0]), jax.make_jaxpr(method.round)(state, TOKENS, KEY).jaxpr

    def waits(jaxpr):
        within = sum(max(map(waits, bodies.inner(eqn)), default=0) for eqn in jaxpr.eqns)
        return within + sum(isinstance(x, bodies.Cond) and not x.by_platform for x in map(bodies.of, jaxpr.eqns))

    expected, _ = params_and_program()
    request.getfixturevalue("pretended_gpu")
    found, program = params_and_program()
    assert_close(found, expected)
    assert waits(program) == 2 and not bodies.find(program, bodies.While)


SCHEDULES = {
    "naive": schedules.naive,
    "gpipe": schedules.gpipe,
    "fused": lambda p, m: schedules.fused(schedules.one_f_one_b(p, m)),
    "lockstep": schedules.one_f_one_b_lockstep,
    "interleaved": functools.partial(schedules.interleaved, chunks=2),
    "zb_h1": schedules.zb_h1,
}


@pytest.mark.parametrize("recompute", [False, pytest.param(True, marks=slow)])
@pytest.mark.parametrize("name", cases(SCHEDULES, "interleaved"))
def test_every_schedule_trains_as_one_device(name, recompute):
    options = {"schedule": SCHEDULES[name], "microbatches": 4, "recompute": recompute, "fill": np.nan}
    assert_trains_as_one_device(*model_of("small"), {"pipe": 2}, **options)


def test_three_stages_with_delayed_weight_gradients_train_as_one_device():
    """With two stages, the next device is also the previous one."""
    assert_trains_as_one_device(MLP, ROWS, {"pipe": 3}, schedule=schedules.zb_h1, microbatches=4, fill=np.nan)


def is_matrix(params):
    return jax.tree.map_with_path(lambda path, x: tree.name_of(path).endswith("kernel"), params)


OPTIMIZERS = {
    "clipped, masked by name": lambda: optax.chain(
        optax.clip_by_global_norm(0.05), optax.adamw(0.01, eps=1e-4, weight_decay=1, mask=is_matrix)
    ),
    "adafactor": lambda: optax.adafactor(0.01, min_dim_size_to_factor=4),
    "lamb": lambda: optax.lamb(0.01, eps=1e-4),
    "muon": lambda: optax.contrib.muon(0.01, eps=1e-4),
    "if finite": lambda: optax.apply_if_finite(optax.sgd(0.1, 0.9), 2),
    "noise if finite": lambda: optax.apply_if_finite(optax.noisy_sgd(0.1, key=0), 2),
    "several steps": lambda: optax.MultiSteps(optax.sgd(0.1), 2).gradient_transformation(),
    "noise": lambda: optax.noisy_sgd(optax.linear_schedule(0.1, 0.01, 3), key=0),
    "by the loss": lambda: optax.polyak_sgd(),
}


@pytest.mark.parametrize("name", cases(OPTIMIZERS, "clipped, masked by name"))
def test_the_optimizer_sees_the_names_shapes_and_norms_of_the_parameters(name):
    sizes, options = MESHES["2x2x2"]
    assert_trains_as_one_device(MLP, ROWS, sizes, OPTIMIZERS[name](), **options)


def test_a_stage_that_is_written_in_pieces_reads_only_old_values(monkeypatch):
    def crossed(gradient, params):
        def one(layer):
            return {"kernel": jnp.broadcast_to(layer["bias"], layer["kernel"].shape), "bias": layer["kernel"].mean(0)}

        return optax.tree.add(gradient, {name: one(layer) for name, layer in params.items()})

    monkeypatch.setattr("jfed.parallel._traced.optimizer._PIECE", 1)
    assert_trains_as_one_device(MLP, ROWS, {"pipe": 2}, optax.chain(optax.stateless(crossed), optax.sgd(0.1, 0.9)))


@slow
def test_the_averaged_iterate_of_a_schedule_free_optimizer_is_returned():
    optimizer = optax.contrib.schedule_free_sgd(0.1)
    one, four = (method_of(MLP, ROWS, sizes, optimizer) for sizes in ({"data": 1}, {"pipe": 2, "tensor": 2}))
    states = [trained(method, method.init(MLP.init(KEY)), ROWS)[0] for method in (one, four)]
    assert_close(four.params(states[1]), one.params(states[0]))
    assert optax.tree.norm(optax.tree.sub(one.params(states[0]), states[0].params.unpacked())) > 1e-4


@slow
def test_a_loss_with_counts_is_the_mean_over_all_that_is_counted():
    weights = {"w": np.arange(16.0, dtype="float32") ** 2}

    def loss(params, batch, key):
        return models.cross_entropy(MLP)(params, batch) * batch["w"], batch["w"]

    params, batch = MLP.init(KEY), ROWS | weights
    method = method_of(
        MLP, batch, {"data": 2, "pipe": 2}, optax.sgd(1.0), loss=loss, all_reduce=collectives.ring_all_reduce
    )
    gradient = jax.grad(lambda params: loss(params, batch, None)[0].sum() / batch["w"].sum())(params)
    assert_close(method.params(trained(method, method.init(params), batch, [0])[0]), optax.tree.sub(params, gradient))


@pytest.mark.parametrize("where", cases(MESHES, "pipe"))
def test_parameters_come_back_as_they_went_in_and_no_device_holds_all(where):
    sizes, options = MESHES[where]
    model, _ = own_models.linen(own_models.Transformer(layers=4, width=32), TOKENS)
    method = method_of(model, TOKENS, sizes, **options)
    shapes = jax.eval_shape(model.init, KEY)
    params = jax.tree.map(lambda x: own_models.RNG.normal(size=x.shape).astype(x.dtype), shapes)
    state = method.init(params)
    back = method.params(state)
    assert_close(back, params, 0)
    share = tree.nbytes(params) / (1 if where == "data" else np.prod(list(sizes.values())))
    for arrays, copies in ((state, 3), (back, 1)):
        assert tree.nbytes([x.addressable_shards[0].data for x in jax.tree.leaves(arrays)]) <= 1.3 * copies * share
    memory = parallel.explain(method).memory
    assert memory["optimizer"] == tree.nbytes([x.addressable_shards[0].data for x in jax.tree.leaves(state.optimizer)])


@slow
def test_parameters_are_initialised_in_shards():
    model, batch = model_of("transformer")
    method = method_of(model, batch, {"pipe": 2, "tensor": 2})
    assert_close(method.params(jax.jit(lambda key: method.init(model.init(key)))(KEY)), model.init(KEY), 1e-6)


def test_a_checkpoint_resumes_on_another_mesh(tmp_path):
    first, second = (method_of(MLP, ROWS, sizes) for sizes in ({"pipe": 2}, {"tensor": 2}))
    saved = trained(first, first.init(MLP.init(KEY)), ROWS, [0])[0]
    checkpoint.save(tmp_path, 1, saved)
    assert_close(checkpoint.restore(tmp_path, saved)[1], saved, 0)
    _, state = checkpoint.restore(tmp_path, second.init(MLP.init(KEY)))
    assert_close(second.params(trained(second, state, ROWS, [1, 2])[0]), on_one_device(MLP, ROWS)[0])


@slow
def test_the_rounds_of_run_drive_a_pipeline():
    population, sampler = data.from_clients([ROWS]), parallel.batches(16, key=KEY)
    histories = []
    for sizes in ({"data": 1}, {"pipe": 2}):
        method = method_of(MLP, ROWS, sizes, optax.sgd(0.5))
        histories.append(
            run.scan_rounds(method, sampler, population, method.init(MLP.init(KEY)), KEY, rounds=5)[1]["loss"]
        )
    np.testing.assert_allclose(*histories, rtol=1e-5)
    assert histories[0][-1] < 0.9 * histories[0][0]


def unusual(params, x, key=None):
    """Has an unused weight, noise as an input, a print, and a key that a loop hands to a later layer."""

    def step(carry, w):
        jax.debug.callback(lambda x: None, w[0, 0])
        return (jnp.tanh(carry[0] @ w), jax.random.split(carry[1])[0]), None

    h = x + jax.random.normal(key, x.shape) @ params["noise"]
    (h, key), _ = jax.lax.scan(step, (h, key), params["loop"])
    h = h @ params["late"]
    return (h * jax.random.bernoulli(key, 0.8, h.shape)) @ params["head"]


@slow
def test_an_unusual_model_trains_as_one_device_also_with_an_old_key():
    shapes = {"noise": (12, 12), "loop": (2, 12, 12), "late": (12, 8), "head": (8, 3), "unused": (4,)}
    model = models.Model(
        lambda key: {name: jax.random.normal(key, shape) / 4 for name, shape in shapes.items()}, unusual
    )
    method, state = assert_trains_as_one_device(model, ROWS, {"data": 2, "pipe": 4}, cuts=["loop", "late", "head"])
    old, new = (
        jax.jit(method.round)(state, ROWS, key)[1]["loss"] for key in (jax.random.PRNGKey(5), jax.random.key(5))
    )
    assert old == new


def test_parameters_are_floats_of_the_dtypes_that_the_model_has():
    with pytest.raises(ValueError, match="other dtypes"):
        method_of(MLP, ROWS, {"data": 2}).init(jax.tree.map(jnp.bfloat16, MLP.init(KEY)))
    with pytest.raises(ValueError, match="its parameter index of int32"):
        method_of(MLP._replace(init=lambda key: {"index": jnp.arange(3)}), ROWS, {"data": 2})


def dimensions(method):
    return {row["name"]: row["tensor"] for row in parallel.explain(method).parameters}


def test_tensor_parallelism_finds_the_plan_of_megatron():
    model, batch = model_of("transformer")
    method = method_of(model, batch, {"tensor": 4}, recompute=False)
    attention = {f"MultiHeadDotProductAttention_0/{name}/kernel": 1 for name in ("query", "key", "value")}
    block = attention | {"MultiHeadDotProductAttention_0/out/kernel": 0, "up/kernel": 1, "up/bias": 0, "down/kernel": 0}
    right = {f"block_{i}/{name}": dim for i in range(2) for name, dim in block.items()} | {"tokens/embedding": 0}
    assert {name: dim for name, dim in dimensions(method).items() if dim is not None} == right
    sent = analysis.count.traced(method.round, jax.eval_shape(method.init, model.init(KEY)), batch, KEY).sent
    sums = 2 * (3 / 4) * 16 * 6 * 16 * 4 * (4 * 2 + 2)  # of the activations: four in a block, and two at the ends
    assert sums <= sent[0] == parallel.explain(method).sent["tensor"] <= 1.05 * sums


def test_convolutions_are_data_parallel_and_dense_layers_model_parallel():
    method = method_of(*model_of("U-Net"), {"tensor": 4})
    split = {name: dim for name, dim in dimensions(method).items() if dim is not None}
    assert sorted(split.values()) == [0, 0, 1] and all("Dense" in name for name in split)
    assert "convolutions are data-parallel" in str(parallel.explain(method))


def test_patterns_override_the_plan_and_what_stays_whole_is_named():
    method = method_of(*model_of("transformer"), {"tensor": 2}, splits={"tokens": None, "block_*.up.kernel": 0})
    dims = dimensions(method)
    assert dims["tokens/embedding"] is None and dims["block_0/up/kernel"] == dims["block_1/up/kernel"] == 0
    assert "replicated instead of sharded: tokens/embedding" in str(parallel.explain(method))


@slow
def test_any_split_that_patterns_ask_for_trains_as_one_device():
    splits = {"tokens": 1, "positions": 2, "*.up.kernel": 0, "*.query.kernel": 2, "*.LayerNorm_0": 0}
    assert_trains_as_one_device(
        *model_of("transformer"), {"tensor": 2}, expected=expected("transformer"), splits=splits
    )


def widths(*sizes):
    """Dense layers without biases, whose operations and bytes are the products of neighbouring sizes."""

    def init(key):
        return {f"layer_{i}": jnp.zeros(shape) for i, shape in enumerate(zip(sizes, sizes[1:], strict=False))}

    def apply(params, x):
        return functools.reduce(jnp.matmul, [params[f"layer_{i}"] for i in range(len(params))], x)

    return models.from_pair(init, apply), {"x": np.zeros((8, sizes[0]), "float32"), "y": np.zeros(8, int)}


def first_layers(*arguments, **options):
    return [row["first"] for row in parallel.explain(method_of(*arguments, **options)).stages]


def test_stages_are_balanced_and_of_equal_ones_the_narrowest_is_cut():
    assert first_layers(*widths(512, 128, 128, 128, 128, 128), {"pipe": 2}) == ["layer_0", "layer_1"]
    assert first_layers(*widths(256, 256, 8, 2, 8, 256, 256), {"pipe": 2}) == ["layer_0", "layer_3"]
    assert first_layers(*widths(512, 128, 128, 128, 128, 128), {"pipe": 2}, cuts="layer_3") == ["layer_0", "layer_3"]


def test_a_limit_on_memory_moves_the_cut():
    model, batch = model_of("U-Net")
    free = parallel.explain(method_of(model, batch, {"pipe": 2}))
    limit = 0.9 * 4 * max(row["bytes"] for row in free.stages)
    limited = parallel.explain(method_of(model, batch, {"pipe": 2}, memory=limit))
    assert sum(limited.memory[name] for name in ("parameters", "optimizer", "gradients")) <= 1.01 * limit
    assert limited.bubble > free.bubble


def test_the_plan_names_the_operation_that_prevents_even_stages():
    with pytest.warns(messages.SlowOrLarge, match="97% of the weights, where an even share is 25%.* is layer_2"):
        notes = parallel.explain(method_of(*widths(8, 8, 512, 512, 8), {"pipe": 4})).notes
    assert any("dot_general on layer_2" in note and "cannot be cut" in note for note in notes)


def test_only_activations_cross_a_cut():
    model, batch = model_of("transformer")
    plan = parallel.explain(method_of(model, batch, {"pipe": 2}, cuts=["block_1"]))
    assert f"for one of {plan.microbatches} microbatches; the bubble is {100 * plan.bubble:.0f} %" in str(plan)
    assert plan.stages[0]["sends"] == 8 * 6 * 16 * 4 and plan.sent["pipe"] == 16 * 6 * 16 * 4 + 32 * 16 * 4
    plan = parallel.explain(method_of(*model_of("U-Net"), {"pipe": 2}, cuts=["Dense_1"]))
    assert plan.stages[0]["sends"] == 8 * 8 * 8 * 4 * 4 and not any("sends a copy" in note for note in plan.notes)


def penalised(params, batch, key):
    return models.cross_entropy(MLP)(params, batch) + optax.tree.norm(params)


def summed_loss(params, batch, key):
    return models.cross_entropy(MLP)(params, batch).sum()


@pytest.mark.parametrize(
    ("sizes", "options", "message"),
    [
        ({"pipe": 8}, {}, r"cut into 6 stages, not 8.*mesh.make\(\(2, 4\), \('data', 'pipe'\)\)"),
        ({"tensor": 5}, {}, r"no weight matrix .* divisible by 5, .* Use mesh.make\(\(5,\), \('data',\)\)"),
        ({"sequence": 2}, {}, "can use the axes data, pipe, tensor"),
        ({"pipe": 2}, {"schedule": functools.partial(schedules.interleaved, chunks=4)}, "at most 3 chunks"),
        ({"pipe": 2}, {"loss": penalised, "memory": 6000}, "use weight decay in the optimizer"),
        ({"data": 3}, {}, "a batch size that is a multiple of 6"),
        ({"pipe": 2}, {"cuts": ["dense_7"]}, "no parameter has the name 'dense_7'"),
        ({"pipe": 2}, {"cuts": []}, "cuts must have the length 1"),
        ({"pipe": 2}, {"cuts": ["dense_0"]}, "would be empty"),
        ({"pipe": 2}, {"memory": 100}, r"take \d+ bytes"),
        ({"data": 2}, {"cuts": ["dense_1"]}, "no axis 'pipe'"),
        ({"tensor": 2}, {"splits": {"dense_2/kernel": 1}}, r"Give one of \[0, None\]"),
        ({"data": 2}, {"stacked": True}, "only a parallel.Layered"),
        ({"data": 2}, {"loss": summed_loss}, "returns a sum over examples"),
    ],
)
def test_what_cannot_work_is_refused_before_anything_compiles(sizes, options, message):
    with pytest.raises(ValueError, match=message):
        method_of(MLP, ROWS, sizes, **options)


def test_only_pipelines_and_tensors_need_a_batch():
    half = jax.tree.map(lambda x: x[:8], ROWS)
    with pytest.raises(ValueError, match="Give a batch"):
        method_of(MLP, None, {"pipe": 2})
    for sizes, batch in (({"data": 2}, None), ({"tensor": 2}, ROWS)):
        method = method_of(MLP, batch, sizes, fully_sharded=True)
        assert (
            jax.eval_shape(method.round, jax.eval_shape(method.init, MLP.init(KEY)), half, KEY)[1]["loss"].shape == ()
        )


def unrolled(params, x, key=None):
    """Has a layer for each column of its input."""
    h = jnp.ones((len(x), 4))
    for column in x.T:
        h = jnp.tanh(h @ params["cell"] + column[:, None])
    return h @ params["head"]


@pytest.mark.parametrize("name", cases(["mlp", "unrolled"], "mlp"))
def test_a_pipeline_takes_batches_of_other_shapes(name):
    model, other = MLP, jax.tree.map(lambda x: x[:6], ROWS)
    if name == "unrolled":
        init = lambda key: {"cell": jax.random.normal(key, (4, 4)), "head": jax.random.normal(key, (4, 3))}  # noqa: E731
        model, other = models.Model(init, unrolled), other | {"x": other["x"][:, :5]}
    method = method_of(model, ROWS, {"pipe": 4})
    state, _ = trained(method, method.init(model.init(KEY)), other)
    assert_close(method.params(state), on_one_device(model, other)[0])
    assert len(parallel.explain(method, other).stages) == 4
    if name == "unrolled":
        with pytest.raises(ValueError, match="too few layers"):
            method.round(state, other | {"x": other["x"][:, :2]}, KEY)


def test_a_state_goes_on_under_another_method_unless_its_frozen_weights_differ():
    def with_frozen(seed):
        frozen = np.random.default_rng(seed).normal(size=(32, 32)).astype("float32")
        model = models.Model(lambda key: jnp.ones((12, 32)), lambda params, x, key=None: x @ params @ frozen)
        return method_of(model, ROWS, {"data": 2}, fully_sharded=True)

    state = jax.eval_shape(with_frozen(0).init, jnp.ones((12, 32)))
    assert jax.tree.structure(jax.eval_shape(with_frozen(0).round, state, ROWS, KEY)[0]) == jax.tree.structure(state)
    with pytest.raises(ValueError, match="other frozen weights"):
        jax.eval_shape(with_frozen(1).round, state, ROWS, KEY)


@functools.cache
def with_lora():
    base, _ = own_models.linen(own_models.Transformer(layers=4, width=32), TOKENS)
    model = models.lora(base, base.init(KEY), rank=2, at=("up", "down"))
    return model, on_one_device(model, TOKENS)


@slow
@pytest.mark.parametrize("where", ["fsdp", "tensor", "pipe", "2x2x2"])
def test_the_frozen_weights_under_lora_are_split_like_parameters(where):
    (model, right), (sizes, options) = with_lora(), MESHES[where]
    method, state = assert_trains_as_one_device(model, TOKENS, sizes, expected=right, **options)
    plan = parallel.explain(method)
    held = tree.nbytes([x.addressable_shards[0].data for x in jax.tree.leaves(state.frozen)])
    share = tree.nbytes(model.frozen) / np.prod(list(sizes.values()))
    assert 0.9 * share < held < plan.memory["constants"] <= 1.3 * share
    assert "block_3/down/kernel" in [row["name"] for row in plan.parameters]


def test_weights_that_a_function_closes_over_lie_in_their_stages_and_in_no_checkpoint(tmp_path):
    layers = [own_models.RNG.normal(size=(64, 64)).astype("float32") / 8 for _ in range(3)]
    layers.append(jnp.asarray(layers[0].T))

    def apply(params, x, key=None):
        return functools.reduce(lambda h, w: jnp.tanh(h @ w), layers, x @ params)[:, :3]

    model = models.Model(lambda key: jax.random.normal(key, (12, 64)), apply)
    first, second = method_of(model, ROWS, {"pipe": 2}), method_of(model, ROWS, {"data": 2}, fully_sharded=True)
    assert parallel.explain(first).memory["constants"] == tree.nbytes(layers) / 2
    checkpoint.save(tmp_path, 1, trained(first, first.init(model.init(KEY)), ROWS, [0])[0])
    assert sum(path.stat().st_size for path in tmp_path.rglob("*") if path.is_file()) < tree.nbytes(layers) / 2
    shapes = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=x.sharding), second.init(model.init(KEY))
    )
    state, _ = trained(second, checkpoint.restore(tmp_path, shapes)[1], ROWS, [1, 2])
    assert_close(second.params(state), on_one_device(model, ROWS)[0])


@pytest.mark.parametrize(("kind", "in_context"), [("Explicit", False), ("Explicit", True), ("Auto", True)])
def test_a_mesh_of_the_user_gives_the_same(kind, in_context):
    devices = jax.make_mesh((2, 2), ("data", "pipe"), axis_types=(getattr(jax.sharding.AxisType, kind),) * 2)
    params = MLP.init(KEY)
    with jax.set_mesh(devices) if in_context else contextlib.nullcontext():
        method = parallel.on_mesh(MLP, own_models.ADAM, mesh=devices, batch=ROWS, microbatches=2)
        found = method.params(trained(method, method.init(params), ROWS)[0])
    assert_close(found, on_one_device(MLP, ROWS)[0])
    assert parallel.explain(method).mesh == dict(mesh.make((2, 2), ("data", "pipe")).shape)


def test_a_model_that_needs_the_mesh_of_the_context_trains():
    constrained = models.from_pair(MLP.init, lambda w, x: jax.lax.with_sharding_constraint(MLP.apply(w, x), jax.P()))
    devices, params = mesh.make((2,), ("data",)), MLP.init(KEY)
    with jax.set_mesh(devices):
        method = parallel.on_mesh(constrained, own_models.ADAM, mesh=devices, batch=ROWS, microbatches=2)
        found = method.params(trained(method, method.init(params), ROWS)[0])
    assert_close(found, on_one_device(MLP, ROWS)[0])


def test_the_gradient_of_a_weight_that_heads_share_is_summed_in_32_bits(pretended_gpu):
    def apply(w, x):
        heads = jnp.tanh(jnp.einsum("bw,wnd->bnd", x, w[0]))
        return jnp.einsum("bnd,ndc->bc", jnp.tanh(heads @ w[1]), w[2])

    model = models.mixed_precision(models.from_pair(lambda _: [*map(jnp.ones, [(12, 4, 6), (6, 6), (4, 6, 3)])], apply))
    method = method_of(model, ROWS, {"tensor": 2})
    eqns = bodies.equations(jax.make_jaxpr(method.round)(method.init(model.init(KEY)), ROWS, KEY).jaxpr)
    sums = [eqn.invars[0].aval for eqn in eqns if eqn.primitive.name in ("psum", "reduce_scatter")]
    assert {(x.size == 36, x.dtype.name) for x in sums if x.ndim} == {(True, "float32"), (False, "bfloat16")}


def test_a_mean_over_labelled_examples_is_refused_that_microbatches_change_it():
    model, batch = models.logistic_regression(4, 2), {"x": jnp.ones((8, 4)), "y": jnp.arange(8) % 3 - 1}

    def total_and_count(params, batch, key):
        is_labelled = batch["y"] >= 0
        return jnp.sum(model.apply(params, batch["x"])[:, 0] ** 2 * is_labelled), jnp.sum(is_labelled)

    def trace(loss):
        one = mesh.make((1,), ("data",))
        method = parallel.on_mesh(model, optax.sgd(1.0), mesh=one, microbatches=2, loss=loss, batch=batch)
        jax.eval_shape(lambda key: method.round(method.init(model.init(key)), batch, key), jax.random.key(0))

    with pytest.raises(ValueError, match=r"2 microbatches .*\(total, count\)"):
        trace(lambda *given: jnp.divide(*total_and_count(*given)))
    trace(total_and_count)
