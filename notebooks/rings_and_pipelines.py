# %% [markdown]
# # Ring all-reduce and pipelines, step by step
#
# Large models train on many devices. Here a model of your own trains on a ring and as a pipeline; then both are
# taken apart. Without four accelerators, the CPU is split into four virtual devices.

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
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen

from jfed import collectives, data, mesh, models, parallel, plot, run
from jfed.collectives import cost
from jfed.parallel import schedules

mesh.use_cores(4)
four = np.array((jax.devices() if jax.device_count() >= 4 else jax.devices("cpu"))[:4])

# %% [markdown]
# ## Your own model
#
# Any model works as it is, from flax, Equinox or PyTorch. This one has layers of different sizes and a skip connection.


# %%
class Net(linen.Module):
    """Replace it by yours."""

    @linen.compact
    def __call__(self, x):
        """The logits of images."""
        first = linen.relu(linen.Dense(64)(x.reshape(len(x), -1)))
        h = first
        for width in (256, 192, 256, 64):
            h = linen.relu(linen.Dense(width)(h))
        return linen.Dense(10)(h + first)


train, test = data.fashion_small()
everything, batches = data.population(train, [len(train["y"])]), parallel.batches(128, key=jax.random.key(0))
batch, adam = batches(everything, None, 0), optax.adam(1e-3)
model = models.from_linen(Net(), batch["x"])

# %% [markdown]
# On a ring each device has the whole model and a quarter of the batch. In a pipeline each has some layers, and
# `parallel.explain` shows where jfed has cut the model. Both train like one device.

# %%
ring = parallel.data_parallel(
    models.cross_entropy(model),
    adam,
    workers=jax.sharding.Mesh(four, ("data",)),
    all_reduce=collectives.ring_all_reduce,
)
pipeline = parallel.on_mesh(model, adam, mesh=jax.sharding.Mesh(four, ("pipe",)), batch=batch, microbatches=8)
print(parallel.explain(pipeline))
for name, method in {"ring": ring, "pipeline": pipeline}.items():
    state = method.init(model.init(jax.random.key(1)))
    state, history = run.scan_rounds(method, batches, everything, state, jax.random.key(2), rounds=300)
    print(name, "test accuracy:", run.evaluate(models.metrics(model), method.params(state), test)["accuracy"])

# %% [markdown]
# ## A ring by hand
#
# An axis of `jax.vmap` behaves as an axis of devices; on real ones, `jax.shard_map` runs the same functions.
# Four devices hold a vector each, and all need the sum. Each cuts its vector into four chunks. In every hop, a device
# sends one chunk to its right neighbour, which adds its own part. After three hops, each device has the sum of one
# chunk.

# %%
DEVICES = 4


def hop(chunks, t):
    """Sends the chunk whose turn it is to the next device, and adds what arrives."""
    me = jax.lax.axis_index("devices")
    sent = chunks[(me - t - 1) % DEVICES]
    arrived = jax.lax.ppermute(sent, "devices", [(i, (i + 1) % DEVICES) for i in range(DEVICES)])
    return chunks.at[(me - t - 2) % DEVICES].add(arrived)


vectors = jnp.asarray(np.arange(16).reshape(4, 4))  # a row for each device
chunks = vectors
for t in range(DEVICES - 1):
    chunks = jax.vmap(functools.partial(hop, t=t), axis_name="devices")(chunks)
    print(f"after hop {t + 1}:\n{chunks}")
print("device i has the sum of chunk i:", chunks.diagonal(), "=", vectors.sum(0))

# %% [markdown]
# Three more hops pass the sums around. `collectives.ring_all_reduce` does both, and sends 2 (n - 1) / n of the vector
# from each device, however many there are.

# %%
whole = jax.vmap(functools.partial(collectives.ring_all_reduce, axis_name="devices"), axis_name="devices")(vectors)
print(whole)
for devices in (2, 4, 8, 64):
    print(devices, "devices:", cost.of(collectives.ring_all_reduce, devices, 1_000_000))

# %% [markdown]
# ## Pipelines
#
# If a model is cut into stages, each on its own device, devices wait for each other. Schedules differ in how long,
# and in how many activations they keep.

# %%
tables = {
    "GPipe": schedules.gpipe(4, 8),
    "1F1B": schedules.one_f_one_b(4, 8),
    "interleaved": schedules.interleaved(4, 8, chunks=2),
}
plot.plot_schedule({name: table[:3] for name, table in tables.items()}, title="4 devices, 8 microbatches")

# %% [markdown]
# `parallel.on_mesh` takes any of these as `schedule=`; see `docs/mesh.md`.
