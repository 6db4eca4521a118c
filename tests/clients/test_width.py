"""How many lanes and cores suit a model, and what each number of lanes costs."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jfed import core, local
from jfed.clients import cores, explain, lanes
from jfed.clients.width import choose, in_use

SGD = local.sgd(lambda w, x, key: (w[None] - x[:, None]).mean(1), optax.sgd(0.1), batch_size=2)
EXAMPLES = jax.ShapeDtypeStruct((10**9,), jnp.float32)


def given(size, count):
    """Work, shared inputs and clients: shapes alone, for a model of `size` numbers."""
    whole = jax.ShapeDtypeStruct((count,), jnp.int32)
    shared = core.Shared(jax.ShapeDtypeStruct((size,), jnp.float32), EXAMPLES, jax.random.key(0), jnp.int32(0))
    return SGD, shared, core.Cohort(whole, whole, whole, whole, jax.ShapeDtypeStruct((count,), jnp.float32))


@pytest.fixture
def default(monkeypatch, capsys):
    """Returns which client map a method takes by default, on four cores and one device, and what it prints."""
    monkeypatch.setattr("jfed._host._machine.usable_cores", lambda: 4)
    monkeypatch.setattr(jax, "local_device_count", lambda: 1)
    monkeypatch.setattr(cores, "lanes", lambda width: lambda *given: f"lanes({width})")
    monkeypatch.setattr(cores, "map_of", lambda schedule: lambda *given: str(schedule))
    monkeypatch.setattr(cores, "on_cores", lambda inner, n: lambda *given: f"on_cores(clients.{inner()}, {n})")
    cores._say.cache_clear()
    return lambda size, count: (cores.by_default()(*given(size, count)), capsys.readouterr().err)


@pytest.mark.parametrize(
    ("size", "count", "choice"),
    [
        (100_000, 8, "on_cores(clients.lanes(1), 4)"),
        (5_000, 16, "on_cores(clients.lanes(1), 4)"),  # too few clients for more lanes
        (5_000, 96, "on_cores(clients.lanes(4), 4)"),
        (400, 400, "on_cores(clients.lanes(16), 4)"),
    ],
)
def test_lanes_are_as_many_as_fit_the_cache_and_have_clients(default, size, count, choice):
    words = f"Clients train {choice.split('(')[2].split(')')[0]} at a time on each of 4 cores"
    words += ", which suits this model and machine. This affects only speed and memory"
    printed = f"jfed: {words}; to make the same choice yourself, pass client_map=clients.{choice}.\n"
    assert default(size, count) == (choice, printed)
    assert default(size, count) == (choice, "")  # printed once


def test_tiny_models_and_several_devices_have_sixteen_lanes(default, monkeypatch):
    assert default(10, 100) == ("lanes(16)", "")
    monkeypatch.setattr(jax, "local_device_count", lambda: 2)
    assert default(100_000, 8) == ("lanes(16)", "")


@pytest.mark.parametrize(
    ("size", "count", "memory", "width"),
    [(10, 2000, 1e10, 2000), (200_000, 2000, 1e10, 64), (200_000, 50, 1e10, 50), (200_000, 20, 4.07e9, 4)],
)
def test_widths_on_tpus_go_by_model_cohort_and_memory(default, monkeypatch, size, count, memory, width):
    monkeypatch.setattr(jax, "default_backend", lambda: "tpu")
    monkeypatch.setattr("jfed._host._machine.device_memory", lambda: memory)
    choice, printed = default(size, count)
    assert choice in (f"waves({width})", f"lanes({width})") and choice in printed


def test_several_processes_agree_whatever_their_cores(default, monkeypatch):
    monkeypatch.setattr(jax, "process_count", lambda: 2)
    choice, printed = default(100_000, 8)
    assert choice == "lanes(1)" and "pass client_map=clients.lanes(1)" in printed


def test_an_automatic_width_goes_by_the_model_and_the_cohort():
    assert [choose(*given(*sizes)) for sizes in ((100_000, 8), (10, 100), (10, 5))] == [1, 16, 5]


def test_lanes_are_in_use_19_times_in_20_for_heavy_tailed_cohorts_of_200():
    rng = np.random.default_rng(0)
    for _ in range(20):
        steps = np.ceil(np.clip(rng.lognormal(np.log(100) - 0.5, 1.0, 200), 10, 1000) / 10).astype(int)
        assert in_use(steps, 16) >= 0.95


@pytest.mark.slow
def test_an_explanation_counts_the_steps_that_the_program_executes():
    """Executed lane-steps are counted by a callback, which does not stop when a client does."""
    executed = []
    work = core.ClientWork(
        steps=lambda size: size,
        start=lambda shared, client: shared.params,
        step=lambda shared, client, carry, t: (jax.debug.callback(executed.append, client.ids), carry + 1)[1],
        finish=lambda shared, client, carry: ((), carry),
    )
    population = core.Population(jnp.arange(15.0), jnp.array([0, 7, 8, 13]), jnp.array([7, 1, 5, 2]))
    cohort = core.make_cohort(population, jnp.arange(4), steps=work.steps)
    found = explain(work, jnp.zeros(3), cohort, widths=(1,), repeats=1)
    shared = core.Shared(jnp.zeros(3), population.examples, jax.random.key(0), jnp.int32(0))
    for row in found.rows:
        jax.effects_barrier()
        executed.clear()
        jax.block_until_ready(
            jax.jit(lanes(row["width"]), static_argnums=0)(work, shared, cohort._replace(examples=()))
        )
        jax.effects_barrier()
        assert row["in_use"] == pytest.approx(15 / len(executed))
        assert row["seconds"] > 0 and row["predicted_bytes"] > 0 and row["peak_growth_bytes"] >= 0
    head, *lines = str(found).splitlines()
    assert "lanes in use" in head and {len(line) for line in lines} == {len(head)}
    assert ["auto" in line for line in lines] == [row["width"] == found.auto for row in found.rows] == [False, True]


@pytest.mark.parametrize("bad", [{"repeats": 0}, {"widths": (0,)}])
def test_numbers_that_are_no_counts_are_refused(bad):
    with pytest.raises(ValueError, match=r"explain\(.*=0\)"):
        explain(SGD, None, None, **bad)
