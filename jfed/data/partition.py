"""Partitioners, which assign the rows of a pooled data set to clients.

A partitioner is a pure function of a random key, the labels, [E] integers of any values but -100, which means no label,
or only their number E, and keyword-only hyperparameters. It returns the owner of each row, [E] int32;
`jfed.data.by_owner` makes a population of them. Every partitioner assigns every row to exactly one of the N clients and
finishes for any arguments. Where it guarantees a smallest size `min_size`, it moves rows and never draws without end; 0
allows empty clients. Partitioners work in numpy, seeded by the JAX key, so that millions of rows need no compile.

Sources: McMahan et al. 2017 (arXiv:1602.05629) for `shards`; Karimireddy et al. 2020 (arXiv:1910.06378) for
`similarity`; Yurochkin et al. 2019 (arXiv:1905.12022) for `dirichlet` and Li et al. 2022 (arXiv:2102.02079)
for it and `classes`; Li et al. 2020 (arXiv:1812.06127) for sizes that follow a power law or a lognormal.

Notation: N clients, E examples, K classes.
"""

from collections.abc import Hashable, Iterable, Sequence
from typing import Any

import jax
import numpy as np

from jfed._base import _validate
from jfed._training import _labels
from jfed.data import _dirichlet, _label_owners
from jfed.data._checks import as_array, native, numpy_generator, unmasked


def iid(key: jax.Array, num_examples: int, *, num_clients: int) -> np.ndarray:
    """Assigns rows to clients at random; two clients' sizes differ by at most one row (IID).

    >>> print(np.bincount(iid(jax.random.key(0), 10, num_clients=4)))
    [3 3 2 2]
    """
    _check("iid", num_examples, num_clients, 1, None)
    owner = np.empty(num_examples, np.int32)
    owner[numpy_generator("iid", key).permutation(num_examples)] = np.arange(num_examples) % num_clients
    return owner


def shards(key: jax.Array, labels: Any, *, num_clients: int, shards_per_client: int = 2) -> np.ndarray:
    """Sorts rows by label, cuts them into equal shards, and assigns each client a few random shards.

    With 200 shards of 300 rows and two shards per client this is the "pathological" MNIST split of McMahan
    et al. 2017. The sort is stable: rows of one label keep their order. Shards differ by at most one row. If no label
    has fewer rows than a shard, a shard holds at most two labels.

    >>> labels = np.repeat(np.arange(4), 6)
    >>> owner = shards(jax.random.key(0), labels, num_clients=4)
    >>> max(len(set(labels[owner == i])) for i in range(4))
    2
    """
    labels = _classes("shards", labels)
    _validate.at_least_one("shards", "shards_per_client", shards_per_client, "two is usual")
    _check("shards", labels.size, num_clients, shards_per_client, "shards_per_client")
    num_shards = num_clients * shards_per_client
    owner_of_shard = numpy_generator("shards", key).permutation(num_shards) // shards_per_client
    owner = np.empty(labels.size, np.int32)
    owner[np.argsort(labels, kind="stable")] = owner_of_shard[np.arange(labels.size) * num_shards // labels.size]
    return owner


def similarity(key: jax.Array, labels: Any, *, num_clients: int, similarity: float) -> np.ndarray:
    """Assigns a share `similarity` of the rows at random, and the other rows sorted by label in equal stretches.

    With `similarity` 1 this is `iid`. With 0 each client holds one stretch of the sorted rows, the first clients
    those of the lowest labels. The choice of the random rows and the order within a label are random too. Source:
    Karimireddy et al. 2020, section 7, which uses 0, 0.1 and 1; its s is 100 times `similarity`.

    Guarantees:
      * Two clients' sizes differ by at most one row, and so do their numbers of sorted rows.
      * `round(similarity * E)` rows are assigned at random.

    >>> similarity(jax.random.key(0), np.repeat([0, 1], 3), num_clients=2, similarity=0.0).tolist()
    [0, 0, 0, 1, 1, 1]
    """
    labels = _classes("similarity", labels)
    _validate.within(
        "similarity", "similarity", similarity, 0.0, 1.0, "0 splits the data sorted by label, and 1 gives IID clients"
    )
    _check("similarity", labels.size, num_clients, 1, None)
    rng = numpy_generator("similarity", key)
    shuffled = rng.permutation(labels.size)
    at_random, rest = np.split(shuffled, [round(float(similarity) * labels.size)])
    rest = rest[np.argsort(labels[rest], kind="stable")]
    cut = np.diff(np.arange(num_clients + 1) * rest.size // num_clients)  # sorted rows of each client
    size = np.full(num_clients, labels.size // num_clients)
    # The larger clients are those with more sorted rows, so that no client has more sorted rows than rows.
    size[np.argsort(-cut, kind="stable")[: labels.size % num_clients]] += 1
    owner = np.empty(labels.size, np.int32)
    owner[rest] = np.repeat(np.arange(num_clients), cut)
    owner[at_random] = np.repeat(np.arange(num_clients), size - cut)
    return owner


def classes(key: jax.Array, labels: Any, *, num_clients: int, classes_per_client: int) -> np.ndarray:
    """Gives each client a fixed number of random labels, and divides the rows of a label equally among its owners.

    This is the partition `#C = k` of NIID-Bench (Li et al. 2022, section 4.1). As in its code, client i has the label
    of rank i mod K, and k - 1 random others. That code fails if a label has no owner, and gives empty shares if a label
    has more owners than rows; here random clients then exchange a label. PFLlib's `pat` is another partition, in which
    a label always comes with the same others.

    Guarantees:
      * Every row has an owner, and every client has k labels with at least one row each.
      * If labels have too few rows for that, a client has fewer labels, but at least one; never more.
      * The rows of a label are divided so that two owners differ by at most one row.

    Args:
      key: a random key.
      labels: [E] integers.
      num_clients: N.
      classes_per_client: k; NIID-Bench takes 1, 2 and 3.

    Returns:
      The owner of each row, [E] int32.

    >>> labels = np.repeat(np.arange(4), 6)
    >>> owner = classes(jax.random.key(0), labels, num_clients=6, classes_per_client=2)
    >>> [len(set(labels[owner == i])) for i in range(6)]
    [2, 2, 2, 2, 2, 2]
    """
    labels = _classes("classes", labels)
    _validate.at_least_one("classes", "classes_per_client", classes_per_client, "two is usual")
    _check("classes", labels.size, num_clients, 1, None)
    _, label, count = np.unique(labels, return_inverse=True, return_counts=True)
    if classes_per_client > count.size:
        raise ValueError(
            f"classes(classes_per_client={classes_per_client}): there are only {count.size} labels; ask for fewer "
            f"classes per client, at most {count.size}."
        )
    if num_clients * classes_per_client < count.size:
        raise ValueError(
            f"classes(num_clients={num_clients}, classes_per_client={classes_per_client}): each of the {count.size} "
            f"labels needs a client, so num_clients * classes_per_client must be at least {count.size}. Raise "
            "num_clients or classes_per_client."
        )
    rng = numpy_generator("classes", key)
    return _label_owners.drawn(rng, label, num_clients, classes_per_client)


def dirichlet(key: jax.Array, labels: Any, *, num_clients: int, alpha: float, min_size: int = 1) -> np.ndarray:
    """Splits examples among clients with class shares drawn from a Dirichlet distribution.

    For each class, shares over the N clients are drawn from a symmetric Dirichlet distribution (Yurochkin et al. 2019;
    Li et al. 2022), so that sizes differ too. Papers give this name to three partitions: the code of those two is
    `dirichlet_capped`, and `dirichlet_equal` draws each client's shares over classes. Flower's
    `DirichletPartitioner` draws the same shares but rounds down, which gives its last client a row of nearly every
    class; here the rounding is random.

    Guarantees:
      * Every row has one owner, every client at least `min_size` rows.
      * With `min_size=0` the expected number of rows of a client in a class, given its share, is the
        share times the rows of the class.
      * It finishes without NaN for every finite alpha > 0. Below 0.1 a client has nearly one class; above 100 the
        partition is nearly IID.

    >>> labels = np.repeat(np.arange(3), 100)
    >>> owner = dirichlet(jax.random.key(0), labels, num_clients=5, alpha=0.1, min_size=10)
    >>> bool(np.bincount(owner, minlength=5).min() >= 10)
    True
    """
    labels = _classes("dirichlet", labels)
    _validate.positive("dirichlet", "alpha", alpha, "0.5 is usual, and a smaller alpha gives more label skew")
    _check("dirichlet", labels.size, num_clients, min_size)
    rng = numpy_generator("dirichlet", key)
    _, label, count = np.unique(labels, return_inverse=True, return_counts=True)
    shuffled = rng.permutation(labels.size)
    by_class = np.split(shuffled[np.argsort(label[shuffled], kind="stable")], np.cumsum(count)[:-1])
    owner = np.empty(labels.size, np.int32)
    for rows in by_class:
        shares = np.exp(_dirichlet.log_shares(rng, float(alpha), num_clients))
        owner[rows] = np.repeat(np.arange(num_clients), _apportion(rng, shares, rows.size))
    return _fill_up(rng, owner, num_clients, min_size)


def dirichlet_capped(key: jax.Array, labels: Any, *, num_clients: int, alpha: float, min_size: int = 10) -> np.ndarray:
    """Splits examples by the Dirichlet partition of MOON and PFLlib, which caps the size of clients.

    Each class, from the lowest label, is divided by Dirichlet shares among the clients that are still below the mean
    size E / N. All is drawn again until every client has `min_size` rows. Their code may draw for ever; this function
    draws at most 1000 times, fewer if K N is large, then warns and fills small clients from the largest ones.

    Args:
      key: a random key.
      labels: [E] integers.
      num_clients: N.
      alpha: the concentration; a smaller one gives more label skew.
      min_size: the rows of the smallest client; MOON takes 10, and PFLlib 40.

    Returns:
      The owner of each row, [E] int32.

    >>> np.bincount(dirichlet_capped(jax.random.key(0), np.arange(400) % 4, num_clients=4, alpha=1e-9)).tolist()
    [100, 100, 100, 100]
    """
    labels = _classes("dirichlet_capped", labels)
    _validate.positive("dirichlet_capped", "alpha", alpha, "0.5 is usual, and a smaller alpha gives more label skew")
    _check("dirichlet_capped", labels.size, num_clients, min_size)
    rng = numpy_generator("dirichlet_capped", key)
    place, count = _sorted_by_class(rng, labels)
    owner = _dirichlet.capped(rng, count, num_clients, float(alpha), min_size)
    return _fill_up(rng, owner[place].astype(np.int32), num_clients, min_size)


def dirichlet_equal(key: jax.Array, labels: Any, *, num_clients: int, alpha: float) -> np.ndarray:
    """Splits examples by the Dirichlet partition of FedDyn and FedDC, in which sizes differ by at most one row.

    Each client draws Dirichlet shares over the classes. Then, row by row, a random client that is not full draws a
    class by its shares, among the classes that have rows left.

    Args:
      key: a random key.
      labels: [E] integers.
      num_clients: N.
      alpha: the concentration of each class; that of Hsu et al. 2019 (arXiv:1909.06335) is K times as large.

    Returns:
      The owner of each row, [E] int32.

    >>> np.bincount(dirichlet_equal(jax.random.key(0), np.arange(100) % 4, num_clients=3, alpha=0.3)).tolist()
    [34, 33, 33]
    """
    labels = _classes("dirichlet_equal", labels)
    _validate.positive(
        "dirichlet_equal", "alpha", alpha, "0.3 and 0.6 are usual, and a smaller alpha gives more label skew"
    )
    _check("dirichlet_equal", labels.size, num_clients, 1, None)
    rng = numpy_generator("dirichlet_equal", key)
    place, count = _sorted_by_class(rng, labels)
    return _dirichlet.equal(rng, count, num_clients, float(alpha))[place]


def quantity_lognormal(
    key: jax.Array, num_examples: int, *, num_clients: int, sigma: float, min_size: int = 1
) -> np.ndarray:
    """Assigns rows at random to clients whose sizes follow a lognormal distribution.

    `sigma` is the standard deviation of the logarithm of a size; 0 is IID. These are the unbalanced sizes of FedDyn.

    >>> np.bincount(quantity_lognormal(jax.random.key(0), 100, num_clients=4, sigma=0.0)).tolist()
    [25, 25, 25, 25]
    """
    _validate.at_least_zero("quantity_lognormal", "sigma", sigma, "0 gives clients of equal size, and 1 is usual")
    _check("quantity_lognormal", num_examples, num_clients, min_size)
    rng = numpy_generator("quantity_lognormal", key)
    return _by_weight(rng, rng.standard_normal(num_clients), float(sigma), num_examples, min_size)


def quantity_power_law(
    key: jax.Array, num_examples: int, *, num_clients: int, exponent: float, min_size: int = 1
) -> np.ndarray:
    """Assigns rows at random to clients whose sizes follow a power law.

    The size of the r-th largest client is proportional to r ** -exponent: 0 is IID, 1 is Zipf's law. Ranks and rows are
    random. What the code of Li et al. 2020 calls a power law is drawn from a lognormal distribution instead.

    >>> sorted(np.bincount(quantity_power_law(jax.random.key(0), 110, num_clients=3, exponent=1.0)).tolist())
    [20, 30, 60]
    """
    _validate.at_least_zero("quantity_power_law", "exponent", exponent, "0 gives clients of equal size, and 1 is usual")
    _check("quantity_power_law", num_examples, num_clients, min_size)
    rng = numpy_generator("quantity_power_law", key)
    return _by_weight(rng, -np.log(1 + rng.permutation(num_clients)), float(exponent), num_examples, min_size)


def natural(ids: Iterable[Hashable], names: Sequence[Hashable] = ()) -> tuple[np.ndarray, list]:
    """Numbers the owners given in the data, such as writers, users or hospitals; also labels that are text.

    `ids`, [E], are an array or any hashable objects; none may be missing, and the number 101 is the same id as "101".
    Returns `(owner, names)`: [E] int32, and the N ids by number, first the `names` given, then new ids in order of
    appearance. For the test part pass the `names` of the training part, so that an id has the same number in both.

    >>> owner, names = natural(["ann", "bob", "ann"])
    >>> owner, names
    (array([0, 1, 0], dtype=int32), ['ann', 'bob'])
    >>> natural(["bob", "cy"], names)
    (array([1, 2], dtype=int32), ['ann', 'bob', 'cy'])
    """
    number = {name: i for i, name in enumerate(_labels.ids("natural(names)", names))}
    if len(number) < len(names):
        raise ValueError(
            f"natural(names): the {len(names)} names hold only {len(number)} different values. Remove the duplicates "
            "from names."
        )
    rows, again = None, slice(None)
    if hasattr(ids, "__array__"):
        array = unmasked("natural(ids)", np.asanyarray(ids))
        if array.ndim != 1:
            raise ValueError(
                f"natural(ids={array.dtype}{list(array.shape)}): ids must have shape [E], with one id for each "
                "example. Flatten the array first."
            )
        if array.dtype.kind != "O":  # numpy sorts where a dict would hash millions of Python objects
            values, first, code = np.unique(array, return_index=True, return_inverse=True)
            order = np.argsort(first)
            array, rows, again = values[order], first[order], np.argsort(order)[code]
        ids = array.tolist()
    names, ids, owner = list(names), list(ids), []
    for one, key in zip(ids, _labels.ids("natural(ids)", ids, rows), strict=True):
        owner.append(number.setdefault(key, len(names)))
        if owner[-1] == len(names):
            names.append(one)
    return np.asarray(owner, np.int32)[again], names


def _classes(
    where: str, labels: Any, if_unlabelled: str = "Partition the unlabelled rows separately, with partition.iid"
) -> np.ndarray:
    if isinstance(labels, dict):
        raise ValueError(f'{where}(labels=dict): it needs only the array of labels, so pass examples["y"].')
    labels = as_array(f"{where}(labels)", labels)
    if labels.ndim != 1 or not np.issubdtype(labels.dtype, np.integer):
        cure = "Give each example one class"
        if labels.ndim == 1:
            cure = "Convert text or float classes with partition.natural, or bin regression targets with np.digitize"
        elif labels.ndim == 2:
            cure += ", with labels[:, 0] for a single column or labels.argmax(1) for one-hot rows"
        raise ValueError(
            f"{where}(labels={labels.dtype}{list(labels.shape)}): labels must be a 1-D array of integers. {cure}."
        )
    labels = native(unmasked(f"{where}(labels)", labels))
    if (missing := labels == _labels.NO_LABEL).any():
        raise ValueError(
            f"{where}(labels): row {np.argmax(missing)} is unlabelled (its label is {_labels.NO_LABEL}), so it cannot "
            f"be assigned by class. {if_unlabelled}."
        )
    return labels


def _sorted_by_class(rng: np.random.Generator, labels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns each row's place [E] in an order by label that is random within a label, and the rows [K] by label."""
    order = np.lexsort((rng.random(labels.size), labels))
    return np.argsort(order), np.unique(labels, return_counts=True)[1]


def _check(where: str, num_examples: int, num_clients: int, each: int, name: str | None = "min_size") -> None:
    fix = "give the number of examples, such as len(labels)"
    if _validate.is_whole(num_examples):
        fix = "give a data set with at least one example"
    _validate.at_least_one(where, "num_examples", num_examples, fix)
    _validate.at_least_one(where, "num_clients", num_clients, "100 is usual")
    _validate.whole_number(where, str(name), each, "1 is usual")
    if num_clients * each > num_examples:
        what = f"{name}={each}, " if name else ""
        raise ValueError(
            f"{where}({what}num_clients={num_clients}): {num_clients} clients of at least {each} row(s) each need more "
            f"than the {num_examples} rows of the data; use fewer clients{f' or a smaller {name}' if each > 1 else ''}."
        )


def _apportion(rng: np.random.Generator, shares: np.ndarray, total: int) -> np.ndarray:
    """Divides `total` rows into whole numbers [N], each within one of its share and with its share as the mean."""
    ends = np.cumsum(shares)
    # One random offset for all cuts; rounding down would give the first clients too little in every class.
    cuts = np.minimum(np.floor(ends / ends[-1] * total + rng.random()), total).astype(np.int64)
    cuts[-1] = total
    return np.diff(cuts, prepend=0)


def _by_weight(rng: np.random.Generator, z: np.ndarray, scale: float, num_examples: int, min_size: int) -> np.ndarray:
    """Assigns random rows to clients whose sizes are proportional to exp(scale * z); returns the owners [E]."""
    with np.errstate(over="ignore"):
        size = _apportion(rng, np.exp(scale * (z - z.max())), num_examples)
    give, need = _transfers(size, min_size)
    owner = np.empty(num_examples, np.int32)
    owner[rng.permutation(num_examples)] = np.repeat(np.arange(z.size), size - give + need)
    return owner


def _transfers(size: np.ndarray, min_size: int) -> tuple[np.ndarray, np.ndarray]:
    """Computes how many rows each client gives and needs, [N] both, so that all reach `min_size`.

    The result is that of moving rows one at a time, always from the largest client: the largest clients
    are reduced to a common level, which bisection finds.
    """
    need = np.maximum(min_size - size, 0)
    missing = int(need.sum())
    low, high = min_size, int(size.max())  # the level `low` frees enough rows, because N * min_size <= E
    while low < high:
        level = (low + high + 1) // 2
        low, high = (level, high) if np.maximum(size - level, 0).sum() >= missing else (low, level - 1)
    give = np.maximum(size - low, 0) if missing else np.zeros_like(size)
    give[np.flatnonzero(give)[: int(give.sum()) - missing]] -= 1  # the surplus is less than one row per giver
    return give, need


def _fill_up(rng: np.random.Generator, owner: np.ndarray, num_clients: int, min_size: int) -> np.ndarray:
    """Moves random rows from the largest clients to those below `min_size`; changes `owner` in place."""
    size = np.bincount(owner, minlength=num_clients)
    give, need = _transfers(size, min_size)
    if not need.any():
        return owner
    order = np.lexsort((rng.random(owner.size), owner))  # by owner, at random within
    place = np.arange(owner.size) - np.repeat(np.cumsum(size) - size, size)
    moved = order[place < np.repeat(give, size)]
    owner[rng.permutation(moved)] = np.repeat(np.arange(num_clients), need)
    return owner
