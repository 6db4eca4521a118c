"""Faults in `jfed.collectives`."""

from planted import Fault

FAULTS = [
    Fault(
        "a device outside the power of two keeps its partial sum",
        "jfed/collectives/butterfly.py",
        "return jnp.where(among(range(m, n), axis_name), came, total)",
        "return jnp.where(among(range(m + 1, n), axis_name), came, total)",
        "tests/collectives/test_common.py",
    ),
    Fault(
        "cluster: a replicated sum has n times its gradient",
        "jfed/_distributed/_varying.py",
        "== 0, whole, 0)",
        "== 0, whole, whole)",
        "tests/collectives/test_common.py -k gradient_of_psum",
    ),
    Fault(
        "own model: PowerSGD's factors are gathered",
        "jfed/collectives/uplinks.py",
        "encode() if compresses_factors else",
        "encode() if True else",
        "tests/collectives/test_uplinks.py -k added_on_the_way",
    ),
    Fault(
        "own model: absent workers count in a linear sum",
        "jfed/collectives/uplinks.py",
        "own = tree if is_here is None else",
        "own = tree if True else",
        "tests/collectives/test_uplinks.py -k those_present",
    ),
    Fault(
        "own parts: an all-reduce of one array gets a tree",
        "jfed/collectives/_own.py",
        "    if takes_tree:",
        "    if True:",
        "tests/collectives/test_own.py -k manual",
    ),
    Fault(
        "own parts: a lossy all-reduce is refused",
        "jfed/collectives/_trial.py",
        "elif not draws and not _error(",
        "elif not _error(",
        "tests/collectives/test_own.py -k lossy",
    ),
    Fault(
        "own parts: each device scales float16 by itself",
        "jfed/collectives/_casts.py",
        "lax.pmax(largest, axis_name)",
        "largest",
        "tests/collectives/test_casts.py -k range",
    ),
    Fault(
        "own parts: a ring of three gathers casts",
        "jfed/collectives/uplinks.py",
        "_SERVERS else 2)",
        "_SERVERS else 3)",
        "tests/collectives/test_casts.py -k halves",
    ),
    Fault(
        "straight through: an absent device's cast counts",
        "jfed/collectives/uplinks.py",
        "lax.psum(x if is_here is None else jnp.where(is_here, x, 0), axis_name)",
        "lax.psum(x, axis_name)",
        "tests/collectives/test_transforms.py -k absent",
    ),
    Fault(
        "straight through: 16 bits lose their derivative on the wire",
        "jfed/compress/_wire.py",
        "for i, x in enumerate(leaves) if small(x)}",
        "for i, x in enumerate(leaves) if False}",
        "tests/collectives/test_transforms.py -k 16_bits",
    ),
]
