"""Runs parts of a program side by side on the cores of one CPU device.

XLA computes small operations of one program one after another, however many cores there are. Programs that different
threads start run side by side, also on one device. So `jit` cuts a program at each `side_by_side` map, and starts every
part of the map from a thread of its own. Loops around the map, such as those over rounds, run on the host.

Traced, vmapped or on other devices the map is a plain `lax.map`, and the program stays whole: the result is the same up
to the order of additions.

A round is cut into one program before the clients, one for each core, and one after them. Arrays of 8 MiB or more
between these, such as the cohort's client states, reuse the memory of the round before (`spares`). Such a round blocks
until its results exist. Arrays past the limit of the spares get new memory.
"""

from jfed._cpu._cores.call import entered, jit, jit_round
from jfed._cpu._cores.operations import on_host, side_by_side
from jfed._cpu._cores.owned import OwnedJit

__all__ = ["OwnedJit", "entered", "jit", "jit_round", "on_host", "side_by_side"]
