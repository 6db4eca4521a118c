"""A client on a machine of its own, which computes what a client of a simulation computes, on its own rows."""

import contextlib
import copy
import functools
import threading
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import _cpu, clients, messages
from jfed._base import _validate
from jfed._distributed._transport import most_bytes
from jfed._gpu import compiler
from jfed._programs import _frozen
from jfed._training import _columns, _secrets
from jfed.core import Cohort, Shared, Tree
from jfed.deploy import _agreement, _declared, _in_python, _masking, _memory, _notes, _personal, _terms, _works
from jfed.deploy._request import PER_ROUND, Request, misfit
from jfed.deploy._terms import who_is
from jfed.deploy._works import KEPT, Asked, Make, asked, finished, flat, own, restored, shapes, tell, travelling
from jfed.privacy.mechanisms import Mechanism

__all__ = ["KEPT", "PER_ROUND", "Asked", "Make", "Node", "Request"]
__all__ += ["asked", "finished", "flat", "own", "restored", "shapes", "tell", "travelling"]

_ROOM = 2**24
"""Bytes of a request beyond its arrays, for the description of a frozen model and the shares of a secure sum."""

UNKNOWN_BYTES = 2**27
"""Bytes of a request whose arrays a node does not know in advance, such as the context of a round in Python."""

_MODELS = 4  # in float64, that a round in Python may send beside those bytes


class _Waiting(NamedTuple):
    """An update that has not gone into its secure sum yet."""

    member: _masking.Member
    memory: _memory.Memory  # once it has left
    round: int  # the `_memory.digest_of_round` of its request


class Node:
    """A client: its rows, and what it remembers from round to round.

    What the method keeps for this client, such as SCAFFOLD's control variate or the error of a compressor, never leaves
    the node. It changes only when the server has used the node's answer, and starts anew with a new run. If a server
    resumes a run some rounds back, so does the memory: to the last checkpoint of `experiment.record`, or by up to three
    answers. A node that lacks the memory on which its server relies refuses to train, and so does one that has
    restarted with other examples within a run.

    The node compares the server's method, settings and noise with its own, and the names of columns and classes if its
    examples are those of `data.read_table`. Of categories and classes it sends only a checksum, and of its warnings
    only the kinds, since their texts may quote its data.

    If the method has differential privacy, the node draws its noise and the batches of DP-SGD from a new secret for
    each answer, and does not report its loss. If the server repeats a request, the node repeats its noisy update, which
    costs no privacy. With a secure sum, its update leaves it only under masks, and in a round that is repeated it
    helps to decrypt only the sum of the same nodes, since two sums would show their difference.

    To compare frozen models, each side computes a fingerprint of five numbers for every array, on its own device. Two
    arrays count as equal if the relative distance that their fingerprints estimate is below 1e-5 in float32, 5e-4 in 16
    bits and 3e-3 in quantised codes, which allows for hardware that rounds differently. Other settings of the model,
    such as the base of its rotary embeddings (RoPE), are compared like the learning rate.

    Attributes:
      compiling: makes a context in which the node compiles a program.
      request_bytes: the length of the longest request that `run_node` reads. It suits the method's messages; for a
        round in Python it is 128 MB more than eight copies of the model, and you may raise it.
    """

    def __init__(
        self,
        make: Make,
        params: Tree,
        examples: Tree,
        *,
        client: int,
        check_frozen: bool = True,
        fewest: int | None = None,
        budget: Mechanism | int | None = None,
        simulated_noise: bool = False,
        name: str | None = None,
        accept_changes: bool = False,
    ):
        """Builds the method, as at the server.

        Args:
          make: `(client_map=...) -> method`.
          params: the initial model.
          examples: the rows of this client, leaves [n, ...].
          client: its number, from 0 on.
          check_frozen: whether to refuse a server whose frozen model differs from this node's, or other matrices that
            the loss closes over.
          fewest: the smallest number of updates, its own included, in a secure sum that this node joins. The `fewest`
            of the method's own sum holds in any case.
          budget: the `privacy.mechanism` that the method was made of, or the number of updates for which you have
            calibrated its noise. The node stops when it has sent these, in all runs together. It refuses a method
            with less noise than the mechanism has. By default it is the mechanism that the method has, if any.
          simulated_noise: for tests, True draws noise from the server's key as a simulation does, which protects
            nothing. The server's `over` must have it too.
          name: what messages call this node; by default its number.
          accept_changes: whether to continue a run in which this node has trained on as many other examples.
        """
        _validate.whole_number("Node", "client", client, "give this node's client number, counting from 0")
        _validate.flags(
            "Node", check_frozen=check_frozen, simulated_noise=simulated_noise, accept_changes=accept_changes
        )
        self._accepts_changes = accept_changes
        self._terms = _terms.of(fewest, budget, simulated_noise)
        sizes = {np.shape(x)[0] for x in jax.tree.leaves(examples)}
        if len(sizes) != 1 or 0 in sizes:
            raise ValueError(
                f"Node(client={client}): the arrays of its examples have {sorted(sizes)} rows. Give all arrays the "
                "same number of rows, and at least one."
            )
        (self.rows,) = sizes
        self.client, self.name, self._check_frozen = client, name, check_frozen
        self._accepted = set[tuple[str, str]]()  # works, each with a frozen model of the server
        self._examples = jax.tree.map(jnp.asarray, examples)
        with _notes.own_doubts() as doubts:
            self._works, self._first, remote = _works.built(make, params, self._examples, client, self.rows)
        self._make = make
        made = [] if remote is None else [_declared.of(remote.method.nodes.made)]
        self._terms = self._terms.with_budget_of([*made, *(one.declared for one in self._works.values())])
        self._in_python = None if remote is None else _in_python.Exchanges(remote, params, self._terms)
        self._first = self._first if self._in_python is None else self._in_python.first
        self._build = functools.partial(_works.built, make, shapes(params), shapes(self._examples), client, self.rows)
        self._terms.check_method(self._works.values())
        self._by_size: dict[tuple[int, ...], dict[str, _works.Asked]] = {(): self._works}  # see `_works.built`
        needed = [most_bytes(_works.arrays_of((one.shared, one.client))) for one in self._works.values()]
        unknown = UNKNOWN_BYTES + _MODELS * most_bytes(_works.arrays_of(params))
        self.request_bytes = _ROOM + max(needed, default=unknown)
        self._doubts_of_method = list(dict.fromkeys([*messages.doubts_of(params), *doubts]))
        self._begin(examples)
        self._lock = threading.Lock()
        self.compiling: Callable[[], Any] = contextlib.nullcontext

    def _begin(self, examples: Tree) -> None:
        """Sets all that belongs to one client, and not to its method."""
        self._terms.check_noise(who_is(self), self.rows, self._works.values())
        self._memory: _memory.Memory = _memory.Memory([(0, self._first)])
        self._waiting: _Waiting | None = None
        self._digest = _memory.digest_of_rows([np.asarray(x)[: self.rows] for x in jax.tree.leaves(self._examples)])
        self._columns = _notes.without_words(_columns.of(examples))
        self._doubts: list[messages.Doubt] = [*messages.doubts_of(examples), *self._doubts_of_method]

    @property
    def memory(self) -> list[np.ndarray]:
        """All that the node remembers, as arrays. Save them, and set them again, to restart a node."""
        return self._memory.as_arrays()

    @memory.setter
    def memory(self, arrays: Sequence[np.ndarray]) -> None:
        try:
            memory = _memory.read(arrays, self._first, grows=self._in_python is not None)
        except ValueError as error:
            raise ValueError(
                f"{who_is(self)}: the saved state given as its memory {error}. Restore the state that this node saved "
                f"in this run; {_memory.ANEW}."
            ) from None
        self._memory = memory._replace(spent=max(self._memory.spent, memory.spent))

    def personal(self, state: Tree) -> Tree:
        """The personal model of this client, from its own state after its last answer and the server's `state`."""
        personal = self._make(client_map=clients.lanes(1)).personal
        if personal is None:
            raise ValueError(
                f"{who_is(self)}: its method has no personal models. Use the global model, method.params(state)."
            )
        return personal(_personal.with_kept(state, self.client, self._kept()), self.client)

    def alike(self, examples: Tree, *, client: int, rows: int | None = None, name: str | None = None) -> "Node":
        """A node of another client that runs the same compiled program, if its leaves have as many rows.

        Args:
          examples: the other client's examples, leaves [n, ...].
          client: its id, counted from 0.
          rows: the number of real examples, which come before any padding; by default all.
          name: what messages call it; by default its number.

        Returns:
          A new `Node` with the initial client state.
        """
        other = copy.copy(self)
        other.client, other.name = client, name
        other.rows = jax.tree.leaves(examples)[0].shape[0] if rows is None else rows
        other._examples = jax.tree.map(jnp.asarray, examples)
        other._begin(examples)
        return other

    def answer(self, request: Request) -> list[np.ndarray]:
        """Does the work that a server asks for, and returns the arrays to send.

        Raises:
          ValueError: if the server's method, model or data have other shapes, settings or columns, its frozen model
            differs, this node's budget does not cover the request, or it has lost its memory of the run.
        """
        if request.work in _masking.PHASES:
            return self._in_secure_sum(request)
        self._waiting = None
        if request.work == _masking.DISCARD:
            self.forget(request.number)
            return []
        offer = _notes.offer_in(getattr(request, "offer", ""))
        with _notes.own_doubts() as doubts:
            sent, has_noise = self._trained(request, offer)
        self._doubts = list(dict.fromkeys([*self._doubts, *doubts]))
        if offer is None:
            return sent
        warnings = [] if has_noise else sorted({doubt.category for doubt in self._doubts})  # which no noise covers
        summed: list[int] = [] if self._waiting is None else self._memory.summed_in(self._waiting.round)
        report = _notes.Report({} if offer.columns else self._columns, warnings, summed)
        # With noise, even an empty report tells the server that its offer was compared.
        return [*sent, report.as_array()] if any(report) or has_noise else sent

    def forget(self, number: int) -> None:
        """Takes back what the last answer added to the memory, if it was to this request."""
        self._memory = self._memory.without(number)

    def _trained(self, request: Request, offer: _notes.Offer | None) -> tuple[list[np.ndarray], bool]:
        """The answer to a request to train, and whether its work has differential privacy."""
        who = who_is(self)
        arrays, size, times = _masking.opened(request, who)
        one = self._work_for(request, offer, size)
        like = _works.arrays_of((one.shared, one.client))
        if flaw := misfit(arrays, like):
            raise ValueError(
                f"{who}: the server has sent {flaw}. Run the same version of jfed, with the same model, on the server "
                "and on this node."
            )
        arrays = [np.asarray(x, expected.dtype) for x, expected in zip(arrays, like, strict=True)]
        cost = self._terms.cost_of(who, self.rows, one, arrays, times, in_python=self._in_python is not None)
        memory = self._memory_before(request, offer or _notes.Offer())
        noises = _works.noises(one.work, one.client, one.remembered)
        if noises and self._terms.simulated_noise and not (offer and offer.simulated_noise):
            raise ValueError(
                f"{who}: it has simulated_noise=True, so the server knows its noise and no epsilon holds. Remove this "
                "option, or for a test give it to deploy.over too."
            )
        # Noise that only suffices in a sum must be new, since sums of different nodes would show it.
        digest = _memory.digest(request, offer) if offer and noises and "sum" not in noises else 0
        if memory.last is not None and memory.last.request == digest:
            update, spent = memory.last, memory.spent
        else:
            spent = self._terms.charged(who, memory.spent, request, cost) if noises else memory.spent
            if spent.updates and not memory.spent.updates:
                tell(
                    f"{who}: its saved state records no earlier update, so its privacy budget of {spent.out_of} "
                    "updates begins now"
                )
            update = _memory.Update(digest, *self._updated(one, arrays, memory.states[-1][1], offer))
        after = memory.after(request.number, update, spent, offer.saved if offer else 0)
        is_private = bool(noises) or self._terms.updates is not None
        if not _works.is_masked(one.client):
            self._memory = after
            return update.sent, is_private
        member = _masking.Member(self.client, request.number, one, update.sent, times=times, fewest=self._terms.fewest)
        of_round = _memory.digest_of_round(request, offer, arrays[: len(jax.tree.leaves(one.shared))])
        self._memory, self._waiting = memory, _Waiting(member, after, of_round)
        return member.advertised, is_private

    def _work_for(self, request: Request, offer: _notes.Offer | None, size: tuple[int, ...]) -> _works.Asked:
        """This node's own work of the name that a request has."""
        if offer and (difference := _columns.difference(offer.columns, self._columns, ("there", "here"))):
            raise ValueError(
                f"{who_is(self)}: the server has a table that does not match this node's, since {difference}. "
                f"{_notes.READ_ALIKE}."
            )
        works = self._own_works(offer, size)
        one = _agreement.own_work(works, request.work, offer, who_is(self), check_model=self._check_frozen)
        if request.frozen and self._check_frozen and (one.name, request.frozen) not in self._accepted:
            self._accept(one, request.frozen)
        return one

    def _own_works(self, offer: _notes.Offer | None, size: tuple[int, ...]) -> dict[str, _works.Asked]:
        """Those that a request may ask for, by name."""
        exchange = "" if offer is None else offer.exchange
        if bool(exchange) != (self._in_python is not None):
            side = "the server" if exchange else "this node"
            raise ValueError(
                f"{who_is(self)}: only {side} has a round in Python (algorithms.in_python). Build the same method and "
                "model on the server and on this node."
            )
        if self._in_python is not None:
            one = self._in_python.work(exchange, self, self._examples)
            return {one.name: one}
        if size not in self._by_size:
            with self.compiling():
                self._by_size[size] = self._build(size)[0]
        return self._by_size[size]

    def _memory_before(self, request: Request, offer: _notes.Offer) -> _memory.Memory:
        """The memory up to the last answer that the server has used; refuses if it is lost, or of other rows."""
        if self._memory.had_other_rows(self._digest, request, offer) and not self._accepts_changes:
            raise ValueError(
                f"{who_is(self)}: the server continues a run in which this node has trained on other examples than it "
                "has now. Restore those examples, or give Node(accept_changes=True) to go on with the new ones."
            )
        has_budget = self._terms.updates is not None
        try:
            # A round in Python also has answers that cost nothing, so its client state stands for the account.
            memory = self._memory.before(request, offer, self._first, has_budget=has_budget and self._in_python is None)
        except LookupError as error:
            what = "what it has spent of its privacy budget" if has_budget else "its client state"
            raise ValueError(
                f"{who_is(self)}: the server continues after round {error}, but this node has no record of {what} "
                "after that round. Restart the node with the memory= file that it used in this run (for `jfed site`, "
                "the same --out), or begin a new run."
            ) from None
        return memory.with_rows(self._digest)

    def _updated(self, one: _works.Asked, arrays: list, state: list, offer: _notes.Offer | None) -> tuple[list, list]:
        """Trains, and returns the message and the next client state."""
        if self._in_python is None or offer is None:
            return self._computed(one, arrays, state)
        sent, after = self._computed(one, arrays, self._in_python.part_of(state, one, offer, self.client))
        return sent, self._in_python.with_part(state, one, offer, after)

    def _computed(self, one: _works.Asked, arrays: list, memory: list) -> tuple[list, list]:
        """Runs a work on the arrays that it remembers."""
        given = arrays, memory, self._examples, _secrets.fresh()
        kind = tuple(x.shape for x in jax.tree.leaves(self._examples))
        if kind not in one.programs:
            with self.compiling(), self._lock:  # nodes that are alike share their programs
                if kind not in one.programs:
                    run = jax.jit(_cpu.with_kernels(functools.partial(self._traced, one)))
                    one.programs[kind] = run.lower(*given).compile(compiler.options())
        sent, after = one.programs[kind](*given)
        return [np.asarray(x) for x in sent], [np.asarray(x) for x in after]

    def _in_secure_sum(self, request: Request) -> list[np.ndarray]:
        """The next message of the protocol; no arrays if this node takes no further part in the round."""
        waiting, self._waiting = self._waiting, None
        if waiting is None:  # as after a restart
            return []
        try:
            reply = waiting.member.answer(request)
            if request.work == _masking.UNMASK:
                self._memory = self._memory.with_sum(waiting.round, np.asarray(request.arrays[0]).tolist())
        except ValueError as error:
            tell(f"{who_is(self)} refuses round {request.round + 1}: {error}")
            return []
        if request.work == _masking.MASK:
            self._memory = waiting.memory
        self._waiting = waiting
        return reply

    def _kept(self) -> dict[str, Tree]:
        """Its part of the client state after its last answer, by the fields of `FederatedState`."""
        _, state = self._memory.states[-1]
        if self._in_python is not None:
            return {"memory": self._in_python.memory_in(state, self.client)}
        remembered = [one.remembered for one in self._works.values() if one.work.send is not None]
        return restored([*map(jnp.asarray, state)], remembered[-1]) if remembered else {}

    def _accept(self, one: Asked, frozen: str) -> None:
        """Raises a `ValueError` unless the server's frozen model is this node's."""
        with self.compiling():
            of_node = one.frozen.text
        difference = _frozen.difference(frozen, of_node)
        if _frozen.differ_in_constants(frozen, of_node):
            raise ValueError(
                f"{who_is(self)}: a constant array of the model differs between this node and the server "
                f"({difference}). If the array belongs to a frozen model, load the same model on both sides; if it is "
                "this node's own, such as a whitening matrix, pass Node(check_frozen=False)."
            )
        if difference:
            raise ValueError(
                f"{who_is(self)}: the server has another frozen model ({difference}). Use the same model, revision, "
                "dtype, bits and alpha on both sides, or pass Node(check_frozen=False) if they are meant to differ."
            )
        self._accepted.add((one.name, frozen))

    def _traced(
        self, one: _works.Asked, arrays: list, memory: list, examples: Tree, secret: jax.Array
    ) -> tuple[list, list]:
        """The answer, and the memory if it counts."""
        shared, client = restored(arrays, (one.shared, one.client))
        shared = shared._replace(examples=examples)
        if one.work.send is not None:
            client = client._replace(state=client.state | restored(memory, one.remembered))
        has_noise, has_budget = bool(_works.noises(one.work, client)), self._terms.updates is not None
        if (has_noise or has_budget) and not self._terms.simulated_noise:  # with a secret it also keeps its loss
            if _works.is_federated(client):
                client = client._replace(state=client.state | {"secret": _secrets.as_key(secret)})
            else:
                shared = _secrets.deployed(shared, _secrets.as_key(secret))

        def finish(shared: Shared, client: Cohort, carry: Tree) -> tuple[Tree, Tree]:
            sent = finished(one.work, shared, client, carry)
            if has_budget and not has_noise:  # an exchange of a round in Python, whose memory may depend on examples
                sent = sent._replace(finite=jnp.asarray(True))
            after = client.state if one.work.send is None else one.work.finish(shared, client, carry)[0]["remembered"]
            return (sent, after), ()

        alone = jax.tree.map(lambda x: x[None], client)
        kept, _ = clients.vectorised()(one.work._replace(finish=finish), shared, alone)
        sent, after = jax.tree.map(lambda x: x[0], kept)
        return flat(sent), memory if one.work.send is None else flat(after)
