"""Compares the frozen models of a server and a node, which never travel.

Other hardware draws and quantises the same model with other last bits, so checksums would differ. Instead each array is
reduced, on its device, to its norm and a few random projections. These differ by about the distance of two arrays.
"""

import collections
import dataclasses
import functools
import json
import math
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import ClosedJaxpr, JaxprEqn, Literal

from jfed._base import _validate
from jfed._jax import bodies, operations, passes, unread
from jfed._jax.operations import Kind
from jfed._programs import _dependence
from jfed._training import _keys

SCALE = "jfed_lora_scale="
"""Begins the label by which a traced program states alpha / r, so that `jfed.deploy` can compare it."""

_LARGE = 1024  # numbers; fewer, such as a matrix of costs, may differ from node to node
_EXAMPLES, _INPUT = frozenset({"examples"}), frozenset({"another input"})  # origins of a value, beside ids of constants
_COLUMNS, _PROJECTIONS = 1024, 4
_LIMIT = 1e9  # masks hold infinities
_ROUNDING = {1: 3e-3, 2: 5e-4, 4: 1e-5}  # the relative distance up to which arrays are equal, by bytes of a number


class _Sketch(NamedTuple):
    """What is compared of one array."""

    path: str | None  # in the frozen model of a `Part`; None for other constants
    shape: str
    dtype: str
    numbers: list[float]  # the norm, then the projections

    def is_like(self, other: "_Sketch") -> bool:
        """Whether two arrays are equal up to rounding."""
        tolerance = _ROUNDING[min(jnp.dtype(self.dtype).itemsize, 4)] * self.numbers[0]
        is_near = math.dist(self.numbers, other.numbers) <= tolerance * _PROJECTIONS**0.5
        return (self.shape, self.dtype) == (other.shape, other.dtype) and is_near


@dataclasses.dataclass(frozen=True)
class Frozen:
    """The frozen model in the program of a client's step."""

    arrays: list[tuple[str | None, Any]]  # each with its path, as in `_Sketch`
    scales: list[str]  # of LoRA

    @functools.cached_property
    def text(self) -> str:
        """Describes it as JSON, the same in every version of JAX; "" if there is none."""
        if not self.arrays:
            return ""
        with ThreadPoolExecutor(1) as thread:  # a new thread is in no trace
            sketches = list(thread.map(lambda named: _sketch(*named), self.arrays))
        return json.dumps({"arrays": sketches, "scales": self.scales})


def of(program: ClosedJaxpr, is_example: Sequence[bool], paths: dict[int, str]) -> Frozen:
    """Finds the frozen model that a program reads.

    Args:
      program: a client's step.
      is_example: for each of its inputs, whether it holds examples.
      paths: those of the frozen arrays of all `Part`s, by their ids.

    Returns:
      The arrays of any `Part` among its constants, and other weights.
    """
    with unread.reading(
        "So jfed cannot compare the frozen models. Check yourself that the server and all nodes load the same frozen "
        "model"
    ):
        return _found(program, is_example, paths)
    return Frozen([], [])


def _found(program: ClosedJaxpr, is_example: Sequence[bool], paths: dict[int, str]) -> Frozen:
    programs = list(_programs(program))
    equations = [eqn for one in programs for eqn in one.eqns]
    constants = [x for one in programs for x in getattr(one, "consts", ())]
    constants += [v.val for eqn in equations for v in eqn.invars if isinstance(v, Literal)]
    arrays = {id(x): x for x in constants if _validate.is_concrete(x) and np.ndim(x) and not _keys.is_key(x)}
    origins = _Origins()
    passes.propagate(program, [_EXAMPLES if x else _INPUT for x in is_example], origins)
    weights = origins.weights - paths.keys()
    others = [x for number, x in arrays.items() if number in weights and x.size > max(x.shape)]  # no vectors
    found: list = [(paths[number], x) for number, x in arrays.items() if number in paths]
    if sum(x.size for x in others) >= _LARGE:
        found += [(None, x) for x in others]
    return Frozen(found, sorted(set(filter(None, map(_scale_in, equations)))))


class _Origins(passes.Analysis[frozenset]):
    """Tells whether an array depends on the examples, or else on which constants.

    An unknown operation is a layer if its body has a product.

    Attributes:
      weights: the ids of the constants that first meet the examples in a product or a lookup.
    """

    keep = (bodies.PlainForm,)

    def __init__(self) -> None:
        self.weights: set = set()

    def constant(self, array: Any) -> frozenset:
        return frozenset({id(array)} if np.ndim(array) else ())

    def join(self, first: frozenset, second: frozenset) -> frozenset:
        return _EXAMPLES if _EXAMPLES in (first, second) else first | second

    def decided_by(self, value: frozenset, predicate: frozenset) -> frozenset:
        return value  # weights that an example chooses are still weights

    def operation(self, eqn: JaxprEqn, operands: list[frozenset]) -> list[frozenset]:
        kind, has_examples = operations.kind(eqn), _EXAMPLES in operands
        is_layer = kind & (Kind.PRODUCT | Kind.LOOKUP) and all(getattr(v.aval, "ndim", 0) for v in eqn.invars)
        within = (one for body in bodies.inner(eqn) for one in bodies.equations(body))
        if has_examples and (is_layer or any(operations.kind(one) & Kind.PRODUCT for one in within)):
            self.weights.update(*(operands[:1] if kind & Kind.LOOKUP else operands))
        if eqn.primitive.name in ("mul", "select_n") and _INPUT in operands and not has_examples:
            return [_INPUT]  # a mask on parameters
        return [functools.reduce(self.join, operands, frozenset())] * len(eqn.outvars)


def _scale_in(eqn: JaxprEqn) -> str:
    """The scale of LoRA, if an operation is the label that states it; else ""."""
    return (_dependence.label(eqn) or "").partition(SCALE)[2]


def difference(of_server: str, of_node: str) -> str:
    """Says how two `Frozen.text`s differ; "" if the models are equal."""
    return next((text for text, _ in _differences(of_server, of_node)), "")


def differ_in_constants(of_server: str, of_node: str) -> bool:
    """Whether two `Frozen.text`s differ only in matrices outside any `Part`, which may be a node's preprocessing."""
    return {is_of_part for _, is_of_part in _differences(of_server, of_node)} == {False}


def _differences(of_server: str, of_node: str) -> Iterator[tuple[str, bool]]:
    """Yields a description of each difference, and whether it lies in the frozen model of a `Part`."""
    server, node = (json.loads(text or '{"arrays": [], "scales": []}') for text in (of_server, of_node))
    if server["scales"] != node["scales"]:
        yield f"alpha / rank is {', '.join(server['scales'])} there and {', '.join(node['scales'])} here", True
    theirs, ours = _by_name(server["arrays"]), _by_name(node["arrays"])
    for name in sorted(theirs.keys() | ours.keys()):
        fewer, more = sorted((theirs[name], ours[name]), key=len)
        if not fewer and more[0].path is not None:  # other constants may be tables for one kind of device
            yield f"only one side has {name}", True
        for i, one in enumerate(fewer):
            if one not in fewer[:i] and not any(map(one.is_like, more)):  # a program may hold copies of a constant
                yield f"{name} has other values or another dtype", one.path is not None


def _by_name(rows: list[list]) -> dict[str, list[_Sketch]]:
    found = collections.defaultdict(list)
    for sketch in map(_Sketch._make, rows):
        found[sketch.path or f"a constant of the shape {sketch.shape}"].append(sketch)
    return found


def _programs(program: Any) -> Iterator[Any]:
    """A program and all within it, with their constants."""
    yield program
    for eqn in program.eqns:
        for inner in bodies.held(eqn):
            yield from _programs(inner)


def _sketch(path: str | None, x: Any) -> _Sketch:
    draw = np.random.RandomState(0)  # the generator whose numbers no version of numpy changes
    left, right = (np.float32(draw.normal(size=(n, _PROJECTIONS))) for n in (-(-x.size // _COLUMNS), _COLUMNS))
    return _Sketch(path, str(list(x.shape)), str(x.dtype), _projected(x, left, right).tolist())


@jax.jit
def _projected(x: jax.Array, left: jax.Array, right: jax.Array) -> jax.Array:
    rows = jnp.pad(x.ravel(), (0, -x.size % _COLUMNS)).reshape(len(left), _COLUMNS)
    rows = jnp.clip(jnp.nan_to_num(rows.real.astype(jnp.float32)), -_LIMIT, _LIMIT)
    norm = jnp.sqrt(jnp.sum(jnp.sum(rows**2, 1)))
    return jnp.append(norm, jnp.sum(left * jnp.matmul(rows, right, precision="highest"), 0))
