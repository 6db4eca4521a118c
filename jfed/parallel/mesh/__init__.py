"""Training of one model that is split over the axes of a mesh.

on_mesh       any model over the axes data, pipe and tensor, fully sharded or not; a layered one over further axes
explain       the plan that it has made for a model
predict_on_mesh   the logits of a layered model
pipedream     asynchronous pipeline with weight stashing
split_model   a federated method whose clients' models are split over devices; `on_parts` writes a loss for it
islands       workers of DiLoCo whose models are split over devices
"""

from jfed.parallel._traced.explaining import MeshPlan, explain
from jfed.parallel.mesh._placement import MeshState
from jfed.parallel.mesh.cohort import on_parts, put, specs_like, split_model
from jfed.parallel.mesh.pipedream import pipedream
from jfed.parallel.mesh.predicting import predict_on_mesh
from jfed.parallel.mesh.workers import islands

__all__ = [
    "MeshPlan",
    "MeshState",
    "explain",
    "islands",
    "on_parts",
    "pipedream",
    "predict_on_mesh",
    "put",
    "specs_like",
    "split_model",
]
