"""Runs many settings of a method, each over several seeds, as one compiled program, and finds the best of them.

A hyperparameter that is a number can be traced, so that settings run side by side under `vmap`. All
settings of a seed start from the same model and draw the same cohorts, batches and noise, so that only
the hyperparameters differ. The schedule of the clients is then the same for all settings: it is computed
once, and steps that a client map skips are skipped for all. Seeds have different schedules, and side by
side no step could be skipped, so by default they run one after another.

Notation: S settings, K seeds, T rounds, P points of a curve.
"""

import functools
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh
from jax.sharding import PartitionSpec as P

from jfed import report
from jfed._base import _validate
from jfed._distributed import _processes
from jfed._gpu import compiler
from jfed._host import _display, _interrupts, _machine
from jfed.core import Algorithm, Population, Sampler, Tree
from jfed.mesh import devices_along, shard_map
from jfed.report._cells import final_rows
from jfed.run.rounds import scan_rounds

Evaluate = Callable[..., dict[str, jax.Array]]


@_display.as_printed
class Sweep(NamedTuple):
    """The curves and the final models of all settings and seeds, on the host."""

    settings: list[dict[str, float]]  # S, in the order of the grid's product, its last name fastest
    rounds: np.ndarray  # [P] int, rounds completed at each point of a curve
    curves: dict[str, np.ndarray]  # {metric: [S, K, P]}; [:, :, -1] is the end of the runs
    params: Tree  # the final models, leaves [S, K, ...]; () without `keep_params`
    programs: int  # how many times the program ran for all settings

    def __str__(self) -> str:
        return report.table("Results of the last round", final_rows(self.settings, self.curves))


def sweep(
    make: Callable[..., Algorithm],
    grid: Mapping[str, Sequence[float]],
    *,
    init: Callable[[jax.Array], Tree],
    sampler: Sampler,
    population: Population,
    evaluate: Evaluate | None = None,
    rounds: int,
    every: int | None = None,
    seeds: int = 1,
    seeds_at_once: int = 1,
    keep_params: bool = False,
    memory: float | None = None,
    mesh: Mesh | None = None,
    axis: str = "clients",
    progress: bool = True,
    first_seed: int = 0,
    costs: bool = False,
    of_state: bool = False,
    start: Callable[[jax.Array], tuple[Tree, jax.Array, Sampler]] | None = None,
) -> Sweep:
    """Runs a method with every combination of hyperparameters in `grid`, over several seeds.

    Guarantees:
      * Seed `i` splits `jax.random.key(i)` into `(init_key, run_key)`. Each run equals the single run
        `scan_rounds(make(**setting), sampler, population, make(**setting).init(init(init_key)),
        run_key, rounds=rounds)`, up to the order of float additions.
      * One program is compiled if all settings fit into memory. Otherwise they are split into equal chunks
        that fit; finding their size usually compiles three programs.

    A run that diverges ends in NaN and does not affect the others.

    Args:
      make: builds the method from one value of each name in `grid`. The values are traced numbers, such as
        learning rates, momenta and proximal weights; they cannot decide a shape or a number of steps, as a
        batch size does. `make` is also called with the plain numbers, so that a value out of bounds is an
        error before anything compiles.
      grid: the values of each hyperparameter; all combinations run.
      init: `key -> params`, such as `model.init`.
      sampler: `(population, key, t) -> Cohort`, the same for all settings.
      population: the data of all clients.
      evaluate: pure function `params -> {name: scalar}`, which runs inside the program; data that it closes over
        become constants of that program.
      rounds: T.
      every: rounds between two points of the curves; by default only the end is evaluated.
      seeds: K, the number of seeds.
      seeds_at_once: seeds that run side by side. On a CPU more than 1 is slower (`benchmarks/sweep.py`).
      keep_params: whether to return the final models.
      memory: bytes that one program may take on each device for its results and temporaries; by default
        the free memory of the device, on CPUs a device's share of half of the host's free memory.
      mesh: assigns the settings to its devices, which must belong to this process; each device runs whole methods.
      axis: mesh axis that settings are assigned along.
      progress: whether to show a progress bar; with several processes only the first one does.
      first_seed: the number of the first of the K seeds.
      costs: adds the curves `bytes_up`, `bytes_down` and `simulated_seconds` that `experiment.record` would write, to
        seven digits, as far as the method counts them.
      of_state: calls `evaluate(state, **setting)` with the algorithm's whole state, and adds the curves `train_loss`
        and `dropped` of `experiment.record`.
      start: `traced seed -> (params, run_key, sampler)`, for seeds that differ in more than `init` and their keys.

    Returns:
      A `Sweep`; see `sweep_table`, `best_setting` and `quickest_setting`.

    Raises:
      ValueError: if a single setting needs more than `memory`.

    >>> import optax
    >>> from jfed import algorithms, local, sampling
    >>> def make(learning_rate):
    ...     return algorithms.fedavg(local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(learning_rate)))
    >>> result = sweep(
    ...     make,
    ...     {"learning_rate": [0.5, 1.0]},
    ...     init=lambda key: jnp.array(0.0),
    ...     sampler=sampling.full(steps=lambda size: size),
    ...     population=Population(jnp.array([1.0, 3.0]), jnp.array([0, 1]), jnp.array([1, 1])),
    ...     evaluate=lambda w: {"w": w},
    ...     rounds=2,
    ...     every=1,
    ...     progress=False,
    ... )
    >>> print(result.curves["w"][:, 0])
    [[1.  1.5]
     [2.  2. ]]
    """
    for name, value in (("rounds", rounds), ("seeds", seeds), ("seeds_at_once", seeds_at_once)):
        _validate.at_least_one("sweep", name, value, "give 1 or more")
    every = rounds if every is None else every
    _validate.at_least_one(
        "sweep",
        "every",
        every,
        "it is the number of rounds between evaluations, so leave it out to evaluate only at the end",
    )
    if rounds % every:
        raise ValueError(
            f"sweep(every={every}): every must divide rounds={rounds}, so that the last round is evaluated. Change "
            "`every` or `rounds`."
        )
    if evaluate is None:
        raise ValueError(
            "sweep(evaluate=None): there is no metric by which to compare the runs. Give `evaluate`, a function from "
            "params to a dict of scalar metrics."
        )
    if memory is not None:
        _validate.positive(
            "sweep",
            "memory",
            memory,
            "it is a number of bytes, so leave it out to use the memory of the device",
        )
    devices = 1 if mesh is None else devices_along("sweep", mesh, axis)
    if mesh is not None and not set(mesh.devices.flat) <= set(jax.local_devices()):
        raise ValueError(
            "sweep(mesh=...): the mesh spans processes, but a sweep runs within one process. Give each process a mesh "
            "of its local devices and its own part of the grid."
        )
    settings = _product(grid)
    for setting in settings:
        make(**setting)

    def usual_start(seed: jax.Array) -> tuple[Tree, jax.Array, Sampler]:
        init_key, run_key = jax.random.split(jax.random.key(seed))
        return init(init_key), run_key, sampler

    def one_run(setting: dict, seed: jax.Array, population: Population) -> tuple[Tree, Tree]:
        params, run_key, sampler = (start or usual_start)(seed)
        algorithm = make(**setting)

        def stretch(state: Tree, start: jax.Array) -> tuple[Tree, Tree]:
            state, log = scan_rounds(algorithm, sampler, population, state, run_key, rounds=every, start=start)
            means = _training(log) | evaluate(state, **setting) if of_state else evaluate(algorithm.params(state))
            return state, (_scalars(means), _costs(log) if costs else {})

        state = algorithm.init(params)
        state, curves = jax.lax.scan(stretch, state, jnp.arange(0, rounds, every))
        return curves, algorithm.params(state) if keep_params else ()

    all_runs = _all_seeds(one_run, seeds_at_once)
    if mesh is not None:
        all_runs = shard_map(mesh=mesh, in_specs=(P(axis), P()), out_specs=P(None, axis))(all_runs)
    table = {name: np.array([setting[name] for setting in settings]) for name in grid}
    inputs = jax.tree.map(jnp.asarray, population), first_seed + jnp.arange(seeds)

    @functools.cache
    def program(size: int) -> Callable:
        return (
            jax.jit(all_runs).lower(_rows(table, np.arange(size) % len(settings)), inputs).compile(compiler.options())
        )

    # The CPU devices of a process share its memory.
    budget = memory or _machine.free_memory() / (devices if jax.default_backend() == "cpu" else 1)
    per_device = -(-len(settings) // devices)
    with _interrupts.in_one_line():
        each = _largest_chunk(lambda each: _bytes(program, each * devices), per_device, budget, is_given=bool(memory))
        size = each * devices
        (curves, spent), params = _run_chunks(program(size), size, table, inputs, len(settings), progress)
    curves = {name: np.cumsum(x, 2, float) for name, x in spent.items()} | curves
    programs = -(-len(settings) // size)
    return Sweep(settings, np.arange(every, rounds + 1, every), curves, params, programs)


def _all_seeds(one_run: Callable, at_once: int) -> Callable[[dict, Tree], tuple[dict, Tree]]:
    """Makes the function `(settings, (population, seeds)) -> (curves, params)`, leaves [K, settings, ...]."""

    def run(settings: dict, inputs: Tree) -> tuple[dict, Tree]:
        population, seeds = inputs

        def one_seed(seed: jax.Array) -> tuple[dict, Tree]:
            return jax.vmap(one_run, (0, None, None))(settings, seed, population)

        # A batch of one would still be a vmap, under which a client map cannot skip steps.
        return jax.lax.map(one_seed, seeds, batch_size=at_once if at_once > 1 else None)

    return run


def _run_chunks(
    program: Callable, size: int, table: dict[str, np.ndarray], inputs: Tree, count: int, progress: bool
) -> tuple[Tree, Tree]:
    """Runs `count` settings in chunks of `size`, and returns their curves and params on the host, [S, K, ...]."""
    found = []
    writer = progress and _processes.index() == 0
    with report.progress(count, "sweep", unit="settings", writer=writer) as advance:
        for start in range(0, count, size):
            # The last setting pads the last chunk, so that one program runs all chunks.
            index = np.minimum(np.arange(start, start + size), count - 1)
            result = program(_rows(table, index), inputs)
            found.append(jax.tree.map(lambda x: np.swapaxes(np.asarray(x), 0, 1), result))
            advance(min(size, count - start))
    return jax.tree.map(lambda *chunks: np.concatenate(chunks)[:count], *found)


def _product(grid: Mapping[str, Sequence[float]]) -> list[dict[str, float]]:
    """Lists all combinations of the grid's values, as plain numbers."""
    values = {name: np.asarray(column) for name, column in grid.items()}
    for name, column in values.items():
        if column.ndim != 1 or not column.size or column.dtype.kind not in "iuf" or not np.all(np.isfinite(column)):
            raise ValueError(
                f"sweep(grid[{name!r}]={_validate.shown(grid[name])}): give a list of one or more finite numbers to "
                "try, such as [0.01, 0.1]."
            )
    if not values:
        raise ValueError(
            "sweep(grid={}): there is nothing to sweep; name a hyperparameter and its values, as in "
            "grid={'learning_rate': [0.01, 0.1]}."
        )
    columns = [column.tolist() for column in values.values()]
    return [dict(zip(values, combination, strict=True)) for combination in itertools.product(*columns)]


def _rows(table: dict[str, np.ndarray], index: np.ndarray) -> dict[str, jax.Array]:
    """Selects settings as weakly typed arrays, like plain numbers.

    A float32 learning rate would turn bfloat16 params into float32.
    """

    def weak(column: np.ndarray) -> jax.Array:
        like = jnp.full(column.shape, column.dtype.type(0).item())
        return like.at[...].set(jnp.asarray(column, like.dtype))

    return {name: weak(column[index]) for name, column in table.items()}


def _scalars(metrics: dict[str, jax.Array]) -> dict[str, jax.Array]:
    for name, value in metrics.items():
        if jnp.shape(value) != ():
            raise ValueError(
                f"sweep(evaluate): metric {name!r} has shape {jnp.shape(value)}, but each metric must be a scalar. "
                "Make `evaluate` return its mean."
            )
    return metrics


def _training(log: dict) -> dict[str, jax.Array]:
    """The last loss of some rounds, and the clients that were dropped in them."""
    found = {"train_loss": log["loss"][-1]} if "loss" in log else {}
    found |= {f"train_{name}": x[-1] for name, x in log.get("terms", {}).items()}
    return found | ({"dropped": jnp.sum(log["dropped"])} if "dropped" in log else {})


def _costs(log: dict) -> dict[str, jax.Array]:
    """Bytes and simulated seconds of some rounds."""
    each = {"simulated_seconds": log["seconds"]} if "seconds" in log else {}
    each |= {"bytes_up": log["traffic"].up, "bytes_down": log["traffic"].down} if "traffic" in log else {}
    each |= {"gradient_calls": log["gradient_calls"]} if "gradient_calls" in log else {}
    each |= {"trained_tokens": log["trained_tokens"]} if "trained_tokens" in log else {}
    return {name: jnp.sum(x, dtype=float) for name, x in each.items()}


def _bytes(program: Callable, size: int) -> float:
    """The bytes of a program of `size` settings besides its arguments; infinite if too large for the compiler."""
    try:
        needed = program(size).memory_analysis()
    except jax.errors.JaxRuntimeError as error:
        if "RESOURCE_EXHAUSTED" not in str(error):
            raise
        return math.inf
    return needed.temp_size_in_bytes + needed.output_size_in_bytes


def _too_large(needed: float, budget: float, *, is_given: bool) -> str:
    """The message for a single setting that exceeds the user's `memory`, or else the free memory of the device."""
    fix = "Train fewer clients at once by giving the method client_map=clients.lanes(1)"
    if math.isinf(needed):
        return f"sweep: one setting alone needs more memory than the device has. {fix}, or use a smaller model."
    fault = f"one setting alone needs {report.human_bytes(needed)} of memory"
    limit = report.human_bytes(budget)
    if is_given:
        return f"sweep(memory={budget:.0f}): {fault}, but this limit is {limit}. {fix}, or raise `memory`."
    return f"sweep: {fault}, but the device has only {limit} free. {fix}, or use a smaller model."


def _largest_chunk(bytes_of: Callable[[int], float], count: int, budget: float, *, is_given: bool = False) -> int:
    """Finds the largest size of equal chunks of `count` settings that fits into memory, in few trials.

    Bytes grow nearly linearly with the number of settings, so a line through the last trial and a single
    setting predicts the next trial.
    """
    size, needed = count, bytes_of(count)
    if needed <= budget:
        return count
    one = bytes_of(1)
    if one > budget:
        raise ValueError(_too_large(one, budget, is_given=is_given))
    while needed > budget:
        each = (needed - one) / (size - 1)
        fitting = size // 2 if math.isinf(each) else min(size - 1, 1 + int((budget - one) / each))
        size = math.ceil(count / math.ceil(count / fitting))
        needed = bytes_of(size)
    return size
