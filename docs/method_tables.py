"""Writes the tables of federated and decentralised methods into methods.md: `python docs/method_tables.py`."""

import re
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))  # this checkout, whatever is installed

from jfed import declare
from jfed.experiment import _listing, registry

PAGE = Path(__file__).with_name("methods.md")


def link(paper: str) -> str:
    """A declared paper, as a link if it is on arXiv."""
    authors, _, number = paper.partition(", arXiv:")
    return f"[{authors}](https://arxiv.org/abs/{number})" if number else paper


def table(*, decentralised: bool) -> str:
    """The methods with or without a server, by the date of their papers; those without a paper come last."""
    rows = []
    for name, function in registry.functions("method").items():
        declared = declare.of(function)
        if declared is None or (declared.clients == "all") != decentralised:
            continue
        number = declared.paper.partition("arXiv:")[2]
        cells = declared.name, f"`{name}`", link(declared.paper), declared.tested or "global"
        rows.append((not number, number, name, f"| {' | '.join(cells)} | {_listing.usual_values(function)} |"))
    head = ["| method | function | paper | tested model | usual values |", "|---|---|---|---|---|"]
    return "\n".join(head + [row for *_, row in sorted(rows)])


def page() -> str:
    """The page, with current tables between its markers."""
    text = PAGE.read_text(encoding="utf-8")
    for kind in ("federated", "decentralised"):
        begin, end = f"<!-- {kind} methods, written by docs/method_tables.py -->", f"<!-- end of {kind} methods -->"
        before, _, after = re.split(f"{begin}|{end}", text)
        text = f"{before}{begin}\n\n{table(decentralised=kind == 'decentralised')}\n\n{end}{after}"
    return text


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
