"""Follows the clients' examples through the traced rounds of a method, to whatever leaves the clients.

A value counts as private once a mechanism has labelled it. The state of each client may depend on its examples, but
nothing else may. This does not see data that a function closes over, or that pass between clients within a round;
a method's declared messages cover the latter.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed._programs import _dependence
from jfed._training import _influence, _optimizer
from jfed.algorithms._round.round import FederatedState
from jfed.core import Algorithm, Population, Sampler, Tree
from jfed.run.rounds import sampled_round


def reveals_examples(
    algorithm: Algorithm,
    sampler: Sampler,
    population: Population,
    params: Tree,
    published: Callable[[Tree, Population], Tree],
    *,
    hides_sizes: bool,
) -> bool:
    """Whether the server's state or the published model may depend on examples other than through noise.

    Args:
      algorithm: a method whose round was not traced before.
      sampler: that of its run.
      population: the clients.
      params: the shapes of the model.
      published: `(state, population) -> tree`, what is saved and tested.
      hides_sizes: whether the sizes of clients are private too.

    Returns:
      False only if the traced program shows that they do not.
    """

    def one_round(state: Tree, examples: Tree, rows: Tree, key: jax.Array, t: jax.Array) -> Any:
        clients = Population(examples, *rows)
        state, _ = sampled_round(algorithm, sampler, state, clients, key, t)
        shared = jax.tree.map(_without_clients, state, is_leaf=lambda node: isinstance(node, FederatedState))
        return state, (published(state, clients), _optimizer.nodes(shared, FederatedState)), shared

    with _influence.labelling():
        state = jax.eval_shape(algorithm.init, params)
        others = population.examples, population[1:], jax.random.key(0), jnp.int32(0)
        program, (_, at_server, _) = jax.make_jaxpr(one_round, return_shape=True)(state, *others)

    def reached(*are_private: bool) -> list[bool]:
        """Which results after the state depend on the private ones among `others`, in any round."""
        of_data = [flag for flag, part in zip(are_private, others, strict=True) for _ in jax.tree.leaves(part)]
        of_state = [False] * len(jax.tree.leaves(state))
        while True:
            results = _dependence.dependent(program.jaxpr, of_state + of_data, {_influence.NOISY: False})
            further = [was or now for was, now in zip(of_state, results, strict=False)]
            if further == of_state:
                return results[len(of_state) :]
            of_state = further

    # Sizes may decide what only counts costs, such as a clock.
    by_sizes = reached(False, True, False, False)[: len(jax.tree.leaves(at_server))] if hides_sizes else []
    return any(reached(True, False, False, False)) or any(by_sizes)


def _without_clients(node: Any) -> Any:
    return node._replace(uplink=(), memory=()) if isinstance(node, FederatedState) else node
