# Written by `python tests/stubs.py`; do not edit.
from jfed.core import Population
from jfed.core import Tree
from jfed.deploy import flower as flower
from jfed.deploy.node import Make
from jfed.deploy.node import Node as Node
from jfed.deploy.node import Request as Request
from jfed.deploy.processes import listen as listen
from jfed.deploy.processes import run_node as run_node
from jfed.deploy.server import Here as Here
from jfed.deploy.server import Nodes as Nodes
from jfed.deploy.server import over as over
from jfed.deploy.server import population as population
from typing import Any

__all__ = [
    "Here", "Node", "Nodes", "Request", "flower", "here", "listen", "over", "population", "run_node",
]

def here(
    make: Make, params: Tree, clients: Population, *, check_frozen: Any = ..., fewest: Any = ..., budget: Any = ...,
    simulated_noise: Any = ..., name: Any = ..., accept_changes: Any = ...,
) -> 'Here': ...
