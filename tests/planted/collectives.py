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
        "jfed/collectives/invariant.py",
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
]
