"""IFCA: iterative federated clustering, one model for each cluster of clients.

Every client takes the model, of k, with the lowest loss on its data, trains it, and is averaged with the
others that took it (Ghosh et al. 2020, arXiv:2006.04088, Algorithm 1, model averaging).

Notation of the paper: theta_j model of cluster j, k clusters, F_i loss of client i.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._training import _keys
from jfed._training._declaration import wrapped
from jfed.algorithms._round.client import ReadByServer
from jfed.algorithms._work import by_part, scaled, specialised, whole_of
from jfed.algorithms.federated import FederatedState
from jfed.core import Algorithm, ClientWork, Cohort, Tree


def _draw_of(model: Any, clusters: int) -> Callable[[jax.Array], Tree] | None:
    """The model's `init`, unless that returns the k models already, as stacks of matrices and vectors."""
    shapes = [x.shape for x in jax.tree.leaves(jax.eval_shape(model.init, jax.random.key(0)))]
    is_stacked = all(shape[:1] == (clusters,) for shape in shapes) and max(map(len, shapes)) > 2
    return None if is_stacked else model.init


@declare.method(
    "IFCA",
    paper="Ghosh et al. 2020, arXiv:2006.04088",
    usual={"clusters": 2, "draw": declare.Derived(_draw_of, "the model's init")},
    tested="personal",
    global_model=False,
)
def ifca(
    work: ClientWork, *, clusters: int, num_clients: int, draw: Callable[[jax.Array], Tree] | None = None, **options
) -> Algorithm:
    """IFCA: FedAvg with k models, each client training the one that fits it best.

    Every client is sent all k models and sends one. The authors' mean is unweighted (`equal_weights`). At a test their
    clients choose again, by the loss on their test examples; here a client keeps the model that it last trained.

    Args:
      work: usually `local.sgd(...)`.
      clusters: k.
      num_clients: the size of the population.
      draw: `(key) -> params`, such as `model.init`. With it, `init` takes one model, and the first round draws the
        other k - 1 from its key. Without it, `init` takes all k models, leaves [k, ...], which must differ.
      **options: those of `fedavg` except `aggregator` and `normalise_by`.

    Returns:
      The method. `params` of its state is the model that most clients took when they last took part; `personal` is the
      one a client took, before that the same as `params`.

    >>> from jfed import local, models
    >>> model = models.logistic_regression(2, 2)
    >>> work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=4)
    >>> algorithm = ifca(work, clusters=3, num_clients=10)
    >>> state = algorithm.init(jax.vmap(model.init)(jax.random.split(jax.random.key(0), 3)))
    """
    _validate.at_least_one("ifca", "clusters", clusters, "2 to 4 are usual")
    whole = whole_of("ifca", work)

    def start_fn(shared, client):
        losses = jax.lax.map(lambda j: whole(shared, client, tree.take(shared.params, j)).loss, jnp.arange(clusters))
        # No client chooses a model that has overflowed.
        cluster = jnp.argmin(jnp.where(jnp.isfinite(losses), losses, jnp.inf)).astype(jnp.int32)
        return cluster, work.start(of(shared, cluster), client)

    def of(shared, cluster):
        return shared._replace(params=tree.take(shared.params, cluster))

    def step_fn(shared, client, carry, t):
        cluster, carry = carry
        return cluster, work.step(of(shared, cluster), client, carry, t)

    def finish_fn(shared, client, carry):
        cluster, carry = carry
        change, added = work.finish(of(shared, cluster), client, carry)
        return ({"model": change, "cluster": jax.nn.one_hot(cluster, clusters)}, cluster), added

    def decode(message, shared):
        taken = message["cluster"]
        return {
            "model": jax.tree.map(lambda x: jnp.multiply.outer(taken.astype(x.dtype), x), message["model"]),
            "share": taken,
        }

    def updates(mean, params):
        return jax.vmap(scaled)(-tree.ratio(1.0, mean["share"]), mean["model"])  # a model no client took stays

    inner = specialised(
        "ifca",
        ClientWork(work.steps, start_fn, step_fn, finish_fn),
        by_part("ifca", options, "model"),
        aggregator=None,
        server=optax.stateless(updates),
        num_clients=num_clients,
        memory=ReadByServer(lambda params: jnp.full((), -1, jnp.int32)),
        message=lambda params: {"model": tree.take(params, 0), "cluster": jnp.zeros(clusters)},
        decode=decode,
        needs_mean=True,  # it would cancel: the server divides one sum by another
    )

    def most_taken(state):
        return jnp.argmax(jnp.sum(jax.nn.one_hot(state.memory, clusters, dtype=jnp.int32), 0))

    def personal(state, i):
        cluster = state.memory[i]
        return tree.take(state.params, jnp.where(cluster >= 0, cluster, most_taken(state)))

    method = inner._replace(params=lambda state: tree.take(state.params, most_taken(state)), personal=personal)
    return method if draw is None else _from_one_model(method, draw, clusters)


def _from_one_model(method: Algorithm, draw: Callable[[jax.Array], Tree], clusters: int) -> Algorithm:
    """IFCA whose `init` takes the first model; the first round draws the others, since `init` has no key."""

    def init_fn(params: Tree) -> FederatedState:
        return method.init(jax.tree.map(lambda x: jnp.stack([x] * clusters), params))

    def round_fn(state: FederatedState, cohort: Cohort, key: jax.Array) -> tuple[FederatedState, dict]:
        def with_others(models: Tree) -> Tree:
            keys = jax.random.split(jax.random.fold_in(_keys.portable(key), _keys.SERVER), clusters - 1)
            return jax.tree.map(lambda x, drawn: x.at[1:].set(drawn), models, jax.lax.map(draw, keys))

        models = jax.lax.cond(state.round == 0, with_others, lambda models: models, state.params)
        return method.round(state._replace(params=models), cohort, key)

    return wrapped(method, init=init_fn, round=round_fn)
