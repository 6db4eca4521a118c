"""Replays the run of another program, and names the first round and tensor in which jfed differs from it."""

import dataclasses
import functools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jfed import models, run, statistics, tree
from jfed._base import _validate
from jfed._host import _display, _torch
from jfed.core import Tree
from jfed.experiment import options as _options
from jfed.experiment.cell import Cell, initial
from jfed.experiment.plan import _planning
from jfed.models.pytorch import origin_of

Weights = Any
"""The weights of one model: a `state_dict`, arrays by their paths, or a tree like the model's parameters."""

_Models = dict[int, dict[int | None, Weights]]  # by round, and by client or None for the global one
_CAUSES = "Compare cohorts, batches, drop_last and equal_weights first, and then the method's hyperparameters."


class Difference(NamedTuple):
    """How far one tensor is from that of the other program.

    Attributes:
      round: the rounds that are completed.
      tensor: its name.
      client: whose personal model it belongs to; None for the global model.
      gap: the largest absolute difference of an entry; infinite if only one of the two is not finite.
      moved: how far an entry of the other program's tensor is from the initial one, at most.
    """

    round: int
    tensor: str
    client: int | None
    gap: float
    moved: float


@_display.as_printed
@dataclasses.dataclass(frozen=True)
class Replay:
    """The result of `replay`, which prints as a verdict and a table of rounds.

    Attributes:
      differences: of each given tensor in each given round.
      tolerance: the largest gap that counts as equal.
    """

    differences: tuple[Difference, ...]
    tolerance: float

    @property
    def gap(self) -> float:
        """The largest gap of all."""
        return max(one.gap for one in self.differences)

    @property
    def first(self) -> Difference | None:
        """The tensor that differs most in the first round in which any differs; None if the runs agree."""
        return next((one for one in self._largest() if one.gap > self.tolerance), None)

    def __str__(self) -> str:
        lines = ["round  largest gap  moved by  in"]
        lines += [f"{one.round:5}  {one.gap:11.1e}  {one.moved:8.1e}  {_named(one)}" for one in self._largest()]
        return "\n".join([self._verdict(), *lines])

    def _largest(self) -> list[Difference]:
        """That of each round, in the order of the rounds."""
        by_gap = sorted(self.differences, key=lambda one: one.gap)
        return sorted({one.round: one for one in by_gap}.values(), key=lambda one: one.round)

    def _verdict(self) -> str:
        first = self.first
        if first is None:
            return f"The runs agree within {self.tolerance:g}; the largest gap is {self.gap:.1e}."
        in_round = [one for one in self.differences if one.round == first.round]
        count = sum(one.gap > self.tolerance for one in in_round)
        verdict = f"The runs first differ after round {first.round}, by {first.gap:.1e} in {_named(first)}"
        verdict += f"; {count} of its {len(in_round)} tensors {'differs' if count == 1 else 'differ'}."
        return f"{verdict} {_CAUSES}" if first.round == 1 and count > 1 else verdict


def replay(
    method: Any,
    model: Any,
    train: Any,
    weights: Sequence[Weights] | Mapping[int, Weights],
    *,
    personal: Mapping[int, Mapping[int, Weights]] | None = None,
    tolerance: float = 1e-4,
    **options: Any,
) -> Replay:
    """Trains from the initial weights of another program's run, and compares the weights after each round.

    Give the other run's draws by the options `cohorts` and `batches`, and its recipe as to `run.compare`. A model with
    dropout cannot be replayed, since jfed draws other masks. Nothing is written or tested. The defaults that
    `compare` has for some data apply too: give `standardise=False` for a table, and `clip=None, weight_decay=None` for
    the nodes of a graph, unless the other run has them.

    Args:
      method: one method, as `run.compare` takes it, such as "fedprox:mu=0.1".
      model: a PyTorch module, or any other model that `run.compare` takes.
      train: the clients, as a list of their data sets or a `Population`.
      weights: the global model at the start, and after each round; a dict by round may leave out rounds but 0. Each is
        a `state_dict`, or a tree like the parameters. After the start only the tensors that it has are compared, so
        leave out those that the other program does not send, such as running statistics.
      personal: `personal[round][client]`, the weights of personal models or of peers after some rounds.
      tolerance: the largest absolute difference that counts as equal. Rounding grows with the steps and the rate.
      **options: those of `run.compare` for one method, such as `learning_rate`, `batch_size` and `drop_last`.

    Returns:
      The gaps. `print` shows them, and `first` is the round and the tensor at which the runs part, or None.

    >>> from jfed import data
    >>> clients = data.by_owner({"x": np.eye(2, dtype="f"), "y": np.array([0, 1])}, np.array([0, 1]))
    >>> line = models.from_pair(lambda key: {"w": jnp.zeros((2, 2))}, lambda params, x: x @ params["w"])
    >>> theirs = [{"w": np.zeros((2, 2))}, {"w": np.array([[0.25, -0.25], [-0.25, 0.25]])}]
    >>> print(replay("fedavg", line, clients, theirs, learning_rate=1.0).first)
    None
    >>> print(replay("fedavg", line, clients, theirs, learning_rate=0.5).first)
    Difference(round=1, tensor='w', client=None, gap=0.125, moved=0.25)
    """
    _validate.at_least_zero("replay", "tolerance", tolerance, "1e-4 suits a few rounds in float32")
    theirs = _by_round(weights, personal or {})
    start, rounds = theirs.pop(0)[None], max(theirs)
    shared = {"model": model, "test": train, "rounds": rounds, "tune": {}, "grid": {}, "evaluate": _no_metrics}
    if fixed := options.keys() & {*shared, "seeds", "out", "settings", "start_from"}:
        raise ValueError(
            f"replay({min(fixed)}=...): replay trains once from `weights`, for as many rounds as they cover, and "
            "writes nothing, so this option does not apply. Leave it out."
        )
    of_call = {name: options.pop(name) for name in _options.names("call") if name in options}
    design, of_call = _planning.designed([method], None, shared | options, train, of_call)
    workloads = _planning.workloads_of(design, of_call)
    with workloads.context():
        cell, *others = _planning.planned(design, of_call, workloads)[1]
        if any(other.label == cell.label for other in others):
            raise ValueError(
                "replay: the options describe several settings, but replay repeats a single run. Give one value for "
                "each option."
            )
        return Replay(tuple(_differences(cell, start, theirs)), tolerance)


def _no_metrics() -> dict:
    return {}


def _by_round(weights: Any, personal: Mapping[int, Mapping[int, Weights]]) -> _Models:
    """The other program's models."""
    listed = weights if isinstance(weights, Mapping) else dict(enumerate(weights))
    if not all(map(_validate.is_whole, [*listed, *personal])) or 0 not in listed or not {*listed, *personal} - {0}:
        raise ValueError(
            "replay(weights): the weights must cover the start and at least one round, so give a list of the global "
            "model's weights at the start and after each round. In PyTorch, append copy.deepcopy(net.state_dict()) "
            "each time."
        )
    theirs: _Models = {int(round): {None: x} for round, x in listed.items()}
    for round, clients in personal.items():
        theirs.setdefault(int(round), {}).update(clients.items())
    return theirs


def _differences(cell: Cell, first: Weights, theirs: _Models) -> list[Difference]:
    made, (population, _), (params, key) = cell.made(), cell.clients.of_seed(0), initial(cell, 0)
    algorithm, differences = made.algorithm, []
    names = _of_model(cell.model, params).keys()
    start = _torch.unwrapped(_by_name(first), names)
    state = run.init(algorithm, _with_weights(cell.model, params, start))
    personal = functools.partial(_personal, cell.label, algorithm.personal, len(population.size))
    for moment in run.iterate(algorithm, made.sampler, population, state, key, rounds=cell.rounds):
        for client, weights in theirs.get(moment.round, {}).items():
            own = made.global_model(moment.state, population) if client is None else personal(moment.state, client)
            ours = _of_model(cell.model, own)
            for name, x in _torch.unwrapped(_by_name(weights), names).items():
                moved = _gap(x, start[name]) if name in start and x.shape == start[name].shape else np.nan
                differences.append(Difference(moment.round, name, client, _gap(_like(name, x, ours), x), moved))
    if not any(one.moved != 0 for one in differences):
        raise ValueError(
            "replay(weights): no tensor ever changes between the rounds, probably because a state_dict shares its "
            "tensors with the module. Append copy.deepcopy(net.state_dict()) after each round."
        )
    return differences


def _personal(label: str, personal: Any, num_clients: int, state: Tree, client: int) -> Tree:
    if personal is None:
        raise ValueError(
            f"replay(personal=...): {label} has only a global model, so there are no personal models to compare. Leave "
            "`personal` out."
        )
    if not _validate.is_whole(client) or client >= num_clients:
        raise ValueError(
            f"replay(personal=...): it names client {client!r}, which does not exist. Number the clients from 0 to "
            f"{num_clients - 1}."
        )
    return personal(state, client)


def _of_model(model: Any, params: Tree) -> dict[str, np.ndarray]:
    """Parameters by the names that the other program has for them."""
    return _by_name(params if origin_of(model) is None else models.to_state_dict(model, params))


def _by_name(weights: Weights) -> dict[str, np.ndarray]:
    """The arrays of floats by names such as "dense.bias", in the order in which they were given."""
    if isinstance(weights, Mapping):  # `jax.tree` would sort the keys
        parts = ((str(key), _by_name(x)) for key, x in weights.items())
        return {f"{key}.{name}".rstrip(".").replace("/", "."): x for key, part in parts for name, x in part.items()}
    leaves = tree.by_path(weights, statistics.is_running)
    leaves = {path: x.value if statistics.is_running(x) else x for path, x in leaves.items()}
    arrays = {name.replace("/", ".").strip("."): _array(x) for name, x in tree.by_path(leaves).items()}
    return {name: x for name, x in arrays.items() if jnp.issubdtype(x.dtype, jnp.floating)}


def _array(x: Any) -> np.ndarray:
    return _torch.array(x) if _torch.is_a(x, "Tensor") else np.asarray(x)


def _with_weights(model: Any, params: Tree, weights: Mapping[str, np.ndarray]) -> Tree:
    """Parameters with the other program's initial weights."""
    is_torch = origin_of(model) is not None
    own = models.to_state_dict(model, params) if is_torch else params
    ours = _by_name(own)
    for name, x in weights.items():
        _like(name, x, ours)
    if missing := [name for name in ours if name not in weights]:
        raise ValueError(
            f"replay(weights): the initial weights lack {missing[0]}. Give all tensors of the model in weights[0]."
        )
    if is_torch:
        return models.from_state_dict(model, own | {name: _torch.tensor(x) for name, x in weights.items()})
    leaves, structure = jax.tree.flatten(params)
    places = _by_name(jax.tree.unflatten(structure, map(float, range(len(leaves)))))
    for name, place in places.items():
        if name in weights:
            leaves[int(place)] = jnp.asarray(weights[name], leaves[int(place)].dtype)
    return jax.tree.unflatten(structure, leaves)


def _like(name: str, theirs: np.ndarray, ours: dict[str, np.ndarray]) -> np.ndarray:
    """The tensor of jfed's model that has the name and the shape of the other program's."""
    if name not in ours:
        raise ValueError(
            f"replay(weights): the model has no {name}, which the weights contain. Give the model of the original run, "
            f"or name the tensors as this model does: {_validate.shown(list(ours))}."
        )
    if ours[name].shape != theirs.shape:
        raise ValueError(
            f"replay(weights): {name} has the shape {theirs.shape} in the weights, but {ours[name].shape} in the "
            "model. Give the model of the run that the weights come from."
        )
    return ours[name]


def _gap(one: np.ndarray, other: np.ndarray) -> float:
    one, other = one.astype(np.float64), other.astype(np.float64)
    are_finite = np.isfinite(one), np.isfinite(other)
    if np.any(are_finite[0] != are_finite[1]):
        return np.inf
    return float(np.max(np.abs(one[are_finite[0]] - other[are_finite[0]]), initial=0))


def _named(difference: Difference) -> str:
    return difference.tensor + ("" if difference.client is None else f" of client {difference.client}")
