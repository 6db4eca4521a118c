"""Random operations, which draw from jfed's keys. Their distributions are PyTorch's, and their numbers are not."""

from typing import Any

from jax import Array, lax, random

from jfed.models import layers
from jfed.models._from_torch.operations.table import Call, operation, operations


@operation("rand rand_like uniform", takes_call=True)
def _uniform(call: Call, like: Any, low: float = 0.0, high: float = 1.0) -> Array:
    return random.uniform(call.key(), call.shape, call.dtype, low, high)


@operation("randn randn_like normal_functional", takes_call=True)
def _normal(call: Call, like: Any, mean: Any = 0.0, deviation: Any = 1.0) -> Array:
    return lax.stop_gradient(mean + deviation * random.normal(call.key(), call.shape, call.dtype))


@operation("normal.Tensor_Tensor normal.Tensor_float normal.float_Tensor normal.float_float", takes_call=True)
def _normal_around(call: Call, mean: Any, deviation: Any = 1.0, size: Any = None) -> Array:
    return _normal(call, size, mean, deviation)


@operation("native_dropout", takes_call=True)
def _dropout(call: Call, x: Array, rate: float, train: bool | None) -> tuple[Array]:
    return (layers.dropout(None if train is False else call.key(), rate, x),)


operations(
    {
        "bernoulli": lambda call, p: random.bernoulli(call.key(), p),
        "bernoulli.p bernoulli.Tensor": lambda call, like, p: random.bernoulli(call.key(), p, call.shape),
        "exponential": lambda call, like, rate=1.0: random.exponential(call.key(), call.shape, call.dtype) / rate,
        "randint": lambda call, high, size: random.randint(call.key(), call.shape, 0, high),
        "randint.low": lambda call, low, high, size: random.randint(call.key(), call.shape, low, high),
        "randperm": lambda call, n: random.permutation(call.key(), n),
    },
    takes_call=True,
)
