"""Lets a pass write its result over an operand that nothing reads later, which spares it a third of its memory traffic.

XLA keeps the result right in any case: it copies the operand first, unless all its other readers are sure to have run.
"""

from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from jax.extend.core import JaxprEqn, Literal

from jfed._cpu._rewriting import jobs


def overwriting(eqns: Sequence[JaxprEqn], results: Sequence[Any], carried: Sequence[Any]) -> list[JaxprEqn]:
    """Chooses the operands that operations overwrite.

    Args:
      eqns: the operations of a program.
      results: its results.
      carried: if it is the body of a loop, the inputs whose places the first results take in the next step.

    Returns:
      The operations with their choices.
    """
    kept = {v for v in results if not isinstance(v, Literal)}
    successor = {v: result for v, result in zip(carried, results, strict=False) if not isinstance(result, Literal)}
    writer = {v: place for place, eqn in enumerate(eqns) for v in eqn.outvars}
    readers: dict[Any, int] = defaultdict(int)  # sets of operations are the bits of integers
    before: list[int] = []  # for each operation itself, and all that it depends on
    for place, eqn in enumerate(eqns):
        before.append(1 << place)
        for v in (v for v in eqn.invars if not isinstance(v, Literal)):
            readers[v] |= 1 << place
            before[place] |= before[writer[v]] if v in writer else 0
            if eqn.primitive is jobs.reshape:  # its result is the same memory
                kept.add(v)

    def chosen(place: int, eqn: JaxprEqn) -> JaxprEqn:
        pairs: dict[int, int] = {}
        for i, j in sorted(eqn.params["may_overwrite"], key=lambda pair: not is_carried(eqn, *pair)):
            v = eqn.invars[i]
            if isinstance(v, Literal) or v in kept or i in pairs or j in pairs.values():
                continue
            is_own = v in writer and jobs.is_job(eqns[writer[v]]) and eqn.outvars[j] not in successor.values()
            if (is_own or is_carried(eqn, i, j)) and not readers[v] & ~before[place]:
                pairs[i] = j
        return eqn.replace(params=eqn.params | {"overwrites": tuple(pairs.items())})

    def is_carried(eqn: JaxprEqn, i: int, j: int) -> bool:
        return not isinstance(eqn.invars[i], Literal) and successor.get(eqn.invars[i]) is eqn.outvars[j]

    return [chosen(place, eqn) if jobs.is_job(eqn) else eqn for place, eqn in enumerate(eqns)]
