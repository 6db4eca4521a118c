"""Marks the client optimizer of `keep_optimizer=True`, whose state `algorithms.federated` stores between rounds."""

from typing import Any, NamedTuple

import optax

from jfed.core import ClientWork, Tree
from jfed.local.links import accumulates


class Kept(NamedTuple):
    """The state of an optimizer that outlives the round, wherever a method has put it in a client's carry."""

    state: Tree


class Trained(NamedTuple):
    """The parameters after a client's last step, as the state of a link of its optimizer."""

    params: Tree


def keeping(where: str, work: ClientWork) -> ClientWork:
    """The same local training, which asks its method to keep the state of its optimizer."""
    assert work.remake is not None
    return _marked(work.remake(lambda gradient, optimizer: (gradient, _with_kept_state(where, optimizer))))


def keeping_model(work: ClientWork) -> ClientWork:
    """The same local training, which also asks its method to keep a `Trained`."""
    assert work.remake is not None
    link = optax.GradientTransformation(
        lambda params: Kept(Trained(params)),
        lambda updates, state, params: (updates, Kept(Trained(optax.apply_updates(params, updates)))),
    )
    return _marked(work.remake(lambda gradient, optimizer: (gradient, optax.chain(optimizer, link))))


def refuse(where: str, work: ClientWork) -> None:
    """Raises a `ValueError` if a work asks to keep its optimizer."""
    if work.keeps_optimizer:
        raise ValueError(cannot_keep(where))


def cannot_keep(where: str) -> str:
    """The error of something that starts the client optimizer anew, or does not use it."""
    return (
        f"keep_optimizer=True: {where} cannot keep the state of a client's optimizer between rounds. Set "
        "keep_optimizer=False, or use another method, such as fedavg."
    )


def _marked(work: Any) -> ClientWork:
    return work._replace(keeps_optimizer=True, remake=lambda change: _marked(work.remake(change)))


def _with_kept_state(where: str, optimizer: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    def init_fn(params: Tree) -> Kept:
        state = optimizer.init(params)
        if accumulates(state):
            raise ValueError(
                f"{where}(keep_optimizer=True): optax.MultiSteps and schedule-free optimizers are finalised after a "
                "client's last step, so their state cannot carry over to the next round. Remove keep_optimizer=True, "
                "or use another optimizer."
            )
        return Kept(state)

    def update_fn(updates: Tree, kept: Kept, params: Tree = None, **extra_args: Any) -> tuple[Tree, Kept]:
        updates, state = optimizer.update(updates, kept.state, params, **extra_args)
        return updates, Kept(state)

    return optax.GradientTransformationExtraArgs(init_fn, update_fn)
