"""Faults in `jfed._storage`."""

from planted import Fault

FAULTS = [
    Fault(
        "buckets: a run that is not listed counts as new",
        "jfed/_storage/_buckets.py",
        "        if exists:\n",
        "        if False:\n",
        "tests/cluster/test_buckets.py -k google_refuses",
    ),
    Fault(
        "buckets: a first object need not be listed",
        "jfed/_storage/_buckets.py",
        "_require_listing(self, self.is_file())",
        "self.is_file()",
        "tests/cluster/test_buckets.py -k google_refuses",
    ),
    Fault(
        "buckets: rows replace a file that is not listed",
        "jfed/_storage/_buckets.py",
        "_content_or_nothing(path) + waiting",
        '(path.read_bytes() if path.is_file() else b"") + waiting',
        "tests/cluster/test_buckets.py -k listing_fails",
    ),
    Fault(
        "cluster: a checkpoint overtakes its rows",
        "jfed/_storage/_buckets.py",
        "        _appended.send()\n",
        "",
        "tests/cluster/test_buckets.py -k rows_wait",
    ),
    Fault(
        "cluster: a folder takes in its neighbours",
        "jfed/_storage/_buckets.py",
        '(f"{self.key}/", f"{self.key}0")',
        '(f"{self.key}/", f"{self.key}z")',
        "tests/cluster/test_buckets.py -k listed_as",
    ),
    Fault(
        "cluster: a URL becomes a local folder",
        "jfed/_storage/_files.py",
        "    if _url(path):",
        "    if False:",
        "tests/cluster/test_buckets.py -k needs_a_disk",
    ),
    Fault(
        "house: a later format is read",
        "jfed/_storage/_formats.py",
        "int(number) > newest",
        "int(number) > 99",
        "tests/experiment/test_described.py -k later_format",
    ),
    Fault(
        "cache: a damaged entry is read",
        "jfed/_storage/_cache.py",
        "checksum == _checksum(key, content)",
        "checksum",
        "tests/test_cache.py",
    ),
    Fault(
        "cache: a file that others can write is read",
        "jfed/_storage/_cache.py",
        "not _machine.is_private(path) or ",
        "",
        "tests/test_cache.py -k others",
    ),
    Fault(
        "cache: it grows without a limit",
        "jfed/_storage/_cache.py",
        "if total > most:",
        "if size > most:",
        "tests/test_cache.py -k room",
    ),
    Fault(
        "in python: a round gets the stored arrays themselves",
        "jfed/_storage/_snapshots.py",
        'np.array(self._arrays[number], order="C")',
        "self._arrays[number]",
        "tests/algorithms/test_in_python.py -k in_place",
    ),
    Fault(
        "snapshots: one list in two places becomes two",
        "jfed/_storage/_snapshots.py",
        "if id(value) in self._done:",
        "if False:",
        "tests/test_snapshots.py -k two_places",
    ),
    Fault(
        "snapshots: a later format is read",
        "jfed/_storage/_snapshots.py",
        'header["format"], _formats.SNAPSHOT)',
        "1, _formats.SNAPSHOT)",
        "tests/test_snapshots.py -k later_format",
    ),
    Fault(
        "pytorch: an optimizer of the state is not restored",
        "jfed/_storage/_snapshots.py",
        "    target.load_state_dict(contents)\n",
        "    modes and target.load_state_dict(contents)\n",
        "tests/pytorch/test_state_dicts.py -k resume",
    ),
]
