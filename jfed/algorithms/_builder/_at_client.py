"""Makes the work of a client from the functions of a method of `build`."""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import statistics, tree
from jfed.algorithms._builder import _down
from jfed.algorithms._builder._forward import Client, Forward, Setting, no_loss
from jfed.algorithms._stages import warn_if_cut
from jfed.algorithms._work import measured, per_array, remade
from jfed.core import ClientWork, Cohort, Shared, Tree
from jfed.local._keeping import KeepingWork
from jfed.local.gradients import Batch, Gradient, Sums, mean_of
from jfed.local.training import Carry, _finish


class AtClient(NamedTuple):
    """The arguments of `build` that concern a client; None stands for what FedAvg does."""

    where: str
    work: ClientWork
    model: Any
    memory: Callable | None
    begin: Callable | None
    loss: Callable | None
    gradient_term: Callable | None
    up: Callable | None
    path_length: bool


class Result(NamedTuple):
    """What a client has made of a round."""

    message: Tree
    memory: Tree
    statistics: list  # the `Running` nodes of the global model, minus those of the trained one


class _Carry(NamedTuple):
    begun: Tree  # (first params, context), with an `_Input` for each array that is one of the round's inputs
    training: Tree


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class _Input:
    """Stands for an array that a step can read where it lies, such as the global model as a teacher."""

    place: int


def client_work(method: AtClient, packed: Callable[[Result, Tree], Tree]) -> ClientWork:
    """The work of a method, which keeps `packed(result, shapes of the global model)`."""
    training = method.work if method.gradient_term is None else _with_gradient_term(method)
    if method.path_length:
        training, _ = measured(method.where, training)

    def with_loss(seen: Shared, shared: Shared, applied: list[bool]) -> Shared:
        if method.loss is None:
            return seen
        return seen._replace(objective=_objective(method, jax.tree.structure(shared.params), applied))

    def start_fn(shared: Shared, client: Cohort) -> _Carry:
        first, context = _begin(method, _down.received(shared, client), shared, client)
        places = {id(x): place for place, x in enumerate(_inputs(shared, client))}
        begun = jax.tree.map(lambda x: _Input(places[id(x)]) if id(x) in places else jnp.asarray(x), (first, context))
        seen = with_loss(shared._replace(params=first, extra=context), shared, [])  # a work may take a gradient here
        return _Carry(begun, training.start(seen, client))

    def step_fn(shared: Shared, client: Cohort, carry: _Carry, t: jax.Array) -> _Carry:
        applied = list[bool]()
        seen = with_loss(_as_begun(shared, client, carry), shared, applied)
        stepped = training.step(seen, client, carry.training, t)
        if method.loss is not None and not applied:
            raise ValueError(no_loss(method.where))
        return _Carry(carry.begun, stepped)

    def finish_fn(shared: Shared, client: Cohort, carry: _Carry) -> tuple[Tree, Tree]:
        seen = _as_begun(shared, client, carry)
        change, added = training.finish(seen, client, carry.training)
        length = None
        if method.path_length:
            change, length = change[0], per_array(change[1], change[0])
        last = _last(method, carry.training, seen.params, change)
        if method.up is None:
            result = Result(change, client.state, running(change))
        else:
            result = _up(method, seen, client, last, length)
        if _starts_elsewhere(shared, seen.params):
            result = result._replace(statistics=optax.tree.sub(running(shared.params), running(last)))
        return packed(result, shared.params), added

    kind = KeepingWork if isinstance(method.work, KeepingWork) else ClientWork
    return kind(method.work.steps, start_fn, step_fn, finish_fn, by_example=method.work.by_example)


def _last(method: AtClient, carry: Tree, first: Tree, change: Tree) -> Tree:
    """The trained parameters; they are read where they lie if possible, since `first - change` is rounded."""
    if not isinstance(carry, Carry):
        return optax.tree.sub(first, change)
    trained = carry.params["model"] if method.path_length else carry.params
    if method.work.finish is _finish:
        return trained
    # A work may report another change than it has made, as a malicious client does.
    return jax.tree.map(lambda w, d, v: jnp.where(d == w - v, v, w - d), first, change, trained)


def _starts_elsewhere(shared: Shared, first: Tree) -> bool:
    """Whether a client that was sent the global model trains the same running statistics from other values."""
    if not _down.is_global_model(shared) or shapes(running(first)) != shapes(running(shared.params)):
        return False
    pairs = zip(jax.tree.leaves(running(first)), jax.tree.leaves(running(shared.params)), strict=True)
    return any(own is not sent for own, sent in pairs)


def without_examples(method: AtClient, got: Tree, params: Tree) -> Result:
    """The result of a client that has no examples and takes no step, for its shapes."""
    zero = jnp.int32(0)
    client = Cohort(zero, zero, zero, zero, jnp.ones(()), state=() if method.memory is None else method.memory(params))
    shared = Shared(params, None, jax.random.key(0), zero)
    first, context = _begin(method, got, shared, client)
    if method.up is None:
        return Result(first, client.state, running(first))
    length = per_array(measured(method.where, method.work)[1](first), first) if method.path_length else None
    return _up(method, shared._replace(params=first, extra=context), client, first, length)


def _begin(method: AtClient, got: Tree, shared: Shared, client: Cohort) -> tuple[Tree, Tree]:
    if method.begin is None:
        return got, got
    begun = method.begin(got, Client(Setting(method.where, method.model), method.work, shared, client))
    return _pair(method.where, "begin", begun, "(the parameters to train, the context)")


def _up(method: AtClient, shared: Shared, client: Cohort, last: Tree, path_length: Tree) -> Result:
    assert method.up is not None
    seen = Client(Setting(method.where, method.model), method.work, shared, client, path_length)
    message, memory = method.up(shared.params, last, shared.extra, seen), client.state
    if method.memory is not None:
        message, memory = _pair(method.where, "up", message, "(the message, the new memory), since it has `memory`")
        memory = like_before(method.where, "up", "memory", memory, client.state)
    change = optax.tree.sub(running(shared.params), running(last))
    return Result(jax.tree.map(jnp.asarray, message), memory, change)


def _pair(where: str, function: str, returned: Any, wanted: str) -> tuple[Tree, Tree]:
    if type(returned) is not tuple or len(returned) != 2:
        raise ValueError(f"{where}({function}): it returned a {type(returned).__name__}; return a pair {wanted}.")
    return returned


def like_before(where: str, function: str, name: str, new: Tree, old: Tree) -> Tree:
    """Casts what a function has returned to the dtypes of the tree that it replaces, whose shapes it must have."""
    found, wanted = ({path: jnp.shape(x) for path, x in tree.by_path(one).items()} for one in (new, old))
    if found != wanted or jax.tree.structure(new) != jax.tree.structure(old):  # type: ignore[operator]
        path = next((path for path in [*wanted, *found] if found.get(path) != wanted.get(path)), None)
        given, needed = (f"shape {one[path]}" if path in one else "nothing" for one in (found, wanted))
        detail = "other containers" if path is None else f"{given} at {path!r}, where the {name} has {needed}"
        raise ValueError(f"{where}({function}): its result has {detail}; return a tree in the shapes of the {name}.")
    warn_if_cut(f"{where}({function})", name, new, old)
    return jax.tree.map(lambda x, before: jnp.asarray(x, jnp.asarray(before).dtype), new, old)


def running(params: Tree) -> list:
    """The nodes of a model that hold running statistics."""
    nodes = jax.tree.leaves(params, is_leaf=statistics.is_running)
    return [node for node in nodes if tree.has_running(node)]


def shapes(nodes: Tree) -> Tree:
    """The shape of each leaf."""
    return jax.tree.map(jnp.shape, nodes)


def _inputs(shared: Shared, client: Cohort) -> list[jax.Array]:
    return jax.tree.leaves((shared.params, shared.extra, client.state))


def _as_begun(shared: Shared, client: Cohort, carry: _Carry) -> Shared:
    """The inputs of local training: the first parameters as the model, and the context as `extra`."""
    inputs = _inputs(shared, client)
    first, context = jax.tree.map(
        lambda x: inputs[x.place] if isinstance(x, _Input) else x, carry.begun, is_leaf=lambda x: isinstance(x, _Input)
    )
    return shared._replace(params=first, extra=context)


def _objective(method: AtClient, structure: Any, applied: list[bool]) -> Callable:
    def objective(loss: Callable, shared: Shared, params: Tree, batch: Batch) -> Any:
        assert method.loss is not None
        applied.append(True)
        setting = Setting(method.where, method.model, loss, structure)
        values = method.loss(Forward(setting, params, batch.examples, batch.real, batch.key), shared.extra)
        if not setting.counts or jnp.shape(values) != batch.real.shape:
            return values
        return values * setting.counts[0], setting.counts[0]  # an example weighs as much as in the work's own loss

    return jax.tree_util.Partial(objective)  # a pytree, as all of `Shared` is


def _with_gradient_term(method: AtClient) -> ClientWork:
    def gradient_fn(gradient: Gradient, shared: Shared, client: Cohort, params: Tree, batch: Callable) -> Sums:
        assert method.gradient_term is not None
        sums = gradient(shared, client, params, batch)
        term = tree.without_running(method.gradient_term(mean_of(sums), params, shared.extra))
        total = jax.tree.map(lambda g, a: g + (sums.examples * a).astype(g.dtype), sums.gradient, term)
        return sums._replace(gradient=total)

    return remade(method.where, method.work, gradient=gradient_fn)
