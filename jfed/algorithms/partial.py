"""Partially local models: FedPer, FedRep, LG-FedAvg and FedBN.

One mask says which leaves are local. A client keeps those from round to round; the others are trained,
sent and averaged as in FedAvg. The four methods differ in the mask, and FedRep in training the parts
one after the other:

    fedper      the last layers are local     Arivazhagan et al. 2019, arXiv:1912.00818, Algorithms 1 and 2
    fedrep      the same, trained first       Collins et al. 2021, arXiv:2102.07078, Algorithm 1
    lg_fedavg   the first layers are local    Liang et al. 2020, arXiv:2001.01523, Algorithm 1
    fedbn       normalisation is local        Li et al. 2021, arXiv:2102.07623, Algorithm 1
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _marks, _validate
from jfed.algorithms._work import remade, seen_as, specialised
from jfed.algorithms.federated import FederatedState
from jfed.core import Algorithm, ClientWork, Cohort, Shared, Tree
from jfed.local.gradients import training_only
from jfed.models.pytorch import origin_of
from jfed.statistics import is_running

Mask = Callable[[str], bool]
"""Whether a leaf is local, by its path, such as `"dense/kernel"`."""

_THE_BODY = declare.Derived(lambda is_head: lambda path: not is_head(path), "all but the head")
_ONE_MORE = declare.Derived(lambda head_epochs=1: head_epochs + 1, "head_epochs+1")


def is_normalisation(path: str) -> bool:
    """Whether a path names a normalisation layer.

    >>> is_normalisation("norm1/scale"), is_normalisation("dense/kernel")
    (True, False)
    """
    return "norm" in path.lower()


@declare.method("Partially local FedAvg", usual={"is_local": declare.THE_HEAD}, tested="personal", global_model=False)
def partially_local(work: ClientWork, *, is_local: Mask, num_clients: int, **options) -> Algorithm:
    """Partially local models: FedAvg over shared leaves, while each client keeps its local ones.

    `params` of its state is the shared part with the mean of the clients' local parts; `personal` is a
    client's own model. Local leaves cost no bytes.

    `is_local` selects the local leaves by their paths, names joined by `/`. `work` is usually `local.sgd(...)`; its
    carry must have a field `params`. `num_clients` is the size of the population. Options are `server` and those of
    `fedavg`.
    """
    return _partially_local("partially_local", work, is_local, num_clients, options)


def _partially_local(
    where: str, work: ClientWork, is_local: Mask, num_clients: int, options: dict, *, local_statistics: bool = False
) -> Algorithm:
    def split(params: Tree) -> tuple[Tree, Tree]:
        """`(shared, local)`, each with None for the other's leaves."""
        norms = _beside_statistics(params) if is_local is is_normalisation else ()
        local = jax.tree.map_with_path(
            lambda path, _: bool(is_local(name := tree.name_of(path))) or name in norms, params
        )
        if local_statistics:
            local = tree.with_running(local, jax.tree.map(lambda _: True, params))
        return (
            jax.tree.map(lambda flag, x: None if flag else x, local, params),
            jax.tree.map(lambda flag, x: x if flag else None, local, params),
        )

    whole = seen_as(work, lambda shared, client: shared._replace(params=tree.merged(shared.params, client.state)))

    def finish_fn(shared: Shared, client: Cohort, carry: Tree) -> tuple[Tree, Tree]:
        kept, added = whole.finish(shared, client, carry)
        return (split(kept)[0], split(carry.params)[1]), added

    def starting_with(own: Tree) -> Algorithm:
        training = whole._replace(finish=finish_fn)
        return specialised(where, training, options, num_clients=num_clients, memory=lambda _: own)

    inner = starting_with(())  # `init_fn` sets the memory

    def init_fn(params: Tree) -> FederatedState:
        shared, own = split(jax.tree.map(jnp.asarray, params))
        if not jax.tree.leaves(shared) or not jax.tree.leaves(own):
            names = [tree.name_of(path) for path, _ in jax.tree.leaves_with_path(params)]
            if where == "fedbn" and not jax.tree.leaves(own):
                raise ValueError(
                    "fedbn: FedBN needs a model with normalisation layers, but `is_local` finds none among the "
                    f"parameters {names}. Use a model with such layers, or pass an `is_local` that returns True for "
                    "their paths."
                )
            raise ValueError(
                f"{where}(is_local): it selects {'all' if jax.tree.leaves(own) else 'none'} of {names}, but the method "
                "needs both local and shared parameters. If the model has only one layer, use a deeper one; otherwise "
                "pass an `is_local` that returns True only for the paths that stay local."
            )
        return starting_with(own).init(shared)

    return inner._replace(
        init=init_fn,
        params=lambda state: tree.merged(state.params, jax.tree.map(lambda x: x.mean(0), state.memory)),
        personal=lambda state, i: tree.merged(state.params, tree.take(state.memory, i)),
    )


@declare.method(
    "FedPer",
    paper="Arivazhagan et al. 2019, arXiv:1912.00818",
    usual={"is_local": declare.THE_HEAD},
    tested="personal",
    global_model=False,
)
def fedper(work: ClientWork, *, is_local: Mask, num_clients: int, **options) -> Algorithm:
    """FedPer: the personalisation layers, usually the last, are local.

    Arguments are those of `partially_local`.
    """
    return _partially_local("fedper", work, is_local, num_clients, options)


@declare.method(
    "LG-FedAvg",
    paper="Liang et al. 2020, arXiv:2001.01523",
    usual={"is_local": _THE_BODY},
    tested="personal",
    global_model=False,
)
def lg_fedavg(work: ClientWork, *, is_local: Mask, num_clients: int, **options) -> Algorithm:
    """LG-FedAvg: the representation, the first layers, is local, and the head is shared.

    The authors start from a model that FedAvg has trained, and their mean is unweighted (`equal_weights`).

    Arguments are those of `partially_local`.
    """
    return _partially_local("lg_fedavg", work, is_local, num_clients, options)


def _norms_of(model: object) -> Mask:
    converted = origin_of(model)
    return is_normalisation if converted is None else converted.is_normalisation


@declare.method(
    "FedBN",
    paper="Li et al. 2021, arXiv:2102.07623",
    usual={"is_local": declare.Derived(_norms_of, "the norms")},
    tested="personal",
    global_model=False,
)
def fedbn(work: ClientWork, *, num_clients: int, is_local: Mask = is_normalisation, **options) -> Algorithm:
    """FedBN: normalisation layers are local.

    The authors' mean is unweighted (`equal_weights`), and all their clients take part in every round.

    By default these are the leaves that have `norm` in their path, and scale and bias of every layer with running
    statistics, which are always local themselves. For other layers give `is_local`. `run.compare` finds those of a
    PyTorch model by their classes. Arguments are those of `partially_local`.
    """
    return _partially_local("fedbn", work, is_local, num_clients, options, local_statistics=True)


def _check_epochs(epochs: int, head_epochs: int) -> None:
    if epochs <= head_epochs:
        raise ValueError(
            f"fedrep(epochs={epochs}, head_epochs={head_epochs}): no epoch is left for the shared layers, so they "
            f"would never train; write fedrep:epochs={head_epochs + 1}."
        )


@declare.method(
    "FedRep",
    paper="Collins et al. 2021, arXiv:2102.07078",
    usual={"is_local": declare.THE_HEAD, "head_epochs": 1, "epochs": _ONE_MORE},
    tested="personal",
    global_model=False,
    check=_check_epochs,
)
def fedrep(work: ClientWork, *, is_local: Mask, head_epochs: int, num_clients: int, **options) -> Algorithm:
    """FedRep: trains the local head in the first epochs of a round, the shared part in the others.

    A client with no step after those epochs, because there are no more or it stopped early, sends no change. The
    optimizer's moments of a part rest with it. The authors' mean is unweighted on CIFAR and MNIST; in their code a
    client that joins late starts from the last round's mean head, and here from the initial one.

    `work` is `local.sgd(...)` of more than `head_epochs` epochs. Other arguments are those of `partially_local`.
    """
    _validate.at_least_one(
        "fedrep", "head_epochs", head_epochs, "10 is usual, with one more epoch for the shared layers"
    )

    def in_turn(optimizer: optax.GradientTransformationExtraArgs) -> optax.GradientTransformationExtraArgs:
        def only(flag: jax.Array, updates: Tree) -> Tree:
            """The part whose turn it is; an optimizer may move the other by momentum."""

            def one(path, u):
                return jnp.where(flag if is_local(tree.name_of(path)) else ~flag, u, jnp.zeros_like(u))

            return jax.tree.map_with_path(one, updates)

        def advanced(flag: jax.Array, new: Tree, old: Tree, updates: Tree) -> Tree:
            """The new state, but the old moments of the part that rests, in which weight decay would build up."""
            shapes = {path: jnp.shape(u) for path, u in jax.tree.leaves_with_path(updates)}

            def one(path, x, before):
                for ending in (path[start:] for start in range(len(path))):
                    if shapes.get(ending) == jnp.shape(x):
                        return jnp.where(flag if is_local(tree.name_of(ending)) else ~flag, x, before)
                return x

            return jax.tree.map_with_path(one, new, old)

        def update_fn(updates, state, params=None, *, epoch, **extra_args):
            heads = epoch < head_epochs
            updates, new = optimizer.update(only(heads, updates), state, params, epoch=epoch, **extra_args)
            return only(heads, updates), advanced(heads, new, state, updates)

        return optax.GradientTransformationExtraArgs(optimizer.init, update_fn)

    def gradient_fn(gradient, shared, client, params, batch):
        if work.by_example and shared.epoch is not None:
            heads = shared.epoch < head_epochs
            has_turn = {path: heads if is_local(path) else ~heads for path in tree.by_path(params)}
            shared = training_only(shared, params, has_turn)
        return gradient(shared, client, params, batch)

    phased = remade("fedrep", work, gradient=gradient_fn, optimizer=in_turn)
    method = _partially_local("fedrep", phased, is_local, num_clients, options)

    def init_fn(params: Tree) -> FederatedState:
        _check_body_trains(work, head_epochs)
        return method.init(params)

    return method._replace(init=init_fn)


def _check_body_trains(work: ClientWork, head_epochs: int) -> None:
    batch_size = _marks.of(work.steps).local_steps.batch_size
    if batch_size is None:
        return
    with jax.ensure_compile_time_eval():
        epochs = work.steps(jnp.asarray(batch_size))  # a client of one batch takes a step in each epoch
    if _validate.is_concrete((epochs, head_epochs)) and int(epochs) <= int(head_epochs):
        raise ValueError(
            f"fedrep(head_epochs={head_epochs}): the head's epochs are part of a client's local epochs, which are only "
            f"{int(epochs)}, so the shared layers would never train. Set "
            f"epochs={int(head_epochs) + 1} in local.sgd."
        )


def _beside_statistics(params: Tree) -> list[str]:
    """Lists the paths of scales and biases in layers that have running statistics."""
    layers = set()
    for path, node in jax.tree.leaves_with_path(params, is_leaf=is_running):
        if is_running(node):
            # NNX has a node for each statistic in its layer; Linen has one node that mirrors the sibling "params".
            for inner, _ in jax.tree.leaves_with_path(node.value):
                layers.add((*path[:-1], jax.tree_util.DictKey("params"), *inner[:-1]) if inner else path[:-1])
    paths = [path for path, _ in jax.tree.leaves_with_path(params) if path[:-1] in layers]
    return [tree.name_of(path) for path in paths if tree.name_of(path[-1:]) in ("scale", "weight", "bias")]
