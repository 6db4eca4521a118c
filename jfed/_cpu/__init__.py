"""The back end for CPUs. Accelerators compile every program as it is, and need none of it.

_rewriting/   rewrites a marked program when it is compiled, as jobs for the kernels or as XLA's faster operations
_kernels/     the kernels in C, and what builds and calls them
_cores/       runs the parts of a program side by side on the cores of one device
winograd      Winograd's convolution in plain JAX
"""

from jfed._cpu._rewriting.call import is_marking, marked, with_kernels, without_slow_ways
from jfed._cpu._rewriting.lowering import is_marked

__all__ = ["is_marked", "is_marking", "marked", "with_kernels", "without_slow_ways"]
