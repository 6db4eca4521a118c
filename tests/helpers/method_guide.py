"""The functions of the page "Write a method", as its code defines them."""

import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "write_a_method.md"


def functions(name):
    """Runs the first block of the page, which has the imports, and the one that defines `name`."""
    first, *others = re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    names = {}
    for block in (first, *(block for block in others if f"def {name}(" in block)):
        exec(block, names)
    return names
