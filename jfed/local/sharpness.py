"""Sharpness-aware minimisation (SAM) as local training (Foret et al. 2021, arXiv:2010.01412)."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._base import _marks, _origins, _validate
from jfed._host._xla_cpu import sum_of_squares
from jfed._training._influence import check_examples
from jfed.core import ClientWork, Cohort, Shared, Tree
from jfed.local.gradients import Batch, Gradient, Sums, divisor

_EPSILON = 1e-7


@_origins.recorded
def sam(work: ClientWork, rho: float) -> ClientWork:
    """The same local training, which descends the gradient at `w + rho g / |g|` in place of g, the gradient at w.

    Both gradients are those of one batch with one key, and include the loss of a method. The norm is taken over all
    arrays together. Running statistics and the reported loss come from the pass at w. With `local.full_batch` each
    chunk has a perturbation of its own. `rho` is the radius; 0 changes nothing.

    >>> import optax
    >>> from jfed import local
    >>> work = sam(local.sgd(lambda w, x, key: (w - x) ** 2, optax.sgd(0.1), batch_size=10), rho=0.1)
    """
    _validate.parts("sam", work=work)
    _validate.at_least_zero("sam", "rho", rho, "0.01 to 0.1 are usual")
    check_examples("sam", work, "each SAM step computes two gradients on the same batch")
    if work.remake is None:
        raise ValueError(
            "sam(work): this work has no local optimizer steps for SAM to change. Build the work with local.sgd or "
            "local.full_batch."
        )

    def perturbed(gradient: Gradient) -> Gradient:
        def gradient_fn(shared: Shared, client: Cohort, params: Tree, batch: Callable[[int], Batch]) -> Sums:
            sums = gradient(shared, client, params, batch)
            ascent = tree.without_running(sums.gradient)  # a sum over examples, which has the direction of their mean
            norm = jnp.sqrt(sum(map(sum_of_squares, jax.tree.leaves(tree.wide(ascent)))))
            factor = rho / (norm + _EPSILON * divisor(sums))
            worst = jax.tree.map(lambda w, g: (w + factor * g).astype(w.dtype), params, ascent)
            at_worst = gradient(shared, client, worst, batch)
            return sums._replace(gradient=tree.with_running(at_worst.gradient, sums.gradient))

        return gradient_fn

    return _with_two_gradients(work.remake(lambda gradient, optimizer: (perturbed(gradient), optimizer)))


def _with_two_gradients(work: Any) -> ClientWork:
    """The same work, whose steps tell simulated clocks that they cost twice as much, however often it is remade."""
    once = _marks.of(work.steps).local_steps
    twice = once._replace(gradients=2 * once.gradients, shuffles=False)
    return work._replace(
        steps=_marks.add(lambda size: work.steps(size), local_steps=twice),
        remake=lambda change: _with_two_gradients(work.remake(change)),
    )
