"""Two parties, which have nothing in common but a line."""

import functools
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import Pipe
from multiprocessing.connection import Client
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed import vertical

HERE = Path(__file__).parent
sys.path.insert(0, str(HERE))
import party  # noqa: E402

NET, TABLE = vertical.split(party.PARTIES, party.HEAD, holder="bank"), party.table()


@functools.cache
def first():
    return party.first(NET)


def active(line):
    """The parameters of the party with the labels, after it has trained with the other over the line."""
    own = {"head": first()["head"], "parties": {"bank": first()["parties"]["bank"]}}
    bank, answer = {"bank": TABLE["bank"], "y": TABLE["y"]}, jax.jit(NET.answer)
    for t in range(party.STEPS):
        _, gradient, back = answer(own, bank, {"shop": line.recv()}, jax.random.fold_in(party.KEY, t))
        line.send(np.asarray(back["shop"]))
        own = jax.tree.map(lambda p, g: p - 0.1 * np.asarray(g), own, gradient)
    return own


def check(shop, own, inputs):
    """Compares with the network in one place, and what the programs of the party without labels read."""
    weights = ["f32[3,7]", "f32[7]", "f32[7,5]"]  # no bias of the last layer: its value does not matter for a gradient
    send, learn = inputs
    assert send == sorted([*weights, "f32[5]", "f32[11,3]"])
    assert learn == sorted([*weights, "f32[11,3]", "f32[11,5]"])
    params, whole = first(), jax.jit(jax.grad(lambda params, key: jnp.sum(NET.loss(params, TABLE, key))))
    for t in range(party.STEPS):
        gradient = whole(params, jax.random.fold_in(party.KEY, t))
        params = jax.tree.map(lambda p, g: p - 0.1 * np.asarray(g), params, gradient)
    expected = [params["parties"]["shop"], params["head"], params["parties"]["bank"]]
    found = [shop, own["head"], own["parties"]["bank"]]
    for a, b in zip(jax.tree.leaves(found), jax.tree.leaves(expected), strict=True):
        np.testing.assert_allclose(a, b, atol=1e-5)


def test_a_party_reads_its_rows_its_parameters_and_the_gradient_that_it_was_sent():
    (line, other), start = Pipe(), first()["parties"]["shop"]

    def passive():
        with other:
            return party.passive(NET, start, TABLE["shop"], other)

    with ThreadPoolExecutor(1) as threads, line:
        shop = threads.submit(passive)
        own = active(line)
        found, inputs = shop.result()
    check(found, own, inputs)


@pytest.mark.slow
def test_parties_train_in_processes_of_their_own(tmp_path):
    shop = subprocess.Popen([sys.executable, HERE / "party.py", tmp_path / "door", tmp_path])
    while not (tmp_path / "door").exists():
        assert shop.poll() is None
        time.sleep(0.05)
    with Client(str(tmp_path / "door"), "AF_UNIX") as line:
        own = active(line)
    assert shop.wait(100) == 0
    with np.load(tmp_path / "shop.npz") as found:
        check([*found.values()], own, json.loads((tmp_path / "inputs.json").read_text()))
