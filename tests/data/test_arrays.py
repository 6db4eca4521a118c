"""Arrays of any library or file are numbers like any others, or one line that names the cure."""

import jax.numpy as jnp
import numpy as np
import pytest

from jfed import data
from jfed.data.source import fetch

Y = np.array([3, 1, 2, 0, 1, 2], np.int32)
X = np.arange(24, dtype=np.float32).reshape(6, 2, 2)


class Column:
    """As much of a column of pandas or pyarrow as is used."""

    def __init__(self, values):
        self.values = values

    def __array__(self, dtype=None, copy=None):
        return np.asarray(self.values, dtype)


def of_objects(array):
    rows = np.empty(len(array), object)
    rows[:] = [row if np.ndim(row) else row.item() for row in array]
    return rows


def read_only(array):
    array = array.copy()
    array.flags.writeable = False
    return array


FORMS = {
    "big-endian": lambda a: a.astype(a.dtype.newbyteorder(">")),
    "little-endian": lambda a: a.astype(a.dtype.newbyteorder("<")),
    "long double": lambda a: a.astype(np.longdouble) if a.dtype.kind == "f" else a,
    "masked nowhere": np.ma.masked_array,
    "object": of_objects,
    "column": Column,
    "column of objects": lambda a: Column(of_objects(a)),
    "read-only": read_only,
    "every other": lambda a: np.repeat(a, 2, axis=0)[::2],
    "Fortran order": np.asfortranarray,
    "jax": jnp.asarray,
}


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_an_array_makes_the_same_clients_everywhere(tmp_path, form):
    examples, size, owner = {"x": FORMS[form](X), "y": FORMS[form](Y)}, np.uint8([2, 4]), [0, 0, 1, 1, 1, 1]
    parts = [{"x": FORMS[form](X[part]), "y": FORMS[form](Y[part])} for part in (slice(2), slice(2, 6))]
    made = [
        data.client(data.population(examples, size), 1),
        data.client(data.by_owner(examples, FORMS[form](np.array(owner))), 1),
        data.client(data.from_clients(parts), 1),
        data.on_host(examples, size).load(1),
        dict(zip("xy", fetch(data.from_loader(size, parts.__getitem__), 1), strict=True)),
        data.save_memory_mapped(tmp_path, parts).load(1),
    ]
    for client in made:
        np.testing.assert_array_equal(client["x"], X[2:])
        np.testing.assert_array_equal(client["y"], Y[2:])


def test_a_mapped_file_of_another_byte_order_is_read_client_by_client(tmp_path):
    np.save(tmp_path / "x.npy", X.astype(">f4"))
    mapped = np.load(tmp_path / "x.npy", mmap_mode="r")
    source = data.on_host(mapped, [1, 5])
    assert source.row.dtype == np.float32
    np.testing.assert_array_equal(source.load(1), X[1:])


@pytest.mark.parametrize("dtype", [np.uint8, np.uint16, np.uint32, np.uint64, np.int8])
def test_owners_of_any_integer_type_are_the_same_owners(dtype):
    owner = np.array([1, 0, 2, 1, 0, 0])
    assert data.by_owner(Y, owner.astype(dtype)).examples.tolist() == data.by_owner(Y, owner).examples.tolist()


GREY, COLOUR = np.zeros((4, 4)), np.zeros((4, 4, 3))


def rows(*each):
    out = np.empty(len(each), object)
    for i, row in enumerate(each):
        out[i] = row
    return out


@pytest.mark.parametrize(
    ("leaf", "message"),
    [
        (
            rows(GREY, GREY, COLOUR),
            r"leaf \['x'\]: rows differ in shape.*row 2 has \[4, 4, 3\]\)\. Pad or resize the rows",
        ),
        (rows(GREY, GREY[:3], GREY), r"row 1 has \[3, 4\]\)\. Pad or resize the rows"),
        (np.ma.masked_array(np.ones(3), [0, 1, 0]), r"has masked entries, first in row 1; fill them with array.filled"),
        (rows(1, None, 2), "holds object, not numbers"),
        (rows(1, "2", 3), "holds object, not numbers"),
        (rows("a", "b", "c"), "not numbers; encode it as integers first"),
        (np.zeros(3, [("ra", ">f8"), ("dec", ">f8")]), r"is a table with the columns \['ra', 'dec'\]"),
    ],
)
def test_what_is_no_array_of_numbers_is_refused_with_the_cure(leaf, message):
    for build in (data.population, data.on_host):
        with pytest.raises(ValueError, match=message) as caught:
            build({"x": leaf}, [3])
        assert "\n" not in str(caught.value)


def test_a_sparse_matrix_and_an_archive_are_refused_with_the_cure(tmp_path):
    sparse = pytest.importorskip("scipy.sparse")
    np.savez(tmp_path / "set.npz", x=X, y=Y)
    with pytest.raises(ValueError, match=r"is a csr_array, not an array; .*toarray\(\)"):
        data.population({"x": sparse.csr_array(np.eye(3))}, [3])
    with np.load(tmp_path / "set.npz") as archive, pytest.raises(ValueError, match=r"is a NpzFile, .*dict\(...\)"):
        data.population(archive, [6])


def test_masked_rows_and_large_numbers_of_owners_are_told_as_they_lie_in_the_data():
    masked = np.ma.masked_array(np.arange(4.0), [0, 1, 0, 1])
    assert data.by_owner(masked, [1, -1, 0, -1]).examples.tolist() == [2, 0]
    with pytest.raises(ValueError, match="masked entries, first in row 3"):
        data.by_owner(masked, [1, -1, 0, 0])
    with pytest.raises(ValueError, match=r"by_owner\(owner\): .* id is 9000000000, .* only 2 rows.*partition.natural"):
        data.by_owner(np.ones(2), np.array([9_000_000_000, 5]))
