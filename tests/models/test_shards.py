"""Pretrained models that load into shards, long texts, and the work of a round."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import mesh_axes, tiny_models
from helpers.cases import cases

from jfed import algorithms, clients, data, experiment, local, mesh, models, run, sampling, tree
from jfed.models.published import _attention, _sharding

FAMILIES = "gpt2 mistral qwen2 qwen3 gemma2 gemma3 phi3 bert distilbert roberta_classes vit dinov2".split()
TOKENS = np.random.default_rng(0).integers(3, 20, (8, 7))


def in_shards(name, **options):
    return models.pretrained(tiny_models.FOLDER / name, mesh=mesh.make((2, 2), ("clients", "model")), **options)


@pytest.mark.parametrize("name", cases("llama", further=FAMILIES))
def test_each_device_holds_half_of_each_matrix_and_the_model_predicts_the_same(name):
    (model, split), (_, whole) = in_shards(name), tiny_models.load(name)
    jax.tree.map(np.testing.assert_array_equal, split, whole)
    for path, x in tree.by_path(split).items():
        if x.ndim == 2 and path.startswith(("block", "embed/tokens")):
            assert 2 * x.addressable_shards[0].data.size == x.size, path
    x = np.random.default_rng(0).random((2, 8, 8, 3), np.float32) if model.architecture.side else TOKENS
    tiny_models.assert_same_logits(jax.jit(model.apply)(split, x), jax.jit(model.apply)(whole, x))


@pytest.mark.slow
@pytest.mark.parametrize("bits", [4, 8])
def test_shards_are_quantised_to_the_bits_of_the_whole_matrix(bits):
    split = in_shards("llama", bits=bits)[1]
    jax.tree.map(np.testing.assert_array_equal, split, tiny_models.load("llama", bits=bits)[1])
    assert not any(x.is_fully_replicated for x in jax.tree.leaves(split["block_0"]["mlp_out"]["kernel"]))


def test_a_matrix_is_split_by_its_other_axis_if_rows_with_one_scale_would_part():
    assert _sharding.spec_of("block_0/mlp_out/kernel", (256, 64), 4, group=64) == jax.P("model")
    assert _sharding.spec_of("block_0/mlp_out/kernel", (192, 64), 4, group=64) == jax.P(None, "model")
    with pytest.warns(UserWarning, match="5 devices divide no axis"):
        assert _sharding.spec_of("block_0/query/kernel", (192, 64), 5) == jax.P()
    with pytest.raises(ValueError, match="an axis named 'model'"):
        models.pretrained(tiny_models.FOLDER / "llama", mesh=mesh.make())


@pytest.mark.slow
def test_lora_on_shards_equals_lora_on_one_device_and_keeps_the_shardings_of_its_state():
    def trained(loaded, client_map):
        model = models.lora(*loaded, rank=2)
        work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=4)
        method, key = algorithms.fedavg(work, client_map=client_map), jax.random.key(0)
        population = mesh.onto(data.population({"x": TOKENS, "y": TOKENS}, [4, 4]), mesh.of(loaded[1]))
        given = method, sampling.full(steps=work.steps), population, method.init(model.init(key)), key
        return list(run.iterate(*given, rounds=2))[-1].state.params

    loaded = in_shards("llama")
    found = trained(loaded, clients.sharded(mesh.of(loaded[1]), clients.waves(1)))
    assert all(x.is_fully_replicated for x in jax.tree.leaves(found))
    mesh_axes.assert_close(found, trained(tiny_models.load("llama"), clients.lanes(1)))


@pytest.mark.parametrize("name", cases("gemma2", further=["llama", "mistral", "bert"]))
def test_attention_in_chunks_has_the_value_and_gradient_of_attention_at_once(name, monkeypatch):
    architecture = tiny_models.load(name)[0].architecture
    shapes = [(2, 7, heads, architecture.head_size) for heads in (architecture.heads, *[architecture.key_heads] * 2)]
    qkv = [np.random.default_rng(i).normal(size=shape).astype(np.float32) for i, shape in enumerate(shapes)]
    given = _attention.Tokens(None, jnp.arange(7)[None] < jnp.array([[7], [4]]), jnp.tile(jnp.arange(7), (2, 1)))

    def result():
        total = jax.value_and_grad(lambda qkv: jnp.sin(_attention.attend(architecture, 0, *qkv, given, None)[0]).sum())
        return jax.jit(total)(qkv)

    at_once = result()
    monkeypatch.setattr("jfed.models._attention.blocks._QUERIES", 3)
    mesh_axes.assert_close(result(), at_once)


def test_the_largest_array_of_attention_and_its_gradient_grows_with_the_length():
    architecture = tiny_models.load("llama")[0].architecture

    def largest(length):
        given = _attention.Tokens(None, None, np.arange(length)[None])
        gradient = jax.grad(lambda x: _attention.attend(architecture, 0, x, x, x, given, None)[0].sum())
        program = jax.make_jaxpr(gradient)(np.ones((1, length, 2, architecture.head_size), np.float32))
        return max(np.prod([int(n) for n in shape.split(",")]) for shape in re.findall(r"\w\[([\d,]+)\]", str(program)))

    assert largest(8192) == 4 * largest(2048)


def test_the_flops_of_a_token_are_those_of_the_products_in_the_traced_gradient():
    from jfed._jax import bodies

    model, params = tiny_models.load("llama", recompute=False)
    program = jax.make_jaxpr(jax.grad(lambda params: model.apply(params, TOKENS).sum()))(params)
    products = [eqn for eqn in bodies.equations(program.jaxpr) if eqn.primitive.name == "dot_general"]
    depths = [np.prod([e.invars[0].aval.shape[i] for i in e.params["dimension_numbers"][0][0]]) for e in products]
    counted = sum(2 * depth * eqn.outvars[0].aval.size for depth, eqn in zip(depths, products, strict=True))
    whole, frozen = (
        experiment.throughput_of(m, examples=8, length=7) for m in (model, models.lora(model, params, rank=1))
    )
    assert whole.tokens * whole.flops_per_token == counted
    assert 2 / 3 < frozen.flops_per_token / whole.flops_per_token < 0.75


def test_mfu_is_that_of_palms_paper():
    """Appendix B: 238.3 thousand tokens a second of 540 billion parameters on 6144 TPU v4 are 45.7 %."""
    rates = experiment.Throughput(238_300, 6 * 540e9, 6144 * 275e12).rates(rounds=3, seconds=3)
    assert rates == {"tokens_per_second": 238_300, "mfu": pytest.approx(0.457, abs=5e-4)}
