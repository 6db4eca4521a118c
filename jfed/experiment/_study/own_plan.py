"""What a site makes of its own copy of a study: the cells, and its rows, node and folder in each run."""

import dataclasses
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import deploy
from jfed.core import Algorithm, Population, Tree
from jfed.experiment._by_name import Values
from jfed.experiment._study import agreement, states, terms
from jfed.experiment._study.agreement import Agreement
from jfed.experiment._workloads.data.record import Data
from jfed.experiment._workloads.evaluation import Evaluation
from jfed.experiment._workloads.host_metrics import Scored
from jfed.experiment.cell import Cell, Made
from jfed.experiment.comparing import compare
from jfed.experiment.folder._target import Target
from jfed.metrics.named import Metric
from jfed.metrics.predictions import Predictions

KEEPS = "kept predictions"
"""The name of the metric that `Plan.scored` adds."""


class Plan:
    """The cells that a site's own file describes under an agreement; `compare` takes it in place of the sites."""

    client_map = None

    def __init__(self, agreed: Agreement, arguments: Values):
        """Plans, and reads no data."""
        self.agreement, self.cells, self.seeds = agreed, list[Cell](), 0
        self.predictions: Predictions | None = None  # of the last evaluation, if it has metrics of the host
        own = {name: x for name, x in arguments.items() if name not in terms.OF_SERVER}
        compare(**own, listen=self, out=Target(None, only_plans=True))  # type: ignore[arg-type]

    def data(self, options: Values) -> Data:
        """The same placeholders as at the server."""
        return self.agreement.placeholders(options["test"] if isinstance(options["test"], float) else None, self)

    def planned(self, cells: Sequence[Cell], seeds: int) -> None:
        """Keeps the cells. A site with a budget takes part in one run, whatever its server has checked."""
        terms.check_runs(cells, seeds)
        self.cells, self.seeds = list(cells), seeds

    def scored(self, scored: Scored) -> Scored:
        """Adds a metric that only keeps the predictions, from which the site computes what its server pools."""

        def keep(found: Predictions) -> float:
            self.predictions = found
            return 0.0

        return (
            scored._replace(metrics={**scored.metrics, KEEPS: Metric(keep, "outputs", None, "")})
            if scored.metrics
            else scored
        )

    def evaluation(self, algorithm: Algorithm, simulated: Evaluation, scored: Scored) -> Evaluation:
        """A site evaluates as a simulation does."""
        return simulated


@dataclasses.dataclass
class Run:
    """One seed of one cell at this site."""

    cell: Cell
    title: str
    folder: Path
    examples: Tree  # the site's own; those of a test file come last
    population: Population  # of placeholders
    tests: Any  # the same, as the cell's evaluation takes them
    node: deploy.Node
    made: Made
    first: Tree  # any state of its method

    @property
    def memory(self) -> Path:
        """The file of its node's memory."""
        return self.folder / "memory"

    def state(self, places: Sequence[int], arrays: Sequence[np.ndarray]) -> Tree:
        """The state of its method, from the server's leaves and the node's memory."""
        return states.at_site(self.first, places, arrays, self.node.client, self.node._kept())

    def own(self, placeholders: Population) -> Population:
        """The population in which this site has its own rows, and all others have none."""
        rows = agreement.rows_of(placeholders, self.node.client)
        size = len(rows) * (np.arange(len(placeholders.size)) == self.node.client)
        examples = jax.tree.map(lambda x: x[rows if len(rows) else [0]], self.examples)
        return Population(jax.tree.map(jnp.asarray, examples), jnp.zeros(len(size), jnp.int32), jnp.int32(size))
