"""Compresses updates with optax transforms, whose messages hold exactly the arrays that are sent.

    quantize  qsgd  terngrad  lloyd_max  bin_means    quantization to codes of 1 to 8 bits
    sign  scaled_sign  majority_vote              one bit a number
    low_precision  natural  e3m0                  floats of fewer bits
    top_k  random_k  threshold  ternary           sparsification
    rand_k  perm_k                                sparsification with other coordinates for each sender
    rotate  drive  eden                           random rotation before quantization
    power_sgd  count_sketch  fetch_sgd            low rank, sketches
    prune  cubic  frozen_zeros  nonzeros          pruning: weights that stay zero and are not sent
    error_feedback  ef21  ef21_server  momentum_correction  post_compression_momentum  one_bit_adam
    over_tree                                     compresses the model as one vector
    seeded                                        keys for random compressors, in a loop that passes none
    decode  decoded  undecoded                    a message's tree
    nbytes  sent_nbytes                           its bytes, with and without empty slots
    named  constants                              a compressor from words; its bits, variance and contraction
    lossless                                      entropy coding of messages on the host, for files and sockets

Links are chained: `optax.chain(top_k(0.01), quantize(4))` quantizes the numbers that `top_k` keeps.
"""

from jfed.compress import lossless
from jfed.compress._encoded import Bound
from jfed.compress._scheduled import sent_nbytes
from jfed.compress.bounds import Constants, constants
from jfed.compress.count_sketch import FetchState, count_sketch, fetch_sgd
from jfed.compress.drawn import perm_k, rand_k
from jfed.compress.feedback import (
    EF21State,
    FeedbackState,
    MomentumState,
    ef21,
    ef21_server,
    error_feedback,
    momentum_correction,
)
from jfed.compress.floats import e3m0, low_precision, natural
from jfed.compress.message import (
    Decoder,
    Encoded,
    Source,
    decode,
    decoded,
    nbytes,
    nodes,
    operator,
    over_tree,
    undecoded,
)
from jfed.compress.one_bit_adam import OneBitAdamState, one_bit_adam
from jfed.compress.power_sgd import post_compression_momentum, power_sgd
from jfed.compress.prune import PruneState, cubic, frozen_zeros, kernels, nonzeros, prune
from jfed.compress.quantize import bin_means, lloyd_max, qsgd, quantize, terngrad
from jfed.compress.rotate import drive, eden, rotate
from jfed.compress.seeds import SeededState, seeded
from jfed.compress.sign import majority_vote, scaled_sign, sign
from jfed.compress.sparse import random_k, ternary, threshold, top_k
from jfed.compress.words import named

__all__ = [
    "Bound",
    "Constants",
    "Decoder",
    "EF21State",
    "Encoded",
    "FeedbackState",
    "FetchState",
    "MomentumState",
    "OneBitAdamState",
    "PruneState",
    "SeededState",
    "Source",
    "bin_means",
    "constants",
    "count_sketch",
    "cubic",
    "decode",
    "decoded",
    "drive",
    "e3m0",
    "eden",
    "ef21",
    "ef21_server",
    "error_feedback",
    "fetch_sgd",
    "frozen_zeros",
    "kernels",
    "lloyd_max",
    "lossless",
    "low_precision",
    "majority_vote",
    "momentum_correction",
    "named",
    "natural",
    "nbytes",
    "nodes",
    "nonzeros",
    "one_bit_adam",
    "operator",
    "over_tree",
    "perm_k",
    "post_compression_momentum",
    "power_sgd",
    "prune",
    "qsgd",
    "quantize",
    "rand_k",
    "random_k",
    "rotate",
    "scaled_sign",
    "seeded",
    "sent_nbytes",
    "sign",
    "ternary",
    "terngrad",
    "threshold",
    "top_k",
    "undecoded",
]
