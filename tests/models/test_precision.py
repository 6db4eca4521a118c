"""Mixed precision and rematerialisation: against rounding by hand, float32 and PyTorch, for all kinds of models."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import methods
import numpy as np
import optax
import peer_methods
import problem
import pytest
from helpers import tiny_models
from helpers.steps import in_a_step

from jfed import clients, mesh, models, parallel, tree
from jfed._base import _validate
from jfed._jax import bodies
from jfed._programs import _probe
from jfed.models import dense
from jfed.models._rewrites import _autocast

KEY, RNG = jax.random.key(0), np.random.default_rng(0)
X, W, G, IMAGES = (np.float32(RNG.normal(size=shape)) for shape in ((6, 4), (4, 3), (6, 3), (6, 8, 8, 3)))
Y, TOKENS = np.arange(6) % 3, RNG.integers(3, 9, (2, 5))
LINE = models.from_pair(lambda key: W, lambda w, x: jnp.matmul(x, w))
CONV = models.from_pair(None, lambda w, x: models.conv2d(x, w))
WIDE = {"dot_general", "conv_general_dilated", "linear", "outer", "conv_forward", "conv_input", "conv_weights"}
slow = pytest.mark.slow


def float16(model):
    return models.mixed_precision(model, "float16")


def error(found, wanted):
    found, wanted = (np.concatenate([*map(np.ravel, jax.tree.leaves(x))], dtype=float) for x in (found, wanted))
    return np.linalg.norm(found - wanted) / np.linalg.norm(wanted)


def both_passes(model, w, x, cotangent):
    y, pull = jax.vjp(model.apply, w, x)
    return y, *pull(cotangent)


def gradient_of(model, x, y):
    loss = models.cross_entropy(model)
    return jax.jit(in_a_step(jax.grad(lambda params: loss(params, {"x": x, "y": y}, KEY).sum())))


@pytest.mark.parametrize("dtype", [jnp.bfloat16, jnp.float16])
def test_both_passes_round_their_operands_and_sum_in_float32(dtype):
    found = jax.jit(both_passes, static_argnums=0)(models.mixed_precision(LINE, dtype), W, X, G)
    w, x, g = (a.astype(dtype).astype(float) for a in (W, X, G))
    assert error(found, (x @ w, x.T @ g, g @ w.T)) < 1e-6
    assert all(a.dtype == jnp.float32 for a in found)


def test_each_client_has_its_own_scale_so_float16_neither_underflows_nor_overflows():
    sizes = np.float32([1e-15, 1e15, 0])

    def total(w, sizes):
        return jax.vmap(lambda w, size: jnp.sum(float16(LINE).apply(w, X) * G * size))(w, sizes).sum()

    small, large, none = jax.jit(jax.grad(total))(np.stack([W] * 3), sizes)
    assert error(small, 1e-15 * X.T @ G) < 1e-3 and error(large, 1e15 * X.T @ G) < 1e-3 and not np.any(none)


def test_the_largest_sum_of_a_convolution_fits_float16_and_a_nan_stays_in_its_example():
    apply = jax.jit(float16(models.from_pair(None, lambda w, x: jax.lax.conv(x, w, (1,), "VALID"))).apply)
    for size in np.geomspace(1e4, 2e4, 20):
        w = np.full((1, 64, 1), size, np.float32)
        np.testing.assert_allclose(np.ravel(apply(w, np.concatenate([w, np.nan * w]))), [64 * size**2, np.nan], 2e-3)


def test_accelerators_get_16_bit_operands_even_under_a_global_precision():
    with jax.default_matmul_precision("highest"):
        traced = jax.jit(both_passes, static_argnums=0).trace(float16(LINE), W, X, G)
    lines = [x for x in traced.lower(lowering_platforms=("tpu",)).as_text().splitlines() if "dot_general" in x]
    assert len(lines) == 3 and all(line.count("xf16>") == 2 and line.endswith("xf32>") for line in lines)


@slow
@pytest.mark.parametrize(("model", "w", "x"), [(LINE, W, X), (CONV, IMAGES[:3, :3, :3], IMAGES)])
def test_a_cpu_rounds_as_real_float16_does(model, w, x):
    x = x * np.float32(10.0 ** -RNG.integers(0, 9, x.shape))  # some are subnormal
    program = jax.make_jaxpr(float16(model).apply)(w, x).jaxpr
    (product,) = (eqn.params["product"] for eqn in bodies.equations(program) if "product" in eqn.params)
    real = _autocast._in_16_bits(x, w, product, emulated=False)
    assert error(jax.jit(float16(model).apply)(w, x), real) < 0.1 * error(model.apply(w, x), real)


def test_a_product_that_states_its_precision_keeps_it():
    exact = models.from_pair(None, lambda w, x: jnp.matmul(x, w, precision="highest"))
    assert error(float16(exact).apply(W, X), X @ W) < 1e-6


OUTER_PRODUCTS = {
    "no contracted axis": lambda f, t: jnp.einsum("t,f->tf", t, f),
    "a contracted axis of size 1": lambda f, t: (f[None, :, None] @ t[None, None, :])[0].T,
    "two such axes": lambda f, t: jnp.tensordot(t[:, None, None], f[None, None, :], 2),
    "a dense layer": lambda f, t: dense.linear(t[:, None], f[None, :]),
    "in a loop": lambda f, t: jax.lax.map(lambda one: jnp.dot(one[None], f[None, :]), t),
}


@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
@pytest.mark.parametrize("form", OUTER_PRODUCTS)
def test_a_product_that_sums_nothing_stays_float32_in_both_passes(form, dtype):
    model = models.mixed_precision(models.from_pair(None, OUTER_PRODUCTS[form]), dtype)
    frequencies, positions = W[0], np.arange(4001, 4007, dtype=np.float32)
    found = jax.jit(both_passes, static_argnums=0)(model, frequencies, positions, G)
    wanted = np.outer(positions, frequencies), positions @ G, G @ frequencies
    assert max(map(error, found, wanted)) < 1e-6


def test_accelerators_do_not_round_a_product_that_sums_nothing_or_its_gradients():
    model = float16(models.from_pair(None, OUTER_PRODUCTS["no contracted axis"]))
    traced = jax.jit(both_passes, static_argnums=0).trace(model, W[0], X[:, 0], G)
    lines = [x for x in traced.lower(lowering_platforms=("tpu",)).as_text().splitlines() if "dot_general" in x]
    assert len(lines) == 3 and all("HIGHEST" in line and "f16" not in line for line in lines)


def test_a_product_that_sums_over_one_of_its_contracted_axes_is_rounded():
    model = models.mixed_precision(models.from_pair(None, lambda w, x: jnp.tensordot(x[:, None], w[None], 2)))
    assert 1e-4 < error(model.apply(W, X), X @ W) < 1e-2


def test_a_derivative_of_ones_own_is_kept_and_gets_16_bit_products():
    doubled = jax.custom_vjp(lambda w, x: x @ w)
    doubled.defvjp(lambda w, x: (x @ w, x), lambda x, g: (2 * x.T @ g, None))
    found = jax.jit(both_passes, static_argnums=0)(models.mixed_precision(models.from_pair(None, doubled)), W, X, G)
    assert 1e-4 < error(found[1], 2 * X.T @ G) < 1e-2


@slow
@pytest.mark.parametrize("outer", [jax.jacfwd, jax.jacrev])
def test_second_derivatives_are_scaled_too(outer):
    def hessian(model):
        return jax.jit(outer(jax.grad(lambda w: 1e-12 * jnp.tanh(model.apply(w, X)).sum())))(W)

    assert 0 < error(hessian(float16(LINE)), hessian(LINE)) < 3e-3


class Linen(nn.Module):
    @nn.compact
    def __call__(self, x, train=False):
        x = nn.BatchNorm(use_running_average=not train)(nn.Conv(6, (3, 3), feature_group_count=3)(x))
        x = nn.Dropout(0.2, deterministic=not train)(nn.tanh(nn.Conv(4, (3, 3))(x))).mean(1)
        x = nn.RNN(nn.GRUCell(4))(nn.MultiHeadDotProductAttention(2)(x))
        return nn.Dense(3)(x[:, -1])


def of_nnx():
    from flax import nnx

    return models.from_nnx(lambda r: nnx.Sequential(nnx.Linear(4, 5, rngs=r), jnp.tanh, nnx.Linear(5, 3, rngs=r)))


KINDS = {
    "mlp": (lambda: models.mlp(4, 8, 8, 3), X, Y),
    "resnet": (lambda: models.resnet20(image_shape=(8, 8, 3), norm="batch"), IMAGES, Y),
    "lstm": (lambda: models.char_lstm(9), TOKENS, TOKENS),
    "transformer": (lambda: models.transformer(9, context=5, width=8, layers=2, heads=2), TOKENS, TOKENS),
    "linen": (lambda: models.from_linen(Linen(), IMAGES), IMAGES, Y),
    "nnx": (of_nnx, X, Y),
    "lora": (lambda: problem.LORA, X, Y),
    "pretrained": (lambda: tiny_models.load("gpt2")[0], TOKENS, TOKENS),
    "pretrained classifier": (lambda: tiny_models.load("gpt2", classes=3)[0], TOKENS, Y[:2]),
    "lora on bfloat16": (lambda: models.lora(*tiny_models.load("llama", dtype=jnp.bfloat16)), TOKENS, TOKENS),
}


@slow
@pytest.mark.parametrize("kind", KINDS)
def test_any_model_keeps_its_gradient_and_has_no_wide_product_left(kind):
    make, x, y = KINDS[kind]
    model = make()
    params = model.init(KEY)
    wanted, mixed = gradient_of(model, x, y)(params), gradient_of(float16(models.rematerialised(model)), x, y)
    products = [eqn for eqn in bodies.equations(mixed.trace(params).jaxpr.jaxpr) if eqn.primitive.name in WIDE]
    assert all(eqn.params.get("precision") for eqn in products)
    assert 0 < error(mixed(params), wanted) < {"resnet": 0.2, "lora on bfloat16": 0.05}.get(kind, 0.01)  # ReLUs flip
    again = gradient_of(models.rematerialised(model), x, y)(params)
    assert error(again, wanted) < (0.05 if "bfloat16" in kind else 1e-4)


@pytest.mark.parametrize("change", [float16, models.rematerialised])
def test_a_model_keeps_what_it_declares(change):
    plain = models.resnet18(norm="batch")
    model = change(plain)
    assert _validate.takes(model.apply, "real") and not _validate.takes(change(LINE).apply, "real")
    assert model.is_head("head/kernel") and model.scales_bytes
    assert model.units == plain.units


def test_features_are_computed_in_mixed_precision_too():
    program = jax.make_jaxpr(float16(problem.NET).features_and_logits)(problem.NET.init(KEY), X)
    assert not bodies.primitives(program.jaxpr) & WIDE


def layer(x, w):
    return x + jnp.sin(jnp.tanh(x @ w) @ w.T)


@pytest.mark.parametrize(
    "apply",
    [
        jax.jit(lambda ws, x: functools.reduce(layer, ws, x)),
        lambda ws, x: jax.lax.scan(lambda x, w: (layer(x, w), None), x, jnp.stack(ws))[0],
    ],
)
def test_rematerialisation_keeps_a_few_narrow_activations(apply):
    def kept(model):
        pull = jax.eval_shape(lambda ws, x: jax.vjp(model.apply, ws, x)[1], [np.ones((4, 32))] * 12, np.ones((999, 4)))
        return tree.nbytes(pull)

    model = models.from_pair(None, apply)
    assert 4 * (999 * 4 * 4) < kept(models.rematerialised(model)) < kept(model) / 4  # one checkpoint keeps one input


@slow
def test_two_passes_still_average_their_running_statistics():
    def statistics(model):
        def twice(p):
            return model.apply(p, IMAGES, KEY).sum() + model.apply(p, 2 * IMAGES, KEY).sum(), None

        return tree.untrained(jax.jit(in_a_step(tree.sum_and_gradient(twice)))(model.init(KEY))[1])

    model = KINDS["resnet"][0]()
    assert error(statistics(models.rematerialised(float16(model))), statistics(model)) < 0.01


@slow
def test_rounding_neither_looks_like_an_influence_between_examples_nor_hides_one():
    model, w = models.mixed_precision(CONV), IMAGES[:3, :3, :3]
    summed = jax.grad(lambda w, x: jnp.sin(model.apply(w, x)).sum())
    assert not _probe.influence_each_other(lambda w, x: summed(w, x)[None], w, IMAGES)
    assert _probe.influence_each_other(lambda w, x: model.apply(w, x - 0.01 * x.mean(0)[None]), w, IMAGES)


def in_float16(monkeypatch):
    """Makes the model of all rows of the tables compute in float16."""
    monkeypatch.setattr(problem, "logits", models.rematerialised(float16(models.from_pair(None, problem.logits))).apply)


@slow
@pytest.mark.parametrize("name", ["moon", "fedsam", "private examples", "perfedavg", "perfedavg_fo", "perfedavg_hf"])
def test_methods_train_as_in_float32(name, monkeypatch):
    def trained():
        method = methods.make(name, clients.lanes(2))
        return method.params(methods.two_rounds(jax.jit(method.round), name, method.init(problem.PARAMS))[0])

    wanted = trained()
    in_float16(monkeypatch)
    assert 0 < error(trained(), wanted) < 0.01


@slow
def test_peers_on_several_devices_train_as_in_float32(monkeypatch):
    def trained():
        method = peer_methods.make("dpsgd", **peer_methods.on(mesh.make((2,), ("peers",))))
        return method.params(jax.jit(method.round)(method.init(problem.PARAMS), peer_methods.sampler(0), KEY)[0])

    wanted = trained()
    in_float16(monkeypatch)
    assert 0 < error(trained(), wanted) < 0.01


@slow
@pytest.mark.parametrize("pretrained", [False, True])
def test_a_model_on_a_mesh_trains_as_in_float32(pretrained):
    def step(change):
        if pretrained:
            model = parallel.published(change(tiny_models.load("gpt2")[0]))
        else:
            model = change(parallel.transformer(16, width=8, layers=2, heads=2, context=5))
        method = parallel.on_mesh(model, optax.sgd(1.0), mesh=mesh.make((2, 2), ("pipe", "tensor")), microbatches=2)
        state, _ = jax.jit(method.round)(method.init(model.init(KEY)), {"x": TOKENS, "y": TOKENS}, KEY)
        return jax.tree.map(np.subtract, method.params(state), model.init(KEY))

    assert 1e-5 < error(step(lambda model: models.rematerialised(float16(model))), step(lambda model: model)) < 0.01


@slow
@pytest.mark.parametrize("dtype", ["bfloat16", "float16"])
def test_gradients_are_as_near_to_float32_as_those_of_torch_autocast(dtype):
    torch = pytest.importorskip("torch")
    params = [0.2 * IMAGES[:3, :3, :3], np.float32(RNG.normal(size=(192, 3)) / 14)]
    model = models.from_pair(None, lambda p, x: jnp.tanh(models.conv2d(x, p[0])).reshape(6, -1) @ p[1])
    kernel, head = (torch.tensor(x, requires_grad=True) for x in params)
    with torch.autocast("cpu", getattr(torch, dtype)):
        h = torch.conv2d(torch.tensor(IMAGES).permute(0, 3, 1, 2), kernel.permute(3, 2, 0, 1), padding=1)
        logits = h.tanh().permute(0, 2, 3, 1).reshape(6, -1) @ head
        loss = torch.nn.functional.cross_entropy(logits, torch.tensor(Y), reduction="sum")
    theirs = [x.numpy() / 1024 for x in torch.autograd.grad(1024 * loss, (kernel, head))]
    exact, ours = (gradient_of(one, IMAGES, Y)(params) for one in (model, models.mixed_precision(model, dtype)))
    assert 0.3 < error(ours, exact) / error(theirs, exact) < 1.2


@pytest.mark.parametrize(
    ("model", "precision", "cure"),
    [
        (LINE, "fp16", "'bfloat16'"),
        (LINE, jnp.int8, "'bfloat16'"),
        (models.mlp, "float16", "function that builds the model"),
        (Linen(), "float16", "from_linen"),
    ],
)
def test_mistakes_are_refused_with_their_fix(model, precision, cure):
    with pytest.raises(ValueError, match=cure):
        models.mixed_precision(model, precision)
