"""Runs an algorithm for many rounds, as one compiled program or as an iterator.

Round `t` of a run draws from `fold_in(key, t)`, so a run can stop after any round and continue from its
state and `t` alone, with the same result.

Notation: T rounds, C clients in a cohort, N clients in the population, E examples.
"""

import collections
import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import mesh, tree
from jfed._base import _sizes, _validate
from jfed._cpu import _cores
from jfed._distributed import _closures, _explicit, _varying
from jfed._jax import compatibility, transfers
from jfed._storage import _offload, _snapshots
from jfed._training import _declaration, _needs, _undeclared, _whole_batches
from jfed._training._keys import of_round as keys_of_round
from jfed._training._optimizer import unshared
from jfed._user_code import _purity
from jfed.core import Algorithm, Cohort, Population, Sampler, Tree
from jfed.run import _in_python
from jfed.run.evaluation import Metrics, as_now, evaluate

_AHEAD = 16
"""Programs that may be in flight at once. With more than a hundred on several CPU devices XLA hangs."""


def scan_rounds(
    algorithm: Algorithm,
    sampler: Sampler,
    population: Population,
    state: Tree,
    key: jax.Array,
    *,
    rounds: int,
    start: int | jax.Array = 0,
    every: int | None = None,
    metrics: Metrics | None = None,
    examples: Tree = (),
    report: Callable[[int, dict], None] | None = None,
    donate: bool = False,
) -> tuple[Tree, dict]:
    """Runs many rounds as one compiled program, with sampling, training and evaluation on the device.

    On a CPU, clients of larger models train on all cores (`clients.on_cores`), for which the host starts a few programs
    in each round. It also does if `init` has put the states of clients on the host or on disk, and for a method of
    `algorithms.in_python`.

    It compiles once for each algorithm, sampler, report, `rounds`, `every` and shape of the population. Make these
    objects outside your loop; if a variable that they read has changed, such as the weight of a loss, make them anew.
    On an accelerator, a population whose sizes are much more or less unequal compiles anew.
    Metrics may be made anywhere. It can be vmapped over keys, states and the hyperparameters of an algorithm, and
    differentiated by any of their floats; a gradient keeps about one state for each round.

    Args:
      algorithm: the method.
      sampler: `(population, key, t) -> Cohort`, see `jfed.sampling`.
      population: the data of all clients.
      state: from `algorithm.init(params)` or `init`, or the last state of an earlier run.
      key: the run's key, the same for all its parts.
      rounds: T, the number of rounds to run.
      start: rounds completed before, with the same key.
      every: rounds between evaluations and reports, a divisor of T; by default T.
      metrics: `(params, batch) -> {name: (total [B], count [B])}`, see `jfed.models.metrics`; evaluates the model on
        `examples` as `evaluate` does.
      examples: leaves [E, ...], the examples to evaluate on.
      report: `(rounds completed, {name: number}) -> None`, called on the host after every `every` rounds
        with the evaluation and the last round's metrics except `"traffic"`, while the program continues. Where both
        have a name, as `"loss"`, the round's is `"train_loss"`.
      donate: whether the result reuses the memory of `state`; the state passed in, and the params it was
        made from, are then deleted.

    Returns:
      `(state, log)`. The log has each metric of the algorithm's rounds, with a leading axis [T]. If `metrics` is
      given, it has their means under `"evaluation"`, leaves [T / every].
    """
    _validate.at_least_one("scan_rounds", "rounds", rounds, "give the number of rounds to run")
    every = rounds if every is None else every
    _validate.at_least_one("scan_rounds", "every", every, "leave it out to evaluate and report only at the end")
    if rounds % every:
        raise ValueError(
            f"scan_rounds(rounds={rounds}, every={every}): every must divide rounds, so that all intervals between "
            f"evaluations are equally long. Use a divisor of {rounds} for every."
        )
    _validate.parts("scan_rounds", algorithm=algorithm, sampler=sampler, key=key)
    if metrics is not None and not jax.tree.leaves(examples):
        raise ValueError(
            "scan_rounds(examples=()): metrics were given, but there is nothing to evaluate on. Give the test examples "
            "as examples=, or leave out the metrics."
        )
    if metrics is not None:
        metrics = as_now("scan_rounds", metrics, jax.eval_shape(algorithm.params, _offload.as_shapes(state)), examples)
    program, first = _program(state, donate), transfers.counter(start)
    state = unshared(state, (population, key, start, examples)) if donate else state
    before = _validate.EXAMPLES.set(getattr(population, "examples", None))
    try:
        with _validate.Briefly(), _sizes.using(_sizes.of_run(population)), _whole_batches.of(lambda: population.size):
            state, log, evaluation, _ = program(
                algorithm, sampler, metrics, report, rounds, every, population, state, key, first, examples
            )
    finally:
        _validate.EXAMPLES.reset(before)
    if _declaration.of(algorithm).needs_all:
        _needs.warn_of_absence(algorithm, population.size, log)
    return state, log if metrics is None else log | {"evaluation": evaluation}


def _scan_rounds(
    shardings, algorithm, sampler, metrics, report, rounds, every, population, state, key, start, examples, retypes=True
):
    """Returns the state, the metrics of all rounds, the means of `metrics`, and the rounds completed."""
    if retypes and compatibility.checks_types():
        static = shardings, algorithm, sampler, metrics, report, rounds, every
        rounds_fn = functools.partial(_scan_rounds, *static, retypes=False)
        return _varying.on_each_device("scan_rounds", rounds_fn, population, state, key, start, examples)

    def one_round(state, t):
        after, log = sampled_round(algorithm, sampler, state, population, key, t)
        _check_shapes(state, after)
        return after, log

    def stretch(state, first):
        state, log = jax.lax.scan(one_round, state, first + jnp.arange(every))
        evaluation = {} if metrics is None else _evaluated(algorithm, metrics, state, examples)
        if report is not None:
            row = _reported(log, evaluation)
            # `jax.grad` refuses an `io_callback`, or drops it.
            jax.debug.callback(lambda t, row: report(int(t), _numbers(row)), first + every, row, ordered=True)
        return state, (log, evaluation)

    state, (log, evaluation) = jax.lax.scan(stretch, state, start + jnp.arange(0, rounds, every))
    log = jax.tree.map(lambda m: m.reshape(rounds, *m.shape[2:]), log)
    return *pinned(shardings, state, log), evaluation, start + rounds


def _check_shapes(before: Tree, after: Tree) -> None:
    """Raises a `ValueError` if a round changes the shapes of its state, which no compiled loop can carry."""
    shapes = {path: jnp.shape(x) for path, x in tree.by_path(after).items()}
    for path, x in tree.by_path(before).items():
        if shapes.get(path, jnp.shape(x)) != jnp.shape(x):
            raise ValueError(
                f"round(state): the round changes the shape of {path!r} in the state from {jnp.shape(x)} to "
                f"{shapes[path]}, but a compiled loop needs fixed shapes. Make that entry keep its shape, or call the "
                "round in your own Python loop."
            )


def _evaluated(algorithm: Algorithm, metrics: Metrics, state: Tree, examples: Tree) -> dict:
    with _purity.tracing(algorithm.params, {"metrics": metrics}):
        return evaluate(metrics, algorithm.params(state), examples)


def pinned(shardings: tuple | None, state: Tree, metrics: dict) -> tuple[Tree, dict]:
    """Gives the leaves of a state the shardings that they had before the rounds, and copies metrics to all devices.

    The compiler might return a leaf with another sharding, and the next round would need another program.

    Args:
      shardings: one for each leaf of the state, all on one mesh; None leaves the choice to the compiler.
      state: the state after the rounds.
      metrics: their metrics.

    Returns:
      The state and the metrics, with the same values.
    """
    if shardings is None or _explicit.mesh_of(state) is not None:
        return state, metrics
    leaves, structure = jax.tree.flatten(state)
    state = jax.tree.unflatten(structure, map(jax.lax.with_sharding_constraint, leaves, shardings))
    return state, jax.lax.with_sharding_constraint(metrics, jax.NamedSharding(shardings[0].mesh, jax.P()))


def beside_split_model(state: Tree) -> tuple | None:
    """The shardings of a state's leaves, if they lie on a mesh over which the compiler splits a model."""
    leaves = jax.tree.leaves(state)
    home = mesh.of(leaves) if _validate.is_concrete(leaves) else None
    if home is None or any(mesh.of(x) != home for x in leaves):
        return None
    is_split = _closures.lie_on(home) or (len(home.shape) > 1 and any(map(_closures.is_split, leaves)))
    return tuple(x.sharding for x in leaves) if is_split else None


def sampled_round(
    algorithm: Algorithm, sampler: Sampler, state: Tree, population: Population, key: jax.Array, t: jax.Array
) -> tuple[Tree, dict]:
    """Draws the cohort of round t of a run, and trains it."""
    sample_key, round_key = keys_of_round(key, t)
    declaration = _declaration.of(algorithm)
    if declaration.secret is not None:
        sample_key = declaration.secret(sample_key)
    if declaration.round_by == "unknown":
        _undeclared.check_sampling(algorithm)
    with _purity.tracing({"round": algorithm.round, "sampler": sampler}):
        return _cores.entered(algorithm.round)(state, sampler(population, sample_key, t), round_key)


def _reported(log: dict, evaluation: dict) -> dict:
    shown = [name for name in log if name not in ("traffic", "answered")]
    names = {name: f"train_{name}" if name in evaluation else name for name in shown}
    return jax.tree.map(lambda m: m[-1], {new: log[name] for name, new in names.items()}) | evaluation


def _numbers(row: dict) -> dict:
    return jax.tree.map(lambda x: np.asarray(x).tolist(), row)


def stacked(metrics: list[dict]) -> dict:
    """The metrics of several rounds, with a leading axis; those of a round in Python are numpy's."""
    if any(isinstance(x, np.generic) for x in jax.tree.leaves(metrics)):
        return _in_python.stacked(metrics)
    return jax.tree.map(lambda *each: jnp.stack(each), *metrics)


def _loop_rounds(
    donate: bool,
    algorithm: Algorithm,
    sampler: Sampler,
    metrics: Metrics | None,
    report: Callable | None,
    rounds: int,
    every: int,
    population: Population,
    state: Tree,
    key: jax.Array,
    start: int,
    examples: Tree,
) -> tuple[Tree, dict, dict, int]:
    """`_scan_rounds` for a round in Python, and for offloaded client states, which the host loads between rounds."""
    state, first = mesh.onto(state, mesh.of((state, key, population))), int(start)
    log, evaluations = [], []
    for t in range(first, first + rounds):
        if _snapshots.holds(state):
            state, of_round = _in_python.sampled_round(algorithm, sampler, state, population, key, t)
        else:
            given = state, population, key, np.int32(t)
            state, of_round = _offload.call(sampled_round, (algorithm, sampler), *given, donate=donate or t > first)
        log.append(of_round)
        if len(log) % every == 0:
            evaluations.append({} if metrics is None else evaluate(metrics, algorithm.params(state), examples))
            if report is not None:
                report(t + 1, _numbers(_reported(stacked([of_round]), evaluations[-1])))
    return state, stacked(log), stacked(evaluations), first + rounds


def _program(state: Tree, donate: bool) -> Callable:
    if _offload.holds(state) or _snapshots.holds(state):
        return functools.partial(_loop_rounds, donate)
    return functools.partial(_scan_in_place if donate else _scan, beside_split_model(state))


def step(algorithm: Algorithm, state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
    """Runs `algorithm.round` in a loop of your own, wherever `init` has put the states of clients.

    Args:
      algorithm: the method.
      state: from `init`, or from the round before.
      cohort: the clients of this round.
      key: of this round.

    Returns:
      The next state, and the metrics of the round.
    """
    with _validate.Briefly():
        if _offload.holds(state):
            return _offload.call(algorithm.round, (), state, cohort, key)
        return algorithm.round(state, cohort, key)


def check_key(where: str, key: jax.Array) -> None:
    """Raises a `ValueError` if `key` is a number, which is a seed and not a key."""
    _validate.parts(where, key=key)


def check_run(where: str, key: jax.Array, rounds: int, start: int, every: int) -> int:
    """Checks the arguments of a run that yields `Moment`s, and returns `start` as a number."""
    _validate.at_least_one(where, "rounds", rounds, "give the total number of rounds of the run")
    _validate.at_least_one(where, "every", every, "use 1 to get a result after each round")
    check_key(where, key)
    if not 0 <= int(start) <= rounds:
        raise ValueError(
            f"{where}(start={start}): start must lie in [0, {rounds}], since rounds={rounds} is the length of the "
            "whole run. Set start to the number of rounds already completed, or raise rounds."
        )
    return int(start)


_scan = _cores.OwnedJit(_scan_rounds, static=7, checks_purity=False)
_scan_in_place = _cores.OwnedJit(_scan_rounds, static=7, donate=8, checks_purity=False)


class Moment(NamedTuple):
    """The state and the metrics of a run between two rounds.

    Attributes:
      round: rounds completed.
      state: the algorithm's state after them.
      metrics: the metrics of the rounds since the previous moment, leaves [every].
    """

    round: int
    state: Tree
    metrics: dict


def iterate(
    algorithm: Algorithm,
    sampler: Sampler,
    population: Population,
    state: Tree,
    key: jax.Array,
    *,
    rounds: int,
    start: int = 0,
    every: int = 1,
    donate: bool = False,
) -> Iterator[Moment]:
    """Runs an algorithm as an iterator, which yields the state after every `every` rounds.

    Arguments are those of `scan_rounds`, but `rounds` is the length of the whole run, including the `start` rounds that
    are not repeated. `donate` also deletes the states of earlier moments.

    One program runs `every` rounds; a shorter last part is compiled separately, and yielded too. The host runs ahead of
    the device by at most 16 programs.
    """
    start = check_run("iterate", key, rounds, start, every)
    _validate.parts("iterate", algorithm=algorithm, sampler=sampler)
    spread = _sizes.of_run(population)

    def moments(now: Tree):  # an argument, so that the first state is freed
        # Without `onto`, the first round's result, on the mesh and strongly typed, would need a second program.
        now = mesh.onto(now, mesh.of((now, key, population)))
        program, done, in_flight = _program(now, donate), start, collections.deque()
        while done < rounds:
            stretch = min(every - done % every, rounds - done)
            before = _validate.EXAMPLES.set(getattr(population, "examples", None))
            try:
                with _validate.Briefly(), _sizes.using(spread), _whole_batches.of(lambda: population.size):
                    now, metrics, _, end = program(
                        algorithm,
                        sampler,
                        None,
                        None,
                        stretch,
                        stretch,
                        population,
                        now,
                        key,
                        transfers.counter(done),
                        (),
                    )
            finally:
                _validate.EXAMPLES.reset(before)
            done += stretch
            in_flight.append(end)
            if len(in_flight) > _AHEAD:
                jax.block_until_ready(in_flight.popleft())
            yield Moment(done, now, metrics)

    first = unshared(state, (population, key)) if donate else state
    return watching_absence(moments(first), algorithm, population, rounds)


def prepare(
    algorithm: Algorithm,
    sampler: Sampler,
    population: Population,
    state: Tree,
    key: jax.Array,
    *,
    rounds: int,
    donate: bool,
) -> None:
    """Starts to compile, on other threads, the program with which `iterate` will run so many rounds on one device.

    Args:
      algorithm: the method.
      sampler: draws its cohorts.
      population: the clients.
      state: the shapes of its first state.
      key: any key.
      rounds: between two moments.
      donate: as in `iterate`.
    """
    program = _scan_in_place if donate else _scan
    with _sizes.using(_sizes.of_run(population)):
        program.prepare(None, algorithm, sampler, None, None, rounds, rounds, population, state, key, 0, ())


def watching_absence(moments: Iterator[Moment], algorithm: Algorithm, clients: Any, rounds: int) -> Iterator[Moment]:
    """The same moments, with a warning if a method needs all clients and some miss a round.

    Args:
      moments: of a run.
      algorithm: its method.
      clients: its population or source.
      rounds: T.

    Returns:
      An iterator, which reads the metrics of a moment only when the host would wait for them anyway.
    """

    def watched() -> Iterator[Moment]:
        unread = collections.deque()
        with contextlib.closing(moments):
            for moment in moments:
                unread.append(moment.metrics)
                while len(unread) > (0 if moment.round == rounds else _AHEAD):
                    _needs.warn_of_absence(algorithm, clients.size, unread.popleft())
                yield moment

    return watched() if _declaration.of(algorithm).needs_all else moments
