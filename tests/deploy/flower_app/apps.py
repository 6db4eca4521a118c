"""The apps of server and nodes for `test_flower.py`; the methods are those of `three_nodes.py`."""

import functools
import os
import sys
from pathlib import Path

import jax
import numpy as np
from flwr.app import Array
from flwr.serverapp import ServerApp

sys.path.insert(0, os.environ["JFED_TESTS"])
import three_nodes as nodes

from jfed import data, deploy
from jfed.deploy import flower


def node_of(context):
    client = int(context.node_config["partition-id"])
    make = functools.partial(nodes.make, context.run_config["kind"])
    return deploy.Node(make, nodes.params(), data.client(nodes.CLIENTS, client), client=client)


client = flower.client_app(node_of)
server = ServerApp()


@server.main()
def main(grid, context):
    out = Path(context.run_config["out"])
    found = flower.nodes(grid, wait_for=context.run_config["nodes"], timeout=100)
    others = nodes.Counted(found, size=lambda x: len(Array(np.asarray(x)).data))
    population = deploy.population(others, data.client(nodes.CLIENTS, 0))
    client_map = deploy.over(others, timeout=float(context.run_config["timeout"]))
    out.with_suffix(".started").touch()
    params, log = nodes.trained(context.run_config["kind"], client_map, population)
    counted = float(np.sum(log["traffic"].up, dtype=float) + np.sum(log["traffic"].down, dtype=float))
    np.savez(out, *jax.tree.leaves(params), reports=log["reports"], bytes=[others.bytes, counted])
