"""All files of a pretrained model count, and what jfed saves means the same to other readers."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers import tiny_models
from safetensors.numpy import load_file, save_file

from jfed import data, models


def with_tensors(folder, changes):
    tensors = load_file(folder / "model.safetensors") | changes
    save_file({name: x for name, x in tensors.items() if x is not None}, folder / "model.safetensors")
    return folder


def settings(folder, name="config.json"):
    return json.loads((folder / name).read_text())


def test_a_stored_head_counts_although_the_config_says_tied(tmp_path):
    model, params = models.pretrained(tiny_models.copied(tmp_path, "llama", tie_word_embeddings=True))
    np.testing.assert_array_equal(
        params["head"]["out"]["embedding"], tiny_models.load("llama")[1]["head"]["out"]["embedding"]
    )
    assert not settings(models.save_pretrained(tmp_path / "saved", model, params))["tie_word_embeddings"]


@pytest.mark.parametrize("has_embedding", [True, False])
def test_a_stored_copy_of_a_tied_table_stays_tied(has_embedding, tmp_path):
    table = np.asarray(tiny_models.load("qwen2")[1]["embed"]["tokens"]["embedding"])
    changes = {"lm_head.weight": table, "model.embed_tokens.weight": table if has_embedding else None}
    _, params = models.pretrained(with_tensors(tiny_models.copied(tmp_path, "qwen2"), changes))
    assert "head" not in params
    np.testing.assert_array_equal(params["embed"]["tokens"]["embedding"], table)


def test_one_file_comes_before_an_old_index(tmp_path):
    folder = tiny_models.copied(tmp_path, "qwen2")
    tiny_models.update(folder / "model.safetensors.index.json", weight_map={"lm_head.weight": "model-1.safetensors"})
    assert models.pretrained(folder)[0].architecture == tiny_models.load("qwen2")[0].architecture


@pytest.mark.parametrize(
    ("name", "named", "changes", "head"),
    [
        ("bert_classes", None, {}, "classes"),
        ("llama", ["LlamaModel"], {"lm_head.weight": None}, "none"),
        ("bert", ["BertForQuestionAnswering"], {"qa_outputs.weight": np.ones((2, 16), np.float32)}, "answers"),
    ],
)
def test_a_model_has_the_head_that_its_files_hold(name, named, changes, head, tmp_path):
    folder = with_tensors(tiny_models.copied(tmp_path, name, architectures=named), changes)
    assert models.pretrained(folder)[0].architecture.head == head


def test_a_head_that_is_not_computed_is_named(tmp_path):
    folder = tiny_models.copied(tmp_path, "bert_classes", architectures=["BertForMultipleChoice"])
    with pytest.raises(ValueError, match="head of BertForMultipleChoice.*pass classes="):
        models.pretrained(folder)
    assert models.pretrained(folder, classes=2)[0].architecture.head == "classes"


def test_more_positions_than_the_files_hold_are_refused(tmp_path):
    with pytest.raises(ValueError, match="position_embeddings.weight' has the shape"):
        models.pretrained(tiny_models.copied(tmp_path, "roberta", max_position_embeddings=41))


def test_rope_scaling_wins_over_rope_parameters(tmp_path):
    model, _ = models.pretrained(tiny_models.copied(tmp_path, "qwen2", rope_scaling={"type": "linear", "factor": 2.0}))
    np.testing.assert_allclose(model.architecture.rotary, [0.5, 0.005])


def sentence_encoder(parent, steps, **pooling):
    folder = tiny_models.copied(parent, "bert")
    modules = [{"path": f"{i}_{step}", "type": f"models.{step}"} for i, step in enumerate(["Transformer", *steps])]
    (folder / "modules.json").write_text(json.dumps(modules))
    tiny_models.update(folder / "1_Pooling" / "config.json", **pooling)
    return folder


def test_a_sentence_encoder_pools_as_its_files_say_also_after_saving(tmp_path):
    modes = ["mean", "max", "cls", "lasttoken", "mean_sqrt_len_tokens", "weightedmean"]
    folder = sentence_encoder(tmp_path, ["Pooling", "Normalize"], pooling_mode=modes)
    model, params = models.pretrained(models.save_pretrained(tmp_path / "saved", *models.pretrained(folder)))
    x = np.array([[5, 6, 7, 0, 0]])
    found, states = jax.jit(lambda params: (model.features(params, x), model.hidden(params, x)))(params)
    h = np.asarray(states)[0, :3]
    wanted = np.concatenate([h.mean(0), h.max(0), h[0], h[2], h.sum(0) / 3**0.5, np.average(h, 0, [1, 2, 3])])
    np.testing.assert_allclose(found[0], wanted / np.linalg.norm(wanted), atol=1e-6)
    models.save_pretrained(tmp_path / "saved", *models.pretrained(folder, classes=2))
    assert not (tmp_path / "saved" / "modules.json").exists()


def test_dense_modules_follow_the_pooling_in_their_order_also_after_saving(tmp_path):
    folder, rng = sentence_encoder(tmp_path, ["Pooling", "Dense", "Normalize", "Dense"]), np.random.default_rng(0)
    first, bias, second = (rng.normal(0, 0.3, shape).astype(np.float32) for shape in [(4, 16), 4, (4, 4)])
    tiny_models.update(folder / "2_Dense/config.json")
    tiny_models.update(
        folder / "4_Dense/config.json", activation_function="torch.nn.Identity", bias=False, use_residual=True
    )
    save_file({"linear.weight": first, "linear.bias": bias}, folder / "2_Dense/model.safetensors")
    save_file({"linear.weight": second}, folder / "4_Dense/model.safetensors")
    model, params = models.pretrained(models.save_pretrained(tmp_path / "saved", *models.pretrained(folder)))
    x = np.array([[5, 6, 7]])
    found, states = jax.jit(lambda params: (model.features(params, x), model.hidden(params, x)))(params)
    h = np.tanh(first @ np.asarray(states)[0].mean(0) + bias)
    np.testing.assert_allclose(found[0], (second @ h + h) / np.linalg.norm(h), atol=1e-5)
    tiny_models.update(folder / "2_Dense/config.json", activation_function="torch.nn.Mish")
    with pytest.warns(UserWarning, match="Dense with torch.nn.Mish"):
        models.pretrained(folder)


def test_a_step_of_a_sentence_encoder_that_is_not_computed_gives_no_embedding(tmp_path):
    with pytest.warns(UserWarning, match="the step 'Dense without 2_Dense/config.json'"):
        model, params = models.pretrained(sentence_encoder(tmp_path, ["Pooling", "Dense"]))
    with pytest.raises(ValueError, match="the step 'Dense"):
        jax.eval_shape(model.features, params, np.ones((1, 5), int))


@pytest.mark.parametrize(
    ("given", "white"),
    [
        ({"do_normalize": False}, 1.0),
        ({"do_rescale": False, "image_mean": 127, "image_std": 64}, 2.0),
        ({"rescale_factor": 0.01, "image_mean": 0.55, "image_std": 0.5}, 4.0),
    ],
)
def test_a_white_pixel_gets_the_value_that_the_preprocessor_gives_it(given, white, tmp_path):
    folder = tiny_models.copied(tmp_path, "vit")
    tiny_models.update(folder / "preprocessor_config.json", **given)
    architecture = models.pretrained(folder)[0].architecture
    np.testing.assert_allclose((1 - np.array(architecture.mean)) / architecture.deviation, [white] * 3)


def test_a_model_is_saved_at_the_size_at_which_it_was_trained(tmp_path):
    model, params = tiny_models.load("vit", side=8)
    again, saved = models.pretrained(models.save_pretrained(tmp_path, model, params))
    assert again.architecture == model.architecture
    assert (settings(tmp_path)["image_size"], saved["embed"]["positions"].shape[1]) == (8, 5)


def test_a_new_head_is_saved_with_its_names_and_without_the_settings_of_the_old_one(tmp_path):
    folder = tiny_models.copied(tmp_path, "bert_classes", num_labels=3, problem_type="multi_label_classification")
    saved = models.save_pretrained(tmp_path / "saved", *models.pretrained(folder, classes=["süß", "sauer"]))
    assert (settings(saved)["num_labels"], settings(saved)["problem_type"]) == (2, None)
    assert models.pretrained(saved)[0].classes == ("süß", "sauer")


def test_nothing_of_an_earlier_model_stays_in_the_folder(tmp_path):
    folder = models.save_pretrained(tiny_models.copied(tmp_path, "mistral"), *tiny_models.load("qwen2"))
    assert {path.name for path in folder.iterdir()} == {"config.json", "model.safetensors", "expected.npz"}


def test_whoever_may_read_the_config_may_read_the_weights(tmp_path):
    folder = models.save_pretrained(tmp_path, *tiny_models.load("qwen2"))
    assert (folder / "model.safetensors").stat().st_mode == (folder / "config.json").stat().st_mode


def test_a_merged_model_and_an_adapter_never_share_a_folder_and_neither_is_lost(tmp_path):
    part = models.lora(*tiny_models.load("llama"))
    params = tiny_models.trained(part)
    models.save_adapter(tmp_path, part, params)
    with pytest.warns(UserWarning, match="is now in .*previous_adapter"):
        models.save_pretrained(tmp_path, part, params)
    assert not (tmp_path / "adapter_config.json").exists()
    with pytest.warns(UserWarning, match="is now in .*previous_model"):
        models.save_adapter(tmp_path, part, params)
    assert not (tmp_path / "config.json").exists()
    with pytest.warns(UserWarning, match="loads the earlier model in"):
        assert models.pretrained(tmp_path)[0].architecture == part.model.architecture
    assert models.load_adapter(tmp_path / "previous_adapter")[1].keys() == params.keys()


def test_merging_into_a_model_in_bfloat16_keeps_the_change(tmp_path):
    part = models.lora(*tiny_models.load("llama", dtype=jnp.bfloat16))
    params = jax.tree.map(lambda x: 0.01 * x, tiny_models.trained(part))
    _, saved = models.pretrained(models.save_pretrained(tmp_path, part, params))
    change = saved["block_0"]["query"]["kernel"] - part.frozen["block_0"]["query"]["kernel"]
    tiny_models.assert_same_logits(change, 2 * params["block_0"]["query"]["a"] @ params["block_0"]["query"]["b"], 0.01)


def test_the_end_that_a_causal_sentence_encoder_appends_is_not_its_padding(tmp_path):
    folder = tiny_models.copied(tmp_path, "llama", pad_token_id=2)
    (folder / "tokenizer.json").write_bytes((tiny_models.FOLDER / "bert" / "tokenizer.json").read_bytes())
    (folder / "modules.json").write_text("[]")
    tokenizer = data.tokenizer(folder)
    assert tokenizer.encode("a")[-1] == 2 != tokenizer.pad == models.pretrained(folder)[0].architecture.pad


def test_a_saved_causal_classifier_and_its_tokenizer_pad_alike(tmp_path):
    models.save_pretrained(tmp_path, *tiny_models.load("gpt2", classes=4))
    assert (settings(tmp_path)["pad_token_id"], settings(tmp_path, "tokenizer_config.json")["pad_token"]) == (2, "</s>")


def test_files_that_belong_to_no_model_are_not_deleted(tmp_path):
    for name in ("model-best.safetensors", "vocab.txt"):
        (tmp_path / name).write_text("mine")
    with pytest.warns(UserWarning, match="vocab.txt, is now in"):
        models.save_pretrained(tmp_path, *tiny_models.load("qwen2"))
    models.save_pretrained(tmp_path, *tiny_models.load("qwen2"))
    assert (tmp_path / "model-best.safetensors").exists() and (tmp_path / "previous_files" / "vocab.txt").exists()


def test_an_unused_crop_counts_only_in_a_folder_of_the_released_kit(tmp_path):
    folder = tiny_models.copied(tmp_path, "vit")
    tiny_models.update(folder / "preprocessor_config.json", size=12, crop_size={"height": 8, "width": 8})
    with pytest.warns(UserWarning, match="give side=8"):
        assert models.pretrained(folder)[0].architecture.side == 12
    (folder / "config.json").write_text(json.dumps(settings(folder), indent=2))
    assert models.pretrained(folder)[0].architecture.side == 8


def test_a_llama_for_answers_has_the_prefix_of_transformers(tmp_path):
    models.save_pretrained(tmp_path, *tiny_models.load("llama", classes=2, head="answers"))
    assert "transformer.norm.weight" in load_file(tmp_path / "model.safetensors")
    assert models.pretrained(tmp_path)[0].architecture.head == "answers"


def test_a_saved_model_stops_at_the_ends_that_were_learned(tmp_path):
    folder = tiny_models.copied(tmp_path, "llama")
    tiny_models.update(folder / "generation_config.json", eos_token_id=0)
    saved = models.save_pretrained(tmp_path / "saved", *models.pretrained(folder), end=7)
    assert settings(saved, "generation_config.json")["eos_token_id"] == [0, 2, 7]


@pytest.mark.parametrize("end", ["</s>", [2, 64]])
def test_an_end_that_is_no_token_is_refused_before_anything_is_written(end, tmp_path):
    with pytest.raises(ValueError, match=r"give tokens in \[0, 64\)"):
        models.save_pretrained(tmp_path, *tiny_models.load("llama"), end=end)
    assert not list(tmp_path.iterdir())


def test_a_folder_of_checkpoints_or_named_adapters_names_its_subfolders(tmp_path):
    tiny_models.copied(tmp_path, "llama")
    tiny_models.update(tmp_path / "1_Pooling" / "config.json")
    tiny_models.update(tmp_path / "first" / "adapter_config.json")
    for load, name in [(models.pretrained, "llama"), (models.load_adapter, "first")]:
        with pytest.raises(ValueError, match="subfolder") as caught:
            load(tmp_path)
        assert str(caught.value).endswith(f"such as {tmp_path / name}.")


def test_an_encoder_names_what_takes_texts_without_labels():
    tokenizer = data.tokenizer(tiny_models.FOLDER / "bert")
    with pytest.raises(ValueError, match="without labels.*tokenizer.batch"):
        data.read_texts([{"text": "a"}], tokenizer, length=4)
    assert tokenizer.batch(["a"], 4).shape == (1, 4)


@pytest.mark.parametrize(("name", "size"), [("model.norm.weight", 0), ("model.layers.0.mlp.up_proj.weight", 50)])
def test_the_shard_of_one_process_is_refused_with_its_cause(name, size, tmp_path):
    with pytest.raises(ValueError, match="FSDP; gather"):
        models.pretrained(with_tensors(tiny_models.copied(tmp_path, "llama"), {name: np.ones(size, np.float32)}))


@pytest.mark.parametrize("save", [models.save_pretrained, models.save_adapter])
def test_the_tokenizer_of_training_is_saved_with_its_template(save, tmp_path):
    base, chat = tiny_models.copied(tmp_path, "gpt2"), tiny_models.copied(tmp_path / "chat", "gpt2")
    (base / "chat_template.jinja").write_text("old {{ messages[-1].content }}")
    tiny_models.update(chat / "tokenizer_config.json", chat_template="new {{ messages[-1].content }}")
    model = models.lora(*models.pretrained(base))
    params = jax.tree.map(lambda x: np.ones(x.shape, x.dtype), jax.eval_shape(model.init, jax.random.key(0)))
    for source, text in [(base, "old a"), (chat, "new a")]:
        tokenizer = data.tokenizer(save(tmp_path / "saved", model, params, tokenizer=source))
        assert tokenizer.template([{"role": "user", "content": "a"}], False) == text
    with pytest.raises(ValueError, match="name or folder"):
        save(tmp_path / "saved", model, params, tokenizer=tokenizer)
    with pytest.raises(ValueError, match="another folder"):
        save(base, model, params, tokenizer=chat)


def test_a_head_for_answers_learns_the_positions_of_start_and_end():
    model, params = tiny_models.load("llama", classes=2, head="answers")
    batch = {"x": np.arange(4, 10)[None], "y": np.array([[2, 4]])}
    [scores] = jax.nn.log_softmax(jax.jit(model.apply)(params, batch["x"]), axis=1)
    loss = jax.jit(models.cross_entropy(model))(params, batch)
    np.testing.assert_allclose(loss, -(scores[2, 0] + scores[4, 1]) / 2, rtol=1e-5)
