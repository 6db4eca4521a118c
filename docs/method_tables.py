"""Writes the generated tables of methods.md, checked.md and papers.md: `python docs/method_tables.py`."""

import re
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))  # this checkout, whatever is installed
sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from authors import checks
from authors.settings import rows as settings

from jfed import declare
from jfed.experiment import _listing, registry

PAGE = Path(__file__).with_name("methods.md")
PAPERS = Path(__file__).with_name("papers.md")
CHECKED = Path(__file__).with_name("checked.md")


def link(paper: str) -> str:
    """A declared paper, as a link if it is on arXiv."""
    authors, _, number = paper.partition(", arXiv:")
    return f"[{authors}](https://arxiv.org/abs/{number})" if number else paper


def checks_of(name: str) -> list[tuple[checks.Check, float]]:
    """The checks of a method, compressor or aggregator, each with the largest gap of its runs."""
    return [
        (check, max(checks.gaps_of(family)[checks.key_of(check, run)] for run in check.runs))
        for family, rows in checks.families().items()
        for check in rows.CHECKS
        if check.name == name
    ]


def evidence(name: str) -> str:
    """Against what something is checked, to what gap, and what differs; or why it is not."""
    sentences = []
    for check, gap in checks_of(name):
        source = check.source
        whose = "the authors' " if source.is_authors else ""
        sentences += [
            f"**{gap:.0e}** to {whose}{source.name} {source.version}.".replace("e-0", "e-").replace("0e+00", "0")
        ]
        sentences += [check.differs, check.changed and f"*Changed source:* {check.changed}"]
    reasons = {name: why for rows in checks.families().values() for name, why in rows.UNCHECKED.items()}
    return " ".join(filter(None, sentences)).replace("|", "\\|") or f"Not checked. {reasons[name]}"


def kinds() -> dict[str, list[str]]:
    """The names of all methods, and those of the compressors and aggregators that are checked."""
    methods = {name: declare.of(function) for name, function in registry.functions("method").items()}
    are_peers = {name: declared.clients == "all" for name, declared in methods.items() if declared}
    checked = dict.fromkeys(check.name for rows in checks.families().values() for check in rows.CHECKS)
    return {
        "federated methods": [name for name, is_peer in are_peers.items() if not is_peer],
        "decentralised methods": [name for name, is_peer in are_peers.items() if is_peer],
        "compressors": [name for name in checked if name.startswith("compress.")],
        "aggregators": [name for name in checked if name.startswith("aggregate.")],
    }


def counts() -> str:
    """How many of each kind are checked; of these, those against their authors, and those with a changed source."""
    lines = ["| | checked | against the authors' code | only with a changed source |", "|---|---|---|---|"]
    for kind, names in kinds().items():
        checked = [[check for check, _ in checks_of(name)] for name in names if checks_of(name)]
        of_authors = sum(any(check.source.is_authors for check in own) for own in checked)
        changed = sum(all(check.changed for check in own) for own in checked)
        of_all = f" of {len(names)}" if kind.endswith("methods") else ""
        lines.append(f"| {kind} | {len(checked)}{of_all} | {of_authors} | {changed} |")
    return "\n".join(lines)


def parts() -> str:
    """The compressors and aggregators that are checked."""
    names = kinds()["compressors"] + kinds()["aggregators"]
    return "\n".join(["| function | checked |", "|---|---|", *(f"| `{name}` | {evidence(name)} |" for name in names)])


def of_settings() -> str:
    """The partitions, samplers, augmentations and noise that are checked, each with its sources and cases."""
    cases: dict[str, dict[tuple[str, str], list[str]]] = {}
    for row in settings.RANDOM + settings.FIXED:
        column = "differs" if getattr(row, "differs", "") else "equal"
        source = f"{row.source.name} {row.source.version}"
        cases.setdefault(row.name, {}).setdefault((column, source), []).append(row.case)

    def cell(name: str, column: str) -> str:
        listed = {source: own for (kind, source), own in cases[name].items() if kind == column}
        return ", ".join(f"{source} ({'; '.join(own)})" for source, own in listed.items())

    lines = [f"| `{name}` | {cell(name, 'equal')} | {cell(name, 'differs')} |" for name in cases]
    return "\n".join(["| function | agrees with | differs from |", "|---|---|---|", *lines])


def table(*, decentralised: bool) -> str:
    """The methods with or without a server, by the date of their papers; those without a paper come last."""
    rows = []
    for name, function in registry.functions("method").items():
        declared = declare.of(function)
        if declared is None or (declared.clients == "all") != decentralised:
            continue
        number = declared.paper.partition("arXiv:")[2]
        cells = declared.name, f"`{name}`", link(declared.paper), declared.tested or "global"
        line = f"| {' | '.join(cells)} | {_listing.usual_values(function)} | {evidence(name)} |"
        rows.append((not number, number, name, line))
    head = ["| method | function | paper | tested model | usual values | [checked](checked.md) |", "|---" * 6 + "|"]
    return "\n".join(head + [row for *_, row in sorted(rows)])


def protocols() -> str:
    """Each protocol with its values, its rules, and what its source does otherwise."""
    lines = ["| protocol | values | further rules, and differences from the source |", "|---|---|---|"]
    *entries, (_, common) = _listing.described("protocols").items()
    for name, (first, *rules) in entries:
        source, _, values = first.removesuffix("]").partition(" [")
        lines.append(f"| `{name}` | {values} | {' '.join([source, *rules])} |")
    return "\n".join([*lines, "", f"This holds for all protocols: {' '.join(common)}"])


def with_part(text: str, name: str, part: str) -> str:
    """A page with a current part between the markers of that name."""
    begin, end = f"<!-- {name}, written by docs/method_tables.py -->", f"<!-- end of {name} -->"
    before, _, after = re.split(f"{begin}|{end}", text)
    return f"{before}{begin}\n\n{part}\n\n{end}{after}"


def page() -> str:
    """The page of methods, with current tables."""
    text = with_part(PAGE.read_text(encoding="utf-8"), "federated methods", table(decentralised=False))
    return with_part(text, "decentralised methods", table(decentralised=True))


def papers() -> str:
    """The page on repeating a paper, with the current protocols."""
    return with_part(PAPERS.read_text(encoding="utf-8"), "protocols", protocols())


def checked() -> str:
    """The page on the checks against other people's code."""
    text = with_part(CHECKED.read_text(encoding="utf-8"), "counts", counts())
    text = with_part(text, "settings", of_settings())
    return with_part(text, "compressors and aggregators", parts())


if __name__ == "__main__":
    PAGE.write_text(page(), encoding="utf-8")
    PAPERS.write_text(papers(), encoding="utf-8")
    CHECKED.write_text(checked(), encoding="utf-8")
