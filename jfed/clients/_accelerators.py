"""What client maps do differently on accelerators: how many clients train at once, and how local steps are looped."""

import dataclasses
import math
import sys
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import lax

from jfed import _machine, _validate, tree
from jfed._jax import bodies, unread
from jfed._programs import _memory
from jfed.core import ClientWork, Cohort, Tree

TURNS = 6  # clients a lane trains at least, so that few lanes wait for the last client
_SHARE = 1 / 3  # of the memory beside examples and models, for the clients that train
_SHARE_BESIDE_STATES = 1 / 8  # the states of all clients may take half, and a round copies those of its cohort
_BUSY = 1 / 8  # of the memory: a wave of this size is taken to keep the device busy
_ON_CHIP = 64e6  # bytes of training state that the compiler for TPU v5e keeps in fast memory
_BLOCKS = range(5, 17)  # local steps for which the host waits once; longer blocks leave more single steps over
_LONG_STEP = 5000  # operations of a step that is not worth compiling twice to save one wait


def width_for(work: ClientWork, shared: Tree, clients: Cohort, held: int) -> int:
    """The number of clients to train at once, each with `held` bytes of training state: all, or a power of two.

    It depends on shapes and on the device's total memory, never on the free one, so a resumed run has the same bits.
    """
    count = clients.drawn.usual_clients or clients.ids.shape[0]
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
    # On a busy device a wider wave only makes more clients wait for its longest.
    useful = 2 ** math.ceil(math.log2(max(16, _BUSY * memory / each, count / TURNS)))
    if jax.default_backend() == "tpu" and 4 * held <= _ON_CHIP:
        useful = min(useful, 4 ** int(math.log(_ON_CHIP / max(held, 1), 4)))
    most = max(int(min(share * (memory - common) / each, useful)), 1)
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


def host_runs_loops() -> bool:
    """Whether the host waits for the device in every turn of a loop of unknown length, as it does for a GPU."""
    return _machine.on_accelerator() and jax.default_backend() != "tpu"


def repeat(steps: jax.Array | int, step: Callable, carry: Tree, clients: Cohort) -> Tree:
    """`lax.fori_loop(0, steps, step, carry)`; a GPU runs blocks of known length, and then the steps left over."""
    if not host_runs_loops() or _validate.is_concrete(steps):
        return lax.fori_loop(0, steps, step, carry)
    step = jax.jit(step)  # traced once for all its uses
    length, done = _block_length(clients.drawn.usual_steps), jnp.zeros_like(steps)

    def block(number: jax.Array, carry: Tree) -> Tree:
        return lax.fori_loop(0, length, lambda i, carry: step(number * length + i, carry), carry)

    if length > 1 and len(list(bodies.equations(jax.make_jaxpr(step)(done, carry).jaxpr))) < _LONG_STEP:
        with jax.named_scope(f"blocks_of_{length}"):
            carry = lax.fori_loop(0, steps // length, block, carry)
        done = jnp.maximum(steps, 0) // length * length
    with jax.named_scope("single_steps"):
        return lax.fori_loop(done, steps, step, carry)


def _block_length(usual: int) -> int:
    """A length that leaves no step of a usual client over, if there is one.

    >>> [_block_length(usual) for usual in (0, 1, 5, 60, 17)]
    [8, 1, 5, 15, 8]
    """
    if 0 < usual < _BLOCKS.start:
        return usual
    return max((length for length in _BLOCKS if usual and usual % length == 0), default=8)
