"""The clients of each seed in a scenario, and their test sets."""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed.core import Population, Tree
from jfed.experiment import _spelling
from jfed.experiment._described import is_plain
from jfed.experiment._workloads.clients import SCENARIO, Clients, examples_of, key_of
from jfed.experiment._workloads.scenario import drawing, reading
from jfed.experiment._workloads.scenario.records import NEWCOMERS, Changes, Scenario, main_of


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class ScenarioClients(Clients):
    """Clients whose domains are changed, held out and divided, and whose test examples are a scenario's `Tests`."""

    scenario: Scenario

    @property
    def have_tests(self) -> bool:
        """Held-out clients and named sets serve too."""
        has_sets = any(not isinstance(x, Changes) for x in self.scenario.sets.values())
        return super().have_tests or has_sets or bool(self.scenario.held_out)

    @property
    def have_own_tests(self) -> bool:
        """Held-out clients replace these."""
        return self.domains_have_tests and not self.scenario.held_out

    @property
    def domains_have_tests(self) -> bool:
        """Whether the clients of the data or the partition have test examples of their own."""
        return super().have_own_tests

    @property
    def have_test_sets(self) -> bool:
        """Those of `Tests`."""
        return True

    @property
    def share_tests(self) -> bool:
        """Unless the scenario only validates."""
        return bool(self.scenario.given)

    @property
    def have_newcomers(self) -> bool:
        """Those that the scenario holds out."""
        return bool(self.scenario.held_out)

    @property
    def validate(self) -> bool:
        """As the scenario says."""
        return self.scenario.validates

    @property
    def leaving(self) -> tuple[int, ...]:
        """Those of the scenario."""
        return self.scenario.leaving

    @property
    def have_one_partition(self) -> bool:
        """So that all seeds hold out the same clients' examples, or forget those that a fit has left out."""
        return self.same_test and bool(self.scenario.held_out or (self.leaving and self.are_fitted))

    @property
    def are_fixed(self) -> bool:
        """Each seed draws its own changes."""
        return False

    @property
    def are_by_function(self) -> bool:
        """A change may be one too."""
        return (
            super().are_by_function or not is_plain(self.scenario.given) or _spelling.has_own(str(self.scenario.given))
        )

    def of_seed(self, seed: int) -> tuple[Population, Tree]:
        """The clients of a seed, and their `Tests`."""
        return self._drawn(seed, validates=self.scenario.validates)

    def for_tuning(self) -> tuple[Population, Tree]:
        """The clients of seed 0, and the `Tests` of their validation examples."""
        population, tests = self._drawn(0, validates=True)
        return population, tests.beside["validation"]

    def main_test(self, test: Tree) -> Tree:
        """That of `Tests`."""
        return main_of(test)

    def ids_of(self, option: str, clients: Any) -> Any:
        """Holding out some clients numbers the others anew."""
        if self.scenario.held_out and np.ndim(clients):
            return list(reading.ids_of(option, clients, self.scenario.clients))
        return clients

    @property
    def _parts(self) -> int:
        return len(self.scenario.domains)

    def _drawn(self, seed: int, *, validates: bool) -> tuple[Population, Tree]:
        scenario, key = self.scenario, key_of(seed, SCENARIO)
        domains = self._domains(0 if self.have_one_partition else seed)
        population, test, beside = drawing.clients(scenario, key, *domains)
        if validates and isinstance(self.validation, float):
            population, beside["validation"] = self._without_validation(population, seed)
        elif validates and isinstance(self.validation, Population) and self.partition is None:
            beside["validation"] = drawing.own_part(scenario, key, self.validation)
        elif validates:
            beside["validation"] = examples_of(self.validation)
        beside = {name: drawing.tests(scenario, key, part, is_beside=True) for name, part in beside.items()}
        beside |= {NEWCOMERS: drawing.newcomers(scenario, key, *domains)} if scenario.held_out else {}
        tests = drawing.tests(scenario, key, test)._replace(beside=beside)
        return jax.tree.map(jnp.asarray, (drawing.training(scenario, key, population, pooled=self.pooled), tests))
