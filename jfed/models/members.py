"""One model for clients with different architectures, as in HtFLlib (Zhang et al. 2025, arXiv:2506.03954).

The only key of the parameters names the member. It is part of their tree structure, so each member has its own program.
"""

from typing import cast

import jax

from jfed._base import _marks, _origins, _validate
from jfed.core import Tree
from jfed.models._inner import labels, methods
from jfed.models.inputs import normalises_itself, scales_bytes, standardised
from jfed.models.interface import Model, _with_real, as_model, head_path, with_head


@_origins.recorded
def one_of(*members: Model) -> Model:
    """Makes one model of several architectures; its parameters decide which of them computes.

    So one loss, one local training and one function of metrics serve all members.

    Args:
      *members: models that take the same inputs, such as those of `mlp`, `from_nnx` or `from_torch`.

    Returns:
      A `Model` whose parameters have exactly one key, as in `{"1": parameters of member 1}`. `init(key)` makes those of
      member 0, and `init(key, member)` those of another. It is a classifier if all members are. Layers have the
      names that they have in their member.

    >>> from jfed.models import mlp
    >>> model = one_of(mlp(4, 3), mlp(4, 8, 3))
    >>> params = model.init(jax.random.key(0), 1)
    >>> print(list(params), model.apply(params, jax.numpy.ones((5, 4))).shape, model.is_head("1/dense_1/bias"))
    ['1'] (5, 3) True
    """
    if not members or not all(isinstance(member, Model) for member in members):
        kinds = ", ".join(type(member).__name__ for member in members)
        fix = "Convert a module first with models.from_nnx or models.from_torch"
        if not members or type(members[0]) in (list, tuple):
            fix = "Pass each model as its own argument, as in one_of(model_a, model_b)"
        elif all(hasattr(member, "is_head") for member in members):
            fix = "Pretrained transformers and PEFT modules are not supported here, so use other models"
        raise ValueError(f"one_of({kinds}): the arguments must be one or more Models. {fix}.")
    if any(map(normalises_itself, members)):  # so nothing may scale the inputs of all members
        members = tuple(member if scales_bytes(member) else _scaling_bytes(member) for member in members)

    def init_fn(key: jax.Array, member: int = 0) -> Tree:
        if not _validate.is_whole(member, 0) or member >= len(members):
            raise ValueError(
                f"init(member={member!r}): member is the index of a model in one_of. Pass a Python integer from 0 to "
                f"{len(members) - 1}."
            )
        return {str(int(member)): members[member].init(key)}

    def apply_to_real_fn(params: Tree, x: Tree, key: jax.Array | None = None, real: jax.Array | None = None) -> Tree:
        member, own = chosen(members, params)
        return _with_real(member.apply, labels.as_whole(own), x, key, real)

    def apply_fn(params: Tree, x: Tree, key: jax.Array | None = None) -> Tree:
        return apply_to_real_fn(params, x, key)

    def features_and_logits(params: Tree, x: Tree, key: jax.Array | None, real: jax.Array | None = None) -> Tree:
        member, own = chosen(members, params)
        return member.features_and_logits(labels.as_whole(own), x, key, real)

    def call_fn(params: Tree, request: methods.Request, key: jax.Array | None, real: jax.Array | None) -> Tree:
        return methods.call(*chosen(members, params), request, key, real)

    takes_real = any(_validate.takes(member.apply, "real") for member in members)
    model = Model(
        init_fn,
        apply_to_real_fn if takes_real else apply_fn,
        members=members,
        methods=call_fn,
        scales_bytes=all(member.scales_bytes for member in members),
        normalises_images=any(member.normalises_images for member in members),
    )
    _marks.add(model.apply, independent=all(_marks.of(member.apply).independent for member in members))
    if any(member.head_path is None for member in members):
        return model
    return with_head(model, features_and_logits, f"0/{head_path(members[0])}")


def _scaling_bytes(member: Model) -> Model:
    return cast(Model, standardised(member, 0.0, 1.0))


def members_of(model: object) -> tuple[Model, ...]:
    """The members of a model of `one_of`, without any wrapper that is around it; empty for other models."""
    return as_model(model).members


def chosen(members: tuple[Model, ...], params: Tree) -> tuple[Model, Tree]:
    """The member that the parameters of a model of `one_of` name, and its own parameters."""
    names = list(params) if isinstance(params, dict) else []
    if len(names) != 1 or names[0] not in map(str, range(len(members))):
        raise ValueError(
            f"one_of: the params have the keys {_validate.shown(names)}, but must have exactly one key, the index of "
            f"a model from '0' to '{len(members) - 1}'. Create the params with model.init(key, member)."
        )
    return members[int(names[0])], params[names[0]]
