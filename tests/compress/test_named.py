"""Compressors by name: their stated constants hold by measurement, and their bits are those of their messages."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import collectives, compress
from jfed.compress.words import LINKS

D, DRAWS = 24, 4000
RANDOM = np.random.default_rng(0)
SPIKE = np.eye(D)[0]
INPUTS = np.float32(  # with the worst cases of the sparsifiers, of signs, of TernGrad and of natural compression
    [
        RANDOM.normal(size=D),
        RANDOM.standard_cauchy(D),
        np.full(D, 4 / 3),
        SPIKE,
        SPIKE - SPIKE[::-1],
        1 + D**0.5 * SPIKE,
    ]
)
CHAINS = [
    *"rand_k:12 rand_k:3,scale=none top_k:9 top_k:6+quantize:4 top_k:6+qsgd:1 rotate+qsgd:3 rand_k:12+rand_k:2".split(),
    *"quantize:2,rounding=nearest qsgd:2,norm=max,per=8 low_precision:float8_e5m2 over_tree+random_k:6+natural".split(),
]


def sent(link, x, draw=0, sender=0):
    key = jax.random.fold_in(jax.random.key(draw), sender)
    return link.update(x, link.init(x), key=key, round=draw, sender=sender)[0]


@pytest.mark.parametrize(
    "text",
    cases("top_k:6+quantize:4+ef", "rand_k:6+natural", further=[*(row.example for row in LINKS.values()), *CHAINS]),
)
def test_the_constant_holds_and_the_bits_are_those_of_the_message(text):
    link = compress.named(text, num_clients=5)
    known = compress.constants(link, INPUTS[0])

    def one(x, draw):
        message = sent(link, x, draw)
        return jax.tree.leaves(message), compress.decode(message) - x

    arrays, errors = jax.device_get(jax.jit(jax.vmap(jax.vmap(one, (None, 0)), (0, None)))(INPUTS, np.arange(DRAWS)))
    assert known.bits == 8 * sum(len(x[0, 0].tobytes()) for x in arrays)
    errors = errors / np.linalg.norm(np.float64(INPUTS), axis=1)[:, None, None]
    squares, bound = np.sum(errors**2, 2), known.omega if known.delta is None else 1 - known.delta
    if bound is None:
        assert text == "top_k:6+qsgd:1" or "no bound" in LINKS[text.partition(":")[0]].constant
        return
    print(f"{text}: error {squares.mean(1).max():.4g}, bound {bound:.4g}")
    assert np.all(squares.mean(1) <= 1.000001 * bound + 5 * squares.std(1) / DRAWS**0.5 + 1e-7)
    if known.omega is not None:
        assert np.all(np.sum(errors.mean(1) ** 2, 1) <= 15 * squares.mean(1) / DRAWS + 1e-12)


@pytest.mark.parametrize(
    ("text", "n"),
    cases(("perm_k", 5), further=[("rand_k:3", 4), ("random_k:3", 4), ("perm_k", 2), ("perm_k", 48), ("perm_k", 30)]),
)
def test_the_variance_of_the_mean_is_as_stated_for_equal_and_for_different_vectors(text, n):
    link = compress.named(text, num_clients=n)
    a, b = compress.constants(link, INPUTS[0]).of_mean(n)

    @jax.jit
    def error(x):
        each = jax.vmap(lambda draw, own, i: compress.decode(sent(link, own, draw, i)) - own, (None, 0, 0))
        return jax.vmap(lambda draw: jnp.sum(each(draw, x, jnp.arange(n)).mean(0) ** 2))(jnp.arange(DRAWS)).mean()

    halves = np.where(np.arange(n) % 2, 1.0, -1.0)[:, None]
    for x in [np.ones((n, 1)) * INPUTS[0]] + [halves * INPUTS[0]] * (text != "random_k:3"):
        assert error(x) == pytest.approx(a * np.sum(x**2) / n - b * np.sum(x.mean(0) ** 2), rel=0.05, abs=1e-9)


def test_words_make_the_chain_that_one_would_write():
    by_hand = compress.error_feedback(optax.chain(compress.top_k(0.5), compress.quantize(4, rounding="nearest")))
    texts = "top_k:0.5+quantize:4+error_feedback", "EF + Top-K:12 + quantise:bits=4"
    programs = {
        str(jax.make_jaxpr(lambda x, c=c: sent(c, x))(INPUTS[0])) for c in (by_hand, *map(compress.named, texts))
    }
    assert len(programs) == 1
    assert [compress.constants(text, INPUTS[0]).delta for text in ("top_k:1", "top_k:1.0")] == pytest.approx([1 / D, 1])


def test_a_few_largest_are_the_first_of_equal_ones_and_a_nan_is_sent():
    x = jnp.array([1.0, -2.0, 2.0, 2.0, jnp.nan])
    np.testing.assert_array_equal(compress.decode(sent(compress.top_k(k=3), x)), [0, -2, 2, 0, np.nan])


def test_an_all_reduce_takes_words_and_tells_each_device_its_part():
    total = jax.vmap(lambda x: collectives.compressed.gathered("perm_k:4")(x, "i", round=3), axis_name="i")
    np.testing.assert_allclose(jax.jit(total)(np.tile(INPUTS[0], (4, 1)))[0], 4 * INPUTS[0])


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("topp_k:1", "Do you mean top_k"),
        ("top_k", "such as 0.01 or k=1"),
        ("top_k:1%", "for example top_k:0.01"),
        ("rand_k:0", "k=0"),
        ("error_feedback", "compresses nothing"),
        ("perm_k", "number of senders"),
    ],
)
def test_a_slip_in_the_words_is_named(text, words):
    with pytest.raises(ValueError, match=words):
        compress.named(text)
