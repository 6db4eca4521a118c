"""Names the operations of any model after its layers, which it finds by following the parameters through the trace."""

import functools
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn, jaxpr_as_fun

from jfed._jax import bodies, passes, programs
from jfed.core import Tree

_SCOPE = "jfed_layer_"


class _Origin(NamedTuple):
    """Where a value comes from."""

    layer: str | None  # None before the first layer
    is_parameter: bool  # whether it is computed from parameters alone


class Layers:
    """The layers of the functions that `scoped` has wrapped, in the order in which traces have met them."""

    def __init__(self) -> None:
        self.names: list[str] = []

    def scoped(self, function: Callable) -> Callable:
        """Wraps `function(params, ...)`, so that each operation runs under the `jax.named_scope` of its layer."""

        @functools.wraps(function)
        def scoped_fn(params: Tree, *args: Any, **kwargs: Any) -> Tree:
            leaves = jax.tree.leaves_with_path(params)
            origins = {id(leaf): _Origin(_layer_at(path), True) for path, leaf in leaves}

            def run(program: ClosedJaxpr) -> list:
                constants = [origins.get(id(x), _Origin(None, False)) for x in program.consts]
                return jaxpr_as_fun(self._named(program, constants)[0])()

            return programs.computed_by(run, functools.partial(function, params, *args, **kwargs))

        return scoped_fn

    def of(self, op_name: str) -> str | None:
        """The layer of a compiled instruction, by the innermost scope in its `op_name`."""
        numbers = re.findall(rf"{_SCOPE}(\d+)", op_name)
        return self.names[int(numbers[-1])] if numbers else None

    def _named(self, body: ClosedJaxpr, given: Sequence[_Origin | None]) -> tuple[ClosedJaxpr, list]:
        """Returns a jaxpr with scopes, and the origins of its results; `given` has those of its last inputs."""
        jaxpr, eqns = body.jaxpr, []

        def rule(eqn: JaxprEqn, operands: list[_Origin | None]) -> list:
            known = [x for x in operands if x is not None]
            reads_parameter = any(x.is_parameter for x in known)
            if reads_parameter and isinstance(bodies.of(eqn), passes.TRANSPARENT):
                eqn, results = self._within(eqn, operands)
            else:
                origin = _Origin(self._layer(known), all(x.is_parameter for x in known))
                eqn, results = self._under(eqn, origin.layer), [origin if known else None] * len(eqn.outvars)
            eqns.append(eqn)
            return results

        count = len(jaxpr.constvars) + len(jaxpr.invars)
        inputs = [*[None] * count, *given][len(given) :]
        results = programs.evaluate(jaxpr, inputs, rule, lambda atom: None)
        return ClosedJaxpr(jaxpr.replace(eqns=eqns), body.consts), results

    def _within(self, eqn: JaxprEqn, operands: list[_Origin | None]) -> tuple[JaxprEqn, list]:
        """Names the operations in a call, a loop or branches, whose inputs are the last of the operands."""
        holder: Any = bodies.of(eqn)
        if isinstance(holder, bodies.While):
            body, results = self._named(holder.body, operands)
            return bodies.with_bodies(eqn, [holder.test, body]), results
        named, of_each = zip(*(self._named(body, operands) for body in holder.bodies), strict=True)
        return bodies.with_bodies(eqn, named), of_each[0]

    def _layer(self, operands: list[_Origin]) -> str | None:
        """The layer of the parameter that an operation reads, or else the latest one that its operands come from."""
        read = [x for x in operands if x.is_parameter] or operands
        layers = [x.layer for x in read if x.layer is not None]
        self.names += [name for name in dict.fromkeys(layers) if name not in self.names]
        return max(layers, key=self.names.index, default=None)

    def _under(self, eqn: JaxprEqn, layer: str | None) -> JaxprEqn:
        if layer is None:
            return eqn
        names = eqn.source_info.name_stack.extend(f"{_SCOPE}{self.names.index(layer)}")
        return eqn.replace(source_info=eqn.source_info.replace(name_stack=names))


def _layer_at(path: tuple) -> str:
    """The path of a parameter without its last key; a parameter at the top is a layer by itself."""
    path = tuple(key for key in path if key != jax.tree_util.GetAttrKey("value"))  # as of `statistics.Running`
    whole = jax.tree_util.keystr(path, simple=True, separator="/")
    return whole.rpartition("/")[0] or whole or "params"
