"""What a method declares: its messages, the work of its clients, and what it needs of samplers and aggregators.

Bytes, clocks, privacy checks, refusals and the tests of a comparison read this one record. An `Algorithm` has it
as a field, also after `_replace`. A round that jfed has made has it as a mark too, so that it survives a new
`Algorithm` of the same functions. Any other algorithm gets the defaults, which describe FedAvg, and `_undeclared`
refuses it if these are wrong.

Notation: N clients in the population, C in a cohort.
"""

import dataclasses
import inspect
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed._base import _marks, _validate
from jfed._jax import transfers
from jfed._training import _keys
from jfed._training._traffic import MODEL, UPDATE, Message, Test, added
from jfed._user_code import _variables
from jfed.core import Algorithm, ClientWork, Cohort, Population, Summation, Traffic, Tree

TESTED_EXAMPLES = "examples tested"
"""Among the results of `Declaration.tests_itself`, how much each client counts."""


class Parts(NamedTuple):
    """The options of a method that its declaration must fit."""

    work: ClientWork | None = None
    aggregator: optax.GradientTransformation | None = None
    summed_as: Summation | None = None
    normalise_by: float | None = None
    server: optax.GradientTransformation | None = None  # the optimizer that moves the model


class Covered(NamedTuple):
    """What a calibrated guarantee relies on."""

    noise: str  # the label of `_influence.with_noise` that its noise has
    turns: int | None = None  # the messages of one client
    rounds_sampled: int | None = None  # in their place the rounds, if it relies on the sampling of clients


class Guarantee(NamedTuple):
    """Differential privacy, from which caption and column come.

    Attributes:
      epsilon: the budget of the whole run.
      delta: of every epsilon.
      spent: `(rounds, size [N]) -> float`, the epsilon after so many rounds, of the client that has spent most.
        None leaves that to the metric "noise" and the sampler.
      of_clients: the same for each client, [N], if they differ.
      covered: what it relies on, if it was calibrated.
    """

    epsilon: float
    delta: float
    spent: Callable[[int, np.ndarray], float] | None
    of_clients: Callable[[int, np.ndarray], np.ndarray] | None = None
    covered: Covered | None = None


def noise_of(guarantee: Guarantee | None) -> str | None:
    """The label of the noise for which a guarantee is calibrated; None if it is that which the rounds report."""
    return None if guarantee is None or guarantee.covered is None else guarantee.covered.noise


class Call(NamedTuple):
    """A call of a function that `declare.method` has decorated."""

    function: Callable
    args: tuple
    kwargs: dict[str, Any]


@dataclasses.dataclass(eq=False)
class Made:
    """What a method for nodes is made of; they compare its values with those of their server."""

    work: ClientWork
    uplink: optax.GradientTransformation | None
    summed_as: Summation | None
    calls: tuple[Call, ...] = ()  # the outermost first; they return only after the round is made
    remote: Any = None  # of a round in Python, what tells nodes its exchanges
    server_reads_memory: bool = False  # so the states of clients travel, and stay at the server


@dataclasses.dataclass(frozen=True)
class Declaration:
    """The messages, the work and the needs of a method.

    Attributes:
      name: of the method, for errors.
      messages: all that travels.
      gradients: those that the method takes in a local step, or a function of the round's common key that counts them.
        A work that takes several for each, as `local.sam` does, multiplies them.
      further_examples: `size [C] -> [C]`, the examples whose gradients a client takes outside its local steps.
      has_server: whether a server sends a model.
      needs_all: whether it is wrong if a client misses a round.
      needs_mean: whether it is wrong if the sum of messages is divided by a fixed number.
      tracks_clients: whether the server keeps the mean of the clients' states, which only a plain mean preserves.
      weighs_equally: whether every client that is present counts the same, whatever the cohort's weights.
      parts: what it was made with.
      in_python: whether its round is Python, which cannot be traced, and has any number of exchanges.
      is_asynchronous: whether clients start and return one by one, by the durations of a `_clock.Timed` cohort.
      clock: the rules of the `systems.clocked` around it, by name.
      guarantee: the differential privacy for which its noise was calibrated.
      untraced: of a round in Python, the arguments that it was made with, which no traced program shows.
      exchanges: of such a round, the most in which a client trains or sends a noisy message; None if it says nothing.
      changing: `params -> tree` of those of their arrays that a round may change at clients, if others are frozen.
      starts_personal: whether a personal model is a client's own copy of the initial model until the client trains.
      secret: `key -> key` that no node can compute, for the sampler of a deployed method with user-level DP.
      calls: those that have returned the method, the outermost first. Their declarations say how it is tested.
      round_by: who has written its round. A "wrapper" inherits costs and restrictions; but it may call the round twice
        or not at all, so its guarantee and its secure sum are checked anew. Of an "unknown" one nothing is declared.
      steps: of a method of `parallel`, the optimizer steps in a round, if it takes several.
      local_round: of the DiLoCo family, the `LocalRound` with the pieces of its round.
      on_mesh: of `parallel.on_mesh`, what it has planned.
      simulates_server: of a strategy, whether one device computes for all workers of a server.
      nodes: those of its client map, if that sends the work to other machines.
      is_eager: whether its clients are plain Python, which takes from the work only its steps and its attack.
      tests_itself: `(state, test examples, population) -> {metric: [N]}`, if such clients test themselves.
    """

    name: str = "algorithm"
    messages: tuple[Message, ...] = (MODEL, UPDATE)
    gradients: int | Callable[[jax.Array], jax.Array] = 1
    further_examples: Callable[[jax.Array], jax.Array] | None = None
    has_server: bool = True
    needs_all: bool = False
    needs_mean: bool = False
    tracks_clients: bool = False
    weighs_equally: bool = False
    parts: Parts = Parts()  # noqa: RUF009
    in_python: bool = False
    is_asynchronous: bool = False
    clock: Mapping[str, Any] | None = None
    guarantee: Guarantee | None = None
    untraced: tuple = ()
    secret: Callable[[jax.Array], jax.Array] | None = None
    exchanges: int | None = None
    changing: Callable[[Tree], Tree] | None = None
    starts_personal: bool = False
    calls: tuple[Call, ...] = ()
    round_by: Literal["jfed", "wrapper", "unknown"] = "jfed"
    steps: int | None = None
    local_round: Any = None
    on_mesh: Any = None
    simulates_server: bool = False
    nodes: _marks.Nodes | None = None
    is_eager: bool = False
    tests_itself: Callable[[Tree, Tree, Population], dict[str, np.ndarray]] | None = None

    def gradients_in_step(self, key: jax.Array) -> int | jax.Array:
        """The gradients of one local step in the round of this key."""
        own = self.gradients(_keys.common(key)) if callable(self.gradients) else self.gradients
        return own * self._of_steps().gradients

    def examples_beside_steps(self, cohort: Cohort) -> int | jax.Array:
        """The examples whose gradients each client takes outside its local steps, [C]."""
        if self.further_examples is None:
            return 0
        return jnp.where(cohort.steps > 0, self.further_examples(cohort.size), 0)

    def gradient_steps(self, cohort: Cohort, key: jax.Array) -> jax.Array:
        """The work of each client in steps of one gradient each, [C] int32."""
        steps = cohort.steps * self.gradients_in_step(key)
        if self.further_examples is None:
            return steps
        # A user's own work does not declare its batches; its steps then count as one epoch.
        batch_size = self._of_steps().batch_size or jnp.maximum(-(-cohort.size // jnp.maximum(cohort.steps, 1)), 1)
        return steps + -(-self.examples_beside_steps(cohort) // batch_size)

    def works_more(self) -> bool:
        """Whether its clients compute more or less than FedAvg's gradient in each local step."""
        return self.gradients != 1 or self._of_steps().gradients != 1 or self.further_examples is not None

    def visits(self) -> Callable[[jax.Array], jax.Array] | None:
        """From a client's size to the examples that an epoch reads; None if it always reads all."""
        batching = self._of_steps().batching
        return None if batching is None else batching.visits

    def passed_on(self, before: Algorithm, after: Algorithm) -> Algorithm:
        """Declares a method in which `_replace` has changed some functions of one that has this declaration."""
        declaration = self if after.round is before.round else _own(after.round) or _inherited(self, after.round)
        checked = after if after.personal is before.personal else checking_personal(after, declaration)
        return dataclasses.replace(checked, declaration=_with_test_of(before, after, declaration))

    def _of_steps(self) -> _marks.LocalSteps:
        return _marks.of(None if self.parts.work is None else self.parts.work.steps).local_steps


def of(algorithm: Algorithm) -> Declaration:
    """The declaration of a method."""
    own = _own(algorithm.round)
    declaration = getattr(algorithm, "declaration", None) or own
    if declaration is not None:
        is_outdated = own is None and declaration.round_by == "jfed"  # as by `dataclasses.replace`
        return _inherited(declaration, algorithm.round) if is_outdated else declaration
    copied = marked_on(algorithm.round)  # by `functools.wraps` or `jax.jit`
    return Declaration(round_by="unknown") if copied is None else _inherited(copied, algorithm.round)


def marked(algorithm: Algorithm, declaration: Declaration) -> Algorithm:
    """Gives a declaration to a method whose `round` jfed has just made."""
    round_fn = mark(_guarded(algorithm.round), declaration)
    return dataclasses.replace(algorithm, init=_guarded(algorithm.init), round=round_fn, declaration=declaration)


def mark(round_fn: Callable, declaration: Declaration) -> Callable:
    """Lets each new `Algorithm` of a round that jfed has just made find its declaration; returns the round."""
    return _marks.add(round_fn, facts={"declaration": declaration})


def marked_on(function: Any) -> Declaration | None:
    """The declaration of a round, or of the round whose marks a wrapper has copied."""
    return (_marks.of(function).facts or {}).get("declaration")


def explicit(algorithm: Algorithm) -> Algorithm:
    """The same method, whose field has the declaration that its round implies."""
    return dataclasses.replace(algorithm, declaration=of(algorithm))


def _guarded(function: Callable) -> Callable:
    """A function of jfed that is not compiled makes constants, which `jax.transfer_guard` must not report.

    A refusal of the user's code loses its frames here, as it does in a compiled round.
    """
    is_plain = inspect.isfunction(function) and _variables.package_of(function) == "jfed"
    guarded = transfers.only_of_arguments(function, _validate.Briefly) if is_plain else function
    return function if guarded is function else _marks.in_place_of(function, guarded)


def changed(algorithm: Algorithm, **fields: Any) -> Algorithm:
    """Changes the declaration of a method that the caller has just made; a user's round gets no mark."""
    declaration = dataclasses.replace(of(algorithm), **fields)
    if _own(algorithm.round) is None:
        return dataclasses.replace(algorithm, declaration=declaration)
    return marked(algorithm, declaration)


def checking_personal(algorithm: Algorithm, declaration: Declaration) -> Algorithm:
    """Lets the new `personal` of a deployed method refuse the models that only its nodes can make."""
    nodes = declaration.nodes
    if algorithm.personal is None or nodes is None or nodes.session is None or nodes.made is None:
        return algorithm
    return dataclasses.replace(algorithm, personal=nodes.session.checked(algorithm.personal, nodes.made))


def needing_all(algorithm: Algorithm) -> Algorithm:
    """Declares that a method, which the caller has just made, is wrong if a client misses a round."""
    return changed(algorithm, needs_all=True)


def with_guarantee(algorithm: Algorithm, guarantee: Guarantee) -> Algorithm:
    """Declares the guarantee of a method that the caller has just made."""
    return changed(algorithm, guarantee=guarantee)


def wrapped(algorithm: Algorithm, *, round: Callable, **functions: Any) -> Algorithm:
    """Replaces the `round` of a method by one of jfed's that calls it once, and other functions too."""
    replaced = dataclasses.replace(algorithm, round=round, **functions)
    if algorithm.personal is None:  # else the new function calls one that is checked
        replaced = checking_personal(replaced, of(algorithm))
    return marked(replaced, _with_test_of(algorithm, replaced, of(algorithm)))


def _own(round_fn: Callable) -> Declaration | None:
    """The declaration that jfed has made for this very function."""
    return marked_on(round_fn) if _marks.are_own(round_fn) else None


def _inherited(declaration: Declaration, round_fn: Callable) -> Declaration:
    """The declaration of a user's function around a round that has this one."""
    if declaration.round_by == "unknown":
        return declaration
    untraced = (*declaration.untraced, round_fn) if declaration.in_python else ()
    return dataclasses.replace(declaration, round_by="wrapper", untraced=untraced)


def _with_test_of(before: Algorithm, after: Algorithm, declaration: Declaration) -> Declaration:
    """A wrapper that adds personal models has a test of its own."""
    adds_personal = before.personal is None and after.personal is not None
    return dataclasses.replace(declaration, calls=()) if adds_personal else declaration


def traffic_of_test(algorithm: Algorithm, model: Any, params: Tree, population: Population) -> Traffic:
    """The bytes of one run of a method's stage after training, for each client of the population; else zeros.

    Args:
      algorithm: the method.
      model: the model that it trains.
      params: of that model, or their shapes.
      population: the clients.

    Returns:
      Leaves [N].
    """
    sent = [message for message in of(algorithm).messages if message.when == "test" and message.is_sent(params)]
    return added(sent, Test(model, params, population), jnp.arange(len(population.size)))
