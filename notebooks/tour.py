# %% [markdown]
# # A tour of jfed
#
# This tour goes through nine topics of distributed and federated learning. Each makes a claim, and a few lines of code
# show it. All runs are small and have one seed, so that the tour takes minutes on two CPU cores; each topic links to
# its page and its full experiments. The data come with jfed. [Privacy](#privacy) needs the package `cryptography`,
# which Colab and `jfed[privacy]` have.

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
assert importlib.util.find_spec("cryptography"), "The topic Privacy needs a package: pip install cryptography"

# %% [markdown]
# Most topics train one small network on 10,000 images of Fashion-MNIST. A *population* holds the examples of all
# clients, a *sampler* draws the clients of a round, and `work` is the training of one client. A *method* is three pure
# functions, `init`, `round` and `params`, and `run.scan_rounds` compiles its rounds into one program.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

from jfed import (
    algorithms,
    availability,
    collectives,
    compress,
    core,
    data,
    gossip,
    incentives,
    local,
    mesh,
    models,
    parallel,
    privacy,
    report,
    run,
    sampling,
    systems,
    vertical,
)
from jfed.analysis import count
from jfed.parallel import schedules

mesh.use_cores(4)  # four virtual CPU devices, for machines with fewer accelerators
plt.rcParams.update({"figure.figsize": (6, 3), "figure.constrained_layout.use": True})

key = jax.random.key(0)
train, test = data.fashion_small()
model = models.mlp(784, 32, 10)
params, loss, metrics = model.init(key), models.cross_entropy(model), models.metrics(model)
work = local.sgd(loss, optax.sgd(0.05), batch_size=20)
everyone, ten = sampling.full(steps=work.steps), sampling.uniform(10, steps=work.steps)
fedavg, central = algorithms.fedavg(work), algorithms.centralised(work)

# %% [markdown]
# ## Four types of learning
#
# **Distributed, offloading, federated and collaborative learning reach a similar accuracy, and differ in what leaves a
# device and in how much the busiest node receives.** Sixteen devices pass over their images 20 times. In distributed
# learning they average gradients in each step, and the bytes are those of a ring. In offloading they upload their
# images to a server, which trains. In federated learning a server averages their models after each pass. In
# collaborative learning there is no server, and each averages with one peer.

# %%
devices = data.by_owner(train, data.partition.iid(key, 10_000, num_clients=16))
distributed = parallel.data_parallel(loss, optax.sgd(0.05), workers=16)
collaborative = gossip.adapt_then_combine(work, gossip.topology.one_peer_exponential(16))
types = {
    "distributed": (distributed, parallel.batches(320, key=key), devices, 620),
    "offloading": (central, everyone, algorithms.pooled(devices), 20),
    "federated": (fedavg, everyone, devices, 20),
    "collaborative": (collaborative, everyone, devices, 20),
}
accuracy, logs = {}, {}
for name, (method, sampler, population, rounds) in types.items():
    state, logs[name] = run.scan_rounds(method, sampler, population, method.init(params), key, rounds=rounds)
    accuracy[name] = run.evaluate(metrics, method.params(state), test)["accuracy"]

ring = count.all_reduce(collectives.ring_all_reduce, 16, params)
images = data.upload_bytes(data.image_codec("png"), devices)
star, peers = logs["federated"]["traffic"], logs["collaborative"]["traffic"]
traffic = {
    "distributed": ("gradients", 620 * ring.sent.max(), 620 * ring.received.max()),
    "offloading": ("images", images.max(), images.sum()),
    "federated": ("models", star.up.sum(0).max(), star.up.sum()),
    "collaborative": ("models", peers.up.sum(0).max(), peers.down.sum(0).max()),
}
rows = [
    {"type": name, "accuracy": accuracy[name], "sends": what, "MB from a device": up / 1e6, "MB to a node": down / 1e6}
    for name, (what, up, down) in traffic.items()
]
print(report.table("Four types; bytes are those of the busiest device and node", rows))

# %% [markdown]
# The server of offloading is ahead, since it takes 16 times as many steps in a row. Collaborative learning is tested
# with the mean of the peers' models. Read on in [the glossary](../docs/glossary.md#four-types-of-learning) and
# [Decentralised training](../docs/decentralised.md). The experiment [four_types](../experiments/four_types.py) adds
# non-IID data, time and energy.
#
# ## Data parallelism
#
# **With all-to-all messages or a parameter server, the busiest node's bytes grow with the number of workers; on a
# ring it sends less than twice the gradient.** Each of n workers has a gradient of k bytes, here 1 MB, and all need the
# sum. `count.all_reduce` counts the messages in the traced program, so the devices need not exist.

# %%
gradient, k, rows = jnp.zeros(250_000), 1.0, []
for n in (4, 16):
    formulas = {
        "all-to-all": (collectives.one_shot_all_reduce, n, "k (n - 1)", k * (n - 1), k * n * (n - 1)),
        "parameter server": (collectives.dedicated_servers_all_reduce, n + 1, "k n", k * n, 2 * k * n),
        "ring": (collectives.ring_all_reduce, n, "2 k (n - 1) / n", 2 * k * (n - 1) / n, 2 * k * (n - 1)),
    }
    for name, (all_reduce, nodes, formula, busiest, total) in formulas.items():
        sent = count.all_reduce(all_reduce, nodes, gradient).sent / 1e6
        row = {"all-reduce": f"{name}, n = {n}", "formula": formula, "busiest": busiest, "counted": sent.max()}
        rows.append(row | {"all nodes": total, "all counted": sent.sum()})
print(report.table("MB sent; all nodes together send k n (n - 1), 2 k n and 2 k (n - 1)", rows))

# %% [markdown]
# **If workers vary in speed, asynchronous updates need less than half the time of synchronous ones. Their gradients are
# stale, which here costs no accuracy.** A synchronous parameter server waits for all eight workers, and steps by their
# mean. An asynchronous one steps by each gradient as it arrives, with an eighth of the learning rate. Both take 4,000
# gradients.

# %%
seconds, rows = availability.lognormal(1.0, sigma=1.0), []  # that a worker needs for a gradient
for name, bound, buffer in (("synchronous", 0, 8), ("asynchronous", None, 1)):
    arrivals, batch = parallel.simulated(seconds, bound=bound), parallel.random_batch(20)
    sgd = optax.sgd(0.02 * buffer)
    method = parallel.asynchronous(loss, sgd, workers=8, arrivals=arrivals, batch=batch, buffer=buffer)
    state, log = run.scan_rounds(
        method, lambda population, key, t: population.examples, devices, method.init(params), key,
        rounds=4000, every=100, metrics=metrics, examples=test,
    )  # fmt: skip
    clock, curve = np.cumsum(log["seconds"])[99::100], log["evaluation"]["accuracy"]
    row = {"updates": name, "accuracy": curve[-5:].mean(), "seconds": clock[-1]}
    rows.append(row | {"staleness": log["staleness"].mean()})
    plt.plot(clock, curve, label=name)
print(report.table("Eight workers, mean of the last five tests", rows))
plt.gca().set(xlabel="simulated seconds", ylabel="test accuracy")
plt.legend()
plt.show()

# %% [markdown]
# Read on in [Many devices](../docs/many_devices.md) and [Training on a device mesh](../docs/mesh.md). The experiments
# are [data_parallel_costs](../experiments/data_parallel_costs.py), [ring_allreduce](../experiments/ring_allreduce.py)
# and [sync_vs_async](../experiments/sync_vs_async.py).
#
# ## Model parallelism
#
# **A model that is split within its layers or between them trains as on one device, and each device holds only a part
# of it.** `parallel.on_mesh` splits any model, and the name of the mesh's axis says how.

# %%
deep, batches = models.mlp(784, 128, 256, 256, 256, 128, 10), parallel.batches(64, key=key)
splits = {"one device": (1, "data"), "within layers": (4, "tensor"), "between layers": (4, "pipe")}
rows = []
for name, (size, axis) in splits.items():
    grid, batch = mesh.make((size,), (axis,)), batches(devices, key, 0)
    method = parallel.on_mesh(deep, optax.sgd(0.05), mesh=grid, microbatches=4, batch=batch)
    state, log = run.scan_rounds(method, batches, devices, method.init(deep.init(key)), key, rounds=30)
    held = parallel.explain(method).memory["parameters"] / 1e6
    rows.append({"split": name, "first loss": log["loss"][0], "last loss": log["loss"][-1], "MB on a device": held})
print(report.table("Thirty steps", rows))

# %% [markdown]
# **In a pipeline, microbatches shrink the time in which devices are idle, and the schedule 1F1B keeps fewer activations
# than GPipe.** With p devices and m microbatches, the idle share is (p - 1) / (m + p - 1). A split between layers is a
# pipeline, and `on_mesh` takes these schedules as `schedule=`.

# %%
pipelines = [("GPipe", schedules.gpipe, 1), ("GPipe", schedules.gpipe, 8), ("1F1B", schedules.one_f_one_b, 8)]
figure, panels = plt.subplots(3, sharex=True, figsize=(6, 3.6))
rows = []
for panel, (name, make, m) in zip(panels, pipelines, strict=True):
    schedule = schedules.fused(make(4, m))
    cost, row = schedules.predict(schedule), {"schedule": f"{name}, m = {m}", "formula": 3 / (m + 3)}
    rows.append(row | {"idle share": cost.bubble, "share of the batch kept": cost.activations.max() / m})
    panel.imshow(schedule.op.T, cmap="Blues", aspect="auto", extent=(0, len(schedule.op) / m, 4.5, 0.5))
    panel.set(title=row["schedule"], ylabel="device", yticks=[1, 4])
print(report.table("Four devices", rows))
panel.set(xlim=(0, 8), xlabel="time; devices are idle (white), run forward (light) or backward (dark)")
plt.show()

# %% [markdown]
# **For AlexNet, hybrid parallelism sends less than half as much as data parallelism, unless batches are large.**
# Convolutions have few parameters and stay data-parallel; dense layers have most, and are split. The step of the full
# model is only traced.

# %%
alexnet, eight = parallel.alexnet(), jax.sharding.AbstractMesh((8,), ("workers",))
hybrid = parallel.hybrid(alexnet, models.cross_entropy_of, optax.sgd(0.01), workers=eight)
shapes, rows = jax.eval_shape(alexnet.init, key), []
replicated = count.all_reduce(collectives.ring_all_reduce, 8, shapes).sent.max()
for size in (1024, 4096):
    batch = {"x": jax.ShapeDtypeStruct((size, 224, 224, 3), "float32"), "y": jax.ShapeDtypeStruct((size,), "int32")}
    sent = count.traced(hybrid.round, jax.eval_shape(hybrid.init, shapes), batch, key).sent.max()
    rows.append({"batch": f"{size} images", "data-parallel": replicated / 1e6, "hybrid": sent / 1e6})
print(report.table("MB that each of eight workers sends in a step", rows))

# %% [markdown]
# Read on in [Training on a device mesh](../docs/mesh.md). The experiments are
# [model_parallel_costs](../experiments/model_parallel_costs.py),
# [pipeline_schedules](../experiments/pipeline_schedules.py) and [hybrid_alexnet](../experiments/hybrid_alexnet.py).
#
# ## Compression
#
# **Quantisation or pruning of gradients saves nine tenths of the bytes, and costs less than three points of accuracy.**
# A compressor is an optax transform. Error feedback adds what pruning has left out to the next gradient.

# %%
methods = {
    "none": fedavg,
    "quantised to 3 bits": algorithms.fedavg(work, uplink=compress.quantize(3)),
    "pruned to 5 %": algorithms.fedavg(work, uplink=compress.error_feedback(compress.top_k(0.05)), num_clients=16),
}
rows = []
for name, method in methods.items():
    state, log = run.scan_rounds(method, everyone, devices, method.init(params), key, rounds=20)
    tested = run.evaluate(metrics, method.params(state), test)
    rows.append({"compression": name, "accuracy": tested["accuracy"], "kB": log["traffic"].up.max() / 1000})
print(report.table("One update", rows))

# %% [markdown]
# **Data can be compressed too: quantisation to two bits a pixel costs less than four points, and pruning to the
# brightest quarter of the pixels costs more.** Here devices offload compressed images, for training and for the test.

# %%
byte = compress.quantize(8, rounding="nearest")
codecs = {
    "8 bits": byte,
    "quantised to 2 bits": compress.quantize(2, rounding="nearest"),
    "pruned to 25 %": optax.chain(compress.top_k(0.25), byte),
}
pixels, rows = np.concatenate([train["x"], test["x"]]), []
figure, panels = plt.subplots(1, 3, figsize=(6, 2.2))
for panel, (name, codec) in zip(panels, codecs.items(), strict=True):
    messages, _ = jax.jit(jax.vmap(codec.update, (0, None)))(pixels, codec.init(pixels[0]))
    x = jax.jit(jax.vmap(compress.decode))(messages)
    uploaded = data.population(train | {"x": x[:10_000]}, [10_000])
    state, _ = run.scan_rounds(central, everyone, uploaded, central.init(params), key, rounds=20)
    tested = run.evaluate(metrics, central.params(state), test | {"x": x[10_000:]})
    rows.append({"compression": name, "accuracy": tested["accuracy"], "bytes": compress.nbytes(messages) // len(x)})
    panel.imshow(x[0, ..., 0], cmap="gray")
    panel.set(title=name, xticks=[], yticks=[])
print(report.table("One image", rows))
plt.show()

# %% [markdown]
# Read on in [Compression](../docs/compression.md). The experiments are
# [quantization_bits](../experiments/quantization_bits.py),
# [compression_frontier](../experiments/compression_frontier.py) and [pruning](../experiments/pruning.py), which prunes
# the model itself. [four_types](../experiments/four_types.py) offloads compressed images.
#
# ## A federated round
#
# **A round of FedAvg is the mean of the clients' trained models, weighted by their examples.** The server samples a
# cohort and sends it the model; each client trains, and sends its model back.

# %%
three = data.population(jax.tree.map(lambda x: x[:100], train), [10, 30, 60])
descent = local.full_batch(loss, optax.sgd(0.05), epochs=5)
method, cohort = algorithms.fedavg(descent), sampling.full(steps=descent.steps)(three, key, 0)
state, _ = jax.jit(method.round)(method.init(params), cohort, key)

trained = [local.train(descent, params, data.client(three, i), key) for i in range(3)]
by_hand = jax.tree.map(lambda a, b, c: 0.1 * a + 0.3 * b + 0.6 * c, *trained)
others = {"the initial model": params, "the mean by hand": by_hand}
distances = {name: optax.tree.norm(optax.tree.sub(method.params(state), one)) for name, one in others.items()}
print(report.table("After one round", [{"from": name, "distance": value} for name, value in distances.items()]))

# %% [markdown]
# **Non-IID data slow FedAvg down, while an imbalance in the clients' sizes does not.** Each round samples ten of 100
# clients.

# %%
owners = {
    "IID": data.partition.iid(key, 10_000, num_clients=100),
    "imbalance": data.partition.quantity_power_law(key, 10_000, num_clients=100, exponent=1.0),
    "non-IID": data.partition.shards(key, train["y"], num_clients=100),  # about two classes a client
}
rows = []
for name, owner in owners.items():
    population = data.by_owner(train, owner)
    state, log = run.scan_rounds(
        fedavg, ten, population, fedavg.init(params), key, rounds=60, every=1, metrics=metrics, examples=test
    )
    curve, sizes = log["evaluation"]["accuracy"], f"{population.size.min()} to {population.size.max()}"
    rows.append({"data": name, "images of a client": sizes, "accuracy": curve[-10:].mean()})
    plt.plot(range(1, 61), curve, label=name)
print(report.table("FedAvg, mean of the last ten rounds", rows))
plt.gca().set(xlabel="round", ylabel="test accuracy")
plt.legend()
plt.show()

# %% [markdown]
# With imbalance the curve is higher and less steady, since large clients take more local steps and have more weight.
#
# **If nine of ten clients are stragglers, keeping their partial work, as FedProx does, beats dropping them, as FedAvg
# does.** FedProx also pulls every client towards the global model. The clients are those with non-IID data.

# %%
clients = data.by_owner(train, owners["non-IID"])
long_work = local.sgd(loss, optax.sgd(0.05), batch_size=20, epochs=5)
sampler = sampling.uniform(10, steps=long_work.steps)
stragglers = {
    "FedAvg": (algorithms.fedavg(long_work), availability.drop(sampler, 0.9)),
    "FedAvg, partial work": (algorithms.fedavg(long_work), availability.partial_work(sampler, 0.9, epochs=5)),
    "FedProx": (algorithms.fedprox(long_work, mu=0.1), availability.partial_work(sampler, 0.9, epochs=5)),
}
rows = []
for name, (method, sampler) in stragglers.items():
    state, log = run.scan_rounds(
        method, sampler, clients, method.init(params), key, rounds=60, every=1, metrics=metrics, examples=test
    )
    rows.append({"method": name, "accuracy": log["evaluation"]["accuracy"][-10:].mean()})
print(report.table("90 % stragglers, mean of the last ten rounds", rows))

# %% [markdown]
# The gain comes from the partial work; in so short a run, the proximal term adds nothing.
#
# **q-FedAvg lifts the client that FedAvg serves worst, at a cost to the others.** It weights each client by its loss to
# the power of q. Three clients have one class each, and the one with shirts has a fifth of the images of the others.

# %%
kinds = {"T-shirts": (0, 500), "pullovers": (2, 500), "shirts": (6, 100)}  # label and training images
shops = data.from_clients([{name: x[train["y"] == y][:n] for name, x in train.items()} for y, n in kinds.values()])
new_shops = data.from_clients([{name: x[test["y"] == y] for name, x in test.items()} for y, _ in kinds.values()])
step = local.full_batch(loss, optax.sgd(0.05))
methods = {"FedAvg": algorithms.fedavg(step), "q-FedAvg": algorithms.qfedavg(step, q=2.0, learning_rate=0.05)}
sampler, rows = sampling.full(steps=step.steps), []
for name, method in methods.items():
    state, _ = run.scan_rounds(method, sampler, shops, method.init(params), key, rounds=500)
    each = run.evaluate_clients(metrics, method.params(state), new_shops)["accuracy"]
    rows.append({"method": name} | dict(zip(kinds, each, strict=True)))
print(report.table("Test accuracy of each client", rows))

# %% [markdown]
# **After the small local step for which it trains, Per-FedAvg's model serves a client better than FedAvg's.** The 100
# clients with non-IID data each hold out a fifth of their images.

# %%
kept, held_out = data.split(clients, 0.8, key=key)
rows = []
for name, method in {"FedAvg": fedavg, "Per-FedAvg": algorithms.perfedavg(work, alpha=0.01)}.items():
    state, _ = run.scan_rounds(method, ten, kept, method.init(params), key, rounds=100)
    shared = method.params(state)
    rows.append({"method": name, "no step": run.evaluate_clients(metrics, shared, held_out, pooled=True)["accuracy"]})
    for rate in (0.01, 0.05):
        step = local.sgd(loss, optax.sgd(rate), batch_size=20)
        adapted = run.evaluate_adapted(metrics, step, shared, kept, held_out, key, steps=1, pooled=True)
        rows[-1][f"a step of {rate}"] = adapted["accuracy"]
print(report.table("Accuracy on the clients' own images", rows))

# %% [markdown]
# FedAvg catches up with a larger step, and without a step its model is far better. Read on in
# [One round](../docs/one_round.md), [Methods](../docs/methods.md#federated) and
# [Data sets and non-IID partitions](../docs/data.md). The experiments are
# [fedavg_mnist](../experiments/fedavg_mnist.py), [imbalance](../experiments/imbalance.py),
# [fedprox_stragglers](../experiments/fedprox_stragglers.py), [fairness_qfedavg](../experiments/fairness_qfedavg.py) and
# [personalisation](../experiments/personalisation.py).
#
# ## Phones, hospitals and streams
#
# **Of 100,000 devices, those that are charging and on WiFi suffice to train, and communication takes about as much
# energy as computing.** `systems.charging` assumes that most phones charge at night. Each simulated phone has ten
# images, which other phones have too, and its own speed and bandwidth. The server invites 65 available phones, and
# takes the first 50 updates. `systems.clocked` simulates time and energy; an image costs as much computing as in
# MobileNetV2. Communication is the phones' radios and the network between them and the server.

# %%
phones = core.Population(train, start=jnp.arange(100_000) % 1000 * 10, size=jnp.full(100_000, 10))
charging_on_wifi, fleet = systems.charging(key), systems.phones(key, 100_000)
clocked = systems.clocked(fedavg, fleet, batch_size=20, first=50, available=charging_on_wifi)
method = systems.inviting(clocked, 65, num_clients=100_000)
state, log = run.scan_rounds(method, everyone, phones, method.init(params), key, rounds=100)

hours = jnp.arange(24.0)
available = jax.jit(jax.vmap(charging_on_wifi, (None, 0)))(jnp.arange(100_000), 3600 * hours).sum(1)
joules = systems.total(log["joules"])
row = {"at 3:00": int(available[3]), "at 15:00": int(available[15]), "minutes": log["seconds"].sum() / 60}
row |= {"computing, kJ": joules["computing"] / 1000, "communication, kJ": (joules["radio"] + joules["network"]) / 1000}
row |= {"accuracy": run.evaluate(metrics, method.params(state), test)["accuracy"]}
print(report.table("Available phones, and 100 rounds from midnight", [{"phones": "100,000"} | row]))
figure, (left, right) = plt.subplots(1, 2, figsize=(7, 2.6))
left.bar(hours, available)
left.set(xlabel="hour of the day", ylabel="phones charging on WiFi")
right.barh(list(joules), np.array(list(joules.values())) / 1000)
right.set(xlabel="simulated energy, kJ")
plt.show()

# %% [markdown]
# **Four hospitals that train together get a model that is better, on the patients of all four, than any
# hospital's own.** These are real records of heart disease, and the hospitals' patients differ.

# %%
patients, new_patients, hospitals = data.heart()
risk = models.logistic_regression(32, 2)
site_work = local.sgd(models.cross_entropy(risk), optax.sgd(0.05), batch_size=20)
alone, together = algorithms.local_only(site_work, num_clients=4), algorithms.fedavg(site_work)
sites = sampling.full(steps=site_work.steps)
own, _ = run.scan_rounds(alone, sites, patients, alone.init(risk.init(key)), key, rounds=50)
joint, _ = run.scan_rounds(together, sites, patients, together.init(risk.init(key)), key, rounds=50)

trained = {name: alone.personal(own, i) for i, name in enumerate(hospitals)}
trained["all, by FedAvg"] = together.params(joint)
risk_metrics, rows = models.metrics(risk), []
for name, one in trained.items():
    at_each = dict(zip(hospitals, run.evaluate_clients(risk_metrics, one, new_patients)["accuracy"], strict=True))
    at_all = run.evaluate(risk_metrics, one, new_patients.examples)["accuracy"]
    rows.append({"trained at": name} | at_each | {"all": at_all})
print(report.table("Accuracy on the new patients of each hospital", rows))

# %% [markdown]
# On its own patients, each hospital's model is about as good as the common one.
#
# **When data drift, online learning keeps most of the accuracy that a frozen model loses.** Twenty cameras get 25 new
# images in each period, and remember no others. From period 8 on they tilt by five degrees a period, and one copy of
# the model is frozen. Both models are tested on a period's images before any training on them.

# %%
tilts = np.maximum(np.arange(20) - 7, 0) * 5.0
periods = [jax.tree.map(lambda x, t=t: x[500 * t : 500 * (t + 1)], train) for t in range(20)]
periods = [data.changes.apply(key, data.changes.rotate(tilt), one) for tilt, one in zip(tilts, periods, strict=True)]
cameras = data.by_owner(jax.tree.map(lambda *x: np.concatenate(x), *periods), np.arange(10_000) // 25 % 20)
window = availability.sliding(25, per_round=25)
learning = local.sgd(loss, optax.sgd(0.05), batch_size=5, epochs=5)
method, sampler = algorithms.fedavg(learning), availability.over_time(sampling.full(steps=learning.steps), window)

state, curves = method.init(params), {"frozen": [], "online": []}
for t in range(20):
    if t <= 8:
        frozen = method.params(state)
    for name, one in {"frozen": frozen, "online": method.params(state)}.items():
        curves[name].append(run.evaluate_clients(metrics, one, window(cameras, t), pooled=True)["accuracy"])
    state, _ = run.scan_rounds(method, sampler, cameras, state, key, rounds=1, start=t)

rows = [{"model": name, "period 7": curve[7], "period 19": curve[19]} for name, curve in curves.items()]
print(report.table("Accuracy on new images", rows))
plt.plot(np.transpose(list(curves.values())), label=list(curves))
plt.axvline(8, color="gray", linestyle=":", label="drift begins")
plt.gca().set(xlabel="period", ylabel="accuracy on new images", xticks=range(0, 20, 2))
plt.legend()
plt.show()

# %% [markdown]
# `run.compare(..., online="1d")` does all this for a table with a column of times. Read on in
# [Cross-device learning](../docs/cross_device.md), [Deployment](../docs/deployment.md) and
# [Online learning](../docs/online.md). The experiments are [time_to_accuracy](../experiments/time_to_accuracy.py),
# [carbon](../experiments/carbon.py), [contributions](../experiments/contributions.py) of the hospitals, and
# [online_learning](../experiments/online_learning.py) on real data that drift.
#
# ## Privacy
#
# **Data can be recovered from gradients, but not from encrypted ones, whose average the server still learns.** Each of
# 20 clients sends the gradient of one image, and one division recovers that image from the first layer. With secure
# aggregation, clients add masks that cancel only in the sum over all of them.

# %%
victims = jax.tree.map(lambda x: x[:20, None], train)
layer = jax.vmap(jax.grad(lambda params, batch: loss(params, batch).mean()), (None, 0))(params, victims)["dense_0"]
gradients = np.concatenate([layer["kernel"], layer["bias"][:, None]], axis=1)
integers = np.round(gradients * 2**20).astype(np.int32).reshape(20, -1).view(np.uint32)
masked = {}
secure = privacy.secagg.secure_sum(lambda i: integers[i], 20, observe=lambda i, sent: masked.update({i: sent}))
encrypted, total = (one.view(np.int32).reshape(785, 32) / 2**20 for one in (masked[0], secure.total))

seen = {"plain gradient": gradients[0], "encrypted": encrypted, "average of 20": total / 20}
found = {name: privacy.attacks.input_of(one[:-1], one[-1]).clip(0, 1) for name, one in seen.items()}
image, guesses = train["x"][0].ravel(), {"nothing, and guesses the mean image": test["x"].mean(0).ravel()} | found
rows = [{"the server sees": name, "error of a pixel": abs(x - image).mean()} for name, x in guesses.items()]
print(report.table("Recovering the first client's image", rows), "\n")
mean = gradients.mean(0)
row = {"clients": "20", "largest number": abs(mean).max(), "largest error": abs(total / 20 - mean).max()}
print(report.table("The decrypted average", [row]))
figure, panels = plt.subplots(1, 4, figsize=(7, 2))
for panel, (name, x) in zip(panels, ({"the image": image} | found).items(), strict=True):
    panel.imshow(x.reshape(28, 28), cmap="gray", vmin=0, vmax=1)
    panel.set(title=name, xticks=[], yticks=[])
plt.show()

# %% [markdown]
# `algorithms.fedavg(work, summed_as=privacy.secure_sum())` trains in this way. The average still shows a mixture of
# images; only differential privacy bounds what it reveals. Read on in [Privacy](../docs/privacy.md). The experiments
# are [gradient_inversion](../experiments/gradient_inversion.py),
# [secure_aggregation](../experiments/secure_aggregation.py) and [dp_fedavg](../experiments/dp_fedavg.py).
#
# ## Labels
#
# **Next words are labels that cost nothing, and phones learn from them to beat the most frequent word.** Each phone
# holds up to 40 sentences of one role in Shakespeare.

# %%
words = data.shakespeare_words(length=8, vocabulary=500, max_examples=40)
lstm = models.word_lstm(len(words.vocabulary), embedding=16, hidden=32)
typing = local.sgd(models.cross_entropy(lstm), optax.sgd(0.05), batch_size=20)
method, sampler = algorithms.fedadam(typing, learning_rate=0.05, tau=1e-4), sampling.uniform(16, steps=typing.steps)
state, _ = run.scan_rounds(method, sampler, words.train, method.init(lstm.init(key)), key, rounds=200)

sentences = words.test.examples
tested = run.evaluate(models.next_word_metrics(lstm), method.params(state), sentences)
counts = np.bincount(sentences["y"][sentences["y"] >= 0])  # word 0 stands for all unknown words
guesses = {"the most frequent word": counts[1:].max() / counts.sum(), "the phones' LSTM": tested["accuracy"]}
print(report.table("The next word", [{"guess": name, "accuracy": value} for name, value in guesses.items()]))

# %% [markdown]
# [A longer run](../docs/results/systems.md#next-words-on-phones) also beats a bigram model.
#
# **Where labels take work, an auction gives clients the incentive to bid their true cost: no false bid earns more, and
# some earn less.** A server with a budget of 20 buys labels from 100 clients. One of them tries three bids, once with a
# cost of 0.4 and once with a cost of 0.9.

# %%
costs = jnp.exp(0.7 * jax.random.normal(key, (100,)))
auction, rows = jax.jit(incentives.proportional_share(20.0)), []
for bid in (0.1, 0.4, 0.9):
    bought = auction(costs.at[0].set(bid), jnp.ones(100))
    profits = {f"profit at cost {cost}": bought.payments[0] - cost * bought.chosen[0] for cost in (0.4, 0.9)}
    rows.append(
        {"bid": str(bid)} | profits | {"clients bought": bought.chosen.sum(), "paid to all": bought.payments.sum()}
    )
print(report.table("An auction for labels", rows))

# %% [markdown]
# **Learning without labels gives an encoder whose 16 features tell classes apart better than those of an untrained
# one.** Clients train it by SimCLR, which gives two random crops of an image the same features. A linear classifier on
# them then gets ten labels a class.

# %%
encoder = models.mlp(784, 128, 16)
projected = models.chain(encoder, models.mlp(16, 128, 64))
views = data.augment.chain(data.augment.crop(0.7), data.augment.flip())
contrast = local.sgd(local.unlabelled.simclr(projected.apply, views, temperature=0.2), optax.adam(1e-3), batch_size=64)
method, sampler = algorithms.fedavg(contrast), sampling.uniform(4, steps=contrast.steps)
unlabelled, first = devices._replace(examples={"x": devices.examples["x"]}), projected.init(key)
state, _ = run.scan_rounds(method, sampler, unlabelled, method.init(first), key, rounds=40)

encoders = {
    "pixels": lambda x: x,
    "untrained encoder": lambda x: encoder.apply(first["0"], x),
    "SimCLR": lambda x: encoder.apply(method.params(state)["0"], x),
}
few = data.few_of_each(key, train, each=10)
probes = {name: run.linear_probe(encode, few, test, num_classes=10, penalty=0.01) for name, encode in encoders.items()}
print(report.table("100 labels", [{"features": name, "accuracy": value} for name, value in probes.items()]))

# %% [markdown]
# Here all 784 pixels still win; on MNIST, the features of the full experiment beat them. Read on in
# [the results on labels](../docs/results/labels.md) and [Cross-device learning](../docs/cross_device.md). The
# experiments are [fedavg_shakespeare](../experiments/fedavg_shakespeare.py), for next characters,
# [buying_labels](../experiments/buying_labels.py), [without_labels](../experiments/without_labels.py) and
# [semi_supervised](../experiments/semi_supervised.py).
#
# ## Horizontal, vertical and transfer learning
#
# **In horizontal learning, parties have the same columns of different people, and gain from each other's rows.** All
# three kinds predict from census data who earns more than 50,000 dollars. Here each of 50 parties knows 40 people.

# %%
people, new_people, _ = data.adult()
table, new_table = ({"x": np.hstack([one["person"], one["work"]]), "y": one["y"]} for one in (people, new_people))
parties = data.population(jax.tree.map(lambda x: x[:2000], table), [40] * 50)
net = models.mlp(table["x"].shape[1], 32, 2)
training = local.sgd(models.cross_entropy(net), optax.sgd(0.1), batch_size=10)
alone, together = algorithms.local_only(training, num_clients=50), algorithms.fedavg(training)
sampler = sampling.full(steps=training.steps)
own, _ = run.scan_rounds(alone, sampler, parties, alone.init(net.init(key)), key, rounds=50)
joint, _ = run.scan_rounds(together, sampler, parties, together.init(net.init(key)), key, rounds=50)

trained = {"one party alone": alone.personal(own, 0), "horizontal": together.params(joint)}
rows = [{"model": name} | run.score(["auc"], net, one, new_table) for name, one in trained.items()]
print(report.table("Different people", rows))

# %% [markdown]
# **In vertical learning, parties have different columns of the same people, and gain from each other's columns.** One
# knows age, family and origin, the other work. Each runs a network of its own, and they exchange embeddings and their
# gradients.

# %%
networks, rows = {party: models.mlp(people[party].shape[1], 64, 16) for party in ("person", "work")}, []
for name, members in {"person alone": ["person"], "work alone": ["work"], "vertical": ["person", "work"]}.items():
    net = vertical.split({party: networks[party] for party in members}, models.mlp(16 * len(members), 32, 2))
    training = local.sgd(net.loss, optax.adam(1e-3), batch_size=256, epochs=3)
    logits = jax.jit(net.apply)(local.train(training, net.init(key), people, key), new_people)
    rows.append({"model": name, "auc": vertical.auc(logits[:, 1] - logits[:, 0], new_people["y"])})
print(report.table("Different columns", rows))

# %% [markdown]
# **In transfer learning, a party without labels gets about as good a model as if it had the labels of the few people in
# common.** The party "work" knows 300 of the 3,000 people whose labels the party "person" has, and afterwards predicts
# alone.

# %%
known = {"source": people["person"][:3000], "target": people["work"][:3000], "y": people["y"][:3000]}
known["present"] = {"target": np.arange(3000) < 300}
net = vertical.transfer(networks["person"], networks["work"])
learnt = local.train(local.sgd(net.loss, optax.adam(1e-3), batch_size=1000, epochs=50), net.init(key), known, key)
logits = net.apply(learnt, new_people["work"], net.translator(learnt, known["source"], known["y"]))
rows = [{"model": "transfer", "auc": vertical.auc(logits[:, 1] - logits[:, 0], new_people["y"])}]

net = vertical.split({"work": networks["work"]}, models.mlp(16, 32, 2))
training = local.sgd(net.loss, optax.adam(1e-3), batch_size=100, epochs=50)
logits = net.apply(local.train(training, net.init(key), jax.tree.map(lambda x: x[:300], people), key), new_people)
rows.append({"model": "with 300 labels", "auc": vertical.auc(logits[:, 1] - logits[:, 0], new_people["y"])})
print(report.table("Few people in common", rows))

# %% [markdown]
# Both are a few points below "work alone" above, which had the labels of all people. Read on in
# [Vertical and transfer learning](../docs/vertical.md). The experiments are
# [contributions](../experiments/contributions.py) for horizontal learning,
# [vertical_adult](../experiments/vertical_adult.py) and [few_in_common](../experiments/few_in_common.py).
