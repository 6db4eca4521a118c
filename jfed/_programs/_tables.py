"""Checks that personal models belong to a population, by the tables in which their program looks up a client."""

from typing import Any

from jax.extend.core import ClosedJaxpr, Jaxpr, Literal

from jfed._programs import _jaxpr

# Operations of indexing, after which an id is still an id. Other operations make groups of clients, as `id % 3` does.
_STILL_ID = {"add", "broadcast_in_dim", "concatenate", "convert_element_type", "reshape", "select_n", "squeeze"}


def check_clients(where: str, personal: ClosedJaxpr, clients: int) -> None:
    """Raises a `ValueError` if `personal`, `(params, id) -> model`, has a table of another number of clients."""
    rows: set[int] = set()
    with _jaxpr.reading("Make sure yourself that the personal models are those of these clients"):
        rows, _ = _looked_up(personal.jaxpr, [False] * (len(personal.jaxpr.invars) - 1) + [True])
    if other := rows - {clients}:
        raise ValueError(
            f"{where}(population of {clients} clients, personal models of {min(other)}): they must be the same "
            "clients in the same order, those without examples too; align the parts with data.align."
        )


def _looked_up(jaxpr: Jaxpr, given: list[bool]) -> tuple[set[int], list[bool]]:
    """Finds the lengths of the tables that are indexed by the client's id, and which results are still ids.

    `given` tells whether each argument is an id. Entries of a table are not ids.
    """
    ids = {v for v, is_id in zip(jaxpr.invars, given, strict=True) if is_id}
    rows: set[int] = set()

    def is_id(v: Any) -> bool:
        return not isinstance(v, Literal) and v in ids

    for eqn in jaxpr.eqns:
        if not any(map(is_id, eqn.invars)):
            continue
        if eqn.primitive.name in ("gather", "dynamic_slice"):
            table, *index = eqn.invars
            shape: tuple[int, ...] = getattr(table.aval, "shape", ())
            by_row = eqn.primitive.name != "gather" or eqn.params["dimension_numbers"].start_index_map[:1] == (0,)
            if by_row and is_id(index[0]) and eqn.params["slice_sizes"][0] == 1:
                rows.add(shape[0])
            continue
        inner = eqn.params.get("jaxpr", eqn.params.get("call_jaxpr"))
        inner = getattr(inner, "jaxpr", inner)
        if isinstance(inner, Jaxpr) and len(inner.invars) == len(eqn.invars) and len(inner.outvars) == len(eqn.outvars):
            found, out = _looked_up(inner, list(map(is_id, eqn.invars)))
            rows |= found
            ids |= {v for v, still in zip(eqn.outvars, out, strict=True) if still}
        elif eqn.primitive.name in _STILL_ID:
            chosen = eqn.invars[1:] if eqn.primitive.name == "select_n" else ()
            if all(map(is_id, chosen)):
                ids |= set(eqn.outvars)
    return rows, list(map(is_id, jaxpr.outvars))
