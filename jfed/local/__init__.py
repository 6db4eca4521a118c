"""Local training: the work of one client between receiving the model and sending its update.

Each factory returns a `ClientWork` whose `finish` keeps the client's pseudo-gradient
`params - new_params` and adds `{"loss", "examples"}`: the sum of the per-example losses in
training, and their number.

    training      epochs of mini-batches, full batches, a gradient alone
    alone         training outside a cohort, for servers that have data
    poisson       Poisson batches, for DP-SGD
    sharpness     sharpness-aware minimisation (SAM)
    gradients     sums over the examples of a batch, and the changes methods make to them
    links         optax transforms for the client optimizer
    regularisers  gradient clipping and weight decay, as `run.compare` applies them
    unlabelled    losses that need no labels

A loss is `loss(params, batch, key)` and returns one value an example, [B]. The gradient is that of their mean.

**Means over tokens.** A loss may return a pair `(total [B], count [B])` instead, as metrics do. The gradient is then
that of `sum(total) / sum(count)` over all examples of a step. Clients still weigh by their examples in the average. The
count is never differentiated. One that has a gradient is refused, since it may be meant as a term to log.

>>> import jax, jax.numpy as jnp, optax
>>> def by_token(w, batch, key):  # x [B, T, D], y [B, T], -1 where there is no token
...     there = batch["y"] >= 0
...     return jnp.sum(there * (batch["x"] @ w - batch["y"]) ** 2, 1), jnp.sum(there, 1)

**Terms to log.** A loss may return `(values, {name: term})`, with one number or [B] for each term. A federated round
has their means under its metric `"terms"`, and a recorded run as the columns `train_NAME`. DP-SGD logs none.

>>> def penalised(w, batch, key):
...     penalty = jnp.sum(w**2)
...     return (batch["x"] @ w - batch["y"]) ** 2 + 0.01 * penalty, {"penalty": penalty}

**Examples that influence each other**, as in normalisation by the batch or a contrastive loss. A client's last batch
may be short, and is filled by repeating one of its rows. A loss that takes an argument `real`, [B] bool, sees which
rows are the client's (at least one), and must leave the others out of whatever examples share; the values of the others
do not count. A loss that needs `real` and does not take it is refused unless no batch is short; that is checked for
models of up to 10^8 parameters. Only rows of one batch, or of one chunk of `full_batch`, influence each other.

>>> def normalised(w, batch, key, real):
...     mean = jnp.mean(batch["x"], 0, where=real[:, None])
...     return ((batch["x"] - mean) @ w - batch["y"]) ** 2

>>> def contrastive(w, batch, key, real):  # two views of each example against all others
...     one, other = batch["one"] @ w, batch["other"] @ w
...     alike = jnp.where(real[None], one @ other.T, -jnp.inf)
...     return jax.nn.logsumexp(alike, 1) - jnp.sum(one * other, 1)

>>> work = sgd(normalised, optax.sgd(0.1), batch_size=8)
"""

from jfed.local import unlabelled
from jfed.local.alone import train
from jfed.local.gradients import Batch, Gradient, Loss, Sums, client_rows
from jfed.local.links import add, proximal, scale_by_round
from jfed.local.poisson import poisson_batches
from jfed.local.sharpness import sam
from jfed.local.training import Carry, full_batch, gradient, sgd, stochastic_gradient

__all__ = [
    "Batch",
    "Carry",
    "Gradient",
    "Loss",
    "Sums",
    "add",
    "client_rows",
    "full_batch",
    "gradient",
    "poisson_batches",
    "proximal",
    "sam",
    "scale_by_round",
    "sgd",
    "stochastic_gradient",
    "train",
    "unlabelled",
]
