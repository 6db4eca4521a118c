"""The exchanges of a round whose clients are plain Python.

Each client runs on the host. Its result then passes through the compiled exchange of any round in Python, as that of a
work which hands it over; without an uplink there is nothing left to compile.
"""

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base import _marks
from jfed._training import _effects, _exchanges, _keys
from jfed.algorithms._builder._at_client import AtClient
from jfed.algorithms._python import _arrays
from jfed.algorithms._python._clients import Asked, Clients, Slot, by_downlink, from_exact
from jfed.algorithms._python._eager import datasets
from jfed.algorithms._python._eager.arguments import Call
from jfed.algorithms._python._eager.client import Result, note_once
from jfed.algorithms._python._exchange import Results, Sent, Task, as_sent
from jfed.algorithms._python._method import STATES, seed_of
from jfed.algorithms._python._reply import Reply
from jfed.core import ClientWork, Cohort, Shared, Tree
from jfed.local.gradients import Batch
from jfed.local.training import Carry, _finish


class AsSent(NamedTuple):
    """Stands for the program of a message that nothing changes on its way."""

    nbytes: int
    has_noise: bool = False
    reveals_examples: bool = True
    first_uplink: Tree = ()


class EagerClients(Clients):
    """The clients of one round, of which `train_clients` calls the user's own."""

    def exchange(
        self, call: str, task: Task, slots: Sequence[Slot], sent: Sequence[Any], waiting: _exchanges.Waiting
    ) -> list[Reply]:
        """Runs an exchange; the context among what is `sent` is any value, or a function of a client's id."""
        if task.question is not None:
            return super().exchange(call, task, slots, sent, waiting)
        self.time.check(call, waiting)
        slots = [slot for slot in slots if slot.size and slot.id not in self.time.busy]
        self._allowance.spend(call, [(slot.id, 1) for slot in slots])
        params, context = sent
        delivery = None if self._streams is None or params is None or not slots else self._streams.sending(params)
        params = params if delivery is None else delivery.known()
        task = Task(handing_over(self._method.where, self._method.work), None, None, task.compressed, is_eager=True)
        self._results: dict[int, Result] = {}
        with self._method.programs.of(call, lambda: (("", task.compressed),), int(self._round)) as program_for:
            run = functools.partial(self._run, call, task, program_for, params, context)
            asked = [run(slot) for slot in slots]
            asked = asked if delivery is None else [by_downlink(one, delivery) for one in asked]
            timed = self._on_time(asked, task, waiting)
            for place, (before, after) in enumerate(zip(asked, timed, strict=True)):
                if 0 < after.slot.steps != before.slot.steps:  # a clock has shortened its work
                    del self._results[after.slot.id]
                    timed[place] = after._replace(sent=run(after.slot).sent)
            return self._exchanged(call, task, timed, [True, True])

    def _run(self, call: str, task: Task, program_for: Callable, params: Any, context: Any, slot: Slot) -> Asked:
        """Lets a client train, unless it is absent; what its program is sent is then its result."""
        params, context = (x(slot.id) if is_function(x) else x for x in (params, context))
        down: dict[str, Any] = {
            "model": tree.nbytes(params),
            "down": tree.nbytes(params) + self._bytes_of(call, context),
        }
        if not (slot.steps or slot.weight):  # it counts as sending what it was sent
            return Asked(slot, Sent(None, None), (), AsSent(down["model"]), held=0, **down)
        if slot.id not in self._results:
            self._results[slot.id] = self._trained(task, slot, params, context)
        result = self._results[slot.id]
        if result.further or result.first is None:
            what = (
                "further arrays"
                if result.further
                else "weights whose number, names or shapes differ from those it received"
            )
            self.unaveraged = f"client {slot.id} returns {what}"
        sent = Sent(() if result.first is None else result.first, _handed(result))
        is_compressed = task.compressed and "uplink" in self._method.options
        if not is_compressed:
            nbytes = (
                self._method.summed.bytes_up(self._params, self._cohort)
                if self._method.summed
                else tree.nbytes(sent.context)
            )
            asked = Asked(slot, sent, (), AsSent(nbytes), held=nbytes, **down)
        else:
            asked = self._asked(task, program_for, slot, sent)._replace(**down)
        if self._allowance.is_private:
            is_model = not result.further and _arrays.shapes(result.weights) == _arrays.shapes(self._params)
            is_covered = self._method.summed or not asked.program.reveals_examples  # which checks its own noise
            self._allowance.check_message(call, not (is_model and is_covered))
        return asked

    def _trained(self, task: Task, slot: Slot, params: Tree, context: Any) -> Result:
        method, cohort = self._method, self._cohort
        shared = self._shared(2 * self._turns[True, slot.id])._replace(
            params=self._params if params is None else params
        )
        seed = int(np.random.SeedSequence([seed_of(shared.key), slot.id]).generate_state(1)[0])
        rows = datasets.rows_of(cohort.examples, slot.start, slot.size)
        client = jax.tree.map(lambda x: x[0], self._cohort_of([slot], 1))
        attack = method.work.poisons
        attacks = attack is not None and bool(attack.is_malicious(shared, client))
        _effects.report([_effects.Event("acted", "attack")] * (attack is not None))
        if attacks:
            rows = _poisoned(attack, method.work, shared, client, rows)
        stored = self.stored[STATES].get(slot.id)
        given = slot.id, int(self._round), slot.steps, seed, self._params, self._first, params, context, rows, stored
        result = method.client.trained(Call(*given))
        if slot.steps != method.steps_of(slot.size) and not result.reads_steps:
            raise ValueError(
                f"{method.where}: some clients should take a different number of local steps, as stragglers do, but "
                "the client in plain Python does not read that number. Add the argument `steps` to the client, and "
                "train for that many steps."
            )
        is_changed = attacks or (task.compressed and "uplink" in method.options)
        if is_changed and params is not None and result.weights is not None and result.first is None:
            raise ValueError(
                f"{method.where}: a client returns weights with different names or shapes than it received, so its "
                "update cannot be computed, and the uplink or attack cannot act. Return weights like those "
                "received, and put anything else in a second result, a dict of further arrays."
            )
        if attacks and attack.changes_update and result.further:
            note_once(
                f"{method.where}: the attack changes a client's weights, and not the further arrays that it sends."
            )
        if attacks and result.first is not None:
            result = result._replace(
                weights=_arrays.copied(attack.weights(shared, client, result.first, result.weights))
            )
        return result

    def _replies(self, call: str, task: Task, asked: list[Asked], is_own: list[bool]) -> Iterator[Reply | None]:
        if not (task.is_eager and isinstance(asked[0].program, AsSent)):
            yield from super()._replies(call, task, asked, is_own)
            return
        replied = set[int]()
        for one in asked:
            handed, is_trained = one.sent.context, "weights" in one.sent.context
            message = message_of(handed.get("weights", handed.get("raw")), handed["further"])
            is_finite = all(np.isfinite(x).all() for x in jax.tree.leaves(message))
            sums = {"reports": is_finite and one.slot.weight > 0, "dropped": not is_finite and one.slot.weight != 0}
            result = Results(None, {"uplink": (), "memory": ()}, sums | {"trained": {}}, None, None)
            places = _places(message, handed["weights"] if is_trained else ())
            reply = self._reply(task, one, result, {}, places)
            if reply is not None:
                reply.message = _arrays.copied(message) if one.slot.id in replied else message  # if named twice
                replied.add(one.slot.id)
            if reply is not None and one.exact is not None:
                from_exact(reply, one, places)
            yield reply

    def _reply(self, task: Task, asked: Asked, result: Results, uplinks: dict, places: list) -> Reply | None:
        if not task.is_eager:
            return super()._reply(task, asked, result, uplinks, places)
        own, size = self._results[asked.slot.id], float(asked.slot.size)
        finite = {name: x for name, x in own.metrics.items() if np.isfinite(x)}
        trained = {"loss": finite.get("loss", 0.0) * size, "examples": size * ("loss" in finite)}
        terms = {name: np.array([x * size, size]) for name, x in finite.items() if name != "loss"}
        sums = result.sums | {"trained": trained | ({"terms": terms} if terms else {})}
        reply = super()._reply(task, asked, result._replace(sums=sums), uplinks, places)
        if reply is not None:
            reply._metrics = own.metrics
            is_bounded = self._allowance.is_private or getattr(self._method.summed, "encodes", False)
            reply.weight *= 1.0 if is_bounded else own.share
            self.stored[STATES].pop(asked.slot.id, None)
            self.stored[STATES].update({} if own.stored is None else {asked.slot.id: own.stored})
        return reply

    def _bytes_of(self, call: str, context: Any) -> int:
        """Of the arrays and numbers in a context; a module counts as its state_dict."""
        leaves = jax.tree.leaves(context, is_leaf=lambda node: hasattr(node, "state_dict"))
        sent = [x for x in leaves if not isinstance(x, str)]
        return tree.nbytes(self._method.client.arrays.taken([_plain(x) for x in sent], f"in {call}, the context"))


def handing_over(where: str, work: ClientWork) -> AtClient:
    """Clients whose context is their result, and who send it."""

    def start(shared: Shared, client: Cohort) -> Carry:
        return Carry(shared.extra.get("weights", ()), (), (), (), jnp.zeros(()), jnp.zeros(()))

    def up(first: Tree, last: Tree, handed: dict, client: Any) -> Tree:
        return message_of(last if "weights" in handed else handed.get("raw"), handed["further"])

    handing = ClientWork(work.steps, start, lambda shared, client, carry, t: carry, _finish)
    return AtClient(where, handing, None, None, as_sent, None, None, up, False, None)


def message_of(weights: Tree, further: dict[str, Tree]) -> Tree:
    """What the round sees of a client's result."""
    if not further:
        return weights
    return further if weights is None else {"weights": weights, **further}


def _handed(result: Result) -> dict[str, Tree]:
    """Weights that replace some which were sent travel as their change, and any others as they are."""
    name = "raw" if result.first is None else "weights"
    return {"further": result.further} | ({} if result.weights is None else {name: result.weights})


def _places(message: Tree, weights: Tree) -> list[int | None]:
    """As `Program.trained`."""
    places = {id(x): place for place, x in enumerate(jax.tree.leaves(weights))}
    return [places.get(id(x)) for x in jax.tree.leaves(message)]


def _poisoned(attack: Any, work: ClientWork, shared: Shared, client: Cohort, rows: Tree) -> Tree:
    """A malicious client's examples, poisoned in batches of the work's size."""
    key = _keys.of_client(shared, client)

    def poisoned(some: Tree, real: Any, number: int) -> Tree:
        return attack.examples(shared, client, Batch(some, real, jax.random.fold_in(key, number)))

    return datasets.by_chunks(poisoned, rows, _marks.of(work.steps).local_steps.batch_size or 32)


def is_function(value: Any) -> bool:
    """Whether what a server sends is to be called; a module is not."""
    return callable(value) and not hasattr(value, "state_dict")


def _plain(value: Any) -> Any:
    return dict(value.state_dict()) if hasattr(value, "state_dict") else value
