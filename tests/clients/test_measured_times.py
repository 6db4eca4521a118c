"""The model of time against what an H200 took, with JAX 0.11.2 and cuDNN 9.19."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jfed import algorithms, data, local, models, sampling
from jfed._base import _sizes, _tracing
from jfed._gpu import convolutions, rewriting
from jfed._host import _hardware
from jfed.clients._modelled_time import Cost, Round, Schedule

KEY = jax.random.key(0)
LAYERS = {  # side and channels of a 3 x 3 layer: microseconds with its gradients for 10 batches of 50
    (32, 16): {"in_turns": 832, "by_patches": 600},
    (32, 64): {"in_turns": 1254, "by_patches": 2484},
    (16, 128): {"in_turns": 991, "by_patches": 1033},
    (8, 64): {"in_turns": 465, "by_patches": 191},
    (8, 256): {"in_turns": 993, "by_patches": 719},
    (4, 512): {"in_turns": 1297, "by_patches": 600},
}
CIFAR = (32, 32, 3)
ROUNDS = {  # model, shape, classes, clients, mean size, sigma, batch; milliseconds by default, and one at a time
    "2nn": (models.two_nn, (784,), 10, 10, 600, 0.5, 10, 6.2, None),
    "cnn": (functools.partial(models.tff_cnn, num_classes=62), (28, 28, 1), 62, 100, 200, 0.4, 20, 57, 197),
    "resnet18": (
        functools.partial(models.resnet18, image_shape=CIFAR, num_classes=10),
        CIFAR,
        10,
        10,
        500,
        0.5,
        50,
        275,
        287,
    ),
    "resnet20": (
        functools.partial(models.resnet20, image_shape=CIFAR, num_classes=10),
        CIFAR,
        10,
        10,
        500,
        0.5,
        50,
        164,
        212,
    ),
    "resnet20_100": (
        functools.partial(models.resnet20, image_shape=CIFAR, num_classes=10),
        CIFAR,
        10,
        100,
        100,
        0.5,
        20,
        178,
        None,
    ),
}


@pytest.fixture(autouse=True)
def h200():
    with _tracing.changed(absent=_hardware.KNOWN["h200"]):
        yield


def convolve(x, kernel):
    return jax.lax.conv_general_dilated(x, kernel, (1, 1), "SAME", dimension_numbers=("NHWC", "HWIO", "NHWC"))


def arrays_of(side, channels):
    return jax.ShapeDtypeStruct((50, side, side, channels), "f4"), jax.ShapeDtypeStruct(
        (3, 3, channels, channels), "f4"
    )


def is_near(modelled, measured):
    return 1 / 1.5 < modelled / measured < 1.5


@pytest.mark.parametrize(("side", "channels"), LAYERS)
def test_a_layer_takes_the_way_that_was_fastest(side, channels):
    (eqn,) = jax.make_jaxpr(convolve)(*arrays_of(side, channels)).eqns
    measured = LAYERS[side, channels]
    assert convolutions.way(rewriting.convolution_of(eqn)).__name__ == min(measured, key=measured.get)


@pytest.mark.parametrize(("side", "channels"), LAYERS)
def test_the_modelled_time_of_a_layer_is_near_the_measured_one(side, channels):
    def loss(kernels, x):
        return jnp.sum(functools.reduce(lambda x, kernel: jax.nn.relu(convolve(x, kernel)), kernels, x) ** 2)

    (x, kernel), measured = arrays_of(side, channels), LAYERS[side, channels]
    ten_layers = Cost(lambda _, *arrays: jax.grad(loss)(*arrays), (), [kernel] * 10, x)
    assert is_near(1e6 * ten_layers.seconds(1), measured["in_turns"])
    assert is_near(1e5 * ten_layers.seconds(10), min(measured.values()))


def milliseconds_of(make, shape, classes, count, mean, sigma, batch):
    """By each schedule, the default first."""
    size = np.random.default_rng(0).lognormal(0, sigma, count)
    size, model, ranked = np.round(size * mean / size.mean()).astype(int), make(), {}
    examples = {"x": np.zeros((size.sum(), *shape), "f4"), "y": np.arange(size.sum()) % classes}
    population, work = (
        data.population(examples, size),
        local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=batch),
    )

    def noting(work, shared, cohort):
        ranked.update(Round(work, shared, cohort, count).ranked(count))
        raise StopAsyncIteration

    def one_round(population):
        cohort = sampling.uniform(count, steps=work.steps)(population, KEY, 0)
        return method.round(method.init(model.init(KEY)), cohort, KEY)

    method = algorithms.fedavg(work, client_map=noting)
    with _sizes.using(_sizes.of_run(population)), pytest.raises(StopAsyncIteration):
        jax.eval_shape(one_round, population)
    return {schedule: 1e3 * seconds for schedule, seconds in ranked.items()}


@pytest.mark.parametrize(
    "job", [*list(ROUNDS)[:2], *(pytest.param(x, marks=pytest.mark.slow) for x in list(ROUNDS)[2:])]
)
def test_the_modelled_time_of_a_round_is_near_the_measured_one_and_at_most_that_of_one_lane(job):
    *settings, by_default, one_at_a_time = ROUNDS[job]
    modelled = milliseconds_of(*settings)
    default, *_ = modelled.values()
    assert is_near(default, by_default) and default <= modelled[Schedule(1)]
    assert one_at_a_time is None or is_near(modelled[Schedule(1)], one_at_a_time)
