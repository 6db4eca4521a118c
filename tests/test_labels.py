"""Every function that takes labels means the same by them."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed import data, models, vertical
from jfed._training import _labels
from jfed.parallel.layers import tensor
from jfed.vertical import trees

KEY = jax.random.key(0)
RNG = np.random.default_rng(0)
X = RNG.normal(size=(24, 2)).astype(np.float32)
Y = (X[:, 0] + RNG.normal(size=24) > 0).astype(np.int32)
IDENTITY = models.from_pair(lambda key: (), lambda params, x: x)
NET = vertical.split({"bank": IDENTITY}, IDENTITY, holder="bank")
TRANSFER = vertical.transfer(IDENTITY, IDENTITY)


def transferred(x, y):
    batch = {"source": x, "target": 2 * x, "y": y, "present": {"target": jnp.ones(24, bool)}}
    return sum(map(jnp.sum, TRANSFER.loss({"source": (), "target": ()}, batch)))


TAKE_TWO_CLASSES = {
    "cross_entropy": lambda x, y: models.cross_entropy(IDENTITY)((), {"x": x, "y": y}).sum(),
    "metrics": lambda x, y: models.metrics(IDENTITY)((), {"x": x, "y": y})["accuracy"][0].sum(),
    "tensor.cross_entropy": lambda x, y: tensor.cross_entropy(x, y).sum(),
    "split": lambda x, y: NET.loss({"parties": {"bank": ()}, "head": ()}, {"bank": x, "y": y}, KEY).sum(),
    "taylor": lambda x, y: vertical.taylor(x, y).sum(),
    "transfer": transferred,
    "auc": lambda x, y: vertical.auc(x[:, 0], y),
    "boost": lambda x, y: trees.boost({"bank": (x > 0).astype(jnp.uint8)}, y, trees=1, depth=1).value.sum(),
    "marvell": lambda x, y: jnp.sum(vertical.marvell(1.0, steps=1)(x, y, jnp.ones(24, bool), KEY)[:8]),
}


@pytest.mark.parametrize("name", TAKE_TWO_CLASSES)
def test_two_classes_are_0_and_1_for_every_function_and_minus_100_is_no_label(name):
    take = TAKE_TWO_CLASSES[name]
    pads = name in ("cross_entropy", "metrics", "tensor.cross_entropy", "split")
    with pytest.raises(ValueError, match="np.unique"):
        take(X, 2 * Y - 1)
    for written in (Y + 1, Y + 2**24, np.array(["no", "yes"])[Y]):
        with pytest.raises(ValueError, match=r"np.unique\(y, return_inverse=True\)\[1\]"):
            take(X, written)
    compiled = jax.jit(take)
    assert np.isnan(compiled(X, Y + 1)) and np.isfinite(compiled(X, Y))
    some = np.where(np.arange(24) < 20, Y, -100)
    if pads:
        assert compiled(X, np.maximum(some, -1)) == compiled(X, some)
    others = np.where(np.arange(24)[:, None] < 20, X, -X)
    if name != "marvell":  # whose noise depends on the share of a class
        np.testing.assert_allclose(compiled(X, some), compiled(others, some), rtol=1e-6)


@pytest.mark.parametrize("missing", [None, float("nan"), "", " ", np.datetime64("NaT", "s"), np.float32("nan")])
def test_a_gap_is_no_id_whatever_marks_it(missing):
    assert _labels.is_gap(missing) and _labels.gaps(np.array([missing, 1], object)).tolist() == [True, False]
    with pytest.raises(ValueError, match=r"natural\(ids\): row 2 has no id"):
        data.partition.natural(["ann", "bob", missing])


def test_pandas_gaps_and_masked_entries_are_gaps():
    pandas = pytest.importorskip("pandas")
    assert _labels.gaps(pandas.array([1, None], "Int64")).tolist() == [False, True]
    assert _labels.gaps(np.ma.array([1, 2], mask=[True, False])).tolist() == [True, False]
    with pytest.raises(ValueError, match="row 1 has no id"):
        _labels.ids("f", pandas.Series(["ann", None], dtype="string"))


def test_an_id_is_the_same_as_a_number_and_as_text():
    _, names = data.partition.natural(np.array([101.0, 7.0, 101.0]))
    assert data.partition.natural(["7", "101", "8"], names)[0].tolist() == [1, 0, 2]
    assert _labels.ids("f", [np.int64(5), 5.0, "5", b"5", 5.5]) == ["5"] * 4 + ["5.5"]
