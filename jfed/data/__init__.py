"""Client populations, partitioners, data sets and file readers.

`population` builds the `Population` that a round reads. The modules `partition`, `shift` and `skew` assign rows to
clients, change their contents, and measure how much clients differ; `augment` has random augmentations for training,
and `changes` makes domain shift, noisy labels and long tails.
Names that read files are loaded on first use, so that importing this package stays light.
"""

import importlib
from typing import Any

from jfed.data import augment, changes, partition, shift, skew
from jfed.data._checks import check, check_labels
from jfed.data.population import align, by_owner, client, few_of_each, from_clients, owner, population, split
from jfed.data.series import in_stages, split_by_time, windows
from jfed.data.shots import of_own_classes, ways_and_shots
from jfed.data.source import Source, from_loader, memory_mapped, on_host, save_memory_mapped
from jfed.data.synthetic import quadratic_loss, quadratics, synthetic, synthetic_iid

# The functions `population` and `synthetic` hide the modules of those names; `from jfed.data.population import ...`
# still finds them.

_LAZY = {
    "Codec": "codecs",
    "image_codec": "codecs",
    "token_codec": "codecs",
    "upload_bytes": "codecs",
    "read_idx": "readers",
    "read_cifar": "cifar",
    "read_leaf": "federated",
    "read_sqlite": "sqlite",
    "read_h5": "federated",
    "Images": "images",
    "read_images": "images",
    "read_pfllib": "pfllib",
    "from_hugging_face": "readers",
    "from_torch": "pytorch",
    "downscale": "sets",
    "fashion_small": "sets",
    "fashion_mnist": "sets",
    "mnist": "sets",
    "mnist_writers": "sets",
    "rotated_mnist": "domains",
    "emnist": "sets",
    "cifar10": "sets",
    "cifar100": "sets",
    "tiny_imagenet": "image_sets",
    "svhn": "image_sets",
    "femnist": "image_sets",
    "shakespeare": "natural",
    "heart": "natural",
    "flights": "series",
    "mnist_by_writer": "natural",
    "Table": "table",
    "read_table": "table",
    "SparseTable": "svmlight",
    "read_libsvm": "svmlight",
    "libsvm": "svmlight",
    "Texts": "texts",
    "read_texts": "texts",
    "Tokenizer": "tokens",
    "tokenizer": "tokens",
    "speeches": "natural",
    "Words": "words",
    "read_words": "words",
    "shakespeare_words": "words",
    "adult": "census",
    "HEART_FEATURES": "natural",
}

__all__ = [
    "Source",
    "align",
    "augment",
    "by_owner",
    "changes",
    "check",
    "check_labels",
    "client",
    "few_of_each",
    "from_clients",
    "from_loader",
    "in_stages",
    "memory_mapped",
    "of_own_classes",
    "on_host",
    "owner",
    "partition",
    "population",
    "quadratic_loss",
    "quadratics",
    "save_memory_mapped",
    "shift",
    "skew",
    "split",
    "split_by_time",
    "synthetic",
    "synthetic_iid",
    "ways_and_shots",
    "windows",
    *_LAZY,
]


def __getattr__(name: str) -> Any:
    """Loads a reader or a data set on first use."""
    if name not in _LAZY:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value = getattr(importlib.import_module(f"{__name__}.{_LAZY[name]}"), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return sorted(__all__)
