"""Contributions of clients, and payments for data or labels.

coalitions  shapley  leave_one_out             Shapley values from the values of coalitions of clients
sampled_shapley                                the same from the values of some coalitions
value_by_training                              the value of coalitions, by training each of them
shapley_by_round                               Shapley values from the updates of a single run, an aggregator
free_riding  without_free_riders               clients that send old or random updates, and a defence
uncertainty  most_uncertain  own_uncertainty   examples to ask labels for
proportional_share  vcg  highest_scores        auctions; `contracts` for clients of known types
buyer  paying                                  an auction in each round, as a sampler or around a method
"""

from jfed.incentives.asking import most_uncertain, own_uncertainty, uncertainty
from jfed.incentives.auctions import (
    Auction,
    Bought,
    buyer,
    contracts,
    highest_scores,
    paying,
    proportional_share,
    vcg,
)
from jfed.incentives.by_round import Credits, shapley_by_round
from jfed.incentives.free_riders import Suspected, free_riding, without_free_riders
from jfed.incentives.shapley import (
    coalitions,
    leave_one_out,
    sampled_shapley,
    shapley,
    value_by_training,
)

__all__ = [
    "Auction",
    "Bought",
    "Credits",
    "Suspected",
    "buyer",
    "coalitions",
    "contracts",
    "free_riding",
    "highest_scores",
    "leave_one_out",
    "most_uncertain",
    "own_uncertainty",
    "paying",
    "proportional_share",
    "sampled_shapley",
    "shapley",
    "shapley_by_round",
    "uncertainty",
    "value_by_training",
    "vcg",
    "without_free_riders",
]
