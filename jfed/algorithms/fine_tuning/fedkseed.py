"""FedKSeed: training without backpropagation, in which clients send a few numbers (Qin et al. 2024, arXiv:2312.06353).

All know K random directions z_j by their seeds. A step draws one, measures the slope g of the loss along it by two
evaluations, and descends g z_j. A client's change is then a sum of c_j z_j, and the c_j are its message.

Notation: K directions, w the model, epsilon half the distance between the two evaluations.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._training import _optimizer
from jfed._training._traffic import UPDATE, Round
from jfed.algorithms._declaring import declared, model_of, to_clients
from jfed.algorithms._differences import all_digits, half_dtypes
from jfed.algorithms._work import optimizer_of, remade, seen_as, side_by_side, specialised
from jfed.algorithms.federated import FederatedState
from jfed.core import Algorithm, ClientWork, Cohort, Shared, Tree
from jfed.local.gradients import Gradient, Sums
from jfed.local.regularisers import Switch


@declare.method(
    "FedKSeed",
    paper="Qin et al. 2024, arXiv:2312.06353",
    at_chance="It is for fine-tuning, and needs many more steps than SGD, at a far smaller learning rate.",
)
def fedkseed(work: ClientWork, *, seeds: int = 4096, epsilon: float = 5e-4, seed: int = 0, **options: Any) -> Algorithm:
    """FedKSeed: clients descend along K shared random directions, and send how far they went along each.

    `"traffic"` counts 8 bytes for each local step, a direction's number and its coefficient, or 4 K bytes if that is
    less; a client is sent the 4 K bytes of the sums so far, from which it can rebuild the model. An `uplink` sees the
    K coefficients. `jfed.deploy` sends these K numbers up, and the whole parameters down.

    Differences from the authors' code in FederatedScope:
      * They turn dropout off. Here both evaluations have the same dropout, if the model has any.
      * They skip a step whose loss is NaN, and optionally one whose two losses differ much. Here a NaN drops the client
        from the round, and no step is skipped.
      * Their float16 and weight decay are refused, and FedKSeed-Pro, which draws directions unevenly, is absent.
      * K = 4096 is their default too, but the commands of their README take 1024.

    Args:
      work: `local.sgd(loss, optax.sgd(rate), ...)`; the rate may decay and have momentum. No gradient is computed.
      seeds: K; directions are drawn uniformly.
      epsilon: the loss is evaluated at w + epsilon z and w - epsilon z.
      seed: of the directions.
      **options: those of `fedavg`.

    Returns:
      The method.
    """
    _validate.at_least_one("fedkseed", "seeds", seeds, "the paper uses 4096")
    _validate.positive("fedkseed", "epsilon", epsilon, "the paper uses 5e-4")
    _validate.whole_number("fedkseed", "seed", seed, "0 is usual")
    _validate.parts("fedkseed", work=work)

    def direction(j: jax.Array, like: Tree) -> Tree:
        return optax.tree.random_like(jax.random.fold_in(jax.random.key(seed), j), like)

    def coefficients(params: Tree) -> jax.Array:
        return jnp.zeros(seeds, jnp.result_type(*jax.tree.leaves(params)))

    def slope_fn(gradient: Gradient, shared: Shared, client: Cohort, params: dict, batch: Callable) -> Sums:
        """The estimate g z_j of the gradient, and g in the j-th coefficient, which the optimizer moves alike."""
        j = jax.random.randint(jax.random.fold_in(batch(0).key, seeds), (), 0, seeds)
        z, shared = direction(j, params["model"]), shared._replace(params=shared.params["model"])
        if half_dtypes(lambda w: gradient(shared, client, w, batch).loss, z):
            raise ValueError(
                "fedkseed(work): its loss computes in 16 bits, and the rounding hides the small loss differences from "
                "which FedKSeed estimates gradients. Compute the loss in float32."
            )
        # Only losses are read, so the compiler leaves out the gradients.
        with all_digits():
            ahead, behind = (
                gradient(shared, client, optax.tree.add_scale(params["model"], by, z), batch)
                for by in (epsilon, -epsilon)
            )
        slope = (ahead.loss - behind.loss) / (2 * epsilon)
        found = {"model": optax.tree.scale(slope, z), "coefficients": slope * (jnp.arange(seeds) == j)}
        return Sums(found, (ahead.loss + behind.loss) / 2, ahead.examples)

    both = seen_as(
        remade("fedkseed", work, gradient=slope_fn, optimizer=lambda o: side_by_side(model=o, coefficients=o)),
        lambda shared, _: shared._replace(params={"model": shared.params, "coefficients": coefficients(shared.params)}),
    )

    def finish_fn(shared: Shared, client: Cohort, carry: Tree) -> tuple[Tree, Tree]:
        change, added = both.finish(shared, client, carry)
        return change["coefficients"], added

    def update_fn(mean: jax.Array, state: Tree, params: Tree, **extra: Any) -> tuple[Tree, Tree]:
        used = jnp.argsort(mean == 0)  # a round uses few directions, and each is as large as the model

        def add(i: jax.Array, total: Tree) -> Tree:
            return optax.tree.add_scale(total, -mean[used[i]], direction(used[i], params))

        return jax.lax.fori_loop(0, jnp.sum(mean != 0), add, optax.tree.zeros_like(params)), state

    server = optax.GradientTransformationExtraArgs(lambda params: optax.EmptyState(), update_fn)
    method = specialised("fedkseed", both._replace(finish=finish_fn), options, server=server, message=coefficients)

    def init_fn(params: Tree) -> FederatedState:
        _validate.parts("init", params=params)
        if tree.has_running(params):
            raise ValueError(
                "fedkseed: the model has running statistics (BatchNorm), which FedKSeed cannot update. Use a model "
                "with LayerNorm or GroupNorm."
            )
        if any(jnp.result_type(x).itemsize < 4 for x in jax.tree.leaves(params)):
            raise ValueError(
                "fedkseed: the model has parameters of fewer than 32 bits, in which the small perturbations of "
                "FedKSeed would be rounded away. Convert the parameters to float32."
            )
        _check_linear(optimizer_of("fedkseed", work), params)
        return method.init(params)

    def bytes_up(now: Round) -> jax.Array:
        if options.get("uplink") or options.get("summed_as"):
            return now.measured.up
        whole = tree.nbytes(coefficients(now.before.params))
        pairs = tree.bytes_of_changes(now.cohort.steps, 4 + whole // seeds, tree.number_of_bytes(whole))
        return jnp.where(now.cohort.weight != 0, pairs, 0)

    return declared(
        method._replace(init=init_fn),
        model_of(lambda now: to_clients(coefficients(now.before.params), now.cohort)),
        UPDATE._replace(up=bytes_up, reads_examples="this method trains on loss values instead of gradients"),
    )


def _check_linear(optimizer: optax.GradientTransformationExtraArgs, params: Tree) -> None:
    """Raises a `ValueError` unless an optimizer multiplies all gradients by one rate, whatever the parameters."""
    ones, rates = jax.tree.map(lambda x: jnp.ones((2,) * np.ndim(x)), params), []
    given = {"round": 0, "epoch": 0, "value": 1.0, "extra": (), "memory": (), "anchor": optax.tree.zeros_like(ones)}
    for size in (2.0**-10, 2.0**10):
        state = optimizer.init(ones)
        for _ in range(2):  # a schedule may start at 0
            updates, state = optimizer.update(optax.tree.scale(size, ones), state, ones, **given)
        rates += [x.ravel()[0] / size for x in jax.tree.leaves(updates)]
    unequal = _validate.is_concrete(rates) and not np.allclose(rates, rates[0], rtol=1e-4, atol=0)
    if unequal or _optimizer.state_has(optimizer, ones, Switch):  # the latter also where rates are traced
        raise ValueError(
            "fedkseed(work): the optimizer must step exactly along FedKSeed's random directions, but Adam, clipping, "
            "weight decay and the like leave the directions. Use plain optax.sgd."
        )
