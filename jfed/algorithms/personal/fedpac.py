"""FedPAC: a shared body whose features stay near class prototypes, and for each client its own mixture of all heads.

Xu et al. 2023, arXiv:2306.11867, as in the authors' code (JianXu95/FedPAC).

Notation: z features, P_c the prototype of class c; a client has n examples, the share p_c of class c, and their mean
features mu_c. N clients, C of them in a round, D features, K classes; lambda.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms._declaring import declared
from jfed.algorithms.builder import Client, Forward, Server, Share, Stack, build
from jfed.algorithms.personal import _rows, _simplex
from jfed.algorithms.personal.fedala import mean_loss
from jfed.algorithms.personal.fedproto import distance_to_prototype, no_prototypes, renewed
from jfed.core import Algorithm, ClientWork, Tree

_NEGLIGIBLE = 1e-3  # a smaller weight of a head becomes 0


class Held(NamedTuple):
    """What the server of FedPAC holds besides the body."""

    heads: Tree  # leaves [N, ...]
    prototypes: Share  # [K, D], and which there are [K]


class _Context(NamedTuple):
    got: Tree  # the model that the client was sent
    head: Tree  # after its epoch
    prototypes: Share
    means: jax.Array  # [K, D], before training
    variance: jax.Array  # []


@declare.method("FedPAC", paper="Xu et al. 2023, arXiv:2306.11867", tested="personal", global_model=False)
def fedpac(
    work: ClientWork,
    model: Any,
    *,
    num_clients: int,
    strength: float = 1.0,
    head_rate: float = 0.1,
    head_momentum: float = 0.5,
    head_weight_decay: float = 5e-4,
    batch_size: int = 50,
    **options: Any,
) -> Algorithm:
    """FedPAC: a client trains its head for one epoch, and then the body on `loss + lambda mean((z - P_y)^2)`.

    The server averages the bodies by the clients' weights, and their class means after training by the counts. Each
    client i of the round gets the head `sum_j a_j head_j`, with the weights on the simplex that minimise
    `sum_j a_j^2 V_j + |sum_j a_j (H_i - H_j)|^2`. H has the rows `p_c mu_c`, and `V = (mean |z|^2 - |H|^2) / n`; both
    are measured before training. Weights below 0.001 become 0.

    A personal model is the shared body with the client's mixed head; the authors also report the model after local
    training. Features are measured in evaluation mode, and only the training of the body moves running statistics. A
    class that no client sends keeps its prototype, and one without a prototype adds no term. The authors report the
    plain mean accuracy of a round's clients, and a comparison tests all clients.

    Args:
      work: the training of the body; the authors take 5 epochs.
      model: the classifier of the work's loss; its head is a dense layer.
      num_clients: N; the server holds a head for each.
      strength: lambda.
      head_rate: the learning rate of the head's SGD.
      head_momentum: its momentum.
      head_weight_decay: times the head, is added to its gradient.
      batch_size: of the head's epoch; the authors take that of the body, and so does a comparison.
      **options: those of `federated`, except `server`, `aggregator` and `summed_as`. An uplink sees only the update.

    Returns:
      The method. The field `server` of its state is a `Held`.
    """
    _validate.at_least_one("fedpac", "num_clients", num_clients, "it is the number of clients in the population")
    _validate.at_least_zero("fedpac", "strength", strength, "1 is usual")
    _validate.at_least_zero("fedpac", "head_rate", head_rate, "0.1 is usual")
    _validate.within("fedpac", "head_momentum", head_momentum, 0.0, 1.0, "0.5 is usual")
    _validate.at_least_zero("fedpac", "head_weight_decay", head_weight_decay, "0.0005 is usual")
    _validate.at_least_one("fedpac", "batch_size", batch_size, "use the batch size of local training")
    optimizer = optax.chain(optax.add_decayed_weights(head_weight_decay), optax.sgd(head_rate, head_momentum))

    def state(params: Tree) -> Held:
        head, body = tree.split(params, model.is_head)
        if not jax.tree.leaves(body):
            raise ValueError(
                "fedpac(model): all its parameters are in the head, but FedPAC needs a feature extractor to share. Use "
                "a model with a hidden layer."
            )
        return Held(_rows.repeated(head, num_clients), no_prototypes(model, params))

    def down(params: Tree, held: Held, i: jax.Array) -> tuple[Tree, Share]:
        return tree.merged(tree.take(held.heads, i), params), held.prototypes

    def trained_head(head: Tree, body: Tree, client: Client) -> Tree:
        def step(before: tuple[Tree, Tree], batch: Forward) -> tuple[Tree, Tree]:
            head, moments = before
            updates, moments = optimizer.update(jax.grad(mean_loss)(head, body, batch), moments, head)
            return optax.tree.cast_like((optax.apply_updates(head, updates), moments), before)

        return client.fold(step, (head, optimizer.init(head)), batch_size=batch_size, training=True)[0]

    def begin(received: tuple[Tree, Share], client: Client) -> tuple[Tree, _Context]:
        got, prototypes = received
        head, body = tree.split(got, model.is_head)
        means, variance = _statistics(got, client)
        return body, _Context(got, trained_head(head, body, client), prototypes, means, variance)

    def loss(batch: Forward, context: _Context) -> jax.Array:
        whole = batch.at(tree.merged(batch.params, context.head))
        return whole.loss + strength * distance_to_prototype(whole, context.prototypes)

    def up(first: Tree, last: Tree, context: _Context, client: Client) -> dict:
        trained = tree.merged(last, context.head)
        means, counts = client.class_means(trained)
        return {
            "update": optax.tree.sub(context.got, trained),
            "means": Share({"before": context.means, "after": means}, counts),
            "variance": context.variance,
        }

    def update(stack: Stack, params: Tree, held: Held, server: Server) -> tuple[Tree, Held]:
        of_heads, of_bodies = tree.split(stack.messages["update"], model.is_head)
        head, body = tree.split(params, model.is_head)
        body = optax.tree.sub(body, _rows.mixed(tree.ratio(stack.weights, jnp.sum(stack.weights)), of_bodies))

        means, counts = stack.messages["means"]
        total = jnp.sum(counts, 0)
        prototypes = tree.ratio(jnp.sum(counts[..., None] * means["after"], 0), total[:, None])

        weights = _head_weights(_by_share(means["before"], counts), stack.messages["variance"], stack.weights > 0)
        heads = _rows.mixed(weights, optax.tree.sub(tree.take(held.heads, stack.ids), of_heads))
        heads = tree.put(held.heads, stack.ids, optax.tree.cast_like(heads, held.heads))
        return tree.merged(body, head), Held(heads, renewed(held.prototypes, Share(prototypes, total)))

    method = build(
        work,
        model,
        name="fedpac",
        num_clients=num_clients,
        state=state,
        down=down,
        begin=begin,
        loss=loss,
        up=up,
        update=update,
        personal=lambda received, memory: received[0],
        compressed=["update"],
        stacked=True,
        global_model=False,
        **options,
    )
    return declared(method, further_examples=lambda size: size)


def _by_share(means: jax.Array, counts: jax.Array) -> jax.Array:
    """H, [..., K, D], from class means and their counts [..., K]."""
    return tree.ratio(counts, jnp.sum(counts, -1, keepdims=True))[..., None] * means


def _statistics(params: Tree, client: Client) -> tuple[jax.Array, jax.Array]:
    """A client's class means [K, D] and V, over its predictions that have a label."""

    def squared_norms(batch: Forward) -> jax.Array:
        squares = jnp.where(batch["y"] >= 0, jnp.sum(tree.wide(batch.features) ** 2, -1), 0)
        return jnp.sum(squares.reshape(len(squares), -1), 1)

    means, counts = client.class_means(params)
    size = jnp.sum(counts)
    spread = tree.ratio(client.sum(squared_norms, params), size) - jnp.sum(_by_share(means, counts) ** 2)
    return means, tree.ratio(jnp.maximum(spread, 0), size)


def _head_weights(h: jax.Array, variances: jax.Array, reports: jax.Array) -> jax.Array:
    """The weights [C, C] of the heads in each client's mixture, from H [C, K, D], V [C] and who reports [C]."""

    def of_client(own: jax.Array) -> jax.Array:
        weights = _simplex.minimiser(jnp.diag(variances) + _rows.products(own[None] - h), reports)
        kept = jnp.where(weights >= jnp.minimum(_NEGLIGIBLE, jnp.max(weights)), weights, 0)
        return tree.ratio(kept, jnp.sum(kept))

    return jax.lax.map(of_client, h)
