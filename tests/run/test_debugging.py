"""`run.debug` shows real values, and a NaN is traced to its round, client, step and function."""

import inspect
import re
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.small_comparisons import compared

from jfed import algorithms, clients, data, experiment, gossip, local, report, run, sampling

KEY, ONE = jax.random.key(0), {"client_map": clients.lanes(1)}
POPULATION = data.from_clients([{"x": jnp.array([x])} for x in (4.0, 8.0, 12.0)])


def halving(w, batch, key):
    return (w - batch["x"]) ** 2 / 2


WORK = local.sgd(halving, optax.sgd(0.5), batch_size=1, epochs=3)
SAMPLER = sampling.full(steps=WORK.steps)


def debugged(method, population=POPULATION, **options):
    return run.debug(method, SAMPLER, population, method.init(0.0), KEY, **{"clients": 0, "rounds": 3} | options)


def line_of(function, text):
    lines, first = inspect.getsourcelines(function)
    return f"test_debugging.py:{first + next(i for i, line in enumerate(lines) if text in line)}"


def test_print_float_if_and_breakpoint_see_real_values_once(capsys, monkeypatch):
    stops = []
    monkeypatch.setattr(sys, "breakpointhook", lambda: stops.append(sys._getframe(1).f_locals["batch"].loss.item()))

    def loss(batch, context):
        print(f"loss {batch.params:.1f} {float(batch.loss[0])}")
        if batch.loss[0] > 10:
            breakpoint()  # noqa: T100
        return batch.loss

    def up(first, last, context, client):
        print("up", client.id, last)
        return first - last

    def update(mean, params, state, server):
        print("update", np.asarray(mean))
        return params - mean, state

    method = algorithms.build(WORK, loss=loss, up=up, update=update, **ONE)
    assert debugged(method, clients=2) is None
    shown = ["loss 0.0 8.0", "loss 2.0 2.0", "up 0 3.5", "loss 0.0 32.0", "loss 4.0 8.0", "up 1 7.0", "update -7.0"]
    assert capsys.readouterr().out.splitlines() == shown
    assert stops == [32.0]
    with pytest.raises((TypeError, ValueError)):  # no trace with zeros is left for a real run
        run.scan_rounds(method, SAMPLER, POPULATION, method.init(0.0), KEY, rounds=1)


def test_a_round_in_python_shows_its_clients_and_goes_on_with_all(capsys):
    def up(first, last, context, client):
        print("up", last)
        return last

    def round(params, state, server):
        replies = server.train_clients(params, up=up)
        print([float(reply.message) for reply in replies])
        return server.mean(replies), state

    debugged(algorithms.in_python(round, WORK, **ONE), clients=1)
    assert capsys.readouterr().out.splitlines() == ["up 3.5", "[3.5, 7.0, 10.5]"]


def test_a_nan_in_a_gradient_names_round_client_step_and_line_and_not_a_masked_one():
    def distance(a, b):
        return jnp.sqrt((a - b) ** 2)

    def loss(batch, context):
        masked = jax.lax.stop_gradient(jnp.where(batch["x"] < 0, jnp.log(-batch["x"]), 0))
        return batch.loss + masked + 0 * distance(batch.params, 7.75)  # which client 1 reaches from 7 in two steps

    found = debugged(algorithms.build(WORK, loss=loss, **ONE))
    assert "in round 2, at client 1, in its local step 3 of 3; it arises in `distance` within `loss` or its gr" in found
    assert found.endswith(line_of(distance, "sqrt"))


def dividing(first, last, context, client):
    return (first - last) / (client.id - 2)


def in_a_phase(got, client):
    return client.train(got, loss=lambda batch, _: jnp.exp(100 * batch.step * (1 + batch.params))[None]), ()


def with_nan_in_state(mean, params, state, server):
    return params - mean, jnp.log(state - server.round)


def at_server(mean, params, state, server):
    return params - mean / (server.round - 1), state


def in_numpy(params, state, server):
    return server.mean(server.train_clients(params)) / np.float32(server.round - 2), state


FROM_STATE = {"state": lambda _: 2.0, "down": lambda w, state, i: w + 0 * state, "update": with_nan_in_state}


@pytest.mark.filterwarnings("ignore:divide by zero")
@pytest.mark.parametrize(
    ("make", "words"),
    [
        (
            lambda: algorithms.build(WORK, up=dividing, **ONE),
            "1, at client 2, as it makes its message; it arises in `div",
        ),
        (
            lambda: algorithms.build(WORK, begin=in_a_phase, **ONE),
            "1, at client 0, as it begins; it arises in `<lambda>`",
        ),
        (lambda: algorithms.build(WORK, update=at_server, **ONE), "2, at the server; it arises in `at_server`"),
        (lambda: algorithms.build(WORK, **FROM_STATE, **ONE), "2, at the server; it arises in `with_nan_in_state`"),
        (lambda: algorithms.in_python(in_numpy, WORK, **ONE), f"3, at the server; .* at {line_of(in_numpy, ' / ')}"),
    ],
    ids=["up", "phase", "server", "state", "python"],
)
def test_a_nan_is_found_in_any_function(make, words):
    assert re.search(f"the first NaN or infinity is in round {words}", debugged(make()))


def test_a_gap_in_the_examples_is_named_also_without_a_server():
    population = POPULATION._replace(examples={"x": jnp.array([1.0, np.nan, 2.0])})
    found = debugged(gossip.dpsgd(WORK, gossip.topology.ring(3), **ONE), population)
    assert found.endswith("round 1, at client 1, in its local step 1 of 3; it comes from the client's examples")


def recorded(method, folder, **options):
    return list(experiment.record(report.open_run(folder, {}), method, SAMPLER, POPULATION, 0.0, KEY, **options))


def test_a_recorded_run_blames_the_server_and_not_the_clients(tmp_path):
    method = algorithms.build(WORK, update=at_server, **ONE)
    with pytest.raises(ValueError, match="server's step .* in round 2, at the server; .* `at_server`"):
        recorded(method, tmp_path / "small", rounds=4, every=2)
    with pytest.raises(ValueError, match="server's step .* by round 2, and --debug"):
        recorded(method, tmp_path / "donated", rounds=2, donate=True)


def test_a_recorded_run_notes_the_first_client_that_is_dropped(tmp_path, capsys):
    with pytest.raises(ValueError, match="a client does not count.*at client 2"):
        recorded(algorithms.build(WORK, up=dividing, **ONE), tmp_path, rounds=2)
    assert capsys.readouterr().err.count("dropped: the first NaN or infinity is in round 1, at client 2") == 1


def test_a_comparison_in_debug_mode_writes_nothing(tmp_path, capsys):
    def ours(work, **options):
        return algorithms.build(work, loss=lambda batch, _: print(batch["y"].tolist()) or batch.loss, **options)

    assert compared([ours], tmp_path / "out", debug=True) is None
    assert len(capsys.readouterr().out.splitlines()) == 4
    assert not (tmp_path / "out").exists()
