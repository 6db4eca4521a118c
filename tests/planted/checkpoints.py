"""Faults in `jfed._storage._checkpoints`."""

from planted import Fault

FAULTS = [
    Fault(
        "a damaged file of a checkpoint is read",
        "jfed/_storage/_checkpoints/steps.py",
        "if _files.sha256(path / name) != digest:",
        "if False:",
        "tests/test_checkpoint.py",
    ),
    Fault(
        "threads save checkpoints through Orbax at the same time",
        "jfed/_storage/_checkpoints/by_orbax.py",
        "with _ONE_OPERATION, _quiet()",
        "with _quiet()",
        "tests/test_checkpoint.py -k does_not_enter_orbax",
    ),
    Fault(
        "a thread restores through Orbax while another saves",
        "jfed/_storage/_checkpoints/by_orbax.py",
        "as arrays, _ONE_OPERATION,",
        "as arrays,",
        "tests/test_checkpoint.py -k does_not_enter_orbax",
    ),
    Fault(
        "cluster: an incomplete step in a bucket counts",
        "jfed/_storage/_checkpoints/steps.py",
        ' or f"{n}.incomplete" in names',
        "",
        "tests/cluster/test_buckets.py -k any_request",
    ),
    Fault(
        "cluster: pieces forget where they start",
        "jfed/_storage/_checkpoints/shards.py",
        "first.shape[axis] * (i == axis)",
        "0",
        "tests/cluster/test_buckets.py -k from_pieces",
    ),
]
