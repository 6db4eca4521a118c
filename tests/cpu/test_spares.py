"""Cut programs reuse the memory of the large arrays between their steps."""

import gc

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed._cpu import _cores
from jfed._cpu._cores import spares
from jfed._host import _machine

WIDTH = 2**19 + 3  # no other test has such arrays
ROW = 4 * WIDTH  # bytes


@pytest.fixture(autouse=True)
def rows_are_large(monkeypatch):
    monkeypatch.setattr(spares, "LARGE", ROW)


def new_round(before=lambda rows: rows, after=lambda rows: rows):
    """A program that doubles two of three rows on two cores, and returns their old values too."""

    def one_round(state, ids):
        rows = before(state[ids])
        doubled = _cores.side_by_side(lambda _, row: 2 * row, (), rows)
        return state.at[ids].set(after(doubled)), rows + 0

    return _cores.jit(one_round, donate=0)


def first_state():
    return np.arange(3 * WIDTH, dtype=np.float32).reshape(3, WIDTH)


def play(one_round, rounds=2):
    """Checks rounds against numpy; results of earlier rounds must outlast the later ones."""
    state, expected, pairs = jnp.array(first_state()), first_state(), []
    for t in range(rounds):
        ids = np.array([t, t + 1], np.int32) % 3
        state, old = one_round(state, ids)
        pairs.append((old, expected[ids]))
        expected[ids] *= 2
    for found, wanted in [*pairs, (state, expected)]:
        assert np.array_equal(found, wanted)
    assert one_round.is_cut()


def held():
    """The bytes of the large arrays that are alive, by their addresses."""
    gc.collect()
    return {x.unsafe_buffer_pointer(): x.nbytes for x in jax.live_arrays() if x.shape[-1:] == (WIDTH,)}


def test_later_rounds_need_no_new_spares(monkeypatch):
    one_round = new_round()
    play(one_round)
    assert sorted(held().values()) == [ROW, ROW, 2 * ROW, 2 * ROW]  # of each core, the rows read and those written
    monkeypatch.setattr(spares, "jnp", None)
    play(one_round, rounds=5)
    assert sum(held().values()) == 6 * ROW


def test_a_spare_lends_its_memory_to_the_next_result():
    cut = _cores.jit(lambda x: jnp.sum(_cores.side_by_side(lambda _, row: 2 * row, (), x)))
    cut(first_state())
    addresses, arrays = held(), [x for x in jax.live_arrays() if x.shape == (WIDTH,)]
    cut(first_state())
    assert {x.is_deleted() for x in arrays} == {True}
    assert held() == addresses


def test_spares_are_freed_by_a_new_program_and_with_their_own():
    first, second = new_round(), new_round()
    play(first)
    play(second)
    assert sum(held().values()) == 6 * ROW
    second.clear_cache()
    assert not held()


@pytest.mark.parametrize(("room", "used"), [(12, 12), (11, 6)])
def test_programs_that_take_turns_both_keep_spares_if_they_fit(room, used, monkeypatch):
    monkeypatch.setattr(_machine, "host_memory", lambda: 16 * room * ROW)
    programs = new_round(), new_round()
    for one_round in 2 * programs:
        play(one_round)
    assert sum(held().values()) == used * ROW


@pytest.mark.parametrize(("room", "used"), [(1, 0), (3, 2), (5, 4)])
def test_spares_take_at_most_a_sixteenth_of_the_memory(room, used, monkeypatch):
    monkeypatch.setattr(_machine, "host_memory", lambda: 16 * room * ROW)
    one_round = new_round()
    play(one_round)
    assert sum(held().values()) == used * ROW


def test_spares_lie_on_the_device_of_the_program():
    device, one_round = jax.devices()[1], new_round()
    state = jax.device_put(first_state(), device)
    for _ in range(2):
        state, _ = one_round(state, np.arange(2, dtype=np.int32))
    assert np.array_equal(state[:2], 4 * first_state()[:2])
    assert state.devices() == {device}


@pytest.mark.parametrize("place", ["before", "after"])
def test_a_round_that_failed_does_not_spoil_the_next(place):
    failures = []

    def on_host(x):
        if failures:
            raise failures.pop()
        return np.float32(0)

    def checked(rows):
        return rows + jax.pure_callback(on_host, jax.ShapeDtypeStruct((), jnp.float32), rows[0, 0])

    one_round = new_round(**{place: checked})
    play(one_round)
    slowly = jax.jit(lambda x: jax.lax.fori_loop(0, 30, lambda _, x: jnp.sin(x), x))  # so that steps have to queue
    failures.append(OSError("the disk is full"))
    with pytest.raises(Exception, match="the disk is full"):
        jax.block_until_ready(one_round(slowly(first_state()), np.arange(2, dtype=np.int32)))
    play(one_round)


def test_a_round_with_spares_has_ended_when_it_returns():
    def slowly(rows):
        return jax.lax.fori_loop(0, 30, lambda _, x: jnp.sin(x), rows)

    state, _ = new_round(after=slowly)(first_state(), np.arange(2, dtype=np.int32))
    assert state.is_ready()


def test_spares_that_the_user_has_deleted_are_replaced():
    one_round = new_round()
    play(one_round)
    for x in jax.live_arrays():
        if x.shape[-1:] == (WIDTH,):
            x.delete()
    play(one_round)


def test_arrays_that_the_host_has_kept_stay_as_they_are():
    seen = []

    def keep(rows):
        seen.append((rows, rows.copy()))
        return [rows]

    play(new_round(lambda rows: _cores.on_host(keep, [jax.ShapeDtypeStruct(rows.shape, rows.dtype)], rows)[0]), 4)
    assert [np.array_equal(*pair) for pair in seen] == [True] * 4
    seen.clear()


def test_calls_that_overlap_keep_no_more_than_was_reserved():
    like, first, second = jax.ShapeDtypeStruct((WIDTH,), jnp.float32), spares.Spares(), spares.Spares()
    for one in (first, second):
        one.reserve(like, 2)
    taken = {one: [one.take(like) for _ in range(3)] for one in (first, second)}
    for one in (first, second):
        one.keep(taken.pop(one))
    assert sum(held().values()) == 2 * ROW


def test_float64_may_be_switched_on_for_the_calling_thread_alone():
    with jax.enable_x64(True):
        state, _ = new_round()(first_state() + np.float64(1e-9), np.arange(2))
    assert np.asarray(state)[0, 0] == 2e-9


def test_a_row_that_is_dropped_does_not_alarm_the_search_for_nans():
    def one_round(state, ids):
        rows = _cores.side_by_side(lambda _, row: 2 * row, (), state[:2])
        return state.at[ids].set(rows / rows, mode="drop")

    with jax.debug_nans(True):
        assert np.all(np.asarray(_cores.jit(one_round)(first_state(), np.array([9, 1])))[1] == 1)
