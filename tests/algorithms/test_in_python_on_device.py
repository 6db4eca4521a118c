"""On an accelerator, the replies of a round in Python stay on the device until its code reads them."""

import copy
import dataclasses
import functools
import math
import pickle
import re

import jax
import numpy as np
import optax
import pytest
from helpers.plain_net import PARAMS, WORK
from problem import NET, close, cohort_of

from jfed import algorithms, clients, data, local, models, sampling
from jfed._host import _machine
from jfed.algorithms._python import _clients, _on_device, _reply

pytestmark = pytest.mark.usefixtures("pretended_gpu")


def rounds(round, count=1, client_map=None):
    method = algorithms.in_python(round, WORK, NET, client_map=client_map or clients.lanes(1))
    state = method.init(PARAMS)
    for _ in range(count):
        state, _ = method.round(state, cohort_of(range(10), WORK), jax.random.key(1))
    return state


def is_on_device(reply):
    message = _reply.without_reading(reply)
    return isinstance(message, _on_device.Unread) and message.stack.is_on_device


def plain_mean(replies, weights):
    return jax.tree.map(lambda *rows: np.average(rows, 0, weights), *(reply.message for reply in replies))


def test_the_mean_reads_no_reply_and_heeds_one_that_was_changed(monkeypatch):
    monkeypatch.setattr(_clients, "_AT_ONCE", 1)  # so that the replies come from two calls

    def round(params, state, server):
        replies = server.train_clients(params)
        some, weights = [replies[i] for i in (5, 2, 2, 9)], [1, 2, 3, 4]
        mean = server.mean(some, weights)
        assert all(map(is_on_device, replies))
        close(mean, plain_mean(some, weights))
        replies[2].message["body"] += 1
        close(server.mean(some, weights)["body"], mean["body"] + 0.5)
        return mean, state

    rounds(round)


def test_copies_and_stored_states_hold_arrays_of_numpy():
    def round(params, state, server):
        replies = server.train_clients(params)
        copies = copy.deepcopy(replies[0]), pickle.loads(pickle.dumps(replies[1])), dataclasses.replace(replies[2])
        for one, reply in zip(copies, replies, strict=False):
            assert type(one.message["body"]) is np.ndarray
            close(one.message, reply.message)
        assert type(vars(replies[3])["message"]["body"]) is np.ndarray
        if state:
            close(state["reply"].message, replies[4].message)
        return params, {"reply": replies[4]}

    rounds(round, 2)


def test_replies_beyond_their_share_of_the_memory_go_to_the_host(monkeypatch):
    monkeypatch.setattr(_machine, "device_memory", lambda: 8 * 15 * 4 * optax.tree.size(PARAMS))

    def round(params, state, server):
        assert [is_on_device(server.train_clients(params)[0]) for _ in range(2)] == [True, False]
        return params, state

    rounds(round)


def test_only_the_arrays_that_the_round_has_changed_are_sent_again(monkeypatch):
    uploads, put = [], jax.device_put
    monkeypatch.setattr(jax, "device_put", lambda x, *rest: uploads.extend(jax.tree.leaves(x)) or put(x, *rest))

    def round(params, state, server):
        params["body"][0, 0] += 1
        close(server.ask_clients(lambda got, client: got, params)[0].message, params)
        is_sent = [any(x is y for y in uploads) for x in (params["body"], params["head"]["w"])]
        assert is_sent == [True, server.round == 0]
        return params, state

    close(rounds(round, 2).params["body"][0, 0], PARAMS["body"][0, 0] + 2)


def test_the_slots_do_not_depend_on_the_cores_of_the_host(monkeypatch):
    monkeypatch.setattr(_machine, "usable_cores", lambda: 64)
    slots = set()

    def noting(work, shared, cohort):
        slots.add(len(cohort.ids))
        return clients.lanes(1)(work, shared, cohort)

    rounds(lambda params, state, server: (server.mean(server.train_clients(params)), state), client_map=noting)
    assert slots == {10}


def test_a_round_of_fedavg_moves_two_models_between_host_and_device(monkeypatch, capfd):
    """JAX logs what goes to a device. From a CPU device it transfers nothing, so there numpy's reads are counted."""
    model, key = models.mlp(20, 5000, 2), jax.random.key(0)
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=2)
    examples = {"x": np.random.default_rng(0).normal(size=(20, 20)).astype("float32"), "y": np.arange(20) % 2}
    cohort = sampling.full(steps=work.steps)(data.population(examples, [2] * 10), key, 0)
    method = algorithms.in_python(lambda w, state, server: (server.mean(server.train_clients(w)), state), work, model)
    state, read = method.round(method.init(model.init(key)), cohort, key)[0], []

    def counting(function, x, *args, **kwargs):
        read.extend(leaf.size for leaf in jax.tree.leaves(x) if isinstance(leaf, jax.Array))
        return function(x, *args, **kwargs)

    for home, name in [(np, "array"), (np, "asarray"), (np, "from_dlpack"), (jax, "device_get")]:
        monkeypatch.setattr(home, name, functools.partial(counting, getattr(home, name)))
    with jax.transfer_guard_host_to_device("log_explicit"):
        method.round(state, cohort, key)
    shapes = re.findall(r"host-to-device transfer.*?(?:float32\[|shape=\()([\d, ]*)", capfd.readouterr().err)
    sent = sum(math.prod(map(int, re.findall(r"\d+", shape))) for shape in shapes)
    assert np.divide([sum(read), sent], optax.tree.size(state.params)) == pytest.approx([1, 1], abs=0.01)
