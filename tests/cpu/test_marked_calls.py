"""Which programs get kernels, and that a marked call transforms as the function itself does."""

import re

import jax
import jax.export
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from helpers import random_programs
from helpers.random_programs import assert_equals_lax, draw, needs_a_compiler, with_gradients
from jax import lax

from jfed import algorithms, data, local, models, run, sampling
from jfed._jax import flat
from jfed.models import with_cpu_kernels

KEY = jax.random.key(0)
slow = pytest.mark.slow
X, KERNEL = draw(np.random.default_rng(0), (8, 4, 20), (4, 2, 3))


def net(kernel, x):
    """A grouped 1-D convolution with channels first, a norm and a pool."""
    y = lax.conv_general_dilated(x, kernel, (2,), "SAME", feature_group_count=2)
    y = lax.reduce_window(jnp.tanh(jax.nn.standardize(y, 2)), -np.inf, lax.max, (1, 1, 2), (1, 1, 2), "VALID")
    return y.mean(2)


def loss(kernel, x):
    return jnp.sum(jnp.sin(net(kernel, x)))


def close(found, expected):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-4), found, expected)


def descent(f):
    def step(kernel, x):
        return kernel - 0.1 * jax.grad(f)(kernel, x[None]), kernel.sum()

    return lambda kernel, x: lax.scan(step, kernel, x)


TRANSFORMS = {
    "gradient": lambda f: jax.value_and_grad(f, (0, 1)),
    "forward mode": lambda f: lambda kernel, x: jax.jvp(lambda kernel: f(kernel, x), (kernel,), (kernel**2,)),
    "vmap": lambda f: lambda kernel, x: jax.vmap(jax.grad(f), (0, None))(jnp.stack([kernel, -kernel]), x),
    "per example": lambda f: lambda kernel, x: jax.vmap(jax.grad(f), (None, 0))(kernel, x[:, None]),
    "checkpoint": lambda f: jax.grad(jax.checkpoint(f)),
    "loop": descent,
}


@needs_a_compiler
@pytest.mark.parametrize("name", TRANSFORMS)
@pytest.mark.parametrize("is_outside", [True, False], ids=["around", "within"])
def test_transformations_keep_the_kernels_and_the_results(name, is_outside):
    transform = TRANSFORMS[name]
    function = with_cpu_kernels(transform(loss)) if is_outside else transform(with_cpu_kernels(loss))
    lowered = jax.jit(function).lower(KERNEL, X)
    assert "@jfed_jobs" in lowered.as_text() and "hlo.convolution" not in lowered.as_text()
    close(lowered.compile()(KERNEL, X), jax.jit(transform(loss))(KERNEL, X))


@needs_a_compiler
def test_a_named_axis_of_vmap_reaches_into_a_marked_call():
    def centred(x):
        return lax.axis_index("i") + x - lax.pmean(x, "i")

    close(*(jax.jit(jax.vmap(f, axis_name="i"))(X) for f in (with_cpu_kernels(centred), centred)))


@needs_a_compiler
def test_each_device_of_a_shard_map_runs_kernels_and_a_program_that_xla_splits_has_none():
    mesh = jax.make_mesh((8,), ("x",), axis_types=(jax.sharding.AxisType.Auto,))
    split = jax.device_put(X, jax.NamedSharding(mesh, jax.P("x")))
    by_hand = jax.shard_map(jax.grad(loss), mesh=mesh, in_specs=(jax.P(), jax.P("x")), out_specs=jax.P())
    for function in (by_hand, jax.grad(loss)):
        lowered = jax.jit(with_cpu_kernels(function)).lower(KERNEL, split)
        assert ("@jfed_jobs" in lowered.as_text()) == (function is by_hand)
        close(lowered.compile()(KERNEL, split), jax.grad(loss)(KERNEL, X))


def test_accelerators_get_no_kernels_and_tpus_and_exported_programs_keep_xlas_operations():
    function = jax.jit(with_cpu_kernels(jax.grad(loss)))
    for platform in ("cuda", "tpu"):
        text = function.trace(KERNEL, X).lower(lowering_platforms=(platform,)).as_text()
        assert "@jfed_jobs" not in text
        assert ("hlo.convolution" in text) == ("select_and_scatter" in text) == (platform == "tpu")
    assert "select_and_scatter" in jax.export.export(function)(KERNEL, X).mlir_module()
    exported = jax.export.export(function)(KERNEL, jax.ShapeDtypeStruct(jax.export.symbolic_shape("b, 4, 20"), "f4"))
    close(exported.call(KERNEL, X), function(KERNEL, X))


@pytest.mark.parametrize("seed", [seed if seed < 4 else pytest.param(seed, marks=slow) for seed in range(80)])
@pytest.mark.parametrize("kind", ["convolution", "groups", "pool"])
def test_without_kernels_random_programs_equal_lax_and_avoid_xlas_slow_ways(kind, seed, monkeypatch):
    monkeypatch.setenv("JFED_KERNELS", "0")
    function, operands = random_programs.KINDS[kind](np.random.default_rng(seed))
    text = assert_equals_lax(with_gradients(function), operands, kernels=False)
    for line in re.findall(r"stablehlo\.convolution.*", text):
        assert re.search(r"\[b, 0(, 1)?, f\]x\[0(, 1)?, i, o\]->\[b, 0(, 1)?, f\]", line)
        assert not re.search(r"lhs_dilate = \[[^\]]*[2-9]|batch_group_count = [2-9]", line)


def test_a_program_that_cannot_be_rewritten_costs_a_warning(monkeypatch):
    monkeypatch.setattr(flat, "Flat", None)
    with pytest.warns(UserWarning, match="cannot examine this program.*more slowly"):
        close(jax.jit(with_cpu_kernels(loss))(KERNEL, X), loss(KERNEL, X))


def round_of(model):
    examples = {"x": np.concatenate([X, -X]), "y": np.arange(16) % 4}
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.5), batch_size=4)
    method, population = algorithms.fedavg(work), data.by_owner(examples, np.arange(16) // 8)
    return method, method.init(model.init(KEY)), sampling.uniform(2, steps=work.steps)(population, KEY, 0)


@needs_a_compiler
def test_a_round_of_plain_functions_runs_kernels_and_equals_a_loop():
    method, state, cohort = round_of(models.from_pair(lambda key: KERNEL, net))
    assert "hlo.convolution" not in method.round.lower(state, cohort, KEY).as_text()
    with jax.disable_jit():
        expected = method.round(state, cohort, KEY)[0].params
    close(run.step(method, state, cohort, KEY)[0].params, expected)


def test_a_round_of_a_tiny_model_has_no_kernels():
    method, state, cohort = round_of(models.logistic_regression(80, 4))
    assert "@jfed_jobs" not in method.round.lower(state, cohort, KEY).as_text()


@pytest.mark.parametrize("kind", ["jfed", "flax"])
@pytest.mark.slow
def test_outside_a_round_xla_counts_the_operations_of_a_model_and_of_its_gradient(kind):
    x = np.ones((4, 16, 16, 32), np.float32)
    model = models.lenet_gn(x.shape[1:]) if kind == "jfed" else models.from_linen(linen.Conv(16, (5, 5)), x)
    params, first_layer = jax.eval_shape(model.init, KEY), 2 * x.size * 25 * 16
    for passes, function in enumerate((model.apply, jax.grad(lambda *given: jnp.sin(model.apply(*given)).sum())), 1):
        assert jax.jit(function).lower(params, x).compile().cost_analysis()["flops"] > 0.8 * passes * first_layer


def test_initial_parameters_are_those_of_flax_and_a_further_shape_compiles_nothing(caplog):
    def make(width):
        return lambda rngs: nnx.Sequential(nnx.Linear(300, width, rngs=rngs), nnx.Embed(7, width, rngs=rngs))

    found, expected = models.from_nnx(make(130)).init(KEY)["layers"], make(130)(nnx.Rngs(KEY)).layers
    np.testing.assert_allclose(found["0"]["kernel"], expected[0].kernel[...], rtol=0, atol=1e-6)
    np.testing.assert_allclose(found["1"]["embedding"], expected[1].embedding[...], rtol=0, atol=1e-6)
    with jax.log_compiles():
        models.from_nnx(make(9)).init(KEY)
    assert "Compiling" not in caplog.text


def test_the_init_of_a_pair_runs_once_and_may_keep_what_it_draws():
    kept = []
    models.from_pair(lambda key: kept.append(jax.random.normal(key, (3,))), net).init(KEY)
    close(kept, [jax.random.normal(KEY, (3,))])


@pytest.mark.parametrize("kernels", "10")
def test_a_client_that_is_not_finite_leaves_the_others_under_vmap_alone(kernels, monkeypatch):
    monkeypatch.setenv("JFED_KERNELS", kernels)
    x = np.stack([X, np.nan * X, X, X])
    gradients = jax.jit(with_cpu_kernels(jax.vmap(jax.grad(loss, (0, 1)))))(np.stack([KERNEL] * 4), x)
    for gradient in gradients:
        assert np.isfinite(gradient).all((1, 2, 3)).tolist() == [True, False, True, True]


@needs_a_compiler
@pytest.mark.slow
def test_clients_adapt_to_their_examples_with_kernels():
    model = models.from_pair(lambda key: KERNEL, net)
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=2)
    clients = data.by_owner({"x": X, "y": np.arange(8) % 4}, np.arange(8) // 4)

    def adapted(params):
        return run.evaluate_adapted(models.metrics(model), work, params, clients, clients, KEY)

    assert "@jfed_jobs" in jax.jit(adapted).lower(KERNEL).as_text()


@needs_a_compiler
@pytest.mark.parametrize(
    ("start", "operation", "padding", "spread"),
    [(np.inf, lax.min, 1, 1), (-np.inf, lax.max, 0, 1), (0.0, lax.add, -1, 1), (0.0, lax.add, 1, 2)],
)
def test_pools_of_wide_rows_equal_those_of_lax(start, operation, padding, spread):
    def pool(x):
        edges = (0, 0), (padding, padding), (padding, padding), (0, 0)
        return lax.reduce_window(x, start, operation, (1, 2, 2, 1), (1, 2, 2, 1), edges, (1, spread, spread, 1))

    operands = draw(np.random.default_rng(0), (2, 8, 8, 64))
    close(*(jax.jit(mark(with_gradients(pool)))(*operands) for mark in (with_cpu_kernels, lambda function: function)))


def test_mixed_precision_holds_for_a_model_that_also_returns_a_plain_object():
    model = models.mixed_precision(models.from_pair(lambda key: np.eye(8), lambda w, x: (x @ w, object())))
    assert jax.jit(lambda w: model.apply(w, w)[0])(1.001 * jnp.eye(8))[0, 0] == 1  # bfloat16 has 8 bits


ODD = {
    "an unused result has no derivative": lambda mark: jax.grad(
        mark(lambda x: (x.sum(), jnp.linalg.norm(0 * x))), has_aux=True
    ),
    "a constant result": lambda mark: jax.jacfwd(lambda x: jnp.sqrt(mark(lambda x: (2 * x, jnp.zeros(3)))(x)[1])),
    "constants that print alike": lambda mark: mark(lambda x: 1e6 * (x * np.float32(1e-5) - x * np.float32(1e-6))),
    "two draws without a key": lambda mark: mark(
        lambda x: jnp.any(lax.rng_uniform(0.0, 1.0, (64,)) != lax.rng_uniform(0.0, 1.0, (64,)))
    ),
    "a high primitive": lambda mark: mark(lambda x: x[jnp.nonzero(x > 0, size=3)]),
    "a reference": lambda mark: mark(lambda x: 2 * jax.new_ref(x)[...]),
}


@needs_a_compiler
@pytest.mark.parametrize("name", ODD)
def test_odd_functions_give_what_they_give_without_a_mark(name):
    with np.printoptions(precision=3, suppress=True):
        close(*(jax.jit(ODD[name](mark))(X[0, 0]) for mark in (with_cpu_kernels, lambda function: function)))


@needs_a_compiler
@pytest.mark.parametrize(
    "reduce", [lambda d: jnp.sin(d).sum(1), lambda d: jnp.abs(d).argmin(1), lambda d: (d**2).sum(1)]
)
def test_the_differences_of_all_pairs_are_not_stored(reduce):
    x = jax.ShapeDtypeStruct((5000,), np.float32)
    plain, marked = (
        jax.jit(mark(lambda a, b: reduce(a[:, None] - b[None]))).lower(x, x).compile().memory_analysis()
        for mark in (lambda function: function, with_cpu_kernels)
    )
    assert marked.temp_size_in_bytes < plain.temp_size_in_bytes + 10**6


@pytest.mark.parametrize(("kernel", "groups"), [((1, 32, 24), 1), ((3, 1, 32), 32), ((3, 4, 32), 8)])
@pytest.mark.slow
def test_without_kernels_a_large_batch_is_summed_in_slabs_or_group_by_group(kernel, groups, monkeypatch):
    monkeypatch.setenv("JFED_KERNELS", "0")

    def layer(x, kernel):
        options = {"dimension_numbers": ("NWC", "WIO", "NWC"), "feature_group_count": groups}
        return lax.conv_general_dilated(x, kernel, (1,), "SAME", **options)

    operands = draw(np.random.default_rng(0), (6, 2100, 32), kernel)
    assert "hlo.while" in assert_equals_lax(with_gradients(layer), operands, kernels=False)
