"""Traces a function with the labels of its layers, finds their names, and computes it with their values."""

import collections
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn

from jfed import _cpu
from jfed._base import _tracing
from jfed._jax import bodies, operations, programs
from jfed.core import Tree
from jfed.models._inner import labels
from jfed.models._inner.labels import Parameter

Changes = Mapping[tuple[str, str, int], jax.Array]
"""Arrays to add to the inputs and outputs of layers, by name, side and leaf."""


class Place(NamedTuple):
    """A labelled array of a program."""

    number: int  # among the labels that `Program.computed` meets
    tag: labels.Value
    aval: Any


class _Scope(NamedTuple):
    """A layer or module that has begun and not ended."""

    names_all: bool
    root: Parameter | None = None  # with the path of its parameters, if that is known


class Program:
    """The traced program of `function(params)`, and where its layers are.

    Attributes:
      params: those that it is computed with.
      places: for each layer, in the order of their first calls, the arrays of the input and output of its last call;
        under "NAME#0" those of its first call, and so on.
      calls: how often it calls each layer.
      refused: the reasons why some layers cannot be read.
      statistics: the numbers of the labels of old and of new running statistics.
    """

    def __init__(self, function: Callable[[Tree], Tree], params: Tree):
        with _tracing.changed(labels_layers=True):
            self._closed, shapes = jax.make_jaxpr(lambda: function(labels.as_whole(params)), return_shape=True)()
        self.params, self._structure = params, jax.tree.structure(shapes)
        self.places: dict[str, dict[str, dict[int, Place]]] = {}
        self.calls: collections.Counter[str] = collections.Counter()
        self.refused: dict[str, str] = {}
        self.statistics: tuple[list[int], list[int]] = [], []
        self._scopes: list[_Scope] = []
        self._models: dict[str, object] = {}
        self._count = 0
        self._follow(self._closed.jaxpr, (), is_open=True)

    def computed(self, changes: Changes) -> tuple[Tree, list[jax.Array]]:
        """Returns the function's result and the arrays at all labels, by their numbers."""
        added: dict[int, jax.Array] = {}
        for (name, side, index), x in changes.items():
            number = self.places[name][side][index].number
            added[number] = added[number] + x if number in added else x  # a last call has two names
        values: list[jax.Array] = []
        return jax.tree.unflatten(self._structure, _computed(self._closed, (), added, values)), values

    def _follow(self, jaxpr: Jaxpr, operands: Sequence, *, is_open: bool) -> list[Parameter | None]:
        """Visits the labels in order; returns for each result the parameter that it is, if any."""

        def rule(eqn: JaxprEqn, operands: list[Parameter | None]) -> list[Parameter | None]:
            if eqn.primitive is labels.LABEL:
                self._visit(eqn, operands[0], is_open=is_open)
                return [eqn.params["tag"]] if isinstance(eqn.params["tag"], Parameter) else operands
            if _is_call(eqn):
                return self._follow(bodies.inner(eqn)[0], operands, is_open=is_open)
            for body in bodies.inner(eqn):
                self._follow(body, (), is_open=False)
            known = set(operands) - {None}
            is_kept = len(known) == 1 and operations.is_elementwise(eqn)  # a cast or a mask keeps its name
            return [known.pop() if is_kept else None] * len(eqn.outvars)

        unknown = [None] * (len(jaxpr.constvars) + len(jaxpr.invars) - len(operands))
        return programs.evaluate(jaxpr, [*unknown, *operands], rule, lambda literal: None)

    def _visit(self, eqn: JaxprEqn, parameter: Parameter | None, *, is_open: bool) -> None:
        tag, number = eqn.params["tag"], self._count
        self._count += is_open
        if isinstance(tag, labels.Begin):
            self._scopes.append(_Scope(tag.names_all))
        elif isinstance(tag, labels.End):
            self._scopes.pop()
        elif isinstance(tag, labels.Own) and parameter and self._scopes[-1].root is None:
            if f"/{parameter.path}".endswith(f"/{tag.path}"):
                root = Parameter(parameter.path.removesuffix(tag.path), parameter.model)
                self._scopes[-1] = self._scopes[-1]._replace(root=root)
        elif isinstance(tag, labels.Statistic) and is_open:
            self.statistics[tag.is_new].append(number)
        elif isinstance(tag, labels.Value) and self._scopes:
            self._add(Place(number, tag, eqn.invars[0].aval), is_open=is_open)

    def _add(self, place: Place, *, is_open: bool) -> None:
        *outer, scope = self._scopes
        if scope.root is None or any(one.names_all for one in outer):
            return
        tag = place.tag
        name = f"{scope.root.path}{tag.layer}".strip("/").replace(".", "/")
        if not is_open or tag.is_transformed:
            self.refused[name] = (
                "this layer runs inside a scan, cond, vmap or derivative, where jfed cannot read its values. Read an "
                "enclosing layer instead"
            )
        if self._models.setdefault(name, scope.root.model) is not scope.root.model:
            self.refused[name] = (
                "this model combines several models that each have a layer of this name. Call .layers on the inner "
                "model that you mean"
            )
        side = self.places.setdefault(name, {"input": {}, "output": {}})[tag.side]
        if side and tag.index <= max(side):  # a further call
            side.clear()
        self.calls[name] += tag.side == "output" and not side
        side[tag.index] = place
        call = self.calls[name] - (tag.side == "output")
        self.places.setdefault(f"{name}#{call}", {"input": {}, "output": {}})[tag.side][tag.index] = place


def with_losses(program: ClosedJaxpr, losses: list[jax.Array]) -> list[jax.Array]:
    """Evaluates a program, and appends its auxiliary losses to `losses`; the labels of layers stay."""
    _check_losses(program.jaxpr, is_open=True)
    return _computed(program, (), {}, losses, labels.Loss)


def _check_losses(jaxpr: Jaxpr, *, is_open: bool) -> None:
    for eqn in jaxpr.eqns:
        if _is_label(eqn, labels.Loss) and (not is_open or eqn.params["tag"].is_transformed):
            raise ValueError(
                "A model that sows an auxiliary loss is applied inside a scan, cond, vmap or derivative, where jfed "
                "cannot collect that loss. Call models.with_auxiliary_loss(model.apply) at that place instead, and add "
                "the loss that it returns to your own."
            )
        for body in bodies.inner(eqn):
            _check_losses(body, is_open=is_open and _is_call(eqn))


def _is_label(eqn: JaxprEqn, kind: type) -> bool:
    return eqn.primitive is labels.LABEL and isinstance(eqn.params["tag"], kind)


def _is_call(eqn: JaxprEqn) -> bool:
    """Whether values can leave the body of an operation; a custom derivative would not know them."""
    return isinstance(bodies.of(eqn), bodies.Call | bodies.Checkpoint)


def _computed(
    body: Any, operands: Sequence, added: Mapping[int, jax.Array], values: list[jax.Array], kind: type = object
) -> list:
    """Evaluates a program without its labels of a kind, and appends their arrays to `values`."""

    def rule(eqn: JaxprEqn, operands: list) -> list:
        if _is_label(eqn, kind):
            number, (x,) = len(values), operands
            values.append(x + added[number] if number in added else x)
            return values[-1:]
        if not _is_call(eqn) or labels.LABEL.name not in bodies.primitives(bodies.inner(eqn)[0]):
            return programs.bound(eqn, operands)

        def opened() -> tuple[list, list]:
            inside = list(values)
            return _computed(bodies.held(eqn)[0], operands, added, inside, kind), inside[len(values) :]

        results, new = _like(eqn)(opened)()
        values.extend(new)
        return results

    return programs.evaluate(getattr(body, "jaxpr", body), [*getattr(body, "consts", ()), *operands], rule)


def _like(eqn: JaxprEqn) -> Callable[[Callable], Callable]:
    """The transformation that has made a call, if it saves memory or time."""
    if isinstance(checkpoint := bodies.of(eqn), bodies.Checkpoint):
        return checkpoint.around
    if _cpu.is_marked(eqn):
        return _cpu.with_kernels if eqn.params["kernels"] else _cpu.without_slow_ways
    return lambda function: function
