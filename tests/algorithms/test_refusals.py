"""However a round is entered, the refusal of a hook has ten lines, names the user's, and points to plain Python."""

import pickle
import traceback

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.plain_net import PARAMS, WORK
from jax import errors
from problem import CLIENTS, NET, POPULATION, cohort_of

from jfed import algorithms, clients, compress, data, experiment, local, models, report, run, sampling, systems

KEY, SAMPLER = jax.random.key(0), sampling.uniform(2, steps=WORK.steps)
SOURCE = data.on_host(POPULATION.examples, POPULATION.size)
MISTAKES = {  # of a traced whole number, with the class of JAX's own error
    "shape": (lambda n: jnp.ones((n, 2)).sum(), TypeError),
    "reshape": (lambda n: jnp.ones(4).reshape(n, -1).sum(), TypeError),
    "slice": (lambda n: jnp.ones(4)[:n].sum(), IndexError),
    "keys": (lambda n: len(jax.random.split(KEY, n)), TypeError),
    "shape of numpy": (lambda n: np.ones(n).sum(), TypeError),
    "key of a dict": (lambda n: {0: 1.0}[n], TypeError),
    "if": (lambda n: 1.0 if n else 0.0, errors.TracerBoolConversionError),
    "int": (lambda n: int(n), errors.ConcretizationTypeError),
    "range": (lambda n: sum(range(n)), errors.TracerIntegerConversionError),
    "mask": (lambda n: jnp.ones(4)[jnp.arange(4) < n].sum(), errors.NonConcreteBooleanIndexError),
    "numpy": (lambda n: np.asarray(n), errors.TracerArrayConversionError),
    "draw": (lambda n: np.random.rand(), ValueError),
}


def compiled(mistake):
    def loss(batch, context):
        return batch.loss * mistake(batch["y"][0])

    return algorithms.build(WORK, NET, loss=loss, client_map=clients.lanes(1))


def in_wrappers(mistake):
    def loss(params, batch, key):
        return models.cross_entropy(NET)(params, batch, key) * mistake(batch["y"][0])

    method = algorithms.scaffold(local.sgd(loss, optax.sgd(0.1), batch_size=4), num_clients=CLIENTS)
    method = algorithms.compressed_downlink(method, compress.quantize(4), num_clients=CLIENTS)
    return systems.clocked(method, systems.phones(KEY, CLIENTS), batch_size=4)


def in_python(mistake):
    def loss(batch, context):
        return batch.loss * mistake(batch["y"][0])

    def round(params, state, server):
        return server.mean(server.train_clients(params, loss=loss)), state

    return algorithms.in_python(round, WORK, NET, client_map=clients.lanes(1))


def recorded(method, folder):
    return list(experiment.record(report.open_run(folder, {}), method, SAMPLER, POPULATION, PARAMS, KEY, rounds=1))


ENTRIES = {
    "round": lambda method, _: method.round(method.init(PARAMS), cohort_of([0, 3], WORK), KEY),
    "step": lambda method, _: run.step(method, method.init(PARAMS), cohort_of([0, 3], WORK), KEY),
    "scan": lambda method, _: run.scan_rounds(method, SAMPLER, POPULATION, method.init(PARAMS), KEY, rounds=1),
    "iterate": lambda method, _: list(run.iterate(method, SAMPLER, POPULATION, method.init(PARAMS), KEY, rounds=1)),
    "stream": lambda method, _: list(run.stream(method, SAMPLER, SOURCE, method.init(PARAMS), KEY, rounds=1)),
    "record": recorded,
}
EACH = [(mistake, "round", compiled) for mistake in MISTAKES]
EACH += [("slice", entry, make) for entry in ENTRIES for make in (compiled, in_python)]
EACH += [("slice", "round", in_wrappers)]


@pytest.mark.parametrize(("mistake", "entry", "make"), cases(EACH[0], further=list(dict.fromkeys(EACH[1:]))))
def test_it_is_short_and_still_caught_as_jaxs_own_error(mistake, entry, make, tmp_path):
    function, kind = MISTAKES[mistake]
    line = function.__code__.co_firstlineno
    with pytest.raises(kind, match=rf"test_refusals.py:{line} .*algorithms.eager") as raised:
        ENTRIES[entry](make(function), tmp_path)
    frames = raised.value.__traceback__
    while frames.tb_next is not None and frames.tb_next.tb_frame.f_code.co_filename == __file__:
        frames = frames.tb_next  # to the user's last
    assert len("".join(traceback.format_exception(None, raised.value, frames)).splitlines()) <= 10
    assert str(pickle.loads(pickle.dumps(raised.value))) == str(raised.value)


@pytest.mark.parametrize("mistake", [lambda n: jnp.ones((2.5,)), lambda n: n + {}])
def test_another_mistake_keeps_its_message_and_its_frames(mistake):
    with pytest.raises(TypeError) as raised:
        ENTRIES["round"](compiled(mistake), None)
    assert not isinstance(raised.value, ValueError)
    assert mistake.__code__ in [frame.f_code for frame, _ in traceback.walk_tb(raised.value.__traceback__)]


def test_the_frames_can_be_asked_for(monkeypatch):
    monkeypatch.setenv("JFED_TRACEBACK", "1")
    with pytest.raises(TypeError) as raised:
        ENTRIES["round"](compiled(MISTAKES["shape"][0]), None)
    assert type(raised.value.__cause__) is TypeError
