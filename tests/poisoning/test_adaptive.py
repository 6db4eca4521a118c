"""Attackers that share a state from round to round, in compiled rounds, in rounds in Python and in a comparison."""

import jax
import jax.numpy as jnp
import methods
import numpy as np
import optax
import problem
import pytest
from helpers import small_comparisons
from helpers.cases import cases
from problem import close, examples_of

from jfed import algorithms, experiment, local, poisoning
from jfed.clients import lanes, vectorised
from jfed.poisoning import AdaptiveAttack, Attack, attackers, under_attack

RATE, TARGET, MALICIOUS = 0.3, 2, [3, 5]
WORK = local.full_batch(problem.loss, optax.sgd(RATE), epochs=2)
COHORTS = [[3, 0, 5, 2], [0, 2, 4, 7], [5, 7, 3, 11]]


def descended(trigger, attacker):
    """The trigger forgets, and moves towards the target's weights; the order of attackers and the round matter."""
    return 0.5 * trigger + attacker.params["w"][:, TARGET] * attacker.id + 0.1 * attacker.round


def stamping(trigger):
    return poisoning.backdoor(target=TARGET, trigger=lambda x: x + trigger[None], share=1.0)


LEARNT = AdaptiveAttack(lambda params: jnp.zeros_like(params["w"][:, 0]), descended, stamping)


def plain_loop():
    w, trigger = {name: np.asarray(x, np.float64) for name, x in problem.PARAMS.items()}, np.zeros(4)
    for t, ids in enumerate(COHORTS):
        for i in ids:
            if i in MALICIOUS:
                trigger = 0.5 * trigger + w["w"][:, TARGET] * i + 0.1 * t
        trained = []
        for i in ids:
            x, y, own = examples_of(i)["x"], examples_of(i)["y"], w
            if i in MALICIOUS:
                x, y = x + trigger, np.full_like(y, TARGET)
            for _ in range(2):
                gradient = problem.numpy_gradient(own, x, y)
                own = {name: own[name] - RATE * gradient[name] for name in own}
            trained.append(own)
        w = {name: np.average([own[name] for own in trained], 0, problem.SIZES[ids]) for name in w}
    return w, trigger


def in_python(work):
    def round(params, state, server):
        return server.mean(server.train_clients(params)), state

    return algorithms.in_python(round, work)


def trained(method, one_round):
    state = method.init(problem.PARAMS)
    for ids in COHORTS:
        state, _ = one_round(state, problem.cohort_of(ids, WORK), jax.random.key(0))
    return state


@pytest.mark.parametrize(
    ("make", "compiled"),
    [
        (lambda work: algorithms.fedavg(work, client_map=lanes(1)), jax.jit),
        pytest.param(lambda work: algorithms.fedavg(work, client_map=vectorised()), jax.jit, marks=pytest.mark.slow),
        pytest.param(algorithms.fedavg, lambda round: round, marks=pytest.mark.slow),
        (in_python, lambda round: round),
    ],
)
def test_a_learnt_trigger_is_that_of_a_plain_loop(make, compiled):
    method = under_attack(make, WORK, attackers(MALICIOUS), LEARNT)
    state = trained(method, compiled(method.round))
    close((method.params(state), state.attack), plain_loop())


@pytest.mark.parametrize("name", cases(further=[name for name in methods.METHODS if name != "splitfed_v1"]))
def test_any_method_follows_the_state_as_it_follows_an_attack_without_one(name):
    (honest, maker), is_malicious = methods.METHODS[name], attackers(4)

    def scaling(factor):
        flipping = poisoning.label_flip(problem.CLASSES)
        return flipping._replace(update=lambda update, attacker: optax.tree.scale(factor, update))

    def make(work):
        return maker(work, client_map=lanes(1))

    learnt = AdaptiveAttack(lambda params: 1.0, lambda factor, attacker: -2.0, scaling)
    both = (
        under_attack(make, honest, is_malicious, learnt),
        make(poisoning.malicious(honest, is_malicious, scaling(-2.0))),
    )
    cohort = problem.cohort_of([3, 0, 5, 7], honest)
    states = [jax.jit(one.round)(one.init(problem.PARAMS), cohort, jax.random.key(0))[0] for one in both]
    close(states[0].method, states[1])


def test_an_attacker_draws_from_its_own_examples():
    drawing = AdaptiveAttack(
        init=lambda params: (jnp.zeros((200, 4)), jax.random.key(0)),
        learn=lambda state, attacker: (attacker.sample(attacker.key, 200)["x"], attacker.key),
        attack=lambda state: Attack(),
    )
    method = under_attack(algorithms.fedavg, WORK, attackers([5]), drawing)
    drawn, _ = trained(method, jax.jit(method.round)).attack
    np.testing.assert_array_equal(np.unique(drawn, axis=0), np.unique(examples_of(5)["x"], axis=0))


def shifting():
    """Its trigger is the number of turns that attackers have had, in the first feature."""

    def attack(turns):
        return poisoning.backdoor(target=1, trigger=lambda x: x.at[:, 0].add(0.05 * turns))

    return AdaptiveAttack(lambda params: 0.0, lambda turns, attacker: turns + 1, attack)


@pytest.mark.parametrize("method", ["fedavg", pytest.param(in_python, marks=pytest.mark.slow)])
def test_a_comparison_measures_the_success_of_the_present_trigger_and_resumes_with_it(tmp_path, method):
    options = {"attack": shifting(), "attackers": 2, "cohort": 6, "every": 1, "keep_models": True, "client_map": ...}
    for rounds in (2, 4):
        result = small_comparisons.compared({"ours": method}, tmp_path, rounds=rounds, resume=rounds > 2, **options)
        params = experiment.load_model(tmp_path, "ours", model=small_comparisons.MODEL)[1]
        x = small_comparisons.TEST["x"][small_comparisons.TEST["y"] != 1] + np.array(
            [0.05 * 2 * rounds, 0, 0, 0], np.float32
        )
        expected = np.mean(np.argmax(small_comparisons.MODEL.apply(params, x), 1) == 1)
        np.testing.assert_allclose(result["ours"]["attack_success"][0, -1], expected, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("fedavg", {"privacy": "central:8"}),
        ("fedavg", {"privacy": "example:8"}),
        ("fedavg", {"fleet": "phones", "downlink": "quantize:8"}),
        ("ditto", {"test": 0.25}),
        ("scaffold", {"client_state": "host"}),
    ],
)
def test_attackers_that_read_their_examples_learn_under_the_other_options_of_a_comparison(tmp_path, method, options):
    def learn(turns, attacker):
        return turns + attacker.sample(attacker.key, 2)["x"].std()

    attack = AdaptiveAttack(shifting().init, learn, shifting().attack)
    result = small_comparisons.compared([method], tmp_path, attack=attack, attackers=3, **options)
    assert np.isfinite(result[method]["attack_success"]).all()


@pytest.mark.parametrize(
    ("method", "attack", "words"),
    [
        (algorithms.fedavg(WORK), LEARNT, "a function from the work"),
        (algorithms.fedavg, stamping(0.0), "poisoning.malicious"),
        (
            algorithms.fedavg,
            AdaptiveAttack(LEARNT.init, lambda state, attacker: state[:2], stamping),
            "different shapes",
        ),
        (algorithms.fedavg, AdaptiveAttack(LEARNT.init, descended, lambda state: state), "return a poisoning.Attack"),
        (lambda work: under_attack(algorithms.fedavg, work, attackers(1), LEARNT), LEARNT, "join both"),
    ],
)
def test_an_adaptive_attack_that_cannot_act_is_refused(method, attack, words):
    with pytest.raises(ValueError, match=words):
        attacked = under_attack(method, WORK, attackers(MALICIOUS), attack)
        trained(attacked, attacked.round)
