"""What the sequence models promise beyond the battery in test_model.py."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed import models
from jfed.models.layers import dropout
from jfed.models.recurrent import gru_cell, lookup, lstm_cell, recur

CAUSAL = {
    "char_lstm": models.char_lstm(7, embedding=3, hidden=4, layers=1),
    "char_gru": models.char_gru(7, embedding=3, hidden=4, layers=2),
    "transformer": models.transformer(7, width=8, layers=1, heads=2, context=6, dropout=0.5),
}
TEXT = np.random.default_rng(0).integers(0, 7, (3, 6))


@functools.cache
def compiled(name):
    model, rng = CAUSAL[name], np.random.default_rng(1)
    shapes = jax.eval_shape(model.init, jax.random.key(0))
    return functools.partial(
        jax.jit(model.apply), jax.tree.map(lambda leaf: rng.normal(size=leaf.shape).astype(np.float32), shapes)
    )


@pytest.mark.parametrize("name", [pytest.param("char_lstm", marks=pytest.mark.slow), "char_gru", "transformer"])
def test_a_token_changes_what_follows_in_its_own_text_and_nothing_else(name):
    apply, changed, unknown = compiled(name), TEXT.copy(), TEXT.copy()
    changed[1, 2], unknown[1, 2], unknown[2, 3] = (TEXT[1, 2] + 1) % 7, 7, -1
    before, after = apply(TEXT), apply(changed)
    untouched = np.ones((3, 6), bool)
    untouched[1, 2:] = False
    np.testing.assert_array_equal(after[untouched], before[untouched])
    assert np.all(np.abs(after - before).max(axis=2)[~untouched] > 1e-7)  # the model has a memory
    wrong = np.isnan(apply(unknown))  # outside the vocabulary
    assert wrong[1, 2].all() and not wrong[[0, 2]].any()  # -1 pads


def sigmoid(a):
    return 1.0 / (1.0 + np.exp(-a))


def lstm_by_hand(u, w):
    h = c = np.zeros((u.shape[1], w.shape[0]))
    for u_t in u:
        i, f, g, o = np.split(u_t + h @ w, 4, axis=1)
        c = sigmoid(f) * c + sigmoid(i) * np.tanh(g)
        h = sigmoid(o) * np.tanh(c)
        yield h


def gru_by_hand(u, w):
    h = np.zeros((u.shape[1], w.shape[0]))
    for u_t in u:
        (r, z, n), (r_h, z_h, n_h) = np.split(u_t, 3, axis=1), np.split(h @ w, 3, axis=1)
        z = sigmoid(z + z_h)
        h = (1 - z) * np.tanh(n + sigmoid(r + r_h) * n_h) + z * h
        yield h


CELLS = {"lstm": (lstm_cell, 4, 2, lstm_by_hand), "gru": (gru_cell, 3, 1, gru_by_hand)}


def plain(cell, u, w, state):
    """`recur` as the loop that it stands for."""

    def step(state, u_t):
        state = cell(u_t, state[0] @ w, state)
        return state, state[0]

    return jax.lax.scan(step, state, u)[1]


def draw(name, seed):
    rng, (_, gates, states, _) = np.random.default_rng(seed), CELLS[name]
    return jax.tree.map(
        lambda shape: rng.normal(size=shape).astype(np.float32),
        ((5, 2, gates * 3), (3, gates * 3), ((2, 3),) * states),
        is_leaf=lambda node: isinstance(node[0], int),
    )


@pytest.mark.parametrize("name", CELLS)
def test_a_recurrent_layer_equals_its_equations(name):
    cell, _, states, by_hand = CELLS[name]
    u, w, _ = draw(name, 0)
    found = recur(cell, u, w, (jnp.zeros((2, 3)),) * states)
    np.testing.assert_allclose(found, np.stack(list(by_hand(u, w))), rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("name", ["gru", pytest.param("lstm", marks=pytest.mark.slow)])
def test_recur_has_the_gradients_of_the_plain_loop(name):
    cell, (u, w, state) = CELLS[name][0], draw(name, 0)

    def gradients(run):
        return jax.jit(jax.grad(lambda *args: jnp.sum(jnp.sin(run(cell, *args))), (0, 1, 2)))(u, w, state)

    jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5), gradients(recur), gradients(plain)
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", CELLS)
def test_recur_has_the_second_derivatives_of_the_plain_loop(name):
    directions = draw(name, 1)

    def second(run):
        def slope(args):
            grads = jax.grad(lambda args: jnp.sum(jnp.sin(run(CELLS[name][0], *args))))(args)
            return sum(jnp.vdot(a, b) for a, b in zip(*map(jax.tree.leaves, (grads, directions)), strict=True))

        return jax.jit(jax.grad(slope))(draw(name, 0))

    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-4, atol=1e-5), second(recur), second(plain))


def test_lookup_has_the_gradients_of_a_gather_and_tells_of_a_token_past_the_end():
    rng, token = np.random.default_rng(0), np.array([[0, 4, 4, 1], [3, 3, 0, 4]])
    table, weight = (rng.normal(size=shape).astype(np.float32) for shape in ((5, 3), (2, 4, 3)))
    rows, pull = jax.vjp(lambda t: lookup(t, token), table)
    np.testing.assert_array_equal(rows, table[token])
    expected = np.zeros((5, 3))
    np.add.at(expected, token, weight)
    np.testing.assert_allclose(pull(weight)[0], expected, rtol=1e-5)
    assert jnp.all(jnp.isnan(lookup(table, jnp.array([5]))))


@pytest.mark.slow
def test_long_and_short_batches_of_text_go_two_ways_to_one_result():
    model = models.char_lstm(20, hidden=4, layers=2)  # 24 positions multiply the table first, 12 do not
    params, x = model.init(jax.random.key(0)), jax.random.randint(jax.random.key(1), (4, 6), 0, 20)

    def gradient(x):
        return jax.grad(lambda params: jnp.sum(jnp.sin(model.apply(params, x))))(params)

    whole, halves = gradient(x), [gradient(half) for half in (x[:2], x[2:])]
    jax.tree.map(lambda w, a, b: np.testing.assert_allclose(w, a + b, rtol=1e-4, atol=1e-5), whole, *halves)


def test_dropout_drops_its_share_and_in_the_transformer_needs_a_key():
    found = dropout(jax.random.key(0), 0.25, jnp.ones(4000))
    assert set(np.unique(found)) == {0, np.float32(1 / 0.75)} and abs(np.mean(found == 0) - 0.25) < 4 * 0.007
    model = CAUSAL["transformer"]
    params = jax.eval_shape(model.init, jax.random.key(0))
    trained, evaluated = (str(jax.make_jaxpr(model.apply)(params, TEXT, key)) for key in (jax.random.key(1), None))
    # Once after the embedding, and in both branches of its block.
    assert trained.count("name=_bernoulli") == 3 and "name=_bernoulli" not in evaluated


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: models.char_lstm(0), r"char_lstm\(vocabulary_size=0\)"),
        (lambda: models.char_gru(9, layers=0), r"char_gru\(layers=0\)"),
        (lambda: models.transformer(9, width=10, layers=1, heads=4, context=8), r"multiple of heads=4; use width=12"),
        (lambda: models.transformer(9, width=8, layers=1, heads=4, context=8, dropout=2.0), r"dropout must lie in"),
        (lambda: CAUSAL["transformer"].apply({}, jnp.ones((1, 7), int)), r"context=6\).*7 tokens.*longer context"),
    ],
)
def test_impossible_sizes_are_refused_with_the_cure(make, message):
    with pytest.raises(ValueError, match=message):
        make()


def test_a_sequence_without_steps_has_a_gradient_of_zero():
    gradient = jax.grad(lambda w: recur(gru_cell, jnp.ones((0, 2, 9)), w, (jnp.ones((2, 3)),)).sum())(jnp.ones((3, 9)))
    np.testing.assert_array_equal(gradient, np.zeros((3, 9)))
