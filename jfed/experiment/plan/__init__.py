"""Turns the arguments of `compare` into cells: `_design`, then for each cell `_routing`, `_sources` and `_cells`."""
