"""Each method held to what its paper promises, on quadratics whose optimum and fixed points have closed forms."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
import quadratic

from jfed import compress, gossip, local, parallel, run, sampling
from jfed._jax import bodies
from jfed.algorithms import fedavg
from jfed.clients import lanes, vectorised
from jfed.core import Population, make_cohort
from jfed.gossip import conditions, mix, topology

N, D = quadratic.CLIENTS, quadratic.DIMENSIONS
GRADIENT = local.gradient(quadratic.loss, chunk_size=1)
QUADRATICS = quadratic.population(spread=2.0)
A, B = (np.asarray(QUADRATICS.examples[name], np.float64) for name in "ab")
OPTIMUM = quadratic.optimum(QUADRATICS)
RING = topology.ring(N)
W = topology.matrices(RING)[0]
KEY = jax.random.key(0)


@functools.partial(jax.jit, static_argnums=(0, 2))
def after(algorithm, params, rounds, state=None):
    """All peers' models after so many rounds with all peers."""
    state = algorithm.init(params) if state is None else state
    sampler = sampling.full(steps=GRADIENT.steps)
    return run.scan_rounds(algorithm, sampler, QUADRATICS, state, KEY, rounds=rounds)[0]


def rest(eta, order):
    """The fixed point of D-PSGD: of x = W x - eta A (x - b) and its like, coordinate by coordinate; [N, D]."""
    found = np.empty((N, D))
    for d in range(D):
        a, b = np.diag(A[:, d]), B[:, d]
        if order == "dpsgd":
            left, right = np.eye(N) - W + eta * a, eta * a @ b
        elif order == "adapt_then_combine":
            left, right = np.eye(N) - W @ (np.eye(N) - eta * a), eta * W @ a @ b
        else:
            left, right = np.eye(N) - (np.eye(N) - eta * a) @ W, eta * a @ b
        found[:, d] = np.linalg.solve(left, right)
    return found


# --- D-PSGD and what mends its bias ----------------------------------------------------------------------------------

# The root mean square distance of peers to the optimum, by the closed form.
BIAS = {
    "dpsgd": {0.2: 0.931, 0.1: 0.587, 0.05: 0.339},
    "adapt_then_combine": {0.2: 0.783, 0.1: 0.483, 0.05: 0.274},
    "combine_then_adapt": {0.2: 1.025, 0.1: 0.622, 0.05: 0.350},
}


@pytest.mark.slow
@pytest.mark.parametrize("eta", [0.2, 0.1, 0.05])
@pytest.mark.parametrize("order", BIAS)
def test_dpsgd_comes_to_rest_where_its_equation_says_away_from_the_optimum(order, eta):
    algorithm = getattr(gossip, order)(GRADIENT, RING, optimizer=optax.sgd(eta))
    found = after(algorithm, jnp.zeros(D), 2000).params
    problem.close(found, rest(eta, order), 1e-4)
    assert distance(found) == pytest.approx(BIAS[order][eta], abs=6e-4)


def distance(x):
    """The root mean square distance of peers to the optimum."""
    return np.sqrt(np.mean(np.sum((np.asarray(x) - OPTIMUM) ** 2, 1)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "algorithm",
    [
        gossip.gradient_tracking(GRADIENT, RING, optimizer=optax.sgd(0.1)),
        gossip.d2(GRADIENT, topology.lazy(RING), optimizer=optax.sgd(0.1)),
        gossip.relay(GRADIENT, topology.chain(N), optimizer=optax.sgd(0.05)),
        gossip.relay(GRADIENT, topology.star(N), optimizer=optax.sgd(0.05)),
    ],
    ids=["gradient_tracking", "d2", "relay, chain", "relay, star"],
)
def test_where_dpsgd_is_biased_every_peer_comes_to_the_optimum_and_stays(algorithm):
    problem.close(after(algorithm, jnp.zeros(D), 2000).params, np.broadcast_to(OPTIMUM, (N, D)), 3e-5)


def test_matrices_that_a_method_cannot_do_with_are_refused_by_name():
    push = topology.from_graph(np.tri(4, k=0) + np.eye(4, k=1) > 0, weights=topology.push, name="leaning")
    for method in (gossip.dpsgd, gossip.adapt_then_combine, gossip.gradient_tracking):
        with pytest.raises(ValueError, match="leaning.*row [0-9]+ adds up to"):
            method(GRADIENT, push)
    rows = topology.from_graph(np.tri(4, k=0) + np.eye(4, k=1) > 0, weights=topology.uniform, name="leaning")
    for method in (gossip.gradient_tracking, gossip.push_sum):
        with pytest.raises(ValueError, match="leaning.*column [0-9]+ adds up to"):
            method(GRADIENT, rows)
    with pytest.raises(ValueError, match="smallest eigenvalue is -0.33.*lazy"):
        gossip.d2(GRADIENT, RING)
    with pytest.raises(ValueError, match="changes, with a period of 3"):
        gossip.d2(GRADIENT, topology.one_peer_exponential(8))
    with pytest.raises(ValueError, match="not a tree"):
        gossip.relay(GRADIENT, RING)
    with pytest.raises(ValueError, match="peer 0 gives its own model no weight"):
        gossip.push_sum(None, topology.from_matrix(np.roll(np.eye(3), 1, 0)))
    with pytest.raises(ValueError, match="Make one with jfed.gossip.topology"):
        gossip.dpsgd(GRADIENT, W)


@pytest.mark.parametrize("method", ["averaging", "choco_gossip", "push_sum", "biased_push", "epidemic"])
@pytest.mark.parametrize("given", [{"optimizer": optax.sgd(0.1)}, {"client_map": lanes(4)}])
def test_what_only_training_needs_is_refused_without_work(method, given):
    build = {
        "averaging": functools.partial(gossip.averaging, RING),
        "choco_gossip": functools.partial(gossip.choco_gossip, RING, compressor=compress.top_k(0.5), step_size=0.1),
        "push_sum": functools.partial(gossip.push_sum, None, RING),
        "biased_push": functools.partial(gossip.biased_push, None, RING),
        "epidemic": functools.partial(gossip.epidemic, None, 6, fanout=2),
    }[method]
    build()
    with pytest.raises(ValueError, match=rf"{method}\({next(iter(given))}=...\): without work"):
        build(**given)


# --- what they reduce to ---------------------------------------------------------------------------------------------

WORK = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4, epochs=2)
CLIENTS = problem.CLIENTS


@pytest.mark.slow
def test_on_the_complete_graph_it_is_fedavg_with_all_clients():
    work = quadratic.work(3)
    peers = gossip.adapt_then_combine(work, topology.complete(N), client_map=vectorised())
    server = fedavg(work, client_map=vectorised())
    everyone = make_cohort(QUADRATICS, jnp.arange(N), steps=work.steps)
    a, b = peers.init(jnp.zeros(D)), server.init(jnp.zeros(D))
    one_round, of_server = jax.jit(peers.round), jax.jit(server.round)
    for _ in range(3):
        (a, of_a), (b, of_b) = one_round(a, everyone, KEY), of_server(b, everyone, KEY)
        problem.close(of_a["loss"], of_b["loss"])
    problem.close(a.params, np.broadcast_to(b.params, (N, D)))
    problem.close(peers.params(a), b.params)


@pytest.mark.slow
def test_rows_of_the_share_of_examples_are_fedavg_with_its_weights():
    shares = problem.SIZES / problem.SIZES.sum()
    peers = gossip.adapt_then_combine(WORK, topology.from_matrix(np.tile(shares, (CLIENTS, 1))))
    server, everyone = fedavg(WORK, client_map=lanes(4)), problem.cohort_of(range(CLIENTS), WORK)
    a, _ = jax.jit(peers.round)(peers.init(problem.PARAMS), everyone, KEY)
    b, _ = jax.jit(server.round)(server.init(problem.PARAMS), everyone, KEY)
    problem.close(peers.params(a), b.params)


@pytest.mark.slow
@pytest.mark.parametrize("order", ["combine_then_adapt", "adapt_then_combine"])
def test_on_the_complete_graph_with_one_gradient_it_is_data_parallel_training(order):
    rows, optimizer = 4, optax.sgd(0.3)
    x = problem.POPULATION.examples["x"][:32]
    examples = {"x": x, "y": problem.POPULATION.examples["y"][:32]}
    start = jnp.arange(8, dtype=jnp.int32) * rows
    population = problem.POPULATION._replace(examples=examples, start=start, size=jnp.full(8, rows, jnp.int32))
    work = local.gradient(problem.loss)
    peers = getattr(gossip, order)(work, topology.complete(8), optimizer=optimizer)
    workers = parallel.data_parallel(problem.loss, optimizer, workers=8)
    cohort = make_cohort(population, jnp.arange(8), steps=work.steps)
    a, b = peers.init(problem.PARAMS), workers.init(problem.PARAMS)
    for t in range(4):
        a, of_a = jax.jit(peers.round)(a, cohort, KEY)
        b, of_b = jax.jit(workers.round)(b, examples, KEY)
    problem.close(peers.params(a), workers.params(b))


@pytest.mark.slow
def test_quasi_global_momentum_without_momentum_is_adapt_then_combine():
    a = gossip.quasi_global(GRADIENT, RING, learning_rate=0.1, momentum=0.0)
    b = gossip.adapt_then_combine(GRADIENT, RING, optimizer=optax.sgd(0.1))
    problem.close(after(a, jnp.zeros(D), 5).params, after(b, jnp.zeros(D), 5).params)


# --- averaging -------------------------------------------------------------------------------------------------------

GRAPHS = [
    topology.ring(16),
    topology.chain(16),
    topology.torus(4, 4),
    topology.grid(4, 4),
    topology.hypercube(16),
    topology.complete(16),
    topology.star(16),
    topology.binary_tree(16),
    topology.exponential(16),
    topology.one_peer_exponential(16),
    topology.base_graph(15, 2),
    topology.erdos_renyi(16, 0.4, seed=0),
    topology.random_regular(16, 4, seed=0),
    topology.small_world(16, 4, 0.2, seed=0),
    topology.geometric(16, 0.5, seed=0),
]


def averaged(graph, x, rounds, **options):
    """Models after every round, [rounds + 1, n, ...]."""
    algorithm = gossip.averaging(graph, **options)
    n = topology.peers(graph)
    everyone = sampling.full(steps=lambda size: size)
    population = problem.POPULATION._replace(examples=(), start=jnp.arange(n), size=jnp.ones(n, jnp.int32))
    state, found = algorithm.init(jnp.zeros(x.shape[1:]))._replace(params=jnp.asarray(x, jnp.float32)), [x]
    one_round, cohort = jax.jit(algorithm.round), everyone(population, KEY, 0)
    for _ in range(rounds):
        state, _ = one_round(state, cohort, KEY)
        found.append(np.asarray(state.params))
    return np.array(found)


def apart(x):
    return np.sqrt(np.sum((x - x.mean(0)) ** 2))


@pytest.mark.slow
@pytest.mark.parametrize("graph", GRAPHS, ids=lambda graph: graph.name)
def test_consensus_contracts_at_the_predicted_rate(graph):
    n, period = topology.peers(graph), topology.period(graph)
    mean = np.full((n, n), 1 / n)
    product = np.eye(n)
    for w in topology.matrices(graph):
        product = w @ product
    worst = np.linalg.svd(product - mean)[2][0]  # the start that contracts least
    found = averaged(graph, worst[:, None], period)
    predicted = topology.contraction(graph) ** period
    assert apart(found[-1]) == pytest.approx(predicted, abs=2e-6, rel=1e-4)
    np.testing.assert_allclose(found[-1].mean(0), found[0].mean(0), atol=1e-6)
    random = np.random.default_rng(0).normal(size=(n, 4))
    rounds = 3 * period
    found = averaged(graph, random, rounds)
    assert apart(found[-1]) <= predicted**3 * apart(random) + 1e-5


@pytest.mark.slow
@pytest.mark.parametrize("n", [8, 32])
def test_one_peer_exponential_averages_exactly_in_log2_n_rounds(n):
    x = np.random.default_rng(0).integers(-8, 8, (n, 3)).astype(np.float32)
    found = averaged(topology.one_peer_exponential(n), x, int(np.log2(n)))
    np.testing.assert_array_equal(found[-1], np.broadcast_to(x.mean(0), x.shape))
    assert apart(found[-2]) > 0.1


@pytest.mark.slow
def test_peers_who_agree_stay_where_they_are_to_the_last_bit():
    x = np.broadcast_to(np.random.default_rng(0).normal(size=3).astype(np.float32), (16, 3))
    for graph in (topology.ring(16), topology.complete(16), topology.star(16)):
        for how in (mix.sparse(), mix.dense()):
            np.testing.assert_array_equal(averaged(graph, x, 50, mixing=how)[-1], x)


# --- directed graphs -------------------------------------------------------------------------------------------------


def lopsided(n):
    """A directed graph in which some send to many and some to few."""
    adjacent = np.random.default_rng(1).random((n, n)) < 0.25
    return adjacent | np.roll(np.eye(n, dtype=bool), 1, 0)


def pushed(method, x, rounds, sampler=None, **options):
    graph = topology.from_graph(lopsided(len(x)), weights=topology.push, name="lopsided")
    algorithm = method(None, graph, **options)
    sampler, n = sampling.full(steps=lambda size: size) if sampler is None else sampler, len(x)

    def one_round(t, state):
        cohort = sampler(Population((), jnp.arange(n), jnp.ones(n, int)), jax.random.fold_in(KEY, t), t)
        return algorithm.round(state, cohort, KEY)[0]

    @jax.jit
    def whole_run(x):
        state = jax.lax.fori_loop(0, rounds, one_round, algorithm.init(x[0])._replace(params=x))
        return jax.vmap(lambda i: algorithm.personal(state, i))(jnp.arange(n)), state

    return jax.device_get(whole_run(x))


def test_push_sum_agrees_on_the_mean_on_a_directed_graph_and_without_its_weights_does_not():
    x = np.random.default_rng(2).normal(size=(12, 3))
    exact, state = pushed(gossip.push_sum, x, 100)
    problem.close(exact, np.broadcast_to(x.mean(0), x.shape), 1e-5)
    assert float(state.memory.sum()) == pytest.approx(12, abs=1e-4) and float(state.memory.max()) > 1.3
    biased, _ = pushed(gossip.biased_push, x, 100)
    assert np.abs(biased - x.mean(0)).max() > 0.1


@pytest.mark.slow
def test_push_sum_whose_messages_are_lost_still_holds_means_of_models():
    x = 5 + np.random.default_rng(2).normal(size=(12, 3))
    lossy = conditions.lost_messages(sampling.full(steps=lambda size: size), 0.3)
    for lost, weights in ((mix.mass_returned, (0, 0.1)), (mix.own_instead, (12, 2000))):
        found, state = pushed(gossip.push_sum, x, 100, lossy, lost=lost)
        assert weights[0] < float(state.memory.sum()) < weights[1]  # lost with what it weighed, or not
        assert np.ptp(found, axis=0).max() < 1e-3
        assert ((x.min(0) - 1e-3 <= found) & (found <= x.max(0) + 1e-3)).all()


@pytest.mark.slow
def test_push_sums_weights_stay_one_where_rows_add_up_to_one_whatever_is_lost():
    lossy = conditions.lost_messages(sampling.full(steps=GRADIENT.steps), 0.3)
    algorithm = gossip.push_sum(GRADIENT, topology.one_peer_exponential(N), optimizer=optax.sgd(0.1))
    state = run.scan_rounds(algorithm, lossy, QUADRATICS, algorithm.init(jnp.zeros(D)), KEY, rounds=50)[0]
    np.testing.assert_allclose(state.memory, 1, atol=1e-5)
    assert distance(state.params) < 1.2


# --- CHOCO -----------------------------------------------------------------------------------------------------------


def choco_errors(step_size, rounds, every):
    """Squared consensus distance over the first, on a ring of 25, d = 2000, with 1 % of the numbers sent."""
    algorithm = gossip.choco_gossip(topology.ring(25), compressor=compress.top_k(0.01), step_size=step_size)
    x = jnp.asarray(np.random.default_rng(0).normal(size=(25, 2000)), jnp.float32)
    state = algorithm.init(jnp.zeros(2000))._replace(params=x)
    population = problem.POPULATION._replace(examples=(), start=jnp.arange(25), size=jnp.ones(25, jnp.int32))
    everyone, found = sampling.full(steps=lambda size: size), []
    for moment in run.iterate(algorithm, everyone, population, state, KEY, rounds=rounds, every=every):
        found.append(float(moment.metrics["consensus"][-1]) ** 2 / apart(np.asarray(x)) ** 2 * 25)
    return found


@pytest.mark.slow
def test_choco_gossip_converges_at_the_stated_step_size_and_diverges_at_the_larger():
    at_500, at_1000 = choco_errors(0.046, 1000, 500)
    assert at_1000 < 0.02 and at_1000 < at_500 / 2
    at_750, at_1500 = choco_errors(0.1, 1500, 750)
    assert at_1500 > 0.3 and at_1500 > 5 * at_750


def test_the_safe_step_size_is_the_theorems():
    assert gossip.choco_step_size(topology.ring(25), quality=0.01) == pytest.approx(5.9e-7, rel=0.01)
    assert gossip.choco_step_size(topology.ring(25), quality=1.0) == pytest.approx(6.0e-5, rel=0.01)
    with pytest.raises(ValueError, match="step_size must lie"):
        gossip.choco(GRADIENT, RING, compressor=compress.top_k(0.5), step_size=1.5)


# --- random peers ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("method", ["epidemic", "epidemic_oracle"])
def test_a_round_of_epidemic_learning_brings_peers_as_near_to_their_mean_as_theory_says(method):
    n, s, draws = 30, 4, 400
    algorithm = getattr(gossip, method)(None, n, fanout=s)
    x = np.random.default_rng(0).normal(size=(n, 8))
    x = np.float32(x - x.mean(0))

    @jax.jit
    def once(seed):
        cohort = make_cohort(Population((), jnp.arange(n), jnp.ones(n, int)), jnp.arange(n), steps=lambda size: size)
        after, metrics = algorithm.round(algorithm.init(x[0])._replace(params=x), cohort, jax.random.key(seed))
        return jnp.sum(after.params**2) / np.sum(x**2), metrics["traffic"].up

    shares, up = map(np.array, zip(*map(once, range(draws)), strict=True))
    q = s / (n - 1)
    theory = {
        "epidemic": (1 - (1 - q) ** n) / s - 1 / (n - 1),
        "epidemic_oracle": (1 - q) / (s + 1),
    }[method]
    assert float(shares.mean()) == pytest.approx(theory, rel=0.02)
    np.testing.assert_array_equal(up, np.full((draws, n), 4 * 8 * s))


# --- asynchronous pairs ----------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_pairs_on_a_ring_train_all_peers_and_time_passes_as_it_should():
    algorithm = gossip.ad_psgd(GRADIENT, RING, gradients=40, optimizer=optax.sgd(0.05))
    cohort = make_cohort(QUADRATICS, jnp.arange(N), steps=GRADIENT.steps)
    state, seconds = algorithm.init(jnp.zeros(D)), []
    one_round = jax.jit(algorithm.round)
    for t in range(60):
        state, metrics = one_round(state, cohort, jax.random.fold_in(KEY, t))
        seconds.append(float(metrics["seconds"]))
    assert np.mean(seconds) == pytest.approx(40 / N, rel=0.1)
    assert distance(np.asarray(algorithm.params(state))[None]) < 0.35
    assert distance(state.params) < distance(np.zeros((N, D))) / 3


@pytest.mark.parametrize("method", [gossip.dpsgd, gossip.ad_psgd])
def test_a_round_on_a_large_ring_holds_no_array_of_peers_by_peers(method):
    n, work = 2000, local.gradient(lambda w, x, key: (w - x) ** 2 / 2)

    def largest(jaxpr):
        own = [v.aval.size for eqn in jaxpr.eqns for v in eqn.outvars]
        return max(own + [largest(inner) for eqn in jaxpr.eqns for inner in bodies.inner(eqn)], default=0)

    algorithm = method(work, topology.ring(n), client_map=vectorised())
    ids = np.arange(n)
    cohort = jax.eval_shape(functools.partial(make_cohort, steps=work.steps), Population(1.0 * ids, ids, ids), ids)
    state = jax.eval_shape(algorithm.init, jnp.zeros(()))
    assert n <= largest(jax.make_jaxpr(algorithm.round)(state, cohort, KEY).jaxpr) < 100 * n


@pytest.mark.filterwarnings("ignore:training in half precision")
def test_the_corrections_of_d2_do_not_drift_in_bfloat16():
    method = gossip.d2(GRADIENT, topology.lazy(RING), optimizer=optax.sgd(0.1))
    state = after(method, jnp.zeros(D, jnp.bfloat16), 2000)
    assert state.params.dtype == jnp.bfloat16
    np.testing.assert_allclose(np.asarray(state.params, float).mean(0), OPTIMUM, atol=0.1)  # smaller steps round to 0
