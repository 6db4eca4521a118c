"""Running statistics are averaged as they were measured, whatever a method does to weights."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers.steps import in_a_step
from jax.flatten_util import ravel_pytree

from jfed import algorithms, compress, gossip, local, models, statistics
from jfed._base._running import in_step
from jfed.clients import vectorised
from jfed.core import Population, make_cohort
from jfed.tree import sum_and_gradient

CLIENTS, MOMENTUM = 3, 0.9
X = np.array([[1.0, -2.0], [3.0, 6.0], [5.0, 2.0]], np.float32)
POPULATION = Population(jnp.asarray(X), jnp.arange(CLIENTS), jnp.ones(CLIENTS, jnp.int32))
WEIGHTS = {"w": jnp.array([[0.3, 0.1], [-0.2, 0.4]])}
START = WEIGHTS | {"seen": statistics.Running(jnp.array([40.0, 80.0]))}


def loss(params, x, key, real):
    """Of a model that keeps a running mean of its inputs, and has no use for it in training."""
    del key
    output = jnp.sum((x @ params["w"] - 1) ** 2, 1)
    if "seen" not in params:
        return output
    old = params["seen"].value
    return statistics.measure(output, old, MOMENTUM * old + (1 - MOMENTUM) * jnp.mean(x, 0, where=real[:, None]))


STEPS = 2
WORK = local.sgd(loss, optax.sgd(0.01, momentum=0.9), batch_size=1, epochs=STEPS)
GRADIENT = local.gradient(loss, chunk_size=1)
RING = gossip.topology.ring(CLIENTS)
ALL = {"num_clients": CLIENTS}


def both_ways(work, **options):
    """Signs up, and the largest number down."""
    sent = algorithms.federated(work, uplink=compress.error_feedback(compress.scaled_sign()), **ALL, **options)
    return algorithms.compressed_downlink(sent, compress.over_tree(compress.top_k(0.01)), **ALL)


FEDERATED = {
    "fedavg": algorithms.fedavg,
    "fedadam": functools.partial(algorithms.fedadam, learning_rate=0.1),
    "scaffold": functools.partial(algorithms.scaffold, **ALL),
    "fednova": algorithms.fednova,
    "feddyn": functools.partial(algorithms.feddyn, alpha=0.5, **ALL),
    "mime": algorithms.mime,
    "qfedavg": functools.partial(algorithms.qfedavg, q=1.0, learning_rate=0.1),
    "perfedavg": functools.partial(algorithms.perfedavg, alpha=0.1),
    "pfedme": functools.partial(algorithms.pfedme, strength=15.0, personal_learning_rate=0.01, **ALL),
    "apfl": functools.partial(algorithms.apfl, alpha=0.5, alpha_learning_rate=0.1, **ALL),
    "compressed both ways": both_ways,
}
PEERS = {
    "dpsgd": functools.partial(gossip.dpsgd, topology=RING),
    "d2": functools.partial(gossip.d2, topology=gossip.topology.lazy(RING)),
    "gradient_tracking": functools.partial(gossip.gradient_tracking, topology=RING),
    "push_sum": functools.partial(gossip.push_sum, topology=RING),
    "quasi_global": functools.partial(gossip.quasi_global, topology=RING, learning_rate=0.1),
    "choco": functools.partial(gossip.choco, topology=RING, compressor=compress.top_k(0.01), step_size=0.5),
}
ROUNDS = 2
# Of these, what a client sends or descends depends on all of its change or gradient.
LOOKS_AT_ALL = ("qfedavg", "mime", "perfedavg")


def trained(make, work, params):
    """The algorithm and its state after two rounds of all clients."""
    algorithm = make(work, client_map=vectorised())
    state, one_round = algorithm.init(params), jax.jit(algorithm.round)
    for t in range(ROUNDS):
        cohort = make_cohort(POPULATION, jnp.arange(CLIENTS), steps=work.steps)
        state, _ = one_round(state, cohort, jax.random.key(t))
    return algorithm, state


def after(steps, x):
    """The running mean after so many steps on one example each."""
    left = MOMENTUM**steps
    return left * np.array([40.0, 80.0]) + (1 - left) * x


@pytest.mark.parametrize(
    "name",
    [pytest.param(n, marks=[] if n == "fedadam" else pytest.mark.slow) for n in FEDERATED | PEERS],
)
def test_statistics_become_the_mean_of_the_clients_and_weights_train_as_without_them(name):
    one_gradient = name in ("d2", "gradient_tracking", "quasi_global")
    work = GRADIENT if one_gradient else WORK
    make = (FEDERATED | PEERS)[name]
    algorithm, state = trained(make, work, START)
    got = algorithm.params(state)
    np.testing.assert_allclose(got["seen"].value, after(ROUNDS * (1 if one_gradient else STEPS), X.mean(0)), rtol=1e-5)
    if name in LOOKS_AT_ALL:
        plain, without = trained(make, work, WEIGHTS)
        problem.close(got["w"], plain.params(without)["w"])


@pytest.mark.slow
def test_a_peer_that_never_waits_averages_statistics_as_they_were_measured():
    algorithm = gossip.ad_psgd(WORK, RING)
    state, one_round = algorithm.init(START), jax.jit(algorithm.round)
    cohort = make_cohort(POPULATION, jnp.arange(CLIENTS), steps=WORK.steps)
    for t in range(60):  # by then the start is forgotten
        state, _ = one_round(state, cohort, jax.random.key(t))
    seen = np.asarray(state.params["seen"].value)
    # Means of what was measured lie between the clients' own; a change added to a mean need not.
    assert np.all(seen > X.min(0)) and np.all(seen < X.max(0))


@pytest.mark.slow
def test_fedbn_keeps_each_clients_own_statistics():
    algorithm, state = trained(functools.partial(algorithms.fedbn, **ALL), WORK, START)
    for i in range(CLIENTS):
        np.testing.assert_allclose(algorithm.personal(state, i)["seen"].value, after(ROUNDS * STEPS, X[i]), rtol=1e-5)


@pytest.mark.slow
def test_a_compressor_leaves_statistics_whole():
    tree = {"w": jnp.array([1.0, -3.0]), "seen": statistics.Running(jnp.array([2.0, 5.0]))}
    for link in (compress.sign(), compress.over_tree(compress.top_k(0.5)), compress.power_sgd(1)):
        message = jax.jit(lambda tree, link=link: link.update(tree, link.init(tree), tree)[0])(tree)
        np.testing.assert_array_equal(compress.decode(message)["seen"].value, tree["seen"].value)
    assert compress.nbytes(message) == 16  # two numbers each


def test_what_cannot_keep_statistics_says_so():
    with pytest.raises(ValueError, match="fetchsgd: this model keeps running statistics"):
        algorithms.fetchsgd(GRADIENT, rows=1, columns=1, fraction=1.0).init(START)
    with pytest.raises(ValueError, match="one_bit_adam: this model keeps running statistics"):
        compress.one_bit_adam(0.1, warmup=1).init(START)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("layout", ["nnx", "linen"])
def test_fedbn_keeps_the_weights_of_batch_normalisation_whatever_its_name(layout):
    def init(name, **mask):
        weights = {"dense": {"bias": 0.0}, name: {"scale": 1.0}}
        params = {
            "nnx": weights | {name: {"scale": 1.0, "mean": statistics.Running(0.0)}},
            "linen": {"params": weights, "batch_stats": statistics.Running({name: {"mean": 0.0}})},
        }
        state = jax.eval_shape(algorithms.fedbn(WORK, **ALL, **mask).init, params[layout])
        return [path[-1].key for path, _ in jax.tree.leaves_with_path(state.params)]

    assert init("bn") == init("BatchNorm_0") == ["bias"]
    assert init("bn", is_local=lambda path: "dense" in path) == ["scale"]


def flat(params):
    return ravel_pytree(params)[0]


def measured(params):
    old = params["seen"].value
    return statistics.measure(ROW @ params["w"], old, 0.5 * old + 0.5 * ROW)


def norm_at_0(params):
    return jnp.linalg.norm(params["seen"].value - START["seen"].value)


def penalised(params):
    return measured(params) + norm_at_0(params)


def mixed(params):
    vector, unravel = ravel_pytree(params)
    return measured(unravel((0.25 * vector + 0.75 * jax.lax.stop_gradient(vector)).astype(jnp.bfloat16).astype(float)))


def on_a_mesh(params):
    one = jax.make_mesh((1,), ("x",), axis_types=(jax.sharding.AxisType.Auto,))
    return jax.shard_map(penalised, mesh=one, in_specs=jax.P(), out_specs=jax.P())(params)


ROW = jnp.array([2.0, 6.0])
PENALISED = {  # the loss, and the share of the measured change that arrives
    "proximal term": (lambda p: measured(p) + jnp.sum(flat(p) ** 2), 1),
    "cosine": (lambda p: measured(p) * optax.cosine_similarity(flat(p), jnp.arange(4.0)), 1),
    "norm at 0": (penalised, 1),
    "no pass": (norm_at_0, 0),
    "weights that read statistics": (lambda p: measured(p | {"w": p["w"] / p["seen"].value}), 1),
    "two passes": (lambda p: penalised(p) + jax.jit(penalised)(p), 1),
    "mixture": (lambda p: mixed(p) + norm_at_0(p), 0.25),
    "scan": (lambda p: jax.lax.scan(lambda total, _: (total + penalised(p), None), 0.0, length=3)[0], 1),
    "cond": (lambda p: jax.lax.cond(p["w"][0] > -9, penalised, norm_at_0, p), 1),
    "remat": (jax.checkpoint(penalised), 1),
    "vmap": (lambda p: jax.vmap(lambda x: penalised(p | {"w": x * p["w"]}))(ROW).sum(), 1),
    "shard_map": (on_a_mesh, 1),
    "kernels": (models.with_cpu_kernels(penalised), 1),
}


@pytest.mark.parametrize("name", PENALISED)
def test_no_penalty_adds_to_the_gradient_of_statistics(name):
    loss, share = PENALISED[name]
    params = START | {"w": jnp.array([1.0, -3.0])}
    gradient = jax.jit(in_a_step(sum_and_gradient(lambda p: (loss(p), None))))(params)[1]
    np.testing.assert_allclose(gradient["seen"].value, share * 0.5 * (START["seen"].value - ROW), rtol=1e-6)
    np.testing.assert_allclose(gradient["w"], in_step()(jax.grad(loss))(params)["w"], rtol=1e-5)


def test_two_views_in_one_batch_are_measured_with_their_mask():
    def with_views(**mask):
        def views(batch, context):
            both = batch.at(batch.params, jnp.concatenate([batch.examples, 3 * batch.examples]), **mask)
            return both.loss.reshape(2, -1).mean(0)

        work = local.sgd(loss, optax.sgd(0.01), batch_size=2)
        method = algorithms.build(work, loss=views, client_map=vectorised())
        cohort = make_cohort(POPULATION, jnp.arange(1), steps=work.steps)
        return method.round(method.init(START), cohort, jax.random.key(0))[0].params["seen"].value

    np.testing.assert_allclose(with_views(real=jnp.array([True, False] * 2)), after(1, 2 * X[0]), rtol=1e-5)
    with pytest.raises(ValueError, match=r"Give it their mask too.*\(It failed with"):
        with_views()


def test_without_a_penalty_the_program_is_that_of_jax():
    def gradient(vjp):
        return in_step()(lambda params: vjp(measured, params)[1](1.0))

    params = START | {"w": jnp.ones(2)}
    ours, plain = (jax.jit(gradient(vjp)).lower(params).as_text() for vjp in (statistics.vjp, jax.vjp))
    assert ours == plain


@pytest.mark.parametrize(
    "name",
    [pytest.param(n, marks=[] if n == "perfedavg" else pytest.mark.slow) for n in ("perfedavg", "apfl", "dpsgd")],
)
def test_a_penalty_in_the_loss_of_the_work_leaves_statistics_as_they_were_measured(name):
    def with_penalty(params, x, key, real):
        return loss(params, x, key, real) + 0.01 * jnp.linalg.norm(flat(params)) + norm_at_0(params)

    work = local.sgd(with_penalty, optax.sgd(0.01), batch_size=1, epochs=STEPS)
    algorithm, state = trained((FEDERATED | PEERS)[name], work, START)
    np.testing.assert_allclose(algorithm.params(state)["seen"].value, after(ROUNDS * STEPS, X.mean(0)), rtol=1e-5)
