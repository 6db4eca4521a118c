"""Decentralised methods warn of what voids them in a loop of one's own too."""

import jax
import jax.numpy as jnp
import optax
import pytest

from jfed import core, data, gossip, local, messages, privacy

KEY, RING = jax.random.key(0), gossip.topology.lazy(gossip.topology.ring(4))
POPULATION = data.population(jnp.arange(8.0), [2] * 4)
WORK = local.sgd(lambda w, x, key: (w - x) ** 2, optax.sgd(0.1), batch_size=2)


def test_d2_warns_of_a_cohort_without_all_peers():
    method = gossip.d2(WORK, RING)
    cohort = core.make_cohort(POPULATION, jnp.arange(3), steps=WORK.steps)
    with pytest.warns(messages.DoubtfulTraining, match="needs all clients"):
        jax.eval_shape(method.round, method.init(jnp.zeros(())), cohort, KEY)


def test_ad_psgd_refuses_dp_sgd():
    with pytest.raises(ValueError, match="Use gossip.dpsgd"):
        gossip.ad_psgd(privacy.private_examples(WORK, clip=1.0, noise=1.0, batch_size=2), RING)
