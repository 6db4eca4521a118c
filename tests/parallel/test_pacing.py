"""A compiler cannot postpone the gradients of a split model's layers until the backward pass has ended."""

import jax
import numpy as np
import optax
import pytest

from jfed import mesh, models, parallel
from jfed._jax import dataflow
from jfed._training import _declaration

LAYERS = 6
LLAMA = {"model_type": "llama", "hidden_size": 32, "intermediate_size": 64, "vocab_size": 64, "num_attention_heads": 2}
BATCH = dict.fromkeys("xy", jax.ShapeDtypeStruct((2, 8), np.int32))


@pytest.mark.parametrize("axis", ["data", "tensor"])
def test_the_gradient_of_the_embedding_waits_for_those_of_all_but_the_nearest_layers(axis):
    model = models.from_config(LLAMA | {"num_hidden_layers": LAYERS})
    options = {"mesh": mesh.make((2,), (axis,)), "fully_sharded": axis == "data", "batch": BATCH}
    training = _declaration.of(parallel.on_mesh(model, optax.sgd(0.1), **options)).on_mesh
    ((program,),) = training.gradient_for(BATCH).programs_of_stages
    flow = dataflow.Dataflow.of(program)
    gradients = dict(zip(training.plan.names, program.jaxpr.outvars[2:], strict=True))
    before = {id(eqn) for eqn in flow.operations((), gradients["embed/tokens/embedding"])}
    is_awaited = [id(flow.maker[gradients[f"block_{i}/mlp_out/kernel"]]) in before for i in range(LAYERS)]
    assert all(is_awaited[2:])
