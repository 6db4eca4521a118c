"""The part "rest" in jfed: steps of language models, LoRA, DP-SGD and compressors."""

import functools
from collections.abc import Iterator
from typing import Any

import jax
import optax

from jfed import compress, data, local, mesh, models, parallel, privacy, run
from jfed._gpu import compiler
from jfed.core import Tree
from on_gpu import jfed_rounds, jobs, large_jobs, timing
from on_gpu.cell import Session
from on_gpu.jobs import Examples, Job, Weights
from on_gpu.large_jobs import Language


class Steps:
    """AdamW on one device by `parallel.on_mesh`; each of the `rounds` is a step on the job's batch."""

    def __init__(self, job: Language, model: Any, params: Tree):
        optimizer = optax.adamw(large_jobs.ADAMW_RATE, weight_decay=large_jobs.WEIGHT_DECAY)
        self._population = data.population(job.examples(), [job.batch_size])
        batch = self._population.examples
        self._method = parallel.on_mesh(model, optimizer, mesh=mesh.make((1,), ("data",)), batch=batch)
        self._state = self._method.init(params)
        self.rounds = self._rounds()

    def params(self) -> Tree:
        """The model now."""
        return self._method.params(self._state)

    def _rounds(self) -> Iterator[jax.Array]:
        arguments = self._method, _whole_batch, self._population, self._state, jax.random.key(1)
        for moment in run.iterate(*arguments, rounds=jfed_rounds.ENDLESS, donate=True):
            self._state = jax.block_until_ready(moment.state)
            yield moment.metrics["loss"]


def _whole_batch(population: Any, key: jax.Array, t: jax.Array) -> Tree:
    return population.examples


def step(name: str, session: Session) -> None:
    """The cell of a training step in mixed bfloat16."""
    job, began = large_jobs.language(name, smoke=session.smoke), session.clock()
    model = models.from_config(job.config)
    steps = Steps(job, models.mixed_precision(model, "bfloat16"), model.init(jax.random.key(0)))
    timing.first_round(session, steps.rounds, began)
    ms = timing.later_rounds(session, steps.rounds)
    timing.memory_of_jax(session)
    timing.kernels_of_jax(session, functools.partial(next, steps.rounds), ms)


def lora_training(job: Language, model: models.Part, matrices: Tree) -> jfed_rounds.Training:
    """FedAvg of LoRA matrices, which each client trains by an Adam that starts anew."""
    work = local.sgd(models.cross_entropy(model), optax.adam(large_jobs.LORA_RATE), batch_size=job.batch_size)
    population = data.population(job.examples(), [job.steps * job.batch_size] * job.clients)
    return jfed_rounds.Training(work, matrices, population)


def lora(name: str, session: Session) -> None:
    """The cell of LoRA on a frozen model in bfloat16."""
    job, began = large_jobs.language(name, smoke=session.smoke), session.clock()
    base = models.from_config(job.config)
    frozen = jax.tree.map(lambda x: x.astype("bfloat16"), base.init(jax.random.key(0)))
    model = models.lora(base, frozen, rank=large_jobs.RANK, alpha=large_jobs.ALPHA)
    training = lora_training(job, model, model.init(jax.random.key(0)))
    timing.first_round(session, training.rounds, began)
    jfed_rounds.time_later_rounds(session, training)


class PrivateFedAvg(jfed_rounds.Training):
    """FedAvg with DP-SGD at the clients, for the model in PyTorch."""

    def __init__(self, job: Job, examples: Examples, *, noise: float):
        model, params, x, self._as_weights = jfed_rounds.CONVERTERS["torch"](job, examples.x)
        plain = local.sgd(models.cross_entropy(model), optax.sgd(jobs.LEARNING_RATE), batch_size=job.batch_size)
        work = privacy.private_examples(plain, clip=large_jobs.CLIP, noise=noise, batch_size=job.batch_size)
        super().__init__(work, params, data.population({"x": x, "y": examples.y}, examples.size))

    def weights(self) -> Weights:
        """The server's model now."""
        return self._as_weights(self.params())


def private(name: str, session: Session) -> None:
    """The cell of DP-SGD."""
    job = large_jobs.private(name, smoke=session.smoke)
    examples, began = jobs.examples_of(job), session.clock()
    training = PrivateFedAvg(job, examples, noise=large_jobs.NOISE)
    timing.first_round(session, training.rounds, began)
    jfed_rounds.time_later_rounds(session, training)


def compressor(name: str, session: Session) -> None:
    """The cell of a compressor, which encodes an update; "copy" reads and writes the update once."""
    x, began = jax.device_put(large_jobs.update(smoke=session.smoke)), session.clock()
    link = optax.with_extra_args_support(_link(name))
    encode = compiler.jit(lambda x, state, key: link.update(x, state, key=key, round=0))
    arguments = x, link.init(x), jax.random.key(1)

    def calls() -> Iterator[None]:
        while True:
            for _ in range(large_jobs.CALLS):
                message = encode(*arguments)
            jax.block_until_ready(message)
            yield None

    rounds = calls()
    timing.first_round(session, rounds, began)
    ms = timing.later_rounds(session, rounds, calls=large_jobs.CALLS)
    timing.memory_of_jax(session)
    timing.kernels_of_jax(session, functools.partial(next, rounds), ms, calls=large_jobs.CALLS)


def _link(name: str) -> optax.GradientTransformation:
    if name == "copy":
        return optax.scale(2.0)
    function, options = large_jobs.COMPRESSORS[name]
    link = getattr(compress, function)(**options)
    return compress.error_feedback(link) if name == "top_k_feedback" else link
