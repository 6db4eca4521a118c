"""A change of a private work by `remake` is clipped with each example, stays outside the noise, or warns."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases

from jfed import algorithms, core, local, privacy
from jfed.clients import vectorised
from jfed.local import links

CLIP, X = 0.5, np.array([0.25, 2.0, -30.0], np.float32)
WORK = local.sgd(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(1.0), batch_size=3)
PRIVATE = privacy.private_examples(WORK, clip=CLIP, noise=0.0, batch_size=3)


def remade(*changes, work=PRIVATE):
    for change in changes:
        work = work.remake(lambda gradient, optimizer, change=change: (functools.partial(change, gradient), optimizer))
    return work


def step(work):
    """The gradient of one step from 0."""
    method = algorithms.fedavg(work, client_map=vectorised())
    population = core.Population(jnp.asarray(X), jnp.array([0]), jnp.array([3]))
    cohort = core.make_cohort(population, jnp.arange(1), steps=work.steps)
    return -method.round(method.init(jnp.array(0.0)), cohort, jax.random.key(0))[0].params


def clipped(gradients):
    return np.clip(gradients, -CLIP, CLIP).mean()


def plus(term):
    def change(gradient, shared, client, params, batch):
        sums = gradient(shared, client, params, batch)
        return sums._replace(gradient=sums.gradient + term(sums, shared, batch))

    return change


def on_rows(function):
    def change(gradient, shared, client, params, batch):
        return gradient(shared, client, params, lambda k: batch(k)._replace(examples=function(batch(k).examples)))

    return change


def at_the_mean(gradient, shared, client, params, batch):
    return gradient(shared, client, params + batch(0).examples.mean() / 2, batch)


def with_curvature(gradient, shared, client, params, batch):
    sums, derivative = jax.jvp(lambda w: gradient(shared, client, w, batch), (params,), (jnp.ones(()),))
    return sums._replace(gradient=sums.gradient + derivative.gradient)


def in_a_branch(gradient, shared, client, params, batch):
    def run():
        return gradient(shared, client, params, batch)

    return jax.lax.cond(shared.round == 0, run, run)


penalty = plus(lambda sums, shared, batch: batch(0).examples.sum() / 2)
constant = plus(lambda sums, shared, batch: 7 * sums.examples)
EXPECTED = {
    "a penalty": ([penalty], clipped(-X / 2)),
    "the loss": ([plus(lambda sums, shared, batch: sums.loss)], clipped(X**2 / 2 - X)),
    "other params": ([at_the_mean], clipped(-X / 2)),
    "a derivative": ([with_curvature], clipped(1 - X)),
    "mixing": ([on_rows(lambda x: (x + x.mean()) / 2)], clipped(-X)),
    "a constant": ([constant], clipped(-X) + 7),
    "each row by itself, then a constant": (
        [lambda gradient, *args: constant(functools.partial(on_rows(jnp.negative), gradient), *args)],
        clipped(X) + 7,
    ),
    "a constant in a branch": ([constant, in_a_branch], clipped(-X) + 7),
    "a penalty, then a constant": ([penalty, constant], clipped(-X / 2) + 7),
    "a constant, then a penalty": ([constant, penalty], clipped(7 - X / 2)),
}

QUICK = "a penalty", "the loss", "mixing", "each row by itself, then a constant"


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("name", cases(*QUICK, further=[name for name in EXPECTED if name not in QUICK]))
def test_a_change_is_clipped_exactly_if_examples_would_bypass_the_noise(name):
    changes, expected = EXPECTED[name]
    np.testing.assert_allclose(step(remade(*changes)), expected, rtol=1e-6)


def twice(gradient, shared, client, params, batch):
    first = gradient(shared, client, params, batch)
    return gradient(shared, client, params + 3 * jnp.sign(first.gradient), batch)


def in_a_loop(gradient, shared, client, params, batch):
    return jax.tree.map(jnp.mean, jax.lax.map(lambda w: gradient(shared, client, w, batch), jnp.stack([params] * 2)))


def side_by_side(gradient, shared, client, params, batch):
    return jax.tree.map(jnp.mean, jax.vmap(lambda w: gradient(shared, client, w, batch))(jnp.stack([params] * 2)))


@pytest.mark.parametrize(
    ("change", "why"),
    cases(
        (twice, "several gradients"),
        (plus(lambda sums, shared, batch: shared.examples[0]), "outside the step's batch"),
        further=[
            (in_a_loop, "several gradients"),
            (side_by_side, "several gradients"),
            (plus(lambda sums, shared, batch: batch(1).examples.sum() / 2), "outside the step's batch"),
        ],
    ),
)
def test_what_clipping_cannot_cover_is_refused(change, why):
    with pytest.raises(ValueError, match=f"{why}.*which DP-SGD does not protect"):
        step(remade(change))


def test_a_later_term_of_the_optimizer_does_not_get_the_loss():
    by_loss = links.add(lambda params, **given: given["value"])
    with pytest.raises(ValueError, match="its optimizer reads the loss"):
        step(PRIVATE.remake(lambda gradient, optimizer: (gradient, optax.chain(by_loss, optimizer))))


def test_a_loss_that_mixes_examples_is_refused_under_a_penalty_too():
    work = local.sgd(lambda w, x, key, real: (w - x * x.mean()) ** 2, optax.sgd(1.0), batch_size=3)
    with pytest.raises(ValueError, match="examples of a batch influence each other"):
        step(remade(penalty, work=privacy.private_examples(work, clip=CLIP, noise=0.0, batch_size=3)))
