"""Methods that fine-tune a pretrained model: some of its layers, LoRA, or steps without gradients."""
