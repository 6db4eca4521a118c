"""Finds the head of a model that declares none, and the features that it gets, by following its program."""

import contextlib
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from jax.extend.core import ClosedJaxpr, JaxprEqn

from jfed import tree
from jfed._base import _marks
from jfed._jax import bodies, operations, passes, programs
from jfed.core import Tree

_FIX = (
    "name the head with head= in models.from_nnx, from_linen, from_torch or classifier. If the method keeps layers at "
    "the clients, you can instead give is_local, a function from a parameter's path to True or False"
)
_LOOPS = (bodies.Scan, bodies.While)


class _Sources(NamedTuple):
    """What an array is computed from."""

    params: frozenset[str] = frozenset()  # their paths
    has_input: bool = False
    is_kernel: bool = False  # whether it is computed from parameters alone, and one of them is a matrix
    features: frozenset[str] | None = None  # the parameters before the last kernel that has acted on it
    hidden_by: str | None = None  # an unknown operation that has got that kernel together with others

    @property
    def head(self) -> frozenset[str]:
        """The parameters from its last kernel on."""
        return frozenset() if self.features is None else self.params - self.features


def declares_head(model: Any) -> bool:
    """Whether a `Model`, `Part` or `Pretrained` offers `features_and_logits` and `is_head`."""
    whole = getattr(model, "model", model)
    return "head_path" in (_marks.of(whole.apply).facts or {}) or hasattr(whole, "architecture")


def with_inputs(model: Any, x: Tree) -> Any:
    """Tells a model without a declared head the shapes of its inputs, so that its `is_head` can search; returns it."""
    if hasattr(model, "is_head") and not declares_head(model):
        whole = getattr(model, "model", model)
        with contextlib.suppress(AttributeError):  # a bound method takes no marks, and an input may be no array
            shapes = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct((2, *leaf.shape[1:]), leaf.dtype), x)
            _marks.add(whole.apply, find_head=functools.cache(functools.partial(head_of, whole, shapes)))
    return model


def head_of(model: Any, x: Tree, *, params: Tree = None) -> Callable[[str], bool]:
    """Returns whether a path belongs to the head of a model, which is the declared one if there is one.

    Otherwise the head is the last kernel that acts on activations, with all parameters that act after it.

    Args:
      model: a `Model` or a `Part`.
      x: a batch of inputs, or their shapes.
      params: the model's parameters or their shapes; by default those of its `init`.

    Raises:
      ValueError: if the model has no such layer, as with tied embeddings.
    """
    if declares_head(model):
        return model.is_head
    params = jax.eval_shape(model.init, jax.random.key(0)) if params is None else params
    program = jax.make_jaxpr(lambda params, x: model.apply(params, x))(params, x)
    given = _given(params, x)
    output = _joined(passes.propagate(program, given, _Layers()))
    if output.hidden_by is not None:
        raise ValueError(
            f"jfed cannot find this model's head, because the last layer is inside {output.hidden_by}. To fix this, "
            f"{_FIX}."
        )
    head = output.head
    has_kernel = any(_is_matrix(x) for path, x in tree.by_path(params).items() if path in head)
    # A loop that reads the same array in each step, as a stack of layers does, has no last parameters of its own.
    with_loop = head if has_kernel else _joined(passes.propagate(program, given, _Layers(_LOOPS))).head
    if with_loop > head:
        raise ValueError(
            "jfed cannot find this model's head, because the model ends in a loop, such as lax.scan, with the "
            f"parameters {sorted(with_loop)}. To fix this, {_FIX}."
        )
    if not head:
        raise ValueError(
            "jfed cannot find this model's head, because there is no last layer with its own parameters. To fix this, "
            f"{_FIX}."
        )
    return head.__contains__


def with_features(forward: Callable, is_head: Callable[[str], bool], params: Tree, x: Tree) -> tuple[Any, Tree]:
    """Computes `forward(params, x)`, and before it the activations that the kernel of its head multiplies.

    Raises:
      ValueError: unless the head has one matrix product, with a row for each example.
    """
    program, shapes = jax.make_jaxpr(forward, return_shape=True)(params, x)
    derivatives = (bodies.CustomDerivative, bodies.CustomRule, bodies.PlainForm)
    for keep in ((*derivatives, bodies.Checkpoint), derivatives):  # a checkpoint is opened only if it holds the head
        flat = passes.inline(program, keep).program
        if found := _inputs_of_head(flat, _given(params, x), is_head):
            break
    if len(found) != 1 or found[0].aval.shape[:1] != jax.tree.leaves(x)[0].shape[:1]:
        raise ValueError(
            "This model does not end in one dense layer, so jfed cannot tell which values are its features. Pass head= "
            "to from_nnx, from_linen or from_torch, as in models.from_nnx(make, head='fc'), or build the model with "
            "models.classifier."
        )
    jaxpr, constants = flat.jaxpr, dict(zip(flat.jaxpr.constvars, flat.consts, strict=True))
    both = programs.built(jaxpr.invars, jaxpr.eqns, [*found, *jaxpr.outvars], jaxpr, constants)
    features, *results = programs.run(both, *jax.tree.leaves((params, x)))
    return features.astype(tree.wide_dtype(features)), jax.tree.unflatten(jax.tree.structure(shapes), results)


def _inputs_of_head(flat: ClosedJaxpr, given: list[_Sources], is_head: Callable[[str], bool]) -> list[Any]:
    """The variables of a program without calls that a matrix product multiplies by a kernel of the head."""
    found, layers = list[Any](), _Layers(())

    def rule(eqn: JaxprEqn, operands: list[_Sources]) -> list[_Sources]:
        has_head = any(one.is_kernel and all(map(is_head, one.params)) for one in operands)
        if has_head and operations.kind(eqn) & operations.Kind.MATRIX_PRODUCT:
            found.extend(variable for variable, one in zip(eqn.invars, operands, strict=True) if one.has_input)
        return layers.operation(eqn, operands)

    programs.evaluate(flat.jaxpr, [*map(layers.constant, flat.consts), *given], rule, layers.constant)
    return found


def _given(params: Tree, x: Tree) -> list[_Sources]:
    """The sources of the arguments of a model's program."""
    own = [_Sources(frozenset([path]), is_kernel=_is_matrix(leaf)) for path, leaf in tree.by_path(params).items()]
    return own + [_Sources(has_input=True)] * len(jax.tree.leaves(x))


class _Layers(passes.Analysis[_Sources]):
    """A layer is any operation in which a kernel meets activations. An unknown one may hold several."""

    def __init__(self, keep: bodies.Kinds = ()):
        self.keep = (bodies.PlainForm, *keep)

    def constant(self, array: Any) -> _Sources:
        return _Sources()

    def join(self, first: _Sources, second: _Sources) -> _Sources:
        return _joined([first, second])

    def operation(self, eqn: JaxprEqn, operands: list[_Sources]) -> list[_Sources]:
        result = _joined(operands)
        activations = [one for one in operands if one.has_input]
        if activations and any(one.is_kernel for one in operands):
            is_unknown = bodies.of(eqn) is None and eqn.primitive.name not in operations.ROWS
            has_several = len({one.params for one in operands if one.is_kernel}) > 1
            hidden_by = f"the operation {eqn.primitive.name}" if is_unknown and has_several else None
            result = result._replace(features=_joined(activations).params, hidden_by=hidden_by)
        return [result] * len(eqn.outvars)


def _is_matrix(leaf: Any) -> bool:
    """Whether a parameter is a kernel, and no bias; that of a single output is a column."""
    return leaf.ndim > 1 and math.prod(leaf.shape[:-1]) > 1


def _joined(sources: list[_Sources]) -> _Sources:
    features = [one.features for one in sources if one.features is not None]
    has_input = any(one.has_input for one in sources)
    return _Sources(
        frozenset().union(*(one.params for one in sources)),
        has_input,
        not has_input and any(one.is_kernel for one in sources),
        frozenset().union(*features) if features else None,
        next((one.hidden_by for one in sources if one.hidden_by), None),
    )
