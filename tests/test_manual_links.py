"""The manual's links lead to pages and headings, and its index has every page."""

import re

from helpers.manual import DOCS, HOUSE, PAGES

INDEX = (DOCS / "README.md").read_text(encoding="utf-8")


def prose(page):
    return re.sub(r"^```.*?^```", "", page.read_text(encoding="utf-8"), flags=re.DOTALL | re.M)


def anchors(page):
    """Those that GitHub gives to the headings, and those written as HTML."""
    headings = re.findall(r"^#+ (.*)$", prose(page), re.M)
    slugs = {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}
    return slugs | {*re.findall(r'<a id="([^"]+)">', prose(page))}


def links(page):
    """Pairs of a file and an anchor, which may be empty."""
    targets = re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", prose(page))
    return [((page.parent / path).resolve() if path else page, anchor) for path, anchor in targets]


def only_leads_on(page):
    return len(page.read_text(encoding="utf-8").split()) < 100


def test_every_link_leads_to_a_file_and_a_heading():
    broken = [
        (page.name, target.name, anchor)
        for page in PAGES
        for target, anchor in links(page)
        if not target.exists() or (anchor and anchor not in anchors(target))
    ]
    assert len(PAGES) > 50 and not broken


def test_no_link_takes_the_way_over_a_page_that_only_leads_on():
    targets = {(page.name, target) for page in PAGES for target, _ in links(page) if target.suffix == ".md"}
    assert not [(name, target.name) for name, target in targets if only_leads_on(target)]


def test_the_index_or_that_of_the_results_lists_every_page():
    listed = {target for index in (DOCS / "README.md", DOCS / "results" / "README.md") for target, _ in links(index)}
    assert [page.name for page in DOCS.rglob("*.md") if page not in listed and not only_leads_on(page)] == ["README.md"]


def test_the_index_lists_every_notebook():
    names = {path.stem for path in (HOUSE / "notebooks").glob("*.py")} - {"make"}
    assert {*re.findall(r"\]\(\.\./notebooks/(\w+)\.ipynb\)", INDEX)} == names


def test_the_figures_of_the_readme_are_those_of_the_results():
    readme, results = prose(HOUSE / "README.md"), prose(DOCS / "results" / "speed.md")
    figures = re.findall(r"\b\d+\.\d+\b", readme[readme.index("## Figures") : readme.index("## Read on")])
    cells = [float(cell) for cell in re.findall(r"(?<=\| )\d+(?:\.\d+)?(?= \|)", results) if float(cell)]
    ratios = {f"{x:.{digits}f}" for cell in cells for x in (cell, 1 / cell) for digits in (1, 2)}  # in either order
    assert len(figures) > 5 and not {*figures} - ratios
