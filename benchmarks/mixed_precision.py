"""What mixed precision and rematerialisation do to a local step on a GPU, by the estimates of XLA's compiler.

    python benchmarks/mixed_precision.py t4

For each model it compiles one step of SGD, and prints its temporary memory and the dtypes in which its matrix products
and convolutions get their operands. It needs no GPU, but the compiler that `gpus.py` describes.
"""

import argparse
import collections
import re
from collections.abc import Callable
from typing import Any

import flax.linen as nn
import gpus
import jax
import jax.numpy as jnp

from jfed import models

_PRODUCT = re.compile(r" (?:dot|convolution)\(|custom_call_target=\"__(?:cublas|cudnn\$conv)")


class Transformer(nn.Module):
    """An encoder of eight blocks in plain flax, of which jfed knows nothing."""

    @nn.compact
    def __call__(self, x: jax.Array) -> jax.Array:
        """Classifies sequences [B, T, 256]."""
        for _ in range(8):
            x += nn.MultiHeadDotProductAttention(8)(nn.LayerNorm()(x))
            x += nn.Dense(256)(nn.gelu(nn.Dense(1024)(nn.LayerNorm()(x))))
        return nn.Dense(10)(x.mean(1))


MODELS: dict[str, tuple[Callable, tuple[int, ...]]] = {  # and the shape of a batch
    "resnet18": (lambda: models.resnet18(image_shape=(32, 32, 3)), (128, 32, 32, 3)),
    "transformer": (lambda: models.from_linen(Transformer(), jnp.zeros((1, 256, 256))), (32, 256, 256)),
}
SMALL: dict[str, tuple[Callable, tuple[int, ...]]] = {"lenet5": (models.lenet5, (64, 28, 28, 1))}


def operand_dtypes(text: str) -> collections.Counter:
    """Counts the products of a compiled program by the dtypes of their two operands."""
    dtypes = dict(re.findall(r"(%[\w.-]+) = (\w+)\[", text))
    operands = (re.findall(r"%[\w.-]+", line)[1:3] for line in text.splitlines() if _PRODUCT.search(line))
    return collections.Counter("+".join(sorted({dtypes[name] for name in pair})) for pair in operands)


def compiled_step(model: models.Model, shape: tuple[int, ...], target: str) -> Any:
    """Compiles a step of SGD on a batch of this shape."""
    loss = models.cross_entropy(model)

    def step(params: Any, batch: dict) -> Any:
        gradient = jax.grad(lambda params: loss(params, batch, jax.random.key(0)).mean())(params)
        return jax.tree.map(lambda w, g: w - 0.1 * g, params, gradient)

    batch = {"x": jax.ShapeDtypeStruct(shape, jnp.float32), "y": jax.ShapeDtypeStruct(shape[:1], jnp.int32)}
    return gpus.compiled(step, jax.eval_shape(model.init, jax.random.key(0)), batch, target=target)


def main() -> None:
    """Prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("target", choices=["t4", "a100"])
    parser.add_argument("--smoke", action="store_true", help="only a small model")
    options = parser.parse_args()
    print("| model | precision | remat | temporaries, MB | products by operands |\n|---|---|---|---|---|")
    for name, (make, shape) in (SMALL if options.smoke else MODELS).items():
        for precision in ("float32", "float16" if options.target == "t4" else "bfloat16"):
            mixed = models.mixed_precision(make(), precision)
            for remat, model in (("no", mixed), ("yes", models.rematerialised(mixed))):
                program = compiled_step(model, shape, options.target)
                megabytes = program.memory_analysis().temp_size_in_bytes / 1e6
                products = ", ".join(f"{n} {dtype}" for dtype, n in operand_dtypes(program.as_text()).items())
                print(f"| {name} | {precision} | {remat} | {megabytes:.0f} | {products} |", flush=True)


if __name__ == "__main__":
    main()
