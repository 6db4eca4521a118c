"""FedGH: clients keep their bodies, which may differ in width, and the server trains one head on their class means.

Yi et al. 2023, arXiv:2303.13137.

Notation: C clients in the cohort, D features, K classes, U units of a layer.
"""

from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, local, models, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client, Forward, Server, Share, Stack, build
from jfed.algorithms.sub_models import _rates
from jfed.algorithms.sub_models._rates import Rates
from jfed.core import Algorithm, ClientWork, Tree
from jfed.models import DenseHead, submodels


@declare.method(
    "FedGH",
    paper="Yi et al. 2023, arXiv:2303.13137",
    at_server=("learning_rate",),
    tested="personal",
    global_model=False,
)
def fedgh(
    work: ClientWork,
    model: Any,
    *,
    num_clients: int,
    rates: Rates = 1,  # for a float default, `compare` would take only numbers
    learning_rate: float = 0.01,
    head_batch_size: int = 10,
    **options: Any,
) -> Algorithm:
    """FedGH: a client trains its own body with the global head, and sends the mean features of each of its classes.

    The server trains the head by SGD for one pass over the round's shuffled pairs of mean and class, as PFLlib does. A
    personal model is the client's body with the present global head. All bodies start from the same model. In the
    authors' code no optimizer holds the server's head, so it never trains; PFLlib's is also the head of client 0.

    Args:
      work: the local training.
      model: the classifier of the work's loss; its head is a dense layer.
      num_clients: the size of the population.
      rates: a client of rate r has the first `ceil(r U)` units of each hidden layer, but all features. A list of
        numbers in (0, 1], or a text such as "1-0.5-0.25" or "a-c-e", where a to e are 1 to 1/16; clients take the
        entries in turn. Rates below 1 need a model that declares its units, see `models.with_units`.
      learning_rate: of the head at the server.
      head_batch_size: class means in a step of the server; PFLlib takes the batch size of the clients.
      **options: those of `federated`, except `server`, `aggregator`, `summed_as` and differential privacy.

    Returns:
      The method. The field `server` of its state is the head, a `models.DenseHead`.
    """
    _validate.positive("fedgh", "learning_rate", learning_rate, "0.01 is usual")
    _validate.at_least_one("fedgh", "head_batch_size", head_batch_size, "10 is usual")
    levels = _rates.levels("fedgh", rates)
    layers = submodels.layers_of("fedgh", model) if min(levels) < 1 else None
    at_server = local.sgd(_head_loss, optax.sgd(learning_rate), batch_size=head_batch_size, epochs=1)

    def narrowed(params: Tree, i: jax.Array) -> Tree:
        if layers is None:
            return params
        held = _rates.first_units(levels, i % len(levels), _widths_before_features(layers, model, params))
        return submodels.masked(params, submodels.masks(layers, params, held))

    def begin(head: DenseHead, client: Client) -> tuple[Tree, jax.Array]:
        return narrowed(models.with_dense_head(model, client.memory, head), client.id), client.id

    def loss(batch: Forward, i: jax.Array) -> jax.Array:
        return batch.at(narrowed(batch.params, i)).loss  # in each step, so that the other units get no gradient

    def up(first: Tree, last: Tree, i: jax.Array, client: Client) -> tuple[Share, Tree]:
        means, counts = client.class_means(narrowed(last, i))
        return Share(means, counts > 0), last

    def update(stack: Stack, params: Tree, head: DenseHead, server: Server) -> tuple[Tree, DenseHead]:
        pairs, count = _pairs(stack)
        return params, local.train(at_server, tree.wide(head), pairs, server.key, size=count)

    method = build(
        work,
        model,
        name="fedgh",
        num_clients=num_clients,
        state=lambda params: models.dense_head(model, params),
        memory=lambda params: params,
        down=lambda params, head, i: head,
        begin=begin,
        loss=None if layers is None else loss,
        up=up,
        update=update,
        personal=lambda head, own: models.with_dense_head(model, own, head),
        stacked=True,
        global_model=False,
        **options,
    )

    def personal(state: Tree, i: jax.Array) -> Tree:
        assert method.personal is not None
        return narrowed(method.personal(state, i), i)  # also before the client's first round

    return method._replace(personal=personal)


def _head_loss(head: DenseHead, batch: Tree, key: jax.Array) -> jax.Array:
    return models.cross_entropy_of(head(batch["x"]), batch["y"])


def _pairs(stack: Stack) -> tuple[Tree, jax.Array]:
    """Examples [C K, ...] that start with the class means that were sent, by client and class; and their number."""
    means, is_sent = tree.take(stack.messages, jnp.argsort(stack.ids))  # the order of the cohort must not matter
    rows = jnp.argsort(is_sent.reshape(-1) == 0, stable=True)
    pairs = {"x": means.reshape(-1, means.shape[-1])[rows], "y": rows % is_sent.shape[1]}
    return pairs, jnp.sum(is_sent > 0)


def _widths_before_features(layers: submodels.Layers, model: Any, params: Tree) -> dict[str, int]:
    features = submodels.features_of(layers, model, params)
    widths = {name: width for name, width in submodels.widths(layers, params).items() if name not in features}
    if not widths:
        raise ValueError(
            "fedgh(rates): the model's only hidden units are its features, which must have the same width at all "
            "clients, so no layer can be narrowed. Give rates=1, or use a deeper model, such as two_nn."
        )
    return widths
