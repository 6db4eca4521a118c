# %% [markdown]
# # Check your accelerator
#
# jfed's programs are compiled for GPUs and TPUs in its tests, but they are run only on CPUs. This notebook runs them on
# your device. It compares their results with those of the CPU, times a round beside a plain loop, and prints a table.
# Please send that table in, as an issue of the repository.
#
# In Colab, choose a GPU or TPU under *Runtime > Change runtime type*, and then *Run all*. Without an accelerator the
# notebook compares the CPU with itself.

# %%
# In Colab, fill in the address: this cell then installs jfed, and a flax that fits Colab's JAX.
# Where jfed is installed, it does nothing.
import importlib.util
import subprocess
import sys

URL = ""  # this repository's address
if importlib.util.find_spec("jfed") is None:
    assert URL, "jfed is not installed; set URL to the address of its repository."
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", f"git+{URL}", "flax>=0.12.10"], check=True)

# %%
import os
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.flatten_util import ravel_pytree

from jfed import aggregate, algorithms, collectives, compress, data, gossip, local, models, privacy, run, sampling

device, cpu = jax.devices()[0], jax.devices("cpu")[0]
train, _ = jax.device_get(data.fashion_small())
rows = []


def check(name, measure):
    """Adds a row to the table; an error becomes its result, so that the other checks still run."""
    try:
        result = measure()
    except Exception as error:
        if device == cpu:
            raise
        result = f"FAILED: {type(error).__name__}: {' '.join(str(error).split())[:200]}"
    rows.append((name, result))
    print(f"{name}: {result}")


# %% [markdown]
# ## Does the device compute what the CPU does?
#
# Each method trains two rounds with eight clients. The difference is that between the changes of the two models,
# relative to the change on the CPU. Accelerators multiply float32 with fewer digits by default, so these runs ask for
# the highest precision. A second run on the device shows whether it repeats its own bits in this process.
# A GPU may choose other kernels in the next one, so resuming to the same bits also needs the manual's `XLA_FLAGS`.


# %%
def change_of(make, model, on, client_state="device"):
    """How two rounds on a device change the parameters, as one vector."""
    with jax.default_device(on), jax.default_matmul_precision("highest"):
        clients = data.population({name: x[:80] for name, x in train.items()}, [5, 15] * 4)
        work = local.sgd(models.cross_entropy(model), optax.sgd(0.02), batch_size=5)
        method, sampler, params = make(work), sampling.full(steps=work.steps), jax.jit(model.init)(jax.random.key(0))
        changes = []
        for _ in range(2):
            state = run.init(method, params, client_state=client_state)
            state, _ = run.scan_rounds(method, sampler, clients, state, jax.random.key(1), rounds=2)
            changes.append(np.asarray(ravel_pytree(method.params(state))[0] - ravel_pytree(params)[0]))
    return changes


def agreement(make, model, *, precision=None, client_state="device"):
    """Compares a run on the device with one on the CPU in float32."""
    own = model if precision is None else models.mixed_precision(model, precision)
    found, again = change_of(make, own, device, client_state)
    is_same_run = (device, precision, client_state) == (cpu, None, "device")
    wanted = again if is_same_run else change_of(make, model, cpu)[0]
    difference = np.linalg.norm(found - wanted) / np.linalg.norm(wanted)
    verdict = "agrees" if difference < (0.01 if precision is None else 0.15) else "DIFFERS"
    return (
        f"{verdict}, difference {difference:.0e}; {'the same' if np.array_equal(found, again) else 'other'} bits again"
    )


def scaffold(work):
    """SCAFFOLD for the eight clients."""
    return algorithms.scaffold(work, num_clients=8)


small = models.mlp(784, 32, 10)
half = "float16" if device.platform == "gpu" else "bfloat16"  # a T4 has no arithmetic in bfloat16
methods = {
    "FedAvg, top-k": lambda work: algorithms.fedavg(work, uplink=compress.top_k(0.5)),
    "FedAvg, median": lambda work: algorithms.fedavg(work, aggregator=aggregate.median()),
    "DP-SGD": lambda work: algorithms.fedavg(privacy.private_examples(work, clip=1.0, noise=0.01, batch_size=5)),
    "D-PSGD": lambda work: gossip.dpsgd(work, gossip.topology.ring(8)),
}
for name, make in methods.items():
    check(name, lambda make=make: agreement(make, small))
check("SCAFFOLD, states on the host", lambda: agreement(scaffold, small, client_state="host"))
check(f"FedAvg in {half}", lambda: agreement(algorithms.fedavg, small, precision=half))
check("FedAvg, a CNN with GroupNorm", lambda: agreement(algorithms.fedavg, models.lenet_gn((28, 28, 1))))


# %% [markdown]
# ## Does a ring over all devices add up?


# %%
def ring():
    """Compares jfed's ring all-reduce under `jax.pmap` with numpy's sum."""
    x = np.arange(jax.local_device_count() * 1000, dtype=np.float32).reshape(-1, 1000)
    sums = jax.pmap(lambda x: collectives.ring_all_reduce(x, "devices"), "devices")(x)
    return f"{'agrees' if np.all(np.asarray(sums) == x.sum(0)) else 'DIFFERS'}, on {len(x)} of them"


check("ring all-reduce over the devices", ring)

# %% [markdown]
# ## How fast is a round?
#
# 200 clients take five steps of ten images each. The plain loop calls a compiled step for each batch, and its batches
# are on the device already. Each time is the best of three, after a round that compiles.

# %%
model, key = models.two_nn(), jax.random.key(0)
loss, params = models.cross_entropy(model), model.init(key)
work = local.sgd(loss, optax.sgd(0.1), batch_size=10)
fedavg = algorithms.fedavg(work)
cohort = sampling.full(steps=work.steps)(data.population(train, [50] * 200), key, 0)
batches = [{name: jnp.asarray(x[i : i + 10]) for name, x in train.items()} for i in range(0, 10_000, 10)]
add = jax.jit(optax.tree.add)


@jax.jit
def plain_step(params, batch):
    """One step of SGD."""
    return optax.tree.add_scale(params, -0.1, jax.grad(lambda params: loss(params, batch, key).mean())(params))


def plain_round():
    """FedAvg as a loop over clients and batches."""
    total = optax.tree.zeros_like(params)
    for client in range(200):
        own = params
        for batch in batches[5 * client : 5 * client + 5]:
            own = plain_step(own, batch)
        total = add(total, own)
    return optax.tree.scale(1 / 200, total)


def milliseconds(one_round):
    """The best of three times."""
    times = []
    for _ in range(4):
        began = time.perf_counter()
        jax.block_until_ready(one_round())
        times.append(1000 * (time.perf_counter() - began))
    return f"{min(times[1:]):.1f} ms"


state = fedavg.init(params)
check("a round in jfed", lambda: milliseconds(lambda: fedavg.round(state, cohort, key)))
check("a round as a plain loop", lambda: milliseconds(plain_round))

# %% [markdown]
# ## The table to send in

# %%
about = [("device", f"{jax.device_count()} x {device.device_kind}"), ("JAX", jax.__version__)]
about += [("XLA_FLAGS", os.environ.get("XLA_FLAGS", "none"))]
print("| check | result |\n|---|---|")
for name, result in about + rows:
    print(f"| {name} | {result.replace('|', '/')} |")
