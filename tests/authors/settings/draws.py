"""jfed's side of the random settings. Each factory returns a function from a seed to the statistics of its draw."""

import jax
import jax.numpy as jnp
import numpy as np

from authors.settings import inputs, summaries
from jfed import core, data, graphs, sampling

ROUNDS = 20
CLIENTS = core.Population((), jnp.asarray(np.cumsum(inputs.SIZES) - inputs.SIZES), jnp.asarray(inputs.SIZES))


def partition(function, rows, clients, *, classes=10, by_number=False, **options):
    labels = inputs.labels(rows, classes)

    def draw(seed):
        owner = function(jax.random.key(seed), rows if by_number else labels, num_clients=clients, **options)
        return summaries.of_partition([labels[owner == client] for client in range(clients)])

    return draw


def own_classes(shots):
    labels = inputs.labels(24000)

    def draw(seed):
        owner = data.ways_and_shots(jax.random.key(seed), labels, num_clients=20)
        train = data.by_owner({"y": labels}, owner)
        test = data.of_own_classes(jax.random.key(seed), train, {"y": inputs.labels(10000)}, shots=shots)
        return summaries.of_partition(_by_client(test, "y"))

    return draw


def cut(function):
    def draw(seed):
        edges = inputs.communities(seed)
        graph = graphs.from_arrays(np.ones((400, 1), np.float32), inputs.labels(400), edges)
        return summaries.of_cut(function(jax.random.key(seed), graph, num_clients=5), edges)

    return draw


def augmentation(augment, image):
    augmented = jax.jit(lambda key: augment(key, jnp.stack([image] * inputs.BATCH)))
    return lambda seed: summaries.of_images(augmented(jax.random.key(seed)))


def cohorts(factory):
    of_rounds = _of_rounds(factory(4, steps=lambda size: size), lambda cohort: cohort.ids)
    return lambda seed: summaries.of_cohorts(of_rounds(seed))


def work(wrapper, *arguments):
    """Ten clients, each of whose five epochs is one step."""
    sampler = wrapper(sampling.full(steps=lambda size: jnp.full_like(size, 5)), *arguments)
    of_rounds = _of_rounds(sampler, lambda cohort: jnp.where(cohort.weight > 0, cohort.steps, 0))
    return lambda seed: summaries.of_work(of_rounds(seed))


def durations(duration):
    cohort = core.make_cohort(CLIENTS, jnp.arange(10), steps=lambda size: size)
    drawn = jax.jit(lambda key: duration(key, cohort))
    return lambda seed: summaries.of_numbers(drawn(jax.random.key(seed)))


def feature_noise(noisy):
    """`noisy` is `(key, population) -> population`."""
    clean = data.by_owner({"x": np.zeros((500, 4), np.float32)}, np.arange(500) // 100)
    return lambda seed: summaries.of_noise(np.reshape(noisy(jax.random.key(seed), clean).examples["x"], (5, -1)))


def label_noise(change):
    clean = inputs.labels(500)
    return lambda seed: summaries.of_labels(clean, data.changes.apply(jax.random.key(seed), change, {"y": clean})["y"])


def gradient_noise(rule):
    (clean, y), noisy = inputs.gradients(), jax.jit(rule)
    return lambda seed: summaries.of_gradients(noisy(clean, y, np.ones(len(y), bool), jax.random.key(seed)), clean, y)


def integers(draw):
    """`draw` is `(key, shape) -> integers`."""
    drawn = jax.jit(lambda key: draw(key, (200,)))
    return lambda seed: summaries.of_integers(drawn(jax.random.key(seed)))


def synthetic(function, *arguments, **options):
    def draw(seed):
        parts = function(jax.random.key(seed), *arguments, num_clients=5, **options)
        x, y = ([*map(np.concatenate, zip(*(_by_client(part, leaf) for part in parts), strict=True))] for leaf in "xy")
        return summaries.of_synthetic(x, y)

    return draw


def _of_rounds(sampler, read):
    def of_rounds(key):
        rounds = jnp.arange(ROUNDS)
        return jax.vmap(lambda t: read(sampler(CLIENTS, jax.random.fold_in(key, t), t)))(rounds)

    compiled = jax.jit(of_rounds)
    return lambda seed: np.asarray(compiled(jax.random.key(seed)))


def _by_client(population, leaf):
    return np.split(np.asarray(population.examples[leaf]), np.cumsum(np.asarray(population.size))[:-1])
