"""The files of `jfed.checkpoint`: `steps` makes them appear whole, and `by_orbax` and `shards` hold the arrays."""
