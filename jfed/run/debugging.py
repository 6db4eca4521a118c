"""Runs clients step by step on real values, and finds where a NaN arises.

Both run one round without compilation. Its clients still train in one compiled program, and some of them once more.
"""

import contextlib
import functools
import inspect
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed import messages, tree
from jfed._base import _validate
from jfed._cpu import _cores
from jfed._host import _terminal
from jfed._programs import _nan
from jfed._training import _declaration, _keys, _stepping
from jfed._user_code import _variables
from jfed.core import Algorithm, ClientMap, ClientWork, Cohort, Population, Sampler, Shared, Tree
from jfed.run import _in_python
from jfed.run.rounds import iterate

_INPUTS = {"examples": "the client's examples", "got": "what the server has sent", "client": "the client's state"}

Visit = Callable[[ClientWork, Shared, Cohort], None]
"""Looks at the clients of a client map, which are real values."""


def debug(
    algorithm: Algorithm,
    sampler: Sampler,
    population: Population,
    state: Tree,
    key: jax.Array,
    *,
    rounds: int = 1,
    start: int = 0,
    clients: int = 2,
    steps: int = 2,
) -> str | None:
    """Runs a few clients step by step on real values, and then looks for the first NaN of a run.

    In round `start`, the functions of these clients and of the server get real arrays, so `print`, `breakpoint`,
    `float` and `if` work in them. They stay quiet while JAX traces. Then the run goes on, compiled, until a client is
    dropped or the model is not finite.

    The inside of a model with mixed precision or `remat` is always traced. A recorded run finds its first NaN by
    itself, by repeating the rounds of its last two rows. It does not for streamed data, several processes, a large
    state, or more than 32 arrays or a million parameters.

    Args:
      algorithm: the method.
      sampler: `(population, key, t) -> Cohort`.
      population: the data of all clients.
      state: after `start` rounds, such as `algorithm.init(params)`.
      key: the run's key.
      rounds: the length of the whole run, as in `iterate`.
      start: rounds completed before.
      clients: how many of them run step by step.
      steps: how many local steps of each do.

    Returns:
      A sentence with the round, the client, the local step and the function in which the first NaN or infinity arises,
      or None. It is printed too. Rounds and steps count from 1.

    >>> import jax.numpy as jnp, optax
    >>> from jfed import algorithms, local, sampling
    >>> def loss(w, x, key):
    ...     print(w, x)
    ...     return (w - x) ** 2 / 2
    >>> work = local.sgd(loss, optax.sgd(0.5), batch_size=1, epochs=5)
    >>> fedavg, population = algorithms.fedavg(work), Population(jnp.array([4.0]), jnp.array([0]), jnp.array([1]))
    >>> debug(fedavg, sampling.full(steps=work.steps), population, fedavg.init(0.0), jax.random.key(0))
    0.0 [4.]
    2.0 [4.]
    """
    from jfed.run import _quiet  # imported here, since it loads the debugger

    _validate.whole_number(
        "debug", "clients", clients, "use 0 to show no client step by step and only search for the first NaN"
    )
    _validate.whole_number("debug", "steps", steps, "give the number of local steps to show for each client, such as 2")
    _validate.parts("debug", algorithm=algorithm, sampler=sampler, population=population, key=key)
    run = _Run(algorithm, sampler, population, key)
    with _quiet.traces():
        run.uncompiled(state, start, functools.partial(_show, start, clients, steps))
    with _quiet.traces(always=True), _terminal.progress(rounds, "looking for a NaN", start=start) as advance:
        found = run.first_nan(state, start, rounds, advance)
    messages.note(
        f"No NaN or infinity was found up to round {rounds}." if found is None else f"{found[0].upper()}{found[1:]}."
    )
    return found


def first_nan(
    algorithm: Algorithm, sampler: Sampler, population: Population, state: Tree, key: jax.Array, start: int, rounds: int
) -> str | None:
    """Repeats some rounds of a run in silence, to find its first NaN.

    Args:
      algorithm: the method.
      sampler: `(population, key, t) -> Cohort`.
      population: the data of all clients.
      state: after `start` rounds.
      key: the run's key.
      start: rounds completed before.
      rounds: those completed at the end.

    Returns:
      The sentence of `debug`; None also if the search fails.
    """
    from jfed.run import _quiet

    with contextlib.suppress(Exception), _quiet.traces(always=True), warnings.catch_warnings(action="ignore"):
        return _Run(algorithm, sampler, population, key).first_nan(state, start, rounds, lambda: None)
    return None


class _Run:
    """The rounds of one run."""

    def __init__(self, algorithm: Algorithm, sampler: Sampler, population: Population, key: jax.Array):
        self._algorithm, self._sampler, self._population, self._key = algorithm, sampler, population, key
        self._in_python = _declaration.of(algorithm).in_python

    def uncompiled(self, state: Tree, t: int, visit: Visit) -> list[tuple[Tree, Tree]]:
        """Runs round t, in which `visit` sees each client map; returns the results of these."""
        results = []

        def visiting(own: ClientMap, work: ClientWork, shared: Shared, clients: Cohort) -> tuple[Tree, Tree]:
            if not _validate.is_concrete((shared, clients)):
                return own(work, shared, clients)
            results.append(_compiled(functools.partial(own, work))(shared, clients))
            visit(work, shared, clients)
            return results[-1]

        round_of = self._round(t)
        with jax.disable_jit(), _stepping.replacing(lambda own: functools.partial(visiting, own)):
            round_of(state)
        return results

    def first_nan(self, state: Tree, start: int, rounds: int, advance: Callable[[], Any]) -> str | None:
        """Runs until the first round with a NaN, and says where that arises."""
        states = [state]
        given = self._algorithm, self._sampler, self._population, state, self._key
        for done, after, metrics in iterate(*given, rounds=rounds, start=start):
            if np.sum(metrics.get("dropped", 0)):
                return self._at_clients(states, done - 1)
            if not _nan.is_finite(self._algorithm.params(after)):
                return self._at_server(states[-1], done - 1, self._algorithm.params)
            states = [states[-1], after]
            advance()
        return None

    def _round(self, t: int) -> Callable[[Tree], Tree]:
        """The next state as a function of the present one."""
        if self._in_python:
            given = self._population, self._key, t
            return lambda state: _in_python.sampled_round(self._algorithm, self._sampler, state, *given)[0]
        sample_key, round_key = _keys.of_round(self._key, t)
        cohort = jax.jit(self._sampler)(self._population, sample_key, np.int32(t))
        return lambda state: self._algorithm.round(state, cohort, round_key)[0]

    def _at_clients(self, states: list[Tree], t: int) -> str:
        found: list[tuple[str, _nan.Origin | None]] = []
        self.uncompiled(states[-1], t, lambda *given: found.extend(() if found else _first_dropped(*given)))
        if not found:
            return (
                f"a client is first dropped in round {t + 1}, but no client is dropped when that round is repeated "
                "step by step, so the cause is unknown"
            )
        when, origin = found[0]
        if origin == "got" and len(states) > 1 and not self._in_python:
            return self._at_server(states[0], t - 1, lambda state: state)
        if origin is None:
            return f"a client is first dropped in round {t + 1} ({when}), because its weight or its id is not valid"
        place = f"comes from {_INPUTS[origin]}" if isinstance(origin, str) else f"arises {_nan.place_of(origin)}"
        return f"the first NaN or infinity is in round {t + 1}, {when}; it {place}"

    def _at_server(self, state: Tree, t: int, part: Callable[[Tree], Tree]) -> str:
        """`part` of the next state is not finite, though all messages are."""
        round_of, first = self._round(t), f"the first NaN or infinity is in round {t + 1}, at the server"
        if self._in_python:
            with _lines_of_numpy() as lines:
                round_of(state)
            return (
                f"{first}; it arises in the method's round function in "
                f"Python{', probably at ' + lines[0] if lines else ''}"
            )
        results = iter(self.uncompiled(state, t, lambda *_: None))
        with _stepping.replacing(lambda own: lambda *given: next(results, None) or own(*given)):
            origin = _nan.origin_in(lambda state: part(round_of(state)), state=state)
        if origin is None:
            return f"{first}; it comes from a constant that is not finite"
        if isinstance(origin, str):
            return f"the state already contains a NaN or infinity before round {t + 1}"
        return f"{first}; it arises {_nan.place_of(origin)}"


def _compiled(function: Callable) -> Callable:
    """The function as one program, also within a round that is not compiled."""
    jitted = _cores.jit_round(lambda *given: function(*given))

    def compiled_fn(*given: Any) -> Any:
        with jax.disable_jit(False), _stepping.replacing(None):
            return jitted(*given)

    return compiled_fn


def _each(clients: Cohort) -> Iterator[Cohort]:
    """The clients that take part."""
    for slot in np.flatnonzero((np.asarray(clients.steps) > 0) | (np.asarray(clients.weight) != 0)):
        yield tree.take(clients, jax.device_put(slot))


def _show(t: int, count: int, steps: int, work: ClientWork, shared: Shared, clients: Cohort) -> None:
    further_step = _compiled(work.step)
    for _, client in zip(range(count), _each(clients), strict=False):
        where = f"round {t + 1}, client {client.ids}"
        messages.note(f"{where} begins")
        carry = work.start(shared, client)
        for step in range(int(client.steps)):
            if step < steps and jax.tree.leaves(carry):
                messages.note(f"{where}, local step {step + 1} of {client.steps}")
            carry = (work.step if step < steps else further_step)(shared, client, carry, np.int32(step))
        messages.note(f"{where} sends its message")
        work.finish(shared, client, carry)


def _first_dropped(work: ClientWork, shared: Shared, clients: Cohort) -> list[tuple[str, _nan.Origin | None]]:
    """Words for the first client that is dropped and for its step, and the origin of its NaN; empty if all report."""
    start, step, finish = map(_compiled, (work.start, work.step, work.finish))
    for client in _each(clients):
        carry = start(shared, client)
        failed: tuple[str, Callable, tuple] | None
        failed = None if _nan.is_finite(carry) else ("as it begins", work.start, ())
        for t in np.arange(int(client.steps), dtype=np.int32):
            before, carry = carry, step(shared, client, carry, t)
            if failed is None and not _nan.is_finite(carry):
                failed = f"in its local step {t + 1} of {client.steps}", work.step, (before, t)
        results = tree.by_path(finish(shared, client, carry))
        if any(x for path, x in results.items() if path.endswith(("1/dropped", "sums/dropped"))):
            when, function, rest = failed or ("as it makes its message", work.finish, (carry,))
            return [(f"at client {client.ids}, {when}", _origin_at(function, shared, client, rest))]
    return []


def _origin_at(function: Callable, shared: Shared, client: Cohort, rest: tuple) -> _nan.Origin | None:
    def call(examples: Tree, got: Shared, client: Cohort) -> Tree:
        return function(got._replace(examples=examples), client, *rest)

    return _nan.origin_in(call, examples=shared.examples, got=shared._replace(examples=()), client=client)


@contextlib.contextmanager
def _lines_of_numpy() -> Iterator[list[str]]:
    """Yields a list of the user's lines in which numpy divides by 0, overflows, or makes a NaN."""
    lines = []

    def note(*_: Any) -> None:
        frame = next(frame for frame in inspect.stack(0) if _variables.is_users_file(frame.filename))
        lines.append(f"{Path(frame.filename).name}:{frame.lineno}")

    with np.errstate(call=note, divide="call", over="call", invalid="call"):
        yield lines
