"""FedALA: each client learns, for every parameter of its upper layers, how much of the global model to take over.

Zhang et al. 2023, arXiv:2212.01197, as in the authors' code (TsingZ0/FedALA).

Notation: w the global model, v a client's last model, A its weights, g the gradient of a batch; eta.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms._declaring import declared
from jfed.algorithms.builder import Client, Forward, build
from jfed.core import Algorithm, ClientWork, Tree

_WINDOW = 10  # the passes whose losses tell whether the weights have converged


class Own(NamedTuple):
    """What a client of FedALA remembers; both trees have only the adaptive parameters."""

    params: Tree  # v
    weights: Tree  # A, in [0, 1]
    rounds: jax.Array  # [] int32, those in which it has trained


class _Learning(NamedTuple):
    weights: Tree
    losses: jax.Array  # [_WINDOW], of the last batch of each of the latest passes
    passes: jax.Array  # [] int32


@declare.method(
    "FedALA", paper="Zhang et al. 2023, arXiv:2212.01197", usual={"is_adaptive": declare.THE_HEAD}, tested="personal"
)
def fedala(
    work: ClientWork,
    *,
    is_adaptive: Callable[[str], bool],
    num_clients: int,
    eta: float = 1.0,
    sample_share: float = 0.8,
    batch_size: int = 10,
    tolerance: float = 0.1,
    max_passes: int = 100,
    **options: Any,
) -> Algorithm:
    """FedALA: FedAvg whose clients start from `v + (w - v) A` in their adaptive parameters, and from w in the others.

    A starts at 1. Before it trains, a client passes over a sample of its examples with `A <- clip(A - eta g (w - v), 0,
    1)`. It makes no pass in its first round, and one from its third on. In its second it makes more than 10, until the
    losses of the last 10 have a standard deviation below `tolerance`. Simulated clocks count one pass in every round.

    A personal model is the mixture of the current w. The authors adapt all clients in every round, and then test; here
    A learns only when its client trains, so a test uses the A of that round. Their sample is a run of consecutive
    examples, and this one is random. Running statistics are those of w; the authors' stay local.

    Args:
      work: the local training.
      is_adaptive: whether the parameter at a path is mixed. The authors take the last layer: `model.is_head`.
      num_clients: the size of the population.
      eta: the learning rate of A; 0 is FedAvg.
      sample_share: the share of a client's examples in a pass, rounded down to at least one.
      batch_size: of a pass; the authors take that of local training, and so does a comparison.
      tolerance: ends the passes of a client's second round.
      max_passes: ends them at the latest; the authors have no limit.
      **options: those of `federated`.

    Returns:
      The method. The field `memory` of its state is an `Own`.
    """
    _validate.at_least_zero("fedala", "eta", eta, "1 is usual, and 0 gives FedAvg")
    _validate.within("fedala", "sample_share", sample_share, 0.0, 1.0, "0.8 is usual")
    _validate.at_least_one("fedala", "batch_size", batch_size, "use the batch size of local training")
    _validate.at_least_zero("fedala", "tolerance", tolerance, "0.1 is usual")
    _validate.at_least_one("fedala", "max_passes", max_passes, "the default is 100")

    def memory(params: Tree) -> Own:
        adaptive, _ = tree.split(params, is_adaptive)
        if not jax.tree.leaves(adaptive):
            paths = _validate.shown(list(tree.by_path(params)))
            raise ValueError(
                f"fedala(is_adaptive): it selects none of the parameters {paths}. Make it return True for at least one "
                "path, as is_adaptive=model.is_head does."
            )
        return Own(adaptive, optax.tree.ones_like(tree.wide(adaptive)), jnp.int32(0))

    def mixture(got: Tree, own: Own) -> Tree:
        adaptive, others = tree.split(got, is_adaptive)
        mixed = jax.tree.map(lambda w, v, a: (a * w + (1 - a) * v).astype(w.dtype), adaptive, own.params, own.weights)
        return tree.merged(mixed, others)

    def sample_size(size: jax.Array) -> jax.Array:
        return jnp.maximum(jnp.floor(sample_share * size).astype(jnp.int32), 1)

    def learnt_weights(got: Tree, client: Client) -> Tree:
        own = client.memory
        gap = optax.tree.sub(tree.split(got, is_adaptive)[0], own.params)
        size = sample_size(client.size)

        def step(before: tuple[Tree, jax.Array], batch: Forward) -> tuple[Tree, jax.Array]:
            weights, _ = before
            adaptive, others = tree.split(mixture(got, own._replace(weights=weights)), is_adaptive)
            loss, gradient = jax.value_and_grad(mean_loss)(adaptive, others, batch)
            gradient = tree.without_running(gradient)
            weights = jax.tree.map(lambda a, g, d: jnp.clip(a - eta * tree.wide(g) * d, 0, 1), weights, gradient, gap)
            return optax.tree.cast_like(weights, own.weights), loss.astype(jnp.float32)

        def one_pass(state: _Learning) -> _Learning:
            first = state.weights, jnp.float32(0)
            weights, loss = client.fold(step, first, got, batch_size=batch_size, size=size, training=True)
            return _Learning(weights, jnp.append(state.losses[1:], loss), state.passes + 1)

        def goes_on(state: _Learning) -> jax.Array:
            has_converged = (state.passes > _WINDOW) & (jnp.std(state.losses) < tolerance)
            limit = jnp.where(own.rounds == 1, max_passes, jnp.minimum(own.rounds, 1))
            return (state.passes < limit) & ~has_converged

        start = _Learning(own.weights, jnp.zeros(_WINDOW, jnp.float32), jnp.int32(0))
        return jax.lax.while_loop(goes_on, one_pass, start).weights

    def begin(got: Tree, client: Client) -> tuple[Tree, Tree]:
        weights = learnt_weights(got, client)
        return mixture(got, client.memory._replace(weights=weights)), (got, weights)

    def up(first: Tree, last: Tree, context: Tree, client: Client) -> tuple[Tree, Own]:
        got, weights = context
        return optax.tree.sub(got, last), Own(tree.split(last, is_adaptive)[0], weights, client.memory.rounds + 1)

    method = build(
        work, name="fedala", num_clients=num_clients, memory=memory, begin=begin, up=up, personal=mixture, **options
    )
    return declared(method, further_examples=sample_size)


def mean_loss(trained: Tree, frozen: Tree, batch: Forward) -> jax.Array:
    """Computes the mean loss of a batch under a model in two parts, to be differentiated by the first.

    Args:
      trained: one part of `tree.split`.
      frozen: the other.
      batch: the examples; only its real rows count.

    Returns:
      The loss, [].
    """
    return jnp.mean(tree.wide(batch.at(tree.merged(trained, frozen)).loss), where=batch.real)
