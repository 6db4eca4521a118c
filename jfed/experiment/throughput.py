"""Tokens a second and model FLOPs utilisation (MFU) of a recorded run.

MFU is the share of the devices' peak that the matrix products of forward and backward passes take up. What is computed
again for gradient checkpointing does not count.

Source: Chowdhery et al. 2022 (PaLM, arXiv:2204.02311), appendix B.
"""

import functools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import Mesh

from jfed import messages, tree
from jfed._base import _validate
from jfed._distributed import _processes
from jfed._host import _hardware
from jfed._programs._inventory import multiplications_within
from jfed.models.parts import Part, published
from jfed.models.published import _quantised
from jfed.models.published.loading import Pretrained


class Throughput(NamedTuple):
    """The work of a round and the speed of its devices, for `record(throughput=)`.

    Attributes:
      tokens: that all clients or workers train on in a round.
      flops_per_token: of a forward and a backward pass.
      peak: FLOP/s of all devices together.
    """

    tokens: int
    flops_per_token: float
    peak: float

    def rates(self, rounds: int, seconds: float) -> dict[str, float]:
        """The columns `tokens_per_second` and `mfu` of some rounds."""
        rate = self.tokens * rounds / seconds
        return {"tokens_per_second": rate, "mfu": rate * self.flops_per_token / self.peak}


def throughput_of(model: Pretrained | Part, *, examples: int, length: int, mesh: Mesh | None = None) -> Throughput:
    """Counts the work of a round that trains a pretrained transformer.

    A token takes 6 FLOPs for each entry of a trained matrix, 4 for each of a frozen one, and 12 x layers x heads x
    head size x `length` for attention. The peak of a device that jfed does not know, such as a CPU, is measured by a
    large matrix product, and printed.

    Args:
      model: a transformer of `models.pretrained`, or a PEFT module of one.
      examples: that all clients or workers train on in a round.
      length: the tokens of an example, with its padding.
      mesh: the devices that train; by default one.

    Returns:
      The value for `record(throughput=)`.
    """
    for name, value in (("examples", examples), ("length", length)):
        _validate.at_least_one(
            "throughput_of",
            name,
            value,
            "`examples` is the number of sequences that one round trains on, and `length` the number of tokens in each",
        )
    published("throughput_of", model)
    devices = jax.local_devices()[:1] if mesh is None else list(mesh.devices.flat)
    return _of_any_model(model, examples=examples, length=length, devices=devices)


def _of_any_model(model: Any, *, examples: int, length: int, devices: Sequence[jax.Device]) -> Throughput:
    """`throughput_of` for any language model; that of another kind takes three times the products of its program."""
    is_published = isinstance(getattr(model, "model", model), Pretrained)
    flops = _of_published(model, length) if is_published else _of_program(model, length)
    is_cpu = devices[0].platform == "cpu"  # whose devices share the threads of their process
    count = len({device.process_index for device in devices}) if is_cpu else len(devices)
    peak = _peak_of_cpu(jax.local_devices(backend="cpu")[0]) if is_cpu else _hardware.peak_of(jax.local_devices()[0])
    return Throughput(examples * length, flops, count * peak)


def _of_published(model: Pretrained | Part, length: int) -> int:
    base, _ = published("throughput_of", model)
    held = vars(base).get("params")
    sizes = base.architecture
    arrays = _quantised.by_path(jax.eval_shape(base.init, jax.random.key(0)) if held is None else held)
    entries = sum(math.prod(x.shape) for path, x in arrays.items() if path.startswith("block_") and x.ndim == 2)
    entries += arrays["embed/tokens/embedding"].size if sizes.head == "tokens" else 0
    flops = 6 * entries
    if isinstance(model, Part):
        own = tree.by_path(jax.eval_shape(model.init, jax.random.key(0)))
        flops = 4 * entries + sum((2 if path in model.trains else 6) * x.size for path, x in own.items() if x.ndim == 2)
    return flops + 12 * sizes.layers * sizes.heads * sizes.head_size * length


def _of_program(model: Any, length: int) -> float:
    """Frozen matrices need no gradient of their own, which leaves two passes."""
    params, tokens = jax.eval_shape(model.init, jax.random.key(0)), jax.ShapeDtypeStruct((1, length), jnp.int32)
    program = jax.make_jaxpr(lambda params, x: model.apply(params, x))(params, tokens)
    passes = 2 if isinstance(model, Part) else 3
    return passes * 2 * sum(map(multiplications_within, program.eqns)) / length


@functools.cache
def _peak_of_cpu(device: jax.Device) -> float:
    found = _hardware.product_rate(device, "float32", 1024)
    if _processes.index() == 0:
        messages.note(
            "jfed does not know the peak speed of this device, so model FLOP utilisation (MFU) is relative to "
            f"{found / 1e12:.3g} TFLOP/s, measured by a matrix product on one {device.device_kind}"
        )
    return found
