"""The server that a round in Python sees, with the calls by which it reaches its clients."""

import functools
import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed._base import _validate
from jfed._cpu import _cores
from jfed._host import _torch
from jfed._training import _exchanges, _keys
from jfed._user_code import _python_state
from jfed.algorithms._builder import _server_training, _shares
from jfed.algorithms._builder._at_client import AtClient
from jfed.algorithms._builder._at_server import AtServer, Server
from jfed.algorithms._builder._client import Client
from jfed.algorithms._builder._forward import Forward
from jfed.algorithms._builder._phases import Phase, Trains
from jfed.algorithms._python import _aggregation, _arrays, _on_device
from jfed.algorithms._python._clients import Clients, Slot
from jfed.algorithms._python._exchange import Task, as_sent
from jfed.algorithms._python._method import Method, seed_of
from jfed.algorithms._python._programs import call_of
from jfed.algorithms._python._reply import Reply, without_reading
from jfed.core import Shared, Tree
from jfed.local import _terms

_GENERATOR = 2**31 - 3  # the stream of the server's key that seeds `rng`


class NoReplies(Exception):
    """Ends a round in which `server.mean` has nothing to average."""


class PythonServer(Server):
    """The server in one round of `in_python`.

    What it sends may be trees of numpy's or JAX's arrays, of tensors and of numbers, or state_dicts. A function of a
    client's id in place of a tree sends each client its own, which may have other shapes.

    The functions that clients run are pure JAX functions, as in `build`. They may be defined within the round. They
    compile again if a variable that they read has changed, so send such values as the context.

    Attributes:
      round: the number of rounds completed before this one.
      sampled: the ids of the clients that the sampler has drawn; some of them may not reply.
      key: a key of JAX for this round.
    """

    def __init__(self, method: Method, clients: Clients, params: Tree, aggregated: Tree, key: jax.Array, round: int):
        """Is called by `in_python`.

        Args:
          method: what all rounds share.
          clients: those of this round.
          params: the global model.
          aggregated: the state of the aggregator.
          key: of the round.
          round: its number.
        """
        at_server = AtServer(method.where, None, None, True, None, {}, True, method.work, method.model)
        super().__init__(at_server, {"round": round, "key": _keys.common(key)}, params)
        self._python, self._clients = method, clients
        self._aggregated, self._aggregations = aggregated, 0
        self._was_unanswered = not clients.sampled
        self.sampled = list(clients.sampled)

    @functools.cached_property
    def rng(self) -> np.random.Generator:
        """A generator of numpy, whose draws are new in each round and fixed by the seed."""
        return np.random.default_rng(seed_of(jax.random.fold_in(self.key, _GENERATOR)))

    @property
    def reports(self) -> int:  # type: ignore[override]
        """The number of clients that have replied in this round so far."""
        return len(self._clients.reported)

    @property
    def seconds(self) -> float | None:
        """The simulated time since the run began, after the exchanges so far; None if the run has no clock."""
        return self._clients.time.seconds

    @property
    def busy(self) -> list[int]:
        """The ids of the clients whose late replies have not arrived yet."""
        return sorted(self._clients.time.busy)

    def train_clients(
        self,
        params: Any,
        context: Any = None,
        *,
        clients: Iterable[int] | None = None,
        begin: Callable[[Tree, Client], tuple[Tree, Tree]] | None = None,
        loss: Callable[[Forward, Tree], Any] | None = None,
        gradient_term: Callable[[Tree, Tree, Tree], Tree] | None = None,
        after_step: Callable[[Forward, Tree, Tree], tuple[Tree, Tree]] | None = None,
        up: Callable[[Tree, Tree, Tree, Client], Tree] | None = None,
        trains: Trains | None = None,
        optimizer: optax.GradientTransformation | None = None,
        steps: int | Callable[[int], int] | None = None,
        epochs: int | None = None,
        path_length: bool = False,
        compressed: bool | Sequence[str] = True,
        deadline: float | None = None,
        keep_late: bool = False,
    ) -> list[Reply]:
        """Sends a model to some clients, lets them train, and returns their replies.

        Args:
          params: the model to start from, or `id -> model`. With `begin` it may be any tree, or None.
          context: a tree for `loss`, `gradient_term`, `after_step` and `up`, or `id -> tree`; by default the model.
          clients: their ids; by default `sampled`. The sampler's stragglers are the same in all exchanges of a round,
            and a client that it has not drawn completes its work. One that is named twice sends one result twice.
          begin: `(got, client) -> (first, context)`, where `got` is `params`, or the pair of it and `context`.
          loss: `(batch, context) -> [B]`, or these and a dict of terms to log; by default `batch.loss`.
          gradient_term: `(gradient, params, context) -> tree`, which is added to the mean gradient of each step.
          after_step: `(batch, params, context) -> (params, context)`, after each step of the optimizer.
          up: `(first, last, context, client) -> message`, or if the method has `memory`, `-> (message, new memory)`.
            By default the message is `last`, the trained model, and the memory stays as it is.
          trains: `path -> bool`, whether a parameter is trained, such as `model.is_head`.
          optimizer: in place of the work's, with its clipping and weight decay.
          steps: the number of local steps, or `id -> number`, in place of the work's.
          epochs: passes over each client's examples, in place of `steps`.
          path_length: whether `up` may read `client.path_length`.
          compressed: whether the message passes through the uplink, or which entries of a dict do. The arrays of `last`
            in it travel as their changes from `params`.
          deadline: the simulated seconds after which the exchange ends; 0 does not wait at all. It needs a clock.
          keep_late: whether clients that miss this deadline, or that of the run, go on; see `late_replies`.

        Returns:
          A `Reply` for each client that has reported, in the order of `clients`. A client whose message or memory is
          not finite is left out, and counted under `"dropped"`.
        """
        method, call = self._python, call_of("train_clients", begin, loss, gradient_term, after_step, up)
        if method.client is not None:
            traced = {"begin": begin, "loss": loss, "gradient_term": gradient_term, "after_step": after_step, "up": up}
            _check_eager(method.where, traced | {"trains": trains, "optimizer": optimizer, "path_length": path_length})
        elif params is None and begin is None:
            raise ValueError(
                f"{method.where}: {call} got no model for the clients to train. Pass the parameters as the first "
                "argument, or pass a `begin` that returns them."
            )
        if path_length and after_step is not None:
            raise ValueError(
                f"{method.where}: {call} cannot measure the path length, because `after_step` may change each step. "
                "Leave out path_length or after_step."
            )
        if steps is not None and epochs is not None:
            raise ValueError(f"{method.where}: {call} got both steps and epochs. Leave out one of them.")
        begin = as_sent if begin is None and context is not None else begin
        memory = None if up is None else method.memory
        at_client = AtClient(
            method.where, method.work, method.model, memory, begin, loss, gradient_term, up, path_length, after_step
        )
        if deadline is not None:
            _validate.within(f"{method.where}: {call}", "deadline", deadline, 0.0, math.inf, "it is in seconds")
        at_client = at_client._replace(trains=trains, nested=method.arrays.nested if method.state_dicts else None)
        task = Task(at_client, optimizer, None, _entries(compressed))
        waiting = _exchanges.Waiting(math.inf if deadline is None else float(deadline), bool(keep_late))
        slots = [self._with_steps(call, slot, steps, epochs) for slot in self._slots(call, clients)]
        return self._exchange(call, task, slots, params, context, waiting)

    def ask_clients(
        self,
        function: Callable[[Tree, Client], Tree],
        got: Any = None,
        *,
        clients: Iterable[int] | None = None,
        new_memory: bool = False,
        compressed: bool | Sequence[str] = False,
    ) -> list[Reply]:
        """Runs a pure function at some clients, and returns their replies.

        Args:
          function: `(got, client) -> message`. It reads examples by the methods of `Client`, such as `client.sum`.
          got: a tree that the server sends, or `id -> tree`.
          clients: their ids; by default `sampled`.
          new_memory: whether the function returns `(message, new memory)`.
          compressed: whether the message passes through the uplink, or which entries of a dict do. An attack on
            messages changes only those that are marked so.

        Returns:
          A `Reply` for each client that has reported, as from `train_clients`.
        """
        method, call = self._python, call_of("ask_clients", function)
        if not callable(function):
            raise ValueError(
                f"{method.where}: {call} needs a function as its first argument. Write server.ask_clients(function, "
                "params)."
            )
        if new_memory and method.memory is None:
            raise ValueError(
                f"{method.where}: {call} has new_memory=True, but the method has no client state to update. Pass "
                "`memory`, a function from params to a client's initial state, to in_python."
            )
        memory = method.memory if new_memory else None
        at_client = AtClient(method.where, method.work, method.model, memory, None, None, None, None, False, None)
        task = Task(at_client, None, function, _entries(compressed))
        return self._exchange(call, task, self._slots(call, clients), got, None, _exchanges.Waiting())

    def late_replies(self, wait_for: int = 0, *, deadline: float | None = None) -> list[Reply]:
        """Takes the replies that have arrived after the end of their exchange, which had `keep_late`.

        Until its reply has arrived, a client is `busy`: it is not among `sampled`, and answers no exchange.

        Args:
          wait_for: lets the simulated time pass until so many have arrived, or all that are on their way.
          deadline: lets at most so many seconds pass; all of them unless `wait_for` replies arrive earlier.

        Returns:
          The replies in the order of their arrival, each once. Their messages come from the models of their `round`.
        """
        _validate.whole_number(
            f"{self._python.where}: server.late_replies",
            "wait_for",
            wait_for,
            "it is the number of replies to wait for",
        )
        if deadline is not None:
            _validate.at_least_zero(
                f"{self._python.where}: server.late_replies", "deadline", deadline, "it is a time in seconds"
            )
            self._clients.time.check("server.late_replies", _exchanges.Waiting(deadline))
        replies = self._clients.time.arrived(wait_for, math.inf if deadline is None else float(deadline))
        self._clients.reported.update(reply.id for reply in replies)
        self._was_unanswered |= not replies and not self._clients.reported
        return replies

    def mean(self, replies: Sequence[Reply], weights: Sequence[float] | None = None) -> Any:
        """Averages the messages of some replies; with the option `aggregator`, that rule aggregates them.

        If it gets none, after an exchange with all sampled clients had no reply, it ends the round. The model then
        stays as it was, and the state keeps what the round has changed in place.

        Args:
          replies: whose messages have one shape; the round may have changed these.
          weights: one for each; by default their `weight`.

        Returns:
          A tree like a message, in float32 or better.
        """
        method, replies = self._python, list(replies)
        if not all(isinstance(reply, Reply) for reply in replies):
            raise ValueError(
                f"{method.where}: server.mean takes the replies themselves, not their messages. Pass the list that "
                "server.train_clients or server.ask_clients returned."
            )
        if not replies and self._was_unanswered:
            raise NoReplies
        if not replies:
            raise ValueError(
                f"{method.where}: server.mean got an empty list, so there is no reply to average. Guard the call with "
                "`if replies:`."
            )
        weights = [reply.weight for reply in replies] if weights is None else list(map(float, weights))
        if len(weights) != len(replies) or not np.isfinite(weights).all() or min(weights) < 0 or not max(weights):
            raise ValueError(
                f"{method.where}: server.mean got the weights {_validate.shown(weights)} for {len(replies)} replies. "
                "Pass one finite weight of at least 0 for each reply, with at least one weight above 0."
            )
        if method.aggregator.defence is None:
            mean = _on_device.mean(list(map(without_reading, replies)), weights)
            if mean is not None:
                return self._shown(mean, replies[0])
        arrays = [method.arrays.taken(reply.message, "a message") for reply in replies]
        if len({_arrays.shapes(message, with_dtypes=False) for message in arrays}) > 1:
            raise ValueError(
                f"{method.where}: server.mean got messages of different shapes, which cannot be averaged. Group the "
                "replies by shape, and call server.mean once for each group."
            )
        if method.aggregator.defence is None or (_shares.has_shares(arrays[0]) and not method.aggregator.is_robust):
            return self._shown(_aggregation.mean(arrays, weights), replies[0])
        rows = [_aggregation.Row(x.id, w, m, x._starts) for x, w, m in zip(replies, weights, arrays, strict=True)]
        key = jax.random.fold_in(self.key, self._aggregations) if self._aggregations else self.key
        mean, self._aggregated = method.aggregator.aggregated(
            rows, self._aggregated, self._params, key, self.round, self._clients.slots
        )
        self._aggregations += 1
        return self._shown(mean, replies[0])

    def _averaged(self, params: Any, replies: list[Reply]) -> Any:
        """The next model of `eager`, in which the mean of the weights that clients return replaces these."""
        if self._python.summed is not None:
            for reply in replies:
                reply.message = self._python.arrays.taken(reply.message, "a message")
            after = self._clients.summed(self._aggregated, replies)
            self._aggregated = after._replace(params=())
            return after.params
        if self._clients.unaveraged:
            raise ValueError(
                f"{self._python.where}: {self._clients.unaveraged}, which its server cannot average. Return only the "
                "weights, or a dict with some of them under their names, or write your own server with "
                "in_python(round, ..., client=)."
            )
        if replies and not any(reply.weight for reply in replies):
            raise ValueError(
                f"{self._python.where}: all clients of a round report 0 examples, so their mean is not defined. Make "
                "each client return the number of examples that it trained on."
            )
        mean = self.mean(replies)
        return params | mean if isinstance(params, dict) and isinstance(mean, dict) else mean

    def _exchange(
        self, call: str, task: Task, slots: list[Slot], params: Any, context: Any, waiting: _exchanges.Waiting
    ) -> list[Reply]:
        aggregator, reported = self._python.aggregator, set(self._clients.reported)
        is_any_value = self._python.client is not None and task.question is None
        sent = [self._sent(params, "params"), context if is_any_value else self._sent(context, "context")]
        replies = self._clients.exchange(call, task, slots, sent, waiting)
        if aggregator.has_attack and task.compressed and replies:
            rows = [_aggregation.Row(reply.id, reply.weight, reply.message, reply._starts) for reply in replies]
            attacked, self._aggregated = aggregator.attacked(
                rows, self._aggregated, self._params, self.key, self.round, self._clients.slots
            )
            for reply, message in zip(replies, attacked, strict=True):
                reply.message = message
        for reply in replies:
            if not isinstance(without_reading(reply), _on_device.Unread):
                reply.message = self._shown(reply.message, reply)
            reply._starts = reply._starts if aggregator.defence else []
        if waiting.keeps_late:
            replies = self._clients.time.on_time(replies)
            self._clients.reported = reported | {reply.id for reply in replies}
        self._was_unanswered |= not replies and {slot.id for slot in slots} >= set(self._clients.sampled)
        return replies

    def _shown(self, message: Tree, reply: Reply) -> Any:
        return self._python.arrays.shown(message, reply._are_trained)

    def _sent(self, value: Any, name: str) -> Any:
        """A tree of arrays, or a function that makes one.

        They are copies if they must stay as they are: a function may fill one array or module for each client in turn,
        and an aggregator reads them later.
        """
        taken = self._python.arrays.taken
        if callable(value) and not _torch.is_a(value, "nn.Module"):
            return lambda i: _arrays.copied(taken(value(i), name))
        return taken(value, name) if self._python.aggregator.defence is None else _arrays.copied(taken(value, name))

    def _slots(self, call: str, clients: Iterable[int] | None) -> list[Slot]:
        if not isinstance(clients, Iterable | None):
            raise ValueError(
                f"{self._python.where}: {call} got clients={clients}, which is not a list. Give a list of ids."
            )
        ids = self._clients.sampled if clients is None else getattr(clients, "tolist", lambda: clients)()
        return [self._clients.slot_of(call, i) for i in ids]

    def _with_steps(self, call: str, slot: Slot, steps: Any, epochs: int | None) -> Slot:
        """A straggler completes the same share of them as of the work's."""
        if (steps is None and epochs is None) or not slot.steps:
            return slot
        steps_of = self._python.steps_of
        wanted = steps_of(slot.size, epochs=epochs) if steps is None else steps(slot.id) if callable(steps) else steps
        _validate.whole_number(
            f"{self._python.where}: {call}", "steps", wanted, "leave it out to use the number of steps of the work"
        )
        share = min(slot.steps / max(steps_of(slot.size), 1), 1)
        return slot._replace(steps=max(round(share * wanted), min(int(wanted), 1)))

    def _trained(
        self, shared: Shared, params: Tree, phase: Phase, length: _server_training.Length
    ) -> tuple[Any, _terms.Terms]:
        """Compiles `train` once for many rounds; the examples are filled up to a power of two."""
        method, taken = self._python, self._python.arrays.taken
        first, examples, size = taken(params, "params"), taken(shared.examples, "examples"), None
        if examples is not None:
            size = _server_training.rows_of(f"{method.where}: server.train", examples)
            if not size:
                return method.arrays.shown(_arrays.copied(first)), {}
            more = 0, _arrays.slots_for(size, 1) - size
            examples = jax.tree.map(lambda x: np.pad(x, [more] + [(0, 0)] * (x.ndim - 1), "edge"), examples)
        shared = shared._replace(examples=examples, round=jnp.int32(self.round), extra=taken(shared.extra, "context"))
        arrays = shared, first, *taken((length.steps, size), "steps")

        call, functions = call_of("train", phase.loss), (phase, length._replace(steps=None), method.work)
        with method.programs.of(call, lambda: _python_state.values(*functions), self.round) as program_for:
            program = program_for(_arrays.shapes(arrays), lambda: _Training(method))
            program.phase, program.length = phase, length
            trained, terms = program.run(*jax.device_put(arrays))
        return method.arrays.shown(_arrays.copied(trained)), terms


class _Training:
    """The program of `server.train`. The caller sets `phase` and `length` before each run, as an exchange's task."""

    phase: Phase
    length: _server_training.Length

    def __init__(self, method: Method):
        def train(shared: Shared, first: Tree, steps: Any, size: Any) -> Tree:
            given = shared, first, self.phase, self.length._replace(steps=steps), size
            return _server_training.trained(method.where, method.work, method.model, *given)

        self.run = _cores.jit_round(train)


def _check_eager(where: str, given: dict[str, Any]) -> None:
    if names := [name for name, x in given.items() if x is not None and x is not False]:
        raise ValueError(
            f"{where}: server.train_clients got `{names[0]}`, which applies only to compiled clients, but this method "
            f"has a client in plain Python. Leave out `{names[0]}`, and implement it in the client's own code; send "
            "any values that it needs as the context."
        )


def _entries(compressed: bool | Sequence[str]) -> bool | tuple[str, ...]:
    return compressed if isinstance(compressed, bool) else tuple(_validate.listed(compressed))
