"""Trains some layers of a pretrained model, and keeps the others: FedAvg that sends only what is trained.

The usual choice is the last layer, the head. For changes of all layers at the cost of a few, see `fedit` and `flora`.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed.algorithms._declaring import declared, model_of, to_clients
from jfed.algorithms._work import chosen, remade, seen_as, specialised
from jfed.core import Algorithm, ClientWork, Cohort, Shared, Tree
from jfed.local.gradients import Gradient, Sums, training_only


@declare.method("Federated fine-tuning", usual={"trains": declare.THE_HEAD})
def fine_tune(work: ClientWork, *, trains: Callable[[str], bool], **options: Any) -> Algorithm:
    """FedAvg of some leaves of a model; the others stay as they are, and are neither trained nor sent.

    Args:
      work: `local.sgd(...)` or `local.full_batch(...)` for the whole model.
      trains: `(path) -> bool` selects the leaves to train, by paths such as `"dense_2/kernel"`.
      **options: those of `fedavg`.

    Returns:
      The method.
    """

    def trained(params: Tree) -> Tree:
        some = chosen(params, trains)
        if not jax.tree.leaves(some):
            names = [tree.name_of(path) for path, _ in jax.tree.leaves_with_path(params)]
            raise ValueError(
                f"fine_tune(trains): it selects none of the parameters {names}, so nothing would train. Make it return "
                "True for at least one of these paths."
            )
        return some

    def of_some(gradient: Gradient, shared: Shared, client: Cohort, some: Tree, batch: Callable) -> Sums:
        shared = training_only(shared, shared.extra, jax.tree.map(lambda x: True, some))
        sums = gradient(shared, client, tree.merged(some, shared.extra), batch)
        return sums._replace(gradient=trained(sums.gradient))

    def some_of(shared: Shared, client: Cohort) -> Shared:
        return shared._replace(params=trained(shared.params), extra=shared.params)

    server = optax.stateless(lambda mean, params: tree.merged(jax.tree.map(jnp.negative, mean), tree.zeros(params)))
    training = seen_as(remade("fine_tune", work, gradient=of_some), some_of)
    method = specialised("fine_tune", training, options, server=server, message=trained)
    return declared(method, model_of(lambda now: to_clients(trained(now.before.params), now.cohort)), changing=trained)
