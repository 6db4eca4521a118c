"""An accelerator recomputes activations only where they would not fit."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jfed import mesh, models, parallel, tree
from jfed._base import _tracing
from jfed._host import _hardware
from jfed._programs._inventory import multiplications_within
from jfed.experiment import _strategies
from jfed.models import _vocabulary
from jfed.models.published import forward
from jfed.parallel.mesh._forecast import Forecast

pytestmark = pytest.mark.filterwarnings("ignore::jfed.messages.SlowOrLarge")

KEY, SGD = jax.random.key(0), optax.sgd(0.1)
LLAMA = {"model_type": "llama", "hidden_size": 16, "intermediate_size": 32, "vocab_size": 24}
LLAMA |= {"num_attention_heads": 2, "num_hidden_layers": 6}
TOKENS = dict(zip("xy", np.random.default_rng(0).integers(24, size=(2, 64, 16), dtype=np.int32), strict=True))
ROWS = {"x": np.ones((512, 8), np.float32), "y": np.arange(512, dtype=np.int32) % 2}
MLP = models.mlp(8, *[16] * 8, 2)


@pytest.fixture(autouse=True)
def large_batches(monkeypatch):
    monkeypatch.setattr(forward, "_KEPT_BYTES", 0)


def device_of(memory):
    return _tracing.changed(absent=memory and _hardware.KNOWN["h200"]._replace(memory=memory))


def made(model, batch, sizes=(("data", 1),), **options):
    if not isinstance(model, parallel.Layered):
        options["batch"] = batch
    return parallel.on_mesh(model, SGD, mesh=mesh.make(tuple(dict(sizes).values()), tuple(dict(sizes))), **options)


def multiplications(method, model, batch):
    state = jax.eval_shape(lambda: method.init(model.init(KEY)))
    return sum(map(multiplications_within, jax.make_jaxpr(method.round)(state, batch, KEY).eqns))


def work(model, batch, memory, **options):
    """The multiplications of a step on an accelerator with so many bytes, or with None on the CPU."""
    with device_of(memory):
        return multiplications(made(model, batch, **options), model, batch)


def need(model, batch, **options):
    with device_of(1e12):
        return Forecast(made(model, batch, **options), model, batch).step.at_most


@pytest.mark.parametrize("options", [{}, {"sizes": [("pipe", 2)], "microbatches": 2}], ids=["alone", "pipeline"])
@pytest.mark.parametrize("is_layered", [False, True])
def test_the_default_recomputes_only_below_the_memory_that_keeping_needs(is_layered, options):
    layered = parallel.transformer(24, width=16, layers=6, heads=2, context=16)
    model, batch = (layered, TOKENS) if is_layered else (MLP, ROWS)
    kept, needed = work(model, batch, 1e12, recompute=False, **options), need(model, batch, recompute=False, **options)
    again = work(model, batch, 1e12, recompute=True, **options)
    assert work(model, batch, 2 * needed, **options) == kept < again == work(model, batch, 0.7 * needed, **options)


def test_a_given_value_holds_whatever_the_memory_and_a_cpu_recomputes():
    assert work(MLP, ROWS, 1e3, recompute=False) < work(MLP, ROWS, 1e12, recompute=True) == work(MLP, ROWS, None)


def test_a_transformer_keeps_all_then_recomputes_its_blocks_and_only_then_segments_too():
    default, keeping, recomputing = (models.from_config(LLAMA, recompute=x) for x in (None, False, True))
    kept, once = (work(model, TOKENS, None, recompute=False) for model in (keeping, recomputing))
    twice = work(recomputing, TOKENS, None, recompute=True)
    of_kept, of_once = (need(model, TOKENS, recompute=False) for model in (keeping, recomputing))
    assert kept < once < twice
    memories = 1.2 * of_kept, 0.9 * of_kept, 0.8 * of_once
    assert [work(default, TOKENS, memory) for memory in memories] == [kept, once, twice]
    assert work(recomputing, TOKENS, 1e12) == once == work(default, TOKENS, 0.8 * of_once, recompute=False)


def test_only_the_examples_of_one_device_must_fit():
    default, keeping = models.from_config(LLAMA), models.from_config(LLAMA, recompute=False)
    memory, sizes = 0.4 * need(keeping, TOKENS, recompute=False), [("data", 4)]
    assert work(default, TOKENS, memory, sizes=sizes) == work(keeping, TOKENS, None, sizes=sizes, recompute=False)


def test_a_comparison_recomputes_on_a_full_accelerator_and_not_on_a_cpu():
    def of_strategy(memory):
        with device_of(memory):
            return multiplications(_strategies.mesh(models.cross_entropy(MLP), SGD, MLP, 1, ROWS), MLP, ROWS)

    assert of_strategy(None) == of_strategy(1e12) < of_strategy(1e3)


def test_logits_that_fit_are_computed_once_and_train_alike(monkeypatch):
    monkeypatch.setattr(_vocabulary, "_MANY", 1)
    monkeypatch.setattr(_vocabulary, "_CHUNK", 4)
    monkeypatch.setattr(_vocabulary, "_PARTS", 4)
    model = models.from_config(LLAMA | {"num_hidden_layers": 2}, recompute=False)
    options = {"sizes": [("pipe", 2)], "microbatches": 2, "recompute": False}

    def trained(memory):
        with device_of(memory):
            method = made(model, TOKENS, **options)
            return method.params(jax.jit(method.round)(method.init(model.init(KEY)), TOKENS, KEY)[0])

    assert work(model, TOKENS, 1e12, recompute=False) < work(model, TOKENS, None, recompute=False)
    jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), trained(1e12), trained(None))


def test_outside_a_mesh_a_transformer_keeps_its_outputs_within_a_sixth_of_the_memory_left():
    model = models.from_config(LLAMA)
    params = jax.eval_shape(model.init, KEY)

    def of_gradient(memory):
        with device_of(memory):
            program = jax.make_jaxpr(jax.grad(lambda params: jnp.sum(model.apply(params, TOKENS["x"]))))(params)
        return sum(map(multiplications_within, program.eqns))

    outputs = 4 * 6 * TOKENS["x"].size * (5 * 16 + 2 * 32)
    enough = 4 * tree.nbytes(params) + 6 * outputs
    assert of_gradient(enough + 100) < of_gradient(enough - 100) == of_gradient(None)
