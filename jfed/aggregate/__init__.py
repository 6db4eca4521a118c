"""Aggregators: combine the messages of a round into one update, also if some are wrong or malicious.

An aggregator is an optax transform at the server that receives all messages at once:

    init(params) -> state                       params: the shapes of one message
    update(stack, state, params, *, weights, ids, key, round) -> (aggregate, state)

`stack` has leaves [C, ...], one row for each slot of the cohort. `weights` is [C] float32, 0 for a slot that is
empty or whose client is absent or dropped. Such a row is ignored, whatever finite numbers it holds: results
depend on m, the number of clients present, and not on C. Without clients the aggregate is zero. Sums are in
float32 or better, and the aggregate has the dtypes of the stack. All arguments may be traced; the number of
clients present may change without a new program.

    coordinates  median and trimmed mean of each coordinate
    distances    the weighted mean; geometric median, centred clipping and Krum, to which distant messages count less
    buckets      any aggregator, applied to the means of random buckets
    attacks      any aggregator, with malicious clients among the others

The robust rules weigh all clients present equally, since a malicious client could report any number of
examples. Only the geometric median is weighted, as in its paper.

Notation: C slots, m clients present, f of them malicious; D numbers in a message.
"""

from jfed import _moved
from jfed.aggregate.attacks import Attack, alie, alie_z, attacked, ipm, mimic, sign_flip
from jfed.aggregate.buckets import bucketing
from jfed.aggregate.coordinates import median, trimmed_mean
from jfed.aggregate.distances import ClippingState, centred_clipping, geometric_median, krum, mean, multi_krum

__all__ = [
    "Attack",
    "ClippingState",
    "alie",
    "alie_z",
    "attacked",
    "bucketing",
    "centred_clipping",
    "geometric_median",
    "ipm",
    "krum",
    "mean",
    "median",
    "mimic",
    "multi_krum",
    "sign_flip",
    "trimmed_mean",
]

_moved.old_paths(__name__)
