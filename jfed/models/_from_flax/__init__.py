"""Calls, initialises and inspects flax modules, for `from_nnx` and `from_linen`."""
