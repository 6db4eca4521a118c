"""Published models compute what transformers does, and go back to its files."""

import functools
import json

import jax
import jax.numpy as jnp
import numpy as np
import problem
import pytest
from helpers import tiny_models
from safetensors.numpy import load_file, save_file

from jfed import models, run, tree
from jfed.models import _vocabulary
from jfed.models.published import forward, generation

KEY = jax.random.key(0)


def logits(model, params, x):
    return jax.jit(model.apply)(params, x)


@pytest.fixture
def copy_of(tmp_path):
    return functools.partial(tiny_models.copied, tmp_path)


@pytest.mark.parametrize("name", tiny_models.NAMES)
def test_logits_are_those_of_transformers(name):
    (model, params), (x, kept) = tiny_models.load(name), tiny_models.expected(name)
    found = np.asarray(jax.jit(model.hidden if name == "dinov2" else model.apply)(params, x))
    real = kept["x"] != model.architecture.pad if found.ndim == 3 and name != "dinov2" else ...
    tiny_models.assert_same_logits(found[real], kept["logits"][real], 1e-5)


def test_every_kind_has_a_tiny_model():
    assert {tiny_models.load(name)[0].config["model_type"] for name in tiny_models.NAMES} == set(
        models.published.kinds.KINDS
    )


def test_bfloat16_halves_the_model_and_stays_near():
    (model, params), (x, kept) = tiny_models.load("llama", dtype=jnp.bfloat16), tiny_models.expected("llama")
    assert {leaf.dtype.name for leaf in jax.tree.leaves(params)} == {"bfloat16"}
    found = logits(model, params, x[:1])
    assert found.dtype == jnp.float32
    tiny_models.assert_same_logits(found, kept["logits"][:1], 0.05)


@pytest.mark.parametrize("name", ["distilbert", "gpt2"])
@pytest.mark.slow
def test_padding_changes_no_class(name):
    (model, params), (x, _) = tiny_models.load(name, classes=4), tiny_models.expected(name)
    tiny_models.assert_same_logits(logits(model, params, x)[1:], np.asarray(logits(model, params, x[1:, :5])))


@pytest.mark.slow
def test_grey_bytes_are_images_too():
    model, params = tiny_models.load("vit")
    grey = np.random.default_rng(0).integers(0, 256, (2, 6, 6, 1), np.uint8)
    tiny_models.assert_same_logits(
        logits(model, params, grey), np.asarray(logits(model, params, np.repeat(grey, 3, 3) / 255))
    )


def test_a_key_draws_the_new_head_alone():
    model, params = tiny_models.load("bert", classes=4)
    other = model.init(jax.random.key(1))
    same = jax.tree.map(np.array_equal, params, other)
    assert [path for path, equal in jax.tree.leaves_with_path(same) if not equal] == [
        tuple(map(jax.tree_util.DictKey, ("head", "out", "kernel")))
    ]


def test_dropout_acts_in_training_alone():
    (model, params), (x, kept) = tiny_models.load("gpt2", dropout=0.5), tiny_models.expected("gpt2")
    tiny_models.assert_same_logits(logits(model, params, x)[0], kept["logits"][0])
    assert np.abs(jax.jit(model.apply)(params, x, KEY)[0] - kept["logits"][0]).max() > 0.1


@pytest.mark.parametrize("frozen", [True, False])
@pytest.mark.slow
def test_a_loss_in_chunks_of_the_vocabulary_is_that_of_all_logits(frozen, monkeypatch):
    monkeypatch.setattr(_vocabulary, "_CHUNK", 25)  # of 61: the last overlaps
    (model, params), (x, _) = tiny_models.load("distilbert"), tiny_models.expected("distilbert")
    if frozen:
        model = models.lora(model, params)
        params = tiny_models.trained(model)
    y = np.array(logits(model, params, x).argmax(-1))
    y[:, ::2], y[1, 5:] = [[0, 60, 40, 36]], -100

    def results(model):
        batch = {"x": x, "y": y}
        gradient = jax.grad(lambda params: models.cross_entropy(model)(params, batch).sum())
        return jax.jit(lambda params: (gradient(params), models.metrics(model)(params, batch)))(params)

    problem.close(results(model), results(models.Model(model.init, model.apply)), 1e-4)


def test_a_token_outside_the_vocabulary_gives_no_loss():
    model, params = tiny_models.load("gpt2")
    x = np.array([[5, 6], [5, 61], [5, 6]])
    found = jax.jit(models.cross_entropy(model))(params, {"x": x, "y": np.array([[6, 61], [6, 7], [6, 7]])})
    assert np.isnan(found).tolist() == [True, True, False]


def test_a_large_frozen_model_is_not_copied_to_compare_metrics():
    from jfed._jax.equality.content import content

    large = jnp.ones(2**19)
    assert content(large) == id(large) != content(large + 0)
    assert content(jnp.ones(8)) == content(jnp.ones(8))


@pytest.mark.parametrize("name", ["gpt2", "llama", "gemma3", *tiny_models.slow("mistral", "qwen3", "gemma2", "phi3")])
def test_generation_continues_prompts_of_two_lengths_as_transformers_does(name):
    (model, params), (x, kept) = tiny_models.load(name), tiny_models.expected(name)
    assert models.generate(model, params, [x[0], x[1, :5]], tokens=6) == kept["continued"].tolist()


def test_long_texts_get_the_other_angles_of_longrope():
    (model, params), (x, kept) = tiny_models.load("phi3"), tiny_models.expected("phi3")
    tiny_models.assert_same_logits(logits(model, params, np.tile(x[:1], 3)), kept["long_logits"], 1e-5)
    with pytest.raises(ValueError, match="LongRoPE.*Use tokens=9"):
        models.generate(model, params, x[:1], tokens=10)


def test_a_repetition_penalty_and_several_ends_act_as_in_transformers():
    (model, params), (x, kept) = tiny_models.load("phi3"), tiny_models.expected("phi3")
    wanted = kept["penalised"].tolist()
    assert models.generate(model, params, x[:1], tokens=6, repetition_penalty=5.0, end=[0, wanted[5]]) == [wanted[:5]]


@pytest.mark.parametrize(("top_k", "top_p", "drawn"), [(None, 0.6, {3, 0}), (None, 0.75, {3, 0, 1}), (2, 0.55, {3})])
def test_nucleus_sampling_keeps_the_fewest_tokens_that_reach_its_probability(top_k, top_p, drawn):
    given = np.log(np.tile([0.3, 0.2, 0.1, 0.4], (200, 1)))
    assert set(jax.jit(generation._Choice(top_k, top_p, 1.0).token)(given, None, KEY, 1.0).tolist()) == drawn


def test_a_loss_in_chunks_has_the_soft_cap_in_its_value_and_gradient(monkeypatch):
    monkeypatch.setattr(_vocabulary, "_CHUNK", 4)
    rng, y = np.random.default_rng(0), np.array([0, 9, 5])
    h, table = rng.normal(size=(3, 4)).astype(np.float32), rng.normal(size=(10, 4)).astype(np.float32)

    def chunked(h):
        return _vocabulary.scores(h, {"embedding": table, "cap": forward.Cap(2.0)}, y)[0].sum()

    def plain(h):
        return -jax.nn.log_softmax(2 * jnp.tanh(h @ table.T / 2))[np.arange(3), y].sum()

    problem.close(*(jax.jit(jax.value_and_grad(loss))(h) for loss in (chunked, plain)), 1e-5)


def test_gradients_keep_the_outputs_of_dense_layers_only_while_these_are_small(monkeypatch):
    def kept_bytes(**options):
        part = models.lora(*tiny_models.load("llama", **options))
        x = np.ones((64, 8), np.int32)
        return tree.nbytes(jax.eval_shape(lambda: jax.vjp(lambda p: part.apply(p, x), part.init(KEY))[1]))

    least = kept_bytes(recompute=True)
    assert least < kept_bytes() < kept_bytes(recompute=False)
    monkeypatch.setattr(forward, "_KEPT_BYTES", 10**5)
    assert kept_bytes() == least


def test_generation_compiles_once_and_stops_at_the_end_of_a_text(caplog):
    (model, params), (x, _) = tiny_models.load("gpt2"), tiny_models.expected("gpt2")
    first = models.generate(model, params, [x[0], x[1, :5]], tokens=6)[0]
    with jax.log_compiles():
        ended = models.generate(model, params, [x[0], [7]], tokens=6, end=first[-1])
        assert generation._continued.__name__ not in caplog.text
        models.generate(model, params, [x[0]], tokens=1)
        assert generation._continued.__name__ in caplog.text
    assert ended[0] == first[: first.index(first[-1])]


@pytest.mark.slow
def test_drawn_tokens_follow_the_softmax_of_the_likeliest():
    model, params = tiny_models.load("gpt2")
    drawn = np.ravel(models.generate(model, params, [[7]] * 1000, tokens=1, key=KEY, temperature=0.5, top_k=3))
    values, best = jax.lax.top_k(logits(model, params, np.array([[7]]))[0, 0], 3)
    assert set(drawn) == set(best.tolist())
    np.testing.assert_allclose([np.mean(drawn == token) for token in best], jax.nn.softmax(values / 0.5), atol=0.04)


@pytest.mark.slow
def test_generation_with_a_soft_prompt_is_that_without_a_cache():
    part = models.soft_prompt(*tiny_models.load("gpt2"), length=3)
    params = tiny_models.trained(part)
    (found,) = models.generate(part, params, [[7, 8]], tokens=4)
    assert logits(part, params, np.array([[7, 8, *found]]))[0, 1:-1].argmax(-1).tolist() == found


@pytest.mark.parametrize("name", tiny_models.NAMES)
def test_a_saved_model_has_the_tensors_that_transformers_wrote(name, tmp_path):
    saved = load_file(models.save_pretrained(tmp_path, *tiny_models.load(name)) / "model.safetensors")
    written = {k: x for file in (tiny_models.FOLDER / name).glob("*.safetensors") for k, x in load_file(file).items()}
    if name == "xlm_roberta":  # an untied head does not use this bias
        written["lm_head.bias"] = written["lm_head.decoder.bias"]
    np.testing.assert_equal(saved, written)


@pytest.mark.parametrize("name", ["gpt2", "roberta", "dinov2"])
@pytest.mark.slow
def test_a_merged_model_with_a_new_head_loads_again(name, tmp_path):
    part = models.lora(*tiny_models.load(name, classes=4), at="all")
    params, (x, _) = tiny_models.trained(part), tiny_models.expected(name)
    again = models.pretrained(models.save_pretrained(tmp_path, part, params))
    tiny_models.assert_same_logits(logits(*again, x), np.asarray(logits(part, params, x)))


@pytest.mark.parametrize("name", ["gpt2", "llama"])
def test_an_adapter_changes_the_stored_matrices_as_peft_would(name, tmp_path):
    part = models.lora(*tiny_models.load(name), rank=2, alpha=6)
    params = tiny_models.trained(part)
    factors = load_file(models.save_adapter(tmp_path / "a", part, params) / "adapter_model.safetensors")
    config = json.loads((tmp_path / "a" / "adapter_config.json").read_text())
    merged = load_file(models.save_pretrained(tmp_path / "m", part, params) / "model.safetensors")
    stored = load_file(tiny_models.FOLDER / name / "model.safetensors")
    assert len(factors) == 2 * len(config["target_modules"]) == {"gpt2": 4, "llama": 8}[name]
    for module in config["target_modules"]:
        a, b = (factors[f"base_model.model.{module}.lora_{letter}.weight"] for letter in "AB")
        change = config["lora_alpha"] / config["r"] * b @ a
        assert len(a) == config["r"]
        stored[f"{module}.weight"] = stored[f"{module}.weight"] + (change.T if config["fan_in_fan_out"] else change)
    problem.close(merged, stored)


def test_what_a_format_cannot_hold_is_refused(tmp_path):
    model, params = tiny_models.load("gpt2")
    for part, save, words in [
        (models.adapters(model, params), models.save_pretrained, "contain block_0/adapter.*cannot store"),
        (models.only(model, params, "bias"), models.save_adapter, "has no LoRA matrices to save"),
        (models.lora(model, params, trains="norm"), models.save_adapter, "differs from the pretrained model"),
    ]:
        with pytest.raises(ValueError, match=words):
            save(tmp_path, part, tiny_models.trained(part))
    with pytest.raises(ValueError, match="loaded from there"):
        models.save_pretrained(model.folder, model, params)


def test_older_names_of_tensors_are_read(copy_of):
    folder = copy_of("bert")
    old = {
        key.replace("Norm.weight", "Norm.gamma").replace("Norm.bias", "Norm.beta"): x
        for key, x in load_file(folder / "model.safetensors").items()
    }
    save_file(old, folder / "model.safetensors")
    problem.close(models.pretrained(folder)[1], tiny_models.load("bert")[1], 0)


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"model_type": "t5"}, "its model_type is 't5', which jfed does not support. .* these types: gpt2"),
        ({"hidden_act": "mish"}, "does not support the activation 'mish'"),
        ({"rope_parameters": {"rope_type": "yarn"}}, "does not support rope_type='yarn'"),
        ({"quantization_config": {"bits": 4}}, "does not support its quantization_config"),
        ({"use_bidirectional_attention": True}, "does not support use_bidirectional_attention"),
        ({"use_sliding_window": True, "layer_types": ["chunked_attention"] * 2}, "layer_types with 'chunked"),
        ({"num_hidden_layers": 10**9}, "only up to 1000"),
        ({"head_dim": 10**12}, "lacks a setting or has a wrong one"),
        ({"num_attention_heads": 0}, "lacks a setting or has a wrong one"),
        ({"hidden_size": 32}, "does not fit the sizes in config.json"),
        ({"num_key_value_heads": 1}, "k_proj.weight' has the shape"),
        ({"vocab_size": 62}, "embed_tokens.weight' has the shape"),
        ({"architectures": ["Qwen2ForSequenceClassification"]}, "lack the head of Qwen2ForSeq.*give classes="),
        ({"num_hidden_layers": 3}, "lack the tensor 'layers.2"),
        ({"num_hidden_layers": 1}, "'layers.1.input_layernorm.weight', which is not part"),
        ({"hidden_size": None}, "lacks a setting or has a wrong one"),
    ],
)
def test_a_model_that_would_be_computed_wrongly_is_refused(settings, words, copy_of):
    with pytest.raises(ValueError, match=words):
        models.pretrained(copy_of("qwen2", **settings))


def test_damaged_and_missing_files_are_named(copy_of):
    folder = copy_of("gpt2")
    (folder / "model.safetensors").write_text("version https://git-lfs.github.com/spec/v1")
    with pytest.raises(ValueError, match="model.safetensors: is cut short.*git lfs pull"):
        models.pretrained(folder)
    (folder / "model.safetensors").unlink()
    with pytest.raises(ValueError, match="there is no model.safetensors"):
        models.pretrained(folder)
    (folder / "model.safetensors").symlink_to("blob")
    with pytest.raises(ValueError, match="is a broken link"):
        models.pretrained(folder)
    with pytest.raises(ValueError, match="neither a folder nor a valid Hugging Face model name"):
        models.pretrained(folder / "absent")


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda model, params: model.apply(params, np.zeros((1, 129), int)), "takes at most 128"),
        (lambda model, params: model.apply(params, np.zeros((1, 4))), "tokens are integers"),
        (lambda model, params: models.generate(model, params, [[5] * 100], tokens=30), "takes at most 128"),
        (lambda model, params: models.generate(model, params, ["to be"]), "tokenizer.encode"),
        (lambda model, params: models.generate(model, params, [[5]], top_k=3), "give key="),
        (lambda model, params: models.generate(*tiny_models.load("bert"), [[5]]), "does not predict the next token"),
        (lambda model, params: tiny_models.load("gpt2", side=8), "reads texts"),
        (lambda model, params: tiny_models.load("vit", side=10), "multiple of the model's patch size"),
    ],
)
def test_mistakes_name_their_cure(call, words):
    with pytest.raises(ValueError, match=words):
        call(*tiny_models.load("gpt2"))


def test_perplexity_is_the_exponential_of_the_loss_over_all_tokens():
    (model, params), (x, kept) = tiny_models.load("gpt2"), tiny_models.expected("gpt2")
    y = np.where(np.arange(8) < [[8], [3]], 9, -100)
    found = run.evaluate(models.metrics(model), params, {"x": x, "y": y}, batch_size=2)["loss"]
    np.testing.assert_allclose(found, -np.asarray(jax.nn.log_softmax(kept["logits"]))[..., 9][y > 0].mean(), rtol=1e-5)


def test_a_head_that_is_asked_for_and_not_made_is_reported():
    with pytest.raises(ValueError, match="makes no new head"):
        models.pretrained(tiny_models.FOLDER / "gpt2", head="classes")


def test_a_temperature_without_a_key_is_reported_also_if_it_is_one():
    with pytest.raises(ValueError, match="greedy and has no temperature"):
        models.generate(*tiny_models.load("gpt2"), [[7]], temperature=1.0)
