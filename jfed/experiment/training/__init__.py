"""Checks, tunes, trains and saves the runs of a comparison or of `record`."""
