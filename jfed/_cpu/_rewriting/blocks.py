"""Cuts the axes of a map into the blocks that `jfed/_cpu/_kernels/map.h` brings into its registers, row by row.

A block spans the last three axes. If its rows would be short, or it would read few numbers of each line of the cache,
it spans those that an estimate of the time prefers.
"""

import functools
import itertools
import math
from collections.abc import Collection, Sequence
from typing import NamedTuple

from jfed._cpu._kernels import library
from jfed._cpu._rewriting.views import Shape, View, merged

_BLOCK = 2048  # numbers of a register, at most
_SHORT_BLOCK = 512  # below that, a block takes longer to set up than the nearest cache saves
_CACHED = 3072  # numbers of all registers together that stay in the nearest cache, beside the dense streams
_CHUNK = 128 if library.has_wide_vectors() else 64  # numbers that an instruction computes at once, at most
_LINE = 16  # numbers of a line of the cache
_ROW = 128  # numbers that are worth a block of their own
_FEW = 64  # terms of a reduction, which are accumulated in whole blocks of outputs; `_LINE` if they are adjacent
_PAGE = 1024  # numbers of a page of memory
_WORTH_A_SEARCH = 2**14  # numbers of a map
_SLOW = 1.0  # cycles for a number of each stream, from which on other blocks are tried
_CLEARLY = 0.7  # of the estimated time, below which they are taken


class Axis(NamedTuple):
    """One of a map, or several that all its streams can take as one."""

    size: int
    is_reduced: bool
    strides: Shape  # in each stream


def of(views: Sequence[View], order: Shape, reduced: Collection[int]) -> tuple[list[Axis], list[int], list[int]]:
    """The axes of a pass with the reduced ones last, the length of a block along each, and the three that it spans."""
    shape = views[0].shape
    runs = merged((shape[axis], *(view.strides[axis] for view in views)) for axis in order)
    # A reduced axis never joins one that is kept, since only it has the stride 0 in a reduction's view.
    output = next((i for i, view in enumerate(views) if reduced and _reduces(view, reduced)), None)
    axes = [Axis(size, output is not None and strides[output] == 0, tuple(strides)) for size, *strides in runs]
    axes = [Axis(1, False, (0,) * len(views))] * 3 + axes
    candidates = list(range(len(axes)))
    terms = math.prod(axis.size for axis in axes if axis.is_reduced)
    if terms < (_LINE if axes[-1].is_reduced else _FEW):
        candidates = [i for i in candidates if not axes[i].is_reduced]
    spanned, tiles = candidates[-3:], [1] * len(axes)
    for i, tile in zip(spanned, _tiles([axes[i] for i in spanned], may_transpose=output is None), strict=True):
        tiles[i] = tile
    if math.prod(shape) >= _WORTH_A_SEARCH:
        spanned, tiles = map(list, _or_faster(tuple(axes), tuple(spanned), tuple(tiles)))
    used = [i for i, axis in enumerate(axes) if i in spanned or axis.size > 1]
    used.sort(key=lambda i: axes[i].is_reduced)
    return [axes[i] for i in used], [tiles[i] for i in used], [used.index(i) for i in spanned]


def _tiles(spanned: Sequence[Axis], *, may_transpose: bool) -> list[int]:
    """The lengths of a block along its three axes. Unless it transposes, it is cut short only along the outermost."""
    outer, middle, inner = spanned
    pairs = list(zip(middle.strides, inner.strides, strict=True))
    has_gaps = any(along == 1 and across not in (0, inner.size) for across, along in pairs)
    has_row_values = any(along == 0 and across != 0 for across, along in pairs)
    moves = [pair == (0, 1) and down != 0 for pair, down in zip(pairs, outer.strides, strict=True)]
    repeats_rows = any(moves) and middle.size * inner.size <= _BLOCK
    fills_chunks = inner.size % _CHUNK == 0 or inner.size >= _SHORT_BLOCK
    is_long = inner.size >= _ROW
    if (has_gaps and (is_long or fills_chunks)) or (is_long and fills_chunks and (has_row_values or repeats_rows)):
        return [1, 1, _tile(inner.size, 1)]  # one row, which needs no copy
    if may_transpose and inner.size * _LINE > _BLOCK and any(across == 1 and along > 1 for across, along in pairs):
        return [1, min(middle.size, _LINE), _tile(inner.size, _LINE)]  # so that it reads whole lines
    copied = sum(pair not in ((inner.size, 1), (0, 0)) for pair in pairs)
    block = min(_BLOCK, max(_CACHED // max(copied, 1), _SHORT_BLOCK, math.lcm(inner.size, _CHUNK)))
    tiles, length = list[int](), 1
    for axis in reversed(spanned):
        tiles.insert(0, _tile(axis.size, length, block if middle.size > 1 else _BLOCK))
        length = length * tiles[0] if tiles[0] == axis.size else _BLOCK
    return tiles


@functools.lru_cache(1024)
def _or_faster(axes: tuple[Axis, ...], spanned: Shape, tiles: Shape) -> tuple[Shape, Shape]:
    """These blocks, or others that are clearly faster."""
    usual = cycles(axes, spanned, tiles)
    if usual < _SLOW * len(axes[0].strides):
        return spanned, tiles
    others = []
    for inner, middle in itertools.permutations(range(2, len(axes)), 2):  # the first three have the length 1
        rest = [i for i in range(len(axes)) if i not in (inner, middle)]
        for outer, row in itertools.product({0, *rest[-2:]}, (_ROW // 2, _ROW, _SHORT_BLOCK)):
            others.append(((outer, middle, inner), _filled(axes, (outer, middle, inner), row)))
    best = min((one for one in others if _accumulates(axes, *one)), key=lambda one: cycles(axes, *one))
    return best if cycles(axes, *best) < _CLEARLY * usual else (spanned, tiles)


def _filled(axes: Sequence[Axis], spanned: Shape, row: int) -> Shape:
    """The lengths along all axes of a large block whose rows have at most so many numbers."""
    tiles, length = [1] * len(axes), 1
    for i in reversed(spanned):
        tiles[i] = _tile(axes[i].size, length, row if i == spanned[-1] else _BLOCK)
        length *= tiles[i]
    return tuple(tiles)


def _accumulates(axes: Sequence[Axis], spanned: Shape, tiles: Shape) -> bool:
    """Whether the last block of a reduction lies in a register as the others do."""
    long = [i for i in spanned if tiles[i] > 1]
    return not any(axes[i].is_reduced and axes[i].size % tiles[i] for i in long[1:])


def cycles(axes: Sequence[Axis], spanned: Shape, tiles: Shape) -> float:
    """Estimates the time that a map takes to move the numbers at one place of all its streams."""
    length, row = math.prod(tiles), tiles[spanned[-1]]
    terms = [-(-axis.size // tile) for axis, tile in zip(axes, tiles, strict=True) if axis.is_reduced]
    streams = list(zip(*(axis.strides for axis in axes), strict=True))
    of_block = 100 + len(streams) * (80 if length % _CHUNK else 40)
    total = (of_block + 0.1 * len(streams) * max(length, _CHUNK)) / length
    for strides in streams:
        block, step = merged((tiles[i], strides[i]) for i in spanned), strides[spanned[-1]]
        whole = [(axis.size, stride) for axis, stride in zip(axes, strides, strict=True)]
        pairs = zip(axes, strides, strict=True)
        if not any(stride for _, stride in block):
            total += 40 / length
        elif terms and all((stride == 0) == axis.is_reduced for axis, stride in pairs if axis.size > 1):  # its result
            total += _folding(row, step) / min(math.prod(terms), 32)
        elif [stride for _, stride in block] != [1]:
            total += _copying(row, step) + 12 / _used_of_a_line(block) - 12 / _used_of_a_line(whole)
    return total


def _folding(row: int, step: int) -> float:
    """The cycles for each number of a row that is combined with totals which are `step` apart."""
    if step == 0:
        return 30 / row + 0.2
    return 16 / row + (4 if row < 2 * _LINE or step > 1 else 0.5)


def _copying(row: int, step: int) -> float:
    """The cycles for each number of a row whose numbers are `step` apart."""
    if step == 0:
        return 16 / row + 0.15
    if step == 1:
        return (16 + min(1.5 * (row % _LINE), 6)) / row + 0.15
    return 16 / row + (2.5 if abs(step) > _PAGE else 1.5)


def _used_of_a_line(axes: Sequence[Shape]) -> float:
    """How many numbers of a line of the cache lie on some axes `(size, stride)`."""
    return min(math.prod(min(size, _LINE / abs(stride)) for size, stride in axes if 0 < abs(stride) < _LINE), _LINE)


def _reduces(view: View, reduced: Collection[int]) -> bool:
    """Whether a view has the stride 0 along the reduced axes alone."""
    return all((view.strides[axis] == 0) == (axis in reduced) for axis, size in enumerate(view.shape) if size > 1)


def _tile(size: int, inner: int, block: int = _BLOCK) -> int:
    """The length of a block along an axis, if it has `inner` numbers at each place; blocks hold whole chunks."""
    most = max(block // inner, 1)
    if size <= most:
        return size
    unit = _CHUNK // math.gcd(inner, _CHUNK)
    while unit > most:
        unit //= 2
    blocks = -(-size // (most // unit * unit))
    return -(-size // (blocks * unit)) * unit
