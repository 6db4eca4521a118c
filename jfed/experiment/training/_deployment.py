"""What a recorded run does if its clients are nodes, whose states and budgets are in none of its checkpoints.

It saves each row before the next round begins, with the sizes of the nodes and the last answer of each that has
counted. Nodes keep the state that belongs to the newest checkpoint, so all can go back to it.

Notation: N clients.
"""

import contextlib
import os
import zlib
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import checkpoint, messages, report
from jfed._storage._checkpoints import steps
from jfed._training import _declaration
from jfed.core import Algorithm, Population
from jfed.data import Source
from jfed.run.rounds import Moment

_NODES, _LEDGER = "['nodes']['used']", "['ledger'].up"  # paths in a checkpoint


class Deployment:
    """The nodes of a recorded run; it does nothing for a simulation.

    Attributes:
      has_nodes: whether the clients are nodes.
      counts_unanswered: whether the traffic of a round has uploads that did not arrive; that of a round in Python has
        none.
    """

    def __init__(self, run: report.Run, algorithm: Algorithm):
        nodes = _declaration.of(algorithm).nodes
        self._session: Any = nodes and nodes.session
        self._folder, self.has_nodes = run.folder, self._session is not None
        self.counts_unanswered = not _declaration.of(algorithm).in_python
        self._stored = _stored_shapes(run)
        self._size = np.zeros(0, np.int64)
        self._members: set[int] | None = None  # the clients of a population that only has the sizes of nodes

    def with_all_clients(self, population: Any) -> Any:
        """The population with a place for each client of the checkpoint, whose node may be down now."""
        if not (self._is_of_sizes(population) and _LEDGER in self._stored):
            return population
        missing = max(self._stored[_LEDGER][0] - len(population.size), 0)
        start, size = (jnp.pad(x, (0, missing)) for x in (population.start, population.size))
        return population._replace(start=start, size=size)

    def like(self, population: Population | Source) -> dict[str, Any]:
        """The shapes of what the newest checkpoint holds of nodes."""
        none = np.zeros(population.size.shape, np.int64)
        return {"nodes": {"run": np.zeros((), np.int64), "size": none, "used": none}} if _NODES in self._stored else {}

    def resumed(self, population: Any, saved: dict[str, np.ndarray] | None) -> Any:
        """Lets nodes go on from what the checkpoint holds of them, and returns the population of the whole run."""
        if not self.has_nodes:
            return population
        self._size = np.asarray(population.size, np.int64)
        origin = zlib.crc32(os.fsencode(self._folder.absolute()))
        if saved is None:
            self._session.resume(0, None, origin)
        else:
            self._session.resume(int(saved["run"]), saved["used"], origin)
        if not self._is_of_sizes(population):
            return population
        before = self._size if saved is None else saved["size"]
        if changed := np.flatnonzero((self._size > 0) & (before > 0) & (self._size != before)).tolist():
            client = changed[0]
            raise ValueError(
                f"record: {self._session.asker.listed([client])} has {self._size[client]} rows, and had "
                f"{before[client]} earlier in this run. Restore the node's original data, or begin a new run."
            )
        self._size = before
        self._members = {*np.flatnonzero(self._size).tolist()}
        return population._replace(size=jnp.asarray(self._size, population.size.dtype))

    def to_save(self) -> dict[str, Any]:
        """What a checkpoint of the rounds so far holds of nodes."""
        if not self.has_nodes:
            return {}
        used = np.array([self._session.used(client) for client in range(len(self._size))], np.int64)
        return {"nodes": {"run": np.array(self._session.run, np.int64), "size": self._size, "used": used}}

    def is_saved(self) -> None:
        """Notes that a checkpoint of the rounds so far is on disk."""
        self._session.is_saved()

    def moments(
        self, runs: Callable[..., Iterator[Moment]], *given: Any, every: int, **options: Any
    ) -> Iterator[Moment]:
        """The moments of `runs`, and before an error one of the rounds since the last, which nodes have paid for."""
        waiting: list[Moment] = []
        has_trained = options["start"] > 0
        try:
            for moment in runs(*given, every=1, **options):
                has_trained |= bool(np.any(moment.metrics.get("answered", True)))
                waiting = [one._replace(state=None) for one in waiting] + [moment]
                if moment.round == options["rounds"] and not has_trained:
                    waiting.clear()
                    raise ValueError(
                        f"record({self._folder}): no round could train, since too few nodes were sampled or answered. "
                        "Sample more nodes in each round, or lower the number of updates that secure aggregation "
                        "requires."
                    )
                if moment.round == options["rounds"]:
                    self._check_all_counted(options["rounds"] - options["start"])
                if moment.round % every == 0 or moment.round == options["rounds"]:
                    self._warn_of_strangers()
                    yield _joined(waiting)
                    waiting = []
        except Exception:
            if waiting:
                yield _joined(waiting)
            raise

    def _check_all_counted(self, rounds: int) -> None:
        """Refuses a result without a node that each of so many rounds has asked, and that has never counted."""
        asker = self._session.asker
        if lost := [i for i, times in asker.passed_over.items() if times >= rounds > 1 and self._session.used(i) <= 0]:
            raise ValueError(
                f"record({self._folder}): {asker.listed(lost)} answered in no round, so the model has not seen those "
                "data. Begin a new run with all nodes running, or with a population that lacks the missing ones."
            )

    def _warn_of_strangers(self) -> None:
        """Warns once of each node that has joined too late for `deploy.population`, and so is never asked."""
        asker = self._session.asker
        if self._members is not None and (strangers := asker.known() - self._members):
            self._members |= strangers
            what = (
                f"record: the run began without {asker.listed(strangers)}, and nodes that join later are never asked "
                "to train"
            )
            messages.warn(
                messages.DoubtfulTraining, what, "To include all nodes, begin a new run after they have all joined"
            )

    def _is_of_sizes(self, population: Population | Source) -> bool:
        """Whether this is a population of `deploy.population`, which knows only the nodes that are connected."""
        if not self.has_nodes or isinstance(population, Source):
            return False
        return not any(map(len, jax.tree.leaves(population.examples)))


def _joined(moments: list[Moment]) -> Moment:
    metrics = jax.tree.map(lambda *each: np.concatenate(each), *(moment.metrics for moment in moments))
    return moments[-1]._replace(metrics=metrics)


def _stored_shapes(run: report.Run) -> dict[str, list[int]]:
    """The shape of each leaf of the newest checkpoint; `checkpoint.restore` says so if that is damaged."""
    step = checkpoint.latest(run.checkpoints)
    with contextlib.suppress(steps.Damaged):
        leaves = [] if step is None else steps.manifest(run.checkpoints, step)["leaves"]
        return {entry["path"]: entry["shape"] for entry in leaves}
    return {}
