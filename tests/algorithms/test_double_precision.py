"""With `jax_enable_x64` a round computes in float64 throughout: no number is rounded to float32 on its way."""

import jax
import jax.numpy as jnp
import numpy as np
import peer_methods
import problem
import pytest
from helpers.float64 import enable_x64
from methods import METHODS

from jfed import gossip, local
from jfed.clients import vectorised
from jfed.core import Population, make_cohort

pytestmark = pytest.mark.slow  # one version of JAX is enough

# Of methods that share their code one is enough. Float32 by design are the ranks and scales of compressed messages, and
# simulated seconds.
FEDERATED = {"fedadam", "qfedavg", "scaffold", "fednova", "mime", "apfl", "pfedme", "fedbuff"}
PEERS = {"dpsgd", "adapt_then_combine, one peer", "gradient_tracking", "push_sum", "relay"}


def double(tree):
    return jax.tree.map(lambda x: x.astype(jnp.float64) if x.dtype == jnp.float32 else x, tree)


def rounded(algorithm, cohort):
    """Lines of the round's program in which a number is of float32."""
    state = algorithm.init(double(problem.PARAMS))
    program = jax.make_jaxpr(algorithm.round)(state, cohort, jax.random.key(0))
    return [line.strip() for line in str(program).splitlines() if "f32[" in line]


@pytest.mark.parametrize("name", sorted(FEDERATED | PEERS))
def test_no_number_of_a_round_is_rounded(name):
    with enable_x64(True):
        if name in PEERS:
            algorithm, cohort = peer_methods.METHODS[name](), peer_methods.sampler(0)
        else:
            work, make = METHODS[name]
            algorithm, cohort = make(work, client_map=vectorised()), problem.cohort_of([3, 0], work)
        assert not rounded(algorithm, cohort._replace(examples=double(cohort.examples)))[:5]


def test_peers_descend_and_mix_as_a_loop_in_numpy_to_the_last_digits():
    numbers = np.random.default_rng(0).normal(size=3)
    with enable_x64(True):
        work = local.gradient(lambda w, x, key: (w - x) ** 2 / 2)
        algorithm = gossip.dpsgd(work, gossip.topology.ring(3), client_map=vectorised())
        population = Population(jnp.asarray(numbers), jnp.arange(3), jnp.ones(3, jnp.int32))
        state = algorithm.init(jnp.array(0.3))
        one_round, expected = jax.jit(algorithm.round), np.full(3, 0.3)
        for t in range(3):
            cohort = make_cohort(population, jnp.arange(3), steps=work.steps)
            state, _ = one_round(state, cohort, jax.random.key(t))
            expected = expected.mean() - (expected - numbers)
        np.testing.assert_allclose(state.params, expected, atol=1e-14)
