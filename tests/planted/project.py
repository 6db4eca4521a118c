"""Faults in the scripts of the manual, of experiments and of tests."""

from planted import Fault

FAULTS = [
    Fault(
        "dependencies: scipy is not required",
        "pyproject.toml",
        '  "scipy>=1.14",\n',
        "",
        "tests/test_dependencies.py -k every_import",
    ),
    Fault(
        "dependencies: an error names an extra without the missing package",
        "jfed/data/image_sets.py",
        '_machine.optional("h5py", "h5")',
        '_machine.optional("h5py", "tables")',
        "tests/test_dependencies.py -k every_import",
    ),
    Fault(
        "a script names an argument that does not exist",
        "experiments/choco.py",
        "gossip.choco_step_size(ring, quality=QUALITY)",
        "gossip.choco_step_size(ring, qualities=QUALITY)",
        "tests/test_calls.py",
    ),
    Fault(
        "a function whose text released folders know is edited",
        "experiments/decentralised_noniid.py",
        "client_map=clients.vectorised())",
        "client_map=experiment.client_map())",
        "tests/clients/test_accelerators.py -k keep_the_text",
    ),
    Fault(
        "help: a released address is lost",
        "docs/clusters.md",
        '<a id="resuming"></a>',
        "",
        "tests/test_manual_links.py -k addresses",
    ),
    Fault(
        "help: a link names no heading",
        "docs/runs.md",
        "## Final models",
        "## The last models",
        "tests/test_manual_links.py -k every_link",
    ),
    Fault(
        "manual: an example lacks its imports",
        "docs/examples.py",
        "return read - defined",
        "return defined - read",
        "tests/test_docstrings.py",
    ),
    Fault(
        "manual: an example lacks the alias of a module",
        "docs/examples.py",
        "if last != name:",
        "if False:",
        "tests/test_docstrings.py",
    ),
    Fault(
        "manual: the reference lists aliases",
        "docs/api.py",
        "return not is_alias and not any(",
        "return not any(",
        "tests/test_readme.py -k list_of_public_names",
    ),
    Fault(
        "manual: the reference drops a name",
        "docs/api.md",
        "| `top_k` |",
        "| top_k |",
        "tests/test_readme.py -k has_an_entry",
    ),
    Fault(
        "shares: shares overlap",
        "tests/shares.py",
        "== self.number - 1",
        "<= self.number - 1",
        "tests/test_shares.py -k exactly_one",
    ),
    Fault(
        "shares: a group of tests is torn apart",
        "tests/conftest.py",
        "    if group_of(item):",
        "    if False:",
        "tests/test_shares.py -k stay_together",
    ),
    Fault(
        "shares: a file's slow cases all lie in one share",
        "tests/conftest.py",
        '    if "slow" not in item.keywords:',
        "    if True:",
        "tests/test_shares.py -k stay_together",
    ),
]
