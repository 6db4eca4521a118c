"""What a wrapper of methods is: the options that it reads, and what it changes in a cell."""

from collections.abc import Callable, Set
from typing import TYPE_CHECKING, Any, NamedTuple

from jfed.core import Algorithm, Sampler
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.evaluation import Evaluation

if TYPE_CHECKING:
    from jfed.experiment.cell import Cell


def _unchanged(part: Any, values: Values) -> Any:
    return part


class Changes(NamedTuple):
    """What one wrapper changes in one cell; by default nothing.

    Each function gets a part, and the values from which that part was made, after the changes of all wrappers.

    Attributes:
      for_method: the values that it adds or replaces among the arguments of the method.
      for_others: the same for the sampler and the evaluation. The evaluation always gets the unchanged work.
      algorithm: wraps the algorithm, and passes its declaration on.
      sampler: wraps or replaces the sampler.
      evaluation: wraps the evaluation.
    """

    for_method: Values = {}
    for_others: Values = {}
    algorithm: Callable[[Algorithm, Values], Algorithm] = _unchanged
    sampler: Callable[[Sampler, Values], Sampler] = _unchanged
    evaluation: Callable[[Evaluation, Values], Evaluation] = _unchanged


class Wrapper(NamedTuple):
    """Something that a comparison can put around any method.

    Attributes:
      changes: `(cell, values) -> Changes`, where `values` are the method's arguments after the earlier wrappers.
      reads: the names of its options that a cell has. `compare` accepts these, and they identify the cell's runs.
      is_tunable: whether `tune` and `grid` may have lists of these options.
    """

    changes: Callable[["Cell", Values], Changes]
    reads: Callable[["Cell"], Set[str]] = lambda cell: frozenset()
    is_tunable: bool = False
