"""Runs the exchanges of one round in Python, and keeps their accounts: bytes, losses, and what clients remember."""

import collections
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import messages, tree
from jfed._base import _validate
from jfed._distributed import _processes
from jfed._host import _machine
from jfed._training import _exchanges, _keys
from jfed._training._influence import OwnNoise
from jfed._user_code import _python_state
from jfed.algorithms._builder import _shares
from jfed.algorithms._python import _arrays, _on_device
from jfed.algorithms._python._downlink import Delivery, Streams
from jfed.algorithms._python._exchange import Program, Results, Sent, Task, only
from jfed.algorithms._python._limits import Allowance
from jfed.algorithms._python._method import Method
from jfed.algorithms._python._reply import Reply
from jfed.algorithms._python._time import Time
from jfed.core import Cohort, Shared, Traffic, Tree
from jfed.local import _terms

_AT_ONCE = 2**28  # bytes of what the clients of one call get, remember and send
_ROOM = 0.5  # of the host's memory may hold the messages of an exchange
_ROOM_ON_DEVICE = 1 / 8  # of an accelerator's memory may hold the unread messages of a round


class Slot(NamedTuple):
    """One client in an exchange, with the first fields of a `Cohort`."""

    id: int
    start: int
    size: int
    steps: int
    weight: float


class Asked(NamedTuple):
    """A client, and what its program gets for it."""

    slot: Slot
    sent: Sent
    memory: Tree
    program: Any  # a `Program`, or what stands for one
    down: int  # the bytes that it is sent
    held: int  # those of its results, and of what only it is sent
    exact: Tree = None  # the params that were meant for it, if a downlink has sent it others
    seconds: float | None = None  # until its reply arrives, under a clock
    model: int = 0  # the bytes of `down` that are those of the params


class Clients:
    """The clients of one round.

    Attributes:
      stored: what clients remember: by "memory" or the name of an uplink's state, and then by id, a list of arrays.
      sampled: the ids that the sampler has drawn.
      slots: the size of its cohort.
      reported: those that have sent a message so far.
      time: the simulated time, and the replies that are on their way.
      unaveraged: what a client in plain Python has sent that no mean of models takes; "" for nothing.
    """

    unaveraged = ""

    def __init__(
        self, method: Method, params: Tree, first: Tree, stored: dict, cohort: Cohort, key: jax.Array, round: int
    ):
        """Begins a round with the global `params`; `first` is the initial model, from which memories start."""
        self._method, self._params, self._first, self._cohort, self._key = method, params, first, cohort, key
        self._round: Any = np.int32(round)
        self.stored = collections.defaultdict[str, dict](dict, {name: dict(x) for name, x in stored.items()})
        drawn = [slot for slot in map(Slot, *(np.asarray(x).tolist() for x in cohort[:5])) if slot.size]
        self.time = Time(method.where, self.stored)
        self._drawn = {slot.id: slot for slot in drawn}
        self.sampled = [slot.id for slot in drawn if slot.id not in self.time.busy]
        self._allowance = Allowance(method.where, method.exchanges, self._drawn)
        downlink = _exchanges.around().downlink
        self._streams = None if downlink is None else Streams(downlink, self.stored, key, self._round)
        self.slots = len(cohort.ids)
        self.reported: set[int] = set()
        self._compressed: set[int] = set()  # those that have sent one through the uplink
        self._turns = collections.Counter[tuple[bool, int]]()
        self._exchanges = self._dropped = self._steps = self._bytes_on_device = 0
        self._up, self._down = collections.Counter[int](), collections.Counter[int]()
        self._sums: list[dict] = []
        self._answered: set[int] = set()  # nodes
        self._of_sum: dict[str, Any] = {}
        if method.nodes is not None:
            method.nodes.session.begin_exchanges(round)
            method.nodes.made.remote.begin_round()

    def slot_of(self, call: str, i: Any) -> Slot:
        """A client as the sampler has drawn it; any other completes its work."""
        if not _validate.is_whole(i):
            raise ValueError(
                f"{self._method.where}: {call} got {_validate.shown(i)} as a client's id. Give a list of ids, which "
                "are whole numbers of at least 0."
            )
        if i in self._drawn:
            return self._drawn[i]
        everyone = _exchanges.around().everyone
        if everyone is None:
            raise ValueError(
                f"{self._method.where}: {call} asks for client {i}, but in this run only the clients in server.sampled "
                "are available. Sample all clients with sampling.full, or run the method by run.iterate with a "
                "population and one of jfed's samplers."
            )
        if i >= len(everyone.size):
            raise ValueError(
                f"{self._method.where}: {call} asks for client {i}, which does not exist. Use ids from 0 to "
                f"{len(everyone.size) - 1}."
            )
        size = int(everyone.size[i])
        is_by_size = not self._drawn or any(slot.weight not in (0, 1) for slot in self._drawn.values())
        weight = float(size if is_by_size else min(size, 1))
        return Slot(int(i), int(everyone.start[i]), size, self._method.steps_of(size), weight)

    def exchange(
        self, call: str, task: Task, slots: Sequence[Slot], sent: Sequence[Any], waiting: _exchanges.Waiting
    ) -> list[Reply]:
        """Runs an exchange.

        Args:
          call: its name.
          task: what clients do.
          slots: the clients.
          sent: the two parts of `Sent`, each a tree for all clients or a function of a client's id.
          waiting: how long the round waits.

        Returns:
          The replies in the order of the clients, with arrays of numpy or an `Unread`; also late ones that are kept.
        """
        self.time.check(call, waiting)
        slots = [slot for slot in slots if slot.size and slot.id not in self.time.busy]
        self._allowance.spend(call, [(slot.id, self._cost(task, slot)) for slot in slots])
        delivery = None if self._streams is None or sent[0] is None or not slots else self._streams.sending(sent[0])
        sent = sent if delivery is None else [delivery.known(), sent[1]]
        with self._method.programs.of(call, lambda: _python_state.values(task), int(self._round)) as program_for:
            asked = self._all_asked(call, task, program_for, slots, sent)
            self._allowance.check_message(call, any(one.program.reveals_examples for one in asked))
            asked = asked if delivery is None else [by_downlink(one, delivery) for one in asked]
            return self._exchanged(call, task, self._on_time(asked, task, waiting), [callable(x) for x in sent])

    def _cost(self, task: Task, slot: Slot) -> int:
        """The exchanges that a client spends. DP-SGD counts steps, and a question cannot read examples under it."""
        if not (self._allowance.is_private and self._method.work.by_example):
            return int(task.question is None or bool(task.compressed))
        return 0 if task.question is not None else max(-(-slot.steps // self._method.steps_of(slot.size)), 1)

    def _exchanged(self, call: str, task: Task, asked: list[Asked], is_own: list[bool]) -> list[Reply]:
        groups = collections.defaultdict[tuple[Program, int], list[int]](list)
        for place, one in enumerate(asked):
            self._down[one.slot.id] += one.down if one.slot.size else 0
            if one.slot.steps or one.slot.weight:
                groups[one.program, self._turn(task, one)].append(place)
        replies: dict[int, Reply] = {}
        for places in groups.values():
            found = self._replies(call, task, [asked[place] for place in places], is_own)
            replies |= {place: reply for place, reply in zip(places, found, strict=True) if reply is not None}
        self._turns.update({(task.question is None, one.slot.id) for one in asked})
        self._exchanges += 1
        return [replies[place] for place in sorted(replies)]

    def summed(self, state: Tree, replies: list[Reply]) -> Tree:
        """Lets the method's `Summed` combine some replies, and returns its next state."""
        after, metrics = self._method.summed.round(
            state._replace(params=self._params), self._cohort, replies, self._key
        )
        ids, up, *_ = jax.device_get(metrics["traffic"])
        self._up.update({i: size - self._up[i] for i, size in zip(ids.tolist(), up.tolist(), strict=True) if size})
        self._of_sum = {name: x for name, x in metrics.items() if name not in ("loss", "dropped", "steps", "traffic")}
        return after

    def metrics(self) -> dict[str, Any]:
        """Those of `federated`, over all exchanges."""
        loss, examples = (sum(sums[name] for sums in self._sums) for name in ("loss", "examples"))
        ids = sorted(self._down)
        up, down = (np.array([counts[i] for i in ids], np.int64) for counts in (self._up, self._down))
        traffic: Any = np.array(ids, np.int32), up, down
        metrics = {
            "loss": np.float32(loss / examples if examples else np.nan),
            "reports": np.int32(len(self.reported)),
            "dropped": np.int32(self._dropped),
            "steps": np.int32(self._steps),
            "traffic": Traffic(*traffic),
        }
        metrics |= self._of_sum
        if self._method.nodes is not None:
            metrics["answered"] = np.isin(self._cohort.ids, sorted(self._answered))
        terms = [sums["terms"] for sums in self._sums if "terms" in sums]
        none: dict[str, Any] = {name: np.zeros(2) for some in terms for name in some}
        return metrics | ({"terms": _terms.means(_terms.added(none, *terms))} if terms else {})

    def _all_asked(
        self, call: str, task: Task, program_for: Callable, slots: list[Slot], parts: Sequence[Any]
    ) -> list[Asked]:
        """Stops as soon as the clients need too much memory, since what they are sent may be large too."""
        are_alike = self._method.memory is None and not any(map(callable, parts))
        asked, needed, room = list[Asked](), 0, _ROOM * _processes.memory()
        for slot in slots:
            one = asked[0]._replace(slot=slot) if asked and are_alike else self._asked(task, program_for, slot, parts)
            asked.append(one)
            needed += one.held if slot.weight else 0
            if needed > room:
                raise ValueError(
                    f"{self._method.where}: {len(slots)} replies to {call} would take "
                    f"{needed * len(slots) / len(asked) / 1e9:.3g} GB, but the limit is {room / 1e9:.3g} GB, half of "
                    "the memory. Ask fewer clients at a time and add up their replies, or write the method with "
                    "algorithms.build, which sums messages as they arrive."
                )
        return asked

    def _asked(self, task: Task, program_for: Callable, slot: Slot, parts: Sequence[Any]) -> Asked:
        method = self._method
        sent = Sent(*(part(slot.id) if callable(part) else part for part in parts))
        memory = method.memory_of(self._first, self.stored["memory"], slot.id)
        make = functools.partial(Program, task, method.options, self._shared(0), sent, memory, method.nodes)
        program = program_for((_arrays.shapes((sent, memory, self._cohort.examples)), self._allowance.is_private), make)
        program.task = task
        own = tree.nbytes(only(sent, list(map(callable, parts))))
        return Asked(
            slot,
            sent,
            memory,
            program,
            _bytes_of(sent),
            program.size + own,
            model=_bytes_of(sent._replace(context=None)),
        )

    def _turn(self, task: Task, asked: Asked) -> int:
        """Counts a client's earlier exchanges of this kind in the round."""
        return self._turns[task.question is None, asked.slot.id]

    def _shared(self, number: int) -> Shared:
        """A client's first training in a round draws as in any method, and each other exchange draws anew."""
        key = jax.random.fold_in(jax.random.fold_in(self._key, _keys.EXCHANGES), number) if number else self._key
        collusion: Any = _exchanges.around().collusion
        return Shared(None, self._cohort.examples, key, self._round, tampering=collusion)

    def _on_time(self, asked: list[Asked], task: Task, waiting: _exchanges.Waiting) -> list[Asked]:
        """Shows the exchange to the clock around the round. To that, a question is one pass over the examples."""
        clock = _exchanges.around().clock
        if clock is None or not asked:
            return asked
        slots = [one.slot for one in asked]
        if task.question is not None:
            slots = [x._replace(steps=x.steps and self._method.steps_of(x.size, epochs=1)) for x in slots]
        cohort = self._cohort_of(slots, _arrays.slots_for(len(slots), self.slots))
        up: Any = np.zeros(len(cohort.ids), np.float32)
        down = np.zeros_like(up)
        up[: len(asked)] = [one.program.nbytes for one in asked]
        down[: len(asked)] = [one.down for one in asked]
        cohort = jax.device_put(cohort)._replace(examples=self._cohort.examples)
        timing = clock.exchange(cohort, Traffic(cohort.ids, up, down), self._shared(self._exchanges).key, waiting)
        self.time.passes(timing.seconds)
        slots = list(map(Slot, *(np.asarray(x).tolist() for x in timing.cohort[:5])))
        if task.question is not None:
            slots = [x._replace(steps=x.steps and one.slot.steps) for x, one in zip(slots, asked, strict=False)]
        timed = zip(asked, slots, timing.arrivals.tolist(), strict=False)
        return [one._replace(slot=slot, seconds=seconds) for one, slot, seconds in timed]

    def _cohort_of(self, slots: list[Slot], count: int) -> Cohort:
        filled = slots + [Slot(_keys.NO_CLIENT, 0, 0, 0, 0.0)] * (count - len(slots))
        shapes: Any = self._cohort
        columns: Any = (np.array(x, like.dtype) for x, like in zip(zip(*filled, strict=True), shapes, strict=False))
        return Cohort(*columns)._replace(drawn=self._cohort.drawn)

    def _replies(self, call: str, task: Task, asked: list[Asked], is_own: list[bool]) -> Iterator[Reply | None]:
        """Runs clients that share a program and a key; None stands for one that does not report."""
        program, sent = asked[0].program, asked[0].sent
        count = 1 if len(asked) == 1 else self._slots(asked[0].held)
        number = 2 * self._turn(task, asked[0]) + (task.question is not None)
        shared = self._shared(number)
        common = self._method.global_model.to_device(only(sent, [not yes for yes in is_own]))
        uplink = f"{number} {tree.described(program.first_uplink)}"
        uplinks, nodes = self.stored[uplink], self._method.nodes
        if nodes is not None:
            if len({one.slot.id for one in asked}) < len(asked):  # a node trains once for all its slots of a request
                count = _arrays.slots_for(len(asked), count)
            nodes.session.announce(nodes.made.remote.described(call, task, sent, is_own, self._params), uplink)
        for first in range(0, len(asked), count):
            some = asked[first : first + count]
            states = [
                {
                    "uplink": _restored(program.first_uplink, uplinks.get(one.slot.id)),
                    "memory": one.memory,
                    "sent": only(one.sent, is_own),
                }
                for one in some
            ]
            cohort = self._cohort_of([one.slot for one in some], count)._replace(state=_arrays.stacked(states, count))
            results = program.run(shared, common, jax.device_put(cohort))
            _exchanges.check_not_traced(self._method.where, results)  # as by a rate that the work closes over
            messages = _on_device.Stack(results.message)
            results = jax.tree.map(_arrays.on_host, results._replace(message=None))
            # Copies leave the memory of the other slots free.
            taken = _arrays.copied if 2 * results.sums["reports"].sum() < count else lambda message: message
            stays = self._stays_on_device(task, messages.messages)
            places = program.trained or [None] * len(jax.tree.leaves(messages.messages))
            stacks, structure = jax.tree.flatten(results)
            for slot, (one, row) in enumerate(zip(some, zip(*stacks, strict=True), strict=False)):
                reply = self._reply(task, one, jax.tree.unflatten(structure, row), uplinks, places)
                if reply is not None:
                    shown = functools.partial(_shown, self._method.arrays, taken, reply._are_trained)
                    reply.message = _on_device.Unread(messages, slot, shown) if stays else taken(messages.row(slot))
                if reply is not None and one.exact is not None:
                    from_exact(reply, one, places)
                yield reply

    def _stays_on_device(self, task: Task, messages: Tree) -> bool:
        """Whether `server.mean` can average some messages where they are, and the device has room for them."""
        is_changed = (self._method.aggregator.has_attack and task.compressed) or self._streams is not None
        if not _machine.on_accelerator() or is_changed or _shares.has_shares(messages) or not tree.nbytes(messages):
            return False
        self._bytes_on_device += tree.nbytes(messages)
        return self._bytes_on_device <= _ROOM_ON_DEVICE * _machine.device_memory()

    def _slots(self, nbytes: int) -> int:
        """As many as the sampler has, unless they take too much memory; all cores or devices get equally many."""
        workers = max(1 if _machine.on_accelerator() else _machine.usable_cores(), _processes.device_count())
        fitting = max(_AT_ONCE // max(nbytes, 1) // workers, 1) * workers
        return min(max(self.slots, workers), fitting)

    def _reply(self, task: Task, asked: Asked, result: Results, uplinks: dict, places: list) -> Reply | None:
        """Books the result of one client; its reply has no message yet. `places` are as in `Program.trained`."""
        slot, trained = asked.slot, result.sums["trained"]
        if result.answered is not None and not result.answered:
            return None
        self._answered.add(slot.id)
        steps = slot.steps if task.question is None else 0
        self._steps += steps
        if result.sums["dropped"] and task.question is not None and not self._dropped:
            messages.note(
                f"{self._method.where}: the answer of client {slot.id} is dropped, since it contains NaN or infinity."
            )
        self._dropped += int(result.sums["dropped"])
        if slot.weight:
            self._up[slot.id] += asked.program.nbytes if result.nbytes is None else int(result.nbytes)
        if not result.sums["reports"]:
            return None
        if task.compressed and slot.id in self._compressed and not self._allowance.is_private:
            why = "a client sends several messages in a round"
            OwnNoise.refuse_in(
                asked.program.first_uplink,
                self._method.where,
                why,
                "Send one message a round, or give compare the budget privacy=local:8, which counts the exchanges",
            )
        self._compressed |= {slot.id} if task.compressed else set()
        self.reported.add(slot.id)
        is_kept_here = self._method.nodes is None
        if is_kept_here and (arrays := jax.tree.leaves(result.remembered["uplink"])):
            uplinks[slot.id] = _arrays.copied(arrays)
        if is_kept_here and task.at_client.memory is not None:
            self.stored["memory"][slot.id] = _arrays.copied(jax.tree.leaves(result.remembered["memory"]))
        loss = float(trained["loss"] / trained["examples"]) if trained.get("examples") else float("nan")
        self._sums += [trained] if trained else []
        sent = jax.tree.leaves(asked.sent.params)
        starts = [None if i is None else sent[i] for i in places]
        are_trained, has_noise = [i is not None for i in places], asked.program.has_noise or self._allowance.is_private
        when = int(self._round), asked.seconds
        return Reply(slot.id, None, slot.size, slot.weight, steps, loss, has_noise, are_trained, starts, *when)


def by_downlink(asked: Asked, delivery: Delivery) -> Asked:
    """A client that gets its params by the downlink."""
    down = delivery.bytes_to(asked.slot.id) + asked.down - asked.model
    return asked._replace(down=down, exact=delivery.exact(asked.slot.id))


def from_exact(reply: Reply, asked: Asked, places: list) -> None:
    """Applies a client's changes to the model that the server has, and not to the one that the downlink has made."""
    known, exact = jax.tree.leaves(asked.sent.params), jax.tree.leaves(asked.exact)
    leaves, structure = jax.tree.flatten(reply.message)
    moved = [
        x if i is None else (exact[i] - (known[i] - x)).astype(x.dtype) for x, i in zip(leaves, places, strict=True)
    ]
    reply.message = jax.tree.unflatten(structure, moved)
    reply._starts = [None if i is None else exact[i] for i in places]


def _shown(arrays: _arrays.Arrays, taken: Callable, are_trained: list[bool], message: Tree) -> Any:
    return arrays.shown(taken(message), are_trained)


def _restored(like: Tree, arrays: list | None) -> Tree:
    """A tree with stored arrays, or as it is if there are none."""
    return like if arrays is None else jax.tree.unflatten(jax.tree.structure(like), arrays)


def _bytes_of(sent: Sent) -> int:
    return int(_shares.nbytes(sent)) if _shares.has_shares(sent) else tree.nbytes(sent)
