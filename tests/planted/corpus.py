"""Faults in `jfed.data._corpus`."""

from planted import Fault

FAULTS = [
    Fault(
        "corpus: the header of llm.c is read as tokens",
        "jfed/data/_corpus/_token_files.py",
        '"r", _HEADER)',
        '"r")',
        "tests/data/test_corpus.py -k all_formats",
    ),
    Fault(
        "corpus: a changed file keeps its scan",
        "jfed/data/_corpus/_token_files.py",
        ", status.st_mtime_ns, status.st_ctime_ns",
        "",
        "tests/data/test_corpus.py -k remembered",
    ),
    Fault(
        "corpus: uint32 above 65535 passes as uint16",
        "jfed/data/_corpus/_token_files.py",
        "upper <= _LARGEST >> 16",
        "upper == 0",
        "tests/data/test_corpus.py -k another_width",
    ),
    Fault(
        "corpus: a cut may split a token",
        "jfed/data/_corpus/_encoders.py",
        "[: len(before)] == before:",
        ":",
        "tests/data/test_corpus.py -k whole_text",
    ),
    Fault(
        "corpus: each block gets a start token",
        "jfed/data/_corpus/_encoders.py",
        "elif ids[: len(start)]",
        "if ids[: len(start)]",
        "tests/data/test_corpus.py -k whole_text",
    ),
    Fault(
        "corpus: documents are not grouped by client",
        "jfed/data/_corpus/_store.py",
        'np.argsort(owners, kind="stable")',
        "range(len(owners))",
        "tests/data/test_corpus.py -k group_clients",
    ),
    Fault(
        "corpus: two tokenizers share their tokens",
        "jfed/data/_corpus/_store.py",
        "hashlib.sha256(definition).hexdigest(), ",
        "",
        "tests/data/test_corpus.py -k keyed",
    ),
    Fault(
        "corpus: a damaged entry of the cache is used",
        "jfed/data/_corpus/_store.py",
        "scan.digest == index.digest",
        "scan.digest",
        "tests/data/test_corpus.py -k repair",
    ),
]
