"""Client states that lie on the host or on disk, of which a program gets only the rows that it reads.

files     the working folder, and the file of one client
store     the rows of all clients, and the leaves that stand for them in a state
window    runs a function that was written for whole arrays on a few rows
saving    the files of a checkpoint

`run.init` replaces the leaves [N, ...] of `memory` and `uplink` by `Offloaded` ones. Checkpoints with such rows have
format 2.
"""

from jfed._storage._offload.files import Folder
from jfed._storage._offload.store import Offloaded, as_shapes, holds, offloaded, stores
from jfed._storage._offload.window import by_chunks, call, mean, program

__all__ = ["Folder", "Offloaded", "as_shapes", "by_chunks", "call", "holds", "mean", "offloaded", "program", "stores"]
