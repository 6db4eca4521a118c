"""Malicious clients follow their attack, and honest ones compute what they did before."""

import functools
import os
import subprocess
import sys

import chex
import jax
import jax.numpy as jnp
import methods
import numpy as np
import optax
import peer_methods
import problem
import pytest
from helpers.cases import cases
from problem import close, examples_of, run_client

from jfed import algorithms, core, local, poisoning, privacy, statistics, tree
from jfed.clients import lanes, vectorised
from jfed.poisoning import Attack, attackers, malicious

KEY, RATE = jax.random.key(11), 0.2
WORK = local.sgd(problem.loss, optax.sgd(RATE), batch_size=4, epochs=2)


def stamp(x):
    return x.at[:, 0].set(3.0)


def marked(x):
    return np.concatenate([np.full_like(x[:, :1], 3.0), x[:, 1:]], axis=1)


EVERYTHING = poisoning.neurotoxin(0.7, target=2, trigger=stamp, share=0.5, steps=1.5, rate=0.5, boost=3.0)


def numpy_update(i, *, poison=None, mask=None, steps=None, rate=1.0, boost=1.0):
    """The pseudo-gradient of client i after plain SGD in float64, with the kit's order of batches."""
    data, first = examples_of(i), {name: np.asarray(x, np.float64) for name, x in problem.PARAMS.items()}
    batches = [
        problem.order_of(KEY, i, epoch)[start : start + 4]
        for epoch in range(6)
        for start in range(0, len(data["y"]), 4)
    ]
    w = first
    for rows in batches[: len(batches) // 3 if steps is None else steps]:
        x, y = data["x"][rows], data["y"][rows]
        gradient = problem.numpy_gradient(w, *((x, y) if poison is None else poison(x.copy(), y.copy())))
        w = {name: w[name] - RATE * rate * gradient[name] * (1 if mask is None else mask[name]) for name in w}
    return {name: boost * (first[name] - w[name]) for name in w}


def first_half(x, y):
    half = len(y) // 2
    x[:half], y[:half] = marked(x[:half]), 2
    return x, y


def update_of(attack, i, work=WORK):
    return run_client(malicious(work, attackers([i]), attack), i)[0]


def test_a_flip_of_all_labels_is_that_of_a_plain_loop():
    close(update_of(poisoning.label_flip(3), 3), numpy_update(3, poison=lambda x, y: (x, 2 - y)))


@pytest.mark.slow
def test_a_flip_of_one_class_is_that_of_a_plain_loop():
    expected = numpy_update(3, poison=lambda x, y: (x, np.where(y == 1, 0, y)))
    close(update_of(poisoning.label_flip(source=1, target=0), 3), expected)


def test_model_replacement_is_that_of_a_plain_loop():
    attack = poisoning.model_replacement(7.0, target=2, trigger=stamp, share=0.5, steps=2.5, rate=0.5)
    close(update_of(attack, 11), numpy_update(11, poison=first_half, steps=15, rate=0.5, boost=7.0))  # 4, 4, 2 rows


@pytest.mark.slow
def test_an_attacker_may_take_fewer_steps_than_an_honest_client():
    close(update_of(Attack(steps=lambda steps, attacker: steps - 4), 3), numpy_update(3, steps=2))


def test_dba_is_that_of_a_plain_loop_in_which_each_attacker_stamps_its_own_part():
    parts = [lambda x, column=column: x.at[:, column].set(3.0) for column in range(3)]
    work = malicious(WORK, attackers(12), poisoning.dba(target=1, parts=parts, share=1.0))
    for i in (3, 7, 11):

        def poison(x, y, i=i):
            x[:, i % 3] = 3.0
            return x, np.ones_like(y)

        close(run_client(work, i)[0], numpy_update(i, poison=poison))


def test_neurotoxin_is_that_of_a_plain_loop():
    clean = problem.numpy_gradient(jax.device_get(problem.PARAMS), *examples_of(3).values())
    largest_kept = np.sort(np.abs(np.concatenate([x.ravel() for x in clean.values()])))[9]  # 70 % of 15
    mask = {name: np.abs(x) <= largest_kept for name, x in clean.items()}
    found = update_of(EVERYTHING, 3)
    close(found, numpy_update(3, poison=first_half, mask=mask, steps=9, rate=0.5, boost=3.0))
    assert sum(np.count_nonzero(x) for x in found.values()) == 10


def same_bits(name, client_map):
    """Two rounds without attackers, and a third with two of them."""
    work, make = methods.METHODS[name]
    before, after = [], []
    for one in (work, malicious(work, attackers([1, 3], start=2), attack_for(work))):
        method = make(one, client_map=client_map)
        one_round = jax.jit(method.round)
        before.append(methods.two_rounds(one_round, name, method.init(problem.PARAMS))[0])
        after.append(jax.tree.leaves(one_round(before[-1], problem.cohort_of(methods.IDS, work), methods.KEY)[0]))
    chex.assert_trees_all_equal(*before)
    assert any(not np.array_equal(*pair) for pair in zip(*after, strict=True))


def attack_for(work):
    if work is methods.ON_GRAPH:  # nodes take no trigger
        return poisoning.label_flip(problem.CLASSES)
    return EVERYTHING if work.whole is not None else EVERYTHING._replace(begin=None, gradient=None)


ROWS = [name for name in methods.METHODS if name != "splitfed_v1"]  # which makes its own work


@pytest.mark.parametrize("name", cases(further=ROWS))
def test_without_attackers_no_bit_of_a_method_changes_and_with_them_it_is_attacked(name):
    same_bits(name, lanes(1))


@pytest.mark.slow
@pytest.mark.parametrize("client_map", [lanes(4), vectorised()])
def test_honest_clients_keep_their_bits_beside_attackers_in_other_lanes(client_map):
    same_bits("fedavg, client momentum", client_map)
    kept = []
    for work in (WORK, malicious(WORK, attackers([1, 3]), EVERYTHING)):
        cohort = problem.cohort_of(np.arange(12), work)
        shared = core.Shared(problem.PARAMS, cohort.examples, KEY, jnp.int32(0))
        kept.append(client_map(work, shared, cohort._replace(examples=()))[0])
    honest = np.setdiff1d(np.arange(12), [1, 3])
    chex.assert_trees_all_equal(*(tree.take(rows, honest) for rows in kept))
    close(tree.take(kept[1], 3), update_of(EVERYTHING, 3))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dpsgd", "dpsgd, momentum", "gradient_tracking", "choco", "ad_psgd"])
def test_peers_are_attacked_too_and_keep_their_bits_without_attackers(name):
    row = peer_methods.METHODS[name]
    work, states = row.args[0], []
    for one in (work, malicious(work, attackers(0), EVERYTHING), malicious(work, attackers(8), EVERYTHING)):
        method = row.func(one, *row.args[1:], **row.keywords)
        states.append(peer_methods.rounds(method, jax.jit(method.round))[0].params)
    chex.assert_trees_all_equal(states[0], states[1])
    assert not np.allclose(states[0]["w"], states[2]["w"])


def test_an_honest_client_computes_the_same_bits():
    chex.assert_trees_all_equal(run_client(malicious(WORK, attackers([3]), EVERYTHING), 5), run_client(WORK, 5))


@pytest.mark.slow
def test_no_bit_changes_with_the_optimisations_of_the_compiler_either():
    """They fuse products with sums, which rounds otherwise; the other tests run without them."""
    code = f"import runpy; runpy.run_path({__file__!r})['same_bits']('fedavg, client momentum', None)"
    env = os.environ | {"XLA_FLAGS": "", "PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, "-c", code], env=env, check=True)


def test_an_attack_starts_and_ends_in_its_rounds():
    work = malicious(WORK, attackers(4, start=2, end=4), Attack(update=lambda update, attacker: tree.zeros(update)))
    is_attacked = [[not run_client(work, i, round=t)[0]["w"].any() for t in range(5)] for i in (3, 4)]
    assert is_attacked == [[False, False, True, True, False], [False] * 5]


def test_batches_are_stamped_before_they_are_augmented():
    work = local.sgd(problem.loss, optax.sgd(RATE), batch_size=4, epochs=2, augment=lambda key, x: x[:, ::-1] / 2)
    attack = poisoning.backdoor(target=2, trigger=stamp, share=1.0)
    expected = numpy_update(3, poison=lambda x, y: (marked(x)[:, ::-1] / 2, np.full_like(y, 2)))
    close(run_client(malicious(work, attackers(4), attack).remake(lambda *same: same), 3)[0], expected)


@pytest.mark.slow
def test_a_method_that_reads_the_trained_model_gets_the_boosted_one():
    def up(first, last, context, client):
        return optax.tree.sub(first, last)

    work = malicious(WORK, attackers(4), Attack(update=lambda update, attacker: optax.tree.scale(5.0, update)))
    method = algorithms.build(work, up=up, client_map=lanes(1))
    state, _ = method.round(method.init(problem.PARAMS), problem.cohort_of([3], work), KEY)
    close(optax.tree.sub(problem.PARAMS, state.params), numpy_update(3, boost=5.0))


@pytest.mark.slow
def test_the_length_of_a_path_is_no_part_of_the_update():
    work = malicious(WORK, attackers(4), Attack(update=lambda update, attacker: optax.tree.scale(-2.0, update)))
    method = algorithms.fednova(work, client_map=lanes(1))
    state, _ = method.round(method.init(problem.PARAMS), problem.cohort_of([3], work), KEY)
    close(optax.tree.sub(problem.PARAMS, state.params), numpy_update(3, boost=-2.0))


@pytest.mark.slow
def test_running_statistics_are_neither_scaled_nor_masked():
    def loss(params, batch, key, real):
        mean = jnp.sum(real[:, None] * batch["x"], 0) / jnp.sum(real)
        return statistics.measure(problem.loss(params["model"], batch, key), params["mean"].value, mean)

    params = {"model": problem.PARAMS, "mean": statistics.Running(jnp.zeros(4))}
    work = local.sgd(loss, optax.sgd(RATE), batch_size=4)
    attack = poisoning.neurotoxin(0.1, trigger=lambda x: x, rate=0.5, boost=9.0)
    honest, attacked = (run_client(one, 3, params=params)[0] for one in (work, malicious(work, attackers(4), attack)))
    close(attacked["mean"], honest["mean"])
    assert np.all(honest["mean"].value != 0)


@pytest.mark.slow
def test_a_server_that_trains_with_the_work_is_never_malicious():
    work = malicious(WORK, lambda ids: True, poisoning.label_flip(3))
    trained = [local.train(one, problem.PARAMS, examples_of(3), KEY) for one in (WORK, work)]
    chex.assert_trees_all_equal(*trained)


@pytest.mark.slow
@pytest.mark.parametrize(
    "around",
    [functools.partial(local.sam, rho=0.1), functools.partial(privacy.private_examples, clip=1, noise=1, batch_size=4)],
)
def test_it_may_lie_inside_or_outside_another_change_of_the_work(around):
    attack = poisoning.backdoor(target=2, trigger=stamp, steps=2, rate=0.5, boost=2.0)
    inside, outside = around(malicious(WORK, attackers(4), attack)), malicious(around(WORK), attackers(4), attack)
    close(run_client(inside, 3)[0], run_client(outside, 3)[0])
    assert not np.allclose(run_client(inside, 3)[0]["w"], run_client(around(WORK), 3)[0]["w"])


@pytest.mark.slow
def test_two_groups_follow_an_attack_each():
    other = poisoning.neurotoxin(0.5, target=1, trigger=stamp)
    both = malicious(malicious(WORK, attackers([3]), EVERYTHING), attackers([5]), other)
    close(run_client(both, 3)[0], update_of(EVERYTHING, 3))
    close(run_client(both, 5)[0], update_of(other, 5))
    close(run_client(both, 7)[0], numpy_update(7))


@pytest.mark.slow
def test_a_work_that_only_computes_a_gradient_is_poisoned_too():
    found = update_of(
        poisoning.label_flip(3)._replace(gradient=lambda g, _: optax.tree.scale(2.0, g)),
        3,
        local.gradient(problem.loss),
    )
    data = examples_of(3)
    close(
        found, optax.tree.scale(2.0, problem.numpy_gradient(jax.device_get(problem.PARAMS), data["x"], 2 - data["y"]))
    )


OWN = core.ClientWork(jnp.ones_like, lambda shared, _: shared.params, lambda s, c, w, t: w, lambda s, c, w: (w, {}))
PRIVATE = privacy.private_examples(WORK, clip=1.0, noise=1.0, batch_size=4)


@pytest.mark.parametrize(
    ("work", "attack", "words"),
    [
        (OWN, poisoning.label_flip(3), "would not reach it"),
        (OWN, Attack(gradient=lambda gradient, attacker: gradient), "would not reach it"),
        (OWN, Attack(begin=lambda attacker: 0), "would not reach it"),
        (PRIVATE, EVERYTHING, "without private_examples"),
        (WORK, Attack(batch=lambda batch, attacker: batch), "batch.examples"),
        (WORK, poisoning.backdoor(), "it stamps images"),
        (WORK, lambda *message: 0, "aggregate.attacked"),
    ],
)
def test_an_attack_that_cannot_act_is_refused(work, attack, words):
    with pytest.raises(ValueError, match=words):
        update_of(attack, 3, work)


@pytest.mark.parametrize(
    "given", [(0.1, {}), ([1, -2], {}), ("3", {}), (2, {"start": -1}), (2, {"start": 3, "end": 3})]
)
def test_attackers_are_whole_numbers_and_attack_for_a_round_at_least(given):
    with pytest.raises(ValueError, match="attackers"):
        attackers(given[0], **given[1])
