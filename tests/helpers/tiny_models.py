"""Tiny published models with random parameters, which transformers wrote; see models/published/make.py."""

import functools
import json
import shutil
from pathlib import Path

import jax
import numpy as np
import pytest

from jfed import models

FOLDER = Path(__file__).parents[1] / "models" / "published"
NAMES = sorted(path.parent.name for path in FOLDER.glob("*/config.json"))


@functools.cache
def load(name, **options):
    return models.pretrained(FOLDER / name, **options)


def copied(parent, name, **settings):
    """A copy of a model's folder, with other settings in config.json."""
    folder = shutil.copytree(FOLDER / name, parent / name)
    update(folder / "config.json", **settings)
    return folder


def update(path, **settings):
    """Changes or makes a file of settings."""
    path.parent.mkdir(exist_ok=True)
    path.write_text(json.dumps((json.loads(path.read_text()) if path.exists() else {}) | settings))


def slow(*names):
    return [pytest.param(name, marks=pytest.mark.slow) for name in names]


def expected(name):
    """An input, and all that transformers computed of it."""
    kept = dict(np.load(FOLDER / name / "expected.npz"))
    return {"tokens": kept["x"], "types": kept["types"]} if "types" in kept else kept["x"], kept


def trained(part, seed=0):
    """Parameters of a part, none of them 0."""
    rng = np.random.default_rng(seed)
    first = jax.jit(part.init)(jax.random.key(seed))
    return jax.tree.map(lambda x: (np.asarray(x) + 0.1 * rng.normal(size=x.shape)).astype(x.dtype), first)


def assert_same_logits(found, wanted, tolerance=1e-4):
    assert found.shape == wanted.shape
    assert np.abs(np.asarray(found) - wanted).max() <= tolerance * np.abs(wanted).max()
