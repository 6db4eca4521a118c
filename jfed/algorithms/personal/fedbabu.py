"""FedBABU: only the body is trained and averaged, under a random head; clients fine-tune before they predict.

Oh et al. 2022, arXiv:2106.06042, as in the authors' code (jhoon-oh/FedBABU).
"""

from collections.abc import Callable
from typing import Any

import jax
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms.builder import Client, Forward, Server, build
from jfed.core import Algorithm, ClientWork, Tree


def _fine_tuning(work: ClientWork, epochs: int, fine_tune_epochs: int) -> ClientWork:
    _validate.whole_number("fedbabu", "fine_tune_epochs", fine_tune_epochs, "the authors use 5")
    return work._replace(steps=lambda size: work.steps(size) // epochs * fine_tune_epochs)


@declare.method(
    "FedBABU",
    paper="Oh et al. 2022, arXiv:2106.06042",
    usual={"is_head": declare.THE_HEAD, "fine_tune_epochs": 5},
    tested="adapted",
    adapt=_fine_tuning,
)
def fedbabu(work: ClientWork, *, is_head: Callable[[str], bool], **options: Any) -> Algorithm:
    """FedBABU: FedAvg of the body; the head keeps its initial values, and neither weight decay nor noise reaches it.

    The authors test each client after it has fine-tuned the whole model for 5 epochs: `run.evaluate_adapted`. A
    comparison does so for `fine_tune_epochs`, with the optimizer of local training; with a `work` of your own, it
    repeats all epochs of that work so many times. The head never changes, so it does
    not count as sent. The mean is by the cohort's weights, where the authors' is plain: `sampling.equally_weighted`.

    Args:
      work: the local training of the whole model.
      is_head: whether the parameter at a path belongs to the head, such as `model.is_head`.
      **options: those of `federated`, except `server`.

    Returns:
      The method.
    """

    def begin(got: Tree, client: Client) -> tuple[Tree, Tree]:
        head, body = tree.split(got, is_head)
        if not jax.tree.leaves(head) or not jax.tree.leaves(body):
            raise ValueError(
                f"fedbabu(is_head): it selects {'all' if jax.tree.leaves(head) else 'none'} of "
                f"{_validate.shown(list(tree.by_path(got)))}, but FedBABU needs both a head and a body. Use a model "
                "with a hidden layer, and pass is_head=model.is_head."
            )
        return body, head

    def loss(batch: Forward, head: Tree) -> jax.Array:
        return batch.at(tree.merged(batch.params, head)).loss

    def update(mean: Tree, params: Tree, state: Tree, server: Server) -> tuple[Tree, Tree]:
        head, body = tree.split(params, is_head)
        return tree.merged(optax.tree.sub(body, mean), head), state

    def nbytes(params: Tree, i: jax.Array, round: jax.Array) -> tuple[Any, Any]:
        of_body = tree.number_of_bytes(tree.nbytes(tree.split(params, is_head)[1]))
        return of_body, of_body

    return build(work, name="fedbabu", begin=begin, loss=loss, update=update, nbytes=nbytes, **options)
