"""Vertical learning: parties that hold different columns of the same people.

    split  Crossing  coded  nbytes              networks cut between parties, and what crosses
    same_shape_parties                          parties with networks of the same shape, also on devices of their own
    fedbcd                                      several local steps for each exchange
    vafl                                        parties that are not waited for, on a simulated clock
    matching                                    the people that two parties have in common, found privately
    transfer                                    a model for a party without labels, from few people in common
    taylor                                      the loss that linear models are trained with under encryption
    trees                                       boosted trees over the columns of all parties
    max_norm  isotropic  marvell                defences against parties that read labels from gradients
    by_norm  by_cosine  auc                     these attacks

The label holder is one of the parties, or a party without columns.
"""

from jfed.vertical import matching, trees
from jfed.vertical.asynchronous import VAFLState, vafl
from jfed.vertical.labels import auc, by_cosine, by_norm, isotropic, marvell, max_norm
from jfed.vertical.local_steps import FedBCDState, fedbcd
from jfed.vertical.split import (
    Crossing,
    SameShapeParties,
    Split,
    coded,
    nbytes,
    same_shape_parties,
    split,
    taylor,
)
from jfed.vertical.transfer import Transfer, transfer

__all__ = [
    "Crossing",
    "FedBCDState",
    "SameShapeParties",
    "Split",
    "Transfer",
    "VAFLState",
    "auc",
    "by_cosine",
    "by_norm",
    "coded",
    "fedbcd",
    "isotropic",
    "marvell",
    "matching",
    "max_norm",
    "nbytes",
    "same_shape_parties",
    "split",
    "taylor",
    "transfer",
    "trees",
    "vafl",
]
