"""Programs that the host cuts at maps whose parts run side by side."""

import copy
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
import problem
import pytest
from jax.experimental import io_callback

from jfed._cpu import _cores

X, W = jnp.arange(12.0).reshape(4, 3), jnp.eye(3)


def part(w, x):
    """Results that are new, constant, and the same as an input."""
    return x @ w, jnp.zeros(2), x, w


def once(x, w):
    return _cores.side_by_side(part, w, x[:, None]), x, w, 3.0


def in_a_call(x, w):
    return jax.jit(once)(x + 1, w), jnp.sum(x)


def in_rounds(x, w):
    """A carry that changes, one that stays, one that turns up twice, and results of every round."""

    def body(carry, t):
        w, x, *_ = carry
        products, _, same, _ = _cores.side_by_side(part, w, x[:, None] + t)
        return (w + 0.01 * jnp.sum(products), x, w, w), (t, jnp.sum(same))

    return jax.lax.scan(body, (w, x, w, w), jnp.arange(5))


def in_stretches(x, w):
    return jax.lax.scan(lambda w, t: ((after := in_rounds(x + t, w))[0][0], after[1]), w, jnp.arange(3))


def after_another(x, w):
    """The second map needs the first."""
    first, *_ = once(x, w)
    return _cores.side_by_side(lambda scale, x: x * scale, first[0][0, 0, 0], first[2])


def with_draws(x, w):
    """Keys among the inputs, the carry and the results."""
    del w

    def body(keys, t):
        drawn, keys = _cores.side_by_side(
            lambda _, part: (jax.random.normal(part[0]), jax.random.fold_in(part[0], t)), (), (keys, x)
        )
        return keys, drawn

    keys, drawn = jax.lax.scan(body, jax.random.split(jax.random.key(0), 4), jnp.arange(3))
    return jax.random.key_data(keys), drawn


def backwards(x, w):
    """A scan in reverse, which stays whole, beside a map that is cut."""
    return once(x, w)[0][0], jax.lax.scan(lambda w, t: (w * 2 + t, once(x, w)[0][0]), w, jnp.arange(3.0), reverse=True)


def slopes(x, w):
    return jax.grad(lambda w: jnp.sum(jnp.sin(once(x, w)[0][0])))(w), once(x, w)[0][0]


def few_rounds(x, w):
    """Loops over no round and over one."""
    found = [jax.lax.scan(lambda w, t: (w + t, once(x, w)[0][0]), w, jnp.arange(float(n))) for n in (0, 1)]
    return found, once(x, w)[0][0]


PROGRAMS = [in_stretches, after_another, with_draws, few_rounds]
OTHERS = [pytest.param(program, marks=pytest.mark.slow) for program in (backwards, slopes, once, in_a_call, in_rounds)]


@pytest.mark.parametrize("program", PROGRAMS + OTHERS, ids=lambda program: program.__name__)
def test_a_cut_program_gives_what_the_whole_one_gives(program):
    cut = _cores.jit(program)
    for x in (X, 2 * X):
        problem.close(cut(x, W), jax.jit(program)(x, W))
    assert cut.is_cut()


def test_inputs_outlive_a_program_unless_they_are_given_up():
    x, w = X + 0, W + 0
    expected = in_rounds(X, W)
    for _ in range(2):
        problem.close(_cores.jit(in_rounds)(x, w), expected)
    problem.close(_cores.jit(lambda x, w: w + once(x, w)[0][0][0], donate=1)(x, w), W + once(X, W)[0][0][0])
    problem.close(x, X)
    assert w.is_deleted()


def test_results_can_be_given_up_one_by_one():
    """Also those that are the same value, a constant, or an input that did not change."""
    constant = jnp.ones(3)

    def one_round(state, x):
        a, b, c, d = state
        return a + once(x, W)[0][0][0, 0], b, b, constant

    cut = _cores.jit(one_round, donate=0)
    state = X[0], jnp.zeros(3), jnp.zeros(3), jnp.ones(3)
    for _ in range(3):
        state = cut(state, X)
    problem.close((*state[1:], constant), (jnp.zeros(3), jnp.zeros(3), jnp.ones(3), jnp.ones(3)))
    given = np.zeros(3, np.float32)
    cut((X[0], given, given, given), X)
    assert not given.any()


def test_arguments_may_be_named_and_functions_copied():
    cut = _cores.jit(once)
    problem.close(copy.deepcopy(cut)(X, w=W), once(X, W))


def test_static_arguments_come_first():
    cut = _cores.OwnedJit(lambda program, x, w: program(x, w), static=1)
    for program in (once, after_another):
        problem.close(cut(program, X, W), jax.jit(program)(X, W))


def test_a_program_is_whole_where_it_is_traced():
    cut = _cores.jit(once)
    problem.close(jax.jit(cut)(X, W), once(X, W))
    problem.close(jax.vmap(lambda x: cut(x, W)[0][0])(jnp.stack([X, 2 * X]))[1], once(2 * X, W)[0][0])
    assert not cut.is_cut()


def test_an_error_of_a_part_reaches_the_caller():
    def broken(x, w):
        return _cores.side_by_side(lambda w, x: jax.pure_callback(lambda x: 1 / 0, x, x), w, x)

    cut = _cores.jit(broken)
    with pytest.raises(Exception, match="ZeroDivisionError|division by zero"):
        np.asarray(cut(X, W))
    assert cut.is_cut()


def test_reports_come_in_order_beside_a_cut_map():
    seen = []

    def reporting(x, w):
        def body(w, t):
            w = w + 0.01 * once(x, w)[0][0][0]
            io_callback(lambda t, w: seen.append((int(t), float(w))), None, t, w[0, 0], ordered=True)
            return w, None

        return jax.lax.scan(body, w, jnp.arange(4))[0]

    cut = _cores.jit(reporting)
    end = jax.block_until_ready(cut(X[:3], W))
    jax.effects_barrier()
    assert cut.is_cut() and [t for t, _ in seen] == [0, 1, 2, 3] and seen[-1][1] == float(end[0, 0])


@pytest.mark.slow
def test_it_runs_where_its_arrays_are_and_without_jit():
    cut, second = _cores.jit(once), jax.devices()[1]
    (product, *_), *_ = cut(jax.device_put(X, second), W)
    assert cut.is_cut() and product.devices() == {second}
    with jax.disable_jit():
        problem.close(cut(X, W), once(X, W))


def test_several_threads_may_call_it():
    cut = _cores.jit(in_rounds)
    with ThreadPoolExecutor(4) as threads:
        found = list(threads.map(lambda i: cut(X + i, W), range(12)))
    for i, each in enumerate(found):
        problem.close(each, cut(X + i, W))


@pytest.mark.parametrize(("name", "new"), [("Call", str), ("Scan", None), ("bound", None)])
def test_a_program_of_an_unknown_form_runs_whole_with_a_warning(name, new, monkeypatch):
    _cores.operations.check_version.cache_clear()
    monkeypatch.setattr(_cores.operations, name, new)
    program = _cores.jit(in_a_call)
    with pytest.warns(UserWarning, match="cannot examine this program.*on one core"):
        problem.close(program(X, W), jax.jit(in_a_call)(X, W))
    assert not program.is_cut()
