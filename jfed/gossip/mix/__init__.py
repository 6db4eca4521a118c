"""Mixing: each peer's model becomes a weighted sum of its own model and those it receives.

A mixing maps a `Topology` to a `Mixer`, which computes one round: as a matrix product (`dense`), by gathering rows
(`sparse`), or by collective permutes between devices with one peer or a block of peers each (`on_mesh`). All give the
same result. The weights of a round, and which messages arrived, are data (`weights_of`), so links may fail and peers
leave within one compiled program. Sums are taken of differences, `x_i + sum_j w_ij (x_j - x_i)` if weights add up to 1,
so that peers with equal models keep them to the last bit.

    weights      rules for missing messages: own_instead  renormalised  nothing_instead  nothing
                 mass_returned  mass_replaced; the types Mixer and Mixing
    devices      dense  sparse  automatic  on_mesh
"""

from jfed.gossip.mix.devices import automatic, dense, on_mesh, sparse
from jfed.gossip.mix.weights import (
    Coming,
    Lost,
    Mixer,
    Mixing,
    Weights,
    column,
    decoded,
    mass_replaced,
    mass_returned,
    nothing,
    nothing_instead,
    only_of,
    own_instead,
    received_by_all,
    renormalised,
    weights_of,
)

__all__ = [
    "Coming",
    "Lost",
    "Mixer",
    "Mixing",
    "Weights",
    "automatic",
    "column",
    "decoded",
    "dense",
    "mass_replaced",
    "mass_returned",
    "nothing",
    "nothing_instead",
    "on_mesh",
    "only_of",
    "own_instead",
    "received_by_all",
    "renormalised",
    "sparse",
    "weights_of",
]
