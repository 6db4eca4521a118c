"""Faults by which test examples act on training, predictions are pooled wrongly, or a file is misread."""

from planted import Fault

_WORKLOADS, _TABLES = "jfed/experiment/_workloads", "jfed/data/_tables"
_LAWS = "tests/experiment/test_split_first.py"

FAULTS = [
    Fault(
        "split first: a share of test rows enters the moments",
        f"{_WORKLOADS}/examples.py",
        "if isinstance(clients.test, float) and _is_scaled_by_data(request, blueprint):",
        "if False:",
        f"{_LAWS} -k bits_of_training[0]",
    ),
    Fault(
        "split first: later seeds are tested on rows of the fit",
        f"{_WORKLOADS}/fitting.py",
        "same_test=True, are_fitted=True",
        "are_fitted=True",
        f"{_LAWS} -k its_fit_has_left_out",
    ),
    Fault(
        "split first: gaps keep the mean of the whole table",
        f"{_WORKLOADS}/data/refitting.py",
        "x[x[..., flag] == 1, feature] = mean",
        "pass",
        f"{_LAWS} -k bits_of_training[1]",
    ),
    Fault(
        "split first: test nodes enter the moments of a graph",
        f"{_WORKLOADS}/graph_features.py",
        "_applied(preparation, x[nodes])",
        "_applied(preparation, x)",
        f"{_LAWS} -k bits_of_training[3]",
    ),
    Fault(
        "split first: a store keeps the labels",
        "jfed/graphs/_store.py",
        "y=unlabelled, ",
        "",
        f"{_LAWS} -k has_no_labels",
    ),
    Fault(
        "split first: seeds that start from one model draw other test rows",
        "jfed/experiment/plan/_start.py",
        "(not is_by_seed and _has_same_data(workload, origin))",
        "False",
        f"{_LAWS} -k split_of_arrays",
    ),
    Fault(
        "online: recent predictions begin with the first",
        f"{_WORKLOADS}/online.py",
        "jnp.where(is_first, self.size, self.recent)",
        "self.recent",
        f"{_LAWS} -k all_predictions",
    ),
    Fault(
        "tables: 1,200 is a fraction in a file with commas",
        f"{_TABLES}/_cells.py",
        'if doubtful[","] and separator != "," else',
        'if doubtful[","] else',
        "tests/data/test_table.py -k thousands_may_be",
    ),
]
