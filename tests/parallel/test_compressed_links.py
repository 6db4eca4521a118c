"""Compressors along "data" and between stages act as they do in a plain loop, and send what they count."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import compressed_meshes as meshes
from helpers import own_models
from helpers.compressed_meshes import BATCH, Draw

from jfed import checkpoint, collectives, compress, mesh, models, parallel
from jfed.parallel._traced.state import Held

pytestmark = pytest.mark.filterwarnings("ignore::jfed.messages.SlowOrLarge")
KEY, RING, slow = jax.random.key(0), collectives.ring_all_reduce, pytest.mark.slow
ALL_AXES = {"tensor": 2, "data": 2, "pipe": 2}


@pytest.mark.parametrize(
    "draw",
    [
        Draw("linen", ALL_AXES, "zb_h1", True, RING, "top-k with feedback", "shrunk", "chain"),
        Draw("layered", ALL_AXES, "interleaved", True, RING, "sign with feedback", "chain", "shrunk"),
        pytest.param(
            Draw("own", ALL_AXES, "gpipe", False, RING, "top-k with feedback", "shrunk", "shrunk"), marks=slow
        ),
    ],
    ids=lambda draw: draw.library,
)
def test_all_links_of_a_mesh_compress_as_in_numpy(draw):
    meshes.assert_equals_numpy(draw)


@slow
@pytest.mark.parametrize("seed", range(130))
def test_a_drawn_mesh_compresses_as_in_numpy(seed):
    meshes.assert_equals_numpy(meshes.drawn(seed))


@slow
@pytest.mark.parametrize("seed", range(130, 150))
def test_a_module_of_pytorch_on_a_drawn_mesh_compresses_as_in_numpy(seed):
    meshes.assert_equals_numpy(meshes.drawn(seed, ["torch"]))


@pytest.mark.parametrize(
    "options",
    [
        {"uplink": compress.error_feedback(compress.power_sgd(1)), "all_reduce": RING},
        pytest.param({"all_reduce": collectives.compressed.gathered("top_k:0.5+error_feedback")}, marks=slow),
    ],
    ids=["PowerSGD", "in the all-reduce"],
)
def test_an_uplink_means_what_it_does_in_data_parallel(options):
    model, two = meshes.MODELS["linen"](), mesh.make((2,), ("data",))
    plain = parallel.data_parallel(models.cross_entropy(model), optax.sgd(0.5), workers=two, **options)
    methods = parallel.on_mesh(model, optax.sgd(0.5), mesh=two, **options), plain
    own_models.assert_close(*(one.params(meshes.trained(one, model.init(KEY))) for one in methods))


@slow
def test_power_sgd_in_stages_is_exact_for_gradients_of_its_rank():
    model, batch = models.mlp(8, 16, 16, 16, 8), jax.tree.map(lambda x: np.tile(x[:2].T, 2).T, BATCH)
    options = {"uplink": compress.error_feedback(compress.power_sgd(2)), "all_reduce": RING, "tolerance": 1e-4}
    own_models.assert_trains_as_one_device(model, batch, {"pipe": 2, "data": 2}, optax.sgd(0.1), **options)


@slow
@pytest.mark.parametrize("name", own_models.MODELS)
def test_any_model_trains_as_on_one_device_through_links_that_lose_nothing(name):
    exact = dict.fromkeys(("uplink", "activations", "activation_gradients"), compress.top_k(1.0))
    own_models.assert_trains_as_one_device(*own_models.model_of(name), ALL_AXES, all_reduce=RING, **exact)


@pytest.mark.parametrize(
    "options",
    [
        {"uplink": compress.over_tree(compress.quantize(2)), "activations": "quantize:2"},
        pytest.param({"all_reduce": collectives.compressed.ring(compress.quantize(2))}, marks=slow),
    ],
    ids=["uplink", "all-reduce"],
)
def test_devices_that_hold_the_same_array_keep_the_same_bits_under_random_rounding(options):
    model = meshes.MODELS["linen"]()
    method = meshes.method_of(Draw("linen", ALL_AXES), model, **options)
    params = meshes.trained(method, model.init(KEY)).params
    [buffer] = [np.asarray(x).reshape(2, 2, 2, -1) for x in params.buffers.values()]  # by tensor, data and pipe
    np.testing.assert_array_equal(buffer[:, 0], buffer[:, 1])
    layout = params.layout
    whole = [(i, place.device) for i, place in enumerate(layout.places) if place.tensor is None]
    for i, device in whole:
        held = [layout.storage.read(Held({}, dict.fromkeys(params.buffers, x)), i) for x in buffer[:, 0, device]]
        np.testing.assert_array_equal(*held)
    assert whole


def test_eight_bits_send_a_quarter_and_the_compiled_step_sends_what_the_plan_says():
    model, batch = models.mlp(*[128] * 5), {"x": jnp.ones((64, 128)), "y": jnp.zeros(64, int)}
    links = dict.fromkeys(("uplink", "activations", "activation_gradients"), "quantize:8")
    exact, method = (own_models.method_of(model, batch, ALL_AXES, all_reduce=RING, **given) for given in ({}, links))
    before, after = (parallel.explain(one).sent for one in (exact, method))
    assert all(0.25 <= after[axis] / before[axis] <= 0.27 for axis in ("data", "pipe")), (before, after)
    text = jax.jit(method.round).lower(method.init(model.init(KEY)), batch, KEY).compile().as_text()
    permutes = [line.partition(" = ")[2] for line in text.splitlines() if " collective-permute(" in line]
    assert permutes and not [line for line in permutes if re.match(r"f32\[\d{3,}", line)]


@slow
def test_the_state_of_an_uplink_resumes_in_another_order_of_axes_and_is_refused_on_another_mesh(tmp_path):
    model = meshes.MODELS["linen"]()
    first, same, other = (
        meshes.method_of(Draw("linen", sizes, uplink="top-k with feedback"), model)
        for sizes in ({"data": 2, "pipe": 2}, {"pipe": 2, "data": 2}, {"data": 4})
    )
    state = meshes.trained(first, model.init(KEY))
    checkpoint.save(tmp_path, 1, state)
    _, restored = checkpoint.restore(tmp_path, same.init(model.init(KEY)))
    after = [one.params(jax.jit(one.round)(x, BATCH, KEY)[0]) for one, x in ((first, state), (same, restored))]
    own_models.assert_close(*after, 1e-7)
    with pytest.raises(ValueError, match="of the mesh data="):
        checkpoint.restore(tmp_path, other.init(model.init(KEY)))


@pytest.mark.parametrize(
    ("sizes", "options", "words"),
    [
        ({"pipe": 2}, {"uplink": "quantize:8"}, "no such axis"),
        ({"data": 2}, {"activations": "quantize:8"}, "has one stage"),
        ({"pipe": 2}, {"activation_gradients": "top_k:0.1+error_feedback"}, "activation_gradients.*keeps a state"),
        ({"data": 2}, {"uplink": "top_k:0.1", "all_reduce": collectives.compressed.ring("quantize:8")}, "both"),
    ],
)
def test_a_link_that_cannot_act_is_refused(sizes, options, words):
    with pytest.raises(ValueError, match=words):
        parallel.explain(own_models.method_of(meshes.MODELS["linen"](), BATCH, sizes, **options))


@pytest.mark.parametrize("library", ["linen", pytest.param("layered", marks=slow)])
@pytest.mark.parametrize("link", ["uplink", "activations", "activation_gradients"])
def test_a_derivative_through_packed_messages_is_refused_or_passes_straight_through(library, link):
    model = meshes.layered() if library == "layered" else meshes.MODELS[library]()

    def after_a_step(scale, **options):
        method = meshes.method_of(Draw(library, {"data": 2, "pipe": 2}), model, **options)
        state, _ = method.round(method.init(optax.tree.scale(scale, model.init(KEY))), BATCH, KEY)
        return optax.tree.norm(method.params(state))

    def derivative(**options):
        return jax.jit(lambda: jax.jvp(lambda scale: after_a_step(scale, **options), [1.0], [1.0])[1])()

    if (library, link) == ("layered", "uplink"):
        assert derivative(uplink="quantize:8") == pytest.approx(derivative(), rel=1e-2)
    else:
        with pytest.raises(ValueError, match="has no derivative"):
            derivative(**{link: "quantize:8"})


def test_a_mask_between_the_stages_of_a_layered_model_travels_exactly():
    functions = parallel.Functions(
        lambda w, batch: (batch["x"] @ w, jnp.where(batch["x"] > -1, batch["x"], -jnp.inf)),
        lambda w, h: (jnp.tanh(h[0] @ w) * jnp.exp(h[1]), h[1]),
        lambda w, h, batch: jnp.sum(h[0] @ w, axis=-1) ** 2,
    )
    parts = parallel.Parts(jnp.eye(8), jnp.eye(8)[None, None], jnp.eye(8))

    def loss(**links):
        table, weights = parallel.schedules.gpipe(2, 1), parallel.pipeline.accumulated()
        program = parallel.pipeline.run(functions, table, weights, axis_name="pipe", recompute=False, **links)
        on_stages = jax.vmap(lambda: program(parts, {"x": BATCH["x"][None]}, 1.0)[0], axis_name="pipe", axis_size=2)
        return float(jax.jit(on_stages)().sum())

    exact, compressed = loss(), loss(activations="quantize:8", activation_gradients="quantize:8")
    assert compressed != exact and compressed == pytest.approx(exact, rel=0.02)
