"""The files of `jfed.checkpoint`: `steps` makes them appear whole, and `by_orbax` and `shards` hold the arrays.

Orbax writes the arrays of one process on a disk. It saves only with all processes together, so checkpoints of several
processes, and those in buckets, have format 3: each process writes its shards as plain bytes, and the manifest lists
them.
"""
