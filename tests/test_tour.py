"""The tour's page is current, its code uses public names only, and its outputs show what it claims."""

import ast
import importlib
import re
import runpy
import shutil

import pytest
from helpers import manual
from helpers.manual import DOCS, HOUSE

TOUR = HOUSE / "notebooks" / "tour.py"
CODE = TOUR.read_text(encoding="utf-8")
updated = runpy.run_path(str(DOCS / "notebook_pages.py"))["updated"]


def tables_in(printed):
    """The numbers of all tables, as `{title: {first cell of a row: {column: number}}}`."""
    tables = {}
    for title, head, body in re.findall(r"^(\S.*)\n(  .*)\n ─+\n((?:  .*\n)+)", printed, re.M):
        columns, *rows = (re.split(r" {2,}", line.strip()) for line in (head, *body.splitlines()))
        tables[title] = {row[0]: dict(zip(columns[1:], map(number, row[1:]), strict=True)) for row in rows}
    return tables


def number(cell):
    return float(cell.replace(",", "")) if re.fullmatch(r"-?[\d.,]+(e[-+]\d+)?", cell) else cell


def column(table, name):
    return [row[name] for row in table.values()]


def four_types(table):
    distributed, offloading, federated, collaborative = column(table, "MB to a node")
    assert min(column(table, "accuracy")) > max(0.77, max(column(table, "accuracy")) - 0.08)
    assert distributed > 3 * federated and federated > 3 * offloading > 3 * collaborative
    assert column(table, "sends") == ["gradients", "images", "models", "models"]
    gradients, images, models, to_peer = column(table, "MB from a device")
    assert gradients > 10 * models and models == to_peer > 3 * images


def all_reduces(table):
    assert column(table, "counted") == column(table, "busiest") == [3, 4, 1.5, 15, 16, 1.875]
    assert column(table, "all counted") == column(table, "all nodes")


def asynchronous_updates(table):
    waiting, stale = table["synchronous"], table["asynchronous"]
    assert stale["seconds"] < waiting["seconds"] / 2 and stale["accuracy"] > waiting["accuracy"] - 0.01 > 0.75
    assert waiting["staleness"] == 0 and stale["staleness"] > 6


def splits(table):
    whole, *parts = table.values()
    assert whole["last loss"] < whole["first loss"] - 0.1
    for part in parts:
        assert part["last loss"] == pytest.approx(whole["last loss"], abs=0.02)
        assert part["MB on a device"] < whole["MB on a device"] / 2


def pipelines(table):
    assert column(table, "idle share") == column(table, "formula") == pytest.approx([3 / 4, 3 / 11, 3 / 11], abs=1e-3)
    assert column(table, "share of the batch kept") == [1, 1, 0.5]


def hybrid_parallelism(table):
    small, large = table.values()
    assert small["hybrid"] < small["data-parallel"] / 2 and large["hybrid"] > large["data-parallel"]


def compressed_gradients(table):
    plain, quantised, pruned = table.values()
    for row in (quantised, pruned):
        assert row["kB"] < plain["kB"] / 10 and row["accuracy"] > plain["accuracy"] - 0.03 > 0.75


def compressed_data(table):
    plain, quantised, pruned = table.values()
    assert max(quantised["bytes"], pruned["bytes"]) < plain["bytes"] / 2
    assert quantised["accuracy"] > plain["accuracy"] - 0.04 and quantised["accuracy"] > pruned["accuracy"] > 0.7


def one_round(table):
    assert table["the mean by hand"]["distance"] < table["the initial model"]["distance"] / 100


def heterogeneity(table):
    iid, imbalance, non_iid = column(table, "accuracy")
    assert imbalance > iid - 0.01 and non_iid < iid - 0.03


def stragglers(table):
    dropped, partial, fedprox = column(table, "accuracy")
    assert fedprox > dropped + 0.1 and fedprox == pytest.approx(partial, abs=0.02)


def fairness(table):
    plain, fair = (list(row.values()) for row in table.values())
    assert min(fair) > min(plain) + 0.04 and max(fair) < max(plain)


def personalisation(table):
    plain, meta = table.values()
    assert meta["a step of 0.01"] > plain["a step of 0.01"] + 0.03
    assert plain["a step of 0.05"] > meta["a step of 0.01"] - 0.01 and plain["no step"] > meta["no step"] + 0.1


def phones(table):
    row = table["100,000"]
    assert 10 * row["at 15:00"] < row["at 3:00"] < 30_000 and row["accuracy"] > 0.6
    assert 2 / 3 < row["communication, kJ"] / row["computing, kJ"] < 3 / 2


def hospitals(table):
    *alone, together = column(table, "all")
    assert len(alone) == 4 and together > max(alone) + 0.02
    for name in list(table)[:4]:
        assert table[name][name] == pytest.approx(table["all, by FedAvg"][name], abs=0.05)


def online_learning(table):
    frozen, online = table.values()
    lost = frozen["period 7"] - frozen["period 19"]
    assert lost > 0.3 and online["period 7"] - online["period 19"] < lost / 3


def recovered_images(table):
    guess, plain, encrypted, average = column(table, "error of a pixel")
    assert plain < 0.01 and encrypted > guess and average > 0.8 * guess


def encrypted_average(table):
    assert table["20"]["largest error"] < 1e-6 < table["20"]["largest number"] / 1000


def next_words(table):
    frequent, learnt = column(table, "accuracy")
    assert learnt > 2 * frequent


def incentives(table):
    for cost in ("0.4", "0.9"):
        profits = column(table, f"profit at cost {cost}")
        assert table[cost][f"profit at cost {cost}"] == max(profits) > min(profits)
    assert max(column(table, "paid to all")) <= 20


def without_labels(table):
    pixels, untrained, simclr = column(table, "accuracy")
    assert pixels > simclr > untrained + 0.04


def horizontal(table):
    alone, together = column(table, "auc")
    assert together > alone + 0.03


def vertical(table):
    *alone, together = column(table, "auc")
    assert together > max(alone) + 0.03


def transfer(table):
    transferred, labelled = column(table, "auc")
    assert transferred > labelled - 0.03 > 0.7


CLAIMS = {
    "Four types; bytes are those of the busiest device and node": four_types,
    "MB sent; all nodes together send k n (n - 1), 2 k n and 2 k (n - 1)": all_reduces,
    "Eight workers, mean of the last five tests": asynchronous_updates,
    "Thirty steps": splits,
    "Four devices": pipelines,
    "MB that each of eight workers sends in a step": hybrid_parallelism,
    "One update": compressed_gradients,
    "One image": compressed_data,
    "After one round": one_round,
    "FedAvg, mean of the last ten rounds": heterogeneity,
    "90 % stragglers, mean of the last ten rounds": stragglers,
    "Test accuracy of each client": fairness,
    "Accuracy on the clients' own images": personalisation,
    "Available phones, and 100 rounds from midnight": phones,
    "Accuracy on the new patients of each hospital": hospitals,
    "Accuracy on new images": online_learning,
    "Recovering the first client's image": recovered_images,
    "The decrypted average": encrypted_average,
    "The next word": next_words,
    "An auction for labels": incentives,
    "100 labels": without_labels,
    "Different people": horizontal,
    "Different columns": vertical,
    "Few people in common": transfer,
}


def check_claims(printed):
    tables = tables_in(printed)
    assert list(tables) == list(CLAIMS)
    for title, claim in CLAIMS.items():
        claim(tables[title])


def test_the_outputs_on_the_page_show_each_claim():
    check_claims("".join(manual.blocks(DOCS / "tour.md", "text")))


@pytest.mark.slow
@pytest.mark.parametrize("machine", ["cpu", "1xv5e", "1xT4"])
def test_a_run_without_data_files_shows_each_claim(machine, tmp_path, monkeypatch):
    monkeypatch.setenv("JFED_DATA", str(tmp_path))
    check_claims(manual.printed(CODE, tmp_path, machine))


def test_the_page_has_the_text_the_code_and_the_figures_of_the_tour():
    page = (DOCS / "tour.md").read_text(encoding="utf-8")
    assert updated(TOUR, DOCS) == page, "run python notebooks/make.py, with --run tour if the code has changed"
    figures = {f"tour/{path.name}" for path in (DOCS / "tour").iterdir()}
    assert {*re.findall(r"^!\[.*\]\((.*)\)", page, re.M)} == figures and len(figures) == CODE.count("plt.show()")


def test_other_text_keeps_the_outputs_and_other_code_needs_a_run(tmp_path):
    page = shutil.copy(DOCS / "tour.md", tmp_path / "tour.md").read_text(encoding="utf-8")
    (tmp_path / "tour.py").write_text(CODE.replace("A tour", "A trip"), encoding="utf-8")
    assert updated(tmp_path / "tour.py", tmp_path) == page.replace("A tour", "A trip") != page
    (tmp_path / "tour.py").write_text(CODE.replace("rounds=30", "rounds=31"), encoding="utf-8")
    assert updated(tmp_path / "tour.py", tmp_path) is None


def test_the_tour_uses_only_names_of_the_reference():
    reference = (DOCS / "api.md").read_text(encoding="utf-8")
    rooms = dict(re.findall(r"^### (jfed\S+)\n(.*?)(?=^##|\Z)", reference, re.M | re.S))
    modules = {room: importlib.import_module(room) for room in rooms}
    public = [*modules.values()]
    public += [getattr(modules[room], name) for room in rooms for name in re.findall(r"^\| `(\w+)`", rooms[room], re.M)]
    imported, nodes = {}, list(ast.walk(ast.parse(CODE)))
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module.startswith("jfed"):
            exec(ast.unparse(node), imported)
    paths = {ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute | ast.Name)}
    used = [path for path in paths if re.fullmatch(r"[\w.]+", path) and path.partition(".")[0] in imported]
    assert len(used) > 80 and not [path for path in used if not any(eval(path, imported) is one for one in public)]
    assert not re.search(r"\._(?!replace\b)", CODE)
