"""Faults by which a run that has gone wrong ends as if it had not."""

from planted import Fault

_TESTS, _DIVERGENCE = "tests/experiment/test_verdict.py", "jfed/experiment/training/_divergence.py"
_RATES = "jfed/experiment/_workloads/rates.py"

FAULTS = [
    Fault(
        "verdict: a round without the lost client clears it",
        _DIVERGENCE,
        "clients & self._in_a_row.keys()",
        "list(self._in_a_row)",
        f"{_TESTS} -k never_counts",
    ),
    Fault(
        "verdict: a sound round clears nobody",
        _DIVERGENCE,
        "del self._in_a_row[client]",
        "pass",
        f"{_TESTS} -k now_and_then",
    ),
    Fault(
        "verdict: every divergence is a finding",
        "jfed/experiment/training/_verdict.py",
        "not all(lost.values())",
        "True",
        f"{_TESTS} -k trains_all_rows",
    ),
    Fault(
        "verdict: an option that was given counts as a default",
        "jfed/experiment/_wrappers/witness.py",
        'Event("required", part',
        'Event("expected", part',
        "tests/experiment/test_table_laws.py -k a_row_without_the_uplink",
    ),
    Fault("rate: the mildest client decides", _RATES, "curvature = max(", "curvature = min(", f"{_TESTS} -k is_stable"),
    Fault("rate: moments are sums", _RATES, " / math.sqrt(len(rows))", "", f"{_TESTS} -k is_stable"),
    Fault(
        "rate: the examples decide it under privacy",
        "jfed/experiment/_workloads/examples.py",
        " or self.has_public_data or self.origin",
        " or self.origin",
        f"{_TESTS} -k without_privacy",
    ),
    Fault(
        "short batches: a program that was traced for whole batches trains on a short one",
        "jfed/_training/_whole_batches.py",
        "_relied_on.add(len(real))",
        "pass",
        "tests/local/test_short_batches.py -k that_the_batch_size_divides",
    ),
    Fault(
        "masks: they move by one pixel too far",
        "jfed/local/_masks.py",
        ".astype(int) - 1, 0",
        ".astype(int), 0",
        "tests/local/test_augment.py -k masks_move",
    ),
    Fault(
        "from_torch: a copy's functions hold the original's layers",
        "jfed/models/_from_torch/sharing.py",
        "_rebound(vars(layer), memo)",
        "pass",
        "tests/pytorch/test_held_layers.py -k self",
    ),
]
