# Written by `python tests/stubs.py`; do not edit.
from collections.abc import Callable
from jfed.core import Algorithm
from jfed.parallel.replicated.data import batches as batches
from jfed.parallel.replicated.data import data_parallel as data_parallel
from jfed.parallel.replicated.diloco import local_sgd as local_sgd
from jfed.parallel.replicated.overlapped import eager_diloco as eager_diloco
from jfed.parallel.replicated.overlapped import streaming_diloco as streaming_diloco
from jfed.parallel.replicated.pairs import gossip_diloco as gossip_diloco
from jfed.parallel.replicated.pairs import partners as partners
from jfed.parallel.replicated.zero import zero1 as zero1
from jfed.parallel.replicated.zero import zero2 as zero2
from typing import Any
import optax

__all__ = [
    "batches", "data_parallel", "eager_diloco", "gossip_diloco", "local_sgd", "muloco", "partners", "sparseloco",
    "streaming_diloco", "zero1", "zero2",
]

def muloco(
    loss: Callable, *, learning_rate: optax.ScalarOrSchedule, weight_decay: float = 0.0,
    is_hidden: Callable[[str], bool] = ..., outer: Any = ..., workers: Any = ..., steps: Any = ...,
    all_reduce: Any = ..., uplink: Any = ..., completed: Any = ...,
) -> Algorithm: ...

def sparseloco(
    loss: Callable, *, fraction: float = 0.03125, decay: float = 0.95, outer_rate: float = 1.0, inner: Any = ...,
    workers: Any = ..., steps: Any = ..., all_reduce: Any = ..., completed: Any = ...,
) -> Algorithm: ...
