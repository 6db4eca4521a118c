"""Reads a user's Python, and not its traced program.

_variables      the functions, constants and objects that a function reaches
_python_state   the values of these, as something to compare
_purity/        whether a function changes what it reads, so that its trace would be wrong
"""
