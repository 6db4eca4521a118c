"""One client or example with extreme data moves all that a method releases by no more than the calibrated sensitivity.

Each noisy value is recorded and replaced by a constant. So both populations have the same history of releases, as the
composition of privacy assumes, and whatever else differs at the server has bypassed the noise.
"""

import runpy
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.small_comparisons import TEST, cells_of, model_for

from jfed import algorithms, clients, data
from jfed._training import _optimizer
from jfed.algorithms import FederatedState
from jfed.experiment import registry
from jfed.experiment._protections import checks
from jfed.privacy import _whole, by_example, discrete, users
from jfed.run.rounds import sampled_round

RNG = np.random.default_rng(0)
SIZES = [4, 6, 3, 5]
X, Y = RNG.normal(size=(18, 4)).astype(np.float32), np.arange(18, dtype=np.int32) % 3
CLIENTS = data.population({"x": X, "y": Y}, SIZES)
OWN_TESTS = data.population(jax.tree.map(lambda x: x[:8], TEST), [2] * 4)

TABLE = runpy.run_path(str(Path(__file__).parents[2] / "docs" / "combinations.py"))


def accepting(column):
    """All methods that have a guarantee by a column of the manual's table."""
    place = list(TABLE["COLUMNS"]).index(f"`{column}`")
    names = [name for name, verdicts in TABLE["written"]().items() if verdicts[place] in ("yes", "sampled")]
    return [name + TABLE["NEEDED"].get(name, "") for name in names]


def every(column, *usual):
    return cases(*usual, further=[name for name in accepting(column) if name not in usual])


def extreme(rows, value):
    return CLIENTS._replace(examples={"x": np.where(np.isin(np.arange(18), rows)[:, None], value * X, X), "y": Y})


@pytest.fixture
def releases(monkeypatch):
    recorded = []

    def with_noise(values, *mechanism):
        jax.debug.callback(
            lambda *leaves: recorded.append(np.concatenate([np.ravel(x) for x in leaves])), *jax.tree.leaves(values)
        )
        return jax.tree.map(lambda x: jnp.full_like(x, 0.01), values)

    def install():
        for module in (users, discrete, by_example):
            monkeypatch.setattr(module, "with_noise", with_noise)
        return recorded

    return install


def cell_of(method, privacy, **values):
    given = {"num_clients": ..., "cohort": ..., "rounds": 3, "batch_size": ... if method == "fedsgd" else 2}
    if isinstance(method, str) and method in accepting("secure_sum"):  # which have a server
        given["client_map"] = clients.lanes(1)
    return cells_of(
        [method], train=CLIENTS, test=OWN_TESTS, model=model_for(method, 6), privacy=privacy, **given | values
    )[0]


def largest_move(cell, neighbours, recorded):
    """How far a release differs between the neighbours; infinite if the server has learned anything else."""
    parts = cell.made()
    one_round = jax.jit(
        lambda state, clients, t: sampled_round(parts.algorithm, parts.sampler, state, clients, jax.random.key(0), t)[0]
    )
    first, outcomes = parts.algorithm.init(cell.model.init(jax.random.key(0))), []
    for population in neighbours:
        state = first
        recorded.clear()
        for t in range(3):
            state = jax.block_until_ready(one_round(state, population, t))
        jax.effects_barrier()
        at_server = [node._replace(memory=(), uplink=()) for node in _optimizer.nodes(state, FederatedState)]
        outcomes.append((list(recorded), jax.tree.leaves(at_server)))
    (ours, our_server), (theirs, their_server) = outcomes
    if not all(np.array_equal(x, y) for x, y in zip(our_server, their_server, strict=True)):
        return np.inf
    return max(np.linalg.norm(np.subtract(x, y, dtype=float)) for x, y in zip(ours, theirs, strict=True))


WITHOUT_CLIENT = CLIENTS._replace(size=np.array([0, *SIZES[1:]], np.int32))


@pytest.mark.parametrize("method", every("central", "scaffold", "fedproto"))
def test_a_client_moves_the_release_of_central_dp_by_at_most_one(method, releases):
    cell = cell_of(method, "central:8")
    checks.check_program(cell, CLIENTS)
    recorded = releases()
    assert 0.1 < largest_move(cell, [WITHOUT_CLIENT, extreme(range(4), 1e3)], recorded) <= 1 + 1e-5


@pytest.mark.parametrize(
    "privacy, values",
    cases(
        ("central:8", {"secure_sum": 2, "uplink": "quantize:4"}),
        further=[
            ("central:8,clip=0.01", {"uplink": "top_k:0.5+error_feedback"}),
            ("central:8", {"secure_sum": 2, "uplink": "random_k:0.5"}),
            ("central:8", {"downlink": "quantize:8", "deadline": 100.0}),
            ("distributed:8", {}),
        ],
    ),
)
def test_a_client_that_is_not_finite_sends_zeros_and_no_option_widens_the_bound(privacy, values, releases):
    cell = cell_of("scaffold", privacy, **values)
    checks.check_program(cell, CLIENTS)
    recorded = releases()
    assert 0.1 < largest_move(cell, [extreme(range(4), np.nan), extreme(range(4), 1e3)], recorded) <= 1 + 1e-5


@pytest.mark.parametrize("method", every("local", "fedprox"))
def test_a_client_moves_its_update_under_local_dp_by_at_most_two_clipping_norms(method, releases):
    cell = cell_of(method, "local:8,clip=0.01")
    checks.check_program(cell, CLIENTS)
    recorded = releases()
    for value in (1e3, np.inf):
        assert 0.001 < largest_move(cell, [CLIENTS, extreme(range(4), value)], recorded) <= 0.02 * (1 + 1e-4)


@pytest.mark.parametrize("method", every("example", "scaffold"))
def test_an_example_moves_each_step_of_dp_sgd_by_at_most_the_clipping_norm(method, releases):
    cell = cell_of(method, "example:8,clip=0.5")
    checks.check_program(cell, CLIENTS)
    recorded = releases()
    moves = [largest_move(cell, [extreme([1], np.nan), extreme([1], value)], recorded) for value in (1e3, -1e3)]
    assert 0.1 < max(moves) <= 0.5 * (1 + 1e-4)


def test_the_same_test_fails_if_a_part_of_the_message_is_not_clipped(releases, monkeypatch):
    cell = cell_of("scaffold", "central:8")
    monkeypatch.setattr(users, "clip_client", lambda where, message, client, norm: (message, 0.0))
    monkeypatch.setattr(
        _whole.jax.ops, "segment_sum", lambda x, parts, count: jnp.full(count, x[-1])
    )  # sees only the update
    assert largest_move(cell, [WITHOUT_CLIENT, extreme(range(4), 1e3)], releases()) > 2


def with_losses_beside(work, **options):
    """FedAvg whose server also steps by the mean loss, which no summation sees."""
    inner = algorithms.fedavg(work, **options)

    def round_fn(state, cohort, key):
        state, metrics = inner.round(state, cohort, key)
        return state._replace(params=optax.tree.scale(1 - 1e-3 * jnp.tanh(metrics["loss"]), state.params)), metrics

    return inner._replace(round=round_fn)


def test_the_same_test_fails_for_a_message_beside_the_sum_and_a_comparison_refuses_that_method(releases):
    cell = cell_of(with_losses_beside, "central:8")
    with pytest.raises(
        ValueError, match="with_losses_beside cannot have this guarantee: its model or its server reads"
    ):
        checks.check_program(cell, CLIENTS)
    assert largest_move(cell, [WITHOUT_CLIENT, extreme(range(4), 1e3)], releases()) == np.inf


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", cases("fedbuff", further=sorted(registry.functions("method").keys() - {"fedbuff"})))
def test_the_table_of_the_manual_has_the_verdicts_of_a_comparison(name):
    assert TABLE["row"](name) == TABLE["written"]().get(name), "python docs/combinations.py"
