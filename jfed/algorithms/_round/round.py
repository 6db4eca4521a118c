"""One federated round: broadcast, train, combine, step, remember.

It knows no protection. Noise, masks and robust rules are parts behind `Combination`.

Notation: N clients in the population, C in the cohort.
"""

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _validate
from jfed._programs import _nan
from jfed._training import _keys, _optimizer
from jfed.algorithms._round import client
from jfed.algorithms._round.client import ClientSide, Trained
from jfed.algorithms._round.combination import Combination, Combined
from jfed.core import ClientMap, Cohort, Shared, Traffic, Tree

_DECLARE_MESSAGE = 'Wrap your compressor in compress.operator, as in "Your own compressor" of docs/compression.md'


class FederatedState(NamedTuple):
    """State of a federated method between rounds.

    Attributes:
      params: the global model, w.
      server: state of the server optimizer.
      aggregator: state of the aggregator, or of the summation; () for the weighted mean.
      uplink: leaves [N, ...], each client's uplink state; with `keep_optimizer=True`, also that of its optimizer.
      memory: leaves [N, ...], what a method remembers of each client.
      round: [] int32, rounds completed.
      known: the model as clients have it, where that is not `params`.
    """

    params: Tree
    server: Tree
    aggregator: Tree
    uplink: Tree
    memory: Tree
    round: jax.Array
    known: Tree = ()


class WithMetrics(NamedTuple):
    """What a server optimizer may return in place of its state, to add numbers to the round's metric `"server"`."""

    state: Tree
    metrics: dict[str, jax.Array]


@dataclasses.dataclass(frozen=True, eq=False)
class Parts:
    """What a round is made of; `federated` documents `server`, `client_map` and `broadcast`."""

    side: ClientSide
    combination: Combination
    server: optax.GradientTransformationExtraArgs
    client_map: ClientMap
    broadcast: Callable[[Tree, Shared, Cohort], Tree] | None


def one_round(parts: Parts, state: FederatedState, cohort: Cohort, key: jax.Array) -> tuple[FederatedState, dict]:
    """Returns the state after a round, and the metrics that `federated` lists."""
    if not isinstance(state, FederatedState):
        raise ValueError(
            f"round(state={type(state).__name__}): this is not a state of the method; it must be what "
            "method.init(params) made, or what an earlier round returned."
        )
    if _optimizer.nodes(state.uplink, _optimizer.SummedByServer):
        cohort = cohort.without_repeats()

    shared, clients = _broadcast(parts, state, cohort, _keys.portable(key))
    trained = client.trained(parts.side, parts.combination, parts.client_map, shared, clients)
    combined = parts.combination.combine(parts.side, state.aggregator, state.params, trained)
    params, server, of_server = _step(parts, state, trained, combined)
    uplink, memory = _remember(parts, state, trained, combined)

    after = FederatedState(params, server, combined.state, uplink, memory, state.round + 1, state.known)
    return after, trained.metrics() | {"traffic": _traffic(parts, state, trained)} | combined.metrics | of_server


def first_state(parts: Parts, params: Tree) -> FederatedState:
    """The state before the first round."""
    _validate.parts("init", params=params)
    params = jax.tree.map(jnp.asarray, params)

    def shared_with(clients: Cohort) -> Shared:
        shared = Shared(params, None, jax.random.key(0), jnp.int32(0))
        if parts.broadcast is None:
            return shared
        return shared._replace(extra=parts.broadcast(parts.server.init(params), shared, clients))

    all_clients = client.first_states(parts.side, params, shared_with)
    state = FederatedState(
        params=params,
        aggregator=_optimizer.strongly_typed(parts.combination.init(parts.side, params)),
        server=_optimizer.strongly_typed(parts.server.init(params)),
        **all_clients,
        round=jnp.zeros((), jnp.int32),
    )
    _check_sums(parts, state)
    return _optimizer.unshared(state)


def knows_model(state: Tree) -> bool:
    """Whether clients have the model from a function around the method, which also counts its bytes."""
    return isinstance(state, FederatedState) and bool(jax.tree.leaves(state.known))


def _check_sums(parts: Parts, state: FederatedState) -> None:
    """If clients add up their messages, as in EF21, the server must have the same sum."""
    if not _optimizer.nodes(state.uplink, _optimizer.SummedByServer):
        return
    fault = parts.combination.distortion()
    kept = {x.shape for x in jax.tree.leaves((state.server, state.aggregator))}
    if not kept or (kept == {()} and any(x.ndim for x in jax.tree.leaves(state.params))):  # at most a count of steps
        fault = (
            "the server optimizer keeps no sum of them",
            "Give server=optax.chain(compress.ef21_server(), optax.sgd(1.0))",
        )
    if fault is not None:
        what = f"federated(uplink=ef21(...)): the server must add up the messages as they were sent, but {fault[0]}"
        raise ValueError(f"{what}. {fault[1]}.")


def _broadcast(parts: Parts, state: FederatedState, cohort: Cohort, key: jax.Array) -> tuple[Shared, Cohort]:
    """What every client receives, and the clients, each with its uplink state, its memory and its prepared row."""
    shared = Shared(state.known if knows_model(state) else state.params, cohort.examples, key, state.round)
    remembered = tree.take({"uplink": state.uplink, "memory": state.memory}, cohort.ids)
    if parts.side.memory is None:  # a method that drives this one may have brought it along
        remembered["memory"] = cohort.state
    clients = cohort._replace(examples=(), state=remembered)
    if parts.broadcast is not None:
        shared = shared._replace(extra=parts.broadcast(state.server, shared, client.for_work(clients)))
    prepared = parts.combination.prepare(parts.side, state.aggregator, shared, client.for_work(clients))
    return shared, clients._replace(state=remembered | prepared)


def _step(parts: Parts, state: FederatedState, trained: Trained, combined: Combined) -> tuple[Tree, Tree, dict]:
    """The model and the server optimizer's state after its step, and the metrics that it has added."""
    readable = trained.of_round() | {"extra": trained.shared.extra} | combined.readable
    metrics = {}
    try:
        updates, server = parts.server.update(combined.mean, state.server, state.params, **readable)
        if isinstance(server, WithMetrics):
            server, numbers = server
            may_have_reports = readable.get("reports", 1) > 0
            metrics["server"] = {name: _nan.where(may_have_reports, x, jnp.nan) for name, x in numbers.items()}
        _check_step(updates, state.params)
        params = optax.apply_updates(state.params, updates)
    except (TypeError, ValueError) as error:
        misfit = _misfit(parts.side, trained)
        if misfit and _steps_without_uplink(parts, state, trained, readable):
            raise ValueError(f"{misfit}. {_DECLARE_MESSAGE}.") from error
        raise
    if parts.side.uplink is not None:
        _check_broadcast(parts.side, trained, updates, params=state.params)
    after = params, server
    if combined.steps is not None:
        after = tree.select(combined.steps, after, (state.params, state.server))
    return *after, metrics


def _check_step(updates: Tree, params: Tree) -> None:
    """Raises a `ValueError` if a step would be broadcast into the model, as the rows of all clients would."""
    steps = tree.by_path(updates)
    for path, x in tree.by_path(params).items():
        if path in steps and jnp.ndim(steps[path]) > x.ndim:
            raise ValueError(
                f"federated(aggregator, server): the aggregated update{f' at {path!r}' if path else ''} has the shape "
                f"{jnp.shape(steps[path])}, but the parameter has {x.shape}. Make the aggregator combine every leaf "
                f"over the clients, as optax.partition({{'robust': aggregate.median(), 'others': aggregate.mean()}}, "
                "labels) does."
            )


def _check_broadcast(side: ClientSide, trained: Trained, updates: Tree, *, params: Tree) -> None:
    """Refuses a step with the wrong shapes of the uplink's message; a server may also decode that message itself."""
    if _shapes(updates) != _shapes(params) and (misfit := _misfit(side, trained)):
        raise ValueError(f"{misfit}, and would be broadcast into the model. {_DECLARE_MESSAGE}.")


def _misfit(side: ClientSide, trained: Trained) -> str:
    """Says how the uplink's message decodes to other arrays than the update that it stands for; "" if it does not."""
    if side.uplink is None:
        return ""
    given = _shapes(jax.eval_shape(side.decoded_model, trained.shared))
    decoded = _shapes(jax.eval_shape(side.decoded, trained.message, trained.shared))
    if len(given) != len(decoded):
        return (
            f"federated(uplink=...): after compression, an update of {len(given)} arrays decodes to {len(decoded)} "
            "arrays"
        )
    for shape, decoded_shape in zip(given, decoded, strict=True):
        if shape != decoded_shape:
            return (
                f"federated(uplink=...): after compression, an array of shape {shape} decodes to shape {decoded_shape}"
            )
    return ""


def _steps_without_uplink(parts: Parts, state: FederatedState, trained: Trained, readable: dict) -> bool:
    """Whether the server could step along an update that no uplink has changed."""

    def stepped() -> Tree:
        update = parts.side.decoded_model(trained.shared)
        updates, _ = parts.server.update(update, state.server, state.params, **readable)
        return optax.apply_updates(state.params, updates)

    try:
        jax.eval_shape(stepped)
    except Exception:
        return False
    return True


def _shapes(arrays: Tree) -> list[tuple[int, ...]]:
    return [jnp.shape(x) for x in jax.tree.leaves(arrays)]


def _remember(parts: Parts, state: FederatedState, trained: Trained, combined: Combined) -> tuple[Tree, Tree]:
    """The uplink states and memories of all N clients after the round; absent clients keep theirs."""
    clients, remembered = trained.clients, trained.kept["remembered"]
    before, after = (state.uplink, state.memory), (remembered["uplink"], remembered["memory"])
    if parts.side.memory is None:
        before, after = (before[0], ()), (after[0], ())
    is_changed = (clients.steps > 0) | (clients.weight != 0)
    if combined.is_accepted is not None:
        is_changed &= combined.is_accepted
    past_last_row = jnp.iinfo(jnp.int32).max  # where nothing is written
    return tree.put(before, jnp.where(is_changed, clients.ids, past_last_row), after)


def _traffic(parts: Parts, state: FederatedState, trained: Trained) -> Traffic:
    """Measures the usual messages: the model to clients that hold data, and the update from those that have a weight.

    The model does not count if clients know it from elsewhere, `state.known`: the function that sends it counts it.
    """
    shared, clients = trained.shared, trained.clients
    model = () if knows_model(state) else shared.params
    down = tree.count_bytes(tree.nbytes((model, shared.extra)), clients.size > 0)
    return Traffic(clients.ids, up=parts.combination.nbytes(parts.side, trained), down=down)
