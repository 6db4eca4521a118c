"""The law of client maps on a work that exposes every way to break it."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers import mesh_axes
from problem import close

from jfed import mesh
from jfed._cpu import _cores
from jfed.clients import lanes, on_cores, sharded, stationary, vectorised, waves
from jfed.core import ClientWork, Cohort

# The carry records which client it belongs to and every step it saw, so that a lane that hands on a
# stale carry, skips a step, repeats one or forgets a client gives another number. Results of absent clients are NaN.
WORK = ClientWork(
    steps=lambda size: size,
    start=lambda shared, client: {"trace": client.ids + shared, "count": jnp.int32(0)},
    step=lambda shared, client, carry, t: {
        "trace": (carry["trace"] * 31 + t * 7 + client.ids) % 10007,
        "count": carry["count"] + 1,
    },
    finish=lambda shared, client, carry: jax.tree.map(
        lambda x: jnp.where((client.steps == 0) & (client.weight == 0), jnp.nan, x),
        (
            {"trace": carry["trace"], "state": client.state["memory"] * 2.0},
            {"traces": carry["trace"], "steps": carry["count"], "weighted": client.weight * jnp.ones(3)},
        ),
    ),
)
MAPS = {
    "vectorised": lambda: vectorised(),
    "vectorised, bounded": lambda: vectorised(max_steps=3),
    "lanes(1)": lambda: lanes(1),
    "lanes(2)": lambda: lanes(2),
    "lanes(8)": lambda: lanes(8),
    "lanes(100)": lambda: lanes(100),
    "waves(5)": lambda: waves(5),
    "waves(100)": lambda: waves(100),
    "on 2 cores": lambda: on_cores(lanes("auto"), 2),
    "on 50 cores": lambda: on_cores(vectorised(), 50),
    "sharded over 3": lambda: sharded(mesh.make((3,)), lanes(1)),
    "sharded over 8": lambda: sharded(mesh.make(), lanes(2)),
    "stationary": lambda: stationary(mesh.make((2,)), lanes(2)),
}
# Steps and weights of clients: some only report, some train and do not count, some are absent.
COHORTS = {
    "ragged": ([3, 0, 17, 1, 1, 40, 0, 5, 2, 9, 0, 0], [1, 0, 2, 3, 0, 1, 4, 1, 1, 2, 0, 1]),
    "equal": ([4] * 6, [1] * 6),
    "absent": ([0] * 4, [0] * 4),
    "one": ([7], [1]),
}
OFTEN = ("vectorised", "lanes(1)", "lanes(8)", "waves(5)", "on 2 cores", "sharded over 3", "stationary")


def make_cohort(steps, weight):
    count = len(steps)
    ids = jnp.arange(count, dtype=jnp.int32) * 3 + 1
    steps = jnp.asarray(steps, jnp.int32)
    memory = jnp.arange(2.0 * count).reshape(count, 2)
    return Cohort(ids, ids, steps, steps, jnp.asarray(weight, jnp.float32), state={"memory": memory})


def expected(steps, weight):
    """Each client alone, in plain Python; an absent one keeps zeros and adds nothing."""
    traces = []
    for i, count in enumerate(steps):
        trace = 3 * i + 1 + 5
        for t in range(count):
            trace = (trace * 31 + t * 7 + 3 * i + 1) % 10007
        traces.append(trace)
    present = np.logical_or(steps, weight)
    traces = np.where(present, traces, 0)
    state = 2.0 * np.where(present[:, None], np.arange(2.0 * len(steps)).reshape(-1, 2), 0)
    added = {"traces": traces.sum(), "steps": sum(steps), "weighted": np.full(3, sum(weight))}
    return {"trace": traces, "state": state}, added


@pytest.mark.parametrize(
    ("client_map", "cohort"),
    [
        pytest.param(name, cohort, marks=() if cohort == "ragged" and name in OFTEN else pytest.mark.slow)
        for name in MAPS
        for cohort in COHORTS
        if (name, cohort) != ("stationary", "one")
    ],
)
def test_a_map_stacks_what_is_kept_and_sums_what_is_added(client_map, cohort):
    run = _cores.jit(lambda shared, clients: MAPS[client_map]()(WORK, shared, clients))
    found = run(jnp.int32(5), make_cohort(*COHORTS[cohort]))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-6), found, expected(*COHORTS[cohort]))


@pytest.mark.parametrize(
    "client_map",
    [pytest.param(name, marks=() if name == "lanes(2)" else pytest.mark.slow) for name in ("lanes(2)", "on 2 cores")],
)
def test_cohorts_of_unlike_numbers_of_clients_train_side_by_side(client_map):
    """As runs of several seeds do in which clients drop out."""
    few = [2, *[0] * 11], [1, *[0] * 11]
    cohorts = [make_cohort(*given) for given in (COHORTS["ragged"], few)]
    both = jax.tree.map(lambda *x: jnp.stack(x), *cohorts)
    found = jax.jit(jax.vmap(lambda clients: MAPS[client_map]()(WORK, jnp.int32(5), clients)))(both)
    wanted = jax.tree.map(lambda *x: np.stack(x), *(expected(*given) for given in (COHORTS["ragged"], few)))
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-6), found, wanted)


def counted(steps, width):
    """How often lanes of this width run `step` and `finish`, counted for each lane."""
    seen = {"step": 0, "finish": 0}

    def count(name, function):
        def called(shared, client, *rest):
            jax.debug.callback(lambda i: seen.__setitem__(name, seen[name] + 1), client.ids)
            return function(shared, client, *rest)

        return called

    work = WORK._replace(step=count("step", WORK.step), finish=count("finish", WORK.finish))
    run = jax.jit(lambda clients: lanes(width)(work, jnp.int32(0), clients))
    jax.block_until_ready(run(make_cohort(steps, [1] * len(steps))))
    jax.effects_barrier()
    return seen


def test_lanes_take_no_more_steps_than_list_scheduling_needs():
    """Two lanes, nine steps: one lane has the long client, the other all others."""
    assert counted([9] + [1] * 9, 2) == {"step": 2 * 9, "finish": 10}


def test_finish_runs_for_a_quarter_of_the_lanes_and_not_in_every_step():
    """Clients end after 3, 3, 10, 20, 30 and 40 steps, and each time `finish` runs for two lanes."""
    assert counted([40, 30, 20, 10] + [3] * 4, 8) == {"step": 8 * 40, "finish": 2 * 6}


@pytest.mark.slow
def test_memory_of_lanes_does_not_grow_with_the_cohort():
    model = jnp.zeros(10_000)
    work = ClientWork(
        steps=lambda size: size,
        start=lambda shared, client: shared,
        step=lambda shared, client, carry, t: carry + 1.0,
        finish=lambda shared, client, carry: ((), client.weight * carry),
    )

    def temporary_bytes(client_map, count):
        program = jax.jit(lambda shared, clients: client_map(work, shared, clients))
        clients = make_cohort([1] * count, [1] * count)
        return program.lower(model, clients).compile().memory_analysis().temp_size_in_bytes

    small, large = (temporary_bytes(lanes(4), count) for count in (40, 400))
    assert large - small < 360 * 200 < 4 * model.nbytes < small  # bookkeeping of a client, not its model


def test_a_bounded_vectorised_map_can_be_differentiated():
    work = ClientWork(
        steps=lambda size: size,
        start=lambda shared, client: shared,
        step=lambda shared, client, carry, t: carry * 1.5,
        finish=lambda shared, client, carry: ((), client.weight * carry),
    )
    clients = make_cohort([0, 2, 3], [1, 2, 3])
    gradient = jax.grad(lambda w: vectorised(max_steps=3)(work, w, clients)[1])(2.0)
    close(gradient, 1 + 2 * 1.5**2 + 3 * 1.5**3)


def test_a_client_with_more_steps_than_max_steps_takes_them_all():
    work = ClientWork(
        steps=lambda size: size,
        start=lambda shared, client: shared,
        step=lambda shared, client, carry, t: carry + t,
        finish=lambda shared, client, carry: (carry, ()),
    )
    compiled = jax.jit(lambda clients: vectorised(max_steps=3)(work, 0, clients)[0])
    assert compiled(make_cohort([10, 2, 7], [1, 1, 1])).tolist() == [45, 1, 21]


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: lanes(0), r"lanes\(width=0\).*at least 1; a good start is 16"),
        (lambda: lanes("automatic"), r"lanes\(width='automatic'\).*at least 1; a good start is 16"),
        (lambda: on_cores(lanes(1), 2.5), r"on_cores\(cores=2.5\)"),
        (lambda: vectorised(max_steps=0), r"vectorised\(max_steps=0\)"),
        (lambda: sharded(mesh.make(), lanes(1), axis="x"), r"sharded\(axis='x'\): the mesh has axes \('clients',\)"),
        (
            lambda: stationary(mesh.make((2,)), lanes(1))(WORK, jnp.int32(0), make_cohort([4], [1])),
            r"stationary\(mesh of 2 devices\): a cohort of 1 clients cannot be divided evenly",
        ),
    ],
)
def test_settings_that_do_not_fit_are_refused(make, message):
    with pytest.raises(ValueError, match=message):
        make()


@pytest.mark.parametrize("kind", mesh_axes.KINDS)
@pytest.mark.parametrize("name", [pytest.param(name, marks=pytest.mark.slow) for name in MAPS])
def test_a_map_works_on_a_mesh_of_the_user(name, kind, monkeypatch):
    devices = mesh_axes.mesh_of(kind, clients=2)
    monkeypatch.setattr(mesh, "make", lambda *_: devices)
    with jax.set_mesh(devices):
        found = jax.jit(MAPS[name](), static_argnums=0)(WORK, jnp.int32(5), make_cohort(*COHORTS["ragged"]))
    mesh_axes.assert_close(found, expected(*COHORTS["ragged"]))
