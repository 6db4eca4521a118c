# Written by `python tests/stubs.py`; do not edit.
from collections.abc import Sequence
from jfed.data import augment as augment
from jfed.data import changes as changes
from jfed.data import partition as partition
from jfed.data import shift as shift
from jfed.data import skew as skew
from jfed.data._checks import check as check
from jfed.data._checks import check_labels as check_labels
from jfed.data.census import adult as adult
from jfed.data.cifar import read_cifar as read_cifar
from jfed.data.codecs import Codec as Codec
from jfed.data.codecs import image_codec as image_codec
from jfed.data.codecs import token_codec as token_codec
from jfed.data.codecs import upload_bytes as upload_bytes
from jfed.data.domains import rotated_mnist as rotated_mnist
from jfed.data.federated import read_h5 as read_h5
from jfed.data.federated import read_leaf as read_leaf
from jfed.data.image_sets import femnist as femnist
from jfed.data.image_sets import svhn as svhn
from jfed.data.image_sets import tiny_imagenet as tiny_imagenet
from jfed.data.images import Images as Images
from jfed.data.images import read_images as read_images
from jfed.data.natural import HEART_FEATURES as HEART_FEATURES
from jfed.data.natural import heart as heart
from jfed.data.natural import mnist_by_writer as mnist_by_writer
from jfed.data.natural import shakespeare as shakespeare
from jfed.data.natural import speeches as speeches
from jfed.data.pfllib import read_pfllib as read_pfllib
from jfed.data.population import align as align
from jfed.data.population import by_owner as by_owner
from jfed.data.population import client as client
from jfed.data.population import few_of_each as few_of_each
from jfed.data.population import from_clients as from_clients
from jfed.data.population import owner as owner
from jfed.data.population import population as population
from jfed.data.population import split as split
from jfed.data.pytorch import from_torch as from_torch
from jfed.data.readers import from_hugging_face as from_hugging_face
from jfed.data.readers import read_idx as read_idx
from jfed.data.series import flights as flights
from jfed.data.series import in_stages as in_stages
from jfed.data.series import split_by_time as split_by_time
from jfed.data.series import windows as windows
from jfed.data.sets import cifar10 as cifar10
from jfed.data.sets import cifar100 as cifar100
from jfed.data.sets import downscale as downscale
from jfed.data.sets import emnist as emnist
from jfed.data.sets import fashion_mnist as fashion_mnist
from jfed.data.sets import fashion_small as fashion_small
from jfed.data.sets import mnist as mnist
from jfed.data.sets import mnist_writers as mnist_writers
from jfed.data.shots import of_own_classes as of_own_classes
from jfed.data.shots import ways_and_shots as ways_and_shots
from jfed.data.source import Source as Source
from jfed.data.source import from_loader as from_loader
from jfed.data.source import memory_mapped as memory_mapped
from jfed.data.source import on_host as on_host
from jfed.data.source import save_memory_mapped as save_memory_mapped
from jfed.data.sqlite import read_sqlite as read_sqlite
from jfed.data.svmlight import SparseTable as SparseTable
from jfed.data.svmlight import libsvm as libsvm
from jfed.data.svmlight import read_libsvm as read_libsvm
from jfed.data.synthetic import quadratic_loss as quadratic_loss
from jfed.data.synthetic import quadratics as quadratics
from jfed.data.synthetic import synthetic as synthetic
from jfed.data.synthetic import synthetic_iid as synthetic_iid
from jfed.data.table import Table as Table
from jfed.data.table import read_table as read_table
from jfed.data.texts import Texts as Texts
from jfed.data.texts import read_texts as read_texts
from jfed.data.tokens import Tokenizer as Tokenizer
from jfed.data.tokens import tokenizer as tokenizer
from jfed.data.words import Words as Words
from jfed.data.words import shakespeare_words as shakespeare_words
from typing import Any

__all__ = [
    "Codec", "HEART_FEATURES", "Images", "Source", "SparseTable", "Table", "Texts", "Tokenizer", "Words", "adult",
    "align", "augment", "by_owner", "changes", "check", "check_labels", "cifar10", "cifar100", "client", "downscale",
    "emnist", "fashion_mnist", "fashion_small", "femnist", "few_of_each", "flights", "from_clients",
    "from_hugging_face", "from_loader", "from_torch", "heart", "image_codec", "in_stages", "libsvm", "memory_mapped",
    "mnist", "mnist_by_writer", "mnist_writers", "of_own_classes", "on_host", "owner", "partition", "population",
    "quadratic_loss", "quadratics", "read_cifar", "read_h5", "read_idx", "read_images", "read_leaf", "read_libsvm",
    "read_pfllib", "read_sqlite", "read_table", "read_texts", "read_words", "rotated_mnist", "save_memory_mapped",
    "shakespeare", "shakespeare_words", "shift", "skew", "speeches", "split", "split_by_time", "svhn", "synthetic",
    "synthetic_iid", "tiny_imagenet", "token_codec", "tokenizer", "upload_bytes", "ways_and_shots", "windows",
]

def read_words(
    path: Any, *, text: str = 'text', client: str | None = None, test: Any = None, length: int = 20,
    vocabulary: int | Sequence[str] = 10000, vocabulary_of: Any = 'train', characters: bool | None = None,
    encoding: Any = ..., separator: Any = ..., decimal: Any = ..., sheet: Any = ..., column_names: Any = ...,
    quoted: Any = ...,
) -> Words: ...
