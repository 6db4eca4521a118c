"""Makes prompts, conversations, labels and tokens, for `read_texts` and `tokenizer`."""
