"""One of two processes, two devices each: a streamed federation, peers, an all-reduce and a sharded model."""

import json
import sys
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import quadratic
import two_meshes
from jax.experimental import multihost_utils
from jax.sharding import NamedSharding, PartitionSpec

from jfed import collectives, data, experiment, gossip, local, mesh, report, run, sampling
from jfed.algorithms import fedavg
from jfed.clients import preassigned, vectorised
from jfed.core import make_cohort

WORK = local.gradient(problem.loss)
SAMPLER = sampling.uniform(7, steps=WORK.steps)


def train(client_map, place, folder, **streaming):
    """The model after two recorded rounds, and the clients that were loaded."""
    loaded = []
    source = data.on_host(jax.tree.map(np.asarray, problem.POPULATION.examples), problem.SIZES)

    def load(i):
        loaded.append(i)
        return source.load(i)

    for _, params in experiment.record(
        report.open_run(folder, {}),
        fedavg(WORK, client_map=client_map),
        SAMPLER,
        source._replace(load=load),
        place(problem.PARAMS),
        place(jax.random.key(6)),
        rounds=2,
        evaluate=lambda params: run.evaluate(problem.metrics, params, place(problem.POPULATION.examples)),
        streaming=streaming,
    ):
        pass
    return params, loaded


def peers(mixing=None):
    """The models of eight peers after three rounds of gradient tracking on a ring; [8, 3]."""
    work, n = local.gradient(quadratic.loss, chunk_size=1), quadratic.CLIENTS
    algorithm = gossip.gradient_tracking(
        work, gossip.topology.ring(n), optimizer=optax.sgd(0.1), client_map=quadratic.at_once, mixing=mixing
    )
    everyone = make_cohort(quadratic.population(), jnp.arange(n), steps=work.steps)
    state, one_round = algorithm.init(jnp.zeros(quadratic.DIMENSIONS)), jax.jit(algorithm.round)
    for t in range(3):
        state, _ = one_round(state, everyone, jax.random.key(t))
    return state.params


def summed(devices):
    """The sum of 0, 1, 2 and 3, one number a device, by a ring."""
    spec, numbers = PartitionSpec("clients"), np.arange(4, dtype=np.float32)
    placed = jax.make_array_from_callback((4,), NamedSharding(devices, spec), lambda index: numbers[index])
    ring = mesh.shard_map(mesh=devices, in_specs=spec, out_specs=spec)
    return jax.jit(ring(lambda x: collectives.ring_all_reduce(x, "clients")))(placed)


def here(x):
    """The rows of an array that this process has."""
    return np.concatenate([np.asarray(shard.data) for shard in x.addressable_shards])


def seeds(folder):
    """The means of one seed, and of two after a resume, and the seeds that this process ran."""
    ran = []

    def one_seed(opened, key):
        ran.append(opened.folder.name)
        multihost_utils.sync_global_devices("training")
        return {"seed": opened.config["seed"]}

    options = (experiment.Options(folder, resume=True, seeds=count) for count in (1, 2))
    return [experiment.over_seeds("test", one, one_seed)[1]["seed"] for one in options], ran


def main(folder):
    devices = mesh.make()
    assert devices.shape["clients"] == 4
    assert not jax.config.jax_enable_compilation_cache  # programs that it gives back would hang
    params, loaded = train(
        preassigned(devices, vectorised()), lambda tree: mesh.replicate(tree, devices), folder / "run", mesh=devices
    )
    (folder / f"loaded_{jax.process_index()}.json").write_text(json.dumps(loaded))
    (folder / f"seeds_{jax.process_index()}.json").write_text(json.dumps(seeds(folder / "seeds")))
    of_peers = peers(gossip.mix.on_mesh(devices, axis="clients"))
    np.savez(folder / f"peers_{jax.process_index()}.npz", peers=here(of_peers), summed=here(summed(devices)))
    two_meshes.train(folder, "fsdp_residual")
    if jax.process_index() == 0:
        np.savez(folder / "params.npz", **{k: v.addressable_data(0) for k, v in params.items()})


if __name__ == "__main__":
    main(Path(sys.argv[1]))
