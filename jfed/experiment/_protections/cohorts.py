"""Follows the sampler's cohort through a wrapper, to the rounds of jfed in which its clients train.

Each slot must keep its client and that client's rows, and each example must stay apart from all others. A wrapper may
leave clients out, and change their steps and weights. Unless it is public who takes part, it must decide that for each
client alone.

Notation: C slots of a cohort, E examples.
"""

import enum
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed._jax import operations, passes
from jfed._programs import _dependence
from jfed._programs._rows import Examples, Rows, Unknown
from jfed._training import _declaration, _influence
from jfed._training._summands import protection_of
from jfed.core import Algorithm, Population, Sampler, Tree

_OF_SLOTS = "ids", "start", "size", "steps", "weight"
_ZERO, _OTHER = frozenset({"zero"}), frozenset({"other"})


def fault(algorithm: Algorithm, sampler: Sampler, population: Population, params: Tree) -> str:
    """Checks what a wrapper does to the cohort before the method within it trains.

    Args:
      algorithm: the wrapper, whose round can be traced.
      sampler: that of its run.
      population: the clients.
      params: the shapes of the model.

    Returns:
      Why no epsilon holds, and after a full stop the fix; "" if the cohort arrives as the accounting assumes.
    """
    key, declaration = jax.random.key(0), _declaration.of(algorithm)
    with _influence.following_cohorts():
        state, cohort = jax.eval_shape(algorithm.init, params), jax.eval_shape(sampler, population, key, jnp.int32(0))
        program, (_, metrics) = jax.make_jaxpr(algorithm.round, return_shape=True)(state, cohort, key)
    names = ["state"] * len(jax.tree.leaves(state))
    names += [path[0].name for path, _ in jax.tree.leaves_with_path(cohort)] + ["key"]

    sources = _arrived(program, [frozenset({name}) for name in names], _Sources())
    allowed = {"ids": {"ids"}, "start": {"start"}, "size": {"size", *_ZERO}}
    if any(name in allowed and not found <= allowed[name] for name, found in sources):
        return (
            "its round replaces or reorders the sampled clients, for which the noise is calibrated. Give the inner "
            "method's round the `ids`, `start` and `size` of the cohort that yours gets"
        )
    changed = {name for name, found in sources if not found <= {name, *_ZERO}}

    rows = max((len(x) for x in jax.tree.leaves(cohort.examples) if x.ndim), default=1)
    by_examples = _arrived(program, _with_rows(names, ["examples"]), _Apart(rows))
    if any(found not in (None, _Place.VARIES) for name, found in by_examples if name in _OF_SLOTS):
        return (
            "its round reads the examples without noise to decide the clients' steps or weights. Compute these from "
            "the cohort's other fields"
        )
    if any(found not in (None, _Place.VARIES, Rows(0)) for name, found in by_examples if name == "examples"):
        return (
            "its round computes examples from other examples, so that clipping does not bound the influence of one. "
            "Change each example by itself, in the loss or the model"
        )

    work, is_counted = declaration.parts.work, isinstance(metrics, Mapping) and "private_steps" in metrics
    if work is not None and work.by_example and "steps" in changed and not is_counted:
        return (
            "its round changes the clients' steps of DP-SGD, and drops the metric that counts them. Return the metrics "
            "of the inner method's round"
        )

    if not _influence.has_noise(declaration) or protection_of(declaration.parts.summed_as).public_participation:
        return ""
    by_slots = _arrived(program, _with_rows(names, _OF_SLOTS), _Slots(len(cohort.ids)))
    if any(found not in (None, Rows(0)) for name, found in by_slots if name in _OF_SLOTS):
        return (
            "its round lets the other sampled clients decide whether or how much a client counts. Decide that for each "
            "client alone, or use a budget without Poisson sampling, such as privacy=central:8,sampling=false"
        )
    return ""


class _Watching[Value](passes.Analysis[Value]):
    """Notes the values of the cohort's fields wherever a round of jfed begins; a subclass has the `rule`."""

    def __init__(self) -> None:
        self.arrived: list[tuple[str, Value]] = []

    def operation(self, eqn: JaxprEqn, operands: list[Value]) -> list[Value]:
        if (name := _influence.field_of_cohort(_dependence.label(eqn))) is None:
            return self.rule(eqn, operands)
        self.arrived.append((name, operands[0]))
        return operands

    def rule(self, eqn: JaxprEqn, operands: list[Value]) -> list[Value]:
        """The values of the results of any other operation."""
        raise NotImplementedError


def _arrived[Value](program: ClosedJaxpr, inputs: list[Value], analysis: _Watching[Value]) -> list[tuple[str, Value]]:
    passes.propagate(program, inputs, analysis)
    return analysis.arrived


class _Sources(_Watching[frozenset[str]]):
    """The inputs of which each entry of an array is the entry at the same place, unless it is "zero" or "other"."""

    def constant(self, array: Any) -> frozenset[str]:
        return _ZERO if _is_uniform(array) and not np.any(array) else _OTHER

    def join(self, first: frozenset[str], second: frozenset[str]) -> frozenset[str]:
        return first | second

    def decided_by(self, value: frozenset[str], predicate: frozenset[str]) -> frozenset[str]:
        return value

    def row_of(self, sequence: frozenset[str]) -> frozenset[str]:
        return _OTHER

    def stack_of(self, row: frozenset[str]) -> frozenset[str]:
        return _OTHER

    def rule(self, eqn: JaxprEqn, operands: list[frozenset[str]]) -> list[frozenset[str]]:
        name = eqn.primitive.name
        if name == "select_n":
            return [frozenset().union(*operands[1:])]
        if name == "optimization_barrier":
            return operands
        is_copy = name in ("convert_element_type", "copy", "name", "stop_gradient")
        if is_copy or operations.kind(eqn) & operations.Kind.PLACEMENT:
            return operands[:1]
        return [_ZERO if name == "broadcast_in_dim" and operands == [_ZERO] else _OTHER] * len(eqn.outvars)


class _Place(enum.Enum):
    """What an array is that is not made of separate rows."""

    VARIES = enum.auto()  # it reads no row, but its entries differ by their place
    MIXED = enum.auto()


type _Value = Rows | _Place | None


class _Apart(_Watching[_Value]):
    """Follows rows as `_rows` does, and goes on where they may have met."""

    def __init__(self, size: int):
        super().__init__()
        self._rows = Examples(size)

    def constant(self, array: Any) -> _Value:
        return None if _is_uniform(array) else _Place.VARIES

    def join(self, first: _Value, second: _Value) -> _Value:
        if first is None or second is None or first == second:
            return first or second
        if _Place.VARIES in (first, second):
            return second if first is _Place.VARIES else first
        return _Place.MIXED

    def row_of(self, sequence: _Value) -> _Value:
        return _Place.MIXED if isinstance(sequence, Rows) else sequence

    def stack_of(self, row: _Value) -> _Value:
        return self.row_of(row)

    def rule(self, eqn: JaxprEqn, operands: list[_Value]) -> list[_Value]:
        name, count = eqn.primitive.name, len(eqn.outvars)
        rows = [x if isinstance(x, Rows) else None for x in operands]
        if _Place.MIXED in operands:
            return [_Place.MIXED] * count
        if not any(rows):
            varies = name == "iota" or any(operands)
            return [_Place.VARIES if varies and _shape(result) else None for result in eqn.outvars]
        if name.startswith("random_") and set(filter(None, rows)) == {Rows(0)}:  # each row has a key of its own
            return [Rows(0)] * count
        try:
            return list(self._rows.operation(eqn, rows))
        except Unknown:
            return [_Place.MIXED] * count


class _Slots(_Apart):
    """The same for the slots of a cohort, where the other clients decide a client's place."""

    def rule(self, eqn: JaxprEqn, operands: list[_Value]) -> list[_Value]:
        is_by_place = _Place.VARIES in operands and any(isinstance(x, Rows) for x in operands)
        if is_by_place and operations.kind(eqn) & operations.Kind.ELEMENTWISE:
            return [_Place.MIXED]
        return super().rule(eqn, operands)


def _with_rows(names: list[str], chosen: Sequence[str]) -> list[_Value]:
    return [Rows(0) if name in chosen else None for name in names]


def _is_uniform(array: Any) -> bool:
    """Whether a constant is known to have one number in all places."""
    if isinstance(array, jax.core.Tracer) or jnp.issubdtype(jax.typeof(array).dtype, jax.dtypes.extended):
        return False
    numbers = np.asarray(array).ravel()
    return bool(np.all(numbers == numbers[:1]))


def _shape(variable: Any) -> tuple[int, ...]:
    return getattr(variable.aval, "shape", ())
