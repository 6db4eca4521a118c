"""These tests need PyTorch, which README's test command does not install."""

import importlib.util

import jax
import pytest

collect_ignore_glob = [] if importlib.util.find_spec("torch") else ["*.py"]


@pytest.fixture(autouse=True)
def seeded():
    torch = importlib.import_module("torch")
    torch.manual_seed(0)
    torch.set_num_threads(1)  # the other cores run other tests


@pytest.fixture
def float64():
    jax.config.update("jax_enable_x64", True)
    yield
    jax.config.update("jax_enable_x64", False)
