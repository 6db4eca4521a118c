"""The protocols of papers and benchmarks by name: their clients, test examples, training recipe and kind of result.

Each was read from the code that its `source` names. `run.compare(..., protocol="pfllib")` follows one, and
`jfed list protocols` shows them all.

A method that has its own local training, or its own argument such as `clip`, trains without that part of the recipe,
and `compare` prints a note. If personal models are tested on clients' own examples, a protocol adds the row
`local_only`, unless a shared `uplink`, `aggregator`, `summed_as` or `server` excludes it.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any, Literal

import jax
import jax.numpy as jnp

from jfed._base import _validate
from jfed.data import augment
from jfed.experiment import _by_name

Result = Literal["last", "best", "validation"]
"""Which evaluation is the result of a run."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class OnGraph:
    """How a protocol prepares a graph.

    Attributes:
      examples: what it classifies.
      largest_component: whether the other nodes are left out.
      normalised: whether the features of each node are divided by their sum.
      split: of nodes. "own" is that of the data, or else 20/40/40 % at each client; "random" takes these shares of all
        nodes, and "by class" of each class at each client.
    """

    examples: Literal["nodes", "graphs"] = "nodes"
    largest_component: bool = False
    normalised: bool = False
    split: Literal["own", "random", "by class"] = "own"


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
      graph: if given, the data must be a graph.
      equal_weights: whether all clients count the same in the server's mean.
      local_models: whether a method without personal models is tested with each client's model after its local
        training. It needs `keep_optimizer`.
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
    graph: OnGraph | None = None
    equal_weights: bool = False
    local_models: bool = False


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

_SHORT_BATCH = "The source drops the short last batch of an epoch; jfed does so with drop_last."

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

_ALL_OF_TEN = {"num_clients": 10, "cohort": None}
_KEPT_ADAM = {"client_optimizer": "adam", "keep_optimizer": True}
_PERSONAL_MODELS = "A method with personal models is tested with those, where the source tests the last local model."

_OPENFGL = Protocol(
    name="openfgl",
    source="xkLi-Allen/OpenFGL, for node classification on subgraphs",
    values={
        "partition": "louvain",
        **_ALL_OF_TEN,
        "model": "gcn",
        "rounds": 100,
        "every": 1,
        "epochs": 3,
        **_KEPT_ADAM,
        "learning_rate": 0.01,
        "weight_decay": 5e-4,
    },
    graph=OnGraph(split="by class"),
    local_models=True,
    result="validation",
    differences=(
        "The source weighs a client by all its nodes; jfed by its training nodes, and in a test by its test nodes.",
        "The source finds communities by scikit-network, and deals them in turn; jfed gives each to the smallest "
        "client.",
        _PERSONAL_MODELS,
    ),
)

_FEDPUB = Protocol(
    name="fedpub",
    source="JinheonBaek/FED-PUB, for disjoint subgraphs of Cora",
    values={
        "partition": "metis",
        **_ALL_OF_TEN,
        "model": "gcn:128,dense_head=true",
        "rounds": 100,
        "every": 1,
        "epochs": 1,
        **_KEPT_ADAM,
        "learning_rate": 0.01,
        "weight_decay": 1e-6,
    },
    graph=OnGraph(largest_component=True, normalised=True, split="random"),
    equal_weights=True,
    local_models=True,
    mean_over_clients=True,
    result="validation",
    differences=("The source's code logs each client apart; jfed chooses one round for all clients.", _PERSONAL_MODELS),
)

_FEDGCN = Protocol(
    name="fedgcn",
    source="yh-yao/FedGCN, for Cora and Citeseer, with the paper's 10 clients and 300 rounds",
    values={
        "partition": "dirichlet_capped:alpha=10000,min_size=10",
        **_ALL_OF_TEN,
        "model": "gcn:16",
        "rounds": 300,
        "epochs": 3,
        "learning_rate": 0.5,
        "weight_decay": 5e-4,
    },
    graph=OnGraph(),
    equal_weights=True,
    differences=(
        "The source draws a partition for each trial; jfed keeps one.",
        "The source hands over raw subgraphs; jfed's fedgcn exchanges sums, so its one hop reaches only the first "
        "layer.",
    ),
)

FOR_GRAPHS = {
    "nodes": Protocol(
        name="jfed's for nodes",
        values={
            "partition": "metis",
            **_ALL_OF_TEN,
            "model": "gcn",
            "epochs": 3,
            "learning_rate": 0.2,
            "clip": 1.0,
            "weight_decay": 5e-4,
        },
        graph=OnGraph(),
    ),
    "graphs": Protocol(
        name="jfed's for graphs",
        values={
            **_ALL_OF_TEN,
            "model": "gin:depth=3",
            "epochs": 3,
            "batch_size": 32,
            "learning_rate": 0.1,
            "clip": 1.0,
            "weight_decay": 5e-4,
        },
        graph=OnGraph(examples="graphs"),
    ),
}
"""What a comparison on a graph follows if it names no protocol.

Most methods are made for SGD, which sums over many neighbours let diverge unless it is clipped.
"""

PROTOCOLS = {
    one.name: one for one in (_PFLLIB, _MOON, _FL_SIMULATOR, _FEDNTD, _FEDPROTO, _HETEROFL, _OPENFGL, _FEDPUB, _FEDGCN)
}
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
