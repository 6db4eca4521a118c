"""Compiles for an NVIDIA T4 without one. What the compiled programs report are estimates, never measurements.

It needs XLA's GPU compiler in the version of jaxlib, and no driver:

    pip install --no-deps jax-cuda12-plugin==VERSION jax-cuda12-pjrt==VERSION
    pip install nvidia-cuda-nvcc-cu12 nvidia-cuda-runtime-cu12
    export JAX_PLATFORMS=cpu JAX_SKIP_CUDA_CONSTRAINTS_CHECK=1
"""

from collections.abc import Callable
from typing import Any

import jax
from jax.experimental import topologies

T4 = """
platform_name: "CUDA"
device_description_str: "Tesla T4"
dnn_version_info { major: 9 minor: 10 }
gpu_device_info {
  cuda_compute_capability { major: 7 minor: 5 }
  core_count: 40 fpus_per_core: 64 clock_rate_ghz: 1.59
  device_memory_size: 15600000000 memory_bandwidth: 320000000000 l2_cache_size: 4194304
  shared_memory_per_core: 65536 shared_memory_per_block: 49152 shared_memory_per_block_optin: 65536
  registers_per_core_limit: 65536 registers_per_block_limit: 65536
  threads_per_warp: 32 threads_per_core_limit: 1024 threads_per_block_limit: 1024
  thread_dim_limit_x: 1024 thread_dim_limit_y: 1024 thread_dim_limit_z: 64
  block_dim_limit_x: 2147483647 block_dim_limit_y: 65535 block_dim_limit_z: 65535
}
"""
"""XLA's `GpuTargetConfigProto`, as text."""


def compiled(function: Callable, *arguments: Any) -> Any:
    """Compiles a function for one T4; only shapes and dtypes of the arguments matter."""
    (device,) = topologies.get_topology_desc("t4", "cuda", target_config=T4, topology="1x1x1").devices
    place = jax.NamedSharding(jax.sharding.Mesh([device], ("one",)), jax.P())
    shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=place), arguments)
    return jax.jit(function).lower(*shapes).compile()
