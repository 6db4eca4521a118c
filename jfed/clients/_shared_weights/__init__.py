"""Trains clients without a copy of their dense layers, whose reading and writing would bound a round on an accelerator.

After S steps of SGD, a client's kernel is the global one plus a weighted sum of S products of the layer's inputs and
output gradients. So is its momentum. A client keeps these factors; one product applies the global kernel for all
clients, and one sums all their updates. `planning` finds such layers in the programs of a work, and `training` runs it.

`jfed._programs._low_rank` runs a traced step on sums of shared matrices and factors, and notes each matrix that it has
to form. This package takes the layers that it never forms, so works and methods need no code for this.
"""

from jfed.clients._shared_weights.planning import Plan, planned
from jfed.clients._shared_weights.training import finished, formed, started, trained

__all__ = ["Plan", "finished", "formed", "planned", "started", "trained"]
