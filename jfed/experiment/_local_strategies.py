"""The strategies of the DiLoCo family, whose workers train apart for a round.

All take the values of a `Division`, such as `workers=2,fsdp=true`.
"""

from collections.abc import Callable
from typing import Any, TypeAlias

import optax
from jax.sharding import Mesh

from jfed import collectives, declare, parallel
from jfed.core import Algorithm, Tree
from jfed.experiment._worker_meshes import Division, may_compress, workers_of

__all__ = ["diloco", "eager_diloco", "gossip_diloco", "local_sgd", "muloco", "sparseloco", "streaming_diloco"]

_Optimizer: TypeAlias = optax.GradientTransformation
_RING = collectives.ring_all_reduce


def _nesterov(rate: float, momentum: float) -> _Optimizer:
    return optax.sgd(rate, momentum=momentum, nesterov=True)


@declare.strategy("Local SGD", paper="Stich 2019, arXiv:1805.09767")
def local_sgd(
    loss: Callable,
    optimizer: _Optimizer,
    model: Any,
    mesh: Mesh,
    batch: Tree,
    local_steps: int,
    *,
    uplink: Any = None,
    all_reduce: Any = None,
    workers: int | None = None,
    fsdp: bool = False,
    pipe: int = 1,
    tensor: int = 1,
    accumulate: int = 1,
) -> Algorithm:
    """Each worker trains alone for a round, and all then take the mean of their models."""
    division = Division(workers, fsdp, pipe, tensor, accumulate)
    team = workers_of(
        "local_sgd", division, loss, optimizer, model, mesh, batch, compresses=may_compress(uplink, all_reduce)
    )
    options: dict[str, Any] = {"steps": local_steps, "all_reduce": all_reduce or _RING, "uplink": uplink}
    return parallel.local_sgd(loss, optimizer, workers=team, **options)


@declare.strategy("DiLoCo", paper="Douillard et al. 2023, arXiv:2311.08105")
def diloco(
    loss: Callable,
    optimizer: _Optimizer,
    model: Any,
    mesh: Mesh,
    batch: Tree,
    local_steps: int,
    *,
    outer_rate: float = 0.7,
    outer_momentum: float = 0.9,
    uplink: Any = None,
    all_reduce: Any = None,
    workers: int | None = None,
    fsdp: bool = False,
    pipe: int = 1,
    tensor: int = 1,
    accumulate: int = 1,
) -> Algorithm:
    """Each worker trains alone for a round, and an outer optimizer then steps by their mean change."""
    division = Division(workers, fsdp, pipe, tensor, accumulate)
    team = workers_of(
        "diloco", division, loss, optimizer, model, mesh, batch, compresses=may_compress(uplink, all_reduce)
    )
    options: dict[str, Any] = {"steps": local_steps, "all_reduce": all_reduce or _RING, "uplink": uplink}
    return parallel.diloco(loss, inner=optimizer, outer=_nesterov(outer_rate, outer_momentum), workers=team, **options)


@declare.strategy("MuLoCo", paper="Therien et al. 2025, arXiv:2505.23725", usual={"optimizer": "muon"})
def muloco(
    loss: Callable,
    optimizer: _Optimizer,
    model: Any,
    mesh: Mesh,
    batch: Tree,
    local_steps: int,
    *,
    outer_rate: float = 0.7,
    outer_momentum: float = 0.9,
    uplink: Any = None,
    all_reduce: Any = None,
    workers: int | None = None,
    fsdp: bool = False,
    pipe: int = 1,
    tensor: int = 1,
    accumulate: int = 1,
) -> Algorithm:
    """DiLoCo whose workers step by Muon, whichever optimizer the other strategies have."""
    division = Division(workers, fsdp, pipe, tensor, accumulate)
    team = workers_of(
        "muloco", division, loss, optimizer, model, mesh, batch, compresses=may_compress(uplink, all_reduce)
    )
    options: dict[str, Any] = {"steps": local_steps, "all_reduce": all_reduce or _RING, "uplink": uplink}
    return parallel.diloco(loss, inner=optimizer, outer=_nesterov(outer_rate, outer_momentum), workers=team, **options)


@declare.strategy("Streaming DiLoCo", paper="Douillard et al. 2025, arXiv:2501.18512")
def streaming_diloco(
    loss: Callable,
    optimizer: _Optimizer,
    model: Any,
    mesh: Mesh,
    batch: Tree,
    local_steps: int,
    *,
    fragments: int = 2,
    delay: int = 0,
    mixing: float | None = None,
    outer_rate: float = 0.7,
    outer_momentum: float = 0.9,
    uplink: Any = None,
    all_reduce: Any = None,
    workers: int | None = None,
    fsdp: bool = False,
    pipe: int = 1,
    tensor: int = 1,
    accumulate: int = 1,
) -> Algorithm:
    """DiLoCo that synchronises one fragment of the model at a time, which may travel for `delay` steps."""
    division = Division(workers, fsdp, pipe, tensor, accumulate)
    team = workers_of(
        "streaming_diloco", division, loss, optimizer, model, mesh, batch, compresses=may_compress(uplink, all_reduce)
    )
    options: dict[str, Any] = {"steps": local_steps, "all_reduce": all_reduce or _RING, "uplink": uplink}
    options |= {"fragments": fragments, "delay": delay, "mixing": mixing}
    return parallel.streaming_diloco(
        loss, inner=optimizer, outer=_nesterov(outer_rate, outer_momentum), workers=team, **options
    )


@declare.strategy("Eager DiLoCo", paper="Kale et al. 2025, arXiv:2502.12996")
def eager_diloco(
    loss: Callable,
    optimizer: _Optimizer,
    model: Any,
    mesh: Mesh,
    batch: Tree,
    local_steps: int,
    *,
    outer_rate: float = 0.7,
    outer_momentum: float = 0.9,
    uplink: Any = None,
    all_reduce: Any = None,
    workers: int | None = None,
    fsdp: bool = False,
    pipe: int = 1,
    tensor: int = 1,
    accumulate: int = 1,
) -> Algorithm:
    """DiLoCo whose changes travel during the next round."""
    division = Division(workers, fsdp, pipe, tensor, accumulate)
    team = workers_of(
        "eager_diloco", division, loss, optimizer, model, mesh, batch, compresses=may_compress(uplink, all_reduce)
    )
    options: dict[str, Any] = {"steps": local_steps, "all_reduce": all_reduce or _RING, "uplink": uplink}
    return parallel.eager_diloco(
        loss, inner=optimizer, outer=_nesterov(outer_rate, outer_momentum), workers=team, **options
    )


@declare.strategy("DiLoCo by gossip")
def gossip_diloco(
    loss: Callable,
    optimizer: _Optimizer,
    model: Any,
    mesh: Mesh,
    batch: Tree,
    local_steps: int,
    *,
    outer_rate: float = 0.7,
    outer_momentum: float = 0.9,
    workers: int | None = None,
    fsdp: bool = False,
    pipe: int = 1,
    tensor: int = 1,
    accumulate: int = 1,
) -> Algorithm:
    """DiLoCo in which each worker takes the mean with one random partner."""
    division = Division(workers, fsdp, pipe, tensor, accumulate)
    team = workers_of("gossip_diloco", division, loss, optimizer, model, mesh, batch, compresses=False)
    outer = _nesterov(outer_rate, outer_momentum)
    return parallel.gossip_diloco(loss, inner=optimizer, outer=outer, workers=team, steps=local_steps)


@declare.strategy("SparseLoCo", paper="Sarfi et al. 2025, arXiv:2508.15706")
def sparseloco(
    loss: Callable,
    optimizer: _Optimizer,
    model: Any,
    mesh: Mesh,
    batch: Tree,
    local_steps: int,
    *,
    fraction: float = 1 / 32,
    error_decay: float = 0.95,
    outer_rate: float = 1.0,
    workers: int | None = None,
    fsdp: bool = False,
    pipe: int = 1,
    tensor: int = 1,
    accumulate: int = 1,
) -> Algorithm:
    """DiLoCo whose workers send the largest changes in 2 bits, and remember the rest."""
    division = Division(workers, fsdp, pipe, tensor, accumulate)
    team = workers_of("sparseloco", division, loss, optimizer, model, mesh, batch, compresses=True)
    options = {"fraction": fraction, "decay": error_decay, "outer_rate": outer_rate}
    return parallel.sparseloco(loss, inner=optimizer, workers=team, steps=local_steps, **options)
