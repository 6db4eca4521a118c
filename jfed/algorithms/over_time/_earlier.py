"""Keeps the global model of a stage's end at the server, as a teacher or an anchor for the next stage."""

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed.algorithms.builder import Server
from jfed.availability.stages import Stages
from jfed.core import Tree


class Earlier(NamedTuple):
    """The global model with which a stage began."""

    params: Tree
    stage: jax.Array  # [] int32

    def at(self, stage: jax.Array, params: Tree) -> "Earlier":
        """The same in a round of `stage` that begins with `params`; rounds without reports may have been skipped."""
        return Earlier(tree.select(stage > self.stage, params, self.params), stage)


def first(params: Tree) -> Earlier:
    """That of stage 0."""
    return Earlier(params, jnp.zeros((), jnp.int32))


def sent_to_clients(stages: Stages) -> dict[str, Callable]:
    """The arguments of `build` for a server that averages, and sends `(params, Earlier)`."""

    def update(mean: Tree, params: Tree, earlier: Earlier, server: Server) -> tuple[Tree, Earlier]:
        return optax.tree.sub(params, mean), earlier.at(stages.at(server.round), params)

    return {"state": first, "down": lambda params, earlier, i: (params, earlier), "update": update}


def check(where: str, stages: Stages | None, *, unlearns: bool) -> None:
    """Refuses a schedule of the other kind."""
    if isinstance(stages, Stages) and bool(stages.leaving) == unlearns:
        return
    needed, fix, other = "tasks", "tasks=5", "forget"
    if unlearns:
        needed, fix, other = "clients to forget", "forget=0 (which unlearns client 0)", "tasks"
    raise ValueError(
        f"{where}(stages): this method needs a run with {needed}. In `compare`, give {fix} and no {other}=; elsewhere, "
        f"pass as `stages` an availability.Stages with {needed}."
    )
