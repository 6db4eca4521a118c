"""Faults in `jfed._storage._offload`."""

from planted import Fault

FAULTS = [
    Fault(
        "offload: a client outside the window goes unnoticed",
        "jfed/_storage/_offload/window.py",
        "    if has_missed:",
        "    if False:",
        "tests/run/test_client_state.py -k needs_other_clients",
    ),
    Fault(
        "offload: rows are stored under their slots, not their ids",
        "jfed/_storage/_offload/window.py",
        "slot, ids.astype(window.dtype))",
        "slot, slot.astype(window.dtype))",
        "tests/run/test_client_state.py -k added_to_twice",
    ),
    Fault(
        "checkpoint: a client gets the row of the one before",
        "jfed/_storage/_offload/saving.py",
        'enumerate(entry["together"], 1)',
        'enumerate(entry["together"])',
        "tests/run/test_client_state.py -k restored_to_any_place[host]",
    ),
    Fault(
        "cluster: rows in a bucket are read from the first file",
        "jfed/_storage/_offload/saving.py",
        "File(folder / name, place * size)",
        'File(folder / "rows", place * size)',
        "tests/cluster/test_buckets.py -k client_states",
    ),
    Fault(
        "cluster: the files of another machine are removed",
        "jfed/_storage/_offload/files.py",
        "mark.name == _mark()",
        "True",
        "tests/run/test_split_client_state.py -k another_machine",
    ),
    Fault(
        "cluster: copies of a state share their table of rows",
        "jfed/_storage/_offload/store.py",
        "replace(self, _rows=dict(self.rows))",
        "replace(self)",
        "tests/run/test_split_client_state.py -k branch",
    ),
]
