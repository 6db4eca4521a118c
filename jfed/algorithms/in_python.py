"""Builds a federated method whose round is an ordinary Python function, which calls compiled clients.

    def round(params, state, server):
        replies = server.train_clients(params)
        return server.mean(replies), state

Between its calls the round may use any library, branch on values and keep lists that grow. The page "Write a method" of
the manual has examples.
"""

import contextlib
import dataclasses
import functools
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _marks, _validate
from jfed._distributed import _processes
from jfed._host import _torch
from jfed._programs import _fixed
from jfed._storage import _snapshots
from jfed._storage._snapshots import Snapshot
from jfed._training import _declaration, _exchanges, _keys, _traffic
from jfed._user_code import _purity
from jfed.algorithms._builder import _first_keys
from jfed.algorithms._builder._returned import like_before
from jfed.algorithms._python import _arrays
from jfed.algorithms._python._clients import Clients
from jfed.algorithms._python._eager import own_tests, summed
from jfed.algorithms._python._eager.client import Client
from jfed.algorithms._python._eager.exchange import EagerClients
from jfed.algorithms._python._method import Method, seed_of
from jfed.algorithms._python._remote import Remote
from jfed.algorithms._python._reply import Reply
from jfed.algorithms._python._server import NoReplies, PythonServer
from jfed.clients.cores import by_default
from jfed.core import Algorithm, ClientWork, Cohort, Tree

__all__ = ["PythonServer", "PythonState", "Reply", "in_python"]

_OPTIONS = "client_map", "num_clients", "uplink", "aggregator"
_OF_FEDERATED = "uplink", "aggregator", *summed.OPTIONS
_WATCHED = 3  # rounds of a method in which jfed looks for state that is kept elsewhere
_REFUSED = {
    "summed_as": "it needs the sum of messages, but a round in Python receives each message separately",
    "normalise_by": "it needs the sum of messages, but a round in Python receives each message separately",
    "server": "a round in Python takes the server's step itself, so it cannot use a server optimizer",
}


class PythonState(NamedTuple):
    """The state of a method of `in_python` between rounds.

    Attributes:
      params: the global model.
      round: [] int32, rounds completed.
      seed: [] uint32, derived from the initial model; the function `state` draws from it.
      first: the initial model, if clients have a memory or ask for it.
      aggregator: the state of the aggregator.
      at_server: the round's own state; read it as `server`.
      at_clients: the memories of clients, the states of uplinks and downlink, and the replies that are on their way.
    """

    params: Tree
    round: jax.Array
    seed: jax.Array
    first: Tree
    aggregator: Tree
    at_server: Snapshot
    at_clients: Snapshot

    @property
    def server(self) -> Any:
        """A copy of the state that the last round has returned, with state_dicts for modules and optimizers."""
        return None if self.at_server.value is None else _snapshots.decoded(self.at_server.value)


def in_python(
    round: Callable[[Any, Any, PythonServer], tuple],
    work: ClientWork,
    model: Any = None,
    *,
    name: str = "in_python",
    state: Callable[..., Any] | None = None,
    memory: Callable[..., Tree] | None = None,
    personal: Callable[[Any, Any, Any, int], Tree] | None = None,
    state_dicts: bool = False,
    exchanges: int | None = None,
    client: Callable | None = None,
    test: Callable | bool | None = None,
    **options: Any,
) -> Algorithm:
    """Builds a federated method from a round in plain Python.

    In each round the global generators of numpy, PyTorch and Python are seeded by the round's key, so their draws, and
    those of scikit-learn, are new in each round and fixed by the run's seed. Only `params` and `state` outlast a round.

    With an `uplink`, a client's first, second and further training in a round each keep their own residual. An
    `aggregator` gets the change of a trained model, also if the round has replaced that message. Under a compressed
    downlink, a reply has the client's change applied to the round's own `params`. A fleet and the clock "per_step"
    count a client's steps; the other clocks draw its time anew for each exchange, whatever its steps. Copying the state
    for a round costs nothing for JAX's arrays.

    Running statistics are part of a model, so the round decides what becomes of them. They lie in `statistics.Running`
    nodes, which `tree.trained(params)` leaves out. An `aggregator` takes no `Share`, and of a `Share` only the entries
    with a weight count as bytes. Load data for the server in your own function, or give them to `compare` by keyword.

    Each call of the server compiles once for each shape of what it sends, and once more for a single client. With
    `models.one_of`, only clients of the same member train in parallel. An exchange whose replies would take more than
    half of the host's memory is refused. So is a round that keeps a value outside `state` in one of the first three
    rounds, since a resumed run would differ.

    If you set up DP-SGD or `privacy.local_gaussian` yourself, count every training of a client for epsilon;
    `reply.loss` then has no noise. Under DP-SGD, the functions of `ask_clients` cannot read examples.

    Args:
      round: `(params, state, server) -> (params, state)`, where `server` is a `PythonServer`. It gets its own copies of
        the global model, as arrays of numpy, and of the state. A third result `{name: number}` is the round's metric
        `"server"`, and a recorded run's columns `server_NAME`.
      work: the local training, such as `local.sgd(...)`.
      model: the model of the work's loss, if a function reads features, logits or layers, or for `state_dicts`.
      name: of the method, for errors.
      state: `params -> state`, before the first round; by default an empty dict. It may take a `key` too. The state may
        grow and change its structure. It holds arrays, tensors, numbers and texts in dicts, lists, sets, deques, named
        tuples and dataclasses, and those of PyTorch's modules and optimizers that this function has made.
      memory: `params -> tree`, what a client remembers before its first exchange; it keeps these shapes. The function
        may also take the client's `id` and its own `key`.
      personal: `(params, state, memory, id) -> params`, the model of a client; it is Python too.
      state_dicts: whether the round and these functions get PyTorch's state_dicts and tensors in place of arrays.
      exchanges: how often in a round a client may train or send a message through the uplink; more is refused. A
        comparison calibrates local DP and DP-SGD for so many, by default for one, and then counts training that is
        longer than the work's as several.
      client: a client in plain Python, which `server.train_clients` then calls in place of the work; `eager` describes
        it. The context may also hold texts and modules. `personal` gets that client's state as the `memory`.
      test: lets such clients test themselves, as in `eager`.
      **options: `client_map`, `uplink`, `aggregator` and `num_clients`, as in `federated`. An attack within the
        aggregator changes the replies; its rule takes the place of `server.mean`.

    Returns:
      The method. Its state is a `PythonState`, and its metrics are those of `federated`, over all exchanges of a round.

    >>> import optax
    >>> from jfed import core, local
    >>> def median(params, state, server):
    ...     replies = server.train_clients(params)
    ...     state.setdefault("seen", []).extend(reply.id for reply in replies)
    ...     return np.median([reply.message for reply in replies]), state
    >>> work = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(1.0))
    >>> population = core.Population(jnp.array([1.0, 2.0, 9.0]), jnp.arange(3), jnp.ones(3, int))
    >>> cohort = core.make_cohort(population, jnp.arange(3), steps=work.steps)
    >>> method = in_python(median, work)
    >>> after, metrics = method.round(method.init(0.0), cohort, jax.random.key(0))
    >>> print(after.params, after.server)
    2.0 {'seen': [0, 1, 2]}
    """
    if not callable(round):
        raise ValueError(
            f"{name}(round={type(round).__name__}): the first argument must be the function that runs a round. Write "
            "in_python(round, work)."
        )
    _validate.flags(name, state_dicts=state_dicts)
    if exchanges is not None:
        _validate.at_least_one(
            name, "exchanges", exchanges, "it is how often a client may train or send a message in one round"
        )
    functions = {"round": round, "state": state, "memory": memory, "personal": personal, "client": client}
    return with_server(name, functions, work, model, options, test=test, state_dicts=state_dicts, exchanges=exchanges)


def with_server(
    name: str,
    functions: dict[str, Any],
    work: ClientWork,
    model: Any,
    options: dict[str, Any],
    *,
    test: Callable | bool | None,
    state_dicts: bool = False,
    exchanges: int | None = None,
    averages: bool = False,
) -> Algorithm:
    """Makes the method of `in_python` or of `eager`.

    Args:
      name: of the method.
      functions: "round", "state", "memory", "personal" and "client".
      work: as in `in_python`.
      model: likewise.
      options: likewise.
      test: likewise.
      state_dicts: likewise.
      exchanges: likewise.
      averages: whether the round is that of `eager`, which reads no message, and so can have a summation.

    Returns:
      The method.
    """
    round, state, memory, personal, client = functions.values()
    _validate.parts(name, work=work, **({} if model is None else {"model": model}))
    given = {option: x for option, x in options.items() if x is not None}
    is_summed = averages and bool(given.keys() & summed.OPTIONS)
    options = {option: x for option, x in given.items() if not is_summed or option not in _OF_FEDERATED}
    _check(name, functions, options)
    _check_client(name, functions, work, options, test)
    eager_client = None if client is None else Client(name, client, model, test)
    state_dicts |= averages and eager_client is not None and eager_client.is_torch
    method = Method(name, work, model, functions, {"client_map": by_default()} | options, state_dicts, exchanges)
    method.client, method.summed = eager_client, summed.Summed(name, work, given) if is_summed else None
    if (nodes := _marks.of(options.get("client_map")).nodes) is not None:
        made = _declaration.Made(work, options.get("uplink"), None, remote=Remote(method, functions))
        method.nodes = nodes._replace(made=made)

    keeps_first = memory is not None or (client is not None and _validate.takes(client, "initial_net"))

    def init_fn(params: Tree) -> PythonState:
        _validate.parts("init", params=params)
        params = jax.tree.map(jnp.asarray, params)
        return PythonState(
            params=params,
            round=jnp.zeros((), jnp.int32),
            seed=jax.random.bits(_first_keys.key_of(params, _first_keys.STATE), dtype=jnp.uint32),
            first=params if keeps_first else (),
            aggregator=method.summed.init(params) if is_summed else method.aggregator.first_state(params),
            at_server=Snapshot(None),
            at_clients=Snapshot({}),
        )

    def round_fn(before: PythonState, cohort: Cohort, key: jax.Array) -> tuple[PythonState, dict]:
        return _round(method, round, before, cohort, key)

    def personal_fn(now: PythonState, i: Any) -> Tree:
        _exchanges.check_not_traced(name, (now, i))
        return method.personal_model(now, int(i))

    algorithm = Algorithm(init_fn, round_fn, lambda now: now.params, None if personal is None else personal_fn)
    sent = _traffic.MODEL, _traffic.UPDATE._replace(summed=averages and "aggregator" not in given)
    parts = _declaration.Parts(work, *(given.get(option) for option in _declaration.Parts._fields[1:]))
    untraced: tuple = round, state, memory, personal, work, model, state_dicts, given.get("uplink"), parts.aggregator
    untraced += () if client is None else (client, test, parts.summed_as, parts.normalise_by, parts.server)
    declaration = _declaration.Declaration(
        name, sent, parts=parts, in_python=True, untraced=untraced, exchanges=exchanges, nodes=method.nodes
    )
    tests_itself = functools.partial(own_tests.of_clients, method) if test else None
    declaration = dataclasses.replace(declaration, is_eager=client is not None, tests_itself=tests_itself)
    return _declaration.marked(_declaration.checking_personal(algorithm, declaration), declaration)


def _round(
    method: Method, round: Callable, before: PythonState, cohort: Cohort, key: jax.Array
) -> tuple[PythonState, dict]:
    where = method.where
    if not isinstance(before, PythonState):
        raise ValueError(
            f"round(state={type(before).__name__}): this is not a state of the method; it must be what "
            "method.init(params) made, or what an earlier round returned."
        )
    _exchanges.check_not_traced(where, (before, cohort, key, jnp.zeros(())))
    if _processes.count() > 1:
        raise ValueError(
            f"{where}: a round in plain Python cannot be spread over several processes. Run this method in a single "
            "process, or give each process its own independent runs."
        )
    key, number, seed = _keys.portable(key), int(before.round), int(before.seed)
    kind = Clients if method.client is None else EagerClients
    clients = kind(method, before.params, before.first, before.at_clients.value, cohort, key, number)
    server = PythonServer(method, clients, before.params, before.aggregator, key, number)
    state, had_torch = method.state_of(before.at_server, before.params, seed), "torch" in sys.modules
    method.rounds += 1
    watched = contextlib.ExitStack()
    for argument, function in {"round": round, "client": method.client and method.client.function}.items():
        if function is not None and method.rounds <= _WATCHED:
            watched.enter_context(_purity.round_in_python(where, function, state, argument))
    try:
        with watched, _fixed.none(), _torch.generators_seeded(seed_of(server.key)):
            returned = round(method.arrays.shown(method.global_model.to_host(before.params)), state, server)
    except NoReplies:
        returned = before.params, state
    if type(returned) is not tuple or len(returned) not in (2, 3):
        raise ValueError(
            f"{where}(round): it must return a pair (the new model, the new state), or a triple (the new model, the "
            "new state, a dict of metrics)."
        )
    of_server = _numbers(where, server._log.means()) | (_numbers(where, returned[2]) if len(returned) == 3 else {})
    model = method.arrays.joined(returned[0])
    method.arrays.check_frozen(model)
    params = _arrays.copied(method.arrays.taken(model, "the new model"))
    _check_after(method, server, (before.params, params), has_imported_torch=not had_torch and "torch" in sys.modules)
    after = before._replace(
        round=before.round + 1,
        params=like_before(where, "round", "model", params, before.params),
        aggregator=server._aggregated,
        at_server=method.stored(returned[1], seed),
        at_clients=Snapshot(dict(clients.stored)),
    )
    method.global_model.keep(after.params, params)
    return after, clients.metrics() | ({"server": of_server} if of_server else {})


def _numbers(where: str, metrics: Any) -> dict[str, np.float32]:
    """The metrics of a round as floats."""
    try:
        return {name.strip(): np.float32(getattr(x, "item", lambda x=x: x)()) for name, x in metrics.items()}
    except (AttributeError, TypeError, ValueError, RuntimeError):
        raise ValueError(
            f"{where}(round): its third result, the metrics, is {_validate.shown(metrics)}. Return a dict with one "
            f"number for each name, such as {{'clusters': 3}}."
        ) from None


def _check(where: str, functions: dict[str, Any], options: dict[str, Any]) -> None:
    """Refuses arguments that a round in Python cannot honour."""
    for name, function in functions.items():
        if function is not None and not callable(function):
            fix = "Pass the function itself, without calling it"
            if name in ("state", "memory"):
                fix = f"Pass a function that returns the initial value, as in {name}=lambda params: {{}}"
            raise ValueError(f"{where}({name}={_validate.shown(function)}): it must be a function. {fix}.")
    for name in options.keys() - _OPTIONS:
        if name in _REFUSED:
            raise ValueError(
                f"{where}({name}=...): {_REFUSED[name]}. Leave it out, or write the method with algorithms.build."
            )
        is_for_clients = _validate.takes(PythonServer.train_clients, name)
        fix = "Give it to server.train_clients." if is_for_clients else "Leave it out."
        raise TypeError(f"{where}() got an unexpected keyword argument {name!r}. {fix}")


def _check_client(
    where: str, functions: dict[str, Any], work: ClientWork, options: dict[str, Any], test: Callable | bool | None
) -> None:
    """Refuses what needs a traced client."""
    if functions["client"] is None:
        if test:
            raise ValueError(
                f"{where}(test=...): it applies only to a client in plain Python, but no `client` was given. Pass such "
                "a client as `client`, or leave out `test`."
            )
        return
    if work.by_example:
        raise ValueError(
            f"{where}(work): DP-SGD clips the gradient of each example, but jfed cannot see the gradients of a client "
            "in plain Python. Use user-level DP, such as privacy=local:8."
        )
    if (attack := work.poisons) is not None and attack.needs:
        raise ValueError(
            f"{where}(work): the attack needs {attack.needs}, which a client in plain Python does not provide. Use an "
            "attack that changes only the data or the update."
        )
    if test and functions["personal"] is not None:
        raise ValueError(
            f"{where}(test=..., personal=...): with `test` clients test themselves, and with `personal` jfed tests "
            "their models. Pass only one of the two."
        )
    if functions["memory"] is not None:
        raise ValueError(
            f"{where}(memory=...): a client in plain Python does not use `memory`. Leave it out, and keep values "
            "between rounds in the client's argument `state`."
        )
    if _marks.of(options.get("client_map")).nodes is not None:
        raise ValueError(
            f"{where}(client_map=deploy.over(...)): a client in plain Python cannot be deployed, since nodes run only "
            "compiled clients. Leave out client_map to simulate this method."
        )


def _check_after(method: Method, server: PythonServer, models: tuple[Tree, Tree], *, has_imported_torch: bool) -> None:
    """Checks what only a round can show; `models` are those before and after it."""
    method.has_aggregated |= server._aggregations > 0
    is_unused = method.aggregator.is_robust and server.reports and not (method.has_aggregated or server._was_unanswered)
    if is_unused and not all(map(np.array_equal, *map(jax.tree.leaves, models))):
        raise ValueError(
            f"{method.where}(aggregator=...): the aggregator acts only within server.mean, and the round has changed "
            "the model without calling it. Call server.mean(replies) in the round, or leave the aggregator out."
        )
    if has_imported_torch:
        raise ValueError(
            f"{method.where}(round): it imports PyTorch during the round, so PyTorch's random numbers in this round "
            "were not seeded. Import torch at the top of the file."
        )
