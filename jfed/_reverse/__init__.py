"""Lets `jax.grad` go through loops whose length is traced, such as those over clients and their local steps.

`call` puts a function into an operation that compiles as the function does. Nothing else happens until that operation
is differentiated, so no loop of jfed, and none of a user's hook, has to be written for reverse mode:

    call      the operation. Its derivative keeps the operands, and computes the rest again, as `jax.checkpoint` does
    linear    the tangent of a part with a loop: JAX's own in forward mode, and a backward pass if it is transposed
    loops     the backward pass of one loop, which walks back from a fixed number of carries
    tape      those carries
    mending   what changes before a derivative: each square root gets the derivative 0 at 0, also in optax, and a
              `stop_gradient` that has served a gradient within the function, as in a client's loss, stops nothing
    closures  refuses a `stop_gradient` that `jax.jvp` hides from that
    codes     refuses a derivative that would end at the integers of a compressed message
    updates   refuses a gradient at running statistics that could be mistaken for their update
    steps     refuses a step that does not move them by their mean update
    factors   follows that update through the step
    modes     a forward mode for a function with a backward pass of its own
    zeros     keeps the NaN of a dropped client, or of a branch that is not taken, out of a backward pass
    extremes  `pmax` and `pmin` with a derivative
    opening   finds the loops of a program
    reads     finds which results of a program read which inputs

So a public function whose roots may meet 0, or whose loops have a traced length, needs only `calling`.

The backward pass trains each client once more, from at most 16 copies of its training state, so it repeats what a loss
prints by `jax.debug.print`.
"""

from jfed._reverse.call import call, calling
from jfed._reverse.closures import check_tangents
from jfed._reverse.mending import constant_for_optimizers, for_optimizers, read_statistics
from jfed._reverse.modes import in_both_modes
from jfed._reverse.steps import check_round

__all__ = [
    "call",
    "calling",
    "check_round",
    "check_tangents",
    "constant_for_optimizers",
    "for_optimizers",
    "in_both_modes",
    "read_statistics",
]
