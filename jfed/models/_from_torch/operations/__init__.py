"""PyTorch's operations as JAX functions. PyTorch decomposes most others into these."""

from jfed.models._from_torch.operations import (  # noqa: F401  (each adds its rows)
    draws,
    elementwise,
    experts,
    indexing,
    norms,
    reductions,
    sequences,
    shapes,
    windows,
)
from jfed.models._from_torch.operations.table import TABLE, Call, Operation, Unsupported

__all__ = ["TABLE", "Call", "Operation", "Unsupported"]
