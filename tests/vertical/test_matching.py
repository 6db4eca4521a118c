"""Common records of two parties."""

import subprocess
import sys

import numpy as np
import pytest

from jfed.vertical import _points, matching


def matched(left, right):
    """The common ids as each party finds them."""
    one, other = matching.secret(), matching.secret()
    (sent, order), (received, others_order) = matching.blind(left, one), matching.blind(right, other)
    own, others = matching.blind_again(sent, other), matching.blind_again(received, one)
    rows = matching.common(order, own, others), matching.common(others_order, others, own)
    return [left[i] for i in rows[0]], [right[i] for i in rows[1]]


@pytest.mark.parametrize(
    ("left", "right"),
    [
        ([f"id {i}" for i in range(40)], [f"id {i}" for i in range(60, 25, -1)]),
        (["a", "b"], ["b", "a"]),
        (["a"], ["b"]),
        ([], ["b"]),
        ([], []),
    ],
    ids=["some", "equal", "disjoint", "one empty", "both empty"],
)
def test_both_parties_find_the_intersection_in_the_same_order(left, right):
    found, other = matched(left, right)
    assert found == other and set(found) == set(left) & set(right)


def test_an_id_that_occurs_twice_is_refused():
    with pytest.raises(ValueError, match="'a' occurs twice"):
        matching.blind(["a", "b", "a"], matching.secret())


def test_ids_that_are_numbers_in_one_table_and_text_in_the_other_are_the_same():
    assert matched([101, 102], ["7", "102"]) == ([102], ["102"])
    table = matching.join_tables({"bank": (np.array([101.0, 7.0]), np.ones((2, 1)))}, (["7", "8"], [0, 1]))
    assert table["present"]["bank"].tolist() == [True, False]


def test_nobody_is_joined_by_a_missing_id_and_no_party_is_silently_absent():
    rows = np.ones((2, 1))
    for missing in (None, float("nan"), ""):
        for bank, people in ((["ada", missing], ["ada", "eve"]), (["ada", "eve"], ["ada", missing])):
            with pytest.raises(ValueError, match="row 1 has no id"):
                matching.join_tables({"bank": (bank, rows)}, (people, [0, 1]))
        with pytest.raises(ValueError, match=r"blind\(ids\): row 0 has no id"):
            matching.blind([missing], matching.secret())
    with pytest.raises(
        ValueError,
        match=r"join_tables\(bank\): none of its ids, such as 'p1', occurs among the ids of the labels, such as '1'",
    ):
        matching.join_tables({"bank": (["p1", "p2"], rows)}, ([1, 2], [0, 1]))
    with pytest.raises(ValueError, match=r"join_tables\(labels\): row 0 has no label"):
        matching.join_tables({"bank": ([1, 2], rows)}, ([1, 2], [np.nan, 1]))


def test_what_is_sent_changes_with_the_secret_and_is_always_a_point():
    ids = [f"id {i}" for i in range(64)]
    (first, order), (second, _) = (matching.blind(ids, matching.secret()) for _ in range(2))
    assert not set(first) & set(second) and order != sorted(order)  # nor does it show the order of rows
    prime = 2**255 - 19
    for value in first:
        u = int.from_bytes(value, "little")
        assert pow((u**3 + 486662 * u**2 + u) % prime, (prime - 1) // 2, prime) == 1  # the twist would leak a bit


def test_an_id_has_the_same_point_in_every_version():
    """Golden: by the versions before, which tested for squares by a power."""
    assert _points.of_id("ada").hex() == "4602faf74695280c84ff49c0519e0a746fa63d6f2a5ea0652725be9aa4a61950"
    assert _points.of_id("101").hex() == "e37d80786198defaac2d7c5c546c61d637367ef3617e26bfcd6807443e462a7c"


def test_large_sets_are_computed_by_processes_to_the_same_values_with_progress(monkeypatch, capfd):
    ids, key = [f"id {i}" for i in range(5)], matching.secret()
    alone = matching.blind(ids, key)
    monkeypatch.setattr(matching, "_ALONE", 2)
    monkeypatch.setattr(matching, "_PART", 3)
    assert matching.blind(ids, key) == alone
    assert "blind 5/5 ids" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("values", "row"), [([bytes([9] * 32), "ada"], 1), ([b"short"], 0), ([bytes([9] * 32), bytes(32)], 1)]
)
def test_what_is_no_point_of_an_id_is_refused_by_its_place(values, row):
    with pytest.raises(ValueError, match=rf"blind_again\(values\): value {row}, .* with 32 bytes for each id"):
        matching.blind_again(values, matching.secret())
    with pytest.raises(ValueError, match="a secret of 32 bytes. Make one with matching.secret"):
        matching.blind(["ada"], "password")


@pytest.mark.slow
def test_two_processes_match_their_records():
    script = """
import sys
from jfed.vertical import matching
key, ids = matching.secret(), sys.argv[1].split()
def say(values): print(*(value.hex() for value in values), flush=True)
def hear(): return [bytes.fromhex(word) for word in sys.stdin.readline().split()]
sent, order = matching.blind(ids, key)
say(sent); others = matching.blind_again(hear(), key); say(others)
print(*(ids[i] for i in matching.common(order, hear(), others)), flush=True)
"""
    pair = [
        subprocess.Popen([sys.executable, "-c", script, ids], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        for ids in ("ada bob eve", "eve joe ada")
    ]
    with pair[0], pair[1]:
        try:
            first = [process.stdout.readline() for process in pair]
            for process, line in zip(pair, first[::-1], strict=True):
                process.stdin.write(line)
                process.stdin.flush()
            second = [process.stdout.readline() for process in pair]  # the other party's ids, raised twice
            for process, line in zip(pair, second[::-1], strict=True):
                process.stdin.write(line)
                process.stdin.flush()
            found = [process.stdout.readline().split() for process in pair]
        finally:
            for process in pair:
                process.kill()
    assert found[0] == found[1] and set(found[0]) == {"ada", "eve"}
