"""The simulated devices of a cell, the rules by which its rounds end, and its secure sum."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from jfed import privacy, systems
from jfed._base import _marks, _running, _validate
from jfed._programs import _inventory
from jfed._training import _declaration, _linked
from jfed.core import Algorithm, Summation, Tree
from jfed.experiment import _by_name, _spelling, registry
from jfed.experiment._by_name import Values
from jfed.experiment._protections import fleets
from jfed.experiment._workloads.workload import Workload
from jfed.experiment.options import names
from jfed.local import gradients

OF_DEVICES = tuple(name for name in names("system") if name != "secure_sum")
_CHUNK = 64  # examples in a step of a work that only computes a gradient


@dataclasses.dataclass(frozen=True, eq=False)
class System:
    """The options of the owner "system" that a cell has.

    Attributes:
      values: by name, as they were given; those that are off are left out.
      fleet: None without simulated devices.
      available: the condition for training.
      sends: the condition for sending.
      invites: whether the server samples among the devices that may train.
    """

    values: Values = dataclasses.field(default_factory=dict)
    fleet: systems.Fleet | None = None
    available: systems.Available | None = None
    sends: systems.Available | None = None
    invites: bool = False

    def secure(self) -> Summation | None:
        """The secure sum. Masks change no bit, so a comparison leaves them out."""
        fewest = self.values.get("secure_sum")
        return None if fewest is None else privacy.secure_aggregation(fewest=fewest, masks=False)

    def around(self, algorithm: Algorithm, values: Values, num_clients: int, apart: int) -> Algorithm:
        """The method on the devices.

        Args:
          algorithm: the method.
          values: from which it was made.
          num_clients: in the population.
          apart: the rounds between two invitations of a device.

        Returns:
          The method with a clock, if there is a fleet.
        """
        if self.fleet is None:
            return algorithm
        declaration = _declaration.of(algorithm)
        if declaration.clock is not None:
            raise ValueError(
                f"compare({min(self.values.keys() & {*OF_DEVICES})}=...): this option simulates devices, but one of "
                "the methods already simulates time with systems.clocked. Remove systems.clocked from that method, or "
                "leave out this option."
            )
        steps = getattr(declaration.parts.work or values["work"], "steps", None)
        clocked = systems.clocked(
            algorithm,
            self.fleet,
            batch_size=_marks.of(steps).local_steps.batch_size or values.get("batch_size") or _CHUNK,
            first=None if declaration.is_asynchronous else self.values.get("first"),  # whose buffer does the same
            deadline=self.values.get("deadline"),
            available=self.available,
            sends=self.sends,
            unfinished=self.values.get("unfinished", "lost"),
        )
        return (
            systems.inviting(clocked, values["cohort"], num_clients=num_clients, apart=apart)
            if self.invites
            else clocked
        )


def system(label: str, options: Values, workload: Workload, *, is_sampled: bool, once: Callable) -> System:
    """Makes the system of a cell.

    Args:
      label: of its method.
      options: its values of the owner "system".
      workload: has its clients and its model.
      is_sampled: whether the comparison draws a cohort for it.
      once: `(inputs, make) -> result`, by which cells share a fleet or a trace that is read from a file.

    Returns:
      The system; any option of the devices implies a fleet of phones.
    """
    values = {name: _by_name.meant(name, x, None) for name, x in options.items()}
    values = {
        name: x for name, x in values.items() if x is not None and not (isinstance(x, str) and x.lower() == "none")
    }
    _check(label, values)
    if not values.keys() & {*OF_DEVICES}:
        return System(values)
    given = values.get("fleet", "phones")
    fleet, num_clients = given, workload.clients.number
    if not isinstance(given, systems.Fleet):
        supplied = {"num_clients": num_clients, "count_flops": lambda: _flops_of_example(workload)}
        fleet = once(("fleet", given, workload), lambda: registry.made("fleet", given, supplied))
    if not isinstance(fleet, systems.Fleet) or {np.size(x) for x in fleet} - {1, num_clients}:
        raise ValueError(
            f"compare(fleet=...): it must be a systems.Fleet of {num_clients} devices, one for each client. Give such "
            "a fleet, or a name such as fleet='phones'."
        )
    available, sends = (
        once((name, values.get(name)), lambda name=name: _condition(name, values.get(name)))
        for name in ("train_when", "send_when")
    )
    return System(values, fleet, available, sends, invites=is_sampled and available is not None)


def _flops_of_example(workload: Workload) -> float:
    """The FLOPs of the matrix products, convolutions and attention that one more example adds to a gradient."""
    key, examples = jax.random.key(0), workload.clients.first_examples()
    if _linked.store_of(examples) is not None:
        raise ValueError(
            "compare(fleet): work=model cannot count the FLOPs of one example, since they depend on the graph. Give "
            "the cost of an example relative to MobileNetV2, as in fleet='phones:work=0.1'."
        )
    params = jax.eval_shape(workload.model.init, key)
    of_loss: Callable = gradients.of_loss(workload.loss)

    @_running.as_step
    def gradient(params: Tree, batch: Tree, real: jax.Array) -> gradients.Sums:
        return of_loss(None, None, params, lambda _: gradients.Batch(batch, real, key))

    def multiplications(size: int) -> int:
        batch = jax.tree.map(lambda x: jax.ShapeDtypeStruct((size, *x.shape[1:]), x.dtype), examples)
        program = jax.make_jaxpr(gradient)(params, batch, np.ones(size, bool))
        return sum(map(_inventory.multiplications_within, program.eqns))

    return 2.0 * (multiplications(3) - multiplications(2))


def _check(label: str, values: Values) -> None:
    for name in values.keys() & {"first", "secure_sum"}:
        fix = "give the number of updates, such as 100"
        _validate.whole_number("compare", name, values[name], fix, low=2 if name == "secure_sum" else 1)
    if "deadline" in values:
        _validate.positive(
            "compare", "deadline", values["deadline"], "give the simulated seconds that a round may last, such as 60"
        )
    if values.get("unfinished", "lost") not in ("lost", "sent"):
        raise ValueError(
            f"compare(unfinished={values['unfinished']!r}): it must be 'lost', which drops the work of a client that "
            "has to stop, or 'sent', which sends the partial update."
        )
    if "unfinished" in values and not values.keys() & {"deadline", "train_when"}:
        raise ValueError(
            "compare(unfinished=...): this option has no effect, since every client finishes its training. Give "
            "deadline or train_when too, or leave out unfinished."
        )
    if values.get("first", np.inf) < values.get("secure_sum", 0):
        raise ValueError(
            f"compare(first={values['first']}): a round of {label} would end before it has the {values['secure_sum']} "
            "updates that secure_sum requires. Raise first, or lower secure_sum."
        )


def _condition(name: str, given: Any) -> systems.Available | None:
    if given is None or callable(given):
        return given
    if not isinstance(given, str):
        raise ValueError(
            f"compare({name}={given!r}): this value is not a condition on devices. Give the name of a condition, such "
            "as 'charging' or 'charging+wifi'."
        )
    return fleets.all_of([registry.made("condition", part, {}) for part in _spelling.parts_of(given)])
