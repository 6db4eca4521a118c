"""The party without labels, in a process with its own columns.

Started as `party.py SOCKET FOLDER`. It saves its parameters and the inputs of its compiled programs.
"""

import json
import re
import sys
from multiprocessing.connection import Listener
from pathlib import Path

import jax
import numpy as np

from jfed import models, vertical

PARTIES = {"shop": models.mlp(3, 7, 5), "bank": models.mlp(4, 5)}
HEAD = models.mlp(10, 2)
KEY = jax.random.key(0)
STEPS, ROWS = 3, 11


def table():
    rng = np.random.default_rng(0)
    rows = {"shop": rng.normal(size=(ROWS, 3)), "bank": rng.normal(size=(ROWS, 4))}
    return {name: x.astype(np.float32) for name, x in rows.items()} | {"y": np.arange(ROWS) % 2}


def first(net):
    rng, shapes = np.random.default_rng(1), jax.eval_shape(net.init, KEY)
    return jax.tree.map(lambda x: rng.standard_normal(x.shape, np.float32) / 2, shapes)


def compiled(function, *arguments, inputs):
    """The function as a program, which has only the inputs that it needs; their shapes are noted."""
    program = jax.jit(function).lower(*arguments).compile()
    layout = re.search(r"entry_computation_layout=\{\((.*?)\)->", program.as_text())[1]
    inputs.append(sorted(re.findall(r"[a-z0-9]+\[[0-9,]*\]", layout)))
    return program


def passive(net, own, x, line):
    """The party without labels: it knows nothing but its arguments and the gradient that comes over the line."""
    inputs = []
    send = compiled(lambda own, x, key: net.send("shop", own, x, key), own, x, KEY, inputs=inputs)
    learn = None
    for t in range(STEPS):
        key = jax.random.fold_in(KEY, t)
        line.send(np.asarray(send(own, x, key)))
        gradient = line.recv()
        if learn is None:
            learn = compiled(
                lambda own, x, sent, key: net.learn("shop", own, x, sent, key), own, x, gradient, key, inputs=inputs
            )
        own = jax.tree.map(lambda p, g: p - 0.1 * np.asarray(g), own, learn(own, x, gradient, key))
    return own, inputs


if __name__ == "__main__":
    net, folder = vertical.split(PARTIES, HEAD, holder="bank"), Path(sys.argv[2])
    with Listener(sys.argv[1], "AF_UNIX") as door, door.accept() as line:
        own, inputs = passive(net, first(net)["parties"]["shop"], table()["shop"], line)
    (folder / "inputs.json").write_text(json.dumps(inputs))
    np.savez(folder / "shop.npz", *jax.tree.leaves(own))
