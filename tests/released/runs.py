"""Runs as the released kit left them, two rounds into four, and the models it ended with.

`python tests/released/runs.py FOLDER`, with a released commit and its tests on the path and eight CPU devices, wrote
what the archive of that commit holds; with the further argument `private`, it wrote `private_COMMIT.zip`.
"""

import functools
import json
import sys
from pathlib import Path

import jax
import numpy as np
import optax
import problem

from jfed import algorithms, compress, experiment, gossip, local, mesh, parallel, privacy, report, run, sampling

ROUNDS = 4
WORK = local.sgd(problem.loss, optax.sgd(0.1, momentum=0.9), batch_size=4)
KEY = jax.random.key(8)
TOKENS = np.arange(64, dtype=np.int32).reshape(8, 8) % 8


def federated():
    """SCAFFOLD with a server optimizer; every client has a control variate and a memory of its uplink."""
    uplink = compress.error_feedback(compress.top_k(0.5))
    method = algorithms.scaffold(WORK, num_clients=problem.CLIENTS, uplink=uplink, server=optax.adam(0.01))
    return method, sampling.uniform(4, steps=WORK.steps), problem.POPULATION, problem.PARAMS


def peers():
    """CHOCO on a ring, whose peers remember what their neighbours know."""
    ring = gossip.topology.ring(problem.CLIENTS)
    method = gossip.choco(WORK, ring, compressor=compress.top_k(0.5), step_size=0.3)
    return method, sampling.full(steps=WORK.steps), problem.POPULATION, problem.PARAMS


def on_mesh():
    """A transformer cut over data and tensor axes, by an optimizer that looks at all its arrays together."""
    model = parallel.transformer(8, width=8, layers=2, heads=2, context=8)
    optimizer = optax.chain(optax.clip_by_global_norm(0.5), optax.sgd(0.3, momentum=0.9))
    devices = mesh.make((2, 2), ("data", "tensor"))
    method = parallel.on_mesh(model, optimizer, mesh=devices, fully_sharded=True)
    return method, lambda population, key, t: {"x": TOKENS[:, :-1], "y": TOKENS[:, 1:]}, (), model.init(KEY)


def sharded_optimizer():
    """ZeRO-1 with Adam over four workers."""
    method = parallel.zero1(problem.loss, optax.adam(0.01), workers=4)
    return method, parallel.batches(8, key=KEY), problem.POPULATION, problem.PARAMS


def private(budget):
    """FedAvg with the default clipping norm or noise of a budget."""
    made = privacy.mechanism(budget(2.0), WORK, problem.SIZES, rounds=ROUNDS, cohort=6)
    method = algorithms.fedavg(made.work, summed_as=made.summed_as, uplink=made.uplink)
    return method, made.sampler, problem.POPULATION, problem.PARAMS


def secure_grid():
    """Unequal clients that round to the grid of a secure sum."""
    method = algorithms.fedavg(WORK, summed_as=privacy.secure_aggregation(masks=False), uplink=compress.quantize(4))
    return method, sampling.uniform(4, steps=WORK.steps), problem.POPULATION, problem.PARAMS


BUDGETS = privacy.central_dp, privacy.distributed_dp, privacy.local_dp, privacy.example_dp
PRIVATE = {budget.__name__: functools.partial(private, budget) for budget in BUDGETS} | {"secure_grid": secure_grid}
RECORDED = {"federated": federated, "peers": peers}
CHECKPOINTED = {"on_mesh": on_mesh, "sharded_optimizer": sharded_optimizer}


def leaves(params):
    """Every number of a model, by name."""
    return {jax.tree_util.keystr(path): np.asarray(x).ravel().tolist() for path, x in jax.tree.leaves_with_path(params)}


def record(name, folder, rounds):
    """Takes a recorded run up to a round; returns the model."""
    method, sampler, population, params = (RECORDED | PRIVATE)[name]()
    opened = report.open_run(folder, {"rounds": ROUNDS}, resume=True)
    *_, (row, trained) = experiment.record(opened, method, sampler, population, params, KEY, rounds=rounds)
    assert row["round"] == rounds
    return trained


def train(name, state, start, rounds):
    """Takes a state from one round to another; returns it."""
    method, sampler, population, _ = CHECKPOINTED[name]()
    for moment in run.iterate(method, sampler, population, state, KEY, rounds=rounds, start=start):
        state = moment.state
    return state


if __name__ == "__main__":
    from jfed import checkpoint

    out, ends = Path(sys.argv[1]), {}
    recorded, checkpointed = (PRIVATE, {}) if sys.argv[2:] == ["private"] else (RECORDED, CHECKPOINTED)
    for name in recorded:
        record(name, out / name, 2)
        ends[name] = leaves(record(name, out.parent / "whole" / name, ROUNDS))
    for name, make in checkpointed.items():
        method, _, _, params = make()
        state = train(name, method.init(params), 0, 2)
        checkpoint.save(out / name, 2, state)
        ends[name] = leaves(method.params(train(name, state, 2, ROUNDS)))
    (out / "ends.json").write_text(json.dumps(ends, indent=0))
