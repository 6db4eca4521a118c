"""Clients are assigned to devices inside a program or on the host, and run there by `preassigned`."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from problem import close

from jfed import mesh
from jfed.clients import lanes, preassigned, vectorised
from jfed.clients.sharded import deal, deal_on_host
from jfed.core import ClientWork, Cohort, Shared

DEVICES, SLOTS, ROWS = 4, 3, 6  # slots and rows of each device

# A client sums its own rows, one a step: rows of another client, or of no client, give another number.
WORK = ClientWork(
    steps=lambda size: size,
    start=lambda shared, client: jnp.zeros(()),
    step=lambda shared, client, carry, t: carry + shared.examples["x"][client.start + t] * shared.params,
    finish=lambda shared, client, carry: (
        {"sum": carry, "id": client.ids, "weight": client.weight},
        {"sum": carry, "steps": client.steps},
    ),
)
SHARED = Shared(
    jnp.float32(2.0), {"x": jnp.arange(1.0, DEVICES * ROWS + 1)}, jax.random.key(0), jnp.zeros((), jnp.int32)
)
run = jax.jit(lambda shared, clients: preassigned(mesh.make((DEVICES,)), lanes(2))(WORK, shared, clients))


def cohort():
    """Devices with 3, 1, 0 and 2 clients, known by the positions of their rows among all 24."""
    size = np.array([[1, 2, 3], [6, 0, 0], [0, 0, 0], [2, 2, 0]], np.int32)
    start = np.cumsum(size, 1) - size + np.arange(DEVICES)[:, None] * ROWS
    return Cohort(
        ids=jnp.where(size.reshape(-1) > 0, jnp.arange(DEVICES * SLOTS), 99).astype(jnp.int32),
        start=jnp.asarray(start.reshape(-1), jnp.int32),
        size=jnp.asarray(size.reshape(-1)),
        steps=jnp.asarray(size.reshape(-1)),
        weight=jnp.asarray(size.reshape(-1), jnp.float32),
    )


def test_each_device_sums_its_own_clients_and_keeps_their_order():
    clients = cohort()
    kept, added = run(SHARED, clients)
    ends = zip(clients.start.tolist(), clients.size.tolist(), strict=True)
    sums = [2 * sum(range(first + 1, first + n + 1)) for first, n in ends]
    np.testing.assert_array_equal(kept["id"], np.where(clients.size > 0, clients.ids, 0))  # an absent client keeps 0
    np.testing.assert_array_equal(kept["weight"], clients.weight)
    close(kept["sum"], jnp.asarray(sums, jnp.float32))
    close(added, {"sum": jnp.float32(sum(sums)), "steps": jnp.int32(16)})


@pytest.mark.parametrize("shift", [-ROWS, ROWS, 1], ids=["the block before", "the block after", "across the border"])
def test_a_client_whose_rows_lie_elsewhere_weighs_nan(shift):
    clients = cohort()
    wrong = 3  # the one client of device 1, which fills its block
    kept, _ = run(SHARED, clients._replace(start=clients.start.at[wrong].add(shift)))
    assert np.flatnonzero(np.isnan(kept["weight"])).tolist() == [wrong]


@pytest.mark.parametrize(("slots", "rows"), [(DEVICES * SLOTS - 1, DEVICES * ROWS), (DEVICES * SLOTS, 23)])
def test_a_cohort_that_was_not_assigned_is_refused(slots, rows):
    clients = jax.tree.map(lambda x: x[:slots], cohort())
    shared = SHARED._replace(examples={"x": SHARED.examples["x"][:rows]})
    with pytest.raises(ValueError, match=r"preassigned\(mesh of 4 devices\): .* were not assigned to the devices"):
        preassigned(mesh.make((DEVICES,)), vectorised())(WORK, shared, clients)


def by_program(steps, devices, slots):
    return np.asarray(deal(jnp.asarray(steps, jnp.int32), devices, slots))


def on_host(steps, devices, slots):
    """The slots of clients, as `deal` returns them."""
    assigned = deal_on_host(
        steps, np.arange(len(steps)), steps, devices=devices, slots=slots, capacity=steps.sum()
    ).reshape(-1)
    return np.argsort(assigned, kind="stable")[: len(steps)]


@pytest.mark.parametrize("assign", [by_program, on_host])
def test_the_busiest_device_does_within_3_percent_of_the_least_possible(assign):
    rng = np.random.default_rng(0)
    for steps in (rng.lognormal(2, 1.5, 200), np.minimum(3 * (1 + rng.pareto(1.2, 200)), 300)):
        steps = np.ceil(steps).astype(int)
        slot = assign(steps, 8, 50)
        assert len(set(slot.tolist())) == 200
        load = np.bincount(slot // 50, steps, minlength=8)
        assert load.max() <= 1.03 * max(steps.max(), steps.sum() / 8)


@pytest.mark.parametrize("assign", [by_program, on_host])
def test_no_device_gets_more_clients_than_it_has_slots(assign):
    slot = assign(np.array([1000] + [1] * 11), 2, 8)
    assert np.bincount(slot // 8).tolist() == [4, 8]  # by load alone it would be 1 and 11


def test_every_client_is_assigned_once_and_an_empty_slot_never():
    ids = np.array([4, 9, 0, 9, 2, 9])  # of 9 clients
    hands = deal_on_host(np.array([5, 0, 1, 0, 0, 0]), ids, np.ones(9, int), devices=2, slots=3, capacity=9)
    assert hands.shape == (2, 3)
    assert sorted(hands.reshape(-1).tolist()) == [0, 2, 4, 6, 6, 6]


def test_a_device_without_room_for_the_rows_is_passed_over():
    steps, size = np.array([9, 2, 2, 2]), np.array([1, 4, 4, 4])
    hands = deal_on_host(steps, np.arange(4), size, devices=2, slots=4, capacity=8)
    assert [sorted(h[h < 4].tolist()) for h in hands] == [[0, 3], [1, 2]]  # by load alone [0] and [1, 2, 3]


def test_rows_of_a_client_drawn_twice_take_room_once():
    hands = deal_on_host(np.array([3, 3, 1]), np.array([0, 0, 1]), np.array([5, 3]), devices=1, slots=3, capacity=8)
    assert hands.tolist() == [[0, 1, 2]]
