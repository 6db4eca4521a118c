import jax
import jax.numpy as jnp
import pytest
from jax.sharding import PartitionSpec

from jfed._programs import _probe, _rows
from jfed._programs._probe import influence_each_other

KEY = jax.random.key(0)
W = jnp.ones((3, 2))
X = jnp.ones((6, 3))
TOKENS = {"x": jnp.ones((6, 5, 3)), "y": jnp.ones((6, 5), jnp.int32), "mask": jnp.ones((6, 5))}


def nll(w, batch):
    z = jax.nn.log_softmax(batch["x"] @ w)
    return -jnp.take_along_axis(z, jnp.maximum(batch["y"], 0)[..., None], -1)[..., 0]


def normalised(w, x):
    return jnp.sum((x - x.mean(0, keepdims=True)) / jnp.sqrt(x.var(0, keepdims=True) + 1e-5) @ w, 1)


def contrastive(w, x):
    """Every example against all others: SimCLR's, but for its second view."""
    z = x @ w
    return jax.nn.logsumexp(z @ z.T, axis=1) - jnp.sum(z * z, 1)


def views_side_by_side(w, x):
    z = (x @ w).reshape(-1, 2, 2)
    return jnp.repeat(jnp.sum(z[:, 0] * z[:, 1], 1), 2)


def views_in_halves(w, x):
    one, other = jnp.split(x @ w, 2)
    return jnp.tile(jnp.sum(one * other, 1), 2)


def crowded(w, x):
    """A loss with a small share of one for balance, as mixtures of experts have it."""
    return jnp.sum(x @ w, 1) ** 2 + 0.01 * jnp.max(jax.nn.softmax(x @ w).mean(0))


TOGETHER = {
    "normalised by the batch": (normalised, X),
    "contrastive": (contrastive, X),
    "ranked": (lambda w, x: 1.0 * jnp.argsort(jnp.argsort(x @ w[:, 0])), X),
    "pairs of neighbours": (views_side_by_side, X),
    "pairs from two halves": (views_in_halves, X),
    "balance of experts": (crowded, X),
    "running sum": (lambda w, x: jnp.cumsum(x @ w[:, 0]), X),
    "largest": (lambda w, x: jnp.max(x @ w), X),
    "scaled by the largest": (lambda w, x: jnp.round(x / jnp.max(jnp.abs(x)) * 127) @ w, X),
    "mixed with the next": (lambda w, x: jnp.tanh((0.7 * x + 0.3 * jnp.roll(x, 1, 0)) @ w), X),
    "steps between rows": (lambda w, x: jnp.sum(jnp.diff(x @ w, axis=0) ** 2), X),
    "against the sorted": (lambda w, x: (jnp.sort(x @ w[:, 0]) - x[:, 0]) ** 2, X),
    "the hardest two": (lambda w, x: jnp.sum(jax.lax.top_k(x @ w[:, 0], 2)[0]), X),
    "variance": (lambda w, x: jnp.var(x @ w), X),
    "mean over labels from 0": (lambda w, b: jnp.sum(nll(w, b) * (b["y"] >= 0)) / jnp.sum(b["y"] >= 0), TOKENS),
    "mean over tokens but 0": (lambda w, b: jnp.sum(nll(w, b) * (b["y"] != 0)) / jnp.sum(b["y"] != 0), TOKENS),
    "mean by a mask": (lambda w, b: jnp.sum(nll(w, b) * b["mask"]) / jnp.sum(b["mask"]), TOKENS),
    "one of several": (lambda w, x: {"fine": x @ w, "not": x - x[::-1]}, X),
}


@pytest.mark.parametrize("name", TOGETHER)
def test_an_influence_is_found(name):
    function, batch = TOGETHER[name]
    assert influence_each_other(function, W, batch)


def dropped(w, x, key):
    return jnp.sum(jnp.where(jax.random.bernoulli(key, 0.5, x.shape), x, 0) @ w)


def repeated(w, x):
    return jax.lax.while_loop(lambda c: c[0] < 3, lambda c: (c[0] + 1, jnp.tanh(c[1] @ w @ w.T)), (0, x))[1]


def fails(w, x):
    raise KeyError("x")


APART = {
    "mean": (lambda w, x: jnp.mean(x @ w) + jnp.sum(w**2), X),
    "mean in half precision": (lambda w, x: jnp.mean((x @ w).astype(jnp.bfloat16)).astype(jnp.float32), X),
    "sum with dropout": (dropped, X, KEY),
    "labels by index": (lambda w, b: nll(w, b)[:, 0] - (b["x"][:, 0] @ w)[jnp.arange(6), b["y"][:, 0]], TOKENS),
    "a loop": (repeated, X),
    "no finite number": (lambda w, x: (x - x.mean(0, keepdims=True)) / 0, X),
    "an error": (fails, X),
    "one row": (normalised, X[:1]),
}


@pytest.mark.parametrize("name", APART)
def test_independent_examples_are_not_accused(name):
    function, batch, *key = APART[name]
    assert not influence_each_other(function, W, batch, *key)


def test_it_answers_while_jax_traces():
    found = []

    def inside(shift, w=W):
        found.append(influence_each_other(lambda w_, x: normalised(w_ + w[:1, :1], x), W, X))
        found.append(influence_each_other(lambda w_, x: jnp.cumsum(x @ (w_ + w[:1, :1]), axis=1), W, X))
        return shift

    mesh = jax.make_mesh((2,), ("i",), axis_types=(jax.sharding.AxisType.Auto,), devices=jax.devices()[:2])
    axis = PartitionSpec("i")
    jax.jit(jax.vmap(lambda i: inside(i, i * W)))(jnp.ones(2))  # the functions close over a traced value
    jax.grad(lambda i: inside(i, i * W))(1.0)
    jax.jit(jax.shard_map(inside, mesh=mesh, in_specs=axis, out_specs=axis))(jnp.ones(2))
    assert found == 3 * [True, False]


def test_only_shapes_are_needed():
    like = jax.eval_shape(lambda: (W, X))
    assert influence_each_other(normalised, *like) and not influence_each_other(lambda w, x: x @ w, *like)


def test_a_large_batch_is_probed_by_a_few_examples_if_the_function_takes_so_few():
    large, sizes = jnp.ones((1000, 3)), []

    def linear(w, x):
        sizes.append(x.shape[0])
        return x[::-1][::-1] @ w  # which no rule proves to be apart

    def for_a_thousand(w, x):
        return normalised(w, x) + jnp.arange(1000.0)

    assert not influence_each_other(linear, W, large) and sizes[1:] == [8]
    assert influence_each_other(for_a_thousand, W, large)


MIXING_STEPS = {
    "mean over the batch": lambda x: x - x.mean(0),
    "sum with as many entries as rows": lambda x: (x[:, 0, :1] * jnp.ones(6)).sum(0)[:, None, None] * x,
    "rows against rows": lambda x: jnp.einsum("atc,btc->ab", x, x)[:, :5, None] * x,
    "shift": lambda x: jnp.roll(x, 1, 0),
    "reversal": lambda x: x[::-1],
    "running sum": lambda x: jnp.cumsum(x, 0),
    "sorting": lambda x: jnp.sort(x, 0),
    "reshape across rows": lambda x: x.reshape(5, 6, 3).swapaxes(0, 1),
    "rows of a transpose": lambda x: x.swapaxes(0, 1).reshape(6, 5, 3),
    "gather of rows": lambda x: x[jnp.array([1, 0, 2, 3, 4, 5])],
    "pool over rows": lambda x: jax.lax.reduce_window(x, 0.0, jax.lax.add, (2, 1, 1), (1, 1, 1), "SAME"),
    "padding of rows": lambda x: jax.lax.pad(x, 0.0, [(1, -1, 0), (0, 0, 0), (0, 0, 0)]),
    "scan over rows": lambda x: jax.lax.scan(lambda c, row: (c + row, c), x[0], x)[1],
    "branch by a row": lambda x: jax.lax.cond(x[0, 0, 0] > 0, lambda: x, lambda: -x),
    "rows as channels": lambda x: jax.lax.conv(x.swapaxes(0, 1), jnp.ones((6, 6, 1)), (1,), "SAME").swapaxes(0, 1),
}
SEPARATE_STEPS = {
    "layer norm": lambda x: x - x.mean(-1, keepdims=True),
    "attention": lambda x: jax.nn.softmax(jnp.einsum("bqc,bkc->bqk", x, x)) @ x,
    "flattened": lambda x: (x.reshape(30, 3) @ jnp.ones((3, 3))).reshape(6, 5, 3),
    "time first": lambda x: jax.lax.scan(lambda c, t: (c + t, c), x[:, 0], x.swapaxes(0, 1))[1].swapaxes(0, 1),
    "embedding": lambda x: jnp.ones((9, 3))[x[..., 0].astype(int)],
    "convolution": lambda x: jax.lax.conv(x, jnp.ones((5, 5, 2)), (1,), "SAME"),
    "chosen entries": lambda x: jnp.take_along_axis(x, jnp.argsort(x, 1), 1),
}


@pytest.mark.parametrize("name", MIXING_STEPS | SEPARATE_STEPS)
def test_the_program_proves_examples_apart_only_if_they_are(name):
    step = (MIXING_STEPS | SEPARATE_STEPS)[name]
    with jax.numpy_rank_promotion("allow"):
        for layer in SEPARATE_STEPS.values():
            program = jax.make_jaxpr(lambda x, layer=layer: layer(step(layer(x))).sum((1, 2)))(TOKENS["x"])
            assert _rows.are_apart(program, range(1)) == (name in SEPARATE_STEPS)


READ = [name for name in TOGETHER if name not in ("ranked", "pairs of neighbours", "balance of experts")]
HUGE = jax.ShapeDtypeStruct((3, 10**8), jnp.float32)


@pytest.mark.parametrize("name", READ)
def test_an_influence_is_found_in_a_model_of_any_size(name):
    function, batch = TOGETHER[name]
    assert influence_each_other(function, HUGE, batch)


def test_an_influence_is_found_behind_a_large_frozen_model():
    def with_frozen(frozen):
        found.extend(influence_each_other(lambda w, x, f=f: f(frozen, x * w), 1.0, X) for f in (normalised, dot))

    found, dot = [], lambda w, x: jnp.mean(x @ w)
    jax.eval_shape(with_frozen, HUGE)
    assert found == [True, False]


def total_again(w, batch):
    count = jnp.sum(batch["mask"])
    return jnp.sum(nll(w, batch) * batch["mask"]) / count * count, count


ONLY_SEEM_TO_MEET = {
    "diagonal": (lambda w, x: jnp.diag(x @ w @ (x @ w).T).mean(), X),
    "trace": (lambda w, x: jnp.trace(x @ w @ (x @ w).T), X),
    "shift by the largest": (lambda w, x: jax.nn.log_softmax(x @ w - jnp.max(x @ w))[:, 0], X),
    "a term with the weight 0": (lambda w, x: jnp.sum(x @ w, 1) + 0.0 * jnp.var(x @ w), X),
    "a mean times its count": (total_again, TOKENS),
    "a guard": (lambda w, x: jnp.where(jnp.isfinite(jnp.sum(x)), x @ w, 0), X),
    "a gradient": (jax.grad(lambda w, x: jnp.mean(jnp.tanh(x @ w) ** 2)), X),
    "halves in turn": (lambda w, x: jnp.concatenate([jnp.tanh(half) for half in jnp.split(x @ w, 2)]), X),
    "sum of halves": (lambda w, x: jnp.sum(jnp.add(*jnp.split(jnp.tanh(x @ w), 2))), X),
    "sum in order": (lambda w, x: jnp.sum(jnp.sort(x @ w[:, 0]) ** 2), X),
    "sorted and back": (lambda w, x: (x[jnp.argsort(x[:, 0])] @ w)[jnp.argsort(jnp.argsort(x[:, 0]))] * x[:, :1], X),
    "a guard of sums": (lambda w, x: jnp.where(jnp.max(jnp.abs(x.sum(0))) < jnp.inf, x @ w, 0), X),
    "reversed twice": (lambda w, x: x[::-1][::-1] @ w, X),
}


@pytest.mark.parametrize("name", [name for name in APART | ONLY_SEEM_TO_MEET if name != "no finite number"])
def test_independent_examples_are_not_accused_in_a_large_model(name):
    function, batch, *key = (APART | ONLY_SEEM_TO_MEET)[name]
    assert not influence_each_other(function, HUGE, batch, *key)


def test_what_the_program_proves_is_not_probed(monkeypatch):
    monkeypatch.setattr(_probe, "_answer", lambda *_: pytest.fail("it has compiled a probe"))
    assert not influence_each_other(lambda w, batch: nll(w, batch).sum(1) * 1.25, W, TOKENS)
