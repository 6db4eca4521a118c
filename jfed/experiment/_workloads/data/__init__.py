"""Reads the data of a comparison: data sets by name, files and arrays."""
