"""Runs an algorithm on clients whose examples are not on the device.

While one round trains, a thread draws the next cohort, gathers its rows on the host and sends them to
the device. With several devices or processes, it first assigns the clients to devices, so that each
device and process gets only the rows of its own clients. The run equals that of `iterate`: rounds have
the same keys, and a client's randomness depends on its id and not on the position of its rows.

Clients are assigned by list scheduling, longest first (Graham 1969).

Notation: T rounds, C clients in a cohort, N clients in the population, n devices.
"""

import functools
import itertools
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding
from jax.sharding import PartitionSpec as P

from jfed._base import _marks, _sizes, _validate
from jfed._cpu import _cores
from jfed._host import _machine
from jfed._storage import _offload, _snapshots
from jfed._training import _keys
from jfed.clients.sharded import deal_on_host
from jfed.core import Algorithm, Cohort, Population, Sampler, Tree, make_cohort
from jfed.data._checks import arrays
from jfed.data.source import Source, check_rows, fetch, row_of
from jfed.mesh import devices_along, of, onto
from jfed.run import _batches, _in_python
from jfed.run.rounds import (
    Moment,
    beside_split_model,
    check_key,
    check_run,
    keys_of_round,
    pinned,
    stacked,
    unshared,
    watching_absence,
)

_MOST_ROWS = 2**31 - 1  # `start` is int32


def stream(
    algorithm: Algorithm,
    sampler: Sampler,
    source: Source,
    state: Tree,
    key: jax.Array,
    *,
    rounds: int,
    start: int = 0,
    every: int = 1,
    capacity: int | None = None,
    mesh: Mesh | None = None,
    axis: str = "clients",
    donate: bool = False,
) -> Iterator[Moment]:
    """Runs rounds like `iterate` for a population that stays on the host, and sends one cohort's rows at a time.

    Guarantees:
      * The result equals that of `iterate` on a `Population` of the same rows.
      * All cohorts run in one program, which compiles once.
      * At most two cohorts are in memory: one in training and one in preparation.
      * With a mesh, a process loads only the clients of its own devices. A device gets at most
        `2 ceil(C / n)` of the cohort's C slots, enough to balance the local steps between devices;
        empty slots fill the rest.

    Without a `mesh`, rounds run on the default device. A mesh, from `jfed.mesh.make`, may span processes; clients are
    assigned along its `axis`, and the algorithm's client map must be `clients.preassigned(mesh, ...)`. State on the
    mesh keeps its sharding; other state is copied to all devices of the mesh.

    `source` is from `jfed.data.on_host`, `memory_mapped` or `from_loader`. The sampler can use its sizes, but not
    `examples`; a cohort's `start` counts from a client's first row. With `parallel.batches` as the sampler, each
    process reads the rows of the whole batch, and of a memory-mapped source nothing else.

    `capacity` is the number of rows in the buffer on each device. By default it is enough for any cohort: the rows of
    the C (with a mesh, `2 ceil(C / n)`) largest clients. Lower it if a few clients are far larger than the others; a
    client drawn twice needs its rows once. `donate` is that of `iterate`.

    Raises:
      ValueError: from the iterator, if a cohort needs more rows than `capacity`. Other errors in the thread, such as
        those of the source's `load`, are raised there too.

    >>> from jfed import algorithms, data, local, sampling
    >>> work = local.gradient(lambda w, x, key: (w - x) ** 2)
    >>> source = data.on_host(np.arange(6.0, dtype=np.float32), [1, 2, 3])
    >>> fedsgd, sampler = algorithms.fedsgd(work, learning_rate=0.1), sampling.full(steps=work.steps)
    >>> for moment in stream(fedsgd, sampler, source, fedsgd.init(0.0), jax.random.key(0), rounds=3):
    ...     pass
    >>> print(moment.round, moment.metrics["reports"])
    3 [3]
    """
    start = check_run("stream", key, rounds, start, every)
    if not isinstance(source, Source):
        raise ValueError(
            f"stream(source={type(source).__name__}): source must be a Source, whose examples stay on the host. Make "
            "one with data.on_host, data.memory_mapped or data.from_loader, or use run.iterate for a Population on the "
            "device."
        )
    state = unshared(state, key) if donate else state
    if rows := _marks.of(sampler).reads.rows:
        if capacity is not None:
            raise ValueError(
                f"stream(capacity={capacity}): capacity has no effect with this sampler, whose batches have a fixed "
                "size. Leave out capacity=."
            )
        batch_of = _batch_maker(rows, source, rounds)
        return _moments(algorithm, batch_of, state, key, start, every, mesh, donate)
    devices = 1 if mesh is None else devices_along("stream", mesh, axis)
    # The host draws: on an accelerator, the draw would wait for the round in flight.
    known = jax.device_put((source.size, np.asarray(jax.random.key_data(key))), _machine.cpu())
    spread, impl = _sizes.of_run(source), jax.random.key_impl(key)

    def draw(t: jax.Array) -> Cohort:
        with _sizes.using(spread):
            return _draw(sampler, impl, *known, t)

    try:
        cohort_size = jax.eval_shape(draw, np.int32(0)).ids.shape[0]
    except (IndexError, AttributeError, TypeError) as error:
        raise ValueError(
            f"stream(sampler): the sampler fails without the examples ({error}), and stream keeps these on the host, "
            "where a sampler cannot read them. Use a sampler of jfed.sampling, or parallel.batches."
        ) from error
    if (most := _marks.of(sampler).reads.most) and mesh is None and capacity is None:
        moments = _moments(algorithm, _window_maker(draw, source, most, rounds), state, key, start, every, None, donate)
        return watching_absence(moments, algorithm, source, rounds)
    slots = cohort_size if mesh is None else min(cohort_size, 2 * -(-cohort_size // devices))  # on each device
    enough = max(int(np.sort(source.size)[-slots:].sum(dtype=np.int64)), 1)
    given, capacity = capacity, enough if capacity is None else capacity
    _validate.at_least_one("stream", "capacity", capacity, f"{enough} is enough for any cohort")
    if capacity * devices > _MOST_ROWS:
        raise ValueError(
            f"stream(capacity={given}): the buffers for a cohort would have {capacity * devices} rows in all, more "
            f"than int32 can count (2^31 - 1). Give a capacity of at most {_MOST_ROWS // devices}, and sample fewer "
            "clients per round if a cohort needs more."
        )

    def make(t: int) -> Cohort | None:
        """Draws the cohort of round t, assigns it to devices, gathers its rows and sends them."""
        if t == rounds:
            return None
        cohort = jax.tree.map(np.asarray, draw(np.int32(t)))
        assignment = np.arange(slots)[None]
        if mesh is not None:
            options = {"devices": devices, "slots": slots, "capacity": capacity}
            assignment = deal_on_host(cohort.steps, cohort.ids, source.size, **options)
        cohort, owners = _lay_out(cohort, assignment, source.size, capacity)
        needed = max(int(source.size[ids].sum(dtype=np.int64)) for ids in owners)
        if needed > capacity:
            raise ValueError(
                f"stream(capacity={capacity}): the cohort of round {t} needs {needed} rows on one device, more than "
                f"capacity. Raise capacity to at least {needed}, or leave it out to use {enough}, which is enough for "
                "any cohort."
            )

        def block_of(d: int) -> list[np.ndarray]:
            clients = ((f"client {i}", fetch(source, i)) for i in owners[d].tolist())
            return _block("stream", source.row, capacity, clients)

        return _send(cohort, block_of, source.row, capacity, mesh, axis)

    moments = _moments(algorithm, make, state, key, start, every, mesh, donate)
    return watching_absence(moments, algorithm, source, rounds)


def stream_clients(
    algorithm: Algorithm,
    clients: Iterable[Tree],
    state: Tree,
    key: jax.Array,
    *,
    cohort_size: int,
    capacity: int,
    steps: Callable[[jax.Array], jax.Array],
    start: int = 0,
    every: int = 1,
) -> Iterator[Moment]:
    """Runs rounds over clients that arrive one after another and are used once.

    Each cohort consists of the next C clients. The run ends when no more clients arrive; if the last cohort has
    fewer, it has empty slots. Clients are numbered from `start * cohort_size` in order of arrival, and weighted
    by their number of examples. As in `stream`, a thread prepares one cohort ahead, so that at most two cohorts
    are in memory.

    Args:
      algorithm: the method.
      clients: trees of numpy arrays [n_i, ...] that differ only in n_i; a generator works too.
      state: from `algorithm.init(params)`, or the last state of an earlier run.
      key: the run's key.
      cohort_size: clients per round, C.
      capacity: most rows of a cohort. Sizes are not known beforehand; C times the largest client is always
        enough.
      steps: `(client sizes) -> local steps`, usually `work.steps`.
      start: rounds completed before, with the same key; `clients` continues after their clients.
      every: rounds between yields.

    Raises:
      ValueError: from the iterator, if a cohort has more rows than `capacity`, or a client differs from the first in
        structure, shapes or dtypes.

    >>> from jfed import algorithms, local
    >>> work = local.gradient(lambda w, x, key: (w - x) ** 2)
    >>> fedsgd = algorithms.fedsgd(work, learning_rate=0.1)
    >>> arriving = (np.full(n % 3 + 1, 1.0, np.float32) for n in range(5))
    >>> options = {"cohort_size": 2, "capacity": 6, "steps": work.steps}
    >>> for moment in stream_clients(fedsgd, arriving, fedsgd.init(0.0), jax.random.key(0), **options):
    ...     print(moment.round, moment.metrics["reports"])
    1 [2]
    2 [2]
    3 [1]
    """
    _validate.at_least_one("stream_clients", "cohort_size", cohort_size, "a good start is 10")
    _validate.at_least_one(
        "stream_clients", "capacity", capacity, "use cohort_size times the number of examples of the largest client"
    )
    _validate.at_least_one("stream_clients", "every", every, "use 1 to get a result after each round")
    check_key("stream_clients", key)
    if start < 0:
        raise ValueError(
            f"stream_clients(start={start}): start must be at least 0. Give the number of rounds already completed, or "
            "0 for a new run."
        )
    clients, host, row = iter(clients), _machine.cpu(), None

    def make(t: int) -> Cohort | None:
        nonlocal row
        taken = []
        for i, examples in enumerate(itertools.islice(clients, cohort_size), t * cohort_size):
            row = row_of(f"stream_clients(client {i})", examples) if row is None else row
            check_rows(f"stream_clients(client {i})", examples, row)
            taken.append((f"client {i}", [x for _, x in arrays(f"stream_clients(client {i})", examples)]))
        if not taken:
            return None
        size = np.zeros(cohort_size, np.int32)
        size[: len(taken)] = [leaves[0].shape[0] for _, leaves in taken]
        if (needed := int(size.sum(dtype=np.int64))) > capacity:
            raise ValueError(
                f"stream_clients(capacity={capacity}): the cohort of round {t} has {needed} rows, more than capacity. "
                f"Raise capacity to at least {needed}, or lower cohort_size."
            )
        cohort = jax.tree.map(np.asarray, _look_up(steps, *jax.device_put((np.cumsum(size) - size, size), host)))
        real = np.arange(cohort_size) < len(taken)
        cohort = cohort._replace(ids=np.where(real, t * cohort_size + cohort.ids, _keys.NO_CLIENT).astype(np.int32))
        return _send(cohort, lambda _: _block("stream_clients", row, capacity, taken), row, capacity, None, "")

    return _moments(algorithm, make, state, key, int(start), every, None, False)


def _batch_maker(rows: Callable, source: Source, rounds: int) -> Callable[[int], Tree]:
    """`t -> batch` on the device, and None after the last round."""
    read = _batches.reader(rows, source)

    def make(t: int) -> Tree:
        if t == rounds:
            return None
        leaves = read(t)
        leaves = _block("stream", source.row, len(leaves[0]), [(f"batch {t}", leaves)])
        return jax.device_put(jax.tree.unflatten(jax.tree.structure(source.row), leaves))

    return make


def _window_maker(draw: Callable, source: Source, most: int, rounds: int) -> Callable[[int], Cohort | None]:
    """`t -> cohort` with only the rows to which its sampler has narrowed each client, at `most` so many."""
    at_once, starts = source.read, np.cumsum(source.size, dtype=np.int64) - source.size

    def rows_of(client: int, first: int, end: int) -> list[np.ndarray]:
        if at_once is None:
            return [x[first:end] for x in fetch(source, client)]
        return jax.tree.leaves(at_once(starts[client] + np.arange(first, end)))

    def make(t: int) -> Cohort | None:
        if t == rounds:
            return None
        cohort = jax.tree.map(np.asarray, draw(np.int32(t)))
        size = np.where(cohort.ids < len(source.size), cohort.size, 0)
        spans = zip(cohort.ids.tolist(), cohort.start, cohort.start + size, strict=True)
        parts = [(f"client {i}", rows_of(i, first, end)) for i, first, end in spans if end > first]
        cohort, capacity = cohort._replace(start=size.cumsum(dtype=np.int32) - size), most * len(size)
        return _send(cohort, lambda _: _block("stream", source.row, capacity, parts), source.row, capacity, None, "")

    return make


def _moments(
    algorithm: Algorithm,
    make: Callable[[int], Cohort | None],
    state: Tree,
    key: jax.Array,
    start: int,
    every: int,
    mesh: Mesh | None,
    donate: bool,
) -> Iterator[Moment]:
    """Runs round t on the cohort `make(t)`, until that is None; each is made while the previous round trains."""
    state, key = onto((state, key), mesh or of(state))
    one_round = _program(algorithm, state, mesh, donate)
    done, metrics, stretch = start, (), []
    device = jax.config.jax_default_device  # a context manager sets it for one thread

    def made(t: int) -> Cohort | None:
        with jax.default_device(device):
            return make(t)

    with ThreadPoolExecutor(1, "jfed-stream") as thread:
        ahead = thread.submit(made, done)
        while (cohort := ahead.result()) is not None:
            # Two cohorts are in memory now; a third is not started before the round of the first has finished.
            jax.block_until_ready(metrics)
            with _validate.Briefly():
                state, metrics = one_round(state, cohort, key, np.int32(done))
            del cohort
            done += 1
            ahead = thread.submit(made, done)
            stretch.append(metrics)
            if done % every == 0:
                yield Moment(done, state, stacked(stretch))
                stretch = []
    if stretch:
        yield Moment(done, state, stacked(stretch))


def _program(algorithm: Algorithm, state: Tree, mesh: Mesh | None, donate: bool) -> Callable:
    """`(state, cohort, key, t) -> (state, metrics)`, compiled, for states that are placed as this one is."""
    if _snapshots.holds(state):
        return functools.partial(_in_python.streamed_round, algorithm)
    if _offload.holds(state):
        return functools.partial(_offload.call, _round, (algorithm, None), donate=donate)
    shardings = beside_split_model(state) if mesh is None else tuple(leaf.sharding for leaf in jax.tree.leaves(state))
    return functools.partial(_one_round_in_place if donate else _one_round, algorithm, shardings)


def _round(
    algorithm: Algorithm, shardings: tuple | None, state: Tree, cohort: Cohort, key: jax.Array, t: jax.Array
) -> tuple[Tree, dict]:
    """Runs a round as `scan_rounds` does; with a mesh, `shardings` are those of the leaves before and after."""
    _, round_key = keys_of_round(key, t)
    state, metrics = _cores.entered(algorithm.round)(state, cohort, round_key)
    return pinned(shardings, state, metrics)


_one_round = _cores.OwnedJit(_round, static=2)
_one_round_in_place = _cores.OwnedJit(_round, static=2, donate=2)


@functools.partial(jax.jit, static_argnums=(0, 1))
def _draw(sampler: Sampler, impl: str, size: jax.Array, key_data: jax.Array, t: jax.Array) -> Cohort:
    sample_key, _ = keys_of_round(jax.random.wrap_key_data(key_data, impl=impl), t)
    return sampler(Population((), jnp.zeros_like(size), size), sample_key, t)._replace(examples=())


@functools.partial(jax.jit, static_argnums=0)
def _look_up(steps: Callable, start: jax.Array, size: jax.Array) -> Cohort:
    return make_cohort(Population((), start, size), jnp.arange(size.shape[0]), steps=steps)


def _lay_out(
    cohort: Cohort, assignment: np.ndarray, size: np.ndarray, capacity: int
) -> tuple[Cohort, list[np.ndarray]]:
    """Orders the cohort by `assignment` [n, slots], and lists for each device the clients whose rows its block holds.

    `start` counts from the client's first row in the input, and from the first row of all blocks in the result. A block
    holds a client once, even if it was drawn several times; clients are ordered by their ids.
    """
    count = cohort.ids.shape[0]
    filled = jax.tree.map(lambda x: np.concatenate([x, np.zeros_like(x[:1])]), cohort)
    filled.ids[count] = size.size
    cohort = jax.tree.map(lambda x: x[assignment.reshape(-1)], filled)
    within = cohort.start.reshape(assignment.shape)  # not 0 if the cohort has a later window of a client's rows
    start, owners = np.zeros(assignment.shape, np.int32), []
    for d, ids in enumerate(cohort.ids.reshape(assignment.shape)):
        real = ids < size.size
        held, place = np.unique(ids[real], return_inverse=True)
        first = np.cumsum(size[held], dtype=np.int64) - size[held]
        start[d, real] = (d * capacity + first)[place] + within[d, real]
        owners.append(held[size[held] > 0])
    return cohort._replace(start=start.reshape(-1)), owners


def _block(where: str, row: Tree, capacity: int, clients: Iterable[tuple[str, list[np.ndarray]]]) -> list[np.ndarray]:
    """Gathers the clients' rows one after another into leaves [capacity, ...], in the dtypes of the device."""
    # Zeros, because an idle lane still reads a row.
    leaves = [
        np.zeros((capacity, *one.shape), jax.dtypes.canonicalize_dtype(one.dtype)) for one in jax.tree.leaves(row)
    ]
    first = 0
    for name, rows in clients:
        for leaf, part in zip(leaves, rows, strict=True):
            here = leaf[first : first + len(part)]
            np.copyto(here, part, casting="same_kind")
            if leaf.dtype != part.dtype and leaf.dtype.kind in "iu" and not np.array_equal(here, part):
                raise ValueError(
                    f"{where}({name}): its examples contain {part.dtype} values beyond {leaf.dtype}, the dtype that "
                    "JAX uses on the device. Map the values to smaller integers, or enable 64-bit types with "
                    "jax.config.update('jax_enable_x64', True)."
                )
        first += len(rows[0])
    return leaves


def _send(
    cohort: Cohort, block: Callable[[int], list[np.ndarray]], row: Tree, capacity: int, mesh: Mesh | None, axis: str
) -> Cohort:
    """Sends the cohort to the device or, with a mesh, each device's slots and block to that device.

    A process gathers only the blocks of its own devices.
    """
    structure = jax.tree.structure(row)
    if mesh is None:
        return jax.device_put(cohort._replace(examples=jax.tree.unflatten(structure, block(0))))
    sharding = NamedSharding(mesh, P(axis))
    block = functools.cache(block)  # called once per leaf and device; devices along other axes share a block

    def leaf(k: int, one: jax.ShapeDtypeStruct) -> jax.Array:
        def block_at(index):
            return block((index[0].start or 0) // capacity)[k]

        return jax.make_array_from_callback((mesh.shape[axis] * capacity, *one.shape), sharding, block_at)

    examples = [leaf(k, one) for k, one in enumerate(jax.tree.leaves(row))]
    cohort = jax.tree.map(lambda x: jax.make_array_from_callback(x.shape, sharding, x.__getitem__), cohort)
    return cohort._replace(examples=jax.tree.unflatten(structure, examples))
