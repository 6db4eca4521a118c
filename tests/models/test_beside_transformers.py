"""Real models beside stored logits of transformers, and written files in transformers and PEFT themselves.

All cases are slow. The first skip without network; the others unless `pip install torch transformers peft` was run.
"""

import jax
import numpy as np
import pytest
from helpers import tiny_models

from jfed import data, models

pytestmark = pytest.mark.slow
REAL = dict(np.load(tiny_models.FOLDER / "real.npz"))


@pytest.mark.parametrize("name", sorted({key.split(" ")[0] for key in REAL}))
def test_a_real_model_has_the_logits_of_transformers(name):
    try:
        model, params = models.pretrained(name)
    except ValueError as error:
        if "huggingface.co" not in str(error):
            raise
        pytest.skip(str(error))
    if model.architecture.side:
        x = np.random.default_rng(0).uniform(size=(1, 224, 224, 3)).astype(np.float32)
    else:
        x = np.array([data.tokenizer(name).encode("To be, or not to be: that is the question.")])
        np.testing.assert_array_equal(x, REAL[f"{name} tokens"])
    found = jax.jit(model.hidden if model.architecture.head == "none" else model.apply)(params, x)
    found, wanted = np.ravel(found)[:: -(-found.size // 1000)], REAL[f"{name} logits"]
    print(name, np.abs(found - wanted).max() / np.abs(wanted).max())
    tiny_models.assert_same_logits(found, wanted)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("name", "classes", "at"),
    [("gpt2", None, None), ("gpt2", 4, "all"), ("llama", None, "all"), ("mistral", 4, None), ("qwen2", None, None)]
    + [(name, 4, "all") for name in ("bert", "distilbert", "roberta", "vit", "dinov2", "xlm_roberta", "gemma3")]
    + [("phi3", None, None), *((name, None, "all") for name in ("phi3", "qwen3", "gemma2", "gemma3"))],
)
def test_written_files_have_the_same_logits_in_peft_and_transformers(name, classes, at, tmp_path):
    peft, torch, transformers = map(pytest.importorskip, ("peft", "torch", "transformers"))
    model, whole = tiny_models.load(name, classes=classes)
    part = models.lora(model, whole, rank=2, alpha=5, at=at)
    params, x = tiny_models.trained(part), tiny_models.expected(name)[1]["x"][:1]
    wanted = np.asarray(jax.jit(part.apply)(params, x))
    if model.architecture.side:
        pixels = (x - model.architecture.mean) / model.architecture.deviation
        task, given = "ImageClassification", {"pixel_values": torch.tensor(pixels).float().permute(0, 3, 1, 2)}
    else:
        task, given = "SequenceClassification" if classes else "CausalLM", {"input_ids": torch.tensor(x).long()}
    load = getattr(transformers, f"AutoModelFor{task}").from_pretrained
    base = load(model.folder, **({"num_labels": classes, "ignore_mismatched_sizes": True} if classes else {}))
    adapted = peft.PeftModel.from_pretrained(base, models.save_adapter(tmp_path / "adapter", part, params))
    for theirs in (adapted, load(models.save_pretrained(tmp_path / "merged", part, params))):
        tiny_models.assert_same_logits(theirs.eval()(**given).logits.detach().numpy(), wanted, 1e-5)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("name", "task", "settings"),
    [
        ("gpt2", "CausalLM", {"bias": "all"}),
        ("phi3", "CausalLM", {"target_modules": "all-linear", "use_rslora": True}),
        ("llama", "CausalLM", {"rank_pattern": {"v_proj": 5}, "alpha_pattern": {"1.self_attn.q_proj": 1}}),
        ("llama", "CausalLM", {"modules_to_save": ["lm_head", "norm"], "layers_to_transform": [1], "grow": 70}),
        ("qwen2", "CausalLM", {"target_modules": ["q_proj", "embed_tokens", "lm_head"]}),
        ("qwen2", "CausalLM", {"target_modules": ["q_proj", "embed_tokens"]}),
        ("qwen2", "CausalLM", {"modules_to_save": ["embed_tokens"]}),
        ("qwen2", "CausalLM", {"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True}),
        ("gemma2", "CausalLM", {"target_modules": ["q_proj", "embed_tokens"], "grow": 70}),
        ("qwen3", "SequenceClassification", {"task_type": "SEQ_CLS"}),
        ("bert", "SequenceClassification", {"task_type": "SEQ_CLS", "target_modules": "all-linear"}),
        ("distilbert", "SequenceClassification", {"task_type": "SEQ_CLS", "target_modules": ["q_lin"]}),
        ("roberta", "SequenceClassification", {"task_type": "SEQ_CLS"}),
        ("bert", "TokenClassification", {"task_type": "TOKEN_CLS"}),
        ("bert", "MaskedLM", {"bias": "all"}),
    ],
)
def test_an_adapter_that_peft_wrote_has_its_logits_also_when_merged(name, task, settings, tmp_path):
    peft, torch, transformers = map(pytest.importorskip, ("peft", "torch", "transformers"))
    load, settings = getattr(transformers, f"AutoModelFor{task}").from_pretrained, dict(settings)
    base = load(tiny_models.FOLDER / name, num_labels=3)
    base.resize_token_embeddings(settings.pop("grow", None))
    theirs = peft.get_peft_model(base, peft.LoraConfig(r=3, lora_alpha=5, **settings)).eval()
    for parameter in theirs.parameters():
        parameter.data += 0.1 * parameter.requires_grad * torch.randn_like(parameter)
    theirs.save_pretrained(tmp_path / "adapter")
    x = tiny_models.expected(name)[1]["x"][:1]
    wanted = theirs(input_ids=torch.tensor(x).long()).logits.detach().numpy()
    part, params = models.load_adapter(tmp_path / "adapter")
    tiny_models.assert_same_logits(jax.jit(part.apply)(params, x), wanted)
    merged = load(models.save_pretrained(tmp_path / "merged", part, params))
    tiny_models.assert_same_logits(merged(input_ids=torch.tensor(x).long()).logits.detach().numpy(), wanted)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("llama", {"is_causal": False}),
        ("gpt2", {"is_causal": False}),
        ("llama", {"rope_scaling": {"type": "linear", "factor": 3.0}}),
        ("llama", {"tie_word_embeddings": True}),
        ("mistral", {"layer_types": ["full_attention", "sliding_attention"]}),
        ("qwen2", {"use_sliding_window": True, "sliding_window": 2, "max_window_layers": 1, "layer_types": None}),
        ("gemma3", {"layer_types": None, "sliding_window_pattern": 2, "rope_parameters": None, "rope_theta": 7.0}),
    ],
)
def test_a_setting_has_the_effect_that_it_has_in_transformers(name, settings, tmp_path):
    torch, transformers = map(pytest.importorskip, ("torch", "transformers"))
    folder, x = tiny_models.copied(tmp_path, name, **settings), tiny_models.expected(name)[0][:1]
    wanted = transformers.AutoModelForCausalLM.from_pretrained(folder)(torch.tensor(x).long()).logits.detach().numpy()
    model, params = models.pretrained(folder)
    tiny_models.assert_same_logits(jax.jit(model.apply)(params, x), wanted, 1e-5)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("name", ["vit", "dinov2"])
def test_transformers_shows_a_saved_model_the_images_that_jfed_did(name, tmp_path):
    _, transformers = map(pytest.importorskip, ("torch", "transformers"))
    model, params = tiny_models.load(name, classes=("cat", "dog"), side=8)
    folder = models.save_pretrained(tmp_path, model, params)
    image = np.random.default_rng(0).integers(0, 256, (16, 24, 3), np.uint8)
    pixels = transformers.AutoImageProcessor.from_pretrained(folder)(image, return_tensors="pt")
    theirs = transformers.AutoModelForImageClassification.from_pretrained(folder)
    tiny_models.assert_same_logits(model.apply(params, image[None]), theirs(**pixels).logits.detach().numpy(), 0.05)
    assert theirs.config.id2label == {0: "cat", 1: "dog"}
