"""The workload of tables that stay at their sites; its own examples are the placeholders of `experiment/_study`."""

import dataclasses
from typing import Self

from jfed import declare
from jfed.core import Algorithm, Population
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import blueprints, examples, pooling
from jfed.experiment._workloads.evaluation import Evaluation
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.workload import Facts, Outline


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class AtSites(examples.Examples):
    """Examples on which other machines train and test."""

    def defaults(self, declared: declare.Method) -> Values:
        """The client map that asks the sites."""
        return {"client_map": self.sites.client_map}

    def evaluation(self, algorithm: Algorithm, declared: declare.Method, values: Values) -> Evaluation:
        """That of a simulation, for which each site computes its own part."""
        own = dataclasses.replace(self, scored=self.sites.scored(self.scored))
        return self.sites.evaluation(
            algorithm, examples.Examples.evaluation(own, algorithm, declared, values), self.scored
        )

    def with_blueprint(self, fields: Values) -> Self:
        """Adds the columns of the metrics that cannot be pooled."""
        other = super().with_blueprint(fields)
        return dataclasses.replace(other, scored=pooling.with_columns(other.scored))

    def _rate_of(self, population: Population) -> float | None:
        return self.sites.agreement.rates.get("raw" if self.blueprint.inputs is None else "scaled")

    def description(self) -> Values:
        """Adds the agreement, which placeholders do not show."""
        return super().description() | {"sites": self.sites.agreement.checksum}

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Says how the sites' scores are combined, and has no facts about the labels."""
        note = "Each site has trained and tested on its own machine; metrics are over those that have sent scores."
        return super().caption(facts, outline) | {"note": note, "chance": ""}


def workload(request: Request) -> AtSites:
    """Makes the workload of placeholders, with the scaling of the sites' rows."""
    plain, agreed = examples.workload(request), request.data.sites.agreement
    is_scaled = {name: getattr(plain.blueprint, name) not in (None, blueprints.UNSCALED) for name in agreed.scaling}
    fields = {field.name: getattr(plain, field.name) for field in dataclasses.fields(plain)}
    fields |= {"exposes": "", "has_public_data": True} if agreed.is_declared else {}
    return AtSites(**fields | {"sites": request.data.sites}).with_blueprint(
        {name: x for name, x in agreed.scaling.items() if is_scaled[name]}
    )
