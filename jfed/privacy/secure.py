"""Secure aggregation that keeps the saving of compression, and that decrypts only a sum of enough updates.

Quantised arrays are rounded to a grid that all clients share, as in Prasad et al. 2022 (arXiv:2207.12779), and added
modulo the smallest power of two that cannot overflow. `_grid` has the rule for each array's range. A message under
differential privacy has a known norm instead, and is rotated.

Notation: C updates of a sum at most, A quantised arrays, b bits of the quantiser, L = 2^(b - 1) - 1 levels above 0.
"""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import tree
from jfed._base import _marks, _noise, _origins, _validate
from jfed._storage._checkpoints.additions import Addition
from jfed._training import _keys
from jfed._training._summands import OnGrid, Protection, Static, Wide, is_on_grid, packed, signed, unpacked
from jfed.core import Cohort, Precise, Shared, Summation, Tree
from jfed.privacy import _grid, _rotation, _unrounded, discrete, summing
from jfed.privacy._grid import levels_of

_FIRST_RANGE = 2.0**-7  # one that is too small only shortens the first step
_DEVIATIONS = 3.5  # that the grid of a rotated message covers
_WORD = 32
_FRACTION = 16  # bits of a level, by which a number is rounded up or down
_WIDER = 2.0**16  # the range of a `Wide` array over that of an update
_WIDENING = 6  # doublings of the range of numbers that are not quantised, after a round in which one lay beyond it
_MOST_DOUBLINGS = 60


@dataclasses.dataclass(frozen=True)
class _NoName:
    """The key of a node's child that has the path of the node itself."""

    def __str__(self) -> str:
        return ""


@jax.tree_util.register_pytree_with_keys_class
@dataclasses.dataclass(frozen=True)
class _Ranges:
    """The state of a secure sum. In the checkpoints of version 0.8 and earlier, it is `of_grid` alone."""

    of_grid: jax.Array  # [A]
    doublings: Addition  # [] int32, of `largest`

    def tree_flatten_with_keys(self) -> tuple[tuple, None]:
        return ((_NoName(), self.of_grid), (jax.tree_util.GetAttrKey("doublings"), self.doublings)), None

    @classmethod
    def tree_unflatten(cls, _: None, children: tuple) -> "_Ranges":
        return cls(*children)


def _without_doublings(state: Tree) -> Tree:
    """A method's state without the part that a checkpoint of a secure sum may lack."""

    def is_ranges(node: Any) -> bool:
        return isinstance(node, _Ranges)

    return jax.tree.map(lambda node: node.of_grid if is_ranges(node) else node, state, is_leaf=is_ranges)


@_origins.recorded
def secure_aggregation(*, fewest: int = 3, largest: float = 10.0, masks: bool = True) -> Summation:
    """Sums messages under masks, without undoing the compression of the uplink.

    With `compress.quantize(b)`, a number takes `ceil(log2(2 L C + 1))` bits: 14 for 4 bits and 1,000 clients. Clients
    share the levels by their weights, and the range follows their largest magnitudes. Numbers beyond the grid are sent
    as its end; a method such as SCAFFOLD, whose server tracks the clients' states, shortens the whole message instead.
    Sketches, `random_k` and `rotate` are added as they are sent, and the server decodes their sum. Any other number
    takes 32 bits, as in `secure_sum`. Running statistics, scalars and shares such as prototypes take 64, and may be
    65,536 times as large. If one of these lies beyond its range, it is clipped, or the message shortened, in that round
    only: the range is 64 times as wide from then on, and the metric `"widened"` is 1. The metrics `"saturated"` and
    `"beyond_grid"` count the numbers beyond their range.

    To set the range of `quantize`, the sum also shows the server a histogram of the clients' largest magnitudes in each
    array. A client with about k times the mean weight counts k times in it.

    A round in which too few clients report is discarded: it changes no state, and has the metrics `"too_few"` = 1 and
    `"reports"` = 0. FedBuff sums each buffer.

    Args:
      fewest: the smallest number of updates whose sum the server may decrypt. With 2, each client can compute the
        other's update from the new model.
      largest: the first range of a number that is not quantised; see `fixed_point`.
      masks: whether clients agree on keys and send masked, packed messages. False gives the same bits much faster.

    Returns:
      A `Summation` to pass as a method's `summed_as`.

    Raises:
      ValueError: when traced, if the messages of the uplink cannot be added up, as those of `top_k`.

    >>> from jfed import algorithms, compress, local
    >>> work = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.5))
    >>> fedavg = algorithms.fedavg(work, uplink=compress.quantize(4), summed_as=secure_aggregation(fewest=1000))
    """
    _validate.whole_number(
        "secure_aggregation", "fewest", fewest, "the sum of one update would reveal that update to the server", low=2
    )
    _validate.flags("secure_aggregation", masks=masks)
    fine, masking = summing.fixed_point(largest=largest), summing.masks() if masks else None
    coarse = summing.fixed_point(largest=_WIDER * largest)

    def if_enough(clients: Cohort) -> tuple[jax.Array, Cohort]:
        enough = jnp.sum(clients.without_repeats().weight > 0) >= fewest
        return enough, clients._replace(weight=jnp.where(enough, clients.weight, 0.0))

    def prepare(state: _Ranges, shared: Shared, clients: Cohort) -> dict:
        slots, ranges = len(clients.ids), state.of_grid
        if _most(clients) < fewest:
            raise ValueError(
                f"secure_aggregation(fewest={fewest}): a round has at most {_most(clients)} updates, so every sum "
                "would be discarded. Lower `fewest`, or sample more clients in a round."
            )
        weights = jnp.where(jnp.isfinite(clients.weight) & (clients.weight > 0), clients.weight, 0.0)
        heavier = clients._replace(weight=jnp.ldexp(clients.weight, state.doublings.value))  # a range follows weights
        return {
            "most": Static(_most(clients)),
            "ranges": jnp.broadcast_to(ranges, (slots, len(ranges))),
            "shares": _grid.shares(weights, _most(clients)) if len(ranges) else None,
            "fine": fine.prepare((), shared, heavier),
            "wide": coarse.prepare((), shared, heavier),
            "masks": masking and masking.prepare((), shared, if_enough(clients)[1]),
        }

    def encode(message: Tree, shared: Shared, client: Cohort, row: dict) -> dict:
        message = _unrounded.refused("secure_aggregation", message)
        nodes, structure = _nodes(message, row)
        others = [None if isinstance(x, OnGrid | Wide) else x for x in nodes]
        codes = _rounded([x for x in nodes if is_on_grid(x)], shared, client, row)
        codes["fine"] = fine.encode(
            Precise(others) if isinstance(message, Precise) else others, shared, client, row["fine"]
        )
        if wide := {place: x.values for place, x in enumerate(nodes) if isinstance(x, Wide)}:
            codes["wide"] = coarse.encode(Precise(wide), shared, client, row["wide"])
        codes["fine"]["saturated"] += row.get("unfit", jnp.uint32(0))
        codes["structure"] = Static(structure)
        if masking is None:
            return codes
        return unpacked(packed(masking.encode(codes, shared, client, row["masks"])), codes)

    def decode(total: dict, state: _Ranges, shared: Shared, clients: Cohort, rows: dict) -> tuple[Tree, Tree, dict]:
        ranges, (enough, counted) = state.of_grid, if_enough(clients)
        if masking is not None:
            total = masking.decode(total, (), shared, counted, rows["masks"])[0]
        total = tree.select(enough, total, tree.zeros(total))
        others, _, metrics = fine.decode(total["fine"], (), shared, clients, rows["fine"])
        others = others.message if isinstance(others, Precise) else others
        if "wide" in total:
            wide, _, more = coarse.decode(total["wide"], (), shared, clients, rows["wide"])
            others = [wide.message.get(place, x) for place, x in enumerate(others)]
            metrics = optax.tree.add(metrics, more)
        quantised = iter(_summed(total, ranges, rows["shares"], shared))
        message = total["structure"].value.unflatten([next(quantised) if x is None else x for x in others])
        widened = (metrics["saturated"] > 0).astype(jnp.int32)
        doublings = jnp.minimum(state.doublings.value + _WIDENING * widened, _MOST_DOUBLINGS)
        beyond = metrics["saturated"] + total.get("beyond", jnp.uint32(0))
        metrics = {"saturated": beyond, "beyond_grid": beyond, "widened": widened}
        if len(ranges):
            bits = tuple(bits for _, bits, _ in total["like"].value)
            this = _grid.Round(shared.round, jnp.sum(counted.weight > 0), _most(clients), bits)
            ranges = _grid.next_ranges(ranges, total, this)
        after = _Ranges(ranges, state.doublings._replace(value=doublings))
        return message, after, metrics | {"too_few": (~enough).astype(jnp.int32)}

    def init(message: Tree) -> _Ranges:
        arrays = sum(map(is_on_grid, jax.tree.leaves(message, is_leaf=is_on_grid)))
        return _Ranges(jnp.full(arrays, _FIRST_RANGE), Addition(jnp.zeros((), jnp.int32), jnp.array(True)))

    _marks.add(encode, protects=Protection(fewest=fewest, fitted=_fitted))
    return _unrounded.declared(Summation(init, prepare, encode, decode, by_clients=True), _within_ranges)


def _nodes(message: Tree, row: dict) -> tuple[list, Any]:
    """The arrays of a message with their marks, shortened if it has been fitted to the grid; and its structure."""
    if "fit" in row:
        message = jax.tree.map(lambda x: row["fit"] * x, message)
    return jax.tree.flatten(message, is_leaf=lambda node: isinstance(node, OnGrid | Wide))


def _within_ranges(message: Tree, shared: Shared, client: Cohort, row: dict) -> list:
    """What the codes of a message would stand for without rounding."""
    ranges = iter(row["ranges"])

    def one(node: Any) -> Tree:
        if not is_on_grid(node):
            return summing.saturated(node, row["wide" if isinstance(node, Wide) else "fine"]["most"])
        largest = next(ranges) * row["shares"].weight
        return _within_norm(node, shared) if node.is_unit else summing.saturated(node, largest)

    return list(map(one, _nodes(message, row)[0]))


def _within_norm(array: OnGrid, shared: Shared) -> jax.Array:
    """The same for a private message, which is shortened a little to leave room for rounding."""
    rotated = _rotation.rotated(array.values, _seed(shared))
    longest = _steps_in_norm(rotated.size, array.bits)
    in_steps = summing.saturated(rotated * discrete._steps(longest, rotated.size), levels_of(array.bits))
    return _rotation.rotated_back(in_steps / longest, len(array.values), _seed(shared))


def _most(clients: Cohort) -> int:
    """C."""
    return min(len(clients.ids), clients.drawn.at_most or len(clients.ids))


def _rounded(arrays: list[OnGrid], shared: Shared, client: Cohort, row: dict) -> dict:
    """A client's codes, each with the bits of their sum, and its report on their magnitudes."""
    key, most = jax.random.fold_in(jax.random.fold_in(shared.key, _keys.GRID), client.ids), row["most"].value
    codes, peaks, beyond = [], [], jnp.uint32(0)
    for i, array in enumerate(arrays):
        if array.is_unit:
            whole, magnitudes = _rounded_within_norm(array, shared, key)
        else:
            drawn = _noise.bits(_noise.words(key), array.values.shape, stream=i)
            whole = _rounded_at_random(array, row["ranges"][i], row["shares"], drawn)
            magnitudes = jnp.abs(array.values.astype(jnp.float32) / (row["ranges"][i] * row["shares"].weight))
            magnitudes /= row.get("fit", 1)
        codes.append(OnGrid(whole.astype(jnp.uint32), (2 * levels_of(array.bits) * most).bit_length()))
        peaks.append(jnp.zeros(()) if array.is_unit else jnp.max(magnitudes, initial=0.0))
        beyond += jnp.sum(magnitudes > 1, dtype=jnp.uint32)
    report = _grid.report(jnp.array(peaks, jnp.float32), beyond, row["shares"], most) if arrays else {}
    return report | {"codes": codes, "like": Static(tuple((x.values.shape, x.bits, x.is_unit) for x in arrays))}


def _rounded_at_random(array: OnGrid, largest: jax.Array, own: _grid.Shares, drawn: jax.Array) -> jax.Array:
    """Adds in integers: a compiler may fuse a float's product and sum in one program, and round twice in another."""
    column = _grid.BITS.index(array.bits)
    unit, levels = own.unit[column], own.levels[column]
    share = jnp.clip(array.values.astype(jnp.float32) / (largest * unit), -own.weight / unit, own.weight / unit)
    fine = jnp.round(share * (levels_of(array.bits) << _FRACTION)).astype(jnp.int32)
    return jnp.clip((fine + (drawn >> (_WORD - _FRACTION)).astype(jnp.int32)) >> _FRACTION, -levels, levels)


def _fitted(weighted: Tree, row: dict) -> tuple[jax.Array, dict]:
    """The factor with which no number of a message lies beyond its range, and the row by which `encode` applies it."""
    ranges, peaks, unfit = iter(row["ranges"]), [jnp.zeros(())], jnp.uint32(0)
    for node in _nodes(weighted, row)[0]:
        if is_on_grid(node):
            peaks.append(jnp.max(jnp.abs(node.values), initial=0.0) / (next(ranges) * row["shares"].weight))
            continue
        (values,), most = jax.tree.leaves(node), row["wide" if isinstance(node, Wide) else "fine"]["most"]
        peaks.append(jnp.max(jnp.abs(values.astype(float)), initial=0.0) / most)
        unfit += jnp.sum(jnp.abs(values.astype(float)) > most, dtype=jnp.uint32)
    factor = 1 / jnp.clip(jnp.nan_to_num(jnp.max(jnp.array(peaks, float))), 1.0, 1e30)
    return factor, row | {"fit": factor, "unfit": unfit}


def _summed(total: dict, ranges: jax.Array, shares: _grid.Shares, shared: Shared) -> list[OnGrid]:
    """The floats that the sums of codes stand for."""
    arrays = []
    for i, (codes, (shape, bits, is_unit)) in enumerate(zip(total["codes"], total["like"].value, strict=True)):
        whole = signed(codes).astype(float)
        if is_unit:
            values = _rotation.rotated_back(whole / _steps_in_norm(whole.size, bits), shape[0], _seed(shared))
        else:
            values = whole * (ranges[i] * shares.unit[0, _grid.BITS.index(bits)] / levels_of(bits))
        arrays.append(OnGrid(values, bits, is_unit))
    return arrays


def _seed(shared: Shared) -> jax.Array:
    """That of the round's rotation."""
    return _noise.words(jax.random.fold_in(shared.key, _keys.GRID))[0]


def _steps_in_norm(numbers: int, bits: int) -> float:
    return levels_of(bits) * math.sqrt(numbers) / _DEVIATIONS


def _rounded_within_norm(array: OnGrid, shared: Shared, key: jax.Array) -> tuple[jax.Array, jax.Array]:
    """The codes of a private message, and the magnitudes of its numbers over the end of the grid."""
    rotated = _rotation.rotated(array.values, _seed(shared))
    longest, levels = _steps_in_norm(rotated.size, array.bits), levels_of(array.bits)
    if array.bits < 3:
        raise ValueError(
            f"quantize({array.bits}): under differential privacy, the rounding error of so few bits would use up the "
            "whole clipping norm. Quantise to at least 3 bits."
        )
    in_steps = rotated * discrete._steps(longest, rotated.size)
    (whole,) = discrete._rounded([jnp.clip(in_steps, -levels, levels)], key, longest)
    return jnp.clip(whole, -levels, levels), jnp.abs(in_steps) / levels
