"""Runs that a user's map splits over devices equal the same runs on one device."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.mesh_axes import assert_close, mesh_of, put
from helpers.own_maps import MAPS
from jax import P, lax
from methods import IDS, METHODS, make
from problem import PARAMS, cohort_of

from jfed import algorithms, clients, core, data, local, run, sampling

pytestmark = pytest.mark.filterwarnings("ignore:The jitted function .* includes a pmap")

RUNS = {"runs": 2}
X = np.float32(np.random.default_rng(0).normal(size=(2, 12, 4)))
POPULATION = data.population(X[0], [4, 8])
INPUTS = {"seed": jnp.arange(2), "rate": jnp.array([0.1, 0.2]), "examples": X}


def trained(seed=0, rate=0.1, examples=X[0], **options):
    work = local.sgd(lambda w, x, key: (x @ w - 1) ** 2, optax.sgd(rate), batch_size=4)
    method, population = algorithms.fedavg(work, **options), POPULATION._replace(examples=examples)
    sampler, state = sampling.full(steps=work.steps), method.init(jnp.zeros(4))
    state, _ = run.scan_rounds(method, sampler, population, state, jax.random.key(seed), rounds=2)
    return state


def on_each(kind, f):
    return MAPS[kind](lambda x: f(x[0])[None], RUNS, in_specs=(P("runs"),), out_specs=P("runs"))


@pytest.mark.parametrize("kind", cases("shard_map", further=[kind for kind in MAPS if kind != "shard_map"]))
@pytest.mark.parametrize("differing", cases("rate", further=["seed", "examples"]))
def test_each_device_trains_its_own_run(kind, differing):
    def params(x):
        return trained(**{differing: x}).params

    expected = jnp.stack([params(x) for x in INPUTS[differing]])
    assert_close(jax.jit(on_each(kind, params))(INPUTS[differing]), expected)


@pytest.mark.slow
@pytest.mark.parametrize("kind", MAPS)
def test_a_run_has_the_gradient_of_one_device_inside_the_map_and_around_it(kind):
    def norm(rate):
        return jnp.sum(trained(rate=rate, client_map=clients.vectorised(max_steps=2)).params ** 2)

    expected = jax.jit(jax.vmap(jax.grad(norm)))(INPUTS["rate"])
    assert_close(jax.jit(on_each(kind, jax.grad(norm)))(INPUTS["rate"]), expected)
    assert_close(jax.jit(jax.grad(lambda rates: on_each(kind, norm)(rates).sum()))(INPUTS["rate"]), expected)


def test_what_no_device_decides_stays_invariant():
    def rounds(seeds):
        return trained(seeds[0], client_map=clients.vectorised()).round

    jax.eval_shape(MAPS["shard_map"](rounds, RUNS, in_specs=P("runs"), out_specs=P()), INPUTS["seed"])
    params = MAPS["shard_map"](lambda seeds: trained(seeds[0]).params, RUNS, in_specs=P("runs"), out_specs=P())
    with pytest.raises(ValueError, match="out_specs"):
        jax.eval_shape(params, INPUTS["seed"])


def test_a_loss_that_communicates_under_types_is_refused_by_name():
    def step(w):
        work = local.full_batch(lambda w, x, key: lax.psum(x[:, :2] @ w, "runs") ** 2, optax.sgd(0.1))
        method = algorithms.fedavg(work)
        cohort = sampling.full(steps=work.steps)(POPULATION, jax.random.key(0), 0)
        return method.round(method.init(w), cohort, jax.random.key(0))[0].params

    with pytest.raises(ValueError, match=r"round: its loss .* uses the axis 'runs'.*jfed\.mesh\.shard_map"):
        jax.eval_shape(MAPS["shard_map"](step, RUNS, in_specs=P("runs"), out_specs=P("runs")), jnp.ones(4))


@pytest.mark.slow
def test_vmap_takes_seeds_that_are_split_over_an_explicit_axis():
    params, devices = jax.vmap(lambda seed: trained(seed).params), mesh_of("explicit", **RUNS)
    expected = params(INPUTS["seed"])
    with jax.set_mesh(devices):
        assert_close(jax.jit(params)(put(INPUTS["seed"], devices, "runs")), expected)


@pytest.mark.parametrize("name", cases("scaffold", further=[name for name in METHODS if name != "scaffold"]))
def test_the_round_of_every_method_can_be_traced_with_varying_types(name):
    method = make(name, clients.lanes(3))
    state, cohort = jax.eval_shape(method.init, PARAMS), cohort_of(IDS, METHODS[name][0])

    def one_round(state, seeds):
        return jax.tree.map(lambda x: x[None], method.round(state, cohort, jax.random.key(seeds[0]))[0])

    mapped = MAPS["shard_map"](one_round, RUNS, in_specs=(P(), P("runs")), out_specs=P("runs"))
    found = jax.eval_shape(mapped, state, INPUTS["seed"])
    assert [x.shape[1:] for x in jax.tree.leaves(found)] == [x.shape for x in jax.tree.leaves(state)]


@pytest.mark.parametrize("name", cases("fedadam", further=[name for name in METHODS if name != "fedadam"]))
def test_no_first_state_holds_an_array_twice_which_could_not_be_donated(name):
    state = make(name, clients.lanes(3)).init(PARAMS)
    paths = {}
    for path, x in jax.tree.leaves_with_path(state):
        paths.setdefault(id(x), []).append(jax.tree_util.keystr(path))
    assert not [same for same in paths.values() if len(same) > 1]


@jax.custom_vjp
def rounded_backward(x):
    return jnp.round(x)


@jax.custom_jvp
def rounded_forward(x):
    return jnp.round(x)


rounded_backward.defvjp(lambda x: (jnp.round(x), None), lambda _, cotangent: (cotangent,))
rounded_forward.defjvps(lambda tangent, result, x: tangent)


def scanned(round_fn, w):
    method = core.Algorithm(lambda w: w, lambda w, cohort, key: (round_fn(w), {}), lambda w: w)
    sampler = sampling.full(steps=lambda size: size)
    return run.scan_rounds(method, sampler, POPULATION, w, jax.random.key(0), rounds=2)[0]


@pytest.mark.parametrize("rounded", [rounded_backward, rounded_forward], ids=["vjp", "jvp"])
def test_a_gradient_through_rounds_heeds_custom_derivatives(rounded):
    last = functools.partial(scanned, lambda w: w - rounded(w) / 2)
    assert_close(jax.jit(on_each("shard_map", jax.grad(last)))(INPUTS["rate"]), np.full(2, 0.25))
    assert_close(jax.jit(jax.grad(lambda w: on_each("shard_map", last)(w).sum()))(INPUTS["rate"]), np.full(2, 0.25))


def test_a_users_round_with_its_own_types_may_communicate():
    last = functools.partial(scanned, lambda w: 0 * w + lax.pmean(w, "runs"))
    assert_close(jax.jit(on_each("shard_map", last))(INPUTS["rate"]), np.full(2, 0.15))
