"""A method keeps its declaration when its functions are replaced, and stays a plain `Algorithm` to programs."""

import copy
import functools
import pickle
import traceback

import jax
import jax.numpy as jnp
import methods
import numpy as np
import optax
import problem
import pytest

from jfed import algorithms, availability, clients, core, declare, local, parallel, run, sampling, systems
from jfed._cpu._rewriting import call
from jfed._distributed import _explicit
from jfed._training import _declaration
from jfed._user_code import _purity

KEY = jax.random.key(0)
DITTO = algorithms.ditto(methods.WORK, strength=0.1, num_clients=12, client_map=clients.lanes(1))


class Forwarding:
    def __init__(self, method):
        self.method = method

    def round(self, state, cohort, key):
        return self.method.round(state, cohort, key)


def with_own_state(method):
    def round_fn(state, cohort, key):
        after, metrics = method.round(state[0], cohort, key)
        return (after, state[1] + 1), metrics

    return algorithms.wrapped(
        method,
        init=lambda params: (method.init(params), 0),
        round=round_fn,
        params=lambda state: method.params(state[0]),
        personal=lambda state, i: method.personal(state[0], i),
    )


WRAPPERS = {
    "lambda": lambda method: method._replace(round=lambda *given: method.round(*given)),
    "partial": lambda method: method._replace(round=functools.partial(method.round)),
    "bound method": lambda method: method._replace(round=Forwarding(method).round),
    "jit": lambda method: method._replace(round=jax.jit(method.round)),
    "checkpoint": lambda method: method._replace(round=jax.checkpoint(method.round)),
    "twice replaced": lambda method: WRAPPERS["lambda"](method)._replace(params=lambda state: state.params),
    "copied": lambda method: copy.copy(WRAPPERS["lambda"](method)),
    "same functions": lambda method: core.Algorithm(*method),
    "same functions, replaced": lambda method: algorithms.wrapped(
        core.Algorithm(*method), round=Forwarding(method).round
    ),
    "tree map": lambda method: jax.tree.map(jax.jit, method),
    "own state": with_own_state,
}


def steps_on_the_clock(method):
    seen = []

    def duration(key, cohort):
        seen.append(cohort.steps)
        return jnp.zeros(cohort.ids.shape)

    timed, cohort = availability.timed(method, duration), problem.cohort_of([0, 3], methods.WORK)
    with jax.ensure_compile_time_eval():
        shapes = jax.eval_shape(timed.init, problem.PARAMS)
    return jax.jit(lambda state: (timed.round(state, cohort, KEY), seen[0])[1])(
        jax.tree.map(lambda x: jnp.zeros(x.shape, x.dtype), shapes)
    ).tolist()


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_a_clock_counts_both_gradients_of_ditto_in_every_wrapper(wrapper):
    steps = methods.WORK.steps(problem.SIZES[[0, 3]])
    assert steps_on_the_clock(WRAPPERS[wrapper](DITTO)) == (2 * steps).tolist()


def test_a_clock_warns_of_an_algorithm_that_hides_further_gradients():
    hidden = core.Algorithm(DITTO.init, Forwarding(DITTO).round, DITTO.params)
    with pytest.raises(ValueError, match=r"timed\(algorithm\): it hides ditto"):
        steps_on_the_clock(hidden)
    with pytest.raises(ValueError, match=r"clocked\(algorithm\): it hides ditto"):
        systems.clocked(hidden, systems.phones(KEY, 12), batch_size=4)


def test_one_function_around_two_methods_gives_each_its_own_declaration():
    def round_fn(state, cohort, key):
        return state, {}

    wrapped = [method._replace(round=round_fn) for method in (DITTO, algorithms.fedavg(methods.WORK))]
    assert [_declaration.of(method).gradients for method in wrapped] == [2, 1]
    assert wrapped[0].round is round_fn and not vars(round_fn)


def test_a_declared_method_is_a_tuple_of_four_functions():
    init, round_fn, params, personal = DITTO
    assert isinstance(DITTO, core.Algorithm) and DITTO == core.Algorithm(init, round_fn, params, personal)
    assert hash(DITTO) == hash(tuple(DITTO)) and list(DITTO._asdict()) == ["init", "round", "params", "personal"]


def test_a_new_state_needs_new_personal_models():
    with pytest.raises(ValueError, match=r"wrapped\(personal=None\)"):
        algorithms.wrapped(DITTO, init=DITTO.init, round=DITTO.round, params=DITTO.params)
    assert algorithms.wrapped(DITTO._replace(personal=None), init=DITTO.init, round=DITTO.round, params=DITTO.params)


def test_a_new_state_needs_a_new_global_model():
    with pytest.raises(ValueError, match=r"wrapped\(params=None\)"):
        algorithms.wrapped(algorithms.fedavg(methods.WORK), init=DITTO.init, round=DITTO.round)


def keeps_its_name(work):
    return algorithms.fedavg(work)


def loses_its_name(work):
    return algorithms.fedavg(work)


loses_its_name = declare.method("Assigned")(loses_its_name)


@declare.method("Decorated")
def decorated(work):
    return algorithms.fedavg(work)


@pytest.mark.parametrize("make", [declare.method("Beside")(keeps_its_name), loses_its_name, decorated])
def test_a_declared_function_can_go_to_another_process(make):
    copy = pickle.loads(pickle.dumps(make))
    assert declare.of(copy) == declare.of(make)
    assert [call.function for call in _declaration.of(copy(methods.WORK)).calls[:2]] == [copy, algorithms.fedavg]


def test_the_error_of_a_declared_function_can_come_back_from_another_process():
    with pytest.raises(ValueError) as caught:
        algorithms.fedprox(methods.WORK, mu=-1.0)
    assert pickle.loads(pickle.dumps(caught.value)).args == caught.value.args


def test_a_loss_sees_numbers_if_jit_is_disabled():
    work = local.full_batch(lambda w, x, key: (w - np.asarray(x)) ** 2 / 2, optax.sgd(0.5))
    population, method = core.Population(jnp.arange(2.0), jnp.arange(2), jnp.ones(2, int)), algorithms.fedavg(work)
    cohort = core.make_cohort(population, jnp.array([1]), steps=work.steps)
    with jax.disable_jit():
        assert method.round(method.init(jnp.array(0.0)), cohort, KEY)[0].params == 0.5


def test_a_wrapped_strategy_keeps_its_steps():
    method = parallel.local_sgd(problem.loss, optax.sgd(0.1), workers=2, steps=3)
    assert _declaration.of(WRAPPERS["lambda"](method)).steps == 3


@pytest.mark.parametrize("how", ["scan_rounds", "round"])
def test_nested_rounds_pass_the_wrappers_for_purity_meshes_and_kernels_once(how, monkeypatch):
    stacks, checks = [], []
    tracing = _purity.tracing
    monkeypatch.setattr(_purity, "tracing", lambda *parts: checks.append(parts) or tracing(*parts))

    def loss(params, batch, key):
        stacks.append([frame.f_code for frame, _ in traceback.walk_stack(None)])
        return problem.loss(params, batch, key)

    work = local.sgd(loss, optax.sgd(0.1), batch_size=4)
    method = systems.clocked(
        algorithms.fedsam(work, client_map=clients.lanes(1)), systems.phones(KEY, 12), batch_size=4
    )
    state, sampler = method.init(problem.PARAMS), sampling.uniform(2, steps=work.steps)
    if how == "round":
        jax.eval_shape(method.round, state, sampler(problem.POPULATION, KEY, 0), KEY)
    else:
        jax.eval_shape(lambda: run.scan_rounds(method, sampler, problem.POPULATION, state, KEY, rounds=1))
    for module, name in ((_explicit, "call"), (call, "with_kernels_fn")):
        assert sum((code.co_filename, code.co_name) == (module.__file__, name) for code in stacks[0]) == 1
    assert len(checks) == 1
