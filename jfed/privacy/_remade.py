"""Keeps DP-SGD private when `ClientWork.remake` changes its gradient.

Clipping and noise cover what reaches the result through the batch of the private gradient. To find other paths, the
change is traced around a stand-in for that gradient. If there is one, the change moves inside the clipping:

    change(private(gradient))   becomes   private(change(gradient))
"""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.ad_checkpoint import checkpoint_name

from jfed._base import _marks
from jfed._programs import _dependence
from jfed._programs._probe import influence_each_other
from jfed._training import _keys
from jfed.core import Cohort, Shared, Tree
from jfed.local.gradients import Batch, Gradient, Sums
from jfed.local.poisson import rows_for

Change = Callable[[Gradient], Gradient]
Batches = Callable[[int], Batch]

_NOISY, _EXACT, _KEY = "jfed_with_noise", "jfed_without_noise", "jfed_key"  # labels in the program of the stand-in


class Private(NamedTuple):
    """How a private gradient was made."""

    plain: Gradient  # with all changes so far, but without clipping and noise
    add_noise: Change  # clips the gradient of each example, and adds noise to their sum
    batch_size: int
    noise: float | Callable[[jax.Array], jax.Array]  # the multiplier, or a function of a client's size


class _Use(NamedTuple):
    """How a change uses examples in one step."""

    several_gradients: bool = False
    bypasses_noise: bool = False  # it reads the batch or its loss, mixes examples, or replaces the key
    other_examples: bool = False  # it reads more than one batch, which clipping by example cannot bound


def noted(gradient: Gradient, private: Private) -> Gradient:
    """Notes how a private gradient was made, and returns it."""
    return _marks.add(gradient, private=private)


def is_private(gradient: Gradient) -> bool:
    """Whether a gradient was `noted`."""
    return _marks.of(gradient).private is not None


def is_for_single_examples(gradient: Gradient) -> bool:
    """Whether a gradient holds a change that moved inside the clipping, where it has no other examples to mix."""
    return _marks.of(gradient).for_single_examples


def is_whole_batch(batch: Batch, batch_size: int) -> bool:
    """Whether a batch has the rows of a work with this batch size."""
    return len(batch.real) in (batch_size, rows_for(batch_size))


def kept_private(gradient: Gradient, changed: Gradient, change: Change) -> Gradient:
    """Returns `changed`, or a gradient that clips the change too if its use of examples bypasses the noise.

    Args:
      gradient: a private gradient.
      changed: what `change` made of it.
      change: makes one gradient of another.

    Returns:
      A private gradient, which decides between the two when it is traced.
    """
    private: Private = _marks.of(gradient).private
    marked = _marks.behind_partial(changed)  # `remade` makes a partial of it
    is_handled = _marks.of(marked).under_dp == "handles noise"

    def plain(shared: Shared, client: Cohort, params: Tree, batch: Batches) -> Sums:
        return change(private.plain)(shared, client, params, batch)

    def gradient_fn(shared: Shared, client: Cohort, params: Tree, batch: Batches) -> Sums:
        use = _Use() if is_handled else _use(change, shared, client, params, batch)
        if _marks.of(marked).under_dp == "inside clipping" and is_whole_batch(batch(0), private.batch_size):
            use = use._replace(bypasses_noise=True)
        if use.several_gradients:
            raise _refusal("takes several gradients in a step", "compute only one gradient in each step")
        if use.bypasses_noise and not is_whole_batch(batch(0), private.batch_size):
            raise _refusal("reads examples and changes the size of the batch", "keep the batch size unchanged")
        if use.bypasses_noise:
            jax.eval_shape(lambda: changed(shared, client, params, batch))  # raises for a loss that mixes examples
            if use.other_examples:
                raise _refusal("reads examples outside the step's batch", "read examples only from batch(0)")
            return private.add_noise(plain)(shared, client, params, batch)
        return changed(shared, client, params, batch)

    _marks.add(plain, for_single_examples=True)
    _marks.add(gradient_fn, computes_as=changed)
    return noted(gradient_fn, private._replace(plain=plain))


def _refusal(what: str, cure: str) -> ValueError:
    return ValueError(
        f"work.remake(change): the change {what}, which DP-SGD does not protect. Train without DP-SGD, or {cure}."
    )


def _use(change: Change, shared: Shared, client: Cohort, params: Tree, batch: Batches) -> _Use:
    """Traces a change around the stand-in, and follows the examples through its program."""
    own, batches_read = batch(0), set()

    def result(rows: tuple, all_examples: Tree, key: jax.Array) -> tuple:
        def read(ahead: int) -> Batch:
            batches_read.add(ahead)
            return Batch._make([*rows, key])

        given = shared and shared._replace(examples=all_examples)
        sums = change(_stand_in)(given, client, params, read)
        return sums.gradient, sums.examples  # the loss is only reported

    rows, all_examples = (own.examples, own.real), shared and shared.examples
    try:
        traced = jax.make_jaxpr(result)(rows, all_examples, own.key)
    except Exception:  # clipping is safe for any change, and shows the error if it is the change's own
        return _Use(bypasses_noise=True)
    program = traced.jaxpr
    if _dependence.times_computed(program, _NOISY) > 1:
        return _Use(several_gradients=True)
    is_row = [place < len(jax.tree.leaves(rows)) for place in range(len(program.invars))]
    is_key = [place == len(is_row) - 1 for place in range(len(is_row))]
    is_other = [not (row or key) for row, key in zip(is_row, is_key, strict=True)]
    if len(batches_read) > 1 or any(_dependence.dependent(program, is_other, {})):
        return _Use(bypasses_noise=True, other_examples=True)
    if not all(_dependence.of_labelled(traced, is_key, _KEY)):  # the noise must draw from the key of its own step
        return _Use(bypasses_noise=True)
    reads_batch = any(_dependence.dependent(program, is_row, {_NOISY: False, _EXACT: True}))
    return _Use(bypasses_noise=reads_batch or _mixes(change, shared, client, params, own))


def _stand_in(shared: Shared, client: Cohort, params: Tree, batch: Batches) -> Sums:
    """Has the shapes of a private gradient, and depends on its arguments as that does; it is traced, and never run."""
    examples, real, key = batch(0)
    uncovered = _number_of(shared and shared._replace(examples=()), client, params)
    uncovered += checkpoint_name(_number_of(key), _KEY)
    noisy = _exact_derivative(checkpoint_name(uncovered + _number_of(examples, real), _NOISY) + uncovered)
    gradient = jax.tree.map(lambda x: jnp.broadcast_to(noisy, jnp.shape(x)).astype(jnp.result_type(x)), params)
    return Sums(gradient, checkpoint_name(noisy, _EXACT), jnp.asarray(len(real), float))


def _number_of(*trees: Tree) -> jax.Array:
    """A number [] that depends on all traced leaves."""
    leaves = [x for x in jax.tree.leaves(trees) if isinstance(x, jax.core.Tracer)]
    arrays = [jax.random.key_data(x) if _keys.is_key(x) else x for x in leaves]
    return sum((jnp.sum(x.astype(float)) for x in arrays), jnp.zeros(()))


@jax.custom_jvp
def _exact_derivative(x: jax.Array) -> jax.Array:
    """The identity, whose derivative is labelled: that of a private gradient has no noise."""
    return x


_exact_derivative.defjvps(lambda tangent, result, x: tangent * checkpoint_name(result, _EXACT))


def _mixes(change: Change, shared: Shared, client: Cohort, params: Tree, own: Batch) -> bool:
    """Whether a row that a change hands to the private gradient depends on other examples than one."""
    is_unchanged = []

    def handed_on(unused: Tree, rows: tuple, key: jax.Array) -> tuple:
        handed = []

        def recording(shared: Shared, client: Cohort, params: Tree, batch: Batches) -> Sums:
            handed.append(batch)
            return _stand_in(shared, client, params, batch)

        change(recording)(shared, client, params, lambda ahead: Batch._make([*rows, key]))
        found = [batch(0)[:2] for batch in handed]
        is_unchanged.append(set(map(id, jax.tree.leaves(found))) <= set(map(id, jax.tree.leaves(rows))))
        return tuple(found)

    rows = own.examples, own.real
    try:
        jax.eval_shape(handed_on, (), rows, own.key)
    except Exception:  # the rows were made inside a branch or a loop, and cannot be probed
        return True
    return not is_unchanged[0] and influence_each_other(handed_on, (), rows, own.key)
