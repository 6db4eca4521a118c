"""Checks populations, labels and keys, and converts arrays of other libraries, before anything compiles.

Mistakes that would later show as a NaN, a silent wrap-around or a wrong mean raise errors here. These arrays become
plain numpy arrays; all others raise an error that names the cure:

| input | result |
|---|---|
| the byte order of FITS, IDX, netCDF or old HDF5 files | the machine's byte order |
| a masked array, as netCDF readers give | its data, if no entry is masked |
| an object array or a list of equal rows, as pandas and pickled `.npy` files have | one array |
| a column of pandas or pyarrow, a tensor, any other object with `__array__` | its array |
| a traced array of examples | itself; only its shape and dtype are checked |

Notation: N clients, E examples.
"""

import contextlib
from collections.abc import Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._base import _validate
from jfed._training import _labels, _linked
from jfed._user_code._values import has_value
from jfed.core import Population, Tree

MOST_ROWS = 2**31 - 1  # start and size are int32


def check(
    population: Population, *, num_classes: int | None = None, label: str = "y", allow_empty: bool = False
) -> None:
    """Checks a population that was built by hand.

    As in the builders of `jfed.data`, leaves must have one length and be finite, and each client must have rows, all
    of which exist. With `num_classes`, the leaf `label` must hold labels in [0, num_classes).

    >>> from jfed.data import population
    >>> check(population({"y": np.array([0, 1, 2])}, [1, 2]), num_classes=2)  # doctest: +ELLIPSIS
    Traceback (most recent call last):
    ...
    ValueError: check(num_classes=2): label 2 at row 2 is outside [0, 2); ...
    """
    leaves = arrays("check", population.examples)
    sizes("check", population.size, allow_empty)
    owned_rows("check", population)
    check_finite("check", leaves)
    if num_classes is not None:
        check_labels_of("check", leaf_named("check", population.examples, label, "label"), num_classes)


def check_labels(y: Any, num_classes: int) -> None:
    """Checks that integer labels, [E] or [E, ...], can index `num_classes` logits.

    The rule is that of the losses: -100 marks a missing label. Where each position of a sequence has a label, -1 marks
    padding; elsewhere it is refused, since it may be a class.
    """
    check_labels_of("check_labels", y, num_classes, for_regression="skip this check")


def check_labels_of(
    where: str,
    y: Any,
    num_classes: int,
    number: np.ndarray | None = None,
    *,
    for_regression: str = "leave out num_classes",
) -> None:
    """Checks labels like `check_labels`; errors name `where`, and the rows by `number` [E] if it is given."""
    y = on_host(y)
    _validate.at_least_one(where, "num_classes", num_classes, "count the model's logits, one for each class")
    if not y.ndim or not np.issubdtype(y.dtype, np.integer):
        cure = "y.argmax(-1) if they are one-hot rows, or " if y.ndim > 1 and y.shape[-1] == num_classes else ""
        raise ValueError(
            f"{where}: the labels are {y.dtype}{list(y.shape)}, but labels must be integers, with one row for each "
            f"example. Use {cure}y.astype('int32') if they are class numbers. For regression targets, {for_regression}."
        )
    wrong = ~_labels.unlabelled(y) & ((y < 0) | (y >= num_classes))
    _labels.refuse(f"{where}(num_classes={num_classes})", y, wrong, num_classes, number)


def leaf_named(where: str, examples: Tree, name: str, argument: str = "") -> Any:
    """Returns the leaf `name` of a dict of examples; `argument` is that by which the user can name another."""
    if not isinstance(examples, dict):
        raise ValueError(
            f"{where}: the examples are of type {type(examples).__name__}, not a dict. Give them as a dict of arrays "
            f"that has the key {name!r}."
        )
    leaf = leaf_at(where, examples, name, argument)
    _linked.check_changeable(f"{where}({argument}={name!r})" if argument else where, leaf)
    return leaf


def leaf_at(where: str, examples: Any, name: str, argument: str = "") -> Any:
    """Returns `examples[name]` of any mapping or frame, or raises an error that lists its keys."""
    if not hasattr(examples, "keys") or name in examples:
        return examples[name]
    found = f"the examples have no key {name!r}, only {list(examples)}"
    if argument:
        raise ValueError(f"{where}({argument}={name!r}): {found}. Pass the right key as {argument}=.")
    raise ValueError(
        f"{where}: {found}. Store the {'labels or targets' if name == 'y' else 'inputs'} under the key {name!r}."
    )


def owned_rows(where: str, population: Population) -> tuple[np.ndarray, np.ndarray]:
    """Lists all owned rows and their clients, client after client: `(clients, rows)`, each int64 [sum of sizes]."""
    rows = rows_of(where, arrays(where, population.examples))
    start, size = np.asarray(population.start, np.int64), np.asarray(population.size, np.int64)
    if (bad := (size < 0) | (start < 0) | (start + size > rows)).any():
        i = np.argmax(bad)
        raise ValueError(
            f"{where}(population): client {i} owns rows [{start[i]}, {start[i] + size[i]}) of {rows} rows in all, "
            "which is not a valid range. Build the population with data.population(examples, size), which computes the "
            "ranges."
        )
    who = np.repeat(np.arange(size.size), size)
    return who, np.repeat(start - (np.cumsum(size) - size), size) + np.arange(who.size)


def numpy_generator(where: str, key: jax.Array) -> np.random.Generator:
    """Makes a numpy generator from a JAX key, for host work on millions of rows that should not compile."""
    typed = isinstance(key, jax.Array) and jax.dtypes.issubdtype(key.dtype, jax.dtypes.prng_key)
    if not typed or key.ndim or not _validate.is_concrete(key):
        raise ValueError(
            f"{where}(key={key!r}): key must be a single new-style key that is not traced. Make it with "
            f"jax.random.key(0), and call {where} outside jit."
        )
    with jax.ensure_compile_time_eval():
        return np.random.default_rng(np.asarray(jax.random.key_data(key)).ravel())


def arrays(where: str, examples: Tree, number: np.ndarray | None = None) -> list[tuple[str, np.ndarray]]:
    """Lists the name and host array of every leaf, in the machine's byte order; `number` as in `check_labels_of`."""
    return [
        (name, native(unmasked(f"{_of_examples(where)}: leaf {name}", leaf, number)))
        for name, leaf in stored(where, examples)
    ]


def stored(where: str, examples: Tree) -> list[tuple[str, np.ndarray]]:
    """Lists the name and host array of every leaf without a copy: its byte order and its mask stay."""
    out = []
    for path, leaf in jax.tree_util.tree_leaves_with_path(examples):
        name = jax.tree_util.keystr(path) or "examples"
        array = as_array(f"{_of_examples(where)}: leaf {name}", leaf) if _validate.is_concrete(leaf) else leaf
        if array.dtype.kind in "OSTUMm":
            raise ValueError(
                f"{_of_examples(where)}: leaf {name} holds {array.dtype}, not numbers; encode it as integers first. "
                "For ids or text labels, use data.partition.natural."
            )
        out.append((name, array))
    return out


def rows_of(where: str, leaves: list[tuple[str, np.ndarray]]) -> int:
    """Returns the number of rows, which all leaves must share."""
    if not leaves:
        raise ValueError(
            f"{_of_examples(where)}: there are no arrays. Give a tree of arrays with one row for each example, such as "
            "{'x': x, 'y': y}."
        )
    if scalars := [name for name, leaf in leaves if leaf.ndim == 0]:
        raise ValueError(
            f"{_of_examples(where)}: leaf {scalars[0]} is a single number, but it must be an array with one row for "
            "each example. Remove this leaf, or join the values of all examples with np.stack."
        )
    first, rows = leaves[0][0], leaves[0][1].shape[0]
    for name, leaf in leaves:
        if leaf.shape[0] != rows:
            raise ValueError(
                f"{_of_examples(where)}: the leaves differ in their number of rows ({first} has {rows}, {name} has "
                f"{leaf.shape[0]}). Give every array one row for each example, and stack examples that are in a list "
                "with np.stack."
            )
    if rows > MOST_ROWS:
        raise ValueError(
            f"{where}(examples): {rows} rows are more than int32 can count ({MOST_ROWS}). Split the data into several "
            "smaller populations."
        )
    return rows


def row_of(where: str, tree: Tree) -> Tree:
    """Describes one row of the examples `tree`: a `jax.ShapeDtypeStruct` for each leaf."""
    leaves = [leaf for _, leaf in stored(where, tree)]
    if not leaves or any(leaf.ndim == 0 for leaf in leaves):
        raise ValueError(
            f"{where}: a client must be a tree of arrays with one row for each example, such as {{'x': x, 'y': y}}. "
            "Stack the client's examples into arrays first, with np.stack."
        )
    return jax.tree.structure(tree).unflatten(jax.ShapeDtypeStruct(x.shape[1:], native(x[:0]).dtype) for x in leaves)


def rows_like(where: str, tree: Tree, row: Tree, size: int | None = None) -> list[np.ndarray]:
    """Returns the leaves of one client, which must be `size` rows like `row`; by default any number that all share."""
    if jax.tree.structure(tree) != jax.tree.structure(row):
        raise ValueError(
            f"{where}: its structure {jax.tree.structure(tree)} is not the first client's {jax.tree.structure(row)}. "
            "Give every client the same leaves (the same dict keys)."
        )
    leaves = arrays(where, tree)
    size = rows_of(where, leaves) if size is None else size
    for (name, leaf), one in zip(leaves, jax.tree.leaves(row), strict=True):
        if leaf.shape != (size, *one.shape) or leaf.dtype != one.dtype:
            cure = "Use one shape and dtype for the rows of all clients"
            if leaf.shape[:1] != (size,):
                cure = f"Load {size} rows in every array of this client, or correct its entry in the source's `size`"
            raise ValueError(
                f"{where}: leaf {name} is {leaf.dtype}{list(leaf.shape)}, expected {one.dtype}{[size, *one.shape]}. "
                f"{cure}."
            )
    return [leaf for _, leaf in leaves]


def sizes(where: str, size: Any, allow_empty: bool) -> np.ndarray:
    """Returns the numbers of rows of all clients, [N] int64; none may be negative, or 0 unless that is allowed."""
    has_value(where, "size", size, "Give size as Python or numpy integers; only the examples may be traced")
    size = unmasked(f"{where}(size)", as_array(f"{where}(size)", size))
    if size.ndim != 1 or not size.size or not np.issubdtype(size.dtype, np.integer):
        raise ValueError(
            f"{where}(size={size.dtype}{list(size.shape)}): size must be integers in a non-empty 1-D array. Give the "
            "number of rows of each client, such as [100, 50]."
        )
    size = size.astype(np.int64)
    if np.any(size < 0):
        i = int(np.argmin(size))
        raise ValueError(
            f"{where}(size): client {i} has {size[i]} rows, which is negative. Give every client a size of at least 0."
        )
    if not allow_empty and np.any(size == 0):
        empty = np.flatnonzero(size == 0)
        raise ValueError(
            f"{where}: client {int(empty[0])} has no rows (empty clients: {empty.size}). Remove empty clients, "
            "renumber the client ids with partition.natural, or give the partitioner min_size=1. To keep empty "
            "clients, pass allow_empty=True."
        )
    return size


def check_finite(where: str, leaves: list[tuple[str, np.ndarray]], number: np.ndarray | None = None) -> None:
    """Raises a `ValueError` if a floating leaf holds a NaN or an infinity; `number` as in `check_labels_of`."""
    for name, leaf in filter(_validate.is_concrete, leaves):
        # jnp knows bfloat16 and its kin as floating; numpy does not.
        if jnp.issubdtype(leaf.dtype, jnp.inexact) and not (good := np.isfinite(leaf)).all():
            row = _number(np.argmin(good.reshape(len(leaf), -1).all(axis=1)), number)
            counted = " (counted from 0 through all clients in order)" if where == "from_clients" else ""
            fix = "give the row the owner -1 to leave it out" if where == "by_owner" else "remove the row"
            raise ValueError(
                f"{where}(examples): leaf {name} holds a NaN or an infinity, first in row {row}{counted}. Correct the "
                f"value, or {fix}."
            )


def _of_examples(where: str) -> str:
    """The opening of an error about examples; `where` is a function, or already names one of its clients."""
    return f"{where}(examples)" if where.isidentifier() else where


def _number(row: Any, number: np.ndarray | None) -> int:
    return int(row if number is None else number[row])


def as_jax(where: str, name: str, leaf: np.ndarray) -> jax.Array:
    """Converts a leaf to a JAX array, or raises an error where JAX would silently wrap or overflow it."""
    with np.errstate(over="ignore"), jax.ensure_compile_time_eval():  # the check below reports it with the leaf's name
        out = jnp.asarray(leaf)
    if out.dtype == leaf.dtype or not leaf.size:
        return out
    if jnp.issubdtype(out.dtype, jnp.inexact):
        if not np.isfinite(np.asarray(out)).all():
            raise ValueError(
                f"{where}(examples): leaf {name} has values that are too large for {out.dtype}, to which JAX converts "
                "them. Scale the values down, or call jax.config.update('jax_enable_x64', True)."
            )
    elif leaf.min() < jnp.iinfo(out.dtype).min or leaf.max() > jnp.iinfo(out.dtype).max:
        raise ValueError(
            f"{where}(examples): leaf {name} has {leaf.dtype} values beyond {out.dtype}, which JAX would corrupt. "
            "Renumber the values from 0, or call jax.config.update('jax_enable_x64', True)."
        )
    return out


def as_array(what: str, values: Any) -> np.ndarray:
    """Converts an array of any library, or nested lists, to an array; errors call it `what`.

    The dtype is object only if values are mixed, missing or beyond 64 bits. An array is not copied: its byte order and
    its mask stay.

    >>> rows = np.empty(2, object)
    >>> rows[:] = [np.ones(3), np.zeros(3)]
    >>> as_array("x", rows).shape
    (2, 3)
    """
    if isinstance(values, Mapping):
        is_in_examples = ": leaf " in what
        fix = "convert it to a plain dict of arrays with dict(...)" if is_in_examples else "give its values as a list"
        raise ValueError(f"{what} is a {type(values).__name__}, not an array; {fix}.")
    array = values if isinstance(values, np.ma.MaskedArray) else _stacked(what, values)
    if array.dtype == object and array.ndim:
        values = array.tolist()
        array = _stacked(what, values)
    if array.dtype.kind in "SU" and isinstance(values, list):  # numpy turns numbers among text into text
        objects = np.array(values, object)
        array = array if all(isinstance(value, str | bytes) for value in objects.ravel().tolist()) else objects
    if array.dtype == object and not array.ndim:
        raise ValueError(
            f"{what} is a {type(values).__name__}, not an array; convert it to a numpy array. For a sparse matrix, "
            "call .toarray()."
        )
    if array.dtype.names:
        raise ValueError(
            f"{what} is a table with the columns {list(array.dtype.names)}, not a plain array. Pass the columns in a "
            f"dict, as in {{{array.dtype.names[0]!r}: table[{array.dtype.names[0]!r}], ...}}."
        )
    return array


def on_host(leaf: Any) -> Any:
    """Converts a leaf of examples to numpy, unless it is traced."""
    return np.asarray(leaf) if _validate.is_concrete(leaf) else leaf


def native(array: np.ndarray) -> np.ndarray:
    """Converts an array to the machine's byte order and to at most 64 bits a real number; copies only if needed.

    >>> native(np.array([1, 2], ">i4")).dtype.isnative
    True
    """
    wide = {"g": np.float64, "G": np.complex128}  # long doubles, which jax does not take
    if array.dtype.isnative and array.dtype.char not in wide:
        return array
    return array.astype(wide.get(array.dtype.char, array.dtype.newbyteorder("=")))


def unmasked(what: str, array: np.ndarray, number: np.ndarray | None = None) -> np.ndarray:
    """Returns the data of a masked array; `number` as in `check_labels_of`."""
    if not isinstance(array, np.ma.MaskedArray):
        return array
    if np.ma.is_masked(array):
        row = _number(np.argwhere(np.ma.getmaskarray(array))[0][0], number)
        raise ValueError(
            f"{what} has masked entries, first in row {row}; fill them with array.filled(value), or remove the row (in "
            "data.by_owner, the owner -1 leaves a row out)."
        )
    return array.data


def _stacked(what: str, values: Any) -> np.ndarray:
    try:
        return np.asarray(values)
    except ValueError as error:
        reason = str(error)
        with contextlib.suppress(ValueError):  # a row may itself be ragged
            shapes = [list(np.shape(row)) for row in values]
            if at := next((i for i, shape in enumerate(shapes) if shape != shapes[0]), 0):
                reason = f"row 0 has {shapes[0]}, row {at} has {shapes[at]}"
        raise ValueError(
            f"{what}: rows differ in shape ({reason}). Pad or resize the rows so that all have one shape."
        ) from error
