"""Reads traced programs.

One rule holds for a program that a reader cannot follow, as under a new version of JAX: it runs as it is, and
`_jaxpr.warn_unread` says what is lost. `analysis`, `_cores` and the rewrites build on `_jaxpr`.
"""
