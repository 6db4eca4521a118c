"""Pretrained transformers in plain JAX.

forward       the arithmetic of all architectures, with `_attention`, `_images`, `_sentences` and `_quantised`
kinds         how the tensors of each architecture's files translate to it; `_settings` translates config.json
loading       `pretrained`: files to a model, whose tensors `_weights` reads
untrained     `from_config`: a config.json to a model with new weights
peft          `load_adapter`: PEFT's files to a model with LoRA
saving        a trained model to files that transformers and PEFT read, which `_tensor_files` and `_side_files` write
generation    continues tokens
inference     classifies, embeds and completes strings
"""
