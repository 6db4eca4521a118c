"""jfed: FedAvg from public names.

Variant "default" is a plain script, which gives no client map. Variant "by hand" is the fastest setting found for the
task: clients are assigned to one CPU device for each core, except for small models whose clients all take equally many
steps, which train in parallel without a schedule. Variants "nnx" and "linen" are the default with a ResNet that is a
plain flax module.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from protocol import RESNETS, Job, Peer, mean_over, serve

from jfed import algorithms, clients, core, local, mesh, models, run, sampling, tree
from jfed.core import Tree

# Clients training at once on each device; one for the ResNets.
WIDTH = {
    "cpu": {"2nn": 1, "cnn": 1, "lstm": 1, "gru": 1, "logreg": 16},
    "gpu": {"2nn": 64, "cnn": 64, "lstm": 64, "gru": 64, "logreg": 1024},
}


def build(job: Job) -> Peer:
    """Makes the peer, which counts programs that are compiled after its first round."""
    alike = job.task == "logreg" and np.ptp(job.size) == 0
    by_hand = job.variant == "by hand"
    if by_hand and not alike:
        jax.config.update("jax_num_cpu_devices", job.cores)
    model = model_of(job)
    first = filled(model, job.params) if job.task in RESNETS else tree_of(job.params)
    loss = models.cross_entropy(model)
    work = local.sgd(loss, optax.sgd(job.learning_rate), batch_size=job.batch_size)
    client_map = clients.vectorised() if alike else clients.lanes(WIDTH[jax.default_backend()].get(job.task, 1))
    devices = mesh.make() if by_hand else None
    if by_hand and devices.size > 1:
        client_map = clients.sharded(devices, client_map)
    fedavg = algorithms.fedavg(work, client_map=client_map if by_hand else None)

    def place(arrays: Tree) -> Tree:
        return mesh.replicate(arrays, devices) if by_hand else jax.tree.map(jnp.asarray, arrays)

    sampler = sampling.schedule(job.cohorts, steps=work.steps)
    population = core.Population({"x": job.x, "y": job.y}, job.start, job.size)
    population, key = place(population), place(jax.random.key(0))
    now = {"round": 0, "state": place(fedavg.init(first))}
    compiled: list[int] = []  # the round during which each program was compiled
    jax.monitoring.register_event_duration_secs_listener(
        lambda event, *_, **__: compiled.append(now["round"]) if "backend_compile" in event else None
    )

    def one_round(ids: np.ndarray) -> None:
        state, metrics = run.scan_rounds(
            fedavg, sampler, population, now["state"], key, rounds=1, start=np.int32(now["round"])
        )
        now.update(state=jax.block_until_ready(state), round=now["round"] + 1)

    evaluate = jax.jit(loss)

    def loss_of(params: dict) -> float:
        return mean_over(job, lambda x, y: np.asarray(evaluate(params, {"x": x, "y": y})))

    def total_loss() -> float:
        seen = len(compiled)
        value = loss_of(fedavg.params(now["state"]))
        del compiled[seen:]  # evaluation is not part of a round
        return value

    def report() -> dict:
        return {"compiled_later": sum(r > 0 for r in compiled), "initial_loss": loss_of(first)}

    return Peer(one_round, total_loss, report)


def model_of(job: Job) -> models.Model:
    """The task's model from `jfed.models`, or written here if there is none."""
    if job.task in RESNETS:
        return resnet_of(job)
    if job.task == "2nn":
        return models.two_nn()
    if job.task == "logreg":
        return models.logistic_regression(60, 10)
    if job.task in ("lstm", "gru"):
        return getattr(models, f"char_{job.task}")(job.params["embed/embedding"].shape[0], hidden=128, layers=1)

    def pool(x):
        if job.pooling == "own":
            return models.max_pool(x)
        b, h, w, c = x.shape
        return x.reshape(b, h // 2, 2, w // 2, 2, c).max((2, 4))

    def conv(p, x):
        return models.conv2d(x, p["kernel"], padding="VALID") + p["bias"][None, None, None]

    def layer(p, x):
        return models.linear(x, p["kernel"]) + p["bias"][None]

    def apply(p, x):
        x = jax.nn.relu(conv(p["conv_0"], x))
        x = jax.nn.relu(pool(conv(p["conv_1"], x)))  # max and relu commute
        x = jax.nn.relu(layer(p["dense_0"], x.reshape(x.shape[0], -1)))
        return layer(p["dense_1"], x)

    return models.from_pair(lambda key: tree_of(job.params), apply)


def resnet_of(job: Job) -> models.Model:
    """The ResNet of jfed, or that of flax which the variant names."""
    net = RESNETS[job.task]
    if job.variant not in ("nnx", "linen"):
        return models.resnet(net.depth, norm=net.norm)
    import flax_resnets  # only here, since the others do not load flax

    if job.variant == "nnx":
        return models.from_nnx(lambda rngs: flax_resnets.NnxResNet(net, rngs))
    return models.from_linen(flax_resnets.LinenResNet(net), np.asarray(job.x[:1]))


def filled(model: models.Model, params: dict[str, np.ndarray]) -> Tree:
    """The given parameters and running statistics in the structure of a model's."""

    def at(path: tuple, _: jax.ShapeDtypeStruct) -> jax.Array:
        names = [name for name in tree.name_of(path).split("/") if name not in ("params", "batch_stats", "value")]
        return jax.device_put(np.asarray(params["/".join(names)]))

    return jax.tree.map_with_path(at, jax.eval_shape(model.init, jax.random.key(0)))


def tree_of(params: dict[str, np.ndarray]) -> dict:
    """Nests parameters as `jfed.models` does."""
    return tree.nested({path: jnp.asarray(value) for path, value in params.items()})


if __name__ == "__main__":
    serve(build)
