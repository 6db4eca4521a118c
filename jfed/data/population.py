"""Builds a `Population`: every client's examples end to end, checked before anything compiles.

A population has one array per leaf with the clients' rows one after another, and two integers per client
for the position and the number of its rows. It is built once on the host, in numpy; the result holds JAX
arrays. Mistakes that would later show as a NaN, a silent wrap-around or a wrong mean raise errors here.
Examples may be traced, as under `jax.grad`, and their values are then not checked; sizes and owners may not.

Notation: N clients, E examples.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import messages
from jfed._base import _validate
from jfed._training import _labels
from jfed._user_code._values import has_value
from jfed.core import Population, Tree
from jfed.data import _checks, _named_columns
from jfed.data.partition import natural


@messages.passes_doubts_on
def population(
    examples: Tree, size: Any, *, allow_empty: bool = False, num_classes: int | None = None, label: str = "y"
) -> Population:
    """Builds a population from rows that are already sorted by client.

    Numbers keep their values, and their types up to 32 bits: 64 bits become 32, unless `jax_enable_x64` is set. Images
    in uint8 take a quarter of the memory, but a model hardly learns from inputs of 0 to 255: divide them by 255, here
    or in the model.

    `examples` is a tree of arrays [E, ...], client 0's rows first; columns of pandas or pyarrow work too. `size`, [N]
    integers that sum to E, counts the rows of each client; 0 needs `allow_empty`. With `num_classes`, the leaf named
    `label` must hold labels in [0, num_classes), as in `check_labels`.

    >>> print(population({"x": np.ones((5, 2))}, [2, 3]).start)
    [0 2]
    """
    return _named_columns.remembered(_build("population", examples, size, allow_empty, num_classes, label), examples)


@messages.passes_doubts_on
def from_clients(
    clients: Sequence[Tree], *, allow_empty: bool = False, num_classes: int | None = None, label: str = "y"
) -> Population:
    """Builds a population from one tree of examples per client, leaves [E_i, ...].

    The trees have one structure. Other arguments are those of `population`.

    >>> print(from_clients([{"y": np.array([3, 1])}, {"y": np.array([2])}]).size)
    [2 1]
    """
    if not len(clients):
        raise ValueError(
            "from_clients(clients=[]): there must be a client, but the list is empty. Pass a list with the examples "
            "of each client, such as [{'x': x, 'y': y}, ...]."
        )
    row = _checks.row_of("from_clients(clients[0])", clients[0])
    clients = [_named_columns.in_order_of(f"from_clients(clients[{i}])", clients[0], x) for i, x in enumerate(clients)]
    parts = [_checks.rows_like(f"from_clients(clients[{i}])", tree, row) for i, tree in enumerate(clients)]
    joined = jax.tree.structure(row).unflatten(map(_joined, zip(*parts, strict=True)))
    built = _build("from_clients", joined, [len(leaves[0]) for leaves in parts], allow_empty, num_classes, label)
    return _named_columns.remembered(built, clients[0])


@messages.passes_doubts_on
def by_owner(
    examples: Tree,
    owner: Any,
    *,
    num_clients: int | None = None,
    allow_empty: bool = False,
    num_classes: int | None = None,
    label: str = "y",
) -> Population:
    """Builds a population from rows in any order and the client that owns each row.

    `owner` [E] holds integers in [0, N), as a partitioner returns them, or -1 to leave the row out. `num_clients` is N,
    by default one more than the largest owner. Other arguments are those of `population`.

    A client's rows keep their order in `examples`. Rows that are left out are not checked. Errors give row
    numbers of `examples`.

    >>> print(by_owner({"y": np.array([10, 11, 12, 13])}, [1, 0, -1, 1]).examples["y"])
    [11 10 13]
    """
    leaves = _checks.stored("by_owner", examples)
    rows = _checks.rows_of("by_owner", leaves)
    has_value("by_owner", "owner", owner, "Give owner as Python or numpy integers; only the examples may be traced")
    owner = _checks.as_array("by_owner(owner)", owner)
    if owner.shape != (rows,) or not np.issubdtype(owner.dtype, np.integer):
        raise ValueError(
            f"by_owner(owner={owner.dtype}{list(owner.shape)}): owner must be integers of shape [{rows}], one client "
            "id for each row. Use the result of a partitioner, or convert other ids, such as names, with "
            "partition.natural."
        )
    owner = _checks.unmasked("by_owner(owner)", owner)
    # Signed, since -1 has a meaning; numbers that only uint64 can hold become the largest int64, which is out of range.
    owner = (np.minimum(owner, 2**63 - 1) if owner.dtype.itemsize == 8 else owner).astype(np.int64)
    if num_clients is None:
        num_clients = int(owner.max(initial=-1)) + 1
        if num_clients == 0:
            raise ValueError(
                "by_owner(owner): every row is left out, because no owner is a client id of 0 or more. Assign at least "
                "one row to a client."
            )
        if num_clients > (2**31 - 1 if allow_empty else rows):
            raise ValueError(
                f"by_owner(owner): the largest client id is {num_clients - 1}, which implies {num_clients} clients, "
                f"but there are only {rows} rows. Renumber the client ids from 0 with partition.natural."
            )
    _validate.at_least_one("by_owner", "num_clients", num_clients, "leave it out to infer it from owner")
    bad = np.flatnonzero((owner < -1) | (owner >= num_clients))
    if bad.size:
        cure = "Raise num_clients" if owner[bad[0]] > 0 else "Replace this owner with -1"
        raise ValueError(
            f"by_owner(owner={int(owner[bad[0]])} at row {int(bad[0])}): an owner must be a client id in [0, "
            f"{num_clients}), or -1 to leave the row out. {cure}, or renumber the ids with partition.natural."
        )
    size = np.bincount(owner[owner >= 0], minlength=num_clients)
    order = np.argsort(owner, kind="stable")[rows - int(size.sum()) :]  # the -1s sort first
    tree = jax.tree.structure(examples).unflatten(leaf[order] for _, leaf in leaves)
    built = _build("by_owner", tree, size, allow_empty, num_classes, label, number=order)
    return _named_columns.remembered(built, examples)


@messages.passes_doubts_on
def split(population: Population, fraction: float, *, key: jax.Array) -> tuple[Population, Population]:
    """Splits each client's rows at random into `(train, test)`, two populations of the same N clients.

    `fraction`, in (0, 1), is the share of each client's rows to TRAIN on; 0.9 is usual. A client of `size` rows keeps
    `max(1, floor(fraction * size))` for training, and at least one row for testing if it has two or more. A client with
    one row has none to test on: its size in the test population is 0, and evaluation leaves it out. Rows keep their
    order.

    >>> whole = population({"y": np.arange(11)}, [10, 1])
    >>> train, test = split(whole, 0.8, key=jax.random.key(0))
    >>> print(train.size, test.size)
    [8 1] [2 0]
    """
    has_value("split", "fraction", fraction, "Give a Python float, and call split once for each fraction")
    if not 0 < fraction < 1:
        raise ValueError(
            f"split(fraction={fraction}): fraction must lie in (0, 1). It is the fraction of each client's rows to "
            "train on, and 0.9 is usual."
        )
    who, rows = _checks.owned_rows("split", population)
    start, size = np.asarray(population.start), np.asarray(population.size, np.int64)
    if not np.any(size >= 2):
        raise ValueError(
            "split(population): no client has two or more rows, so the test set would be empty. Split the examples "
            "into train and test before you assign them to clients."
        )
    # The small term keeps 0.29 * 100 = 28.999... at 29.
    kept = np.clip(np.floor(fraction * size + 1e-9), 1, np.maximum(size - 1, 1)).astype(np.int64)
    kept = np.minimum(kept, size)  # a client that was empty stays so
    place = rows - start[who]  # of a row within its client
    shuffled = np.lexsort((_checks.numpy_generator("split", key).random(who.size), who))
    to_train = np.empty(who.size, bool)
    to_train[shuffled] = place < kept[who]

    def part(mask: np.ndarray, sizes: np.ndarray) -> Population:
        examples = jax.tree.map(lambda x: _checks.on_host(x)[rows[mask]], population.examples)
        return _build("split", examples, sizes, True)

    return part(to_train, kept), part(~to_train, size - kept)


@messages.passes_doubts_on
def client(population: Population, i: int) -> Tree:
    """Returns the examples of client `i`: a tree of numpy arrays [size_i, ...] on the host.

    >>> client(population({"y": np.arange(5)}, [2, 3]), 1)["y"].tolist()
    [2, 3, 4]
    """
    n = population.size.shape[0]
    if not 0 <= i < n:
        raise ValueError(f"client(i={i}): i must lie in [0, {n}); the population has {n} clients.")
    first, size = (int(np.asarray(x)[i]) for x in (population.start, population.size))
    # Slicing a JAX array would compile again for every size.
    return jax.tree.map(lambda x: _checks.on_host(x)[first : first + size], population.examples)


def owner(population: Population) -> np.ndarray:
    """Returns the client that owns each row, [E] int32 on the host, or -1: the inverse of `by_owner`.

    >>> owner(population({"y": np.arange(5)}, [2, 3])).tolist()
    [0, 0, 1, 1, 1]
    """
    who, rows = _checks.owned_rows("owner", population)
    out = np.full(jax.tree.leaves(population.examples)[0].shape[0], -1, np.int32)
    out[rows] = who
    if np.any(lost := out[rows] != who):
        row = int(rows[np.argmax(lost)])
        raise ValueError(
            f"owner(population): row {row} has more than one owner, because the row ranges of clients overlap. Build "
            "the population with data.from_clients, which gives each client its own copy."
        )
    return out


@messages.passes_doubts_on
def align(*parts: tuple[Population, Sequence[str]]) -> tuple[Any, ...]:
    """Gives all parts of a data set the same clients in the same order.

    Readers leave out clients without examples, so parts may differ in their clients. But a personal model of client i
    must be evaluated on the examples of the same client.

    Each part is a pair `(population, names)`, as from `read_leaf`, `read_h5`, `read_sqlite` or `from_hugging_face`.
    Returns `(*populations, names)`: the clients of the first part, then those that only later parts have. A client has
    no rows in a part that lacks it: a sampler makes it an empty slot, and evaluation gives NaN.

    >>> train = population({"y": np.array([1, 1, 5, 9])}, [2, 1, 1]), ["ann", "bob", "cy"]
    >>> test = population({"y": np.array([9, 1])}, [1, 1]), ["cy", "ann"]
    >>> train, test, names = align(train, test)
    >>> print(names, train.size, test.size, test.examples["y"])
    ['ann', 'bob', 'cy'] [2 1 1] [1 0 1] [1 9]
    """
    names: list[Any] = []
    numbers = []
    for i, (population, own) in enumerate(parts):
        if len(own) != population.size.shape[0] or len(set(own)) != len(own):
            raise ValueError(
                f"align(parts[{i}]): {population.size.shape[0]} clients have {len(own)} names, {len(set(own))} of them "
                "different, but each client needs one unique name. Pass each pair (population, names) as its reader "
                "returned it."
            )
        number, names = natural(list(own), names)
        numbers.append(number)
    if len(parts) > 1 and len(names) == sum(map(len, numbers)):
        raise ValueError(
            f"align: none of the {len(names)} clients is in two parts (such as train and test), so there is nothing to "
            "align. If the splits are meant to have different clients, use them without align."
        )
    aligned = []
    for (population, _), number in zip(parts, numbers, strict=True):
        who = owner(population)
        who = np.where(who < 0, -1, number[who])
        aligned.append(by_owner(population.examples, who, num_clients=len(names), allow_empty=True))
    return *aligned, names


@messages.passes_doubts_on
def few_of_each(key: jax.Array, examples: Any, *, each: int, label: str = "y") -> dict[str, Any]:
    """Draws the same number of examples of every class, without replacement, class by class.

    `examples` is a dict of arrays [E, ...], whose leaf `label` holds the classes, and -100 where there is no label.

    >>> rows = {"x": np.arange(6), "y": np.array([0, 1, 0, 1, 1, 0])}
    >>> few_of_each(jax.random.key(0), rows, each=2)["y"].tolist()
    [0, 0, 1, 1]
    """
    _validate.at_least_one(
        "few_of_each", "each", each, "it is the number of examples to draw from each class, such as 10"
    )
    y = np.asarray(_checks.leaf_at("few_of_each", examples, label, "label"))
    with jax.ensure_compile_time_eval():
        order = np.asarray(jax.random.permutation(key, len(y)))
    classes = np.unique(y[~_labels.unlabelled(y)])
    rows = [order[y[order] == one][:each] for one in classes]
    if short := [i for i, found in enumerate(rows) if len(found) < each]:
        raise ValueError(
            f"few_of_each(each={each}): class {classes[short[0]]} has only {len(rows[short[0]])} examples. Lower "
            "`each`, or remove this class from the examples."
        )
    return {name: _checks.on_host(values)[np.concatenate(rows)] for name, values in examples.items()}


def _joined(leaves: Sequence[Any]) -> Any:
    return np.concatenate(leaves) if _validate.is_concrete(leaves) else jnp.concatenate(leaves)


def _build(
    where: str,
    examples: Tree,
    size: Any,
    allow_empty: bool,
    num_classes: int | None = None,
    label: str = "y",
    number: np.ndarray | None = None,
) -> Population:
    """Checks all parts and converts them to JAX; `number` [E] gives the rows' numbers for errors."""
    leaves = _checks.arrays(where, examples, number)
    examples = jax.tree.unflatten(jax.tree.structure(examples), [leaf for _, leaf in leaves])
    rows = _checks.rows_of(where, leaves)
    size = _checks.sizes(where, size, allow_empty)
    if size.sum() != rows:
        raise ValueError(
            f"{where}(size): the sizes sum to {size.sum()} but there are {rows} rows. Give each client's number of "
            f"rows, so that the sizes sum to {rows}."
        )
    _checks.check_finite(where, leaves, number)
    if num_classes is not None:
        y = _checks.leaf_named(where, examples, label, "label")
        _checks.check_labels_of(where, y, num_classes, number)
    start = np.cumsum(size) - size
    on_device = jax.tree.structure(examples).unflatten(_checks.as_jax(where, name, leaf) for name, leaf in leaves)
    with jax.ensure_compile_time_eval():
        return Population(on_device, jnp.asarray(start.astype(np.int32)), jnp.asarray(size.astype(np.int32)))
