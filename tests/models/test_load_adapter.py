"""Adapters are read again; test_beside_transformers.py reads those that PEFT itself writes."""

import os

import jax
import numpy as np
import problem
import pytest
from helpers import tiny_models
from safetensors.numpy import save_file

from jfed import data, models

QUERY, VALUE = "model.layers.0.self_attn.q_proj", "model.layers.1.self_attn.v_proj"


def written(folder, shapes, **settings):
    """An adapter for the tiny Llama with pairs of (inputs, rank, outputs); returns their products."""
    rng, tensors, products = np.random.default_rng(0), {}, []
    for module, (inputs, rank, outputs) in shapes.items():
        a, b = rng.random((rank, inputs), np.float32), rng.random((outputs, rank), np.float32)
        tensors |= {f"base_model.model.{module}.lora_A.weight": a, f"base_model.model.{module}.lora_B.weight": b}
        products.append((b @ a).T)
    save_file(tensors, folder / "adapter_model.safetensors")
    usual = {"peft_type": "LORA", "base_model_name_or_path": str(tiny_models.FOLDER / "llama"), "lora_alpha": 6}
    tiny_models.update(folder / "adapter_config.json", **usual | settings)
    return products


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("phi3", {}),
        ("bert", {"classes": ("yes", "no")}),
        pytest.param("gpt2", {"classes": 1}, marks=pytest.mark.slow),
        pytest.param("roberta", {"classes": 5, "head": "token classes"}, marks=pytest.mark.slow),
        pytest.param("vit", {"classes": 4, "side": 8}, marks=pytest.mark.slow),
    ],
)
def test_an_adapter_returns_as_it_was_saved(name, options, tmp_path):
    part = models.lora(*tiny_models.load(name, **options), rank=2, alpha=6)
    params = tiny_models.trained(part)
    again, found = models.load_adapter(models.save_adapter(tmp_path, part, params))
    problem.close(found, params, 0)
    problem.close(again.init(jax.random.key(5)), params, 0)
    problem.close(again.merged(found), part.merged(params))
    assert (again.classes, again.model.architecture) == (part.model.classes, part.model.architecture)


def test_each_pair_has_its_own_rank_and_scale(tmp_path):
    shapes = {f"_orig_mod.{QUERY}": (16, 4, 32), VALUE: (16, 1, 16), "lm_head": (16, 4, 64)}
    query, value, head = written(tmp_path, shapes, use_rslora=True, alpha_pattern={"v_proj": 5})
    part, params = models.load_adapter(tmp_path)
    change = jax.tree.map(np.subtract, part.merged(params), tiny_models.load("llama")[1])
    problem.close(change["block_0"]["query"]["kernel"], 6 / 2 * query)
    problem.close(change["block_1"]["value"]["kernel"], 5 * value)
    problem.close(change["head"]["out"]["embedding"], 6 / 2 * head.T)


@pytest.mark.parametrize(
    ("shapes", "settings", "words"),
    [
        ({}, {"r": 2, "rank_pattern": {"q_proj": 4}}, "has the rank 2, and adapter_config.json says 4"),
        ({}, {"use_dora": True}, "does not support the adapter setting use_dora"),
        ({}, {"init_lora_weights": "pissa"}, "does not support the adapter setting init_lora_weights='pissa'"),
        ({}, {"peft_type": "IA3"}, "its peft_type is 'IA3'"),
        ({}, {"base_model_name_or_path": "/no/such/model"}, "give its name or folder as base="),
        ({}, {"task_type": "SEQ_CLS"}, "saved without its head"),
        ({"lm_head": (16, 2, 64)}, {}, "has no LoRA matrices"),
        ({QUERY: (0, 2, 32)}, {}, "its tensors are empty"),
        ({QUERY: (8, 2, 32)}, {}, "give the right model as base="),
        ({QUERY.replace("0", "2"): (16, 2, 32)}, {}, "changes 'model.layers.2.*base model does not have"),
    ],
)
def test_an_adapter_that_would_be_computed_wrongly_is_refused(shapes, settings, words, tmp_path):
    written(tmp_path, shapes or {QUERY: (16, 2, 32)}, **settings)
    with pytest.raises(ValueError, match=words):
        models.load_adapter(tmp_path)


def test_pretrained_names_the_function_for_adapters(tmp_path):
    written(tmp_path, {QUERY: (16, 2, 32)})
    with pytest.raises(ValueError, match="Load it with models.load_adapter"):
        models.pretrained(tmp_path)
    both = tiny_models.copied(tmp_path, "llama")
    written(both, {QUERY: (16, 2, 32)}, base_model_name_or_path="/moved")
    with pytest.raises(ValueError, match="both a model and a PEFT adapter.*ignore_adapter=True"):
        models.pretrained(both)
    assert "block_0" in models.pretrained(both, ignore_adapter=True)[1]
    assert list(models.load_adapter(both, base=both)[1]) == ["block_0"]


def test_the_small_files_of_an_adapter_come_before_those_of_its_model(tmp_path):
    written(tmp_path, {QUERY: (16, 2, 32)})
    (tmp_path / "chat_template.jinja").write_text("{% for one in messages %}{{ one.content }}!{% endfor %}")
    (tmp_path / "modules.json").write_text('[{}, {"type": "Pooling", "path": "1_Pooling"}]')
    tiny_models.update(tmp_path / "1_Pooling" / "config.json", pooling_mode_max_tokens=True)
    tiny_models.update(tmp_path / "generation_config.json", eos_token_id=9)
    tiny_models.update(tmp_path / "config.json", of_a="run")
    loaded = models.load_adapter(tmp_path)
    merged, again = models.save_pretrained(tmp_path / "m", *loaded), models.save_adapter(tmp_path / "a", *loaded)
    for tokenizer in map(data.tokenizer, (tmp_path, merged, again)):
        assert 9 in tokenizer.ends and tokenizer.template([{"content": "a"}], False) == "a!"
    for model in (loaded[0].model, models.pretrained(merged)[0], models.load_adapter(again)[0].model):
        assert model.architecture.sentence == ("max",)


@pytest.mark.parametrize("name", ["phi3", *tiny_models.slow("gpt2")])
def test_an_untrained_adapter_of_a_joint_matrix_keeps_its_rank(name, tmp_path):
    part = models.lora(*tiny_models.load(name), rank=2, alpha=6)
    params = part.init(jax.random.key(0))
    problem.close(models.load_adapter(models.save_adapter(tmp_path, part, params))[1], params, 0)


def test_a_newer_bin_file_is_not_passed_over_in_silence(tmp_path):
    written(tmp_path, {QUERY: (16, 2, 32)})
    os.utime(tmp_path / "adapter_model.safetensors", (0, 0))
    (tmp_path / "adapter_model.bin").touch()
    with pytest.raises(ValueError, match="older than the .bin file"):
        models.load_adapter(tmp_path)
