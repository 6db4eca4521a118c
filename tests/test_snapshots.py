"""Python values of any structure are copied and stored without pickle, or refused with their path."""

import collections
import dataclasses
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jfed import checkpoint
from jfed._storage import _snapshots
from jfed._storage._snapshots import Known, NotStorable, Snapshot, decoded, encoded, from_bytes, to_bytes


@dataclasses.dataclass(frozen=True)
class Record:
    name: str
    values: list


VALUES = [
    {3: [1.5, None, True, "é\n", 2**80, float("inf")], (1, "a"): {4, 5}, "": frozenset({()})},
    collections.OrderedDict(b=collections.Counter("aab"), a=collections.deque([1, 2], maxlen=2)),
    collections.defaultdict(list, {np.int64(1): [np.float32(0.1), np.bool_(True), np.str_("a")]}),
    types.SimpleNamespace(empty=np.zeros((0, 3)), words=np.array(["a", "bc"]), half=np.ones(3, jnp.bfloat16)),
    Record("a", [np.array(2.0), optax.ScaleByAdamState(jnp.int32(1), {"w": jnp.ones(2)}, ()), optax.EmptyState()]),
    [jax.random.key(3), jax.random.split(jax.random.key(1, impl="rbg"))],
]


@pytest.mark.parametrize("value", VALUES)
def test_a_value_comes_back_with_its_types(value):
    assert repr(decoded(encoded(value))) == repr(value)
    assert repr(from_bytes(to_bytes(Snapshot(value))).value) == repr(value)


def test_what_stands_in_two_places_stays_one_and_is_a_copy():
    array = np.asfortranarray(np.arange(6).reshape(2, 3))
    rows = [array, array]
    for found in (decoded(encoded([rows, rows])), from_bytes(to_bytes(Snapshot([rows, rows]))).value):
        assert found[0] is found[1] and found[0][0] is found[0][1]
        np.testing.assert_array_equal(found[0][0], array)
        assert not np.shares_memory(found[0][0], array) and found[0][0].flags.writeable


def test_a_class_of_no_module_must_be_known():
    Pair = collections.namedtuple("Pair", "a b")
    with pytest.raises(NotStorable, match=r"\[0\] is a Pair, whose class"):
        encoded([Pair(1, 2)])
    parts = encoded(Pair(1, 2), Known([], [Pair]))
    assert type(decoded(parts, Known([], [Pair]))) is Pair
    assert decoded(parts) == types.SimpleNamespace(a=1, b=2)


def itself():
    value = [0]
    value.append({"a": value})
    return value


@pytest.mark.parametrize(
    ("value", "words"),
    [
        ({"a": Record("", [object()])}, r"^\['a'\].values\[0\] is a object"),
        ([np.array([None])], r"^\[0\] is a ndarray of object"),
        ({len: 1}, "has a key that is a builtin"),
        (collections.defaultdict(lambda: 0), "is a defaultdict"),
        (itself(), r"^\[1\]\['a'\] contains itself"),
    ],
)
def test_anything_else_is_refused_with_its_path(value, words):
    with pytest.raises(NotStorable, match=words):
        encoded(value)


def test_a_stored_outline_makes_no_object_but_a_record():
    with pytest.raises(ValueError, match="no such class is loaded"):
        decoded((["record", [["args", "ls"]], "subprocess", "Popen"], []))


def test_a_checkpoint_restores_a_snapshot_of_another_structure_and_refuses_a_later_format(tmp_path, monkeypatch):
    checkpoint.save(tmp_path, 1, {"w": jnp.ones(2), "own": Snapshot([np.arange(3), "grown"])})
    like = {"w": jnp.zeros(2), "own": Snapshot(None)}
    assert repr(checkpoint.restore(tmp_path, like)[1]["own"].value) == "[array([0, 1, 2]), 'grown']"
    with monkeypatch.context() as later:
        later.setattr(_snapshots._formats, "SNAPSHOT", 2)
        checkpoint.save(tmp_path, 2, like)
    with pytest.raises(ValueError, match="Upgrade jfed"):
        checkpoint.restore(tmp_path, like)
