"""A new way to combine messages joins the round through its interface alone."""

import jax
import jax.numpy as jnp
import methods
import numpy as np
import optax
import problem
import pytest

from jfed import algorithms, clients, compress, tree
from jfed.algorithms._round.combination import Combination, Combined

WORK, IDS = methods.WORK, [3, 0, 12, 5, 1]


class Majority(Combination):
    """Clients send signs, at one bit each. The server steps by their majority in every other round, and counts them."""

    def init(self, side, params):
        return jnp.int32(0)

    def prepare(self, side, state, shared, clients):
        return {"votes": 1.0 + (clients.ids == 3)}

    def add(self, side, received, shared, client):
        signs = jax.tree.map(lambda x: client.state["votes"] * jnp.sign(x), received.decoded)
        return {}, {"signs": received.if_reported(signs)}

    def combine(self, side, state, params, trained):
        majority = jax.tree.map(jnp.sign, trained.added["signs"])
        return Combined(majority, state + 1, {"turn": state}, readable={}, steps=state % 2 == 0)

    def nbytes(self, side, trained):
        bits = sum(x.size for x in jax.tree.leaves(trained.message))
        return tree.count_bytes(-(-bits // 8), trained.clients.weight > 0)


@pytest.mark.parametrize("client_map", [clients.lanes(1), clients.vectorised()], ids=["lanes", "vectorised"])
def test_a_majority_vote_is_its_plain_loop(client_map):
    method = algorithms.federated(WORK, aggregator=Majority(), server=optax.sgd(0.1), client_map=client_map)
    cohort, key = problem.cohort_of(IDS, WORK), jax.random.key(0)
    first, metrics = method.round(method.init(problem.PARAMS), cohort, key)
    second, later = method.round(first, cohort, key)

    changes = {i: problem.run_client(WORK, i)[0] for i in IDS if i < problem.CLIENTS}
    for name, before in problem.PARAMS.items():
        votes = sum((2 if i == 3 else 1) * np.sign(change[name]) for i, change in changes.items())
        np.testing.assert_allclose(first.params[name], before - 0.1 * np.sign(votes), rtol=1e-6)
        np.testing.assert_array_equal(second.params[name], first.params[name])
    assert (metrics["turn"], later["turn"], metrics["reports"]) == (0, 1, 4)
    assert metrics["traffic"].up.tolist() == [2, 2, 0, 2, 2]


def test_it_serves_a_method_with_client_states_and_an_uplink():
    uplink = compress.error_feedback(compress.top_k(0.5))
    method = algorithms.ditto(WORK, strength=0.1, num_clients=12, uplink=uplink, aggregator=Majority())
    state, _ = method.round(method.init(problem.PARAMS), problem.cohort_of(IDS, WORK), jax.random.key(0))
    assert set(np.round(np.abs(state.params["w"] - problem.PARAMS["w"]), 5).ravel().tolist()) == {0.0, 1.0}
    has_trained = np.any(state.memory["w"] != problem.PARAMS["w"][None], axis=(1, 2))
    assert np.flatnonzero(has_trained).tolist() == [0, 1, 3, 5]
