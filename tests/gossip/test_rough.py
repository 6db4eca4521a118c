"""Rounds with absent peers, peers that do not train, and lost messages: each method against a loop in numpy."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
import quadratic
from helpers.cases import cases

from jfed import compress, gossip, local
from jfed.availability import per_step
from jfed.core import make_cohort
from jfed.gossip import topology

N, D, T, ETA = quadratic.CLIENTS, quadratic.DIMENSIONS, 7, 0.1
WORK = local.gradient(quadratic.loss, chunk_size=1)
POPULATION = quadratic.population(spread=2.0)
A, B = (np.asarray(POPULATION.examples[name], np.float64) for name in "ab")
RNG = np.random.default_rng(4)
PRESENT = RNG.random((T, N)) < 0.8
STEPS = PRESENT & (RNG.random((T, N)) < 0.7)
ARRIVES = RNG.random((T, N, N)) < 0.8
START = RNG.normal(size=(N, D))
RING, LAZY, TREE = topology.ring(N), topology.lazy(topology.ring(N)), topology.binary_tree(N)
PUSH = topology.directed_ring(N, weights=topology.push)
KEYS = [jax.random.key(t) for t in range(T)]
SGD = {"optimizer": optax.sgd(ETA), "client_map": quadratic.at_once}


def found(algorithm, start=START):
    """The state after the rough rounds, all in one program."""
    everyone = make_cohort(POPULATION, jnp.arange(N), steps=WORK.steps)
    start = jax.tree.map(lambda x: jnp.asarray(x, jnp.float32), start)
    state = algorithm.init(jax.tree.map(lambda x: jnp.zeros(x.shape[1:]), start))
    leaves = jax.tree.leaves(state)
    assert len({x.unsafe_buffer_pointer() for x in leaves}) == len(leaves)  # so a state may be donated
    state = state._replace(params=start)

    @jax.jit
    def one_round(*args):  # without metrics that are not read, which take time to compile
        state, metrics = algorithm.round(*args)
        return state, {name: metrics[name] for name in ("steps", "reports")}

    for t in range(T):
        rough = everyone._replace(
            steps=jnp.asarray(STEPS[t], jnp.int32),
            weight=jnp.asarray(PRESENT[t], jnp.float32),
            state=jnp.asarray(ARRIVES[t]),
        )
        state, metrics = one_round(state, rough, KEYS[t])
        assert int(metrics["steps"]) == STEPS[t].sum() and int(metrics["reports"]) == PRESENT[t].sum()
    assert one_round._cache_size() == 1
    return state


def came(w, t):
    """Which messages came, [n, n]."""
    here = PRESENT[t]
    return (w != 0) & ~np.eye(N, dtype=bool) & here[:, None] & here[None] & ARRIVES[t]


def own_instead(graph, t):
    w = topology.matrices(graph)[0]
    out = np.where(came(w, t), w, 0)
    np.fill_diagonal(out, 1 - out.sum(1))
    return out


def gradient(x):
    return A * (x - B)


def column(flags):
    return flags[:, None]


def test_dpsgd_with_momentum():
    x, m = START.copy(), np.zeros((N, D))
    for t in range(T):
        trained = column(STEPS[t])
        m = np.where(trained, 0.9 * m + gradient(x), m)
        x = own_instead(RING, t) @ x - np.where(trained, ETA * m, 0)
    problem.close(found(gossip.dpsgd(WORK, RING, **SGD | {"optimizer": optax.sgd(ETA, momentum=0.9)})).params, x)


def test_adapt_then_combine_and_combine_then_adapt():
    x, y = START.copy(), START.copy()
    for t in range(T):
        w, trained = own_instead(RING, t), column(STEPS[t])
        x = w @ np.where(trained, x - ETA * gradient(x), x)
        y = w @ y
        y = np.where(trained, y - ETA * gradient(y), y)
    problem.close(found(gossip.adapt_then_combine(WORK, RING, **SGD)).params, x)
    problem.close(found(gossip.combine_then_adapt(WORK, RING, **SGD)).params, y)


def test_personalised_mixes_what_is_shared_and_leaves_the_rest_to_each_peer():
    def loss(params, batch, key):
        return quadratic.loss(jnp.concatenate([params["own"], params["shared"]]), batch, key)

    x = START.copy()
    for t in range(T):
        x = np.where(column(STEPS[t]), x - ETA * gradient(x), x)
        x[:, 1:] = own_instead(RING, t) @ x[:, 1:]
    algorithm = gossip.personalised(
        local.gradient(loss, chunk_size=1), RING, is_local=lambda path: path == "own", **SGD
    )
    state = found(algorithm, {"own": START[:, :1], "shared": START[:, 1:]})
    problem.close(state.params, {"own": x[:, :1], "shared": x[:, 1:]})
    with pytest.raises(ValueError, match="some must be local"):
        gossip.personalised(WORK, RING, is_local=lambda path: True).init(jnp.zeros(D))


@pytest.mark.parametrize("nesterov", cases(True, further=[False]))
def test_quasi_global_momentum(nesterov):
    x, m = START.copy(), np.zeros((N, D))
    for t in range(T):
        g = gradient(x)
        d = 0.9 * m + g
        half = np.where(column(STEPS[t]), x - ETA * (0.9 * d + g if nesterov else d), x)
        new = own_instead(RING, t) @ half
        m = np.where(column(PRESENT[t]), 0.8 * m + 0.2 * (x - new) / ETA, m)
        x = new
    options = {"learning_rate": ETA, "buffer_momentum": 0.8, "nesterov": nesterov}
    problem.close(found(gossip.quasi_global(WORK, RING, client_map=quadratic.at_once, **options)).params, x)


def test_gradient_tracking():
    x, mixed, old = START.copy(), np.zeros((N, D)), np.zeros((N, D))
    for t in range(T):
        here, trained, w = column(PRESENT[t]), column(STEPS[t]), own_instead(RING, t)
        g = np.where(trained, gradient(x), old)
        y = mixed + g - old
        new, tracked = w @ np.where(here, x - np.where(trained, ETA * y, 0), x), w @ y
        x, mixed, old = np.where(here, new, x), np.where(here, tracked, mixed), np.where(here, g, old)
    problem.close(found(gossip.gradient_tracking(WORK, RING, **SGD)).params, x)


def test_d2():
    x, c, u = START.copy(), np.zeros((N, D)), np.zeros((N, D))
    for t in range(T):
        here, w = column(PRESENT[t]), own_instead(LAZY, t)
        now = np.where(column(STEPS[t]), -ETA * gradient(x), u)
        ahead = x + now + c
        new = w @ ahead
        x, c, u = np.where(here, new, x), np.where(here, c + new - ahead, c), np.where(here, now, u)
    problem.close(found(gossip.d2(WORK, LAZY, **SGD)).params, x)


def test_choco_counts_messages_that_reach_all_receivers_and_no_others():
    w, gamma = topology.matrices(RING)[0], 0.5
    x, public = START.copy(), np.zeros((N, D))
    state = found(gossip.choco(WORK, RING, compressor=optax.identity(), step_size=gamma, **SGD))
    for t in range(T):
        here = column(PRESENT[t])
        half = np.where(column(STEPS[t]), x - ETA * gradient(x), x)
        linked = (w != 0) & ~np.eye(N, dtype=bool)
        reached = (came(w, t) | ~linked).all(0)
        public = np.where(column(reached), half, public)
        x = np.where(here, half + gamma * (w @ public - public), x)
    problem.close(state.params, x)


def test_choco_keeps_the_mean_whatever_is_lost_and_goes_on_to_agree():
    algorithm = gossip.choco_gossip(RING, compressor=compress.top_k(0.34), step_size=0.3)
    state = algorithm.init(jnp.zeros(D))._replace(params=jnp.asarray(START, jnp.float32))
    everyone = make_cohort(POPULATION, jnp.arange(N), steps=WORK.steps)
    one_round = jax.jit(algorithm.round)
    for t in range(300):
        arrives = np.random.default_rng(t).random((N, N)) < 0.95
        state, metrics = one_round(state, everyone._replace(state=arrives), KEYS[0])
    assert float(metrics["consensus"]) < 1e-3
    problem.close(np.asarray(state.params).mean(0), START.mean(0), 1e-4)


def test_push_sum():
    w = topology.matrices(PUSH)[0]
    x, mass = START.copy(), np.ones(N)
    for t in range(T):
        here, trained = PRESENT[t], column(STEPS[t])
        half = x - np.where(trained, ETA * gradient(x / column(mass)), 0)
        out = np.where(came(w, t), w, 0)
        for i in range(N):
            for j in range(N):
                if i != j and w[i, j] and not (here[i] and here[j]):
                    out[j, j] += w[i, j]  # kept by who would have sent it
                elif i != j and w[i, j] and not ARRIVES[t, i, j]:
                    out[i, i] += w[i, j]  # its own in its place
        np.fill_diagonal(out, np.diag(out) + np.diag(w))
        x, mass = np.where(column(here), out @ half, x), np.where(here, out @ mass, mass)
    state = found(gossip.push_sum(WORK, PUSH, **SGD))
    problem.close(state.params, x)
    problem.close(state.memory, mass)


@pytest.mark.slow
def test_push_sum_keeps_the_mean_while_peers_come_and_go():
    algorithm = gossip.push_sum(None, PUSH)
    state = algorithm.init(jnp.zeros(D))._replace(params=jnp.asarray(START, jnp.float32))
    everyone = make_cohort(POPULATION, jnp.arange(N), steps=WORK.steps)
    one_round = jax.jit(algorithm.round)
    for t in range(250):
        here = np.arange(N) != (t % N if t < 50 else N)
        state, _ = one_round(state, everyone._replace(weight=np.float32(here)), KEYS[0])
    problem.close(algorithm.params(state), START.mean(0), 1e-4)
    problem.close(state.memory.sum(), float(N), 1e-4)


def test_relay():
    w = topology.matrices(TREE)[0]
    x, said, count = START.copy(), np.zeros((N, N, D)), np.zeros((N, N))  # [receiver, sender]
    for t in range(T):
        half = x - np.where(column(STEPS[t]), ETA * gradient(x), 0)
        arrives = came(w, t)
        sent, numbers = np.zeros_like(said), np.zeros_like(count)
        for i, j in np.argwhere(arrives):
            others = np.arange(N) != i
            sent[i, j] = half[j] + said[j, others].sum(0)
            numbers[i, j] = 1 + count[j, others].sum()
        mean = (half + sent.sum(1) + column(N - 1 - numbers.sum(1)) * x) / N
        here = PRESENT[t]
        x = np.where(column(here), mean, x)
        said = np.where(here[:, None, None], sent, said)
        count = np.where(column(here), numbers, count)
    problem.close(found(gossip.relay(WORK, TREE, **SGD)).params, x)


# Asynchronous pairs: three peers, whose gradients take 1, 1.45 and 10 seconds.

SECONDS = np.array([1.0, 1.45, 10.0])
PAIRS = gossip.ad_psgd(WORK, topology.complete(3), gradients=12, duration=per_step(SECONDS), **SGD)


@functools.cache
def pairs():
    """A compiled round of twelve gradients, and a cohort of three with the given steps and weights."""
    everyone, one_round = make_cohort(POPULATION, jnp.arange(3), steps=WORK.steps), jax.jit(PAIRS.round)

    def cohort(steps, weight):
        return everyone._replace(steps=np.int32(steps), weight=np.float32(weight))

    return lambda *args: jax.device_get(one_round(*args)), cohort


def test_two_peers_that_never_wait_follow_the_paper_line_by_line():
    one_round, cohort = pairs()
    state, metrics = one_round(PAIRS.init(jnp.zeros(D)), cohort([1, 1, 0], [1, 1, 0]), KEYS[0])
    x, read, due, stale, changed = np.zeros((2, D)), np.zeros((2, D)), SECONDS[:2].copy(), [], [0, 0]
    for _ in range(12):
        i = int(np.argmin(due))
        now, g = due[i], A[i] * (read[i] - B[i])
        x[:] = x.mean(0)
        x[i] -= ETA * g
        stale.append(changed[i])
        changed[1 - i] += 1
        changed[i], read[i] = 0, x[i]
        due[i] += SECONDS[i]
    problem.close(state.params[:2], x)
    assert float(metrics["seconds"]) == pytest.approx(now)
    assert float(metrics["staleness"]) == pytest.approx(np.mean(stale))
    np.testing.assert_array_equal(metrics["traffic"].up, [12 * 4 * D] * 2 + [0])


def test_peers_of_no_steps_are_neighbours_of_others_that_do_not_wait_for_them():
    one_round, cohort = pairs()
    state, metrics = one_round(PAIRS.init(jnp.zeros(D)), cohort([1, 1, 0], [1, 1, 1]), KEYS[0])
    assert int(metrics["steps"]) == 12 and float(metrics["seconds"]) == pytest.approx(7.25)  # five times 1.45
    assert np.isnan(state.due[2]) and np.abs(state.params[2]).max() > 0
    before = state.params[2]
    state, _ = one_round(state, cohort([1, 1, 1], [1, 1, 1]), KEYS[2])
    assert float(state.due[2]) > 2 and np.abs(state.params[2] - before).max() > 0  # its first takes ten seconds


def test_a_round_of_pairs_without_peers_changes_nothing():
    one_round, cohort = pairs()
    state, _ = one_round(PAIRS.init(jnp.zeros(D)), cohort([1, 1, 1], [1, 1, 1]), KEYS[0])
    after, metrics = one_round(state, cohort([0, 0, 0], [0, 0, 0]), KEYS[1])
    jax.tree.map(np.testing.assert_array_equal, state._replace(round=0), after._replace(round=0))
    assert int(metrics["reports"]) == 0 and float(metrics["seconds"]) == 0
