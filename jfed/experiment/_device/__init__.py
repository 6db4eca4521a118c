"""`jfed check`: the `programs` that it runs, the `trials` of ways to train a model, and the command in `checking`."""
