"""Reads PyTorch's data sets into arrays."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from PIL import Image

from jfed import messages, tree
from jfed._host import _machine, _torch
from jfed.core import Population, Tree
from jfed.data.download import with_progress
from jfed.data.population import population

_LARGEST_STREAM = 2**32  # bytes of a data set without a length, which may never end
_LONGEST_STREAM = 10**7
_REREAD = 8  # items, to notice generators other than the global ones
_AUGMENTATIONS = {
    "RandomCrop": "shift(4)",
    "RandomHorizontalFlip": "flip()",
    "RandomResizedCrop": "resized_crop()",
    "RandomErasing": "hole(8)",
    "ColorJitter": "colour_jitter()",
    "RandomGrayscale": "grey()",
}


@messages.passes_doubts_on
def from_torch(dataset: Any, *, channels_last: bool = False, item: Callable | None = None) -> Tree | Population:
    """Reads a `torch.utils.data.Dataset` into examples, or a list with one for each client into a population.

    Each item is read once, with its transforms. So a random transform would stay as it was drawn, and an error names
    the augmentation that replaces it. A long read reports its progress. The examples may take half of the free memory,
    and those of a data set without a length at most 4 GiB and 10 million items.

    Data sets whose `class_to_idx` disagree are refused.

    Args:
      dataset: whose items are pairs `(x, y)`, single inputs or dicts, of tensors, arrays, numbers or PIL images. A list
        of such items serves too.
      channels_last: whether images become [height, width, channels], as jfed's models and augmentations take them. It
        moves the first axis of the arrays that have the most axes.
      item: turns an item of another form into such a pair or dict, as `lambda item: item[:2]` does.

    Returns:
      `{"x": ..., "y": ...}`, or the keys of the dicts, with a row for each item; for a list, a `Population` of these.
    """
    torch = _torch.package()
    parts = dataset if _are_clients(dataset) else [dataset]
    for part in parts:
        _check(part)
    check_classes("from_torch", parts)

    def row_of(one: Any) -> Tree:
        return _row(one if item is None else item(one), channels_last)

    sizes = [0] * len(parts)
    rows: list[Tree] = []
    count = sum(map(len, parts)) if all(hasattr(part, "__len__") for part in parts) else None
    items = ((client, one) for client, part in enumerate(parts) for one in _items(part))
    with _torch.seeded(0):  # so that a resumed run has the same examples
        before = torch.get_rng_state().tolist(), _torch.host_generators()
        for client, one in items if count is None else with_progress(items, count, "examples read"):
            row = row_of(one)
            if not rows:
                first, most = _shapes(row), _most_items(row, count)
            if _shapes(row) != first:
                raise ValueError(
                    f"from_torch: item {sizes[client]} of data set {client} has the shapes {_shapes(row)}, but the "
                    f"first item has {first}. Resize or pad all items to one shape, with a transform or with a "
                    "function given as item=."
                )
            if len(rows) >= most:
                raise ValueError(
                    f"from_torch: the data set has not ended after {most:,} items, which is the most that jfed reads "
                    "into memory. Give a data set that yields fewer items."
                )
            rows.append(row)
            sizes[client] += 1
        has_drawn = before != (torch.get_rng_state().tolist(), _torch.host_generators())
        if has_drawn or _changes(parts[0], rows, row_of):
            raise _frozen_draws(parts)
    if not all(sizes):
        raise ValueError(f"from_torch: data set {sizes.index(0)} has no items. Give only data sets that are not empty.")
    examples = jax.tree.map(lambda *leaves: np.stack(leaves), *rows)
    return population(examples, sizes) if _are_clients(dataset) else examples


def is_dataset(value: Any) -> bool:
    """Whether a value is one of PyTorch's data sets or loaders, or a list of them."""
    first = value[0] if type(value) in (list, tuple) and value else value
    return _torch.is_a(first, "utils.data.Dataset") or _torch.is_a(first, "utils.data.DataLoader")


def check_classes(where: str, datasets: Sequence[Any]) -> None:
    """Refuses data sets that give one class different numbers, as two `ImageFolder`s do if one lacks a folder."""
    seen: dict[Any, Any] = {}
    for dataset in datasets:
        while _torch.is_a(dataset, "utils.data.Subset"):
            dataset = dataset.dataset
        numbers = getattr(dataset, "class_to_idx", None)
        if not isinstance(numbers, Mapping) or getattr(dataset, "target_transform", None) is not None:
            continue
        if name := next((name for name, number in numbers.items() if seen.setdefault(name, number) != number), None):
            raise ValueError(
                f"{where}: the class {name!r} has the label {seen[name]} in one data set, and {numbers[name]} in "
                "another. Read the parent folder of all the data sets with data.read_images, or make the labels agree "
                "with a target_transform."
            )


def _are_clients(given: Any) -> bool:
    if type(given) not in (list, tuple):
        return False
    is_list_of_items = (isinstance(part, list) and all(isinstance(x, tuple | Mapping) for x in part) for part in given)
    return is_dataset(given) or (bool(given) and all(is_list_of_items))


def _check(dataset: Any) -> None:
    if _torch.is_a(dataset, "utils.data.DataLoader"):
        raise ValueError(
            "from_torch: it needs a Dataset, not a DataLoader, because jfed makes the batches itself. Give "
            "loader.dataset, or a Subset of it if the loader's sampler picks only some items."
        )
    has_items = hasattr(dataset, "__len__") and hasattr(dataset, "__getitem__")
    if isinstance(dataset, str | Mapping) or not (has_items or _is_stream(dataset)):
        raise ValueError(
            f"from_torch({type(dataset).__name__}): this is not a PyTorch data set. Give a torch.utils.data.Dataset "
            "with __len__ and __getitem__, or a list with one for each client."
        )


def _is_stream(dataset: Any) -> bool:
    return _torch.is_a(dataset, "utils.data.IterableDataset")


def _items(dataset: Any) -> Iterator[Any]:
    return iter(dataset) if _is_stream(dataset) else (dataset[i] for i in range(len(dataset)))


def _row(item: Any, channels_last: bool) -> Tree:
    if not isinstance(item, Mapping):
        parts = item if isinstance(item, tuple | list) else [item]
        if len(parts) > 2:
            raise ValueError(
                f"from_torch: an item of the data set has {len(parts)} parts, but jfed expects (input, label). Select "
                "these two with item=, as in item=lambda item: item[:2]."
            )
        item = dict(zip("xy", parts, strict=False))
    row = _arrays(item)
    if not channels_last:
        return row
    rank = max(2, *(x.ndim for x in jax.tree.leaves(row)))
    return jax.tree.map(lambda x: np.moveaxis(x, 0, -1) if x.ndim == rank else x, row)


def _arrays(value: Any) -> Tree:
    if isinstance(value, Mapping):
        return {name: _arrays(x) for name, x in value.items()}
    if isinstance(value, tuple | list) and not all(map(np.isscalar, value)):
        return tuple(map(_arrays, value))
    x = np.moveaxis(np.atleast_3d(np.array(value)), -1, 0) if isinstance(value, Image.Image) else _torch.array(value)
    if x.dtype.kind in "OSU":
        raise ValueError(
            f"from_torch: an item holds a {type(value).__name__}, which is not numeric. Give a function as item= that "
            "drops this value or converts it to a number."
        )
    return x


def _shapes(row: Tree) -> Tree:
    return jax.tree.map(np.shape, row)


def _most_items(row: Tree, count: int | None) -> int:
    each, room = max(1, tree.nbytes(row)), _machine.free_memory() / 2
    if count is None:
        return min(int(min(room, _LARGEST_STREAM) // each), _LONGEST_STREAM)
    if count * each > room:
        raise ValueError(
            f"from_torch: {count:,} items need {count * each / 1e9:.1f} GB, more than half of the free memory. Keep "
            "images as uint8, or use data.from_loader, which loads each client only when it trains."
        )
    return count


def _changes(dataset: Any, rows: Sequence[Tree], row_of: Callable) -> bool:
    """Whether the first items differ when they are read again."""
    if _is_stream(dataset):
        return False
    again = [row_of(dataset[i]) for i in range(min(_REREAD, len(dataset)))]
    return not jax.tree.all(jax.tree.map(lambda a, b: a.tobytes() == b.tobytes(), again, rows[: len(again)]))


def replacements(holders: Sequence[Any]) -> str:
    """Words for the augmentations of jfed that replace the random transforms of some data sets or transforms."""
    names = dict.fromkeys(name for name in _classes_in(holders) if name in _AUGMENTATIONS or name.startswith("Rand"))
    words = [
        f"data.augment.{_AUGMENTATIONS[name]} for {name}"
        if name in _AUGMENTATIONS
        else f"your own function (key, x) -> x for {name}"
        for name in names
    ]
    return ", ".join(words) or "data.augment.crop_flip(), or your own function (key, x) -> x"


def _frozen_draws(parts: Sequence[Any]) -> ValueError:
    return ValueError(
        "from_torch: the data set is random, but would be read only once for all epochs. Remove its random "
        "transforms, read it with channels_last=True, and pass `augment` to local.sgd or compare, such as "
        f"{replacements(parts)}; or fix one draw with from_torch([dataset[i] for i in range(len(dataset))])."
    )


def _classes_in(value: Any, depth: int = 8) -> Iterator[str]:
    """The names of the classes of a data set and of its transforms."""
    yield type(value).__name__
    held = [getattr(value, name, None) for name in ("dataset", "datasets", "transform", "transforms")]
    for part in value[:20] if isinstance(value, list | tuple) else held:
        if part is not None and depth:
            yield from _classes_in(part, depth - 1)
