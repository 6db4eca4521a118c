"""Makes the tiny models in this folder, each with what transformers computes for it.

    python tests/models/published/make.py   # needs torch, transformers and timm; the tests need neither

All parameters are random, also the scales of norms: with 1 and 0 a swapped norm would go unseen.
"""

import json
from pathlib import Path

HERE = Path(__file__).parent
USUAL = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 4, "intermediate_size": 24}
TEXT = USUAL | {"vocab_size": 61, "max_position_embeddings": 40}
LLAMA = TEXT | {"num_key_value_heads": 2, "bos_token_id": 1, "eos_token_id": 2, "max_position_embeddings": 128}
GPT2 = {"n_embd": 16, "n_layer": 2, "n_head": 4, "n_inner": 24, "n_positions": 128, "vocab_size": 61}
GPT2 |= {"bos_token_id": 2, "eos_token_id": 2}
DISTILBERT = {"dim": 16, "n_layers": 2, "n_heads": 4, "hidden_dim": 24, "vocab_size": 61, "max_position_embeddings": 40}
IMAGES = USUAL | {"image_size": 12, "patch_size": 4, "num_labels": 3}
LLAMA_3 = {"rope_type": "llama3", "rope_theta": 100.0, "factor": 8.0, "original_max_position_embeddings": 32}
LLAMA_3 |= {"low_freq_factor": 1.0, "high_freq_factor": 4.0}
GEMMA = LLAMA | {"head_dim": 6, "sliding_window": 3, "query_pre_attn_scalar": 3}
GEMMA_3 = {"layer_types": ["sliding_attention", "full_attention"], "rope_theta": 100.0, "rope_local_base_freq": 10.0}
GEMMA_3 |= {"rope_scaling": {"rope_type": "linear", "factor": 2.0}}
PHI_3 = {"hidden_size": 32, "pad_token_id": 0, "sliding_window": 4, "original_max_position_embeddings": 16}
PHI_3["rope_parameters"] = {"rope_type": "longrope", "short_factor": [1.0, 1.5], "long_factor": [3.0, 4.0]}
PHI_3["rope_parameters"] |= {"rope_theta": 10.0, "partial_rotary_factor": 0.5}
MODELS = {
    "gpt2": ("GPT2LMHeadModel", GPT2),
    "gpt2_classes": ("GPT2ForSequenceClassification", GPT2 | {"num_labels": 3, "pad_token_id": 2}),
    "bert": ("BertForPreTraining", TEXT),
    "bert_classes": ("BertForSequenceClassification", TEXT | {"num_labels": 3}),
    "distilbert": ("DistilBertForMaskedLM", DISTILBERT),
    "distilbert_classes": ("DistilBertForSequenceClassification", DISTILBERT | {"num_labels": 3}),
    "roberta": ("RobertaForMaskedLM", TEXT | {"type_vocab_size": 1, "layer_norm_eps": 1e-5}),
    "roberta_classes": ("RobertaForSequenceClassification", TEXT | {"type_vocab_size": 1, "num_labels": 3}),
    "llama": ("LlamaForCausalLM", LLAMA | {"vocab_size": 64, "head_dim": 8, "rope_parameters": LLAMA_3}),
    "mistral": ("MistralForCausalLM", LLAMA | {"head_dim": 6, "sliding_window": 3}),
    "qwen2": ("Qwen2ForCausalLM", LLAMA | {"tie_word_embeddings": True}),
    "qwen3": ("Qwen3ForCausalLM", LLAMA | {"head_dim": 6}),
    "gemma2": ("Gemma2ForCausalLM", GEMMA | {"attn_logit_softcapping": 5.0, "final_logit_softcapping": 3.0}),
    "gemma3": ("Gemma3ForCausalLM", GEMMA | GEMMA_3 | {"tie_word_embeddings": False}),
    "phi3": ("Phi3ForCausalLM", LLAMA | PHI_3),
    "xlm_roberta": ("XLMRobertaForMaskedLM", TEXT | {"type_vocab_size": 1, "tie_word_embeddings": False}),
    "camembert": ("CamembertForTokenClassification", TEXT | {"type_vocab_size": 1, "num_labels": 3}),
    "vit": ("ViTForImageClassification", IMAGES),
    "dinov2": ("Dinov2Model", IMAGES | {"image_size": 20, "mlp_ratio": 2}),
    "dinov2_classes": ("Dinov2ForImageClassification", IMAGES | {"mlp_ratio": 2}),
}
LETTERS = "abcdefghijklmnopqrstuvwxyz0123456789 \n.,:;!?'-"
CHAT = (
    "{% for message in messages %}<s>{{ message.role }}\n{{ message.content }}{{ eos_token }}\n{% endfor %}"
    "{% if add_generation_prompt %}<s>assistant\n{% endif %}"
)
COLOURS = {"image_mean": [0.4, 0.5, 0.6], "image_std": [0.2, 0.3, 0.4], "crop_size": {"height": 12, "width": 12}}


def write_tokenizer(name):
    """One token a letter, after <pad>, <s>, </s> and <unk>."""
    from tokenizers import Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers, processors

    special = ["<pad>", "<s>", "</s>", "<unk>"]
    if name == "roberta":
        special[:2] = special[1::-1]
    made = Tokenizer(models.WordLevel({token: i for i, token in enumerate([*special, *LETTERS])}, "<unk>"))
    made.add_special_tokens(special)
    made.normalizer, made.decoder = normalizers.Lowercase(), decoders.Fuse()
    made.pre_tokenizer = pre_tokenizers.Split(Regex(r"[\s\S]"), "isolated")
    if "bert" in name:
        pair = "<s> $A </s> </s> $B </s>" if name == "roberta" else "<s> $A </s> $B:1 </s>:1"
        made.post_processor = processors.TemplateProcessing(
            "<s> $A </s>", pair, [(x, special.index(x)) for x in special]
        )
    made.save(str(HERE / name / "tokenizer.json"), pretty=False)
    if name in ("llama", "mistral"):
        settings = {"eos_token": "</s>"} | ({"chat_template": CHAT} if name == "llama" else {})
        (HERE / name / "tokenizer_config.json").write_text(json.dumps(settings))


REAL = {
    "distilbert/distilgpt2": "AutoModelForCausalLM",
    "HuggingFaceTB/SmolLM2-135M-Instruct": "AutoModelForCausalLM",
    "distilbert/distilbert-base-uncased": "AutoModelForMaskedLM",
    "google-bert/bert-base-uncased": "AutoModelForMaskedLM",
    "FacebookAI/roberta-base": "AutoModelForMaskedLM",
    "FacebookAI/xlm-roberta-base": "AutoModelForMaskedLM",
    "google/vit-base-patch16-224": "AutoModelForImageClassification",
    "facebook/dinov2-small": "AutoModel",
}


def write_real():
    """Up to a thousand of the logits of each real model, evenly spaced."""
    import numpy as np
    import torch
    import transformers
    from huggingface_hub import hf_hub_download

    kept = {}
    for name, kind in REAL.items():
        model = getattr(transformers, kind).from_pretrained(name, dtype=torch.float32).eval()
        if hasattr(model.config, "image_size"):
            colours = json.loads(Path(hf_hub_download(name, "preprocessor_config.json")).read_text())
            x = (np.random.default_rng(0).uniform(size=(1, 224, 224, 3)) - colours["image_mean"]) / colours["image_std"]
            given = torch.tensor(x).float().permute(0, 3, 1, 2)
        else:
            tokens = transformers.AutoTokenizer.from_pretrained(name)("To be, or not to be: that is the question.")
            given = torch.tensor([tokens["input_ids"]])
            kept[f"{name} tokens"] = given.numpy()
        logits = model(given)[0].detach().numpy()
        kept[f"{name} logits"] = logits.ravel()[:: -(-logits.size // 1000)]
    np.savez_compressed(HERE / "real.npz", **kept)


RESNET = {"embedding_size": 4, "num_labels": 3}
RESNETS = {
    "basic": RESNET | {"layer_type": "basic", "hidden_sizes": [4, 8], "depths": [1, 2]},
    "bottleneck": RESNET | {"layer_type": "bottleneck", "hidden_sizes": [8, 16], "depths": [2, 1]},
}


def write_resnets():
    """Tiny ResNets with their logits in evaluation and in training, and the logits of real ones."""
    import numpy as np
    import timm
    import torch
    import transformers

    def given(x, mean, deviation):
        return torch.tensor((x - mean) / deviation).float().permute(0, 3, 1, 2)

    for name, settings in RESNETS.items():
        torch.manual_seed(0)
        folder = HERE / "resnets" / name
        model = transformers.ResNetForImageClassification(transformers.ResNetConfig(**settings))
        for path, x in model.state_dict().items():
            if x.ndim:
                x.copy_(0.3 * torch.randn_like(x) + (x.ndim == 1 and not path.endswith(("bias", "mean"))))
        model.save_pretrained(folder)
        (folder / "preprocessor_config.json").write_text(json.dumps(COLOURS | {"size": {"shortest_edge": 18}}))
        x = np.random.default_rng(0).uniform(size=(3, 18, 18, 3)).astype(np.float32)
        pixels = given(x, COLOURS["image_mean"], COLOURS["image_std"])
        kept = {"x": x, "logits": model.eval()(pixels).logits.detach().numpy()}
        kept["training_logits"] = model.train()(pixels).logits.detach().numpy()
        norm = model.resnet.encoder.stages[1].layers[0].shortcut.normalization
        kept |= {"next_mean": norm.running_mean.numpy(), "next_var": norm.running_var.numpy()}
        np.savez_compressed(folder / "expected.npz", **kept)

    x = np.random.default_rng(0).uniform(size=(1, 224, 224, 3)).astype(np.float32)
    pixels = given(x, [0.485, 0.456, 0.406], [0.229, 0.224, 0.225])
    kept = {}
    for name in ("timm/resnet18.a1_in1k", "timm/resnet50.a1_in1k"):
        kept[name] = timm.create_model(f"hf-hub:{name}", pretrained=True).eval()(pixels).detach().numpy()
    model = transformers.AutoModelForImageClassification.from_pretrained("microsoft/resnet-50")
    kept["microsoft/resnet-50"] = model.eval()(pixels).logits.detach().numpy()
    np.savez_compressed(HERE / "resnets" / "real.npz", **kept)


def main():
    import numpy as np
    import torch
    import transformers

    for name, (kind, settings) in MODELS.items():
        torch.manual_seed(0)
        rng, maker = np.random.default_rng(0), getattr(transformers, kind)
        model = maker(maker.config_class(**settings)).eval()
        with torch.no_grad():
            for path, x in model.named_parameters():
                x.copy_(0.3 * torch.randn_like(x) + (x.ndim == 1 and not path.endswith("bias")))
        model.save_pretrained(HERE / name, max_shard_size="10KB" if name == "mistral" else "1GB")
        (HERE / name / "generation_config.json").unlink(missing_ok=True)
        if "image_size" in settings:
            (HERE / name / "preprocessor_config.json").write_text(json.dumps(COLOURS))
            kept = {"x": rng.uniform(size=(2, 12, 12, 3)).astype(np.float32)}
            pixels = (kept["x"] - COLOURS["image_mean"]) / COLOURS["image_std"]
            given = {"pixel_values": torch.tensor(pixels, dtype=torch.float32).permute(0, 3, 1, 2)}
        else:
            pad = model.config.pad_token_id if model.config.pad_token_id is not None else 2
            kept = {"x": np.where(np.arange(8) < [[8], [5]], rng.integers(4, 61, (2, 8)), pad).astype(np.int32)}
            given = {"input_ids": torch.tensor(kept["x"]).long(), "attention_mask": torch.tensor(kept["x"] != pad)}
            if name.startswith("bert"):
                kept["types"] = np.tile(np.arange(8) > 2, (2, 1)).astype(np.int32)
                given["token_type_ids"] = torch.tensor(kept["types"]).long()
        kept["logits"] = model(**given)[0].detach().numpy()
        if kind.endswith(("CausalLM", "LMHeadModel")):
            options = {"max_new_tokens": 6, "do_sample": False, "eos_token_id": None, "pad_token_id": 0}
            prompts = given["input_ids"][:1], given["input_ids"][1:, :5]
            kept["continued"] = np.stack([model.generate(x, **options)[0, -6:].numpy() for x in prompts])
        if name == "phi3":
            kept["long_logits"] = model(given["input_ids"][:1].repeat(1, 3))[0].detach().numpy()
            kept["penalised"] = model.generate(prompts[0], repetition_penalty=5.0, **options)[0, -6:].numpy()
        np.savez_compressed(HERE / name / "expected.npz", **kept)
        if name in ("gpt2", "llama", "mistral", "bert", "distilbert", "roberta"):
            write_tokenizer(name)


if __name__ == "__main__":
    main()
    write_real()
    write_resnets()
