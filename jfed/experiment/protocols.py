"""The protocols of papers and benchmarks by name: their clients, test examples, training recipe and kind of result.

Each was read from the code that its `source` names. `run.compare(..., protocol="pfllib")` follows one, and
`jfed list protocols` shows them all.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any, Literal

import jax
import jax.numpy as jnp

from jfed import _validate
from jfed.data import augment
from jfed.experiment.plan import _by_name

Result = Literal["last", "best", "validation"]
"""Which evaluation is the result of a run."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Protocol:
    """How a paper runs its comparisons. The usual values of a method, and all that the user gives, come before it.

    Attributes:
      name: for the caption.
      source: the code that it follows, and the data sets for which it does.
      values: those of `run.compare` for all data.
      for_images: further values, if the inputs are images [E, H, W, C].
      by_data: further values for data sets that are given by name.
      symmetric_pixels: whether images are scaled from [0, 1] to [-1, 1].
      pooled_test: if given, training and test sets are pooled and partitioned, and each client holds out this share.
      test_shots: if given, each client is tested on so many test examples of each of its own classes.
      mean_over_clients: whether all clients count the same in a metric over their own test examples.
      result: whether the result of a run is its last evaluation or its best.
      differences: what the source does and jfed does not, besides `COMMON_DIFFERENCES`.
    """

    name: str
    source: str = ""
    values: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    for_images: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    by_data: Mapping[str, Mapping[str, Any]] = dataclasses.field(default_factory=dict)
    symmetric_pixels: bool = False
    pooled_test: float | None = None
    test_shots: int | None = None
    mean_over_clients: bool = False
    result: Result = "last"
    differences: tuple[str, ...] = ()


def crop_flip_cutout(key: jax.Array, x: jax.Array) -> jax.Array:
    """FedNTD's augmentation: a crop after padding by 4, a flip, and a hole of 16 pixels."""
    return augment.chain(augment.crop_flip(4), augment.hole(16))(key, x)


def tenth_from_round_100(rounds: jax.Array) -> jax.Array:
    """HeteroFL's factor of the learning rate, after so many rounds."""
    return jnp.where(rounds < 100, 1.0, 0.1)


COMMON_DIFFERENCES = (
    "Models start from jfed's initial values, not from PyTorch's.",
    "Methods keep the usual values that they have in jfed, such as mu.",
)
"""What differs from the source in every protocol."""

_SHORT_BATCH = "The source drops the short last batch of an epoch; jfed trains on it."

_PFLLIB = Protocol(
    name="pfllib",
    source="TsingZ0/PFLlib, its benchmark with practical label skew",
    values={
        "partition": "dirichlet_capped:alpha=0.1,min_size=40",
        "num_clients": 20,
        "cohort": None,
        "rounds": 2000,
        "every": 1,
        "epochs": 1,
        "batch_size": 10,
        "learning_rate": 0.005,
    },
    for_images={"model": "pfllib_cnn"},
    symmetric_pixels=True,
    pooled_test=0.25,
    result="best",
    differences=(
        _SHORT_BATCH,
        "The source leaves the running statistics of BatchNorm at the clients; jfed averages them.",
        "The source keeps one partition for all trials; jfed draws one for each seed.",
    ),
)

_MOON = Protocol(
    name="moon",
    source="QinbinLi/MOON, for CIFAR-10 and CIFAR-100",
    values={
        "partition": "dirichlet_capped:alpha=0.5,min_size=10",
        "num_clients": 10,
        "cohort": None,
        "rounds": 100,
        "epochs": 10,
        "batch_size": 64,
        "learning_rate": 0.01,
        "momentum": 0.9,
        "weight_decay": 1e-5,
    },
    for_images={"model": "lenet5:projection=256", "augment": "crop_flip", "standardise": True},
    by_data={"cifar100": {"model": "resnet50:norm=batch,projection=256"}},
    differences=(
        _SHORT_BATCH,
        "The source pads CIFAR-10 by reflection, and also rotates CIFAR-100 by up to 15 degrees.",
    ),
)

_FL_SIMULATOR = Protocol(
    name="fl_simulator",
    source="woodenchild95/FL-Simulator, of FedSpeed and FedSMOO, for CIFAR-10 and CIFAR-100",
    values={
        "partition": "dirichlet_equal:0.6",
        "num_clients": 100,
        "cohort": 10,
        "rounds": 1000,
        "every": 1,
        "epochs": 5,
        "batch_size": 50,
        "learning_rate": 0.1,
        "decay": 0.998,
        "weight_decay": 1e-3,
        "clip": 10.0,
    },
    for_images={"model": "resnet18:stem=imagenet", "augment": "crop_flip", "standardise": True},
    result="best",
    differences=(
        "The source crops only half of the images, and pads them with the mean colour; jfed crops all, with black.",
        "The source gives FedDyn a decay of 0.9995 or 1.",
    ),
)

_FEDNTD = Protocol(
    name="fedntd",
    source="Lee-Gihun/FedNTD, its configuration for CIFAR-10",
    values={
        "partition": "shards",
        "num_clients": 100,
        "cohort": 10,
        "rounds": 200,
        "epochs": 5,
        "batch_size": 50,
        "learning_rate": 0.01,
        "momentum": 0.9,
        "decay": 0.99,
        "weight_decay": 1e-5,
    },
    for_images={"model": "fedavg_cnn", "augment": crop_flip_cutout, "standardise": True},
    differences=(
        "The hole of Cutout has the mean colour in the source, and is black in jfed.",
        "If classes differ in size, a shard of jfed may hold two; those of the source hold one.",
    ),
)

_FEDPROTO = Protocol(
    name="fedproto",
    source="yuetan031/FedProto, for MNIST with 3 ways",
    values={
        "partition": "ways_and_shots",
        "num_clients": 20,
        "cohort": None,
        "rounds": 100,
        "epochs": 1,
        "batch_size": 4,
        "learning_rate": 0.01,
        "momentum": 0.5,
    },
    for_images={"model": "fedproto_cnn", "standardise": True},
    test_shots=40,
    mean_over_clients=True,
    differences=(_SHORT_BATCH, "The source reports the deviation over clients; jfed that over seeds."),
)

_HETEROFL = Protocol(
    name="heterofl",
    source="adap/flower, baselines/heterofl, for IID MNIST",
    values={
        "partition": "iid",
        "num_clients": 100,
        "cohort": 10,
        "rounds": 200,
        "epochs": 5,
        "batch_size": 10,
        "learning_rate": 0.01,
        "momentum": 0.9,
        "decay": tenth_from_round_100,
        "weight_decay": 5e-4,
        "clip": 1.0,
    },
    for_images={"model": "heterofl_cnn", "standardise": True},
    differences=(
        "The source measures the statistics of BatchNorm before each test; jfed only for heterofl and fedrolex.",
    ),
)

PROTOCOLS = {one.name: one for one in (_PFLLIB, _MOON, _FL_SIMULATOR, _FEDNTD, _FEDPROTO, _HETEROFL)}
"""The protocols by name."""


def named(given: str | Protocol) -> Protocol:
    """Returns the protocol of a name, or a protocol itself.

    >>> named("pfllib").values["num_clients"]
    20
    """
    if isinstance(given, Protocol):
        return given
    name = str(given).lower().replace("-", "_")
    if name not in PROTOCOLS:
        raise ValueError(f"compare: there is no protocol {_validate.shown(given)}; {_by_name.hint(name, [*PROTOCOLS])}")
    return PROTOCOLS[name]
