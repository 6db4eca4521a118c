"""What holds for every algorithm under every client map. A new method joins by one row of METHODS.

By default each method is traced, and three that use a client map in different ways also run: for a sum alone, for a sum
and memory, and for a stack of messages.
"""

import functools

import jax
import numpy as np
import problem
import pytest
import together
import two_process_methods
from helpers.cases import cases
from methods import IDS, IN_PYTHON, KEY, METHODS, ROWS, make, two_rounds
from problem import PARAMS, POPULATION, cohort_of

from jfed import checkpoint, mesh, run, sampling, tree
from jfed._cpu import _cores
from jfed.clients import lanes, on_cores, sharded, vectorised, waves

MAPS = {
    "vectorised": vectorised,
    "vectorised, bounded": lambda: vectorised(max_steps=8),
    "lanes(1)": lambda: lanes(1),
    "lanes(3)": lambda: lanes(3),
    "lanes(64)": lambda: lanes(64),
    "waves(5)": lambda: waves(5),
    "on 3 cores": lambda: on_cores(lanes(1), 3),
    "sharded lanes(2)": lambda: sharded(MESHES["sharded lanes(2)"], lanes(2)),
    "sharded vectorised": lambda: sharded(MESHES["sharded vectorised"], vectorised()),
}
MESHES = {"sharded lanes(2)": mesh.make(), "sharded vectorised": mesh.make((2,))}
MECHANISMS = ["fedavg", "scaffold", "aggregator of the stack"]
OTHERS = [
    *("mime", "ifca", "perfedavg", "fedbuff", "fedmatch", "fedmd", "fetchsgd", "fedavg, full batch"),
    *("uplink with state", "compressed both ways", "summed as masked integers"),
]
ONE_OF_EACH = ["lanes(3)", "waves(5)", "on 3 cores", "sharded lanes(2)"]


def over(names, default=()):
    """A case for each of those methods, slow but for some; one worker runs all tests of a method."""
    return pytest.mark.parametrize(
        "method",
        [
            pytest.param(m, marks=[pytest.mark.xdist_group(m), *([] if m in default else [pytest.mark.slow])])
            for m in names
        ],
    )


@functools.lru_cache(maxsize=8)  # those of one method
def compiled(method, client_map):
    """The algorithm, its compiled round, and the list of its traces."""
    algorithm = make(method, MAPS[client_map]())
    traces = []

    def one_round(state, cohort, key):
        traces.append(method)
        return algorithm.round(state, cohort, key)

    return algorithm, one_round if method in IN_PYTHON else _cores.jit(one_round), traces


def after_two_rounds(method, client_map, ids=IDS):
    """State and metrics; of a state in Python only the model, on which its other parts have acted."""
    algorithm, one_round, _ = compiled(method, client_map)
    state = algorithm.init(PARAMS)
    if client_map in MESHES:  # else the state would move there after the first round, for a second compilation
        state = mesh.replicate(state, MESHES[client_map])
    state, metrics = two_rounds(one_round, method, state, ids)
    return algorithm.params(state) if method in IN_PYTHON else state, metrics


@functools.lru_cache(maxsize=1)
def reference(method):
    return after_two_rounds(method, "vectorised")


LIKE_OTHERS = {"fedavg, client momentum", "perfedavg_fo", "fedbn", *MECHANISMS}
"""Their state is that of another row, or the next test counts their traces."""


@pytest.mark.parametrize("method", cases(*(m for m in METHODS if m not in LIKE_OTHERS), further=sorted(LIKE_OTHERS)))
def test_a_round_returns_a_state_like_the_first_so_that_it_compiles_once(method):
    algorithm = make(method, vectorised())
    state = jax.eval_shape(algorithm.init, PARAMS)
    after, metrics = jax.eval_shape(algorithm.round, state, cohort_of(IDS, METHODS[method][0]), KEY)
    assert jax.tree.structure(after) == jax.tree.structure(state)
    for old, new in zip(jax.tree.leaves(state), jax.tree.leaves(after), strict=True):
        assert (old.shape, old.dtype, old.weak_type) == (new.shape, new.dtype, new.weak_type)
    assert metrics.keys() >= {"loss", "reports", "dropped", "steps", "traffic"}
    assert metrics["traffic"].up.shape == metrics["traffic"].down.shape == (len(IDS),)


@over(METHODS, default=MECHANISMS)
def test_lanes_and_the_order_of_clients_change_nothing_and_nothing_compiles_after_the_first_round(method):
    state, metrics = found = after_two_rounds(method, "lanes(3)", ids=IDS[::-1])
    problem.close(found, reference(method))
    algorithm, one_round, traces = compiled(method, "lanes(3)")
    assert len(traces) == 1
    moved = jax.tree.leaves(algorithm.params(state))
    assert max(np.abs(np.subtract(a, b)).max() for a, b in zip(moved, jax.tree.leaves(PARAMS), strict=True)) > 1e-3
    assert np.isfinite(metrics["loss"])
    if method != "secure sum":  # which refuses to sum one client alone
        for t, ids in enumerate(([3] * 9, [12] * 8 + [1], range(11, 2, -1))):
            state, _ = one_round(state, cohort_of(list(ids), METHODS[method][0]), jax.random.fold_in(KEY, t))
        assert len(traces) == 1


@pytest.mark.parametrize(
    ("method", "client_map"),
    [
        pytest.param(m, c, marks=[pytest.mark.xdist_group(m), *([] if (m, c) in default else [pytest.mark.slow])])
        for default in [{("scaffold", "sharded lanes(2)"), ("aggregator of the stack", "sharded vectorised")}]
        for m in ROWS
        for c in (list(MAPS)[1:] if m in [*MECHANISMS, *OTHERS[-4:]] else ONE_OF_EACH)
        if c != "lanes(3)"
    ],
)
def test_every_client_map_gives_the_same_state_and_metrics(method, client_map):
    problem.close(after_two_rounds(method, client_map), reference(method))


@over(IN_PYTHON)
def test_the_order_of_clients_in_python_changes_nothing_and_nothing_compiles_after_the_first_round(method, caplog):
    problem.close(after_two_rounds(method, "lanes(3)", ids=IDS[::-1]), reference(method))
    algorithm, one_round, _ = compiled(method, "lanes(3)")
    cohorts = [cohort_of(list(ids), ROWS[method][0]) for ids in (IDS, [12] * 7 + [1, 4], range(11, 2, -1))]
    state, _ = one_round(algorithm.init(PARAMS), cohorts[0], KEY)
    with jax.log_compiles():
        for cohort in cohorts:
            state, _ = one_round(state, cohort, KEY)
    assert "Compiling" not in caplog.text
    assert np.abs(state.params["w"] - PARAMS["w"]).max() > 1e-3


@over([*MECHANISMS, *OTHERS, *IN_PYTHON], default=["scaffold"])
def test_empty_slots_do_not_matter(method):
    filled = [i for i in IDS if i != 12]
    problem.close(after_two_rounds(method, "vectorised", ids=filled), reference(method))


@over([*MECHANISMS, *OTHERS])
def test_a_compiled_round_equals_an_eager_one(method):
    algorithm, one_round, _ = compiled(method, "lanes(3)")
    state, cohort = algorithm.init(PARAMS), cohort_of(IDS, METHODS[method][0])
    problem.close(one_round(state, cohort, KEY), algorithm.round(state, cohort, KEY))


@over([*MECHANISMS, *OTHERS])
def test_seeds_run_side_by_side_as_they_run_alone(method):
    algorithm = make(method, lanes(3))
    sampler = sampling.uniform(5, steps=METHODS[method][0].steps)

    def whole_run(key):
        state = algorithm.init(PARAMS)
        return run.scan_rounds(algorithm, sampler, POPULATION, state, key, rounds=3)

    keys = jax.random.split(KEY, 2)
    together = jax.vmap(whole_run)(keys)
    for i in range(2):
        problem.close(tree.take(together, i), whole_run(keys[i]))


@over(ROWS, default=MECHANISMS)
def test_a_run_saved_and_restored_goes_on_in_the_same_bits(method, tmp_path):
    algorithm, one_round, _ = compiled(method, "lanes(3)")
    cohort = cohort_of(IDS, ROWS[method][0])
    state, _ = one_round(algorithm.init(PARAMS), cohort, KEY)
    checkpoint.save(tmp_path, 1, state)
    _, restored = checkpoint.restore(tmp_path, algorithm.init(PARAMS))
    again = (one_round(s, cohort, jax.random.fold_in(KEY, 1)) for s in (state, restored))
    if method in IN_PYTHON:  # whose snapshots are equal only to themselves
        again = ((after.params, after.at_clients.value, metrics) for after, metrics in again)
    jax.tree.map(np.testing.assert_array_equal, *again)


@pytest.mark.slow
def test_two_processes_end_in_the_state_that_one_does(tmp_path):
    asked = [*MECHANISMS, *OTHERS]
    together.two_processes(two_process_methods.__file__, tmp_path, *asked, devices_per_process=2)
    for method in asked:
        ended = np.load(tmp_path / f"{method}.npz")
        alone = jax.tree.leaves(reference(method))
        problem.close([ended[str(i)] for i in range(len(alone))], alone)
