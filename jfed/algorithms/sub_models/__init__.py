"""Methods whose clients train a part of the model: fewer units, or its first layers."""
