# Written by `python tests/stubs.py`; do not edit.
from collections.abc import Callable
from jfed.core import Algorithm
from jfed.parallel import layers as layers
from jfed.parallel import mesh as mesh
from jfed.parallel import replicated as replicated
from jfed.parallel import schedules as schedules
from jfed.parallel import server as server
from jfed.parallel.hybrid import Dense as Dense
from jfed.parallel.hybrid import HybridModel as HybridModel
from jfed.parallel.hybrid import HybridParams as HybridParams
from jfed.parallel.hybrid import HybridState as HybridState
from jfed.parallel.hybrid import Scheme as Scheme
from jfed.parallel.hybrid import Turns as Turns
from jfed.parallel.hybrid import alexnet as alexnet
from jfed.parallel.hybrid import assemble_all as assemble_all
from jfed.parallel.hybrid import bytes_sent as bytes_sent
from jfed.parallel.hybrid import dense_layers as dense_layers
from jfed.parallel.hybrid import hybrid as hybrid
from jfed.parallel.hybrid import hybrid_variable_batch as hybrid_variable_batch
from jfed.parallel.hybrid import in_parts as in_parts
from jfed.parallel.hybrid import in_turns as in_turns
from jfed.parallel.hybrid import whole as whole
from jfed.parallel.layers import Axes as Axes
from jfed.parallel.layers import FeedForward as FeedForward
from jfed.parallel.layers import Functions as Functions
from jfed.parallel.layers import Layered as Layered
from jfed.parallel.layers import Parts as Parts
from jfed.parallel.layers import all_to_all_attention as all_to_all_attention
from jfed.parallel.layers import causal_attention as causal_attention
from jfed.parallel.layers import conjugate as conjugate
from jfed.parallel.layers import layered as layered
from jfed.parallel.layers import mixture_of_experts as mixture_of_experts
from jfed.parallel.layers import networks as networks
from jfed.parallel.layers import ring_attention as ring_attention
from jfed.parallel.layers import tensor as tensor
from jfed.parallel.layers import zigzag_attention as zigzag_attention
from jfed.parallel.layers.published import published as published
from jfed.parallel.layers.transformer import transformer as transformer
from jfed.parallel.mesh import MeshPlan as MeshPlan
from jfed.parallel.mesh import MeshState as MeshState
from jfed.parallel.mesh import explain as explain
from jfed.parallel.mesh import islands as islands
from jfed.parallel.mesh import on_parts as on_parts
from jfed.parallel.mesh import pipedream as pipedream
from jfed.parallel.mesh import predict_on_mesh as predict_on_mesh
from jfed.parallel.mesh import put as put
from jfed.parallel.mesh import specs_like as specs_like
from jfed.parallel.mesh import split_model as split_model
from jfed.parallel.mesh.on_mesh import on_mesh as on_mesh
from jfed.parallel.replicated import batches as batches
from jfed.parallel.replicated import data_parallel as data_parallel
from jfed.parallel.replicated import eager_diloco as eager_diloco
from jfed.parallel.replicated import gossip_diloco as gossip_diloco
from jfed.parallel.replicated import local_sgd as local_sgd
from jfed.parallel.replicated import partners as partners
from jfed.parallel.replicated import streaming_diloco as streaming_diloco
from jfed.parallel.replicated import zero1 as zero1
from jfed.parallel.replicated import zero2 as zero2
from jfed.parallel.replicated.diloco import diloco as diloco
from jfed.parallel.server import Arrivals as Arrivals
from jfed.parallel.server import Event as Event
from jfed.parallel.server import Served as Served
from jfed.parallel.server import Trace as Trace
from jfed.parallel.server import adaptive_delay_compensation as adaptive_delay_compensation
from jfed.parallel.server import delay_compensation as delay_compensation
from jfed.parallel.server import per_age as per_age
from jfed.parallel.server import random_batch as random_batch
from jfed.parallel.server import recorded as recorded
from jfed.parallel.server import run_server as run_server
from jfed.parallel.server import run_worker as run_worker
from jfed.parallel.server import scale_by_age as scale_by_age
from jfed.parallel.server import simulated as simulated
from jfed.parallel.server import trace as trace
from jfed.parallel.server.asynchronous import asynchronous as asynchronous
from typing import Any
import optax

__all__ = [
    "Arrivals", "Axes", "Dense", "Event", "FeedForward", "Functions", "HybridModel", "HybridParams", "HybridState",
    "Layered", "MeshPlan", "MeshState", "Parts", "Scheme", "Served", "Trace", "Turns", "adaptive_delay_compensation",
    "alexnet", "all_to_all_attention", "assemble_all", "asynchronous", "batches", "bytes_sent", "causal_attention",
    "conjugate", "data_parallel", "delay_compensation", "dense_layers", "diloco", "eager_diloco", "explain",
    "gossip_diloco", "hybrid", "hybrid_variable_batch", "in_parts", "in_turns", "islands", "layered", "local_sgd",
    "mixture_of_experts", "muloco", "networks", "on_mesh", "on_parts", "partners", "per_age", "pipedream",
    "predict_on_mesh", "published", "put", "random_batch", "recorded", "ring_attention", "run_server", "run_worker",
    "scale_by_age", "schedules", "simulated", "sparseloco", "specs_like", "split_model", "streaming_diloco", "tensor",
    "trace", "transformer", "whole", "zero1", "zero2", "zigzag_attention",
]

def muloco(
    loss: Callable, *, learning_rate: optax.ScalarOrSchedule, weight_decay: float = 0.0,
    is_hidden: Callable[[str], bool] = ..., outer: Any = ..., workers: Any = ..., steps: Any = ...,
    all_reduce: Any = ..., uplink: Any = ..., completed: Any = ...,
) -> Algorithm: ...

def sparseloco(
    loss: Callable, *, fraction: float = 0.03125, decay: float = 0.95, outer_rate: float = 1.0, inner: Any = ...,
    workers: Any = ..., steps: Any = ..., all_reduce: Any = ..., completed: Any = ...,
) -> Algorithm: ...
