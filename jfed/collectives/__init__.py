"""All-reduce algorithms built on `ppermute`, with and without compression, and their predicted costs.

Each is called as `ring_all_reduce(x, axis_name)`, and `x` and the result are as described there. It is the same sum as
`lax.psum(x, axis_name)`, so training takes an all-reduce as an argument. The same code runs under `shard_map`, on
devices of one or more processes, and under `vmap(axis_name=)` on one device. Leaves of one dtype are copied into one
vector and summed in that dtype: in bfloat16 the sum of more than 256 ones may be 256.

All are differentiable, also through rounding: the gradient of a sum over devices is a sum over devices. Under
`shard_map` with `check_vma=True` results have a varying type; for `out_specs=P()`, wrap the all-reduce in `replicated`.
There JAX sums gradients with respect to replicated values itself, so differentiate with respect to
`lax.pcast(w, axis_name, to="varying")`.

    ring  direct  butterfly          algorithms
    compressed                       all-reduces that send messages of `jfed.compress`
    all_reduced                      any uplink, also with state, around any all-reduce
    cost                             bytes, rounds and seconds of each algorithm, by formula
    count  network  lint             the analysis of programs, from `jfed.analysis`

Notation: n devices, d numbers, k bytes of the vector.
"""

from jfed.analysis import count, lint, network
from jfed.collectives import compressed, cost
from jfed.collectives.butterfly import (
    doubling_all_gather,
    doubling_all_reduce,
    halving_doubling_all_reduce,
    halving_reduce_scatter,
    tree_all_reduce,
)
from jfed.collectives.direct import (
    dedicated_servers_all_reduce,
    direct_all_gather,
    direct_reduce_scatter,
    one_shot_all_reduce,
    parameter_server_all_reduce,
    sharded_servers_all_reduce,
    two_shot_all_reduce,
)
from jfed.collectives.invariant import replicated
from jfed.collectives.ring import (
    bidirectional_ring_all_reduce,
    hierarchical_all_gather,
    hierarchical_all_reduce,
    ring_all_gather,
    ring_all_reduce,
    ring_reduce_scatter,
    torus_all_reduce,
)
from jfed.collectives.uplinks import all_reduced

__all__ = [
    "all_reduced",
    "bidirectional_ring_all_reduce",
    "compressed",
    "cost",
    "count",
    "dedicated_servers_all_reduce",
    "direct_all_gather",
    "direct_reduce_scatter",
    "doubling_all_gather",
    "doubling_all_reduce",
    "halving_doubling_all_reduce",
    "halving_reduce_scatter",
    "hierarchical_all_gather",
    "hierarchical_all_reduce",
    "lint",
    "network",
    "one_shot_all_reduce",
    "parameter_server_all_reduce",
    "replicated",
    "ring_all_gather",
    "ring_all_reduce",
    "ring_reduce_scatter",
    "sharded_servers_all_reduce",
    "torus_all_reduce",
    "tree_all_reduce",
    "two_shot_all_reduce",
]
