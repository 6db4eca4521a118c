"""The page of a run: it shows what the folder holds, keeps text as text, and needs no network."""

import html
import json
import os
import re
import shutil
import struct
import subprocess
import time
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from helpers.comparison_folders import RANGES

from jfed import report
from jfed.__main__ import main

ODD = "<script>alert(1)<x>"
BROWSER = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
needs_browser = pytest.mark.skipif(BROWSER is None, reason="no Chromium on the PATH")


def folder(path, scale=1.0, rounds=40, finished=True, **settings):
    """A run with curves, clients and bytes."""
    run = report.open_run(path, {"method": "fedavg", "text": "</script><b>"} | settings)
    rows = [
        {"round": t, "accuracy": scale * t / rounds, "dropped": 0, "steps": t % 2, "seconds": 0.1 * t}
        | {"bytes_up": 1000 * t, "bytes_down": 3000 * t}
        for t in range(1, rounds + 1)
    ]
    (path / "metrics.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (path / "accuracy_by_client.csv").write_text("client,accuracy\n0,20\n2,90\n")
    (path / "labels_by_client.csv").write_text("client,examples,0,1\n0,5,5,0\n1,0,0,0\n2,7,3,4\n")
    (path / "bytes_by_client.csv").write_text("client,up,down\n0,100,200\n3,300,400\n")
    if finished:
        report.finish(run, {"accuracy": scale, "bytes_up": 4e6, "accuracy_std": 0.01}, show=False)
    return path


def page_of(folders):
    return report.write_page(folders).read_text(encoding="utf-8")


def data_of(page):
    return json.loads(re.search('<script type="application/json" id="data">(.*?)</script>', page, re.S)[1])


def names_of(page):
    return [run["name"] for run in data_of(page)["runs"]]


def test_runs_stand_side_by_side(tmp_path):
    one, other = folder(tmp_path / "a"), folder(tmp_path / "b", 0.5, learning_rate=0.3)
    path = report.write_page([one, other])
    data = data_of(page := path.read_text(encoding="utf-8"))
    assert path == one / "report.html" and path.stat().st_size < 200_000
    (accuracy,) = data["curves"]
    assert [curve["y"][-1] for curve in accuracy["curves"]] == [100, 50] and accuracy["unit"] == "%"
    assert data["axes"][accuracy["curves"][0]["x"]]["sent by clients, kB"][-1] == 40
    assert [chart["title"] for chart in data["counts"]] == ["steps"]  # no chart of what never changes
    assert "<td>50.0 ± 1.0 %</td>" in page and "<td>4.0 MB</td>" in page
    assert "<tr class=differs><th>learning_rate</th><td></td><td>0.3</td></tr>" in page


def test_the_result_comes_first_and_the_counts_last(tmp_path):
    page = page_of([folder(tmp_path / "a", 0.5)])
    parts = ["<b>50.0<small> ± 1.0 %", *(f'id="{name}"' for name in ("curves", "clients", "costs", "counts"))]
    assert sorted(parts, key=page.index) == parts


def test_clients_are_matched_with_their_sizes_and_a_shared_partition_is_shown_once(tmp_path):
    sizes, spread, labels = data_of(page_of([folder(tmp_path / "a"), folder(tmp_path / "b")]))["clients"]
    assert sizes["dots"][0] == {"run": 0, "x": [5, 7], "y": [20, 90]}
    assert spread["curves"][0]["y"][::50] == [20, 55, 90]
    assert labels["bars"] == [["0", [5, 0, 3]], ["1", [0, 0, 4]]]


def test_runs_are_named_by_the_settings_that_differ(tmp_path):
    runs = [folder(tmp_path / "a", mu=0.0), folder(tmp_path / "b", method="fedprox", mu=0.1)]
    assert names_of(page_of(runs)) == ["fedavg, mu 0", "fedprox, mu 0.1"]
    assert names_of(page_of([runs[0], folder(tmp_path / "c", mu=0.0)])) == ["a", "c"]
    assert names_of(page_of({"ours": runs[1], "theirs": runs[0]})) == ["ours", "theirs"]


def test_names_and_folders_of_the_command_may_have_equals_signs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    folder(tmp_path / "mu=1"), folder(tmp_path / "1")
    assert main(["report", "mu=1", "ours=mu=1", "mu=2=1", "--out", "page.html"]) == 0
    assert names_of(Path("page.html").read_text(encoding="utf-8")) == ["mu=1", "ours", "mu=2"]


def test_a_comparison_shows_its_settings_apart_also_before_it_finishes(tmp_path):
    whole = report.open_run(tmp_path / "all", {})
    cells = [
        {"method": method, "setting": setting, "folder": method + setting, "target": 0.25, "tuned": {}}
        for setting in ("iid", "skewed")
        for method in ("Ours", "FedAvg")
    ]
    report.save(whole, cells={"metric": "accuracy", "last": 3, "seeds": 1, "caption": "One <seed>.", "cells": cells})
    for cell in cells[:3]:
        folder(whole.folder / cell["folder"])
    data = data_of(page := page_of([whole.folder]))
    assert [(c["setting"], len(c["curves"]), c["targets"]) for c in data["curves"]] == [
        ("iid", 2, [25]),
        ("skewed", 1, [25]),
    ]
    assert [(run["name"], run["colour"]) for run in data["runs"]] == [("Ours", 0), ("FedAvg", 1)] * 2
    assert all(text in page for text in ("One &lt;seed&gt;.", "<b>97.5 %", "rounds to 25 %", ">10.0<", "not finished"))


def test_cells_have_a_row_each_and_a_single_seed_shows_its_plots(tmp_path):
    cells, seeds = (report.open_run(tmp_path / name, {}).folder for name in ("cells", "seeds"))
    for name, error in (("ring", 0.125), ("star", 0.375)):
        report.finish(report.open_run(cells / name, {}), {"error": error, "accuracy": [0.1, 0.2]}, show=False)
    assert names_of(page := page_of([cells])) == ["ring", "star"] and ">0.375</td>" in page
    (folder(seeds / "seed_0") / "own.png").write_bytes(b"plot")
    assert "data:image/png;base64,cGxvdA==" in page_of([seeds])


def test_a_run_that_diverges_says_so(tmp_path):
    run = report.open_run(tmp_path / "a", {})
    for t, loss in enumerate((1.0, 1e300, float("nan"))):
        report.log(run, {"round": t, "loss": loss})
    assert "<b>diverged</b>" in page_of([run.folder])


def test_a_run_whose_loss_is_lost_has_no_accuracy_and_is_not_the_best(tmp_path):
    for name, accuracy, loss in (("broken", 0.9, float("nan")), ("sound", 0.6, 0.5), ("poor", 0.3, 0.9)):
        run = report.open_run(tmp_path / name, {})
        report.log(run, {"round": 1, "accuracy": 0.1, "loss": 1.0})
        report.log(run, {"round": 2, "accuracy": accuracy, "loss": loss})
    page = page_of([tmp_path / name for name in ("broken", "sound", "poor")])
    assert "broken</div><b>diverged</b>" in page and "<b>60.0 %</b><div class=note>accuracy, best" in page


def test_the_folders_of_released_versions_open(tmp_path):
    for archive in (Path(__file__).parents[1] / "released").glob("runs_*.zip"):
        with zipfile.ZipFile(archive) as files:
            files.extractall(tmp_path / archive.stem)
    runs = [path.parent for path in tmp_path.glob("*/*/config.json")]
    assert len(names_of(page_of(runs))) == len(runs) > 0


@pytest.mark.parametrize("interrupted", [False, True])
def test_a_live_page_follows_the_run_and_stops_reloading_at_the_end(tmp_path, monkeypatch, interrupted):
    run, seen = report.Run(folder(tmp_path / "a", rounds=2, finished=False), {}, True), []

    def look():
        data = data_of((run.folder / "report.html").read_text(encoding="utf-8"))
        seen.append((data["axes"][0]["round"][-1], data["reload"]))

    def train(seconds):
        look()
        if len(seen) == 1:
            report.log(run, {"round": 3, "accuracy": 1.0})
        elif interrupted:
            raise KeyboardInterrupt
        else:
            report.finish(run, {}, show=False)

    monkeypatch.setattr("jfed.report.page.time", SimpleNamespace(sleep=train))
    assert main(["report", str(run.folder), "--live"]) == 0
    look()
    assert seen == [(2, 3), (3, 3), (3, None)]


def test_text_stays_text_and_nothing_is_loaded(tmp_path):
    page = report.write_page([folder(tmp_path / ODD)]).read_text(encoding="utf-8")
    assert ODD not in page and "</script><b>" not in page
    assert "&lt;script&gt;alert(1)&lt;x&gt;" in page and "default-src 'none'" in page
    addresses = set(re.findall(r"https?://[^\s\"'<]+", page))
    assert addresses <= {"http://www.w3.org/2000/svg"}  # a name, not an address


def test_the_command_is_kept_without_folders_and_secrets(tmp_path, monkeypatch):
    def command(*words):
        monkeypatch.setattr("sys.orig_argv", ["python3", *words])
        run = report.open_run(tmp_path / str(len(list(tmp_path.iterdir()))), {})
        return json.loads((run.folder / "config.json").read_text())["environment"]["command"]

    asked = "-m jfed quickstart --rounds 5 --out here --resume --api-key abc --token=def".split()
    assert command(*asked) == "python -m jfed quickstart --rounds 5 --api-key ... --token=..."
    assert command("-m", "jfed", "--secret", "--keep-models") == "python -m jfed --secret --keep-models"
    assert command("my script.py", "--out=x") == "python 'my script.py'"
    assert command("-m", "pytest", "x") is None


def test_seeds_are_averaged_and_long_curves_thinned(tmp_path):
    whole = report.open_run(tmp_path / "many", {"seeds": 2})
    for seed, scale in enumerate((1.0, 0.5)):
        folder(whole.folder / f"seed_{seed}", scale, rounds=500)
    data = data_of(page_of([whole.folder]))
    (curve,) = data["curves"][0]["curves"]
    assert len(curve["y"]) == 400 and data["axes"][curve["x"]]["round"][-1] == 500
    assert (curve["y"][-1], curve["band"][-1]) == (75, 35.4)


def test_a_folder_without_a_run_is_refused_in_one_line(tmp_path, capsys):
    assert main(["report", str(tmp_path)]) == 1
    assert "holds no run; give the folder" in capsys.readouterr().err
    assert main(["report", str(folder(tmp_path / "a")), "--out", str(tmp_path / "no" / "x.html")]) == 1
    assert "cannot be written" in capsys.readouterr().err


def test_a_table_that_a_spreadsheet_has_changed_is_refused_by_name(tmp_path):
    run = folder(tmp_path / "a")
    (run / "accuracy_by_client.csv").write_text("client;accuracy\r\n0;50,3\r\n")
    with pytest.raises(ValueError, match=r"accuracy_by_client\.csv: the file is damaged .*spreadsheet.*restore"):
        report.write_page([run])


def in_browser(path, script):
    """Opens a page, and returns the document and what a script returns there."""
    probe = f"""<script>
      const all = (selector, within = document) => [...within.querySelectorAll(selector)];
      const texts = (selector, within) => all(selector, within).map((one) => one.textContent);
      const point = (svg, x) => svg.dispatchEvent(new PointerEvent("pointermove", {{ clientX: x }}));
      document.title = JSON.stringify((() => {{ {script} }})());
    </script></body>"""
    path.write_text(path.read_text(encoding="utf-8").replace("</body>", probe), encoding="utf-8")
    flags = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking".split()
    flags += ["--disable-component-update", "--disable-sync", f"--user-data-dir={path.parent / 'browser'}"]
    if os.geteuid() == 0:
        flags.append("--no-sandbox")  # Chromium does not start as root otherwise
    command = [BROWSER, *flags, "--enable-logging=stderr", "--dump-dom", path.as_uri()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert "CONSOLE" not in done.stderr
    return done.stdout, json.loads(html.unescape(re.search("<title>(.*?)</title>", done.stdout)[1]))


@needs_browser
def test_a_browser_draws_it_and_shows_values(tmp_path):
    path = report.write_page([folder(tmp_path / ODD), folder(tmp_path / "b", 0.5)])
    script = """for (const _ of ["down", "up"]) all("#runs th")[1].click();
      point(all("#curves svg")[0], 0);
      return [texts("#curves .legend")[0], texts("#runs td")[0]];"""
    document, shown = in_browser(path, script)
    assert document.count("<path ") >= 2 + 2 * 3
    assert shown == [f"{ODD} 2.50 %b 1.25 %", "b"]  # the values of round 1, and the lowest run


@needs_browser
def test_in_a_browser_a_result_has_one_value_each_axis_two_ticks_and_equal_curves_show(tmp_path):
    ranges = {f"range {i}": ends for i, ends in enumerate(RANGES)}
    for name in "abc":
        run = report.open_run(tmp_path / name, {})
        report.log(run, {"round": 3, "accuracy": 0.5} | {key: low for key, (low, _) in ranges.items()})
        report.log(run, {"round": 4, "accuracy": 0.6415} | {key: high for key, (_, high) in ranges.items()})
    report.log(report.open_run(tmp_path / "one point", {}), {"round": 3, "loss": 1.0, "accuracy": 0.5})
    script = """const first = all("#curves figure")[0], ticks = [];
      const values = [texts(".card b")[0], texts("#runs td")[1], texts(".legend b", first)[0]];
      point(all("svg", first)[0], 9999);
      values.push(texts(".legend b", first)[0]);
      const turns = all(".turn", first).map((path) => path.parentNode.dataset.run);
      const count = () => all("svg").forEach((svg) => ticks.push(texts(".x", svg), texts(".y", svg)));
      count();
      for (const box of all("#controls [type=checkbox]")) { box.click(); count(); }
      for (const box of all("#runs input").slice(0, 3)) box.click();
      for (const box of all("#controls [type=checkbox]")) {
        ticks.push(texts(".x", first), texts(".y", first));
        box.click();
      }
      return { values, turns, ticks };"""
    _, shown = in_browser(report.write_page([tmp_path / name for name in ("a", "b", "c", "one point")]), script)
    assert shown["values"] == ["64.1 %"] * 4 and shown["turns"] == ["0", "1", "2"]
    assert len(shown["ticks"]) > 3 * len(RANGES)
    assert [labels for labels in shown["ticks"] if not 2 <= len(labels) == len(set(labels))] == []


def test_a_summary_and_a_curve_of_one_name_have_one_value(tmp_path):
    run = report.open_run(tmp_path, {})
    report.log(run, {"round": 1, "accuracy": 0.1, "loss": 0.9, "drift": 2.0})
    report.log(run, {"round": 2, "accuracy": 0.5, "loss": 0.6, "drift": 1.23456})
    report.finish(run, {"loss": 0.51234, "drift": 1.23456}, show=False)
    page = page_of([tmp_path])
    assert [chart["curves"][0]["result"] for chart in data_of(page)["curves"]] == ["50.0 %", "0.512", "1.23"]
    assert all(text in page for text in ("<b>0.512</b>", "<td>0.512</td>", "<td>1.23</td>"))


def test_whole_numbers_have_no_decimals(tmp_path):
    run = report.open_run(tmp_path, {})
    for t in (1, 2):
        report.log(run, {"round": t, "accuracy": t / 2, "clusters": 2 * t})
    report.finish(run, {"accuracy": 1.0, "clusters": 4}, show=False)
    page = page_of([tmp_path])
    assert [chart["curves"][0]["result"] for chart in data_of(page)["curves"]] == ["100 %", "4"]
    assert "<th>clusters</th><td>4</td>" in page


def test_of_runs_that_tie_as_shown_none_is_the_best(tmp_path):
    assert ", best" not in page_of([folder(tmp_path / "a", 0.5), folder(tmp_path / "b", 0.50001)])


def events(folder):
    """`{round: {name: number}}` in TensorBoard's files: a length, its checksum, an event, its checksum, and so on."""
    from tensorboardX.proto.event_pb2 import Event

    data, at, found = b"".join(path.read_bytes() for path in folder.iterdir()), 0, {}
    while at < len(data):
        (size,) = struct.unpack_from("<Q", data, at)
        event, at = Event.FromString(data[at + 12 : at + 12 + size]), at + 16 + size
        if event.summary.value:
            found[event.step] = {value.tag: value.simple_value for value in event.summary.value}
    return found


def test_tensorboard_has_the_numbers_of_a_row_seconds_later(tmp_path, monkeypatch):
    import tensorboardX

    def hurried(folder, flush_secs, writer=tensorboardX.FileWriter):
        assert flush_secs < 10
        return writer(folder, flush_secs=flush_secs / 50)

    monkeypatch.setattr(tensorboardX, "FileWriter", hurried)
    track = report.tensorboard(tmp_path)
    for t in (1, 2):
        track({"round": t, "loss [nats]": t / 2, "note": "text", "dropped": 0})
    end = time.monotonic() + 10
    while len(events(tmp_path)) < 2 and time.monotonic() < end:
        time.sleep(0.02)
    assert events(tmp_path) == {t: {"loss [nats]": t / 2, "dropped": 0} for t in (1, 2)}


def test_the_result_is_the_test_accuracy_with_the_costs_of_the_summary(tmp_path):
    run = report.open_run(tmp_path, {})
    report.log(run, {"round": 1, "train_accuracy": 0.99, "test_accuracy": 0.6, "bytes_up": 1000})
    report.finish(run, {"rounds": 777, "bytes_up": 8e7, "60 seconds, accuracy": 0.81}, show=False)
    top, _, rest = page_of([tmp_path]).partition("<body")[2].partition("<h2")
    assert all(text in top for text in ("60.0", "80.0 MB", "777")) and "99.0" not in top
    assert "810.0 ms" not in rest
