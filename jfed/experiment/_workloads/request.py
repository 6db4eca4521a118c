"""All that a workload is made from."""

from collections.abc import Callable, Hashable, Sequence
from typing import Any, NamedTuple

from jfed.experiment._by_name import Values
from jfed.experiment._workloads.data.record import Data
from jfed.experiment.protocols import Protocol


class Memo:
    """Keeps what is costly to make, such as a partition or a converted model, for one call of `compare`."""

    def __init__(self) -> None:
        self._results: dict[Hashable, tuple[Any, Any]] = {}

    def once[Result](self, inputs: Sequence[Any], make: Callable[[], Result]) -> Result:
        """The result of `make` for these inputs; numbers, words and their containers count by value."""
        key = _key(inputs)
        if key not in self._results:
            self._results[key] = inputs, make()  # the inputs stay alive, so that their ids stay theirs
        return self._results[key][1]


class Request(NamedTuple):
    """The options of one cell that decide its workload, and what all cells of a call share."""

    options: Values  # from the user, the protocol or the data
    usual: Values  # of the method, where these have none
    named_metrics: Any  # the option `metrics` if it names some, and is then not among the options
    protocol: Protocol | None
    symmetric_pixels: bool  # whether `standardise` scales to [-1, 1]
    data: Data
    metric: Any  # the argument of `compare`
    validates: bool  # whether validation data choose the round
    memo: Memo
    tunes_on_given: bool = False  # whether hyperparameters are tuned on examples that are given as `validation`
    is_split: bool = False  # whether no method of the call needs the whole model on a device
    is_dry: bool = False  # whether nothing is run

    @property
    def values(self) -> Values:
        """The options with the method's usual values."""
        return self.usual | self.options


def _key(value: Any) -> Hashable:
    if type(value) in (list, tuple):
        return tuple(map(_key, value))
    if type(value) is dict:
        return "dict", *sorted(((str(name), _key(x)) for name, x in value.items()), key=lambda item: item[0])
    return repr(value) if value is None or isinstance(value, str | int | float) else id(value)
