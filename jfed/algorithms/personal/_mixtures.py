"""The round of FedAMP, FED-PUB and FedGTA: each client gets its own mixture of all models, by a matrix of similarities.

Notation: N clients.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _validate
from jfed.algorithms.builder import Server, Stack, build
from jfed.algorithms.personal import _rows
from jfed.core import Algorithm, ClientWork, Tree


class Cloud(NamedTuple):
    """The state of a server that mixes models for each client."""

    models: Tree  # leaves [N, ...], its copy of each client's model
    has_reported: jax.Array  # [N] bool
    attention: jax.Array  # [N, N], the mixing matrix; each row is at least 0, and adds up to 1


def mixing(
    work: ClientWork,
    model: Any = None,
    *,
    name: str,
    num_clients: int,
    attention: Callable[[Tree, jax.Array], jax.Array],
    sends_summary: bool,
    **functions: Any,
) -> Algorithm:
    """Builds a method whose clients are sent their mixtures, and send the changes of their models.

    Args:
      work: the local training.
      model: as in `build`.
      name: of the method.
      num_clients: N.
      attention: `(summaries [N, ...], is_known [N]) -> [N, N]`, which gives no weight to unknown other clients.
      sends_summary: if True, a client trains its mixture, and its message is `{"change", "summary"}`. The clients of a
        round are compared with each other; an absent one keeps its row, and one that has never reported gets the plain
        mean. If False, a client trains its own last model, which is also its summary.
      **functions: the other arguments of `build`.

    Returns:
      The method. The field `server` of its state is a `Cloud`.
    """
    _validate.at_least_one(name, "num_clients", num_clients, "it is the number of clients in the population")

    def state(params: Tree) -> Cloud:
        return Cloud(_rows.repeated(params, num_clients), jnp.zeros(num_clients, bool), jnp.eye(num_clients))

    def mixture(params: Tree, cloud: Cloud, ids: jax.Array) -> Tree:
        return _rows.mixed(tree.take(cloud.attention, ids), cloud.models)

    def update(stack: Stack, params: Tree, cloud: Cloud, server: Server) -> tuple[Tree, Cloud]:
        if sends_summary:
            trained = optax.tree.sub(mixture(params, cloud, stack.ids), stack.messages["change"])
        else:
            trained = optax.tree.sub(tree.take(cloud.models, stack.ids), stack.messages)
        models = tree.put(cloud.models, stack.ids, optax.tree.cast_like(trained, cloud.models))
        has_reported = tree.put(cloud.has_reported, stack.ids, True)
        matrix = by_summaries(stack, cloud) if sends_summary else attention(models, has_reported)
        return params, Cloud(models, has_reported, matrix)

    def by_summaries(stack: Stack, cloud: Cloud) -> jax.Array:
        sent = stack.messages["summary"]
        summaries = tree.put(tree.zeros(tree.take(sent, jnp.int32(0)), (num_clients,)), stack.ids, sent)
        reports = tree.put(jnp.zeros(num_clients, bool), stack.ids, True)
        of_absent = jnp.where(cloud.has_reported[:, None], cloud.attention, tree.ratio(reports, jnp.sum(reports))[None])
        return jnp.where(reports[:, None], attention(summaries, reports), of_absent)

    of_summary: dict[str, Any] = {"compressed": ["change"]} if sends_summary else {}
    return build(
        work,
        model,
        name=name,
        num_clients=num_clients,
        state=state,
        down=mixture,
        update=update,
        stacked=True,
        global_model=False,
        **of_summary | functions,
    )
