"""The operations that hold programs: which of their operands each body gets, and how often it runs.

No other module knows the names and parameters that JAX gives them. A reader matches on the record of an operation:

>>> (eqn,) = jax.make_jaxpr(lambda x: jax.lax.scan(lambda total, row: (total + row, None), 0.0, x))(np.ones(3)).eqns
>>> match of(eqn):
...     case Scan() as loop:
...         print(loop.length, loop.parts(["total", "rows"]))
3 ([], ['total'], ['rows'])
"""

import dataclasses
import functools
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar

import jax
import numpy as np
from jax.extend.core import ClosedJaxpr, Jaxpr, JaxprEqn, Primitive
from jax.extend.core import primitives as primitives_of_jax

from jfed._jax import compatibility, operations

ONLY_A_RULE = "jfed_derivative"
"""The name of a `CustomJvp` of `jfed._base._tangents`, which returns its values as they are and has only a rule."""

_PROGRAMS, _SEQUENCES = (ClosedJaxpr, Jaxpr), (tuple, list)


@dataclasses.dataclass(frozen=True, eq=False)
class Holder:
    """An operation that holds programs."""

    construct: ClassVar[str]  # what a user has written, for messages
    params: Mapping[str, Any]
    operands: int  # their number

    @property
    def bodies(self) -> tuple[ClosedJaxpr, ...]:
        """All its programs."""
        return tuple(_closed(self.params[name]) for name in self._names())

    def parameters_with(self, bodies: Sequence[ClosedJaxpr]) -> dict[str, Any]:
        """Its parameters with other `bodies` of the same types."""
        pairs = zip(self._names(), bodies, strict=True)
        changed = {name: body if isinstance(self.params[name], ClosedJaxpr) else body.jaxpr for name, body in pairs}
        return {**self.params, **changed}

    def _names(self) -> list[str]:
        return [name for name, value in self.params.items() if isinstance(value, _PROGRAMS)]


class Once(Holder):
    """Runs one body once, on its own operands, and returns the results of that."""

    @property
    def body(self) -> ClosedJaxpr:
        """Its program."""
        return self.bodies[0]


class Call(Once):
    """A call whose derivatives and `vmap` are those of its body."""

    construct = "jax.jit"

    @property
    def name(self) -> str:
        """Of the function; "" if it has none."""
        return self.params.get("name", "")

    @property
    def result_shardings(self) -> Sequence[Any]:
        """For each result a `Sharding`, or something else if the call does not place it."""
        return self.params.get("out_shardings", ())

    @property
    def places_arrays(self) -> bool:
        """Whether it states a sharding of an operand or a result, which its body does not."""
        shardings = (*self.params.get("in_shardings", ()), *self.result_shardings)
        return any(isinstance(x, jax.sharding.Sharding) for x in shardings)


class Checkpoint(Once):
    """A call whose body the backward pass computes again."""

    construct = "jax.checkpoint"

    @property
    def needs_barrier(self) -> bool:
        """Whether it is that second computation, which a compiler must not merge with the first."""
        return self.params["differentiated"] and self._prevents_merging

    @property
    def deciding_parameters(self) -> dict[str, Any]:
        """Those that decide what is compiled; its policy only decides derivatives."""
        return {name: value for name, value in self.params.items() if name != "policy"}

    def around(self, function: Callable) -> Callable:
        """Puts the same checkpoint around another function."""
        return jax.checkpoint(function, policy=self.params["policy"], prevent_cse=self._prevents_merging)

    @property
    def _prevents_merging(self) -> bool:
        return bool(np.any(self.params["prevent_cse"]))  # which may have a flag for each operand


class CustomDerivative(Once):
    """A call whose derivative is a rule in Python, and not that of its body."""

    @property
    def name(self) -> str:
        """Of its function."""
        return self.body.jaxpr.debug_info.func_name

    @property
    def constants(self) -> int | None:
        """How many of the first operands its function closes over."""
        return self.params.get("num_consts")


class CustomJvp(CustomDerivative):
    """One with a rule for forward mode."""

    construct = "jax.custom_jvp"

    @property
    def is_only_a_rule(self) -> bool:
        """Whether it is an operation of `jfed._base._tangents`, which returns its operands."""
        return self.body.jaxpr.debug_info.func_name == ONLY_A_RULE


class CustomVjp(CustomDerivative):
    """One with a rule for reverse mode."""

    construct = "jax.custom_vjp"


class CustomRule(Once):
    """A call for which `vmap` or a compiler may take something else than its body."""

    construct = "custom_vmap or lax.composite"


class PlainForm:
    """Stands in a `keep` for jfed's own primitives, whose plain forms are otherwise opened like bodies."""


class Scan(Holder):
    """Runs its body for each row of some sequences. The results are the last carry, and then stacks of rows."""

    construct = "lax.scan"

    @property
    def body(self) -> ClosedJaxpr:
        """`(*constants, *carry, *rows) -> (*carry, *rows)`."""
        return self.bodies[0]

    @property
    def length(self) -> int:
        """The number of steps."""
        return self.params["length"]

    @property
    def is_reversed(self) -> bool:
        """Whether it begins with the last row."""
        return self.params["reverse"]

    @property
    def unroll(self) -> int:
        """The number of steps in a turn of the compiled loop; 0 for all."""
        return self.params["unroll"]

    @property
    def options(self) -> dict[str, Any]:
        """The keyword arguments for a `lax.scan` like this one."""
        return {name: self.params[name] for name in ("length", "reverse", "unroll")}

    def parameters_for(self, length: int) -> dict[str, Any]:
        """Its parameters for another number of steps."""
        return {**self.params, "length": length}

    @property
    def carry(self) -> range:
        """The places of the carry, among its operands and among the inputs of its body."""
        constants, carried = compatibility.constants_and_carry(self.params, self.operands)
        return range(constants, constants + carried)

    def parts(self, values: Sequence) -> tuple[list, list, list]:
        """Divides values, one for each operand, into the constants, the carry and the sequences."""
        carry = self.carry
        return list(values[: carry.start]), list(values[carry.start : carry.stop]), list(values[carry.stop :])


class While(Holder):
    """Runs its body for as long as its test holds. The results are the last carry."""

    construct = "lax.while_loop"

    @property
    def test(self) -> ClosedJaxpr:
        """`(*its constants, *carry) -> (bool,)`; the first of `bodies`."""
        return self.bodies[0]

    @property
    def body(self) -> ClosedJaxpr:
        """`(*its constants, *carry) -> carry`."""
        return self.bodies[1]

    @property
    def carry(self) -> range:
        """The places of the carry among the inputs of its body."""
        return range(self.params["body_nconsts"], self.operands - self.params["cond_nconsts"])

    @property
    def has_rows(self) -> bool:
        """Whether it is a loop of `vmap`, whose test has a result for each row of the carry."""
        return bool(self.test.out_avals[0].shape)

    def parts(self, values: Sequence) -> tuple[list, list, list]:
        """Divides values, one for each operand, into the constants of the test, those of the body, and the carry."""
        first = self.params["cond_nconsts"]
        second = first + self.params["body_nconsts"]
        return list(values[:first]), list(values[first:second]), list(values[second:])

    def _names(self) -> list[str]:
        return ["cond_jaxpr", "body_jaxpr"]


class Cond(Holder):
    """Runs the body that its first operand chooses, on the others."""

    construct = "lax.cond"

    @property
    def bodies(self) -> tuple[ClosedJaxpr, ...]:
        """The branches."""
        return self.params["branches"]

    @property
    def by_platform(self) -> dict[str | None, ClosedJaxpr]:
        """Of `lax.platform_dependent`, the branch of each platform and under None the default; otherwise empty."""
        pairs = zip(self.params.get("branches_platforms") or (), self.bodies, strict=False)
        return {name: branch for names, branch in pairs for name in names or [None]}

    def parameters_with(self, bodies: Sequence[ClosedJaxpr]) -> dict[str, Any]:
        """Its parameters with other branches."""
        return {**self.params, "branches": tuple(bodies)}


class ShardMap(Holder):
    """Runs its body on each device, on that device's part of the operands."""

    construct = "jax.shard_map"

    @property
    def body(self) -> ClosedJaxpr:
        """The program of a device."""
        return self.bodies[0]

    @property
    def mesh(self) -> Any:
        """A `Mesh` or an `AbstractMesh`."""
        return self.params["mesh"]

    @property
    def axes(self) -> frozenset[str]:
        """The axes of the mesh that it maps."""
        return self.params["newly_manual_axes"]

    @property
    def operand_specs(self) -> tuple:
        """The `PartitionSpec` of each operand."""
        return tuple(self.params["in_specs"])

    def around(self, function: Callable[..., list]) -> Callable[..., list]:
        """Maps another function in the same way."""
        specs: dict[str, Any] = {"in_specs": self.operand_specs, "out_specs": list(self.params["out_specs"])}
        return jax.shard_map(
            function, mesh=self.mesh, axis_names=self.axes, check_vma=self.params["check_vma"], **specs
        )


REVERSIBLE = "jfed_reversible"
"""The name of the call of `jfed._reverse`, which only decides derivatives."""

UNCHANGED = "jfed_unchanged"
"""The name of the `custom_jvp` of `programs.with_derivative_of_identity`, which only decides derivatives too."""

Kinds = tuple[type[Holder] | type[PlainForm], ...]

_HOLDERS: dict[str, type[Holder]] = {
    **dict.fromkeys(("jit", "pjit", "closed_call", "core_call", "eval_jaxpr"), Call),
    **dict.fromkeys(("checkpoint", "remat2"), Checkpoint),
    **dict.fromkeys(("custom_vjp_call", "custom_vjp_call_jaxpr"), CustomVjp),
    **dict.fromkeys(("custom_vmap_call", "composite"), CustomRule),
    "cond": Cond,
    "custom_jvp_call": CustomJvp,
    "scan": Scan,
    "shard_map": ShardMap,
    "while": While,
}


def declare_call(primitive: Primitive) -> None:
    """Declares a primitive of jfed as a `Call` of the one program among its parameters."""
    _HOLDERS[primitive.name] = Call


def of(eqn: JaxprEqn) -> Holder | None:
    """The record of an operation that holds programs; None for others, and for those that are not known here."""
    kind = _HOLDERS.get(eqn.primitive.name)
    return None if kind is None else kind(eqn.params, len(eqn.invars))


def opened(eqn: JaxprEqn, keep: Kinds = ()) -> ClosedJaxpr | None:
    """The program that computes an operation from its operands; None if it has none, or is of a kind to `keep`."""
    holder = of(eqn)
    if holder is None:
        return None if PlainForm in keep else operations.plain_form(eqn)
    return holder.body if isinstance(holder, Once) and not isinstance(holder, keep) else None


def with_bodies(eqn: JaxprEqn, bodies: Sequence[ClosedJaxpr]) -> JaxprEqn:
    """The same operation with other `bodies`."""
    holder = of(eqn)
    assert holder is not None
    return eqn.replace(params=holder.parameters_with(bodies))


def as_plain_call(eqn: JaxprEqn, body: ClosedJaxpr) -> JaxprEqn:
    """In place of an operation, the call of a program with the same operands and results."""
    return eqn.replace(primitive=primitives_of_jax.closed_call_p, params={"call_jaxpr": body})


def steps(eqn: JaxprEqn) -> int:
    """The length of a scan; 1 for other operations."""
    holder = of(eqn)
    return holder.length if isinstance(holder, Scan) else 1


def held(eqn: JaxprEqn) -> list[ClosedJaxpr | Jaxpr]:
    """The programs among the parameters of any operation, also of an unknown one, with their constants if any."""
    found = []
    for value in eqn.params.values():
        if isinstance(value, _PROGRAMS):
            found.append(value)
        elif isinstance(value, _SEQUENCES):
            found += [one for one in value if isinstance(one, _PROGRAMS)]
    return found


def inner(eqn: JaxprEqn) -> list[Jaxpr]:
    """The jaxprs of `held`."""
    if not eqn.params:  # as most have none, and several checks go through each round
        return []
    return [getattr(one, "jaxpr", one) for one in held(eqn)]


def equations(jaxpr: Jaxpr) -> list[JaxprEqn]:
    """All operations of a jaxpr at any depth, each before those of its bodies."""
    found = []
    for eqn in jaxpr.eqns:
        found.append(eqn)
        for body in inner(eqn):
            found += equations(body)
    return found


def once_for_each[Fact](function: Callable[[Jaxpr], Fact]) -> Callable[[Jaxpr], Fact]:
    """Keeps a function's result for as long as its jaxpr lives. The result must hold no part of the jaxpr."""
    known = weakref.WeakKeyDictionary[Jaxpr, Fact]()

    @functools.wraps(function)
    def once(jaxpr: Jaxpr) -> Fact:
        if jaxpr not in known:
            known[jaxpr] = function(jaxpr)
        return known[jaxpr]

    return once


@once_for_each
def primitives(jaxpr: Jaxpr) -> frozenset[str]:
    """The names of all operations in a jaxpr, at any depth."""
    within = (primitives(body) for eqn in jaxpr.eqns for body in inner(eqn))
    return frozenset(eqn.primitive.name for eqn in jaxpr.eqns).union(*within)


@once_for_each
def size(jaxpr: Jaxpr) -> int:
    """The number of operations in a jaxpr, at any depth."""
    return len(jaxpr.eqns) + sum(size(body) for eqn in jaxpr.eqns for body in inner(eqn))


def find(jaxpr: Jaxpr, kind: type[Holder]) -> list[Any]:
    """The records of all operations of one kind in a jaxpr, at any depth."""
    return [holder for holder in map(of, equations(jaxpr)) if isinstance(holder, kind)]


def _closed(body: ClosedJaxpr | Jaxpr) -> ClosedJaxpr:
    return body if isinstance(body, ClosedJaxpr) else ClosedJaxpr(body, ())
