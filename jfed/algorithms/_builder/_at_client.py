"""Makes the work of a client from the functions of a method of `build`."""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import statistics, tree
from jfed.algorithms._builder import _after_step, _down, _indices, _phases
from jfed.algorithms._builder._client import Client, no_loss, of_step
from jfed.algorithms._builder._forward import Forward, Setting, in_one_pass
from jfed.algorithms._builder._returned import check_term, explaining, like_before, own_containers, pair
from jfed.algorithms._work import measured, per_array, remade
from jfed.compress import _rounding
from jfed.core import ClientWork, Cohort, Shared, Tree
from jfed.local import _terms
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
    after_step: Callable | None
    of_gradients: bool = False  # whether the work only computes a gradient, which `up` gets
    trains: _phases.Trains | None = None
    nested: Callable | None = None  # `(tree, like=None) -> tree`, if parts of state_dicts reach the client


class Result(NamedTuple):
    """What a client has made of a round."""

    message: Tree
    memory: Tree
    statistics: list  # the `Running` nodes of the global model, minus those of the trained one
    sends_model: bool = False  # whether the message is the trained model itself


class _Carry(NamedTuple):
    begun: Tree  # (first params, context), with an `_Input` for each array that is one of the round's inputs
    training: Tree
    terms: _terms.Terms  # that phases in `begin` have logged


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class _Input:
    """Stands for an array that a step can read where it lies, such as the global model as a teacher."""

    place: int


def client_work(method: AtClient, packed: Callable[[Result, Tree], Tree]) -> ClientWork:
    """The work of a method, which keeps `packed(result, shapes of the global model)`."""
    training = method.work if method.gradient_term is None else _with_gradient_term(method)
    if method.trains is not None:
        training = _phases.work_of(method.where, training, None, method.trains)
        method = method._replace(loss=method.loss or _loss_of_work)
    if method.path_length:
        training, _ = measured(method.where, training)

    def with_loss(seen: Shared, shared: Shared, client: Cohort, applied: list[bool], t: jax.Array | int = 0) -> Shared:
        if method.loss is None:
            return seen
        setting = Setting(method.where, method.model, structure=jax.tree.structure(shared.params), step=t)
        setting.models_sent = functools.partial(_models_sent, shared, client, seen.params)
        return seen._replace(objective=_objective(method, setting, applied))

    def with_hook(seen: Shared, client: Cohort, t: jax.Array | int) -> ClientWork:
        if method.after_step is None:
            return training
        return _after_step.hooked(method.where, training, seen.extra, _hook(method, seen, client, t))

    def start_fn(shared: Shared, client: Cohort) -> _Carry:
        beginning = client_of(method, shared, client, stream=0)
        first, context = _begin(method, _down.received(shared, client), beginning)
        places = {id(x): place for place, x in enumerate(_inputs(shared, client))}
        if jax.config.jax_disable_jit:  # a loop or a branch may then return an input for some clients only
            places = {}
        begun = jax.tree.map(lambda x: _Input(places[id(x)]) if id(x) in places else jnp.asarray(x), (first, context))
        seen = with_loss(shared._replace(params=first, extra=context), shared, client, [])  # it may take a gradient
        if method.after_step is not None:  # the training holds the context
            begun = begun[0], ()
        terms = _terms.added(_terms.none(shared), *beginning._log.phases)
        return _Carry(begun, with_hook(seen, client, 0).start(seen, client), terms)

    def step_fn(shared: Shared, client: Cohort, carry: _Carry, t: jax.Array) -> _Carry:
        applied = list[bool]()
        seen = with_loss(_as_begun(method, shared, client, carry), shared, client, applied, t)
        with explaining(_wrong_start(method, seen.params, shared.params) if method.loss is None else None):
            stepped = with_hook(seen, client, t).step(seen, client, carry.training, t)
        if method.loss is not None and not applied:
            raise ValueError(no_loss(method.where))
        return carry._replace(training=stepped)

    def finish_fn(shared: Shared, client: Cohort, carry: _Carry) -> tuple[Tree, Tree]:
        seen = _as_begun(method, shared, client, carry)
        change, added = training.finish(seen, client, carry.training)
        length = None
        if method.path_length:
            change, length = change[0], per_array(change[1], change[0])
        last = _last(method, carry.training, seen.params, change)
        ending = client_of(method, seen, client, stream=1, path_length=length)
        if method.up is None:
            result = Result(change, client.state, running(change))
        else:
            result = _up(method, seen, ending, change if method.of_gradients else last)
        if "terms" in added:
            added = added | {"terms": _terms.added(added["terms"], carry.terms, *ending._log.phases)}
        if _starts_elsewhere(shared, seen.params):
            result = result._replace(statistics=optax.tree.sub(running(shared.params), running(last)))
        with explaining(_wrong_start(method, seen.params, shared.params) if method.up is None else None):
            return packed(result, shared.params), added

    start, step, finish = _indices.on_demand(start_fn), _indices.on_demand(step_fn), _indices.on_demand(finish_fn)
    work = method.work
    return ClientWork(work.steps, start, step, finish, by_example=work.by_example, keeps_optimizer=work.keeps_optimizer)


def _models_sent(shared: Shared, client: Cohort, first: Tree) -> list[Tree]:
    """What a client was sent, or the first part of that; and the parameters that it began with."""
    got = _down.received(shared, client)
    return [got[0] if isinstance(got, tuple) and got else got, first]


def _wrong_start(method: AtClient, first: Tree, params: Tree) -> str | None:
    """The slip of a method whose clients train another tree than the model, should that fail."""
    if jax.tree.structure(first) == jax.tree.structure(params):  # type: ignore[operator]
        return None
    if method.begin is None:
        return (
            f"{method.where}(down): its result has a different structure than the model, and without `begin` clients "
            "train all of it. Add a function `begin` that returns (the parameters to train, the context)."
        )
    return (
        f"{method.where}(begin): its first result has a different structure than the model's parameters. Return (the "
        "parameters to train, the context), or write a `loss` and an `up` that accept this structure."
    )


def _hook(method: AtClient, seen: Shared, client: Cohort, t: jax.Array | int) -> _after_step.Hook:
    def hook(batch: Batch | None, before: Tree, after: Tree, context: Tree) -> tuple[Tree, Tree]:
        assert method.after_step is not None
        where = method.where
        forward = of_step(Setting(where, method.model, step=t), method.work, seen, client, before, batch)
        returned = method.after_step(forward, *own_containers((after, context)))
        params, changed = pair(where, "after_step", returned, "(the parameters, the context)")
        params = like_before(where, "after_step", "model", params, after)
        return params, like_before(where, "after_step", "context", changed, context)

    return hook


def client_of(method: AtClient, shared: Shared, client: Cohort, stream: int, path_length: Tree = None) -> Client:
    """The client of `begin` or `up`; each has its own `stream` of batches for further training."""
    train = functools.partial(_trained_again, method, stream)
    return Client(Setting(method.where, method.model), method.work, shared, client, path_length, train)


def _trained_again(
    method: AtClient, stream: int, shared: Shared, client: Cohort, first: Tree, context: Tree, phase: _phases.Phase
) -> tuple[Tree, _terms.Terms]:
    """The parameters after another phase of training, or the gradient if it takes no steps; and its logged terms."""
    if not method.of_gradients:
        shared = shared._replace(key=jax.random.fold_in(shared.key, stream))
    last, added = trained(in_phase(method, phase), shared, client, first, context)
    return last, added.get("terms", {})


def in_phase(method: AtClient, phase: _phases.Phase) -> AtClient:
    """The method with the loss, optimizer and trained parameters of a phase. Its hooks belong to its own loss."""
    if phase.loss is not None:
        method = method._replace(loss=phase.loss, gradient_term=None, after_step=None, trains=None)
    work = _phases.work_of(method.where, method.work, phase.optimizer, None)
    return method._replace(work=work, trains=method.trains if phase.trains is None else phase.trains)


def trained(method: AtClient, shared: Shared, client: Cohort, first: Tree, context: Tree) -> tuple[Tree, dict]:
    """Runs the local steps of one client; returns its last parameters, and the sums of its loss."""
    steps_alone = method._replace(
        begin=lambda got, client: (first, context), up=lambda first, last, *_: last, memory=None, path_length=False
    )
    work = client_work(steps_alone, lambda result, params: result.message)
    carry = work.start(shared, client)
    carry = jax.lax.fori_loop(0, client.steps, lambda t, carry: work.step(shared, client, carry, t), carry)
    return work.finish(shared, client, carry)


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
    first, context = _begin(method, got, client_of(method, shared, client, stream=0))
    if method.up is None:
        return Result(first, client.state, running(first))
    length = per_array(measured(method.where, method.work)[1](first), first) if method.path_length else None
    seen = shared._replace(params=first, extra=context)
    return _up(method, seen, client_of(method, seen, client, stream=1, path_length=length), first)


def _begin(method: AtClient, got: Tree, client: Client) -> tuple[Tree, Tree]:
    if method.begin is None:
        return got, got
    begun = method.begin(got, client)
    first, context = pair(method.where, "begin", begun, "(the parameters to train, the context)")
    return first if method.nested is None else method.nested(first), context


def _up(method: AtClient, shared: Shared, client: Client, last: Tree) -> Result:
    assert method.up is not None
    before = own_containers(client.memory)
    message, memory = method.up(shared.params, last, shared.extra, client), before
    if method.memory is not None:
        message, memory = pair(
            method.where, "up", message, "(the message, the new memory), since the method has `memory`"
        )
        memory = memory if method.nested is None else method.nested(memory, before)
        memory = like_before(method.where, "up", "memory", memory, before)
    if method.of_gradients:
        return Result(_rounding.mapped(jnp.asarray, message), memory, running(last))
    change = optax.tree.sub(running(shared.params), running(last))
    return Result(_rounding.mapped(jnp.asarray, message), memory, change, sends_model=message is last)


def running(params: Tree) -> list:
    """The nodes of a model that hold running statistics."""
    nodes = jax.tree.leaves(params, is_leaf=statistics.is_running)
    return [node for node in nodes if tree.has_running(node)]


def shapes(nodes: Tree) -> Tree:
    """The shape of each leaf."""
    return jax.tree.map(jnp.shape, nodes)


def _inputs(shared: Shared, client: Cohort) -> list[jax.Array]:
    return jax.tree.leaves((shared.params, shared.extra, client.state))


def _as_begun(method: AtClient, shared: Shared, client: Cohort, carry: _Carry) -> Shared:
    """The inputs of local training: the first parameters as the model, and the context as `extra`."""
    inputs = _inputs(shared, client)
    first, context = jax.tree.map(
        lambda x: inputs[x.place] if isinstance(x, _Input) else x, carry.begun, is_leaf=lambda x: isinstance(x, _Input)
    )
    if method.after_step is not None:
        context = _after_step.context_in(carry.training)
    return shared._replace(params=first, extra=context)


def _objective(method: AtClient, common: Setting, applied: list[bool]) -> Callable:
    def objective(loss: Callable, shared: Shared, params: Tree, batch: Batch) -> Any:
        assert method.loss is not None
        applied.append(True)
        setting = dataclasses.replace(common, loss=loss, counts=[])
        forward = Forward(setting, _phases.with_frozen(params, method.trains), *batch)
        values, terms = _terms.split(in_one_pass(method.loss, forward, shared.extra))
        if isinstance(values, tuple):
            _check_pair(method.where, values)
        elif setting.counts and jnp.shape(values) == batch.real.shape:
            values = values * setting.counts[0], setting.counts[0]  # an example weighs as in the work's own loss
        return (values, terms) if terms else values

    return jax.tree_util.Partial(objective)  # a pytree, as all of `Shared` is


def _loss_of_work(batch: Forward, context: Tree) -> jax.Array:
    return batch.loss


def _check_pair(where: str, values: tuple) -> None:
    """Integers can only be counts, and floats may be a term that was meant to be logged."""
    if len(values) == 2 and jnp.issubdtype(getattr(values[1], "dtype", int), jnp.floating):
        raise ValueError(
            f"{where}(loss): it returns a pair of floats, whose second value may be a count or a term to log. To log "
            "a term, return (loss, {'name': term}); return a count as an integer, or divide by it in the loss."
        )


def _with_gradient_term(method: AtClient) -> ClientWork:
    def gradient_fn(gradient: Gradient, shared: Shared, client: Cohort, params: Tree, batch: Callable) -> Sums:
        assert method.gradient_term is not None
        sums = gradient(shared, client, params, batch)
        term = method.gradient_term(mean_of(sums), params, shared.extra)
        check_term(method.where, term, params)
        term = tree.without_running(term)
        total = jax.tree.map(lambda g, a: g + (sums.examples * a).astype(g.dtype), sums.gradient, term)
        return sums._replace(gradient=total)

    return remade(method.where, method.work, gradient=gradient_fn)
