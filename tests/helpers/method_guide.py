"""The rounds in Python of the pages "Write a method" and "Repeating a paper", as their code defines them."""

import re
from pathlib import Path

PAGES = [Path(__file__).parents[2] / "docs" / name for name in ("write_a_method.md", "papers.md")]


def functions(name):
    """Runs the block that defines `name`, after the first block of its page, which has the imports."""
    page = next(text for text in (page.read_text(encoding="utf-8") for page in PAGES) if f"def {name}(" in text)
    first, *others = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    names = {}
    for block in (first, *(block for block in others if f"def {name}(" in block)):
        exec(block, names)
    return names
