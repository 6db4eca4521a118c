"""A GPU's recurrent loops hold only the recurrence, and compute what they did. Its programs run on the CPU here."""

import functools
import os
import subprocess
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen, nnx
from helpers import manual
from helpers.float64 import enable_x64
from helpers.random_programs import draw
from jax import lax
from jax.interpreters import mlir

from jfed import _cpu, messages, models
from jfed._base import _axis
from jfed._cpu._rewriting import lowering
from jfed._gpu import recurrences
from jfed._jax import fission
from jfed._jax.equality.digest import digest

slow = pytest.mark.slow
B, D, H, T = 3, 5, 6, 16


@pytest.fixture(autouse=True)
def as_users_broadcast():
    with jax.numpy_rank_promotion("allow"):
        yield


@pytest.fixture
def loops(pretended_gpu, monkeypatch):
    """Gives marked calls a GPU's rule. Returns the list of `(plan, unroll)` of the loops that have been rewritten."""
    rewritten, scan = [], fission.scan

    def noted(plan, *operands, **options):
        rewritten.append((plan, options["unroll"]))
        return scan(plan, *operands, **options)

    monkeypatch.setattr(fission, "scan", noted)
    mlir.register_lowering(lowering.marked_call, functools.partial(lowering._on_gpus, "cuda"), platform="cpu")
    yield rewritten
    mlir.register_lowering(lowering.marked_call, lowering._on_cpus, platform="cpu")


def compiled(function, *operands):
    with warnings.catch_warnings(action="error", category=messages.ProgramNotRead):
        return jax.jit(_cpu.with_kernels(function)).lower(*operands).compile()


def assert_unchanged(function, *operands, tolerance=2e-5):
    found, expected = compiled(function, *operands)(*operands), jax.jit(function)(*operands)
    for x, y in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        assert jax.typeof(x) == jax.typeof(y)
        x, y = np.asarray(x, float), np.asarray(y, float)
        np.testing.assert_allclose(x, y, rtol=0, atol=tolerance * max(np.abs(y).max(), 1e-2))


def products_within(loops):
    return [sum(eqn.primitive is lax.dot_general_p for eqn in plan.within) for plan, _ in loops]


def extra_memory(function, *operands):
    """The temporary bytes of the rewritten program over those of the plain one."""
    both = compiled(function, *operands), jax.jit(function).lower(*operands).compile()
    new, old = (one.memory_analysis().temp_size_in_bytes for one in both)
    return new / old


def shapes(*sizes):
    return [jax.ShapeDtypeStruct(size, "float32") for size in sizes]


# Models.


def of_linen(cell, **options):
    return models.from_linen(linen.RNN(cell(H, **options)), np.zeros((B, T, D), "f4"))


def of_nnx():
    class Net(nnx.Module):
        def __init__(self, rngs):
            self.rnn = nnx.RNN(nnx.LSTMCell(D, H, rngs=rngs))

        def __call__(self, x):
            return self.rnn(x, initial_carry=(jnp.zeros((len(x), H)),) * 2)

    return models.from_nnx(Net)


def of_equinox():
    eqx = pytest.importorskip("equinox")

    class Net(eqx.Module):
        cell: eqx.nn.GRUCell

        def __call__(self, x):
            return lax.scan(lambda h, x_t: (self.cell(x_t, h),) * 2, jnp.zeros(H), x)[1]

    return models.from_equinox(lambda key: Net(eqx.nn.GRUCell(D, H, key=key)))


def of_torch():
    torch = pytest.importorskip("torch")

    class Net(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.lstm = torch.nn.LSTM(D, H, batch_first=True, bidirectional=True)

        def forward(self, x):
            return self.lstm(x)[0]

    return models.from_torch(Net(), torch.zeros(B, T, D), pretrained=True)


MODELS = {
    "linen's optimised LSTM": lambda: of_linen(linen.OptimizedLSTMCell),
    "linen's GRU": lambda: of_linen(linen.GRUCell),
    "linen's plain RNN": lambda: of_linen(linen.SimpleCell),
    "NNX's LSTM": of_nnx,
    "Equinox's GRU": of_equinox,
    "PyTorch's bidirectional LSTM": of_torch,
    "jfed's LSTM": lambda: models.char_lstm(7, embedding=D, hidden=H, layers=1),
    "jfed's GRU": lambda: models.char_gru(7, embedding=D, hidden=H),
    "bfloat16 by mixed_precision": lambda: models.mixed_precision(of_linen(linen.OptimizedLSTMCell)),
    "bfloat16 by dtype": lambda: of_linen(linen.OptimizedLSTMCell, dtype=jnp.bfloat16),
}


def gradients_of_clients(model, x):
    params = jax.tree.map(lambda p: jnp.stack([p, 0.5 * p]), model.init(jax.random.key(0)))
    return jax.vmap(jax.value_and_grad(lambda params, x: jnp.sum(jnp.sin(model.apply(params, x))))), params, x


@pytest.mark.parametrize("name", MODELS)
def test_a_step_of_any_model_has_one_product_in_each_pass(name, loops):
    if "mixed_precision" in name and jax.__version_info__ < (0, 12):
        pytest.skip("this XLA cannot run all of a GPU's bfloat16 products on a CPU")
    (x,) = draw(np.random.default_rng(0), (2, B, T, D))
    x = x[..., 0].argsort() % 7 if name.startswith("jfed") else x
    assert_unchanged(*gradients_of_clients(MODELS[name](), x), tolerance=0.03 if "bfloat16" in name else 2e-5)
    assert products_within(loops) == [1] * (4 if "bidirectional" in name else 2)
    assert all(unroll > 1 and len(plan.stacked) <= 4 for plan, unroll in loops)


def test_float16_scales_each_step_as_it_did(loops):
    model = models.mixed_precision(of_linen(linen.OptimizedLSTMCell), "float16")
    assert_unchanged(*gradients_of_clients(model, *draw(np.random.default_rng(0), (2, B, T, D))), tolerance=3e-3)
    assert len(loops) == 2


def test_sequences_of_several_lengths_in_both_directions_keep_their_last_states(loops):
    layer = linen.Bidirectional(linen.RNN(linen.LSTMCell(H)), linen.RNN(linen.GRUCell(H)), return_carry=True)
    (x,), lengths = draw(np.random.default_rng(0), (B, 11, D)), np.array([11, 1, 6])

    def loss(params, x):
        return sum(jnp.sum(jnp.sin(y)) for y in jax.tree.leaves(layer.apply(params, x, seq_lengths=lengths)))

    assert_unchanged(jax.value_and_grad(loss, (0, 1)), layer.init(jax.random.key(0), x), x)
    assert products_within(loops) == [1] * 4


# Transformations.


def gru(params, xs, wrap=lambda step: step, **options):
    """A masked GRU in plain JAX, as a loss."""
    of_input, of_state, bias = params

    def step(h, x):
        (x_z, x_n), (h_z, h_n) = jnp.split(x @ of_input + bias, 2, -1), jnp.split(h @ of_state, 2, -1)
        z = jax.nn.sigmoid(x_z + h_z)
        return (jnp.where(x[..., :1] > -1, z * h + (1 - z) * jnp.tanh(x_n + h_n), h),) * 2

    start = jnp.zeros_like(xs[0] @ of_input[:, : len(of_state)])
    return jnp.sum(jnp.sin(lax.scan(wrap(step), start, xs, **options)[1]))


def squared(tree):
    return sum(jnp.sum(x**2) for x in jax.tree.leaves(tree))


def on_two_devices(params, xs, check_vma):
    def own(params, xs):
        return lax.psum(jax.grad(gru)(_axis.vary(params, "data"), xs), "data")

    devices, specs = jax.sharding.Mesh(jax.devices()[:2], ("data",)), (jax.P(), jax.P(None, "data"))
    return jax.shard_map(own, mesh=devices, in_specs=specs, out_specs=jax.P(), check_vma=check_vma)(params, xs)


def in_local_steps(params, xs):
    return lax.fori_loop(0, 3, lambda _, p: jax.tree.map(lambda p, g: p - 0.01 * g, p, jax.grad(gru)(p, xs)), params)


TRANSFORMED = {
    "forward": gru,
    "grad of grad": jax.grad(lambda params, xs: squared(jax.grad(gru)(params, xs))),
    "jvp": lambda params, xs: jax.jvp(gru, (params, xs), (params, xs)),
    "gradients of examples": jax.vmap(jax.grad(gru), (None, 1)),
    "grad of vmap": jax.grad(lambda params, xs: jnp.sum(jax.vmap(gru, (None, 1))(params, xs))),
    "reverse": jax.grad(functools.partial(gru, reverse=True), (0, 1)),
    "a checkpoint of the step": jax.grad(functools.partial(gru, wrap=jax.checkpoint)),
    "a checkpoint of the layer": jax.grad(jax.checkpoint(gru)),
    "shard_map": functools.partial(on_two_devices, check_vma=True),
    "shard_map without types": functools.partial(on_two_devices, check_vma=False),
    "local steps": in_local_steps,
}


def operands_of_gru():
    *params, xs = draw(np.random.default_rng(0), (D, 2 * H), (H, 2 * H), (2 * H,), (13, 4, D))
    return [x / 2 for x in params], xs


@pytest.mark.parametrize("name", TRANSFORMED)
def test_a_transformed_layer_is_rewritten_and_unchanged(name, loops):
    assert_unchanged(TRANSFORMED[name], *operands_of_gru())
    assert loops and (name in ("grad of grad", "jvp") or set(products_within(loops)) == {1})


def test_a_marked_layer_can_be_differentiated(loops):
    operands = operands_of_gru()
    found = jax.jit(jax.grad(_cpu.with_kernels(gru)))(*operands)
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-4), found, jax.grad(gru)(*operands))
    assert len(loops) == 2


@pytest.mark.parametrize(
    ("length", "asked", "unroll"), [(80, 1, 8), (35, 1, 7), (13, 1, 8), (4, 1, 4), (80, 2, 2), (9, True, 9)]
)
def test_a_loop_is_unrolled_by_a_divisor_of_its_length_or_as_its_author_asked(length, asked, unroll, loops):
    function = _cpu.with_kernels(functools.partial(gru, unroll=asked))
    jax.jit(function).lower(operands_of_gru()[0], *shapes((length, B, D)))
    assert [found or length for _, found in loops] == [unroll]


def test_a_loop_over_large_arrays_is_not_unrolled(loops):
    jax.jit(_cpu.with_kernels(gru)).lower(operands_of_gru()[0], *shapes((T, 2**17, D)))
    assert [unroll for _, unroll in loops] == [1]


@pytest.mark.parametrize(("order", "count"), [((0, 2, 1), 2), ((1, 0, 2), 1)])
def test_a_matrix_that_one_loop_stacks_unchanged_is_a_constant_of_the_next(order, count, loops):
    def function(kernel, x):
        h, kernels = lax.scan(lambda h, _: (jnp.tanh(h @ kernel), 2 * kernel), x, length=H)
        return lax.scan(lambda h, kernel: (jnp.sin(h @ kernel), None), h, kernels.transpose(order))[0]

    kernel, x = draw(np.random.default_rng(0), (H, H), (B, H))
    assert_unchanged(function, kernel / 4, x)
    assert len(loops) == count


def test_a_sum_of_float16_products_does_not_overflow(loops):
    def function(kernel, xs):
        def step(carry, x):
            return (jnp.tanh(carry[0] @ kernel), carry[1] + (x.T @ x).astype(jnp.float32)), None

        return lax.scan(step, (kernel, kernel), xs)[0]

    assert_unchanged(function, np.eye(H, dtype="f4"), np.full((T, B, H), 64, "f2"))
    assert loops


# Random loops.


def random_loop(rng):
    """A recurrence with further operations on any of its values, and carries and results of many kinds."""
    length, count = int(rng.integers(4, 20)), int(rng.integers(3, 12))
    choices = rng.integers(0, 1000, (count + 12, 3)).tolist()
    options = {"reverse": bool(rng.integers(2)), "unroll": int(rng.choice([1, 1, 1, 3]))}
    generator, reads_total = str(rng.choice(["threefry2x32", "rbg"])), rng.random() < 0.3

    def function(first, second, bias, start, xs):
        def step(carry, row):
            (h, other, total, outer, t), (x, key) = carry, row
            operations = [
                lambda a, b: jnp.tanh(a @ first),
                lambda a, b: jnp.sin(a @ (0.5 * second.T)),
                lambda a, b: jnp.tanh(a @ first) * jnp.cos(b @ second),
                lambda a, b: a * jnp.cos(b),
                lambda a, b: jnp.where(b > 0.1, a, bias),
                lambda a, b: a - b.mean(-1, keepdims=True),
                lambda a, b: jnp.concatenate([a[:, 2:], b[:, :2]], 1),
                lambda a, b: jnp.cumsum(a, 1) / H,
                lambda a, b: a * jax.random.bernoulli(key, 0.7, a.shape),
                lambda a, b: a + xs[t] / 2,
                lambda a, b: first[jnp.argmax(x, -1)],
                lambda a, b: jnp.tanh(a[:, :, None, None] * b[:, None, :, None] * bias).mean((1, 2)),
            ]
            values = [h, other, x, jnp.broadcast_to(jnp.cos(bias), x.shape), jnp.sin(start)]
            for which, i, j in choices[:count]:
                values.append(operations[which % len(operations)](values[i % len(values)], values[j % len(values)]))
            a, b, c, d, e, f, g, *ys = (values[i % len(values)] for i, _, _ in choices[count:])
            carry = jnp.tanh(h @ second + a), b, total + c.sum(0), outer + (d.T @ e).T, t + 1
            return carry, (f, f, g.max(), 2.0, ys[0] > 0.3, ys[1], total if reads_total else None)

        keys = jax.random.split(jax.random.key(0, impl=generator), length)
        return lax.scan(step, (start, -start, bias, first, 0), (xs, keys), **options)

    operands = draw(rng, (H, H), (H, H), (H,), (B, H), (length, B, H), dtype=np.float64)
    return function, [x / 2 for x in operands]


@pytest.mark.parametrize("seed", [*range(6), *(pytest.param(seed, marks=slow) for seed in range(6, 60))])
def test_a_random_loop_and_its_gradients_are_unchanged(seed, loops):
    function, operands = random_loop(np.random.default_rng(seed))

    def loss(*operands):
        return squared([y for y in jax.tree.leaves(function(*operands)) if jnp.issubdtype(y.dtype, jnp.floating)])

    with enable_x64():
        assert_unchanged(lambda *xs: (function(*xs), jax.grad(loss, range(5))(*xs)), *operands, tolerance=1e-10)
    assert loops


# What stays.


def stacked_layers(kernels, x):
    return jnp.sum(lax.scan(lambda h, kernel: (jnp.tanh(h @ kernel), None), x, kernels)[0])


def attention_in_blocks(keys, queries):
    def step(total, block):
        return total / 2 + jnp.exp(queries @ block.T) @ block, None

    return jnp.sum(lax.scan(step, queries, keys)[0])


def training_beside_a_frozen_layer(xs, frozen):
    def step(kernels, x):
        gradients = jax.grad(lambda kernels: jnp.sum(jnp.sin(x @ kernels[0] @ frozen @ kernels[1])))(kernels)
        return jax.tree.map(jnp.subtract, kernels, gradients), None

    return lax.scan(step, (frozen, 2 * frozen), xs)[0]


@pytest.mark.parametrize(
    "function", [jax.grad(stacked_layers), jax.grad(attention_in_blocks), training_beside_a_frozen_layer]
)
def test_other_scans_are_no_recurrences(function):
    assert not recurrences.are_in(jax.make_jaxpr(function)(*shapes((T, H, H), (H, H))).jaxpr)


def test_a_loss_over_a_large_vocabulary_stays_in_its_loop(loops):
    def loss(kernel, head, xs):
        def step(carry, x):
            h = jnp.tanh(carry[0] @ kernel + x)
            return (h, carry[1] + jax.nn.logsumexp(h @ head, -1)), None

        return lax.scan(step, (xs[0], xs[0, :, 0]), xs)[0]

    compiled(loss, *shapes((H, H), (H, 1000), (T, B, H)))
    assert products_within(loops) == [2]


def test_a_long_evaluation_does_not_stack_the_gates_of_all_steps(loops):
    layer, (x,) = linen.RNN(linen.OptimizedLSTMCell(128), return_carry=True), shapes((256, 400, 4))
    params = jax.eval_shape(layer.init, jax.random.key(0), x)
    assert extra_memory(lambda params, x: layer.apply(params, x)[0], params, x) < 3
    assert loops


@pytest.mark.parametrize("wrap", [lambda step: step, jax.checkpoint], ids=["plain", "checkpoint"])
def test_training_a_large_layer_takes_little_more_memory(wrap, loops):
    *params, xs = shapes((64, 512), (256, 512), (512,), (400, 128, 64))
    assert extra_memory(jax.grad(functools.partial(gru, wrap=wrap)), params, xs) < 3
    assert len(loops) == 2


def test_the_mark_that_a_gpu_adds_changes_no_checksum(monkeypatch):
    def traced():
        return jax.make_jaxpr(_cpu.with_kernels(jax.grad(gru)))(*operands_of_gru())

    on_cpu = traced()
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    on_gpu = traced()
    assert [any(map(_cpu.is_marked, program.eqns)) for program in (on_cpu, on_gpu)] == [False, True]
    assert digest(on_cpu) == digest(on_gpu)


ROUND = """
import flax.linen as nn, jax, numpy as np, optax, pytest
from jfed import algorithms, data, local, models, privacy, run, sampling
from jfed._jax import fission
from jfed._gpu import recurrences

def trained(is_private):
    x = np.random.default_rng(0).integers(0, 7, (20, 9))
    model = models.from_linen(nn.Sequential([nn.Embed(7, 3), nn.RNN(nn.OptimizedLSTMCell(4)), nn.Dense(7)]), x[:2])
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.5), batch_size=2)
    work = privacy.private_examples(work, clip=0.1, noise=0.01, batch_size=2) if is_private else work
    method, population = algorithms.fedavg(work), data.population({"x": x, "y": x[::-1]}, np.array([4, 6, 10]))
    state, sampler = method.init(model.init(jax.random.key(0))), sampling.uniform(3, steps=work.steps)
    (moment,) = run.iterate(method, sampler, population, state, jax.random.key(1), rounds=1)
    return jax.tree.leaves(method.params(moment.state))

for is_private in (False, True):
    loops, scan = [], fission.scan
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fission, "scan", lambda *args, **kwargs: loops.append(1) or scan(*args, **kwargs))
        found = trained(is_private)
        count = len(loops)
        patch.setattr(recurrences, "are_in", lambda jaxpr: False)
        for x, y in zip(found, trained(is_private), strict=True):
            np.testing.assert_allclose(x, y, atol=1e-5)
    assert len(loops) == count >= 2
"""


@slow
def test_rounds_on_a_rehearsed_gpu_are_rewritten_and_unchanged_also_with_dp_sgd(tmp_path):
    (tmp_path / "script.py").write_text(ROUND)
    options = {"env": os.environ | {"XLA_FLAGS": ""}, "capture_output": True, "text": True, "timeout": 600}
    done = subprocess.run([*manual.python("1xT4"), tmp_path / "script.py"], **options)
    assert done.returncode == 0 and "cannot examine" not in done.stderr, done.stderr[-3000:]
