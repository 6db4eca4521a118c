"""`from_config` makes the parameters that transformers makes, and its files hold any tensor."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers import tiny_models
from safetensors import safe_open

from jfed import models, tree
from jfed.models.published import _tensor_files

KEY = jax.random.key(0)
CAUSAL = ["gpt2", "llama", "mistral", "qwen2", "qwen3", "gemma2", "gemma3", "phi3"]


@pytest.mark.parametrize("name", CAUSAL)
def test_a_config_gives_the_parameters_of_the_files_that_transformers_has_written(name):
    found = jax.eval_shape(models.from_config(tiny_models.FOLDER / name / "config.json").init, KEY)
    assert jax.tree.map(jnp.shape, found) == jax.tree.map(jnp.shape, tiny_models.load(name)[1])


@pytest.mark.parametrize(
    ("config", "parameters"),
    [
        ({"model_type": "gpt2", "n_layer": 12, "n_embd": 768, "n_head": 12}, 124_439_808),
        (
            {"model_type": "llama", "num_hidden_layers": 32, "hidden_size": 4096, "intermediate_size": 14336}
            | {"num_attention_heads": 32, "num_key_value_heads": 8, "vocab_size": 128256},
            8_030_261_248,
        ),
    ],
)
def test_gpt_2_and_llama_3_have_their_published_sizes(config, parameters):
    assert sum(x.size for x in jax.tree.leaves(jax.eval_shape(models.from_config(config).init, KEY))) == parameters


def test_gpt_2_draws_the_ends_of_its_branches_smaller():
    config = {"model_type": "gpt2", "n_layer": 2, "n_embd": 64, "n_head": 2, "vocab_size": 99, "n_positions": 64}
    params = tree.by_path(models.from_config(config).init(KEY))
    for path, x in params.items():
        wanted = {"bias": 0, "scale": 1}.get(path.rpartition("/")[2], 0.01 if "_out/" in path else 0.02)
        assert np.sqrt(np.mean(x**2)) == pytest.approx(wanted, rel=0.05), path
    assert not np.array_equal(params["block_0/query/kernel"], params["block_0/key/kernel"])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", CAUSAL)
@pytest.mark.parametrize("settings", [{}, {"attention_bias": True, "mlp_bias": True, "tie_word_embeddings": False}])
def test_transformers_draws_the_same_distributions_and_reads_the_saved_model(name, settings, tmp_path):
    transformers, torch = pytest.importorskip("transformers"), pytest.importorskip("torch")
    config = json.loads((tiny_models.FOLDER / name / "config.json").read_text()) | settings
    model = models.from_config(config | {"initializer_range": 0.3})
    params, x = model.init(KEY), np.arange(12).reshape(2, 6) + 3
    models.save_pretrained(tmp_path, model, params)
    ours, found = transformers.AutoModelForCausalLM.from_pretrained(tmp_path, output_loading_info=True)
    assert not any(found.values())
    tiny_models.assert_same_logits(model.apply(params, x), ours(torch.tensor(x)).logits.detach().numpy(), 1e-3)
    theirs = transformers.AutoModelForCausalLM.from_config(ours.config).state_dict()
    for path, tensor in ours.state_dict().items():
        assert float(tensor.square().mean().sqrt()) == pytest.approx(float(theirs[path].square().mean().sqrt()), 0.3)


@pytest.mark.parametrize(
    ("config", "message"),
    [
        (tiny_models.FOLDER / "bert", "does not predict the next token"),
        (tiny_models.FOLDER, "there is no file .*config.json"),
        ({"model_type": "llama", "num_hidden_layers": 1, "hidden_size": 8, "num_attention_heads": 1}, "vocab_size"),
    ],
)
def test_a_config_without_a_language_model_is_refused(config, message):
    with pytest.raises(ValueError, match=message):
        models.from_config(config)


def test_the_library_reads_a_file_that_was_written_a_tensor_at_a_time_and_each_tensor_is_aligned(tmp_path):
    numbers = np.arange(24).reshape(2, 3, 4)
    tensors = {"odd": numbers[0, :, 0].astype(jnp.bfloat16), 'né "x"': numbers.astype("f4").T, "one": np.float32(3)}
    tensors |= {"flags": numbers[0, :, 1] > 2, "empty": np.zeros((0, 2), "f2"), "ids": numbers, "bytes": np.uint8([7])}
    path = tmp_path / "model.safetensors"
    _tensor_files.write(path, {name: lambda x=x: x for name, x in tensors.items()}, {"format": "pt"})
    with safe_open(path, "numpy") as file:
        assert file.metadata() == {"format": "pt"} and sorted(file.keys()) == sorted(tensors)
        for name, x in tensors.items():
            np.testing.assert_array_equal(file.get_tensor(name), x, strict=True)
    size = int.from_bytes(path.read_bytes()[:8], "little")
    header = json.loads(path.read_bytes()[8 : 8 + size])
    assert all((size + header[name]["data_offsets"][0]) % x.itemsize == 0 for name, x in tensors.items())
