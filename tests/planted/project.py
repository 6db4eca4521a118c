"""Faults in the scripts of the manual, of experiments and of tests."""

from planted import Fault

FAULTS = [
    Fault(
        "stubs: an option of compare is renamed, and its stub is not written again",
        "jfed/experiment/options.py",
        'Option("train_part", ',
        'Option("training_part", ',
        "tests/test_stubs.py -k up_to_date",
    ),
    Fault(
        "stubs: a lazy name is missing",
        "jfed/data/__init__.pyi",
        "from jfed.data.sets import cifar10 as cifar10\n",
        "",
        "tests/test_stubs.py -k lazy_names",
    ),
    Fault(
        "stubs: a method lacks an option that it takes",
        "jfed/algorithms/__init__.pyi",
        "def fedavg(\n    work: ClientWork, *, uplink: Any = ..., ",
        "def fedavg(\n    work: ClientWork, *, ",
        "tests/test_stubs.py -k leaves_out",
    ),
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
        "return not is_alias and not is_repeated",
        "return not is_repeated",
        "tests/test_readme.py -k list_of_public_names",
    ),
    Fault(
        "manual: the reference drops a name",
        "docs/api.md",
        "| `top_k` |",
        "| top_k |",
        "tests/test_readme.py -k has_an_entry",
    ),
]
