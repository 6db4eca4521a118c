"""Recognises PyTorch's objects without importing it, and converts between its tensors and arrays."""

import contextlib
import operator
import random
import sys
import threading
from collections.abc import Iterator, Mapping, Set
from typing import Any

import jax.numpy as jnp
import numpy as np

from jfed._host import _machine

_OF_WRAPPERS = ("module.", "_orig_mod.")
_drawing = threading.RLock()


def package() -> Any:
    """Imports PyTorch, or says how to install it."""
    return _machine.optional("torch", "torch")


def is_a(value: Any, name: str) -> bool:
    """Whether a value is of a class of PyTorch, such as "nn.Module"; there is none before PyTorch is imported."""
    torch = sys.modules.get("torch")
    return torch is not None and isinstance(value, operator.attrgetter(name)(torch))


def numpy_dtype(dtype: Any) -> np.dtype:
    """The dtype of arrays that has the name of one of PyTorch's."""
    return jnp.dtype(str(dtype).removeprefix("torch."))


def array(x: Any) -> np.ndarray:
    """Copies a tensor, or anything that numpy takes."""
    if not is_a(x, "Tensor"):
        return np.array(x)
    x = x.detach().to_dense()
    plain = x.float() if x.is_floating_point() and x.element_size() < 4 else x  # numpy lacks bfloat16
    return np.array(plain.numpy(force=True), numpy_dtype(x.dtype), order="C")


def tensor(x: Any, dtype: Any = None) -> Any:
    """Copies an array to a tensor on the CPU, by default of the same dtype."""
    torch, x = package(), array(x)
    plain = x.astype(np.float32) if x.dtype == jnp.bfloat16 else x
    return torch.from_numpy(plain).to(dtype or getattr(torch, x.dtype.name))


@contextlib.contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seeds the global generators of PyTorch, numpy and Python inside the `with` block, and restores them after it.

    Gradients are recorded inside it, whatever the caller has set.
    """
    torch = package()
    with _drawing, torch.inference_mode(False), torch.enable_grad(), generators_seeded(seed):
        yield


@contextlib.contextmanager
def leaving_cores() -> Iterator[None]:
    """Lets PyTorch compute on at most half of the cores within the block.

    Its threads wait for each other after every operation, so one that shares its core with a compiler or another
    process makes many small operations twenty times slower.
    """
    torch = package()
    with _drawing:
        before = torch.get_num_threads()
        torch.set_num_threads(min(before, max(1, _machine.usable_cores() // 2)))
        try:
            yield
        finally:
            torch.set_num_threads(before)


@contextlib.contextmanager
def generators_seeded(seed: int) -> Iterator[None]:
    """Seeds the global generators of numpy, Python and, if it is imported, PyTorch, and restores them afterwards."""
    torch = sys.modules.get("torch")
    with contextlib.nullcontext() if torch is None else torch.random.fork_rng(devices=[]):
        of_python, of_numpy = random.getstate(), np.random.get_state()
        seed_generators(seed)
        try:
            yield
        finally:
            random.setstate(of_python)
            np.random.set_state(of_numpy)


def seed_generators(seed: int, *, on_gpus: bool = False) -> None:
    """Seeds the generators of `generators_seeded`, and on demand those of PyTorch's GPUs."""
    torch = sys.modules.get("torch")
    if torch is not None:
        torch.default_generator.manual_seed(seed)
    if torch is not None and on_gpus:  # whose generators are not restored
        torch.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)


def host_generators() -> tuple:
    """The states of the global generators of Python and numpy, which change whenever one of them draws."""
    state: Any = np.random.get_state()
    return random.getstate(), state[1].tobytes(), *state[2:]


def unwrapped(state: Mapping[str, Any], names: Set[str]) -> Mapping[str, Any]:
    """A `state_dict` without the prefixes of `DataParallel` and `torch.compile`, unless a model's `names` have them."""
    for prefix in _OF_WRAPPERS:
        if state and names.isdisjoint(state) and all(name.startswith(prefix) for name in state):
            return unwrapped({name.removeprefix(prefix): x for name, x in state.items()}, names)
    return state
