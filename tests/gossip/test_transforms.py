"""Every method, topology and mixing under `jit`, `vmap`, `grad`, `jvp` and `checkpoint`, by each float that goes in."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import peer_methods
import problem
import pytest
from helpers.cases import cases
from helpers.derivatives import as_float64, check_forward, check_reverse, differences, moved, one_number
from helpers.float64 import enable_x64
from helpers.transforms import common_tests
from peer_methods import KEY, METHODS, RING, N

from jfed import aggregate, clients, gossip, mesh, models, sampling
from jfed.gossip import masks, mix, robust, topology

TOPOLOGIES = common_tests("gossip", "test_topology").EVERY
ROUNDS_MESSAGES = {"choco, quantized"}  # whose derivative passes straight through, as that of its compressor
MODELS = np.random.default_rng(0).normal(size=(N, 3))
in_both_modes = pytest.mark.parametrize("check", cases(check_reverse, further=[check_forward]))


def over(names, *default):
    return pytest.mark.parametrize("name", cases(*default, further=[name for name in names if name not in default]))


@pytest.fixture(autouse=True)
def float64(monkeypatch):
    with enable_x64(True):
        base = models.from_pair(None, problem.logits), as_float64(problem.PARAMS)
        monkeypatch.setattr(problem, "LORA", models.lora(*base, rank=2, alpha=3.0, trains="b"))
        yield


def made(name, of_mixing, of_floats):
    """The method of a row, with changed mixing weights and hyperparameters."""
    how = {"client_map": clients.lanes(1)} if name in peer_methods.TRAINS else {}
    row = METHODS[name]
    if not isinstance(row, functools.partial):
        return row(**how)
    given = [topology.lazy(x, 0.9 + of_mixing) if isinstance(x, topology.Topology) else x for x in row.args]
    options = {option: x + of_floats if isinstance(x, float) else x for option, x in row.keywords.items()}
    if "optimizer" in options:
        options["optimizer"] = optax.sgd(0.1 + of_floats, momentum=0.9)
    return row.func(*given, **options, **how)


def two_rough_rounds(name, changes):
    """One number of the state and the metrics, by changes of first models, examples, mixing and hyperparameters."""
    of_models, of_examples, *others = changes
    method = made(name, *others)

    def one_round(state, t):
        cohort = peer_methods.sampler(t)
        cohort = cohort._replace(examples=moved(cohort.examples, of_examples))
        state, metrics = method.round(state, cohort, jax.random.fold_in(KEY, t))
        return state, (metrics["loss"], metrics["consensus"])

    first = as_float64(method.init(moved(problem.PARAMS, of_models)))  # all peers agree, so their distance is 0
    return one_number(jax.lax.scan(one_round, first, jnp.arange(2)))


@in_both_modes
@over([name for name in METHODS if name not in ROUNDS_MESSAGES], "push_sum")
def test_the_derivatives_of_a_method_are_its_finite_differences(name, check):
    check(functools.partial(two_rough_rounds, name), np.array([0.03, 0.0, 0.0, 0.0]))


def averaged(net, first, *, is_rough=True, make=gossip.averaging, **options):
    """The models of peers after two rounds without training."""
    method = make(net, **options)

    def one_round(state, t):
        everyone = sampling.full(steps=lambda size: size)(peer_methods.population(), KEY, t)
        return method.round(state, peer_methods.sampler(t) if is_rough else everyone, KEY)[0], None

    state = method.init(first[0])._replace(params=first)
    return jax.lax.scan(one_round, state, jnp.arange(2))[0].params


@in_both_modes
@over(TOPOLOGIES, "sequence")
def test_the_derivatives_over_a_topology_are_its_finite_differences(name, check):
    def by_changes(changes):
        return one_number(averaged(topology.lazy(TOPOLOGIES[name](N), 0.8 + changes[0]), moved(MODELS, changes[1])))

    check(by_changes, np.zeros(2))


def learnt(logits, heard, axis=1):
    """A mixing matrix whose rows, or columns, are a softmax over the neighbours."""
    return jax.nn.softmax(logits, axis, where=heard | np.eye(N, dtype=bool))


LOGITS = np.random.default_rng(1).normal(size=(N, N))
GRAPHS = {"ring": topology.ring, "star": topology.star}


@over(GRAPHS, *GRAPHS)
def test_traced_weights_of_any_graph_have_the_gradient_of_products_with_its_matrix(name):
    heard = topology.matrices(GRAPHS[name](N))[0] > 0

    def by_gossip(logits):
        net = topology.sequence(GRAPHS[name](N, weights=functools.partial(learnt, logits)))
        return one_number((averaged(net, jnp.asarray(MODELS), is_rough=False), topology.matrices(net)))

    def by_products(logits):
        matrix = learnt(logits, heard)
        return one_number((matrix @ matrix @ MODELS, matrix[None]))

    found, expected = (jax.jit(jax.value_and_grad(function))(LOGITS) for function in (by_gossip, by_products))
    problem.close(found, expected, 1e-9)


def test_push_sum_has_a_derivative_by_weights_that_would_change_the_sums_of_rows():
    def by_change(change):
        net = topology.ring(N, weights=functools.partial(learnt, change[0] * LOGITS, axis=0))
        return one_number(
            averaged(net, jnp.asarray(MODELS), is_rough=False, make=functools.partial(gossip.push_sum, None))
        )

    expected = differences(jax.jit(by_change), np.zeros(1), step=1e-3)  # beyond the tolerance for sums of 1
    np.testing.assert_allclose(jax.jit(jax.grad(by_change))(np.zeros(1)), expected, rtol=1e-5)


def test_a_measure_of_traced_weights_is_refused():
    with pytest.raises(ValueError, match=r"spectral_gap\(topology='lazy ring'\): its weights are traced"):
        jax.eval_shape(lambda share: topology.spectral_gap(topology.lazy(RING, share)), 0.5)


def under(attack, rule):
    return robust.robust(mix.sparse(), rule, byzantine=[1, 6], attack=attack)


MIXINGS = {  # as functions of a number near 1
    "dense": lambda x: mix.dense(),
    "on a mesh": lambda x: mix.on_mesh(mesh.make((8,), ("peers",))),
    "clipped, dissensus": lambda x: under(robust.dissensus(1.5 * x), robust.clipped(2 * x)),
    "adaptive, noise": lambda x: under(robust.gaussian(x), robust.clipped_adaptive(0.17 * x)),
    "median, alie": lambda x: under(
        robust.sending(aggregate.alie(0.5 * x)), robust.from_aggregator(aggregate.median())
    ),
    "norm clipping": lambda x: robust.robust(mix.sparse(), robust.from_aggregator(aggregate.norm_clipping(2 * x))),
    "geometric median": lambda x: robust.robust(mix.sparse(), robust.from_aggregator(aggregate.geometric_median())),
}
TORUS = topology.torus(4, 4)


def by_mixing(name, first, changes):
    net = topology.lazy(TORUS, 0.9 + changes[0])
    return one_number(averaged(net, moved(first, changes[1], seed=4), mixing=MIXINGS[name](1 + changes[2])))


@in_both_modes
@over(MIXINGS, "clipped, dissensus")
def test_the_derivatives_of_a_mixing_are_its_finite_differences(name, check):
    check(functools.partial(by_mixing, name, MODELS), np.zeros(3))


@over(MIXINGS, "adaptive, noise")
def test_no_derivative_is_nan_if_all_peers_agree(name):
    def function(changes):
        return by_mixing(name, np.ones((N, 3)), changes) + gossip.consensus_distance(changes[1] * MODELS)

    assert np.isfinite(jax.jit(jax.grad(function))(np.zeros(3))).all()


@pytest.mark.parametrize("carrier", cases("one device", further=["a mesh"]))
def test_derivatives_pass_straight_through_masks(carrier):
    plain = mix.sparse() if carrier == "one device" else MIXINGS["on a mesh"](1.0)

    def function(is_masked, changes):
        mixing = masks.masked(plain, bound=8.0 + changes[2]) if is_masked else plain
        net = topology.lazy(RING, 0.9 + changes[0])
        return one_number(averaged(net, moved(MODELS, changes[1], seed=4), is_rough=False, mixing=mixing))

    found = jax.jit(jax.value_and_grad(functools.partial(function, True)))(np.zeros(3))
    without_masks = jax.jit(functools.partial(function, False))
    problem.close(found, (without_masks(np.zeros(3)), differences(without_masks, np.zeros(3))), 1e-6)


@pytest.mark.parametrize("bound", [0.3, 8.0, 8.5])
def test_a_traced_bound_gives_the_same_masked_messages(bound):
    def messages(bound):
        return masks.masked_messages(RING, jnp.asarray(MODELS), KEY, bound=bound)

    np.testing.assert_array_equal(jax.jit(messages)(bound), messages(bound))
