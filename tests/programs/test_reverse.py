"""Reverse mode through loops of traced length equals JAX's own through the same steps, written out in Python."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from jax import lax

from jfed import _reverse, mesh
from jfed._jax import bodies, programs
from jfed._jax.equality import content, digest
from jfed._reverse import tape

X, RATE = jnp.array([0.3, -0.7, 1.1]), 0.05
close = functools.partial(np.testing.assert_allclose, rtol=2e-4, atol=1e-6)


def step(rate, t, x):
    return x + rate * jnp.sin(jnp.roll(x, 1) * x + t)


def looped(rate, x, steps):
    return _reverse.call(lambda: jnp.sum(lax.fori_loop(0, steps, functools.partial(step, rate), x) ** 2))


def written_out(rate, x, steps):
    return jnp.sum(lax.scan(lambda x, t: (step(rate, t, x), None), x, jnp.arange(steps))[0] ** 2)


def gradient(function):
    return lambda *args: jnp.append(*jax.grad(function, (0, 1))(*args))


@pytest.mark.parametrize("slots", [3, 16])
def test_a_loop_of_any_length_has_the_gradient_of_its_steps(slots, monkeypatch):
    monkeypatch.setattr(tape, "MOST_SLOTS", slots)
    compiled = jax.jit(gradient(looped))
    for steps in (0, 1, 3, 4, 5, 17, 18, 160):
        close(compiled(RATE, X, steps), gradient(written_out)(RATE, X, steps))


@pytest.mark.parametrize(("slots", "steps"), [(3, 4), (3, 10), (3, 11), (3, 200), (16, 17), (16, 153)])
def test_a_tape_repeats_no_more_steps_than_binomial_checkpointing(slots, steps, monkeypatch):
    """Griewank and Walther, Proposition 1; the first pass also runs from its last stored carry to the end."""
    monkeypatch.setattr(tape, "MOST_SLOTS", slots)
    taken = []

    def counted(t, carry):
        jax.debug.callback(taken.append, t)
        return [carry[0] + 1]

    @jax.jit
    def visited(count):
        written, _ = tape.recorded(counted, list, tape.empty([count], count), [0 * count], count)
        return lax.scan(functools.partial(tape.carry_before, counted), written, jnp.arange(steps), reverse=True)[1][0]

    np.testing.assert_array_equal(visited(jnp.int32(steps)), np.arange(steps))
    jax.effects_barrier()
    repeats = next(r for r in range(steps) if math.comb(slots + r, slots) >= steps)
    least = repeats * steps - math.comb(slots + repeats, slots + 1)
    assert least < len(taken) <= least + repeats + 1


def test_memory_does_not_grow_with_the_steps_of_a_scan():
    def temporaries(steps):
        compiled = jax.jit(gradient(looped), static_argnums=2).lower(RATE, jnp.ones(1000), steps).compile()
        return compiled.memory_analysis().temp_size_in_bytes

    assert temporaries(5000) == temporaries(50) < 100 * 4000


def test_a_sum_that_a_loop_carries_is_not_stored():
    def summed(x, steps):
        return _reverse.call(lambda: lax.fori_loop(0, steps, lambda t, total: total + jnp.sin(x * t), 0 * x)).sum()

    program = jax.make_jaxpr(jax.grad(summed))(jnp.ones(10_000), 5)
    assert max(v.aval.size for eqn in bodies.equations(program.jaxpr) for v in eqn.outvars) == 10_000


def nested(loop, rate, x, steps):
    def outer(i, x):
        inner = loop(i + 1, functools.partial(step, rate), x)
        return lax.cond(i % 2 == 0, lambda: inner, lambda: loop(2, functools.partial(step, 2 * rate), inner))

    return jnp.sum(loop(steps, outer, x) ** 2)


def python_loop(steps, body, x):
    return functools.reduce(lambda x, t: body(t, x), range(steps), x)


def test_loops_within_loops_and_branches_have_their_gradient():
    found = jax.jit(gradient(_reverse.calling(functools.partial(nested, functools.partial(lax.fori_loop, 0)))))
    close(found(RATE, X, 4), gradient(functools.partial(nested, python_loop))(RATE, X, 4))


def test_a_loop_that_ends_by_its_values_has_the_gradient_of_the_steps_it_took():
    def doubled(x):
        return _reverse.call(lambda: lax.while_loop(lambda y: y < 100, lambda y: x * y, 1.0))

    close(jax.vmap(jax.grad(doubled))(jnp.array([2.0, 11.0])), [7 * 2.0**6, 2 * 11.0])


STEPS, RATES = jnp.array([0, 7, 40]), jnp.array([0.05, 0.02, 0.01])
COMPOSED = {
    "grad": lambda f: jax.grad(lambda rate: f(rate, X, 7))(RATE),
    "jvp": lambda f: jax.jvp(lambda x: f(RATE, x, 7), (X,), (X,))[1],
    "jacfwd": lambda f: jax.jacfwd(f, 1)(RATE, X, 7),
    "jacrev": lambda f: jax.jacrev(lambda x: f(RATE, x, 7) * x)(X),
    "hessian": lambda f: jax.hessian(f, 1)(RATE, X, 7),
    "grad of grad": lambda f: jax.grad(jax.grad(f))(RATE, X, 7),
    "grad of jacfwd": lambda f: jax.grad(jax.jacfwd(f))(RATE, X, 7),
    "checkpoint": lambda f: jax.grad(jax.checkpoint(lambda rate: f(rate, X, 7) ** 2))(RATE),
    "transposed vmap of a tangent": lambda f: jax.linear_transpose(
        jax.vmap(jax.linearize(lambda x: f(RATE, x, 7), X)[1]), jnp.eye(3)
    )(X)[0],
    "grad of a tangent in a vmap": lambda f: jax.grad(
        lambda d: jax.vmap(lambda rate: jax.jvp(lambda x: f(rate, x, 7), (X,), (d,))[1])(RATES).sum()
    )(X),
    "transposed vmap over the points": lambda f: jax.linear_transpose(
        lambda d: jax.vmap(lambda rate: jax.linearize(lambda x: f(rate, x, 7), X)[1](d))(RATES), X
    )(X)[0],
}


@pytest.mark.parametrize("name", COMPOSED)
def test_transforms_compose(name):
    close(COMPOSED[name](lambda rate, x, steps: jax.jit(looped)(rate, x, steps)), COMPOSED[name](written_out))


@pytest.mark.parametrize("order", ["vmap of grad", "vmap of compiled grad", "grad of vmap"])
def test_runs_of_a_vmap_may_have_loops_of_other_lengths(order):
    def of_one(rate, steps):
        return looped(rate, X, steps)

    found = {
        "vmap of grad": jax.vmap(jax.grad(of_one)),
        "vmap of compiled grad": jax.vmap(jax.jit(jax.grad(of_one))),
        "grad of vmap": jax.grad(lambda *args: jax.vmap(of_one)(*args).sum()),
    }[order](RATES, STEPS)
    close(found, [jax.grad(written_out)(rate, X, int(steps)) for rate, steps in zip(RATES, STEPS, strict=True)])


@pytest.mark.parametrize("check_vma", cases(False, True))
def test_devices_may_have_loops_of_other_lengths(check_vma):
    from jfed._distributed import _varying

    def on_device(rate, steps):
        return _varying.on_any_types(looped)(rate, X, steps[0])[None]

    specs = {"mesh": mesh.make((3,), ("i",)), "in_specs": (jax.P(), jax.P("i")), "out_specs": jax.P("i")}
    found = jax.jit(jax.grad(lambda rate: jax.shard_map(on_device, check_vma=check_vma, **specs)(rate, STEPS).sum()))
    close(found(RATE), sum(jax.grad(written_out)(RATE, X, int(steps)) for steps in STEPS))


def test_a_result_without_a_cotangent_may_have_an_infinite_derivative():
    def logged(x, steps):
        def both(t, carry):
            return carry[0] * x, carry[1] + jnp.log(carry[0] - 1)

        return _reverse.call(lambda: lax.fori_loop(0, steps, both, (x / 2, 0.0)))[0]

    close(jax.jit(jax.grad(logged))(2.0, 3), 16.0)


def test_a_root_has_the_derivative_0_at_0_and_its_own_elsewhere():
    roots = _reverse.calling(lambda x: jnp.sqrt(x).sum() + optax.tree.norm(0 * x))
    close(jax.grad(roots)(jnp.array([0.0, 4.0])), [0.0, 0.25])


def test_only_a_stop_gradient_that_has_served_a_gradient_is_passed():
    inner = jax.grad(jax.jit(lambda w: w * lax.stop_gradient(w**2)))  # w ** 2
    close(jax.grad(_reverse.calling(inner))(3.0), 6.0)
    close(jax.grad(_reverse.calling(lambda w: w * lax.stop_gradient(inner(w))))(3.0), 9.0)


def test_a_loop_of_one_step_at_most_keeps_no_tape():
    def once(x, is_taken):
        def turn(loop):
            return False, jnp.sin(loop[1])

        return _reverse.call(lambda: lax.while_loop(lambda loop: loop[0], turn, (is_taken, x))[1].sum())

    x = jnp.linspace(0, 1, 1000)
    compiled = jax.jit(jax.grad(once)).lower(x, True).compile()
    close(compiled(x, True), jnp.cos(x))
    close(compiled(x, False), 1)
    assert compiled.memory_analysis().temp_size_in_bytes < 8 * x.nbytes


@pytest.mark.parametrize("on_devices", [True, False])
@pytest.mark.parametrize(("extreme", "plain"), [(lax.pmax, jnp.max), (lax.pmin, jnp.min)])
def test_an_extreme_over_devices_that_has_served_a_gradient_has_its_derivative(extreme, plain, on_devices):
    def on_each(x):
        return jax.grad(lambda x: jnp.sum(x**2 * extreme(lax.stop_gradient(x), "i")))(x)

    devices = mesh.shard_map(mesh=mesh.make(4, ["i"]), in_specs=jax.P("i"), out_specs=jax.P("i"))
    mapped = devices(on_each) if on_devices else jax.vmap(on_each, axis_name="i")
    x = jnp.array([[1.0, 2.0], [3.0, 2.0], [3.0, -1.0], [0.5, 0.0]])
    found = jax.jit(jax.grad(lambda x: jnp.sin(_reverse.call(lambda: mapped(x))).sum()))(x)
    close(found, jax.grad(lambda x: jnp.sin(2 * x * plain(x, 0, keepdims=True)).sum())(x))


def test_folders_and_nodes_see_no_call():
    def plain(x):
        return lax.fori_loop(0, 9, functools.partial(step, RATE), jnp.round(x))

    def called(x):
        rounded = programs.with_derivative_of_identity(jnp.round, x)
        return _reverse.call(lambda: lax.fori_loop(0, 9, functools.partial(step, RATE), rounded))

    before, after = (jax.make_jaxpr(function)(X) for function in (plain, called))
    assert digest.digest(before) == digest.digest(after) and content.summary(before) == content.summary(after)
