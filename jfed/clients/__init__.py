"""Client maps: how the work of one client is run for a whole cohort.

    vectorised    trains all clients in parallel until the longest is done
    lanes         keeps a fixed number of model copies
    waves         likewise, for clients that start and finish together
    on_cores      assigns clients to the cores of a CPU and runs one of these on each
    sharded       assigns clients to the devices of a mesh likewise
    preassigned   the same where each device holds only its own clients' examples
    stationary    clients stay on the devices that hold their state

A round's result does not depend on the client map, up to the order of float additions.
"""

from jfed.clients.cores import on_cores
from jfed.clients.lanes import lanes, vectorised, waves
from jfed.clients.sharded import preassigned, sharded, stationary
from jfed.clients.width import Explanation, explain

__all__ = [
    "Explanation",
    "explain",
    "lanes",
    "on_cores",
    "preassigned",
    "sharded",
    "stationary",
    "vectorised",
    "waves",
]
