"""Per-FedAvg: a meta-learned model that one local step adapts to each client.

Clients descend the meta-loss `F_i(w) = f_i(w - alpha grad f_i(w))` (Fallah et al. 2020, arXiv:2002.07948,
Algorithm 1), whose gradient is `(I - alpha H f_i(w)) grad f_i(w - alpha grad f_i(w))`. The three
functions differ in what they do about the Hessian. The model is to be evaluated after a local step:
`run.evaluate_adapted`.

Each local step takes three batches of the epoch's order, its own and the two that follow: D for the
inner gradient, D' for the outer one, D'' for the Hessian. A client of a single batch has all three
alike, and descends its meta-loss exactly. With `local.full_batch` a batch is a chunk: choose one that holds a
client whole. FL-bench takes new batches for each step, so its epoch has half or a third as many steps.

Notation of the paper: f_i loss of client i, alpha the rate of the inner step, D, D', D'', delta.
"""

from collections.abc import Callable

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._training._influence import handles_noise
from jfed._training._traffic import UPDATE
from jfed.algorithms._declaring import declared
from jfed.algorithms._differences import all_digits, half_dtypes
from jfed.algorithms._work import remade, scaled
from jfed.algorithms.federated import federated
from jfed.core import Algorithm, ClientWork, Tree
from jfed.local.gradients import mean_of


def _inner_step(work: ClientWork, alpha: float) -> ClientWork:
    """The work of the one step that the model was trained for."""
    plain = remade("perfedavg", work, optimizer=lambda _: optax.with_extra_args_support(optax.sgd(alpha)))
    return plain._replace(steps=jnp.ones_like)


@declare.method(
    "Per-FedAvg",
    paper="Fallah et al. 2020, arXiv:2002.07948",
    usual={"alpha": 0.01},
    tested="adapted",
    adapt=_inner_step,
)
def perfedavg(work: ClientWork, *, alpha: float, **options) -> Algorithm:
    """Per-FedAvg: MAML over clients, with exact Hessian-vector products.

    `alpha` is the rate of the inner step. `work` is `local.sgd(...)`; its optimizer, with the rate that the paper calls
    beta, descends the meta-loss. Options are `server` and those of `fedavg`.
    """

    def product(at: Callable, w: Tree, v: Tree) -> Tree:
        # In reverse: running statistics have no forward derivative.
        return jax.grad(lambda w: sum(jax.tree.leaves(jax.tree.map(optax.tree.vdot, at(w), v))))(w)

    return _meta("perfedavg", work, alpha, product, options)


@declare.method(
    "Per-FedAvg (FO)",
    paper="Fallah et al. 2020, arXiv:2002.07948",
    usual={"alpha": 0.01},
    tested="adapted",
    adapt=_inner_step,
)
def perfedavg_fo(work: ClientWork, *, alpha: float, **options) -> Algorithm:
    """First-order Per-FedAvg: MAML without the Hessian term.

    Arguments are those of `perfedavg`.
    """
    return _meta("perfedavg_fo", work, alpha, None, options)


@declare.method(
    "Per-FedAvg (HF)",
    paper="Fallah et al. 2020, arXiv:2002.07948",
    usual={"alpha": 0.01},
    tested="adapted",
    adapt=_inner_step,
)
def perfedavg_hf(work: ClientWork, *, alpha: float, delta: float = 1e-3, **options) -> Algorithm:
    """Hessian-free Per-FedAvg: the Hessian's product as a difference of two gradients.

    They are taken `delta` times the direction on either side of the model. Other arguments are those of `perfedavg`.
    """
    _validate.positive("perfedavg_hf", "delta", delta, "0.001 is usual")

    def product(at: Callable, w: Tree, v: Tree) -> Tree:
        if "bfloat16" in half_dtypes(at, w):
            raise ValueError(
                "perfedavg_hf(work): its loss computes in bfloat16, which is too imprecise for the finite difference "
                "of gradients that approximates the Hessian. Compute the loss in float32, or use perfedavg."
            )
        with all_digits():
            ahead = at(jax.tree.map(lambda w, v: w + delta * v, w, v))
            behind = at(jax.tree.map(lambda w, v: w - delta * v, w, v))
        return jax.tree.map(lambda a, b: (a - b) / (2 * delta), ahead, behind)

    return _meta("perfedavg_hf", work, alpha, product, options)


def _meta(where: str, work: ClientWork, alpha: float, product: Callable | None, options: dict) -> Algorithm:
    _validate.positive(where, "alpha", alpha, "0.01 is usual")

    @handles_noise
    def gradient_fn(gradient, shared, client, params, batch):
        def at(params, ahead):
            return mean_of(gradient(shared, client, params, lambda k: batch(ahead + k)))

        sums = gradient(shared, client, params, batch)  # D
        inner = jax.tree.map(lambda w, g: w - (alpha * g).astype(w.dtype), params, mean_of(sums))
        outer = at(inner, 1)  # D'
        if product is not None:
            # Running statistics have no curvature.
            curved = product(lambda params: at(params, 2), params, tree.without_running(outer))  # D''
            outer = jax.tree.map(lambda g, h: g - (alpha * h).astype(g.dtype), outer, curved)
        return sums._replace(gradient=tree.with_running(scaled(sums.examples, outer), sums.gradient))

    method = federated(remade(where, work, gradient=gradient_fn), **options)
    update = UPDATE._replace(further_gradients="a step takes gradients of several batches")
    gradients = 2 if product is None else 4  # a Hessian-vector product costs about two
    return declared(method, update, name=where, gradients=gradients)
