"""FedMatch: every client has a few labels, and many examples without (Jeong et al. 2021, arXiv:2006.12097).

The model is the sum of two trees. Sigma learns from labels. Psi learns from augmented examples that the model is sure
of; the client and a few helpers vote on their labels. Helpers are the clients of the round whose models predict most
alike. Weights of the losses are those of the authors' code for labels at clients.

Differences from the authors' code:

  * Helpers are chosen among the clients of the round, not among all that ever took part. The state holds the helpers of
    each client, so its size is that of N (1 + H) models.
  * The model starts as given, with sigma at 0.8 and psi at 0.2 of it; in the code sigma is all of it and psi is added.
  * Sigma and psi are sent whole, twice the bytes of FedAvg; the code sends only the numbers that changed noticeably.
  * Both gradients of a step are taken at the same weights; the code steps sigma before it takes the gradient of psi.
  * Helpers predict with the client's current sigma; the code freezes their sigma at the start of the round.
  * Models are alike if their logits on the probes are close; the code compares probabilities.
  * A client's own class wins a tied vote; in the code the lowest class does.

Notation: C clients in a cohort, H helpers, K classes, M probes.
"""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from optax.tree import add, scale

from jfed import declare, tree
from jfed._base import _validate
from jfed._cpu import _cores
from jfed._reverse import constant_for_optimizers
from jfed._training import _labels
from jfed._training._declaration import wrapped
from jfed._training._influence import handles_noise
from jfed._training._traffic import UPDATE, Message, Round
from jfed.algorithms._declaring import declared
from jfed.algorithms._round.client import ReadByServer
from jfed.algorithms._work import equally_weighted, remade, scaled, specialised
from jfed.core import Algorithm, ClientWork, Cohort, Shared, Tree
from jfed.local.gradients import Batch, Gradient, Sums, mean_of


@declare.method(
    "FedMatch",
    paper="Jeong et al. 2021, arXiv:2006.12097",
    at_chance="Its losses have weights of up to 10, so give it a tenth of the usual learning rate.",
)
def fedmatch(
    work: ClientWork,
    *,
    logits: Callable[[Tree, jax.Array], jax.Array],
    augment: Callable[[jax.Array, jax.Array], jax.Array],
    probes: jax.Array,
    num_clients: int,
    helpers: int = 2,
    every: int = 10,
    confidence: float = 0.75,
    labelled: float = 10.0,
    agreement: float = 0.01,
    consistency: float = 0.01,
    apart: float = 10.0,
    sparse: float = 1e-4,
    **options: Any,
) -> Algorithm:
    """FedMatch, for labels at every client.

    Clients weigh alike, whatever their sizes.

    Args:
      work: `local.sgd(...)` with a loss over `{"x", "y"}`; an example without a label has `y` -100. Losses weigh
        up to 10, so learning rates are a tenth of the usual ones.
      logits: `(params, x [B, ...]) -> [B, K]`, such as `model.apply`.
      augment: `(key, x) -> x`, such as one of `jfed.data.augment`.
      probes: [M, ...] random inputs; clients are alike if their models predict the same on them.
      num_clients: clients in the population, N.
      helpers: H.
      every: rounds from one with helpers to the next.
      confidence: the least probability of an example's class for it to count.
      labelled: weight of the loss on labels.
      agreement: of that on augmented examples, with the class that client and helpers vote for.
      consistency: of the divergence from the helpers' predictions.
      apart: of the squared distance between sigma and psi.
      sparse: of the absolute values of psi.
      **options: those of `fedavg`, and `server`, except `uplink` and `summed_as`: helpers see each other's psi.

    Returns:
      The method.
    """
    _validate.at_least_one("fedmatch", "helpers", helpers, "the paper uses 2")
    _validate.at_least_one("fedmatch", "every", every, "the paper uses 10")
    _validate.within("fedmatch", "confidence", confidence, 0.0, 1.0, "the paper uses 0.75")
    weights = {"labelled": labelled, "agreement": agreement, "consistency": consistency, "apart": apart}
    for name, value in (weights | {"sparse": sparse}).items():
        _validate.at_least_zero("fedmatch", name, value, "0 turns off that term of the loss")
    probes = jnp.asarray(probes)

    def without_labels(
        psi: Tree, sigma: Tree, others: Tree, valid: jax.Array, x: jax.Array, key: jax.Array, known: jax.Array
    ) -> jax.Array:
        """The loss of psi over the examples of a batch that are real and have no label, `known` False."""
        log_p = jax.nn.log_softmax(logits(add(sigma, psi), x))
        if log_p.ndim != 2:
            raise ValueError(
                f"fedmatch(logits of shape {log_p.shape}): the logits must have the shape [batch, classes]. Use a "
                "classifier that predicts one label for each example."
            )
        sure = ~known & (jnp.max(log_p, 1) >= jnp.log(confidence))
        of_helpers = jax.vmap(lambda own: jax.nn.log_softmax(logits(add(sigma, own), x)))(others)  # [H, B, K]
        of_helpers = jax.lax.stop_gradient(of_helpers)
        votes = jax.nn.one_hot(jnp.argmax(of_helpers, -1), log_p.shape[1]) * valid[:, None, None]
        votes = jnp.sum(votes, 0) + 1.5 * jax.nn.one_hot(jnp.argmax(log_p, 1), log_p.shape[1])  # its own breaks ties
        augmented = jax.nn.log_softmax(logits(add(sigma, psi), augment(key, x)))
        agrees = -jnp.take_along_axis(augmented, jnp.argmax(votes, 1)[:, None], 1)[:, 0]
        differs = jnp.sum(jnp.exp(of_helpers) * (of_helpers - log_p[None]), -1) * valid[:, None]
        each = agreement * agrees + consistency * jnp.sum(differs, 0) / jnp.maximum(jnp.sum(valid), 1)
        total = jnp.sum(jnp.where(sure, each, 0.0)) / jnp.maximum(jnp.sum(sure), 1)
        penalties = jax.tree.map(
            lambda s, p: apart * jnp.sum(jnp.square(s - p)) + sparse * jnp.sum(jnp.abs(p)), sigma, psi
        )
        return total + sum(jax.tree.leaves(penalties))

    @handles_noise
    def gradient_fn(gradient: Gradient, shared: Shared, client: Cohort, params: Tree, batch: Callable) -> Sums:
        sigma, psi = params["sigma"], params["psi"]
        examples, real, key = batch(0)
        num_classes = jax.eval_shape(logits, add(sigma, psi), examples["x"]).shape[-1]

        def unlabelled(y: jax.Array) -> jax.Array:
            return _labels.read("fedmatch", y, num_classes)[1]

        def with_labels(ahead: int) -> Batch:
            rows, valid, drawn = batch(ahead)
            missing = unlabelled(rows["y"])
            return Batch(rows | {"y": jnp.where(missing, 0, rows["y"])}, valid & ~missing, drawn)

        both = shared._replace(params=add(shared.params["sigma"], shared.params["psi"]))
        sums = gradient(both, client, add(sigma, psi), with_labels)
        others, valid = client.state["helpers"], client.state["there"]
        known = ~real | ~unlabelled(examples["y"])
        value, own = jax.value_and_grad(without_labels)(
            psi, constant_for_optimizers(sigma), others, valid, examples["x"], jax.random.fold_in(key, 1), known
        )
        count = jnp.maximum(jnp.sum(real), 1).astype(float)
        mean = mean_of(sums)
        taught = tree.with_running(jax.tree.map(lambda g: labelled * g, mean), mean)
        own = tree.wide(tree.without_running(own))
        moves = scaled(count, {"sigma": taught, "psi": own})
        return Sums(moves, count * (labelled * tree.ratio(sums.loss, sums.examples) + value), count)

    inner = remade("fedmatch", work, gradient=gradient_fn)

    def finish_fn(shared: Shared, client: Cohort, carry: Tree) -> tuple[Tree, Tree]:
        update, added = inner.finish(shared, client, carry)
        after = jax.tree.map(jnp.subtract, shared.params, update)
        scores = logits(add(after["sigma"], after["psi"]), probes)
        now = {"psi": after["psi"], "says": scores.astype(float), "known": jnp.ones((), bool)}
        return (update, client.state | now), added

    def memory(params: Tree) -> Tree:
        scores = jax.eval_shape(logits, params["sigma"], probes)
        none = {"helpers": tree.zeros(params["psi"], (helpers,)), "there": jnp.zeros(helpers, bool)}
        return none | {"psi": params["psi"], "says": jnp.zeros(scores.shape), "known": jnp.zeros((), bool)}

    def with_helpers(memory: Tree, cohort: Cohort, turn: jax.Array) -> Tree:
        """The memory in which the clients of the round find their helpers."""
        held = tree.take(memory, cohort.ids)
        known, scores = held["known"] & (cohort.steps > 0), held["says"].reshape(cohort.ids.shape[0], -1)
        far = jnp.sum(jnp.square(scores[:, None] - scores[None]), -1)
        usable = known[None] & known[:, None] & (cohort.ids[:, None] != cohort.ids[None])
        far = jnp.where(usable, far, jnp.inf)
        first = jnp.arange(helpers)
        nearest = jnp.argsort(far, 1)[:, first % far.shape[1]]
        valid = jnp.isfinite(jnp.take_along_axis(far, nearest, 1)) & (first < far.shape[1])[None] & turn
        found = held | {"helpers": tree.take(held["psi"], nearest), "there": valid}
        row = jnp.where(cohort.steps > 0, cohort.ids, jnp.iinfo(jnp.int32).max)  # nothing is written past the last
        return tree.put(memory, row, found)

    method = equally_weighted(
        specialised(
            "fedmatch",
            inner._replace(finish=finish_fn),
            options,
            num_clients=num_clients,
            memory=ReadByServer(memory),
            uplink=None,
            summed_as=None,
        ),
        once=False,
    )

    def bytes_of_helpers(now: Round) -> jax.Array:
        count = jnp.sum(tree.take(now.before.memory["there"], now.cohort.ids), 1)
        psi = tree.count_bytes(tree.nbytes(now.before.params["psi"]), now.cohort.steps > 0)
        return (count * psi).astype(psi.dtype)

    method = declared(
        method,
        UPDATE._replace(further_gradients="examples without a label have a loss of their own"),
        Message("the models of helpers", down=bytes_of_helpers),
        gradients=2,
    )

    def init_fn(params: Tree) -> Tree:
        return method.init({"sigma": scale(0.8, params), "psi": scale(0.2, params)})

    def round_fn(state: Tree, cohort: Cohort, key: jax.Array) -> tuple[Tree, dict]:
        memory = with_helpers(state.memory, cohort, (state.round + 1) % every == 0)
        return method.round(state._replace(memory=memory), cohort, key)

    return wrapped(
        method,
        init=init_fn,
        round=_cores.jit_round(round_fn),
        params=lambda state: add(state.params["sigma"], state.params["psi"]),
    )
