"""Reads the data of a comparison: data sets by name, files and arrays.

`labels` applies the rules of `jfed.data._classes` to the parts of a comparison. `encoding` holds what inputs and labels
mean; `alignment` applies that to other data, and `further` to the test and validation sets of a cell.
"""
