"""Mime and MimeLite: clients mimic the server's optimizer.

The statistics of the optimizer (momentum, second moments) are the server's: every client applies them in
its local steps and does not change them; the server updates them once a round with the mean gradient at
the global model. Mime also corrects each client's gradient as SVRG does (Karimireddy et al. 2020,
arXiv:2008.03606, Algorithm 1).

Notation of the paper: x global model, y_i client's, s statistics, U and V how an optimizer uses and
updates them, c mean gradient at x.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._training import _keys, _optimizer
from jfed._training._traffic import Message
from jfed.algorithms._declaring import declared, from_clients
from jfed.algorithms._work import (
    by_part,
    optimizer_of,
    remade,
    same,
    scaled,
    specialised,
    weighted_sum,
    whole_of,
)
from jfed.clients.cores import by_default
from jfed.core import Algorithm, ClientWork, Cohort, Shared
from jfed.local.gradients import mean_of


@declare.method("MimeLite", paper="Karimireddy et al. 2020, arXiv:2008.03606")
def mimelite(work: ClientWork, **options) -> Algorithm:
    """MimeLite: clients step with the server's optimizer state, which stays fixed in a round.

    The paper weights clients alike: `sampling.equally_weighted`. An optimizer steps as its own `update` does with the
    server's statistics, which it then does not change. For SGD with momentum b that is the paper's U with a rate
    1 / (1 - b) times as large; Adam's second moment has a share 1 - b2 of the client's own gradient, which the
    paper's has not.

    `work` is `local.sgd(...)` or `local.full_batch(...)`; its optimizer is the base method, such as
    `optax.sgd(0.1, momentum=0.9)`, but not `optax.MultiSteps`. Options are those of `fedavg`.
    """
    whole = whole_of("mimelite", work)
    inner, base = _with_statistics("mimelite", work)

    def finish_fn(shared, client, carry):
        change, added = inner.finish(shared, client, carry)
        gradient = tree.without_running(mean_of(whole(shared, client, shared.params)))
        return {"model": change, "gradient": gradient}, added

    def update_fn(mean, s, x=None, **extra_args):
        return scaled(-1.0, mean["model"]), _advance(base, mean["gradient"], s, x, extra_args)

    method = specialised(
        "mimelite",
        inner._replace(finish=finish_fn),
        by_part("mimelite", options, "model", "gradient"),
        server=optax.GradientTransformationExtraArgs(base.init, update_fn),
        message=lambda params: {"model": params, "gradient": params},
        broadcast=lambda s, shared, clients: {"s": s},
    )
    return declared(method, further_examples=same)


@declare.method("Mime", paper="Karimireddy et al. 2020, arXiv:2008.03606")
def mime(work: ClientWork, **options) -> Algorithm:
    """Mime: MimeLite with variance-reduced gradients, `grad f_i(y) - grad f_i(x) + c`, all on one batch.

    The cohort is visited twice a round, first for c. Arguments are those of `mimelite`, but
    `aggregator`, `summed_as` and `normalise_by` are errors.
    """
    whole = whole_of("mime", work)
    client_map = options["client_map"] = options.get("client_map") or by_default()

    def gradient_fn(gradient, shared, client, y, batch):
        at_y = gradient(shared, client, y, batch)
        at_x = gradient(shared, client, shared.params, batch)

        def correct(g, g_x, c):
            return (g - g_x + at_y.examples * c).astype(g.dtype)

        corrected = jax.tree.map(correct, at_y.gradient, at_x.gradient, shared.extra["c"])
        return at_y._replace(gradient=tree.with_running(corrected, at_y.gradient))

    inner, base = _with_statistics("mime", remade("mime", work, gradient=gradient_fn))

    def at_global_model(shared, client):
        sums = whole(shared, client, shared.params)
        return mean_of(sums), sums.loss  # a client whose loss is not finite does not count

    def broadcast(s, shared: Shared, clients: Cohort) -> dict:
        (total, _), weight = weighted_sum(client_map, at_global_model, shared, clients)
        c = optax.tree.cast_like(scaled(tree.ratio(1.0, weight), total), shared.params)
        return {"s": s, "c": tree.without_running(c)}

    def update_fn(mean, s, x=None, *, extra, **extra_args):
        return scaled(-1.0, mean), _advance(base, extra["c"], s, x, extra_args)

    whole_round = specialised(
        "mime",
        inner,
        options,
        aggregator=None,
        summed_as=None,  # neither would apply to c, which is summed in `broadcast`
        normalise_by=None,
        server=optax.GradientTransformationExtraArgs(base.init, update_fn),
        message=same,  # so the server's state, which clients are sent, has the dtypes of the model
        broadcast=broadcast,
    )

    gradients = Message("their whole gradients", up=lambda now: from_clients(now.before.params, now.cohort))
    return declared(whole_round, gradients, gradients=2, further_examples=same)


class _Keys(NamedTuple):
    """All that a client changes of the optimizer's state: the keys of links that draw, such as `optax.add_noise`."""

    keys: tuple[jax.Array, ...]


def _with_statistics(where: str, work: ClientWork) -> tuple[ClientWork, optax.GradientTransformationExtraArgs]:
    """The work with its optimizer's state taken from `shared.extra["s"]`, and that optimizer."""
    base = optimizer_of(where, work)

    def update_fn(updates, state, params=None, *, extra, **extra_args):
        own = iter(state.keys)
        s = jax.tree.map(lambda x: next(own) if _keys.is_key(x) else x, extra["s"])
        updates, s = base.update(updates, s, params, extra=extra, **extra_args)
        return updates, _Keys(tuple(filter(_keys.is_key, jax.tree.leaves(s))))

    def init_fn(params):
        if _optimizer.state_has(base, params, optax.MultiStepsState):
            raise ValueError(
                f"{where}(work): clients do not update the optimizer's state in this method, so optax.MultiSteps would "
                "never take a step. Remove optax.MultiSteps, and use a larger batch size."
            )
        return _Keys(tuple(filter(_keys.is_key, jax.tree.leaves(base.init(params)))))

    frozen = optax.GradientTransformationExtraArgs(init_fn, update_fn)
    return remade(where, work, optimizer=lambda _: frozen), base


def _advance(base: optax.GradientTransformationExtraArgs, c, s, x, extra_args: dict):
    """V: the statistics after one more gradient, as a client's optimizer is called."""
    given = {"anchor": x, "epoch": jnp.int32(0), "extra": (), "memory": ()}
    return base.update(c, s, x, **extra_args | given)[1]
