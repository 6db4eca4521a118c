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
    filters      Bulyan, DnC and FLAME, which leave out the messages that lie apart
    trust        FLTrust and FoolsGold, which weigh clients by trust scores
    bounded      norm clipping with weak noise, and the robust learning rate
    buckets      any aggregator, applied to the means of random buckets
    neighbours   any aggregator, after nearest-neighbour mixing
    counts       any filter, with the shares of honest and of malicious messages that it leaves out
    attacks      any aggregator, with malicious clients among the others
    optimised    the attacks Min-Max, Min-Sum and Fang's

The robust rules weigh all clients present equally, since a malicious client could report any number of
examples. Only the geometric median and RLR are weighted, as in their papers.

Running statistics (`jfed.statistics`) stay out of all distances, norms, signs and noise. The rules that go by these
take the coordinate-wise median of the statistics of all clients present.

Notation: C slots, m clients present, f of them malicious; D numbers in a message.
"""

from jfed.aggregate.attacks import Attack, alie, alie_z, attacked, ipm, mimic, sign_flip
from jfed.aggregate.bounded import norm_clipping, rlr
from jfed.aggregate.buckets import bucketing
from jfed.aggregate.coordinates import median, trimmed_mean
from jfed.aggregate.counts import Counts, counting, is_filter, shares_left_out
from jfed.aggregate.distances import ClippingState, centred_clipping, geometric_median, krum, mean, multi_krum
from jfed.aggregate.filters import bulyan, dnc, flame
from jfed.aggregate.neighbours import nnm
from jfed.aggregate.optimised import fang_krum, fang_trimmed_mean, min_max, min_sum
from jfed.aggregate.trust import FoolsGoldState, fltrust, foolsgold

__all__ = [
    "Attack",
    "ClippingState",
    "Counts",
    "FoolsGoldState",
    "alie",
    "alie_z",
    "attacked",
    "bucketing",
    "bulyan",
    "centred_clipping",
    "counting",
    "dnc",
    "fang_krum",
    "fang_trimmed_mean",
    "flame",
    "fltrust",
    "foolsgold",
    "geometric_median",
    "ipm",
    "is_filter",
    "krum",
    "mean",
    "median",
    "mimic",
    "min_max",
    "min_sum",
    "multi_krum",
    "nnm",
    "norm_clipping",
    "rlr",
    "shares_left_out",
    "sign_flip",
    "trimmed_mean",
]
