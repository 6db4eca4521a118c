"""Searches for layers that are far slower in jfed than in PyTorch: among random ones, and among those of models.

Claim: few layers that take PyTorch a millisecond take jfed more than three times as long.

Command: python benchmarks/layer_search.py --seed 0  # needs `pip install "jfed[vision]" transformers`
         python benchmarks/layer_search.py --models

Expected: see docs/results/speed.md. Every layer's results are also compared with PyTorch's.
"""

import argparse
import json
import math
import os
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

if hasattr(os, "sched_setaffinity"):  # one core, as a client of a round has; before any library counts the cores
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:1])

import jax
import numpy as np
import torch

from jfed import models, report

sys.path.insert(0, str(Path(__file__).parent / "peers"))
import drawn_layers
import named_models
from drawn_layers import Layer

COUNTED = 1e-3  # seconds that PyTorch must take for a layer to count
BOUND = 3.0
TOLERANCE = 2e-3  # of the largest entry
SMALL = 1e-2  # a gradient of 0 is rounding noise in PyTorch


class Result(NamedTuple):
    """Processor time of the result of a layer and its gradients by parameters and input."""

    source: str  # the kind and the number of a random layer, or a model
    layer: str
    torch: float
    jfed: float  # NaN if it failed
    note: str = ""

    @property
    def ratio(self) -> float:
        """Jfed's time over PyTorch's; infinite if it failed."""
        return math.inf if self.note else self.jfed / self.torch


def seconds_of(run: Callable[[], Any]) -> float:
    """The least processor time of up to five calls, which end after a tenth of a second."""
    times: list[float] = []
    while len(times) < 5 and sum(times) < 0.1:
        began = time.process_time()
        run()
        times.append(time.process_time() - began)
    return min(times)


def measured(source: str, layer: Layer) -> Result:
    """Times a layer in both libraries, if it takes PyTorch long enough."""
    module = layer.module.to_empty(device="cpu").train()
    for x in (*module.parameters(), *module.buffers()):
        x.data.copy_(torch.empty(x.shape).uniform_(-0.1, 0.1))  # indices become 0
    x = torch.randint(layer.tokens, layer.shape) if layer.tokens else torch.randn(layer.shape, requires_grad=True)
    module.inplace = False
    varied = [one for one in (x, *module.parameters()) if one.requires_grad]
    cotangent = torch.randn(_first(module(x)).shape)

    def in_torch() -> list[torch.Tensor]:
        y = _first(module(x))
        return [y, *torch.autograd.grad(y, varied, cotangent, allow_unused=True)]

    expected, of_torch = in_torch(), seconds_of(in_torch)
    if of_torch < COUNTED:
        return Result(source, layer.name, of_torch, math.nan)
    try:
        in_jfed = _in_jfed(module, x, cotangent)
        found = in_jfed()
    except Exception as error:
        return Result(source, layer.name, of_torch, math.nan, f"{type(error).__name__}: {error}"[:200])
    draws = not torch.equal(expected[0], _first(module(x)))
    note = "" if draws else _difference(found, expected[: len(found)])
    of_jfed = seconds_of(in_jfed)
    if BOUND * 0.8 < of_jfed / of_torch < 2 * BOUND:  # a second turn, since the machine's speed varies
        of_torch, of_jfed = min(of_torch, seconds_of(in_torch)), min(of_jfed, seconds_of(in_jfed))
    return Result(source, layer.name, of_torch, of_jfed, note)


def _first(y: Any) -> torch.Tensor:
    return y if torch.is_tensor(y) else y[0]


def _in_jfed(module: torch.nn.Module, x: torch.Tensor, cotangent: torch.Tensor) -> Callable[[], list]:
    """The same computation, compiled; it returns the result, and the gradient by an input of floats."""
    model = models.from_torch(module, x.detach(), pretrained=True, output=_first)

    @jax.jit
    @models.with_cpu_kernels
    def both(params: Any, x: jax.Array, cotangent: jax.Array, key: jax.Array) -> tuple[list, Any]:
        y, pull = jax.vjp(lambda params, x: model.apply(params, x, key), params, x)
        of_params, of_x = pull(cotangent)
        return [y, of_x] if x.dtype.kind == "f" else [y], of_params

    key = jax.random.key(0)
    given = model.init(key), *(jax.numpy.array(one.detach().numpy()) for one in (x, cotangent)), key
    return lambda: jax.block_until_ready(both(*given))[0]


def _difference(found: list, expected: list[torch.Tensor]) -> str:
    for name, x, y in zip(("result", "gradient"), found, expected, strict=False):
        error = np.abs(np.asarray(x) - y.detach().numpy()).max() / max(float(y.detach().abs().max()), SMALL)
        if not error < TOLERANCE:
            return f"its {name} differs by {error:.1g}"
    return ""


def layers_of(options: argparse.Namespace) -> Iterator[tuple[str, Layer]]:
    """The layers that the options ask for, each with its source."""
    if not options.models:
        for number in options.only or range(options.layers):
            kind, layer = drawn_layers.drawn(options.seed, number)
            yield f"{kind} {number}", layer
        return
    seen = set()
    for name in options.only or named_models.NAMES:
        for layer in drawn_layers.of_model(*named_models.without_weights(name)):
            if layer.name not in seen:
                seen.add(layer.name)
                yield name, layer


def table(results: list[Result], shown: int) -> str:
    """The worst of the layers that count, and a summary."""
    counted = sorted((one for one in results if one.torch >= COUNTED), key=lambda one: -one.ratio)
    if not counted:
        return f"None of {len(results)} layers takes PyTorch a millisecond."
    rows: list[Any] = [
        {
            "jfed / PyTorch": one.note or f"{one.ratio:.2f}",
            "PyTorch": report.human_seconds(one.torch),
            "from": one.source,
            "layer": one.layer,
        }
        for one in counted[:shown]
    ]
    ratios = [one.ratio for one in counted if not one.note]
    summary = (
        f"{len(counted)} of {len(results)} layers take PyTorch a millisecond. Of these, {len(counted) - len(ratios)} "
        f"fail, and {sum(x > BOUND for x in ratios)} take jfed over {BOUND:g} times as long. The geometric mean of "
        f"jfed's time over PyTorch's is {statistics.geometric_mean(ratios or [math.nan]):.2f}."
    )
    return f"{report.table('Processor time of a forward and backward pass on one core, worst first', rows)}\n{summary}"


def main() -> None:
    """Measures the layers, and prints the worst."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, default=0, help="of the draw")
    parser.add_argument("--layers", type=int, default=1000, help="to draw")
    parser.add_argument("--models", action="store_true", help="measure the distinct layers of a hundred models")
    parser.add_argument(
        "--only", nargs="+", type=lambda x: int(x) if x.isdecimal() else x, help="numbers of layers, or models"
    )
    parser.add_argument("--shown", type=int, default=20, help="rows of the table")
    parser.add_argument("--out", type=Path, help="file that gets a line of JSON for each layer")
    parser.add_argument("--smoke", action="store_true", help="three layers")
    options = parser.parse_args()
    options.layers = 3 if options.smoke else options.layers
    torch.set_num_threads(1)
    torch.manual_seed(options.seed)
    results = []
    for source, layer in layers_of(options):
        results.append(measured(source, layer))
        layer.module.to_empty(device="meta")
        if options.out:
            with options.out.open("a") as file:
                print(json.dumps(results[-1]), file=file)
        if len(results) % 50 == 0:
            print(f"{len(results)} layers", file=sys.stderr)
            jax.clear_caches()
    print(table(results, options.shown))


if __name__ == "__main__":
    main()
