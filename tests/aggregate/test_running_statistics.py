"""Running statistics change no distance, norm or choice, and become the median of those of the clients present."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers import plain_defences as plain
from helpers.cases import cases

from jfed import aggregate, incentives, local
from jfed.gossip import robust
from jfed.statistics import Running

X, WEIGHTS, IDS = (array[2] for array in plain.make_rounds())
PRESENT = WEIGHTS > 0
STATISTICS = np.random.default_rng(1).lognormal(3.0, 3.0, (plain.SLOTS, 2)).astype(np.float32)  # outweigh the rest
STACK = plain.as_tree(X)
MODEL = problem.PARAMS | {"norm": Running(jnp.full(2, 500.0))}

AGGREGATORS = {
    "flame": aggregate.flame(noise=0.1),
    "krum": aggregate.krum(2),
    "multi_krum": aggregate.multi_krum(2, keep=5),
    "geometric_median": aggregate.geometric_median(),
    "centred_clipping": aggregate.centred_clipping(0.3, iterations=2),
    "bulyan": aggregate.bulyan(2),
    "dnc": aggregate.dnc(2),
    "fltrust": aggregate.fltrust(local.full_batch(problem.loss, optax.sgd(0.3)), plain.ROOT),
    "foolsgold": aggregate.foolsgold(plain.CLIENTS, max_norm=0.3),
    "norm_clipping": aggregate.norm_clipping(noise=0.1),
    "rlr": aggregate.rlr(14),
    "nnm": aggregate.nnm(aggregate.median(), 3),
    "free_riders": incentives.without_free_riders(aggregate.median(), num_clients=plain.CLIENTS),
    **{
        make.__name__: aggregate.attacked(aggregate.norm_clipping(), make(), lambda ids: ids < 5)
        for make in (aggregate.min_max, aggregate.min_sum, aggregate.fang_trimmed_mean, aggregate.fang_krum)
    },
}


@pytest.mark.parametrize("name", cases("norm_clipping", further=sorted(set(AGGREGATORS) - {"norm_clipping"})))
def test_an_aggregator_decides_without_them_and_takes_their_median(name):
    aggregator = AGGREGATORS[name]

    @jax.jit
    def last_round(stack, model):
        state = aggregator.init(model)
        for key in jax.random.split(plain.KEY, 2 if jax.tree.leaves(state) else 1):
            found, state = aggregator.update(stack, state, model, weights=WEIGHTS, ids=IDS, key=key)
        return found

    found = last_round(STACK | {"norm": Running(STATISTICS)}, MODEL)
    np.testing.assert_allclose(found.pop("norm").value, np.median(STATISTICS[PRESENT], axis=0), rtol=1e-6)
    problem.close(found, last_round(STACK, problem.PARAMS), 1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    "rule",
    [robust.clipped(0.3), robust.clipped_adaptive(0.3), robust.from_aggregator(aggregate.norm_clipping())],
    ids=["clipped", "adaptive", "of_updates"],
)
def test_a_peer_clips_without_them_and_takes_the_median_with_its_own(rule):
    weights = WEIGHTS / (WEIGHTS.sum() + 5)
    without = robust.Received(problem.PARAMS, 1 - weights.sum(), STACK, weights, PRESENT)
    found = jax.jit(rule)(without._replace(own=MODEL, heard=STACK | {"norm": Running(STATISTICS)}), plain.KEY)
    expected = np.median(np.vstack([MODEL["norm"].value, STATISTICS[PRESENT]]), axis=0)
    np.testing.assert_allclose(found.pop("norm").value, expected, rtol=1e-5)
    problem.close(found, jax.jit(rule)(without, plain.KEY), 1e-6)
