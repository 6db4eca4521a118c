"""Compiles for an NVIDIA T4 or A100 without one. What the programs report are estimates, never measurements.

It needs XLA's GPU compiler in the version of jaxlib, and no driver:

    pip install --no-deps jax-cuda12-plugin==VERSION jax-cuda12-pjrt==VERSION
    pip install nvidia-cuda-nvcc-cu12 nvidia-cuda-runtime-cu12
    export JAX_PLATFORMS=cpu JAX_SKIP_CUDA_CONSTRAINTS_CHECK=1
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest import mock

import jax
from jax.experimental import topologies

_CONFIG = """
platform_name: "CUDA"
device_description_str: "%s"
dnn_version_info { major: 9 minor: 10 }
gpu_device_info {
  %s
  fpus_per_core: 64 shared_memory_per_block: 49152
  registers_per_core_limit: 65536 registers_per_block_limit: 65536
  threads_per_warp: 32 threads_per_block_limit: 1024
  thread_dim_limit_x: 1024 thread_dim_limit_y: 1024 thread_dim_limit_z: 64
  block_dim_limit_x: 2147483647 block_dim_limit_y: 65535 block_dim_limit_z: 65535
}
"""
T4 = _CONFIG % (
    "Tesla T4",
    """cuda_compute_capability { major: 7 minor: 5 } core_count: 40 clock_rate_ghz: 1.59
    device_memory_size: 15600000000 memory_bandwidth: 320000000000 l2_cache_size: 4194304
    shared_memory_per_core: 65536 shared_memory_per_block_optin: 65536 threads_per_core_limit: 1024""",
)
A100 = _CONFIG % (
    "NVIDIA A100-SXM4-80GB",
    """cuda_compute_capability { major: 8 minor: 0 } core_count: 108 clock_rate_ghz: 1.41
    device_memory_size: 85000000000 memory_bandwidth: 2039000000000 l2_cache_size: 41943040
    shared_memory_per_core: 167936 shared_memory_per_block_optin: 166912 threads_per_core_limit: 2048""",
)
TARGETS = {"t4": T4, "a100": A100}
"""XLA's `GpuTargetConfigProto` of each GPU, as text."""

MEMORY = {"t4": 0.75 * 15.6e9, "a100": 0.75 * 85e9, "v5e": 16e9}
"""Bytes that JAX may use; of a GPU it takes three quarters by default."""


@functools.cache
def devices(target: str, count: int = 1) -> list[Any]:
    """Descriptions of `count` GPUs of one machine, "t4" or "a100", for a mesh; they cannot hold arrays."""
    return topologies.get_topology_desc(target, "cuda", target_config=TARGETS[target], topology=f"1x1x{count}").devices


@contextlib.contextmanager
def tracing_for(target: str) -> Iterator[None]:
    """Within it, jfed chooses as on an empty "t4", "a100" or "v5e". It needs no compiler, and programs run on the CPU.

    JAX does not trace a function again that it has traced before, so make methods anew for each target.
    """
    with (
        mock.patch("jax.default_backend", return_value="gpu" if target in TARGETS else "tpu"),
        mock.patch("jfed._host._machine.device_memory", return_value=MEMORY[target]),
        mock.patch("jfed._host._machine.free_memory", return_value=MEMORY[target]),
    ):
        yield


def compiled(
    function: Callable,
    *arguments: Any,
    target: str = "t4",
    donate: Sequence[int] = (),
    quickly: bool = False,
    overlap: bool = False,
) -> Any:
    """Compiles a function for GPUs, with the choices that jfed makes there.

    Args:
      function: what to compile.
      *arguments: trees of which only shapes and dtypes matter. If a `jax.ShapeDtypeStruct` has a sharding over a mesh
        of `devices`, the program is for that mesh, and other leaves are replicated on it. Else it is for one GPU.
      target: "t4" or "a100".
      donate: positions of the arguments whose memory the results may reuse.
      quickly: leaves the machine code within kernels unoptimised.
      overlap: takes the latency-hiding scheduler, as `jfed.run` does, and cuBLAS for products, which compiles sooner.

    Returns:
      The compiled program, with `as_text()` and `memory_analysis()`.
    """
    meshes = [given.mesh for given in map(_sharding, jax.tree.leaves(arguments)) if given]
    mesh = meshes[0] if meshes else jax.sharding.Mesh(devices(target), ("one",))
    replicated = jax.NamedSharding(mesh, jax.P())

    def placed(x: Any) -> jax.ShapeDtypeStruct:
        kind = x if hasattr(x, "dtype") else jax.typeof(x)
        return jax.ShapeDtypeStruct(kind.shape, kind.dtype, sharding=_sharding(x) or replicated)

    with tracing_for(target):
        lowered = jax.jit(lambda *given: function(*given), donate_argnums=donate).lower(
            *jax.tree.map(placed, arguments)
        )
    unoptimised = {"xla_gpu_disable_gpuasm_optimizations": True, "xla_backend_optimization_level": 0}
    overlapping = {"xla_gpu_enable_latency_hiding_scheduler": True, "xla_gpu_enable_triton_gemm": False}
    return lowered.compile((unoptimised if quickly else {}) | (overlapping if overlap else {}))


def _sharding(x: Any) -> Any:
    """The sharding of a leaf if it is over a mesh of GPUs, else None."""
    mesh = getattr(getattr(x, "sharding", None), "mesh", None)
    return x.sharding if isinstance(mesh, jax.sharding.Mesh) and mesh.devices.flat[0].platform != "cpu" else None
