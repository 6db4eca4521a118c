"""Pipeline schedules as tables of the operation of each device in each tick, checked before compilation.

A model is cut into v p stages, assigned to p devices in turns, and a batch into m microbatches. Each stage runs each
microbatch forward, and later backward: the gradient of its input, which the stage before waits for, and that of its
weights, which no device waits for. Messages sent at the end of a tick can be used from the next tick on.

    schedule                order on a device                     bubble (F = B = W)               inputs kept
    naive                   one microbatch after another          1 - 1 / p                        1
    gpipe                   all forward, then all backward        2 (p - 1) / (3 m + 2 (p - 1))    m
    one_f_one_b             backward as early as possible         2 (p - 1) / (3 m + 2 (p - 1))    p - r
    one_f_one_b_lockstep    all forward in a tick, or backward    (p - 1) / (m + p - 1)            2 (p - r) - 1
    interleaved             1F1B, v small stages a device         2 (p - 1) / (3 v m + 2 (p - 1))  (v + 1) p - 2 r - 1
    zb_h1                   weight gradients fill gaps            (p - 1) / (3 m + p - 1)          p

The table holds for m >= 2 p; each function documents fewer microbatches.

`fused` merges both gradients into one tick, as `jax.vjp` computes them. Devices that exchange messages after every tick
wait for the slowest; in a fused 1F1B some run forward while others run backward, which takes longer, and in
`one_f_one_b_lockstep` all do the same. `from_orders` makes a schedule of any other order, `from_table` of any other
table.

Source: Huang et al. 2018 (arXiv:1811.06965), GPipe; Narayanan et al. 2019 (doi:10.1145/3341301.3359646), 1F1B, and 2021
(arXiv:2104.04473), interleaved; Qi et al. 2023 (arXiv:2401.10241), the backward pass in two, and ZB-H1.

Notation: p devices, r one of them, m microbatches, v chunks of the model on a device, T ticks; F, B, W seconds of a
stage's forward pass and of its gradients of input and weights.
"""

from jfed.parallel.schedules.kinds import fused, gpipe, interleaved, naive, one_f_one_b, one_f_one_b_lockstep, zb_h1
from jfed.parallel.schedules.table import (
    BACKWARD,
    FORWARD,
    IDLE,
    INPUT_GRADIENT,
    NAMES,
    WEIGHT_GRADIENT,
    Prediction,
    Schedule,
    check,
    from_orders,
    from_table,
    predict,
    to_orders,
)

__all__ = [
    "BACKWARD",
    "FORWARD",
    "IDLE",
    "INPUT_GRADIENT",
    "NAMES",
    "WEIGHT_GRADIENT",
    "Prediction",
    "Schedule",
    "check",
    "from_orders",
    "from_table",
    "fused",
    "gpipe",
    "interleaved",
    "naive",
    "one_f_one_b",
    "one_f_one_b_lockstep",
    "predict",
    "to_orders",
    "zb_h1",
]
