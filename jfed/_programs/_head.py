"""Finds the head of a model that declares none, by following its program."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
from jax.extend.core import JaxprEqn

from jfed import _marks, messages, tree
from jfed._jax import bodies, operations, passes
from jfed.core import Tree

_FIX = (
    "give is_local, a function that tells for the path of a parameter whether it stays at the client, or name the head "
    "with models.classifier"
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
    return _marks.of(whole.apply).head is not None or hasattr(whole, "architecture")


def head_of(model: Any, x: Tree, *, keep: bodies.Kinds = ()) -> Callable[[str], bool]:
    """Returns whether a path belongs to the head of a model, which is the declared one if there is one.

    Otherwise the head is the last kernel that acts on activations, with all parameters that act after it.

    Args:
      model: a `Model` or a `Part`.
      x: a batch of inputs, or their shapes.
      keep: the kinds of `bodies` that count as one layer; unknown operations then do too.

    Raises:
      ValueError: if the model has no such layer, as with tied embeddings.
    """
    if declares_head(model):
        return model.is_head
    params = jax.eval_shape(model.init, jax.random.key(0))
    program = jax.make_jaxpr(lambda params, x: model.apply(params, x))(params, x)
    given = [_Sources(frozenset([path]), is_kernel=_is_matrix(x)) for path, x in tree.by_path(params).items()]
    given += [_Sources(has_input=True)] * len(jax.tree.leaves(x))
    output = _joined(passes.propagate(program, given, _Layers(keep)))
    if output.hidden_by is not None and not keep:
        raise ValueError(f"The last layer of this model lies in {output.hidden_by}, which jfed cannot read; {_FIX}.")
    head = output.head
    has_kernel = any(_is_matrix(x) for path, x in tree.by_path(params).items() if path in head)
    # A loop that reads the same array in each step, as a stack of layers does, has no last parameters of its own.
    with_loop = head if has_kernel else _joined(passes.propagate(program, given, _Layers(_LOOPS))).head
    if with_loop > head:
        head = with_loop
        messages.warn(
            messages.DoubtfulModel,
            f"This model ends in a loop, such as lax.scan, so all parameters of that count as its head: {sorted(head)}",
            f"If you mean others, {_FIX}",
        )
    if not head:
        raise ValueError(f"This model has no last layer with parameters of its own; {_FIX}.")
    return head.__contains__


class _Layers(passes.Analysis[_Sources]):
    """A layer is any operation in which a kernel meets activations. An unknown one may hold several."""

    def __init__(self, keep: bodies.Kinds):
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
