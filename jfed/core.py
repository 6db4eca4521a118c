"""The types of jfed: population, cohort, client work, client map and algorithm.

A method is an `Algorithm`: three pure functions. A round of it hands one `ClientWork`, the
mathematics of a single client, to a `ClientMap`, which decides how many clients run at once and on
how many devices. Data are a `Population`, the clients of one round a `Cohort`.

Notation: N clients in the population, C clients in a cohort, E examples, T rounds; float32 is JAX's default float,
which is float64 under `jax_enable_x64`.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol, Self

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _sizes, _validate
from jfed._base._records import Record, fact
from jfed._host import _machine

Tree = Any
"""Any pytree of arrays."""


class Population(NamedTuple):
    """All clients' examples end to end, without padding; client `i` owns rows `start[i] + [0, size[i])`.

    Attributes:
      examples: leaves [E, ...], such as `{"x": ..., "y": ...}`.
      start: [N] int32, first row of each client.
      size: [N] int32, number of rows.
    """

    examples: Tree
    start: jax.Array
    size: jax.Array


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True, eq=False)
class Drawn:
    """Static facts about how a cohort was sampled, for the checks of differential privacy and for client maps.

    Attributes:
      why: how one client decides whether or how much another counts, if one does.
      cure: what a refusal advises instead.
      by_examples: whether a single example can decide it.
      apart: rounds from one part of a client to its next, at least; 0 is unknown.
      by_sampler: whether the note is that of a sampler which `privacy.epsilon` refuses anyway. It then counts as no
        difference in structure, so that `lax.cond` and `jax.tree.map` join the cohorts of all samplers.
      usual_steps: local steps of a client of the mean size. This and the next two only shape the programs of
        accelerators, so another value changes at most the rounding; 0 is unknown.
      usual_clients: slots that are expected to hold a client; a wave has the number of its whole cohort.
      at_once: clients that the client map trains side by side.
      at_most: clients that can have a weight, if these are fewer than the slots; a secure sum then needs fewer bits.
      typical_steps: local steps of clients from the smallest to the largest; like `usual_steps`, they only shape the
        programs of accelerators.
      runs: those that share a `vmap` around the client map, for the same purpose.
    """

    why: str = ""
    cure: str = ""
    by_examples: bool = False
    apart: int = 0
    by_sampler: bool = False
    usual_steps: int = dataclasses.field(default=0, repr=False)
    usual_clients: int = dataclasses.field(default=0, repr=False)
    at_once: int = dataclasses.field(default=0, repr=False)
    at_most: int = dataclasses.field(default=0, repr=False)
    typical_steps: tuple[int, ...] = dataclasses.field(default=(), repr=False)
    runs: int = dataclasses.field(default=1, repr=False)

    def _compared(self) -> tuple[tuple[str, str, bool], int, int]:
        note = ("", "", False) if self.by_sampler else (self.why, self.cure, self.by_examples)
        return note, self.at_once, self.at_most

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Drawn) and self._compared() == other._compared()

    def __hash__(self) -> int:
        return hash(self._compared())

    def check(self, summed_as: "Summation | None", work: "ClientWork") -> None:
        """Raises a `ValueError` if the noise of a method does not cover how its clients were chosen."""
        apart = 0 if summed_as is None else summed_as.apart
        if self.why and (apart or (work.by_example and self.by_examples)):
            raise ValueError(f"{self.why}, so no epsilon would hold. Train without DP noise, or {self.cure}.")
        if self.apart and self.apart < apart:
            raise ValueError(
                f"correlated(apart={apart}): the noise assumes that a client takes part at most once in {apart} "
                f"rounds, but this sampler may draw a client again after {self.apart} round(s), so no epsilon would "
                f"hold. Use sampling.in_turns with a cohort of at most 1/{apart} of the clients, or set "
                f"apart={self.apart}."
            )


class Cohort(NamedTuple):
    """The clients of one round. A single client is a `Cohort` of scalars, its `examples` left out.

    A client that occurs twice must have the same `steps` and `weight` both times.

    Attributes:
      ids: [C] int32, row in the population; N = empty slot, its writes are dropped.
      start: [C] int32, first row in `examples`.
      size: [C] int32, number of rows; 0 in an empty slot.
      steps: [C] int32, local steps this client completes.
      weight: [C] float32; 0: not aggregated; with `steps` 0 as well, the client is skipped.
      examples: leaves [E, ...], the rows that `start` and `size` refer to.
      state: leaves [C, ...], what a method remembers of each client.
      drawn: how they were chosen.
    """

    ids: jax.Array
    start: jax.Array
    size: jax.Array
    steps: jax.Array
    weight: jax.Array
    examples: Tree = ()
    state: Tree = ()
    drawn: Drawn = Drawn()

    def without_repeats(self) -> "Cohort":
        """The same cohort, in which a client that occurs again has no examples, steps or weight in its later slots.

        A server that keeps the sum of what clients remember needs this, since a client's own state changes only once.

        >>> ones = jnp.ones(3, int)
        >>> print(Cohort(jnp.array([7, 3, 7]), ones, ones, ones, jnp.ones(3)).without_repeats().weight)
        [1. 1. 0.]
        """
        ids = jnp.where(self.weight > 0, self.ids, -1)
        order = jnp.argsort(ids, stable=True)
        ordered = ids[order]
        is_repeat = jnp.zeros(ids.shape, bool).at[order[1:]].set(ordered[1:] == ordered[:-1]) & (ids >= 0)
        size, steps, weight = (jnp.where(is_repeat, 0, x) for x in (self.size, self.steps, self.weight))
        return self._replace(size=size, steps=steps, weight=weight)


class Traffic(NamedTuple):
    """Bytes sent by and to each client in a round; 0 for clients that took no part.

    The counts leave out what all clients have from the start, such as a frozen model or public examples, the models
    that are only evaluated, and each client's weight and loss.

    Attributes:
      ids: [C] int32, as in the cohort.
      up: [C] uint32, sent by the client; float32 from 2 GiB on.
      down: [C] uint32, sent to the client; float32 from 2 GiB on.
      edges: of peers: [S, C], bytes each received in each slot of its topology.
    """

    ids: jax.Array
    up: jax.Array
    down: jax.Array
    edges: Tree = ()


Sampler = Callable[[Population, jax.Array, jax.Array], Cohort]
"""`(population, key, t) -> Cohort`: who takes part in round t; see `jfed.sampling`."""


class Tampering(NamedTuple):
    """What a malicious client does to its own training; `poisoning.malicious` sets it.

    Attributes:
      batch: `Batch -> Batch`, of each batch as it is read, before anything else sees it.
      gradient: `tree -> tree`, of the mean gradient, after all that a method adds to it.
    """

    batch: Callable
    gradient: Callable


class Shared(NamedTuple):
    """The inputs that all clients of a round share.

    Attributes:
      params: the round's global model.
      examples: leaves [E, ...], the rows that a client's `start` and `size` refer to.
      key: the round's key; client i draws from `fold_in(key, i)`.
      round: [] int32, rounds completed before this one.
      extra: anything else a method sends to all clients.
      objective: `(loss, shared, params, batch) -> [B]`, which a method descends in place of the work's loss. The works
        of `jfed.local` apply it innermost, so that DP-SGD clips all of it.
      tampering: of a client that may be malicious; the works of `jfed.local` apply it outermost.
      at_server: True where the server trains with the clients' work, and so is never malicious; else None.
      epoch: [] int32, passes that the client has completed in this round; local training gives it to DP-SGD.
      trains: by path, where a parameter is trained in this step, so that DP-SGD clips only that; by default everywhere.
        `local.gradients.training_only` sets it.
      machine_keys: on a real machine the round's public key and a secret of that machine; None in a simulation.
    """

    params: Tree
    examples: Tree
    key: jax.Array
    round: jax.Array
    extra: Tree = ()
    objective: Callable | None = None
    tampering: Tampering | None = None
    at_server: bool | None = None
    epoch: jax.Array | None = None
    trains: dict[str, Any] | None = None
    machine_keys: Any = None


@dataclasses.dataclass(frozen=True)
class ClientWork(Record):
    """The work of ONE client in a round, written without a client axis.

    Attributes:
      steps: (size) -> local steps of a client that completes its work; elementwise.
      start: (shared, client) -> carry, the state of the client during its steps.
      step: (shared, client, carry, t) -> carry; one local step, 0 <= t < client.steps.
      finish: (shared, client, carry) -> (kept, added); `kept` is stacked over clients, `added` is summed.
      remake: (change) -> ClientWork, with change: (gradient, optimizer) -> (gradient, optimizer). Work that trains by
        gradients has it, for methods that change how it trains; its carry has a field `params`.
      whole: (shared, client, params) -> sums of loss and gradient over all its examples.
      send: (shared, client, carry) -> message, as it travels. Work whose client and server are apart has `send` and
        `receive`; its `finish` does both, and keeps the client's memory as well.
      receive: (shared, client, message) -> (kept, added), without examples or the memory.
      by_example: whether the work's noise protects single examples: a step takes one gradient and looks at nothing else
        of them.
      keeps_optimizer: whether its method must keep the state of each client's optimizer from round to round.
      poisons: of a work with malicious clients, what their attack does to a client in plain Python.
      nodes: of a work that is sent to other machines, what is known of them.
    """

    steps: Callable
    start: Callable
    step: Callable
    finish: Callable
    remake: Callable | None = None
    whole: Callable | None = None
    send: Callable | None = None
    receive: Callable | None = None
    by_example: bool = False
    keeps_optimizer: bool = fact(False)
    poisons: Any = fact()
    nodes: Any = fact()


class ClientMap(Protocol):
    """Runs a `ClientWork` for every client of a cohort.

    Law: the result equals running each client alone, stacking `kept` and summing `added`, whatever
    the order of clients, the number at once, and the number of devices. A client with neither steps
    nor weight is absent: its row of `kept` is zero, and it adds nothing.
    """

    def __call__(self, work: ClientWork, shared: Tree, clients: Cohort) -> tuple[Tree, Tree]:
        """Returns `(kept, added)`: leaves [C, ...], and leaves without a client axis."""
        ...


class Summation(NamedTuple):
    """How the messages of a round are summed over clients.

    Differential privacy bounds each message and adds noise to the sum; secure aggregation adds masked integers. See
    `jfed.privacy`.

    Attributes:
      init: (message) -> state, kept from round to round.
      prepare: (state, shared, clients [C]) -> leaves [C, ...], a row for each client.
      encode: (weighted message, shared, client, row) -> leaves that are added over clients.
      decode: (sum, state, shared, clients [C], rows) -> (sum as floats, state, metrics); weight 0: not in it.
      normalise_by: divides the sum, instead of the weights that reported.
      by_clients: whether clients encode, so that their codes are sent and not their messages.
      apart: of noise that protects clients, if none decides whether or how much another counts: rounds from one part of
        a client to its next, at least.
    """

    init: Callable
    prepare: Callable
    encode: Callable
    decode: Callable
    normalise_by: float | None = None
    by_clients: bool = False
    apart: int = 0


class Precise(NamedTuple):
    """A message of unknown magnitude, whose numbers `privacy.fixed_point` sums in 64 bits instead of 32."""

    message: Tree


@jax.tree_util.register_pytree_node_class
@dataclasses.dataclass(frozen=True)
class Algorithm(Record):
    """A method of distributed learning, federated or decentralised.

    Attributes:
      init: params -> state, before the first round.
      round: (state, cohort, key) -> (state, metrics), one round.
      params: state -> params, the model to evaluate.
      personal: (state, id) -> params, client id's own model, where a method has such.
      declaration: its messages, work and needs, from which jfed counts bytes, simulates time and checks privacy.
    """

    init: Callable
    round: Callable
    params: Callable
    personal: Callable | None = None
    declaration: Any = fact()

    def _replace(self, **changes: Any) -> Self:
        """The same method with other functions; it inherits the declaration."""
        replaced = super()._replace(**changes)
        return replaced if self.declaration is None else self.declaration.passed_on(self, replaced)

    __replace__ = _replace


def make_cohort(
    population: Population,
    ids: jax.Array,
    *,
    steps: Callable[[jax.Array], jax.Array],
    weight: jax.Array | None = None,
) -> Cohort:
    """Makes a cohort of the clients `ids` of a population.

    `ids` are [C] integers; one outside [0, N) makes an empty slot. `steps` maps sizes [C] to local steps [C], and is
    usually `work.steps`. The aggregation `weight`, [C], is by default each client's number of examples; it becomes 0
    for a client without any. The cohort shares the population's examples: nothing is copied.

    >>> population = Population(jnp.arange(5.0), jnp.array([0, 2]), jnp.array([2, 3]))
    >>> cohort = make_cohort(population, jnp.array([1, 2]), steps=lambda size: 4 * size)
    >>> print(cohort.size, cohort.steps, cohort.weight)
    [3 0] [12  0] [3. 0.]
    """
    _validate.parts("make_cohort", population=population, steps=steps)
    start, sizes = jnp.asarray(population.start), jnp.asarray(population.size)
    n, ids = sizes.shape[0], jnp.asarray(ids)
    if ids.ndim != 1 or 0 in (ids.size, n) or not jnp.issubdtype(ids.dtype, jnp.integer):
        problem = "ids must be a non-empty 1-D array of integers, such as jnp.array([0, 3])"
        if n == 0:
            problem = "the population is empty. Pass one with at least one client"
        raise ValueError(f"make_cohort(ids of shape {ids.shape} and dtype {ids.dtype}, population of {n}): {problem}.")
    ids = ids.astype(jnp.int32)
    real = (ids >= 0) & (ids < n)
    ids = jnp.where(real, ids, n)
    row = jnp.minimum(ids, n - 1)
    size = jnp.where(real, sizes[row], 0)
    if weight is None:
        weight = size
    elif _validate.is_concrete(weight):
        w = np.asarray(weight)
        if not np.all(np.isfinite(w)) or np.any(w < 0) or not np.any(w > 0):
            raise ValueError(
                f"make_cohort(weight={_validate.shown(w, str)}): weights must be finite, at least 0 and not all 0; "
                "leave weight out to weight clients by their number of examples."
            )
    return Cohort(
        ids=ids,
        start=jnp.where(real, start[row], 0),
        size=size,
        steps=jnp.where(size > 0, steps(size), 0).astype(jnp.int32),
        weight=jnp.where(size > 0, jnp.asarray(weight, float), 0.0),
        examples=population.examples,
        drawn=_with_usual_steps(population, size, steps),
    )


def _with_usual_steps(population: Population, size: jax.Array, steps: Callable) -> Drawn:
    """Notes the local steps of typical clients for an accelerator; `steps` gets only arrays like `size`."""
    if not _machine.on_accelerator() or not _sizes.mean_size(population):
        return Drawn()
    sizes = np.array([_sizes.mean_size(population), *_sizes.typical(population)]).astype(size.dtype)
    with jax.ensure_compile_time_eval():
        each = [steps(jnp.asarray(np.full(size.shape, one))) for one in np.unique(sizes)]
    if not _validate.is_concrete(each):
        return Drawn()
    by_size = dict(zip(np.unique(sizes), (int(np.max(np.asarray(x))) for x in each), strict=True))
    usual, *typical = (by_size[one] for one in sizes)
    return Drawn(usual_steps=usual, typical_steps=tuple(typical))
