"""Checks that personal models belong to a population, by the tables in which their program looks up a client."""

from typing import Any

from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._jax import bodies, operations, passes, unread
from jfed._jax.operations import Kind

# With views, the operations of indexing, after which an id is still an id. Others make groups, as `id % 3` does.
_STILL_ID = {"add", "concatenate", "select_n"}


def check_clients(where: str, personal: ClosedJaxpr, clients: int) -> None:
    """Raises a `ValueError` if `personal`, `(params, id) -> model`, has a table of another number of clients."""
    lookups = _Lookups()
    with unread.reading(
        "So jfed cannot check that the personal models belong to these clients. Check yourself that training and "
        "evaluation use the same clients in the same order"
    ):
        passes.propagate(personal, [False] * (len(personal.in_avals) - 1) + [True], lookups)
    if other := lookups.rows - {clients}:
        raise ValueError(
            f"{where}(population of {clients} clients, personal models of {min(other)}): evaluation needs the same "
            "clients as training, in the same order, those without examples too. Align the training and test "
            "populations with data.align."
        )


class _Lookups(passes.Analysis[bool]):
    """Tells whether an array is the client's id. The results of an unknown operation, and entries of a table, are not.

    Attributes:
      rows: the lengths of the tables that are indexed by the id.
    """

    keep = (bodies.PlainForm,)

    def __init__(self) -> None:
        self.rows: set[int] = set()

    def constant(self, array: Any) -> bool:
        return False

    def join(self, first: bool, second: bool) -> bool:
        return first and second

    def decided_by(self, value: bool, predicate: bool) -> bool:
        return value

    def operation(self, eqn: JaxprEqn, operands: list[bool]) -> list[bool]:
        name = eqn.primitive.name
        if name in ("gather", "dynamic_slice") and any(operands[1:2]):
            by_row = name != "gather" or eqn.params["dimension_numbers"].start_index_map[:1] == (0,)
            if by_row and eqn.params["slice_sizes"][0] == 1:
                self.rows.add(operations.of(eqn).shapes[0][0])
        is_indexing = name in _STILL_ID or bool(operations.kind(eqn) & Kind.VIEW)
        is_id = all(operands[1:]) if name == "select_n" else any(operands)
        return [is_indexing and is_id] * len(eqn.outvars)
