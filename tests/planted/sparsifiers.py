"""Faults in `top_k`, `threshold` and `random_k`."""

from planted import Fault

FAULTS = [
    Fault(
        "sparsifiers: the index of an empty slot lacks a bit",
        "jfed/compress/_slots.py",
        "return d.bit_length()",
        "return (d - 1).bit_length()",
        "tests/compress/test_sparse.py -k empty_slot",
    ),
    Fault(
        "sparsifiers: a threshold drops negative numbers",
        "jfed/compress/sparse.py",
        "~(jnp.abs(row) <= least)",
        "~(row <= least)",
        "tests/compress/test_sparse.py -k leaves_room",
    ),
    Fault(
        "sparsifiers: random_k scales by d / (k + 1)",
        "jfed/compress/sparse.py",
        "(d / kept if scale",
        "(d / (kept + 1) if scale",
        "tests/compress/test_sparse.py -k multiplies",
    ),
    Fault(
        "sparsifiers: random_k sends the same coordinates in every round",
        "jfed/compress/sparse.py",
        "source.shared ^ salt",
        "source.shared & 0 ^ salt",
        "tests/compress/test_sparse.py -k others_in_the_next",
    ),
    Fault(
        "sparsifiers: the padding of blocks is cut off at the front",
        "jfed/compress/sparse.py",
        "blocks.reshape(-1)[:d]",
        "blocks.reshape(-1)[-d:]",
        "tests/compress/test_sparse.py -k each_block",
    ),
]
