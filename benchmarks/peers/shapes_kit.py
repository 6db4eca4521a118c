"""jfed: a layer of `shapes` in a compiled loop, with the CPU kernels that it would have in a round."""

import jax
from shapes import in_jax
from shapes.timing import Loop, serve

from jfed import models


def build(name: str, batch_size: int | None) -> Loop:
    """Makes the loop of a layer; one program serves every number of passes."""
    function, operands = in_jax.looped(name, batch_size)
    compiled = jax.jit(models.with_cpu_kernels(function))
    return Loop(lambda passes: jax.block_until_ready(compiled(operands, passes)), operands.cotangent.size)


if __name__ == "__main__":
    serve(build)
