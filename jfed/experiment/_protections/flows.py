"""Follows the clients' examples through the traced rounds of a method, to whatever leaves the clients.

A value counts as private once a mechanism has labelled it. The state of each client may depend on its examples, but
nothing else may. This does not see what was computed from the examples before the round, or what passes between clients
within it; a method's declared messages cover the latter. It counts the rounds of `federated` and of peers that a
wrapper calls, and not the calls of a client map in a round of one's own.
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr

from jfed._programs import _dependence
from jfed._training import _influence, _optimizer
from jfed._training._declaration import Declaration
from jfed.algorithms._round.round import FederatedState
from jfed.core import Algorithm, Population, Sampler, Tree
from jfed.experiment._protections import own_code
from jfed.experiment._workloads.online import Tally
from jfed.run.rounds import sampled_round

LEAK = "its model or its server reads the clients' data without the DP noise"

_KEY = 3  # its place among the inputs of a round


@dataclasses.dataclass(frozen=True)
class Flows:
    """A round that was traced with labels.

    Attributes:
      program: from the state, the examples, the rows of clients, the key and the round's number; to the next state,
        what is published or lies at the server, and all else that is no client's own.
      inputs: how many arrays each of those five has.
      at_server: how many of the results after the state are published or lie at the server.
    """

    program: ClosedJaxpr
    inputs: tuple[int, ...]
    at_server: int

    def reveal_examples(self, *, hides_sizes: bool, noise: str | None = None) -> bool:
        """Whether the server's state or the published model may depend on examples other than through noise.

        Args:
          hides_sizes: whether the sizes of clients are private too.
          noise: the label of the only noise that counts; by default any does.

        Returns:
          False only if the traced program shows that they do not.
        """
        labels = _influence.private_labels(self.program.jaxpr, noise)
        # Sizes may decide what only counts costs, such as a clock.
        by_sizes = self._reached(labels, examples=False, rows=True)[: self.at_server] if hides_sizes else []
        return any(self._reached(labels, examples=True, rows=False)) or any(by_sizes)

    def read_examples_outside_steps(self) -> bool:
        """Whether what a work of DP-SGD reads of the examples in its `start` or `finish` may reach the server."""
        return any(self._reached({_influence.OUTSIDE_STEPS: True}, examples=False, rows=False))

    def _reached(self, labels: dict[str, bool], *, examples: bool, rows: bool) -> list[bool]:
        """Which results after the state depend on the private inputs or on labelled values, in any round."""
        are_private = examples, rows, False, False
        of_data = [flag for flag, count in zip(are_private, self.inputs[1:], strict=True) for _ in range(count)]
        of_state = [False] * self.inputs[0]
        while True:
            results = _dependence.dependent(self.program.jaxpr, of_state + of_data, labels)
            further = [was or now for was, now in zip(of_state, results, strict=False)]
            if further == of_state:
                return results[len(of_state) :]
            of_state = further


def traced(
    algorithm: Algorithm,
    sampler: Sampler,
    population: Population,
    params: Tree,
    published: Callable[[Tree, Population], Tree] = lambda state, population: (),
) -> Flows:
    """Traces one round of a run.

    Args:
      algorithm: the method.
      sampler: that of its run.
      population: the clients.
      params: the shapes of the model.
      published: `(state, population) -> tree`, what is saved and tested.

    Returns:
      The round with its labels.
    """

    def one_round(state: Tree, examples: Tree, rows: Tree, key: jax.Array, t: jax.Array) -> Any:
        clients = Population(examples, *rows)
        state, _ = sampled_round(algorithm, sampler, state, clients, key, t)
        shared = jax.tree.map(_without_clients, state, is_leaf=lambda node: isinstance(node, FederatedState | Tally))
        return state, (published(state, clients), _optimizer.nodes(shared, FederatedState)), shared

    with _influence.labelling():
        state = jax.eval_shape(algorithm.init, params)
        inputs = state, population.examples, population[1:], jax.random.key(0), jnp.int32(0)
        program, (_, at_server, _) = jax.make_jaxpr(one_round, return_shape=True)(*inputs)
    return Flows(program, tuple(len(jax.tree.leaves(part)) for part in inputs), len(jax.tree.leaves(at_server)))


def fault_of_trainings(flows: Flows) -> str:
    """Says why no epsilon holds unless clients train once a round with its key, and after a full stop the fix."""
    trainings = _influence.counts(flows.program).trainings
    if trainings > 1:
        how_often = "in a loop" if trainings == math.inf else f"{trainings:g} times"
        return (
            f"its round lets the clients train {how_often}, but the privacy accounting covers only one training in "
            "each round. Call the inner method's round only once, and raise `rounds` instead"
        )
    is_key = [place == _KEY for place, count in enumerate(flows.inputs) for _ in range(count)]
    if _influence.ignores_key(flows.program, is_key):
        return (
            "its round does not pass its key on, so the noise is neither new in each round nor secret. Give the inner "
            "method's round the key that yours gets, or one that you derive from it"
        )
    return ""


def fault_of_wrapper(flows: Flows, declaration: Declaration) -> str:
    """The same for a method whose noise is its own; a guarantee that it inherits must also cover its data."""
    if declaration.guarantee is not None and flows.reveal_examples(hides_sizes=False):
        return f"{LEAK}. Make the wrapper's round use only the results of the inner method's round"
    return fault_of_trainings(flows)


def holds_examples(flows: Flows, population: Population) -> bool:
    """Whether a constant of a round consists mostly of the clients' inputs, as when a function closes over them."""
    return own_code.are_examples(_dependence.constants(flows.program), population.examples)


def _without_clients(node: Any) -> Any:
    if isinstance(node, Tally):  # results of tests, which no guarantee covers and no method reads
        return ()
    return node._replace(uplink=(), memory=()) if isinstance(node, FederatedState) else node
