"""README's command tests every law and every package, and its table names only tests that exist."""

import re
from pathlib import Path

import essentials

ROOT = Path(__file__).parents[1]


def test_every_law_of_the_architecture_has_an_entry():
    laws = (ROOT / "docs/architecture.md").read_text(encoding="utf-8").partition("## Laws")[2].partition("\n## ")[0]
    assert set(re.findall("`tests/([^`]+)`", laws)) == set(essentials.LAWS)


def test_every_public_package_has_an_entry():
    packages = {path.parent.name for path in ROOT.glob("jfed/[a-z]*/__init__.py")} - {"experiments"}
    assert packages and packages <= set(essentials.PACKAGES)


def test_each_file_has_one_entry_and_each_word_selects_a_test():
    assert len(essentials.WORDS) == len(essentials.ENTRIES)
    for file, words in essentials.WORDS.items():
        text = (ROOT / "tests" / file).read_text(encoding="utf-8")
        names = " ".join(re.findall(r"def (test_\w+)", text))
        for word in words:
            name, _, case = word.partition("[")
            assert name in names and case in text, f"{file}: {word}"
