"""What client maps do differently on accelerators: how many clients train at once, and how local steps are looped.

The default client map, `lanes("auto")` and the evaluation of clients take the waves or the lanes with the shortest
modelled time (`_modelled_time`) that fit the memory. Clients may take a third of the memory that examples and models
leave, or an eighth if they have states. A Poisson sampler counts with its usual cohort, and not with its capacity. A
TPU keeps the training states of a wave within 64 MB, unless that of one client exceeds 16 MB.

The local step is compiled once. In a wave it has a mask, and a GPU runs short steps in blocks, so that the host waits
once for each block.
"""

import dataclasses
import math
import sys
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from jfed import tree
from jfed._base import _axis, _validate
from jfed._host import _machine
from jfed._jax import unread
from jfed._programs import _memory
from jfed.clients import _modelled_time
from jfed.core import ClientMap, ClientWork, Cohort, Shared, Tree

_SHARE = 1 / 3  # of the memory beside examples and models, for the clients that train
_SHARE_BESIDE_STATES = 1 / 8  # the states of all clients may take half, and a round copies those of its cohort
_ON_CHIP = 64e6  # bytes of training state that the compiler for TPU v5e keeps in fast memory


def usual_count(clients: Cohort) -> int:
    """The slots for which an accelerator plans its waves; a rare larger cohort takes one more wave."""
    slots = clients.ids.shape[0]
    return min(clients.drawn.usual_clients or slots, slots) if _machine.on_accelerator() else slots


def width_for(work: ClientWork, shared: Tree, clients: Cohort, held: int, runs: int = 1) -> int:
    """The most clients that can train at once, each with `held` bytes of training state: all, or a power of two.

    It depends on shapes and on the device's total memory, never on the free one, so a resumed run has the same bits.
    Several `runs` in a `vmap` share that memory.
    """
    count = usual_count(clients)
    if count == 1:
        return 1
    try:
        each, common = needed_bytes(work, shared, clients)
    except Exception as error:
        first = jax.eval_shape(tree.take, clients, 0)
        jax.eval_shape(lambda s, c: _one_step(work, s, c), shared, first)  # raises the user's mistakes
        unread.warn(error, "Clients train one at a time unless you give a client_map")
        return 1
    memory = _machine.device_memory()
    share = _SHARE_BESIDE_STATES if tree.nbytes(clients.state) else _SHARE
    most = max(int(share * (memory / runs - common) / each), 1)
    if jax.default_backend() == "tpu" and 4 * held <= _ON_CHIP:
        most = min(most, 4 ** int(math.log(_ON_CHIP / max(held, 1), 4)))
    return count if count <= most else 2 ** (most.bit_length() - 1)


def needed_bytes(work: ClientWork, shared: Tree, clients: Cohort) -> tuple[int, int]:
    """Estimates the bytes for each client that trains, and those that a client map holds at any width."""

    def of_two(shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
        # Vectorised, since convolutions and conditionals then become other operations. DP-SGD has a share of its own.
        two = at_once(tree.take(clients, jnp.arange(2)), sys.maxsize)
        return jax.vmap(lambda client: _one_step(work, shared, client))(two)

    program, (kept, _) = jax.make_jaxpr(of_two, return_shape=True)(shared, clients)
    all_kept = clients.ids.shape[0] * tree.nbytes(kept) // 2
    common = tree.nbytes(program.in_avals) + _memory.constant_bytes(program) + all_kept
    return _memory.live_bytes(program.jaxpr) // 2, common


def _one_step(work: ClientWork, shared: Tree, client: Cohort) -> tuple[Tree, Tree]:
    # The mask gives each client a carry of its own, as all steps after the first have.
    first = work.start(shared, client)
    carry = tree.select(client.steps > 0, first, first)
    return work.finish(shared, client, work.step(shared, client, carry, client.steps))


def at_once(clients: Cohort, count: int) -> Cohort:
    """Tells the clients' work how many of them share an accelerator's memory."""
    if not _machine.on_accelerator():
        return clients
    return clients._replace(drawn=dataclasses.replace(clients.drawn, at_once=count))


def for_waves(clients: Cohort) -> Cohort:
    """Tells the waves of a cohort its size, since their blocks must suit the short waves too."""
    if not _machine.on_accelerator():
        return clients
    return clients._replace(drawn=dataclasses.replace(clients.drawn, usual_clients=usual_count(clients)))


def for_runs(client_map: ClientMap, runs: int) -> ClientMap:
    """The same client map for several runs in a `vmap`, whose steps take longer than its own trace shows."""

    def map_fn(work: ClientWork, shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
        return client_map(work, shared, clients._replace(drawn=dataclasses.replace(clients.drawn, runs=runs)))

    return map_fn


def steps_of_wave(step: Callable, carry: Tree, clients: Cohort, first: int = 0) -> Tree:
    """Calls `step(t, carry)` until the longest client is done, and keeps the carries of those that are done.

    Args:
      step: of all clients.
      carry: leaves [L, ...], or those of a single client.
      clients: L of them, or that one.
      first: the steps that they have taken.

    Returns:
      The carry.
    """
    step = jax.jit(step) if _machine.on_accelerator() else step  # traced once, also for its cost

    def masked(t: jax.Array, carry: Tree) -> Tree:
        return tree.select(t < clients.steps, step(t, carry), carry)

    if not _machine.on_accelerator():
        return lax.fori_loop(first, jnp.max(clients.steps, initial=0), masked, carry)
    if _validate.is_concrete(clients.steps):
        return lax.fori_loop(first, int(np.asarray(clients.steps).max(initial=0)), masked, carry)
    length, longest = _block_length(step, carry, clients), _axis.longest_of(clients.steps)
    if length == 1 and not np.ndim(clients.steps):
        return lax.fori_loop(first, clients.steps, step, carry)
    if length == 1:
        return lax.fori_loop(first, longest, masked, carry)

    def block(number: jax.Array, carry: Tree) -> Tree:
        return lax.fori_loop(0, length, lambda i, carry: masked(first + number * length + i, carry), carry)

    return lax.fori_loop(0, -(-(longest - first) // length), block, carry)


def read_anew(shared: Tree) -> Tree:
    """The same inputs for `finish`. A GPU would otherwise keep each client's first copy of the model to subtract it."""
    if not _machine.host_runs_loops() or not isinstance(shared, Shared):
        return shared
    params = jax.tree.map(lambda x: lax.optimization_barrier(x) if isinstance(x, jax.core.Tracer) else x, shared.params)
    return shared._replace(params=params)


def of_present(clients: Cohort, results: Tree) -> Tree:
    """The results [C, ...] of some clients, with zeros for those that have neither steps nor weight."""
    return tree.select(_is_present(clients), results, jax.tree.map(jnp.zeros_like, results))


def _is_present(clients: Cohort) -> jax.Array:
    return (clients.steps > 0) | (clients.weight != 0)


def _block_length(step: Callable, carry: Tree, clients: Cohort) -> int:
    if not _machine.host_runs_loops():
        return 1
    cost = _modelled_time.Cost(lambda _, t, carry: step(t, carry), (), jnp.zeros((), clients.steps.dtype), carry)
    if cost.has_effects:  # which no mask would undo
        return 1
    width = np.size(clients.steps)
    of_waves = _modelled_time.typical_cohorts(clients, max(clients.drawn.usual_clients, width))[:, ::width]
    return _modelled_time.block_length(of_waves.ravel().tolist(), cost.seconds(clients.drawn.runs))
