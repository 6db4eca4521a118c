"""Changes that several methods make to the work of a client."""

import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import statistics, tree
from jfed._base import _running, _validate
from jfed._programs import _nan
from jfed._training import _declaration, _optimizer
from jfed._training._declaration import wrapped
from jfed._training._influence import OwnNoise, as_harmless, check_examples
from jfed.algorithms._declaring import declared
from jfed.algorithms.federated import federated
from jfed.core import Algorithm, ClientMap, ClientWork, Cohort, Shared, Tree
from jfed.local.regularisers import switched_off

_SMALL = 2.0**-10
"""The gradient that measures a path: so small that no link clips it."""

_SCALE_FREE = (optax.ScaleByAdamState, optax.ScaleByRmsState, optax.ScaleByRssState, optax.ScaleByLionState)
"""States of links that go as far along a small gradient as along a large one."""


def same(x):
    """Changes nothing."""
    return x


def specialised(
    where: str,
    work: ClientWork,
    options: dict[str, Any],
    *,
    needs_mean: bool = False,
    steps_by: optax.GradientTransformation | None = None,
    **own: Any,
) -> Algorithm:
    """`federated` with what a method itself sets, `own`, and what its caller asks for; see `Declaration.needs_mean`.

    `steps_by` is the optimizer within the method's own `server` that moves the model.
    """
    options = {name: x for name, x in options.items() if name != "server" or x is not None}
    for name in sorted(own.keys() & options.keys()):
        if own[name] is None and name != "server":
            raise ValueError(
                f"{where}({name}=...): the update rule of {where} does not work with this option; leave it out, or use "
                "another method, such as fedavg."
            )
        cure = "leave it out, or build your own variant with federated(work, ...)"
        if name == "server":
            cure = (
                "leave it out, along with server_rate and server_momentum, or use the method federated, which accepts "
                "any server optimizer"
            )
        raise ValueError(f"{where}({name}=...): {where} sets `{name}` itself, so you cannot pass it; {cure}.")
    method = _declaration.changed(federated(work, **own, **options), name=where)
    if needs_mean:
        method = declared(method, needs_mean=True)
    if steps_by is None:
        return method
    return declared(method, parts=_declaration.of(method).parts._replace(server=steps_by))


def personalised(where: str, work: ClientWork, options: dict[str, Any], **own: Any) -> Algorithm:
    """`specialised`, for a method whose memory of a client is its personal model, at first the global one."""
    method = declared(specialised(where, work, options, memory=same, **own), starts_personal=True)
    return method._replace(personal=lambda state, i: tree.take(state.memory, i))


NO_MESSAGE = {"message": lambda params: (), "uplink": None, "aggregator": None, "summed_as": None, "normalise_by": None}
"""Settings of `federated` for clients that send no update."""


def server_of(where: str, server: Any) -> optax.GradientTransformationExtraArgs:
    """The caller's server optimizer, by default `optax.sgd(1.0)`, for methods that hand it updates by themselves."""
    server = _optimizer.transform_of(where, "server", optax.sgd(1.0) if server is None else server)
    return _optimizer.widened(_running.beside_statistics(server))


SENDS_MORE = "clients send more than an update", "use another method, such as fedavg"
"""Why noise on what the uplink sees is not enough, and the cure."""


def by_part(where: str, options: dict[str, Any], *parts: str) -> dict[str, Any]:
    """The caller's options for a message that is a dict: the uplink sees the entries `parts`, each by itself.

    Other entries, numbers that the server divides by or counts, arrive as they were sent.
    """
    if options.get("uplink") is None:
        return options
    uplink = _optimizer.transform_of(where, "uplink", options["uplink"])

    def init_fn(message: dict) -> dict:
        state = {name: uplink.init(message[name]) for name in parts}
        OwnNoise.refuse_in(state, where, *SENDS_MORE)
        return state

    def update_fn(message, state, params=None, *, key, **extra_args):
        coded = {
            name: uplink.update(message[name], state[name], params[name], key=jax.random.fold_in(key, i), **extra_args)
            for i, name in enumerate(parts)
        }
        sent = {name: pair[0] for name, pair in coded.items()}
        return message | sent, {name: pair[1] for name, pair in coded.items()}

    return options | {"uplink": optax.GradientTransformationExtraArgs(init_fn, update_fn)}


def remade(where: str, work: ClientWork, *, gradient: Callable | None = None, optimizer: Callable = same) -> ClientWork:
    """The same work with another gradient or client optimizer, each made out of the one it has.

    `gradient` takes the work's own, then the arguments of a `Gradient`: `(gradient, shared, client, params, batch)`.
    """
    _validate.parts(where, work=work)
    if work.remake is None:
        raise ValueError(
            f"{where}(work): this method must change the work's gradient or optimizer, but the work has no `remake` "
            "function. Make the work with local.sgd or local.full_batch, or give yours a `remake`."
        )
    return work.remake(
        lambda g, o: (
            functools.partial(gradient, g) if gradient else g,
            _running.beside_statistics(optimizer(o)),
        )
    )


def optimizer_of(where: str, work: ClientWork) -> optax.GradientTransformationExtraArgs:
    """The client optimizer."""
    found = []
    remade(where, work, optimizer=lambda optimizer: found.append(optimizer) or optimizer)
    return _running.beside_statistics(found[0])


def whole_of(where: str, work: ClientWork) -> Callable:
    """`(shared, client, params) -> Sums` over all examples of a client."""
    check_examples(where, work, "this method uses all examples of a client at once")
    if work.whole is None:
        raise ValueError(
            f"{where}(work): this method needs the loss over all examples of a client, but the work has no `whole` "
            "function to compute it. Make the work with local.sgd or local.full_batch, or give yours a `whole`."
        )
    return work.whole


def seen_as(work: ClientWork, view: Callable[[Shared, Cohort], Shared]) -> ClientWork:
    """The same work, which is given `view(shared, client)` instead of what all clients share."""
    return work._replace(
        start=lambda shared, client: work.start(view(shared, client), client),
        step=lambda shared, client, carry, t: work.step(view(shared, client), client, carry, t),
        finish=lambda shared, client, carry: work.finish(view(shared, client), client, carry),
    )


def corrected(where: str, work: ClientWork, term: Callable[[Shared, Cohort, Tree], Tree]) -> ClientWork:
    """The same work, which descends its gradient plus `term(shared, client, params)`, running statistics excepted."""

    def gradient_fn(gradient, shared, client, params, batch):
        sums = gradient(shared, client, params, batch)
        added = tree.without_running(term(shared, client, params))
        total = jax.tree.map(lambda g, a: g + (sums.examples * a).astype(g.dtype), sums.gradient, added)
        return sums._replace(gradient=total)

    return remade(where, work, gradient=gradient_fn)


def weighted_sum(client_map: ClientMap, ask: Callable, shared: Shared, clients: Cohort) -> tuple[Tree, jax.Array]:
    """Sums `ask(shared, client)` by weight, and the weights, over clients whose answer is finite; they take no step."""

    def finish_fn(shared, client, carry):
        answer = ask(shared, client)
        weighted = jax.tree.map(lambda x: client.weight * x, answer), client.weight
        return (), tree.select(tree.all_finite(answer) & (client.weight > 0), weighted, tree.zeros(weighted))

    work = ClientWork(jnp.zeros_like, lambda *_: (), lambda *_: (), finish_fn)
    return client_map(work, shared, clients._replace(steps=jnp.zeros_like(clients.steps)))[1]


def equally_weighted(algorithm: Algorithm, *, once: bool = True) -> Algorithm:
    """The same method, to which every client that is present weighs 1; a weight that is none stays and is dropped.

    With `once`, a client that is drawn twice in a round takes part once, so that a sum which the server keeps of the
    clients' states stays their sum. Otherwise it counts twice, as in FedAvg.
    """

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        cohort = as_harmless(cohort.without_repeats() if once else cohort, cohort)
        return algorithm.round(state, cohort._replace(weight=jnp.where(cohort.weight > 0, 1.0, cohort.weight)), key)

    return declared(wrapped(algorithm, round=round_fn), weighs_equally=True)


def measured(where: str, work: ClientWork) -> tuple[ClientWork, Callable[[Tree], Tree]]:
    """The same work, which keeps `(pseudo-gradient, length)`, and `params -> zeros` in the shapes of that length.

    The length is how far its optimizer would have gone along a constant gradient of 1. With plain SGD it
    is the learning rate times the local steps; with momentum, a decaying rate or a proximal term, the
    rate times the norm of the vector a_i of Wang et al. 2020 (arXiv:2007.07481). To that end a single
    number is trained beside the model, so the optimizer must act on each number alone, and linearly. An optimizer with
    a mask, or with parts for parts of the model, has a length for each array, which `per_array` lays beside them.
    """
    optimizer = optimizer_of(where, work)

    def lengths(params: Tree) -> Tree:
        if not _optimizer.state_has(optimizer, params, optax.MaskedState):
            return jnp.zeros(())
        # As many axes as the array has, for masks that look at them.
        return jax.tree.map(lambda x: jnp.zeros((1,) * x.ndim, tree.wide_dtype(x)), params)

    def unit(params: Tree) -> float:
        return 1.0 if any(_optimizer.state_has(optimizer, params, kind) for kind in _SCALE_FREE) else _SMALL

    def gradient_fn(gradient, shared, client, params, batch):
        sums = gradient(shared._replace(params=shared.params["model"]), client, params["model"], batch)
        one = unit(params["model"]) * sums.examples
        if _optimizer.state_has(optimizer, params["model"], optax.ApplyIfFiniteState):
            one = _nan.where(tree.all_finite(sums.gradient), one, jnp.nan)  # a step left out leads nowhere
        ahead = jax.tree.map(lambda x: jnp.full_like(x, 1) * one, params["length"])
        return sums._replace(gradient={"model": sums.gradient, "length": ahead})

    # Apart, so that a link that looks at all of a tree, as clipping by its norm does, does not see the number.
    both = remade(
        where,
        work,
        gradient=gradient_fn,
        optimizer=lambda o: side_by_side(model=o, length=_of_auxiliary(switched_off(o))),
    )

    def with_length(shared: Shared, client: Cohort) -> Shared:
        return shared._replace(params={"model": shared.params, "length": statistics.Auxiliary(lengths(shared.params))})

    both = seen_as(both, with_length)

    def finish_fn(shared, client, carry):
        kept, added = both.finish(shared, client, carry)
        return (kept["model"], jax.tree.map(lambda x: x / unit(shared.params), kept["length"].value)), added

    return both._replace(finish=finish_fn), lengths


def _of_auxiliary(optimizer: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    """The same optimizer for the value of an `Auxiliary` node, so that its masks find the tree that they expect."""
    inner = optax.with_extra_args_support(optimizer)

    def update_fn(updates, state, params, *, anchor, **extra_args):
        updates, state = inner.update(updates.value, state, params.value, anchor=anchor.value, **extra_args)
        return statistics.Auxiliary(updates), state

    return optax.GradientTransformationExtraArgs(lambda params: inner.init(params.value), update_fn)


def per_array(lengths: Tree, like: Tree) -> Tree:
    """The lengths of paths as a tree with a number for each array of `like`."""
    if jax.tree.structure(lengths) == jax.tree.structure(like):
        return lengths
    return jax.tree.map(lambda x: lengths, like)


def side_by_side(**optimizers: optax.GradientTransformation) -> optax.GradientTransformationExtraArgs:
    """Descends the parts of a dict of params each with its own optimizer."""
    optimizers = {name: optax.with_extra_args_support(o) for name, o in optimizers.items()}

    def update_fn(updates, state, params=None, *, anchor, **extra_args):
        pairs = {
            name: o.update(updates[name], state[name], params[name], anchor=anchor[name], **extra_args)
            for name, o in optimizers.items()
        }
        return {name: pair[0] for name, pair in pairs.items()}, {name: pair[1] for name, pair in pairs.items()}

    return optax.GradientTransformationExtraArgs(
        lambda params: {name: o.init(params[name]) for name, o in optimizers.items()}, update_fn
    )


def scaled(by: jax.Array, params: Tree) -> Tree:
    """Every leaf times a number, in its own dtype."""
    return jax.tree.map(lambda x: (by * x).astype(x.dtype), params)


def chosen(params: Tree, holds: Callable[[str], bool]) -> Tree:
    """The leaves for whose path, such as `"dense/kernel"`, a condition holds, with None for the others."""
    return tree.split(params, holds)[0]
