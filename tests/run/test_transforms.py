"""A gradient through runs: their loops, their evaluation, and the wrappers around a method, its work or its sampler."""

import functools
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers.cases import cases
from helpers.derivatives import as_float64, check_forward, check_reverse, moved, one_number
from helpers.float64 import enable_x64
from jax.experimental import checkify, io_callback

from jfed import (
    algorithms,
    availability,
    deploy,
    incentives,
    local,
    models,
    poisoning,
    run,
    sampling,
    systems,
    vertical,
)

KEY, N = jax.random.key(0), problem.CLIENTS
AT = np.array([0.0, 0.03, 0.0])
FIVE = functools.partial(sampling.uniform, 5)
FLEET = functools.partial(systems.phones, KEY, N)
SECONDS = {"left": 1.0, "right": 1.0}
ATTACKERS = poisoning.attackers([1, 3])


def value(params):
    return -problem.loss(params, problem.POPULATION.examples, None).mean()


def trigger(x):
    return x.at[:, 0].set(2.0)


def inputs(changes, optimizer=optax.sgd):
    """The work, the first model and the population, by changes of the rate, that model and the examples."""
    of_rate, of_model, of_examples = changes
    work = local.sgd(problem.loss, optimizer(0.2 + of_rate), batch_size=4)
    population = problem.POPULATION._replace(examples=moved(problem.POPULATION.examples, of_examples))
    return work, moved(problem.PARAMS, of_model), population


def rounds_of(make, sampler=FIVE, optimizer=optax.sgd, **options):
    def function(changes):
        work, first, population = inputs(changes, optimizer)
        method = make(work)
        state, log = run.scan_rounds(
            method, sampler(steps=work.steps), population, method.init(first), KEY, rounds=2, **options
        )
        return one_number((state, log.get("loss"), log.get("evaluation")))

    return function


def attacked(attack):
    return rounds_of(lambda work: algorithms.fedavg(poisoning.malicious(work, ATTACKERS, attack())), sampling.full)


def learning(work):
    attack = poisoning.AdaptiveAttack(
        init=lambda params: 0.0,
        learn=lambda scale, attacker: scale + 0.5,
        attack=lambda scale: poisoning.Attack(update=lambda update, attacker: optax.tree.scale(-scale, update)),
    )
    return poisoning.under_attack(algorithms.fedavg, work, ATTACKERS, attack)


def clocked(work, **options):
    return systems.clocked(algorithms.fedavg(work), FLEET(), batch_size=4, **options)


def by_iterate(changes):
    work, first, population = inputs(changes)
    method = algorithms.fedavg(work)
    *_, last = run.iterate(method, sampling.full(steps=work.steps), population, method.init(first), KEY, rounds=2)
    return one_number(last.state)


def alone(changes):
    work, first, population = inputs(changes)
    return one_number(local.train(work, first, population.examples, KEY, size=jnp.int32(30)))


def of_clients(changes):
    _, first, population = inputs(changes)
    return one_number(run.evaluate_clients(problem.metrics, first, population, batch_size=4))


def adapted(changes):
    work, first, population = inputs(changes)
    return one_number(run.evaluate_adapted(problem.metrics, work, first, population, population, KEY))


def by_parties(make):
    def function(changes):
        of_rate, of_model, of_examples = changes
        net = vertical.split({"left": models.mlp(2, 3), "right": models.mlp(2, 3)}, models.mlp(6, 3), holder="right")
        examples = moved(problem.examples_of(3), of_examples)
        batch = {"left": examples["x"][:, :2], "right": examples["x"][:, 2:], "y": examples["y"]}
        batch["row"] = np.arange(12)
        method = make(net, optax.adam(0.05 + of_rate), batch)
        return one_number(method.round(as_float64(method.init(moved(net.init(KEY), of_model))), batch, KEY)[0])

    return function


def clipped_adam(rate):
    return optax.chain(optax.clip_by_global_norm(0.5), optax.adam(rate / 10, eps=1e-3))


RUNS = {
    "evaluated": rounds_of(algorithms.fedavg, metrics=problem.metrics, examples=problem.examples_of(3)),
    "local.train": alone,
    "iterate": by_iterate,
    "evaluate_clients": of_clients,
    "evaluate_adapted": adapted,
    "Adam and clipping at clients": rounds_of(algorithms.fedavg, optimizer=clipped_adam),
    "Poisson sampling": rounds_of(algorithms.fedavg, functools.partial(sampling.poisson, 0.4, capacity=N)),
    "dropout": rounds_of(algorithms.fedavg, lambda steps: availability.dropout(sampling.full(steps=steps), 0.5)),
    "centralised": rounds_of(algorithms.centralised, sampling.full),
    "label flipping": attacked(lambda: poisoning.label_flip(3)),
    "model replacement": attacked(lambda: poisoning.model_replacement(2.0, target=0, trigger=trigger)),
    "neurotoxin": attacked(lambda: poisoning.neurotoxin(0.7, target=0, trigger=trigger)),
    "an adaptive attack": rounds_of(learning, sampling.full),
    "a clock": rounds_of(functools.partial(clocked, first=3)),
    "selection by losses": rounds_of(
        lambda work: clocked(work, selection=systems.power_of_choice(3, systems.losses_of(work)))
    ),
    "invitations": rounds_of(lambda work: systems.inviting(clocked(work), 4, num_clients=N), sampling.full),
    "Shapley values": rounds_of(
        lambda work: algorithms.fedavg(work, aggregator=incentives.shapley_by_round(value, num_clients=N))
    ),
    "FedBCD": by_parties(lambda net, optimizer, batch: vertical.fedbcd(net, optimizer, steps=6)),
    "VAFL": by_parties(lambda net, optimizer, batch: vertical.vafl(net, optimizer, examples=batch, seconds=SECONDS)),
}
QUICK = ["evaluated", "local.train"]


@pytest.mark.parametrize("check", cases(check_reverse, further=[check_forward]))
@pytest.mark.parametrize("name", cases(*QUICK, further=[name for name in RUNS if name not in QUICK]))
def test_the_derivatives_of_a_run_are_its_finite_differences(name, check):
    with enable_x64(True):
        check(RUNS[name], AT)


def test_a_run_that_reports_has_the_same_gradient_and_reports_once():
    rows = []
    with enable_x64(True):
        found = jax.jit(jax.grad(rounds_of(algorithms.fedavg, report=lambda t, row: rows.append(t))))(AT)
        np.testing.assert_allclose(found, jax.jit(jax.grad(rounds_of(algorithms.fedavg)))(AT), rtol=1e-9)
    jax.effects_barrier()
    assert rows == [2]


def test_a_gradient_needs_no_jit():
    with enable_x64(True):
        np.testing.assert_allclose(jax.grad(alone)(AT), jax.jit(jax.jacfwd(alone))(AT), rtol=1e-9)


def test_the_weights_of_examples_have_their_derivative():
    """A loss that returns (total, count) divides by the sum of the weights."""

    def weighted(params, batch, key):
        return batch["weight"] * problem.loss(params, batch, key), batch["weight"]

    def function(changes):
        examples = problem.examples_of(3) | {"weight": moved(jnp.ones(12), changes[0])}
        work = local.sgd(weighted, optax.sgd(0.2), batch_size=4)
        return one_number(local.train(work, as_float64(problem.PARAMS), examples, KEY))

    with enable_x64(True):
        check_reverse(function, np.zeros(1))


def in_python(work):
    return algorithms.in_python(lambda params, state, server: (server.train_clients(params)[0].params, state), work)


def offloaded(rate):
    work, first, population = inputs([rate, 0.0, 0.0])
    method = algorithms.scaffold(work, num_clients=N)
    state = run.init(method, first, client_state="host")
    return run.scan_rounds(method, sampling.uniform(3, steps=work.steps), population, state, KEY, rounds=2)[0].params


@pytest.mark.filterwarnings("ignore:Explicitly requested dtype")
@pytest.mark.parametrize(
    ("function", "message"),
    [(lambda rate: rounds_of(in_python)([rate, 0.0, 0.0]), "in_python"), (offloaded, "client_state")],
)
@pytest.mark.parametrize("transform", [jax.jacrev, jax.jacfwd, jax.jit])
def test_what_runs_on_the_host_is_refused_by_name(function, message, transform):
    with pytest.raises(ValueError, match=message):
        transform(function)(0.0)


def deployed(params):
    work = inputs([0.0, 0.0, 0.0])[0]
    method = algorithms.fedavg(work, client_map=deploy.over(types.SimpleNamespace()))
    return method.round(method.init(params), problem.cohort_of([3], work), KEY)[0].params


def scored(params):
    return run.score(["auc"], models.from_pair(None, problem.logits), params, problem.examples_of(3))


@pytest.mark.filterwarnings("ignore:Explicitly requested dtype")
@pytest.mark.parametrize(
    ("function", "message"), [(deployed, "deploy.over: nodes send no"), (scored, "score: the host")]
)
def test_a_derivative_through_a_callback_is_refused_by_name(function, message):
    with pytest.raises(ValueError, match=message):
        jax.eval_shape(jax.jacrev(function), problem.PARAMS)


def after_a_round(loss, rate):
    work = local.sgd(loss, optax.sgd(rate), batch_size=4)
    method = algorithms.fedavg(work)
    return optax.tree.norm(method.round(method.init(problem.PARAMS), problem.cohort_of([1, 3], work), KEY)[0].params)


def test_numbers_that_the_host_gives_during_training_are_refused_by_name():
    def noisy(params, batch, key):
        return problem.loss(params, batch, key) * io_callback(lambda: np.float32(np.random.rand()), np.float32(0))

    with pytest.raises(ValueError, match="io_callback: a derivative runs training again"):
        jax.eval_shape(jax.grad(functools.partial(after_a_round, noisy)), 0.1)


@pytest.mark.parametrize("transform", cases(jax.jit, further=[jax.grad, jax.jacfwd]))
def test_checkify_sees_a_check_in_a_loss(transform):
    def checked(least, params, batch, key):
        checkify.check(jnp.all(batch["y"] >= least), "a label is too small")
        return problem.loss(params, batch, key)

    def outcome(least):
        return checkify.checkify(transform(functools.partial(after_a_round, functools.partial(checked, least))))(0.1)

    (healthy, found), (failed, _) = map(jax.jit(outcome), (0, 1))
    assert healthy.get() is None and "a label is too small" in failed.get()
    np.testing.assert_allclose(found, transform(functools.partial(after_a_round, problem.loss))(0.1), rtol=1e-5)


def test_checkify_finds_a_nan_in_local_training():
    work = local.sgd(lambda *given: jnp.log(problem.loss(*given) - 100), optax.sgd(0.1), batch_size=4)
    train = functools.partial(local.train, work, problem.PARAMS, problem.examples_of(3))
    assert "nan generated by primitive: log" in checkify.checkify(train, checkify.nan_checks)(KEY)[0].get()
