"""The five ways to compare programs. They ignore different things on purpose, so none can stand for another.

comparison         holds                    ignores                                       used for
digest.digest      in every process         names, order, calls, rules of derivatives     folders, which store it
content.content    in one process           rules of derivatives                          traces that are shared
content.summary    with one JAX             order, arrays, digits after the fourth        nodes, which exchange it
content.outline    in one process           shapes, parameters, arrays                    two sizes of a batch
description.text   in one installation      rules of derivatives, checkpoints' policies   executables that are kept

What `digest` and `summary` give for a program must not change: released folders and nodes hold their results.
"""
