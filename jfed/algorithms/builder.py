"""Builds a federated method from a few plain functions, each of which does what FedAvg does unless it is given.

A round, with the functions in their order:

    server   chosen, state = select(cohort, params, state, server)
             got = down(params, state, id)
    client   first, context = begin(got, client)
             each local step descends loss(batch, context), plus gradient_term(gradient, params, context)
             params, context = after_step(batch, params, context)
             message, memory = up(first, last, context, client)
    server   params, state = update(mean of the messages, params, state, server)

The page "Compiled methods" of the manual has examples, as has each file of `jfed.algorithms` that calls `build`.

Notation: N clients, C of them in the cohort, B examples in a batch.
"""

import difflib
import functools
import inspect
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._base import _validate
from jfed._cpu import _cores
from jfed._storage import _offload
from jfed._training import _keys
from jfed._training._declaration import wrapped
from jfed._training._traffic import MODEL, UPDATE, Round
from jfed.algorithms._builder import _at_client, _at_server, _down, _first_keys, _first_types, _selection
from jfed.algorithms._builder._at_client import AtClient, Result
from jfed.algorithms._builder._at_server import AtServer, Server, Stack, Updated
from jfed.algorithms._builder._client import Client
from jfed.algorithms._builder._forward import Forward
from jfed.algorithms._builder._shares import Share
from jfed.algorithms._declaring import declared
from jfed.algorithms._round.client import TrackedByServer
from jfed.algorithms._round.round import FederatedState, knows_model
from jfed.algorithms._work import equally_weighted, specialised
from jfed.algorithms.federated import federated
from jfed.core import Algorithm, ClientWork, Cohort, Tree

__all__ = ["Client", "Forward", "Server", "Share", "Stack", "build"]


def build(
    work: ClientWork,
    model: Any = None,
    *,
    name: str = "build",
    state: Callable[..., Tree] | None = None,
    memory: Callable[..., Tree] | None = None,
    down: Callable[[Tree, Tree, jax.Array], Tree] | None = None,
    begin: Callable[[Tree, Client], tuple[Tree, Tree]] | None = None,
    loss: Callable[[Forward, Tree], Any] | None = None,
    gradient_term: Callable[[Tree, Tree, Tree], Tree] | None = None,
    up: Callable[[Tree, Tree, Tree, Client], Tree] | None = None,
    update: Callable[[Tree, Tree, Tree, Server], tuple[Tree, Tree] | tuple[Tree, Tree, dict]] | None = None,
    personal: Callable[[Tree, Tree], Tree] | None = None,
    nbytes: Callable[..., tuple[Any, Any]] | None = None,
    compressed: Sequence[str] | None = None,
    stacked: bool = False,
    equal_weights: bool = False,
    needs_mean: bool = False,
    path_length: bool = False,
    global_model: bool = True,
    after_step: Callable[[Forward, Tree, Tree], tuple[Tree, Tree]] | None = None,
    select: Callable[[Cohort, Tree, Tree, Server], tuple[jax.Array, Tree]] | None = None,
    tested_model: Callable[[Tree, Tree], Tree] | None = None,
    gradients: int | Callable[[jax.Array], jax.Array] | None = None,
    trains: Callable[[str], bool] | None = None,
    **options: Any,
) -> Algorithm:
    """Builds a federated method; it works with every option of `federated`, or refuses it with the reason.

    Running statistics become the clients' mean, whatever `up` and `update` do: the latter sees zeros in their place.
    Only in a `Share` and in a `Stack` are they arrays like any other. With `down`, they move by the clients' mean
    change, so a client that starts from other statistics than the global ones must send its own in a `Share`.

    The `key` of `state` and `memory` is the same for all seeds if the initial model is, as with weights that are all
    pretrained or all 0. A client whose `Share` has a negative weight is dropped, and counted in the metric "dropped".
    In a secure sum, `largest` must exceed the weights and the weighted values of a `Share`. With `local.full_batch`,
    `after_step` runs once a pass and sees its last chunk.

    The memory of an absent client does not change. To start each client differently, keep a flag in its memory, and
    draw from `client.key` in its first round. In a deployment, `down` runs at the server, the memory stays at the node,
    and whole arrays travel, although the entries of a `Share` without weight do not count as bytes.

    `server=` is refused beside an `update`, `keep_optimizer` beside `client.train`, and a compressed downlink if `down`
    does not send the global model. Running statistics are refused beside an `update` if clients train two models and
    their message has no `Share`.

    Args:
      work: the local training, such as `local.sgd(...)`.
      model: the model of the work's loss, if a function reads features or logits.
      name: of the method, for errors.
      state: `params -> tree`, the server's state before the first round; it needs `update`. A function
        `(params, key)` also gets a key that is derived from the initial model, and so differs by seed if that does.
      memory: `params -> tree`, what a client remembers before its first round; it needs `num_clients`. It may take a
        `key` too, which is the same for all clients.
      down: `(params, state, id) -> got`, what the server sends to a client; by default the global model.
      begin: `(got, client) -> (first, context)`, once a round at each `Client`: the parameters that it trains, and any
        tree for the next three functions. By default both are `got`.
      loss: `(batch, context) -> [B]`, where `batch` is a `Forward`; by default `batch.loss`, the loss of the work.
        DP-SGD clips its gradient as a whole. With a second result `{name: term}`, a run has the columns `train_NAME`.
      gradient_term: `(gradient, params, context) -> tree`, which is added to the mean gradient of each step, after
        the noise of DP-SGD and before the client optimizer.
      up: `(first, last, context, client) -> message`, or with `memory` `-> (message, new memory)`. `last` are the
        parameters after training. By default the message is the pseudo-gradient `first - last`. It may be any tree, and
        hold a `Share`; without `update` it must have the shape of the model.
      update: `(mean, params, state, server) -> (params, state)`, from the weighted mean of the messages; `server` is a
        `Server`. It is skipped if no client reports. By default the option `server`, an optimizer, descends the mean.
        A third result `{name: number}` is the round's metric `"server"`, and a recorded run's columns `server_NAME`.
      personal: `(got, memory) -> params`, the model of a client, from what it would be sent now.
      nbytes: `(params, id, round) -> (down, up)`, the bytes of a client whose arrays hold more than would travel, as
        masked sub-models do. An uplink or a secure sum sends whole arrays, and replaces the second. It may take the
        round's `common_key` too.
      compressed: the entries of a message, which is then a dict, that pass through the uplink, each by itself; others
        arrive as they were sent. By default the whole message passes through it.
      stacked: whether `update` gets the `Stack` of all messages in place of their mean.
      equal_weights: whether each client that takes part counts once, whatever its weight in the cohort. A server that
        tracks the mean of the clients' memories needs this.
      needs_mean: whether `update` is wrong if the sum is divided by a fixed number, as by `privacy.gaussian`,
        which is then refused. Reading `server.reports` has the same effect when the round is traced. Together with
        `memory` and `equal_weights` it says that the server tracks the clients' states: an aggregator warns, and under
        a privacy budget the memory follows the clipped message.
      path_length: whether `up` may read `client.path_length`; the optimizer must then be linear in the gradients.
      global_model: if False, `params` of the method is the mean of the personal models, which the noise of
        user-level DP does not cover.
      after_step: `(batch, params, context) -> (params, context)`, after each step of the client optimizer, which leads
        from `batch.params` to `params`. Later steps and `up` get the new context. It cannot change running statistics,
        and under DP-SGD it may read only `params` and `step` of the batch.
      select: `(cohort, params, state, server) -> (chosen, state)`, where `chosen` [C] bool says which of the sampled
        clients take part. The `Cohort` has no examples. It needs `update`, and is refused under user-level DP.
      tested_model: `(params, state) -> tree`, the global model to test, which is `params` of the method.
      gradients: for a work that only computes a gradient, such as `local.gradient`, which `up` then gets in place of
        `last`. It is the number of gradients of a client in a round, with those of `client.gradient`, or a function of
        the `common_key` that returns it; the metric `"steps"` and simulated clocks count them.
      trains: `path -> bool`, whether clients train a parameter, such as `model.is_head`; by default they train all.
      **options: `num_clients`, `client_map`, `uplink`, `aggregator`, `summed_as`, `normalise_by` and `server`, as in
        `federated`.

    Returns:
      The method. Its state is a `FederatedState`, whose field `server` is `state` and whose `memory` has leaves [N,
      ...].

    >>> import optax
    >>> from jfed import core, local
    >>> work = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.5), epochs=2)
    >>> fedprox = build(work, loss=lambda batch, w_global: batch.loss + (batch.params - w_global) ** 2 / 2)
    >>> population = core.Population(jnp.array([4.0]), jnp.array([0]), jnp.array([1]))
    >>> cohort = core.make_cohort(population, jnp.arange(1), steps=work.steps)
    >>> print(fedprox.round(fedprox.init(0.0), cohort, jax.random.key(0))[0].params)
    2.0
    """
    _validate.parts(name, work=work, **({} if model is None else {"model": model}))
    _check_names(name, options)
    state, memory = _first_keys.with_key(state, _first_keys.STATE), _first_keys.with_key(memory, _first_keys.MEMORY)
    of_gradients = gradients is not None
    at_client = AtClient(
        name, work, model, memory, begin, loss, gradient_term, up, path_length, after_step, of_gradients, trains
    )
    if compressed is not None:
        compressed = (compressed,) if isinstance(compressed, str) else tuple(compressed)
    at_server = AtServer(
        name, state, update, stacked, compressed, options, has_down=down is not None, work=work, model=model
    )
    _check(at_client, at_server, has_personal=personal is not None, global_model=global_model)
    if select is not None and update is None:
        raise ValueError(
            f"{name}(select=...): `select` shares the server's state with `update`, but no `update` was given. Pass a "
            "function as `update` too."
        )
    if tested_model is not None and not global_model:
        raise ValueError(
            f"{name}(tested_model=...): it chooses the global model to test, but global_model=False says that there is "
            "no global model. Leave out tested_model or global_model=False."
        )
    tracks_clients = needs_mean and equal_weights and memory is not None and not stacked
    inner = _federated(*_first_types.typed(at_client, at_server, down), down, tracks_clients)
    sent = (lambda params, state, i: params) if down is None else down

    def train(before: FederatedState, cohort: Cohort, key: jax.Array) -> tuple[FederatedState, dict]:
        if update is None or not isinstance(before, FederatedState):
            after, metrics = inner.round(before, cohort, key)
        else:
            after, metrics = inner.round(before._replace(server=Updated(before.params, before.server)), cohort, key)
            after = after._replace(params=after.server.params, server=after.server.state)
        if gradients is not None:
            count = gradients(_keys.common(key)) if callable(gradients) else gradients
            metrics = metrics | {"steps": metrics["steps"] * count, "gradients_of_each": jnp.asarray(count, jnp.int32)}
        return after, metrics

    def own_bytes(now: Round) -> tuple[jax.Array, jax.Array]:
        assert nbytes is not None
        drawn = {"common_key": _keys.common(now.key)} if _validate.takes(nbytes, "common_key") else {}
        return jax.vmap(lambda i: nbytes(now.before.params, i, now.before.round, **drawn))(now.cohort.ids)

    def bytes_down(now: Round) -> jax.Array:
        before, is_known = now.before, knows_model(now.before)
        got = _down.nbytes(name, sent, before.params, before.server, now.cohort.ids, model_is_known=is_known)
        if nbytes is not None and not is_known:
            got = own_bytes(now)[0].astype(got.dtype)
        return jnp.where(now.cohort.size > 0, got, 0)

    def bytes_up(now: Round) -> jax.Array:
        if nbytes is None or _codes_messages(options):
            return now.measured.up
        return jnp.where(now.cohort.weight != 0, own_bytes(now)[1], 0).astype(now.measured.up.dtype)

    counted = declared(
        wrapped(inner, round=train),
        MODEL._replace(down=bytes_down),
        UPDATE._replace(up=bytes_up),
        gradients=1 if gradients is None else gradients,
        needs_mean=needs_mean,
        tracks_clients=tracks_clients,
    )

    def round_fn(before: FederatedState, cohort: Cohort, key: jax.Array) -> tuple[FederatedState, dict]:
        if select is not None and isinstance(before, FederatedState):
            before, cohort = _selection.selected(at_server, select, before, cohort, key)
        return counted.round(before, cohort, key)

    def personal_fn(state: FederatedState, i: jax.Array) -> Tree:
        assert personal is not None
        return personal(sent(state.params, state.server, jnp.asarray(i)), tree.take(state.memory, i))

    def mean_of_personal(state: FederatedState) -> Tree:
        if _offload.holds(state):
            return _offload.mean(personal_fn, state)
        each = jax.vmap(personal_fn, (None, 0))(state, jnp.arange(options["num_clients"]))
        return jax.tree.map(lambda x: jnp.mean(x, 0), each)

    def params_fn(state: FederatedState) -> Tree:
        params = inner.params(state) if update is None else state.params
        return params if tested_model is None else tested_model(params, _at_server.state_in(at_server, state.server))

    method = wrapped(
        counted,
        round=_cores.jit_round(round_fn),
        params=params_fn if global_model else mean_of_personal,
        personal=None if personal is None else personal_fn,
    )
    return equally_weighted(method) if equal_weights else method


def _federated(at_client: AtClient, at_server: AtServer, down: _down.Down | None, tracks_clients: bool) -> Algorithm:
    """The round of `federated` for a method."""
    options, own = dict(at_server.options), dict[str, Any]()

    def kept(result: Result, params: Tree) -> Tree:
        message = _at_server.packed(at_server, result, params)
        return message if at_client.memory is None else (message, result.memory)

    def message_of(params: Tree) -> Tree:
        if all(options.get(name) is None for name in ("uplink", "aggregator", "summed_as")):
            return ()  # nothing has a state in its shapes

        def shapes(params: Tree) -> Tree:
            got = params if down is None else down(params, _at_server.first_state(at_server, params), jnp.int32(0))
            return _at_server.packed(at_server, _at_client.without_examples(at_client, got, params), params)

        return _at_server.with_model(jax.eval_shape(shapes, params), params)

    if at_server.update is not None:
        own |= {"server": _at_server.server_of(at_server)}
        options["message"] = options.get("message") or message_of
        options["decode"] = functools.partial(_at_server.decoded, at_server)
        own |= {"nbytes": None if _codes_messages(options) else _at_server.nbytes}
        if options.get("uplink") is not None:
            options["uplink"] = _at_server.uplink_of(at_server.where, at_server.compressed, options["uplink"])
    if at_server.stacked:
        own |= {"aggregator": _at_server.stacking()}
    if down is not None:
        own["broadcast"] = lambda held, shared, clients: _down.Source(_at_server.state_in(at_server, held), down)
    given = {name: value for name, value in options.items() if value is not None}
    memory = TrackedByServer(at_client.memory) if at_client.memory and tracks_clients else at_client.memory
    return specialised(at_client.where, _at_client.client_work(at_client, kept), given, memory=memory, **own)


def _codes_messages(options: dict[str, Any]) -> bool:
    """Whether clients send the codes of whole arrays."""
    return options.get("uplink") is not None or getattr(options.get("summed_as"), "by_clients", False)


def _check_names(where: str, options: dict[str, Any]) -> None:
    """Refuses an option that neither `build` nor `federated` has, as Python would."""
    known = [*inspect.signature(build).parameters, *inspect.signature(federated).parameters]
    for name, value in options.items():
        if name not in known and value is not None:
            close = difflib.get_close_matches(name, known, n=1)
            fix = f"Do you mean {close[0]}?" if close else "Leave it out."
            raise TypeError(f"{where}() got an unexpected keyword argument {name!r}. {fix}")


def _check(at_client: AtClient, at_server: AtServer, *, has_personal: bool, global_model: bool) -> None:
    """Refuses arguments that do not fit together, and options that the method cannot honour."""
    where, options = at_client.where, at_server.options
    given = {name for name, value in options.items() if value is not None}
    if at_server.update is None:
        for name in ("state", "stacked", "compressed"):
            if getattr(at_server, name):
                raise ValueError(
                    f"{where}({name}=...): only `update` could use it, but no `update` was given. Pass a function as "
                    f"`update`, or leave out `{name}`."
                )
    elif "server" in given:
        raise ValueError(
            f"{where}(server=...): {where} has its own rule for the server's step and cannot use a server optimizer; "
            "leave it out."
        )
    if at_client.up is None and (at_client.memory is not None or at_client.path_length):
        name = "path_length" if at_client.path_length else "memory"
        raise ValueError(
            f"{where}({name}=...): only `up` could use it, but no `up` was given. Pass a function as `up`, or leave "
            f"out `{name}`."
        )
    if at_client.after_step is not None and at_client.path_length:
        raise ValueError(
            f"{where}(path_length=True): `after_step` may change the local steps, so their length is not known. Leave "
            "out path_length or after_step."
        )
    if at_client.of_gradients and at_client.work.remake is not None:
        raise ValueError(
            f"{where}(work): this method needs gradients from its clients, but this work takes local steps. Pass "
            "local.gradient(loss) as the work; for compare, decorate your method with @declare.method(name, "
            "gradients=True)."
        )
    if at_client.up is not None and at_client.work.remake is None and not at_client.of_gradients:
        raise ValueError(
            f"{where}(work): this method needs local training, but this work takes no local steps. Make the work with "
            "local.sgd or local.full_batch."
        )
    if at_server.stacked and (odd := sorted(given & {"aggregator", "summed_as", "normalise_by"})):
        raise ValueError(
            f"{where}({odd[0]}=...): the server of {where} needs each client's message, but `{odd[0]}` would give it "
            "only their aggregate; leave it out."
        )
    if not global_model and not has_personal:
        raise ValueError(
            f"{where}(global_model=False): without a global model or personal models, there is no model to test. Pass "
            "a function as `personal` too."
        )
    if (at_client.memory is not None or not global_model) and "num_clients" not in given:
        raise ValueError(
            f"{where}(num_clients=None): this method keeps a state for each client. Pass num_clients, the number of "
            "clients in the population."
        )
