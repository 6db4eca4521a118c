"""Training over devices: data-, pipeline-, tensor- and expert-parallel, rarely synchronised, or asynchronous.

    replicated    the model on every worker: `data_parallel`, `zero1`, `zero2`, `local_sgd`, `diloco`
    mesh          the model split over a mesh: `on_mesh`, `pipedream`, and `split_model` for federated methods
    layers        models for a mesh, such as `transformer`, and the layers they are built from
    schedules     pipeline schedules as tables: naive, GPipe, 1F1B in two forms, interleaved, ZB-H1
    hybrid        convolutions data-parallel, dense layers model-parallel, in three schemes
    server        asynchronous: a parameter server on a simulated clock, or as real processes

Every method is an `Algorithm` whose round is a training step (or several, if workers rarely synchronise) and whose
cohort is a batch, so `jfed.run` drives it like a federated method. All names of these groups are here as well. Five
functions are only here, since the groups have modules of their names: `transformer`, `published`, `on_mesh`,
`diloco` and `asynchronous`.

A step works under `jax.jit`, `vmap`, `grad`, `jvp` and `checkpoint`, by its hyperparameters, its model and its batch.

Workers are the devices of a mesh, in one process or many. The methods of `replicated`, `hybrid` and `server` can also
simulate a number of workers on one device.
"""

import sys

from jfed.parallel import layers, mesh, replicated, schedules, server
from jfed.parallel.hybrid import *  # noqa: F403
from jfed.parallel.layers import *  # noqa: F403
from jfed.parallel.layers import conjugate, tensor
from jfed.parallel.layers.published import published
from jfed.parallel.layers.transformer import transformer
from jfed.parallel.mesh import *  # noqa: F403
from jfed.parallel.mesh.on_mesh import on_mesh
from jfed.parallel.replicated import *  # noqa: F403
from jfed.parallel.replicated.diloco import diloco
from jfed.parallel.server import *  # noqa: F403
from jfed.parallel.server.asynchronous import asynchronous

_GROUPS = sys.modules["jfed.parallel.hybrid"], layers, mesh, replicated, server  # `hybrid` is a function here
__all__ = ["asynchronous", "conjugate", "diloco", "on_mesh", "published", "schedules", "tensor", "transformer"]
__all__ += [name for group in _GROUPS for name in group.__all__]
