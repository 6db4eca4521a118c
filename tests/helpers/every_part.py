"""A small training for every method, uplink, aggregator, work, sampler, model and strategy, by the common tables."""

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import methods
import numpy as np
import optax
import peer_methods
import problem

from helpers import diloco_methods, own_models, tiny_models
from helpers.transforms import common_tests
from jfed import (
    algorithms,
    availability,
    clients,
    collectives,
    compress,
    core,
    data,
    local,
    mesh,
    models,
    parallel,
    poisoning,
    sampling,
)

KEY = jax.random.key(0)


class Training(NamedTuple):
    """A method with all that its round needs."""

    method: core.Algorithm
    params: Any
    population: core.Population
    sampler: Callable

    def cohort(self, t=0):
        return jax.jit(self.sampler)(self.population, KEY, t)


def on_two_cores():
    return clients.on_cores(clients.lanes(2), 2)


def of_method(name):
    work, _ = methods.METHODS[name]
    with_empty_slots = sampling.schedule([methods.IDS] * 2, steps=work.steps)
    return Training(methods.make(name, on_two_cores()), problem.PARAMS, problem.POPULATION, with_empty_slots)


def of_peers(name):
    everyone = sampling.full(steps=peer_methods.WORK.steps)
    return Training(peer_methods.make(name), problem.PARAMS, peer_methods.population(), everyone)


def fedavg(work=methods.WORK, sampler=None, **options):
    method = algorithms.fedavg(work, client_map=on_two_cores(), num_clients=problem.CLIENTS, **options)
    return Training(method, problem.PARAMS, problem.POPULATION, sampler or sampling.uniform(8, steps=work.steps))


def of_uplink(name):
    return fedavg(uplink=common_tests("compress").COMPRESSORS[name].make())


def of_aggregator(name):
    return fedavg(aggregator=common_tests("aggregate").AGGREGATORS[name]())


STEPS = methods.WORK.steps
EIGHT = sampling.uniform(8, steps=STEPS)
SAMPLERS = {
    "with_replacement": lambda: sampling.with_replacement(8, steps=STEPS),
    "by_size": lambda: sampling.by_size(8, steps=STEPS),
    "distinct_by_size": lambda: sampling.distinct_by_size(8, steps=STEPS),
    "poisson": lambda: sampling.poisson(0.5, capacity=12, steps=STEPS),
    "in_turns": lambda: sampling.in_turns(4, steps=STEPS),
    "equally_weighted": lambda: sampling.equally_weighted(EIGHT),
    "dropout": lambda: availability.dropout(EIGHT, 0.2),
    "drop": lambda: availability.drop(EIGHT, 0.25),
    "available": lambda: availability.available(8, availability.bernoulli(np.full(12, 0.8)), steps=STEPS),
}
WORKS = {
    "sam": lambda: local.sam(methods.SGD, 0.1),
    "poisson_batches": lambda: local.poisson_batches(methods.SGD),
    "proximal": lambda: local.sgd(problem.loss, optax.chain(local.proximal(0.1), optax.sgd(0.1)), batch_size=4),
    "label_flip": lambda: poisoning.malicious(methods.SGD, poisoning.attackers([0, 3]), poisoning.label_flip(3)),
}

ROWS, IMAGES, TOKENS = own_models.ROWS, own_models.IMAGES, own_models.TOKENS
NUMBERS, BITS = ROWS | {"y": ROWS["x"][:, :3]}, ROWS | {"y": np.int32(ROWS["x"][:, :3] > 0)}
SHAPE = IMAGES["x"].shape[1:]


def with_batch_norm_in_linen():
    from flax import linen

    class Normalised(linen.Module):
        @linen.compact
        def __call__(self, x, train):
            return linen.Dense(3)(linen.BatchNorm(use_running_average=not train)(x))

    return models.from_linen(Normalised(), ROWS["x"][:2]), ROWS


def with_batch_norm_in_nnx():
    from flax import nnx

    return models.from_nnx(
        lambda rngs: nnx.Sequential(nnx.BatchNorm(12, rngs=rngs), nnx.Linear(12, 3, rngs=rngs))
    ), ROWS


def with_lora():
    model = models.mlp(12, 8, 3)
    return models.lora(model, model.init(KEY), rank=2), ROWS


MODELS = {
    "mlp": lambda: (models.mlp(12, 8, 3), ROWS),
    "mixed precision": lambda: (models.mixed_precision(models.mlp(12, 8, 3)), ROWS),
    "remat": lambda: (models.rematerialised(models.mlp(12, 8, 3)), ROWS),
    "LoRA": with_lora,
    "LoRA of a pretrained model": lambda: (models.lora(*tiny_models.load("gpt2"), rank=2), TOKENS),
    "CNN": lambda: (models.tff_cnn(SHAPE, 3), IMAGES),
    "ResNet with batch norm": lambda: (models.resnet20(SHAPE, 3, norm="batch"), IMAGES),
    "ViT": lambda: (models.vit(SHAPE, 3, width=8, depth=1, heads=2), IMAGES),
    "char_lstm": lambda: (models.char_lstm(32, hidden=4, layers=1), TOKENS),
    "batch norm in Linen": with_batch_norm_in_linen,
    "batch norm in NNX": with_batch_norm_in_nnx,
    "squared error": lambda: (models.mlp(12, 3), NUMBERS, models.squared_error),
    "binary cross-entropy": lambda: (models.mlp(12, 3), BITS, models.binary_cross_entropy),
} | own_models.MODELS


def of_model(model, examples, loss=models.cross_entropy):
    work = local.sgd(loss(model), optax.sgd(0.01), batch_size=4)
    method, population = algorithms.fedavg(work, client_map=on_two_cores()), data.population(examples, [7, 6, 3])
    return Training(method, model.init(KEY), population, sampling.full(steps=work.steps))


def workers():
    return mesh.make((2,))


def asynchronous(loss, optimizer):
    arrivals = parallel.simulated(availability.per_step([1.0, 1.5]))
    return parallel.asynchronous(loss, optimizer, workers=2, arrivals=arrivals, batch=parallel.random_batch(4))


STRATEGIES = {
    "data_parallel": functools.partial(parallel.data_parallel, workers=2),
    "data_parallel on a ring": lambda *given: parallel.data_parallel(
        *given, workers=workers(), all_reduce=collectives.ring_all_reduce, uplink=compress.top_k(0.5)
    ),
    "zero1": lambda *given: parallel.zero1(*given, workers=workers(), clip_norm=1.0),
    "zero2": functools.partial(parallel.zero2, workers=2),
    "local_sgd": functools.partial(parallel.local_sgd, workers=2, steps=2),
    "asynchronous": asynchronous,
}


def on_batches(method, params, rows, size):
    population = data.population(rows, [len(rows["y"])])
    return Training(method, jax.tree.map(jnp.asarray, params), population, parallel.batches(size, key=KEY))


def of_strategy(name):
    method = STRATEGIES[name](diloco_methods.loss, diloco_methods.SGD)
    return on_batches(method, diloco_methods.PARAMS, diloco_methods.ROWS, 8)


def of_diloco(name):
    method = diloco_methods.METHODS[name](diloco_methods.loss, workers=diloco_methods.N, steps=diloco_methods.H)
    return on_batches(method, diloco_methods.PARAMS, diloco_methods.ROWS, 64)


def on_mesh(**sizes):
    model = models.mlp(12, 8, 8, 3)
    return on_batches(own_models.method_of(model, ROWS, sizes), model.init(KEY), ROWS, 16)


def rows(kind, make, names):
    return {f"{kind}: {name}": functools.partial(make, name) for name in names}


TRAININGS = {
    **rows("method", of_method, methods.METHODS),
    **rows("gossip", of_peers, peer_methods.METHODS),
    **rows("uplink", of_uplink, common_tests("compress").COMPRESSORS),
    **rows("aggregator", of_aggregator, common_tests("aggregate").AGGREGATORS),
    **rows("sampler", lambda name: fedavg(sampler=SAMPLERS[name]()), SAMPLERS),
    **rows("work", lambda name: fedavg(WORKS[name]()), WORKS),
    **rows("model", lambda name: of_model(*MODELS[name]()), MODELS),
    **rows("parallel", of_strategy, STRATEGIES),
    **rows("parallel", of_diloco, diloco_methods.METHODS),
    "parallel: data and tensor": functools.partial(on_mesh, data=2, tensor=2),
    "parallel: pipeline": functools.partial(on_mesh, pipe=2),
}
