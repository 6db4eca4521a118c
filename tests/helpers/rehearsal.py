"""Runs a module or a script on a rehearsed machine with accelerators.

    python tests/helpers/rehearsal.py 1xT4 -m jfed compare --methods fedavg
    python tests/helpers/rehearsal.py 8xv5e script.py --its --arguments
    python tests/helpers/rehearsal.py 1xv5e,alone script.py   # without a CPU back end, as under JAX_PLATFORMS=tpu

The accelerators are the devices of a second CPU client, which is JAX's default back end. As on a real machine:

- arrays that are committed to the two back ends cannot meet, and `mesh.use_cores` adds no accelerator;
- jfed's primitives and `lax.platform_dependent` take the accelerator's rules, and a CPU kernel is an error;
- products of the default precision round their operands to TF32 on an A100, and to bfloat16 on a TPU.

JAX itself knows that it compiles for a CPU, so it loads no driver and asks no server. This file uses its private
lowering. CONTRIBUTING.md lists what a rehearsal cannot show.
"""

import functools
import re
import runpy
import sys
from pathlib import Path
from typing import NamedTuple

import jax
import jax.extend.backend
import jax.interpreters.mlir
import jax.numpy as jnp
from jax import lax
from jax._src.interpreters import mlir
from jaxlib import xla_client


class Accelerator(NamedTuple):
    platform: str  # as a device names it
    target: str  # as a lowering rule names it
    kind: str
    memory: int  # bytes that JAX may use
    mantissa: int  # bits that the operands of a float32 product keep


ACCELERATORS = {
    "T4": Accelerator("gpu", "cuda", "Tesla T4", 11_700_000_000, mantissa=23),
    "A100": Accelerator("gpu", "cuda", "NVIDIA A100-SXM4-80GB", 63_750_000_000, mantissa=10),
    "v5e": Accelerator("tpu", "tpu", "TPU v5 lite", 16_000_000_000, mantissa=7),
}
BACK_END = "rehearsed"
USAGE = f"usage: rehearsal.py COUNTx{{{','.join(ACCELERATORS)}}}[,alone] (-m MODULE | SCRIPT) [ARGUMENTS]"


class Machine:
    """Some accelerators of one kind."""

    def __init__(self, count, accelerator):
        self.count, self.accelerator = count, accelerator
        self.client = None  # until JAX starts
        self.foreign = set()  # the primitives that are not JAX's own

    def install(self, *, has_cpu):
        """Makes these the default devices; JAX must not have started, and jfed must not have been imported."""
        jax.extend.backend.register_backend_factory(BACK_END, self._start)
        jax.config.update("jax_platforms", f"{BACK_END},cpu" if has_cpu else BACK_END)
        self._describe_devices()
        self._replace_rules()

    def _start(self):
        self.client = xla_client.make_cpu_client(num_devices=self.count)
        return self.client

    def _describe_devices(self):
        platform, kind = self.accelerator.platform, self.accelerator.kind
        memory = {"bytes_limit": self.accelerator.memory, "bytes_in_use": 0, "peak_bytes_in_use": 0}
        jax.default_backend = lambda: jax.devices()[0].platform  # which starts JAX, as the original does
        jax.Device.platform = property(self._answering(platform, jax.Device.platform.__get__))
        jax.Device.memory_stats = self._answering(memory, jax.Device.memory_stats)
        # The type of a mesh holds the kind of its devices, from which jfed learns where a `shard_map` runs.
        jax.Device.device_kind = property(self._answering(kind, jax.Device.device_kind.__get__, "jax._src.mesh"))

    def _answering(self, answer, original, *also_to):
        """A method of devices that gives an accelerator's answer, except to those modules of JAX that are not named."""

        def method(device):
            caller = sys._getframe(1).f_globals.get("__name__", "")
            is_told = caller in also_to or caller.partition(".")[0] not in ("jax", "jaxlib")
            return answer if is_told and device.client is self.client else original(device)

        return method

    def _replace_rules(self):
        usual_override, usual_ffi = mlir._get_override_lowering_rule, jax.ffi.ffi_lowering

        def register(primitive, *arguments, **options):
            self.foreign.add(primitive)
            return mlir.register_lowering(primitive, *arguments, **options)

        def override(module, primitive):
            own_rule = self._rule_of(primitive) if self._runs(module) else None
            return own_rule or usual_override(module, primitive)

        def ffi_lowering(name, **options):
            return functools.partial(self._without_kernels, usual_ffi(name, **options), name)

        jax.interpreters.mlir.register_lowering = register  # JAX's own primitives do not pass through this name
        mlir._get_override_lowering_rule, jax.ffi.ffi_lowering = override, ffi_lowering

    def _runs(self, module):
        return self.client is not None and module.backend is self.client

    def _rule_of(self, primitive):
        """The lowering rule of a primitive on an accelerator; None if it is the CPU's."""
        if primitive in self.foreign:
            return _registered_rule(primitive, self.accelerator.target)
        changes = {
            "cond": self._with_own_branch,
            "platform_index": self._with_own_branch,
            "dot_general": self._rounding,
            "conv_general_dilated": self._rounding,
            "ffi_call": self._ffi_call,
        }
        if primitive.name not in changes:
            return None
        return functools.partial(changes[primitive.name], _registered_rule(primitive, "cpu"))

    def _with_own_branch(self, rule, context, *operands, **parameters):
        """Relabels the branches of `lax.platform_dependent`, so that the CPU's rule takes the accelerator's."""

        def relabelled(platforms):
            if platforms is None:  # the default branch
                return None
            return ("cpu",) if self.accelerator.target in platforms else ()

        for name in ("platforms", "branches_platforms"):
            if parameters.get(name):
                parameters[name] = tuple(map(relabelled, parameters[name]))
        return rule(context, *operands, **parameters)

    def _rounding(self, rule, context, *operands, precision, **parameters):
        def rounded(*arrays):
            bits = {"exponent_bits": 8, "mantissa_bits": self.accelerator.mantissa}
            return [lax.reduce_precision(x, **bits) if x.dtype == jnp.float32 else x for x in arrays]

        is_default = precision in (None, (lax.Precision.DEFAULT, lax.Precision.DEFAULT))
        if is_default and self.accelerator.mantissa < jnp.finfo(jnp.float32).nmant:
            operands = mlir.lower_fun(rounded)(context.replace(avals_out=context.avals_in), *operands)
        return rule(context, *operands, precision=precision, **parameters)

    def _ffi_call(self, rule, context, *operands, **parameters):
        return self._without_kernels(rule, parameters["target_name"], context, *operands, **parameters)

    def _without_kernels(self, rule, name, context, /, *operands, **parameters):
        if self._runs(context.module_context) and name.startswith("jfed"):
            raise NotImplementedError(
                f"{name} is a kernel for CPUs, and this program runs on a {self.accelerator.kind}"
            )
        return rule(context, *operands, **parameters)


def _registered_rule(primitive, target):
    entry = mlir._platform_specific_lowerings[target].get(primitive) or mlir._lowerings.get(primitive)
    if entry is None:
        raise NotImplementedError(f"{primitive.name} has no lowering rule for {target}")
    return entry.rule


def main(words):
    """Installs the machine that the first word names, and runs the others as Python does."""
    named = re.fullmatch(rf"([1-9]\d*)x({'|'.join(ACCELERATORS)})(,alone)?", words[0]) if words else None
    if named is None or words[1:] in ([], ["-m"]):
        sys.exit(USAGE)
    count, name, alone = named.groups()
    Machine(int(count), ACCELERATORS[name]).install(has_cpu=not alone)
    if words[1] == "-m":
        sys.argv, sys.path[0] = words[2:], str(Path.cwd())
        runpy.run_module(words[2], run_name="__main__", alter_sys=True)
    else:
        sys.argv, sys.path[0] = words[1:], str(Path(words[1]).resolve().parent)
        runpy.run_path(words[1], run_name="__main__")


if __name__ == "__main__":
    main(sys.argv[1:])
