"""Client maps within one program: `lanes` and `waves` train a fixed number of clients at once, `vectorised` all.

Lanes are list scheduling, longest first (Graham 1969), inside the compiled program: time follows the
work there is and memory the number of lanes. Waves need no schedule, which costs a tiny model more than its steps.

Notation: C clients in the cohort, L lanes.
"""

import functools
from collections.abc import Callable
from typing import Any, Literal

import jax
import jax.numpy as jnp
from jax import lax

from jfed import _reverse, tree
from jfed._base import _axis, _origins, _validate
from jfed._distributed import _varying
from jfed._host import _machine
from jfed._jax import compatibility
from jfed.clients import _accelerators, _modelled_time, _shared_weights
from jfed.clients._choice import schedules, suitable
from jfed.clients._modelled_time import Schedule
from jfed.core import ClientMap, ClientWork, Cohort, Tree


@_origins.recorded
def lanes(width: int | Literal["auto"]) -> ClientMap:
    """Trains at most `width` clients at once; a free lane takes the longest client still waiting.

    Guarantees:
      * Memory holds `width` carries, one sum of `added`, and `kept`, whatever the cohort.
      * `finish` and `start` run for a quarter of the lanes at a time, and only as often as there are
        lanes done: a heavy uplink costs by the client, not by the step (under an outer `vmap` whose
        axis reaches the clients' steps, they run in every step).
      * Clients without steps cost no local step, absent ones (no weight either) nothing at all.

    More lanes, L = `width`, keep an accelerator busier and need more memory; on a CPU one for each core (`on_cores`) is
    usually best. "auto" takes as many as fit a core's cache, and on an accelerator the lanes or `waves` with the
    shortest modelled time for the model and the clients' sizes. A sampler within your own `jax.jit` cannot read the
    sizes, and assumes moderately unequal clients.
    `jfed.clients.explain` measures what each width costs.
    """
    if width != "auto":
        _validate.at_least_one(
            "lanes", "width", width, "a good start is 16, or pass 'auto' to choose a width that suits the model"
        )

    def map_fn(work: ClientWork, shared: Tree, clients: Cohort, retypes: bool = True) -> tuple[Tree, Tree]:
        if retypes:
            return _entered("lanes", lanes(width), work, shared, clients, False)
        if width == "auto" and _machine.on_accelerator():
            return map_of(schedules(work, shared, clients)[0])(work, shared, clients)
        count = clients.ids.shape[0]
        lane_count = min(suitable(work, shared, clients, 1)[1] if width == "auto" else width, count)
        if lane_count == 1:
            return waves(lane_count)(work, shared, clients)
        clients = _accelerators.at_once(clients, lane_count)
        step = jax.vmap(_promoting(work.step) if _machine.on_accelerator() else work.step, (None, 0, 0, 0))
        some = _modelled_time.exchanged(lane_count)
        start = over_lanes(work.start, (None, 0), some)
        finish = over_lanes(work.finish, (None, 0, 0), some)
        row_at, _ = _queue(clients)

        def settle(sums, row, client, carry):
            """Adds the results of a few clients; a row of `count` is no client."""
            kept, added = sums
            client_kept, client_added = finish(shared, client, carry)
            nothing = jax.tree.map(jnp.zeros_like, client_added)
            client_added = tree.select(row < count, client_added, nothing)
            added = jax.tree.map(jnp.add, added, tree.total(client_added))
            return tree.put(kept, row, client_kept), added

        def train(shared, row, client, t, carry):
            """Runs all lanes until one of them, or more, is done."""

            def done(t):
                return (row < count) & (t >= client.steps)

            if _machine.host_runs_loops():
                left = jnp.where(row < count, client.steps - t, 0)
                fewest = jnp.min(jnp.where(row < count, left, jnp.max(left)))
                carry = lax.fori_loop(0, fewest, lambda i, carry: step(shared, client, carry, t + i), carry)
                return done(t + fewest), carry, t + fewest

            # Under an outer `vmap`, cohorts without a client left wait for the others.
            t, carry = lax.while_loop(
                lambda loop: jnp.any(row < count) & ~jnp.any(done(loop[0])),
                lambda loop: (loop[0] + 1, step(shared, client, loop[1], loop[0])),
                (t, carry),
            )
            return done(t), carry, t

        def advance(loop):
            """Trains until some lane is done, settles some that are and gives them their next clients."""
            (row, client, t, carry), first, sums = loop
            done, carry, t = train(shared, row, client, t, carry)
            lane = jnp.nonzero(done, size=some, fill_value=lane_count)[0]
            lane_state = row, client, t, carry
            row, client, _, carry = tree.take(lane_state, lane)
            sums = settle(sums, jnp.where(lane < lane_count, row, count), client, carry)
            row = row_at(first + jnp.arange(some))
            client = tree.take(clients, row)
            fresh = row, client, jnp.zeros(some, jnp.int32), start(shared, client)
            return tree.put(lane_state, lane, fresh), first + jnp.sum(lane < lane_count), sums

        row = row_at(jnp.arange(lane_count))
        client = tree.take(clients, row)
        carry = over_lanes(work.start, (None, 0), lane_count)(shared, client)
        kept, added = jax.eval_shape(work.finish, shared, *tree.take((client, carry), 0))
        sums = tree.zeros(kept, (count,)), tree.zeros(added)
        loop = (row, client, jnp.zeros(lane_count, jnp.int32), carry), jnp.asarray(lane_count), sums
        *_, sums = lax.while_loop(lambda loop: jnp.any(loop[0][0] < count), advance, loop)
        return sums

    return map_fn


@_origins.recorded
def waves(width: int) -> ClientMap:
    """Trains the `width` longest clients at once until all of them are done, then the next `width`, and so on.

    Clients of a wave start and finish together, which is cheaper than taking turns in `lanes`. In a round they wait for
    each other for at most the steps of the longest client. So waves suit clients of one size, and cohorts of many
    waves. Memory is as in `lanes`.

    On an accelerator, clients with few steps keep no copy of their dense layers, but the inputs and output gradients of
    these, if the optimizer is linear and this moves fewer bytes.

    A layer is kept as such factors if all of the following hold:

      * It is a matrix in float32 or float64 that only enters matrix products; other layers train in the same step as
        usual. Mixed precision, a penalty on the matrix in the loss, a layer within a loop, and a model that is split
        over explicit axes do not qualify.
      * The optimizer is linear in its traced program, as are SGD with momentum, weight decay, schedules and
        `local.proximal`. Adam, clipping, DP-SGD, and a matrix from the client's state as in SCAFFOLD are not.
      * A client of the mean size feeds a P x Q matrix at most P Q / (P + Q) rows in a round, such matrices are two
        thirds of its training state, and the wave has at least 300 MB of training states.

    A compressor or an aggregator gets each update formed at the end. All clients begin with room for the factors of a
    client of the mean size. Longer ones go on in narrower waves with more room, and then with a model each.
    A CPU keeps a model for each client, since its caches hold one, and factors take longer to compile.
    """
    _validate.at_least_one("waves", "width", width, "a good start is 64")

    def map_fn(work: ClientWork, shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
        return _entered("waves", trained, work, shared, clients)

    def trained(work: ClientWork, shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
        count = clients.ids.shape[0]
        at_once = _modelled_time.evened(_accelerators.usual_count(clients), width)
        plan = _shared_weights.planned(work, shared, _accelerators.at_once(clients, at_once), at_once)
        if plan is not None:
            return _on_shared_weights(plan, work, shared, clients)
        if at_once == count > 1 and _machine.on_accelerator():  # a single wave needs no queue and no loop
            return vectorised()(work, shared, clients)
        train = functools.partial(_alone if at_once == 1 else vectorised(), work, shared)
        kept, added = jax.eval_shape(lambda s, c: work.finish(s, c, work.start(s, c)), shared, tree.take(clients, 0))
        sums = tree.zeros(kept, (count,)), tree.zeros(added)
        return _in_waves(train, _accelerators.for_waves(clients), at_once, sums)

    return map_fn


def _entered(name: str, map_fn: Callable, *args: Any) -> tuple[Tree, Tree]:
    """Calls a client map so that `jax.grad` goes through its loops, also in a `shard_map` that checks types."""
    if compatibility.checks_types():
        return _varying.on_each_device(name, _reverse.calling(map_fn), *args)
    return _reverse.calling(map_fn)(*args)


def _promoting(step: Callable) -> Callable:
    """The same step, whose results may have narrower dtypes than its carry, as they may behind the mask of a wave."""
    return lambda shared, client, carry, t: tree.select(jnp.asarray(True), step(shared, client, carry, t), carry)


def _in_waves(train: Callable, clients: Cohort, width: int, sums: tuple[Tree, Tree]) -> tuple[Tree, Tree]:
    """Puts the results of the present clients into `sums`; `train` gets `width` of them, or one without an axis."""
    row_at, waiting = _queue(clients)
    if width > 1 and _machine.on_accelerator():  # a further wave of absent clients adds nothing
        waiting = _axis.longest_of(waiting)

    def wave(number: jax.Array, sums: tuple[Tree, Tree]) -> tuple[Tree, Tree]:
        row = row_at(number if width == 1 else number * width + jnp.arange(width))
        some = tree.take(clients, row)
        kept, added = train(some if width == 1 else _only(row < clients.ids.shape[0], some))
        return tree.put(sums[0], row, kept), jax.tree.map(jnp.add, sums[1], added)

    return lax.fori_loop(0, -(-waiting // width), wave, sums)


def _alone(work: ClientWork, shared: Tree, client: Cohort) -> tuple[Tree, Tree]:
    """Trains one client without a client axis or a mask, for which XLA would copy the carry in every step."""
    carry = work.start(shared, client)

    def step(t: jax.Array, carry: Tree) -> Tree:
        return work.step(shared, client, carry, t)

    if _machine.host_runs_loops():
        return work.finish(shared, client, _accelerators.steps_of_wave(step, carry, client))
    return work.finish(shared, client, lax.fori_loop(0, client.steps, step, carry))


def _only(mask: jax.Array, clients: Cohort) -> Cohort:
    """Makes the other clients absent."""
    return clients._replace(steps=jnp.where(mask, clients.steps, 0), weight=jnp.where(mask, clients.weight, 0))


def _on_shared_weights(
    plan: _shared_weights.Plan, work: ClientWork, shared: Tree, clients: Cohort
) -> tuple[Tree, Tree]:
    """Trains all clients through the first stage of a plan, those that are left through the next, and so on."""

    def continued(number: int, clients: Cohort, state: Tree) -> tuple[Tree, Tree]:
        first = plan.stages[number - 1].steps if number else 0
        if number == len(plan.stages):
            return _to_end(work, shared, clients, _shared_weights.formed(plan, state), first)
        stage = plan.stages[number]
        state, is_left = _shared_weights.trained(plan, clients, state, first, stage.steps), clients.steps > stage.steps
        sums = _shared_weights.finished(plan, _only(~is_left, clients), state)
        left = _only(is_left, clients)._replace(state=(clients.state, state))
        return _in_waves(functools.partial(resumed, number + 1), left, stage.left, sums)

    def resumed(number: int, clients: Cohort) -> tuple[Tree, Tree]:
        own, state = clients.state
        return continued(number, clients._replace(state=own), state)

    def train(clients: Cohort) -> tuple[Tree, Tree]:
        return continued(0, clients, _shared_weights.started(plan, clients))

    count = clients.ids.shape[0]
    if plan.width == count:
        return train(clients)
    return _in_waves(train, clients, plan.width, (tree.zeros(plan.results[0], (count,)), tree.zeros(plan.results[1])))


def _to_end(work: ClientWork, shared: Tree, clients: Cohort, carry: Tree, first: int = 0) -> tuple[Tree, Tree]:
    """Trains a wave whose clients have taken some steps, and finishes it."""
    step = jax.vmap(work.step, (None, 0, 0, None))
    carry = _accelerators.steps_of_wave(lambda t, carry: step(shared, clients, carry, t), carry, clients, first)
    return _finished(work, _accelerators.read_anew(shared), clients, carry)


def _finished(work: ClientWork, shared: Tree, clients: Cohort, carry: Tree) -> tuple[Tree, Tree]:
    kept, added = _accelerators.of_present(clients, jax.vmap(work.finish, (None, 0, 0))(shared, clients, carry))
    return kept, tree.total(added)


def _queue(clients: Cohort) -> tuple[Callable[[jax.Array], jax.Array], jax.Array]:
    """Returns a function from places in the queue to rows of the cohort, C past its end, and the queue's length.

    The longest clients come first, then those that only report. Absent ones are not in it.
    """
    count, present = clients.ids.shape[0], clients.weight != 0
    length = jnp.where(clients.steps > 0, clients.steps, present.astype(jnp.int32) - 1)
    queue, waiting = jnp.argsort(length, descending=True, stable=True), jnp.sum(length >= 0)
    return lambda place: jnp.where(place < waiting, tree.take(queue, place), count), waiting


@_origins.recorded
def vectorised(*, max_steps: int | None = None) -> ClientMap:
    """Trains all clients in parallel, each masked once it is done.

    This is the reference for every other client map. Memory is C models; time is C times the longest client's steps.

    With `max_steps`, the steps run in loops of that fixed length, for whose end a GPU's host does not wait. It is no
    bound: if a client has more steps, the loop runs again.
    """
    if max_steps is not None:
        _validate.at_least_one(
            "vectorised", "max_steps", max_steps, "leave it out to let every client take all its steps"
        )

    def map_fn(work: ClientWork, shared: Tree, clients: Cohort, retypes: bool = True) -> tuple[Tree, Tree]:
        if retypes:
            return _entered("vectorised", vectorised(max_steps=max_steps), work, shared, clients, False)
        clients = _accelerators.at_once(clients, clients.ids.shape[0])
        carry = jax.vmap(work.start, (None, 0))(shared, clients)
        if max_steps is None:
            return _to_end(work, shared, clients, carry)
        step = jax.vmap(work.step, (None, 0, 0, None))

        def advance(t, carry):
            return tree.select(t < clients.steps, step(shared, clients, carry, t), carry)

        def block(number: jax.Array, carry: Tree) -> Tree:
            return lax.scan(lambda c, t: (advance(t, c), None), carry, number * max_steps + jnp.arange(max_steps))[0]

        carry = lax.fori_loop(0, -(-_axis.longest_of(clients.steps) // max_steps), block, carry)
        return _finished(work, shared, clients, carry)

    return map_fn


def over_lanes(function: Callable, in_axes: tuple, width: int) -> Callable:
    """`jax.vmap`, except that a single lane runs the function itself.

    A batch axis of one still turns convolutions with a kernel per client into grouped ones, which
    compilers run slowly.
    """
    if width > 1:
        return jax.vmap(function, in_axes)

    def single(*args: Any) -> Any:
        one = [a if axis is None else jax.tree.map(lambda x: x[0], a) for a, axis in zip(args, in_axes, strict=True)]
        return jax.tree.map(lambda x: jnp.asarray(x)[None], function(*one))

    return single


def map_of(schedule: Schedule) -> ClientMap:
    """The client map that a schedule names."""
    return lanes(schedule.width) if schedule.in_lanes else waves(schedule.width)
