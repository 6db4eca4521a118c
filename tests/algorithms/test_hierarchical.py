"""Hierarchical FedAvg against a plain loop."""

import numpy as np
import pytest
from helpers import plain_net as net
from problem import SIZES

from jfed import algorithms
from jfed.clients import lanes

EDGE_OF = np.array([0, 1, 2, 0, 0, 1, 2, 2, 1, 0, 1, 2])


def test_hierarchical_averages_at_edges_and_in_every_third_round_in_the_cloud_and_counts_bytes_by_tier():
    method = algorithms.hierarchical(net.WORK, num_clients=12, edges=EDGE_OF, edge_rounds=3, client_map=lanes(1))
    cohorts = [[3, 0, 5, 7, 12], [9, 5, 8, 12, 4], [11, 2, 1, 3, 6], [0, 7, 12, 12, 10]]
    cloud, edges, shares = net.FIRST, np.tile(net.FIRST, (3, 1)), np.zeros(3)
    for t, (ids, key, state, metrics) in enumerate(net.rounds(method, cohorts), 1):
        for edge in set(EDGE_OF[ids]):
            own = [i for i in ids if EDGE_OF[i] == edge]
            edges[edge] = np.average([net.trained(edges[edge], key, i) for i in own], 0, SIZES[own])
            shares[edge] += SIZES[own].sum() / SIZES[ids].sum()
        if t == 3:
            cloud = np.average(edges, 0, shares)
            edges = np.tile(cloud, (3, 1))
        net.check_close(net.vector(method.params(state)), cloud)
        net.check_close(np.reshape(state.server.params["body"], (3, 16)), edges[:, :16])
        net.check_bytes(metrics, up=net.MODEL_BYTES, down=net.MODEL_BYTES)
        assert metrics["cloud_bytes_up"] == metrics["cloud_bytes_down"] == (3 * net.MODEL_BYTES if t == 3 else 0)


@pytest.mark.parametrize("edges", [0, 13, [0, 1], [0, 2] * 6])
def test_edges_that_do_not_fit_the_clients_are_refused(edges):
    with pytest.raises(ValueError, match=r"hierarchical\(edges="):
        algorithms.hierarchical(net.WORK, num_clients=12, edges=edges)
