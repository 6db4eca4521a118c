"""The page of a run: it shows what the folder holds, keeps text as text, and needs no network."""

import json
import os
import re
import shutil
import struct
import subprocess
import time

import numpy as np
import pytest

from jfed import experiment, report

ODD = "<script>alert(1)<x>"
BROWSER = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")


def folder(path, scale=1.0, rounds=40, **settings):
    """A run with curves, clients and bytes."""
    run = report.open_run(path, {"method": "fedavg", "text": "</script><b>"} | settings)
    for t in range(1, rounds + 1):
        row = {"round": t, "accuracy": scale * t / rounds, "dropped": 0, "seconds": 0.1 * t}
        report.log(run, row | {"bytes_up": 1000 * t, "bytes_down": 3000 * t})
    experiment.fairness(run, np.linspace(0.2, 0.9, 30))
    (run.folder / "bytes_by_client.csv").write_text("client,up,down\n0,100,200\n3,300,400\n")
    report.finish(run, {"accuracy": scale, "bytes_up": 4e6, "accuracy_std": 0.01}, show=False)
    return run.folder


def data_of(page):
    return json.loads(re.search('<script type="application/json" id="data">(.*?)</script>', page, re.S)[1])


def test_runs_stand_side_by_side(tmp_path):
    one, other = folder(tmp_path / "a"), folder(tmp_path / "b", 0.5, learning_rate=0.3)
    path = report.write_page([one, other])
    page = path.read_text(encoding="utf-8")
    assert path == one / "report.html" and path.stat().st_size < 200_000
    (accuracy,) = data_of(page)["curves"]  # no chart of what never changes
    assert [curve["name"] for curve in accuracy["curves"]] == ["a", "b"]
    assert accuracy["curves"][1]["y"][-1] == 0.5 and accuracy["curves"][0]["x"]["megabytes sent"][-1] == 0.16
    titles = {chart["title"]: chart["curves"][0]["y"] for chart in data_of(page)["clients"]}
    assert titles["accuracy, %"][0] == 20 and titles["accuracy, %"][-1] == 90
    assert titles["megabytes sent by a client"][-1] == 0.0003
    assert "<td>1 ± 0.01</td>" in page and "<td>4.0 MB</td>" in page
    assert "<tr class=differs><th>learning_rate</th><td></td><td>0.3</td></tr>" in page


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
    assert command("my script.py", "--out=x") == "python 'my script.py'"
    assert command("-m", "pytest", "x") is None


def test_seeds_are_averaged_and_long_curves_thinned(tmp_path):
    whole = report.open_run(tmp_path / "many", {"seeds": 2})
    for seed, scale in enumerate((1.0, 0.5)):
        folder(whole.folder / f"seed_{seed}", scale, rounds=500)
    (chart,) = data_of(report.write_page([whole.folder]).read_text())["curves"]
    (curve,) = chart["curves"]
    assert len(curve["y"]) == 400 and curve["y"][-1] == 0.75 and curve["x"]["round"][-1] == 500


def test_a_folder_without_a_run_is_refused_in_one_line(tmp_path, capsys):
    from jfed.__main__ import main

    assert main(["report", str(tmp_path)]) == 1
    assert "holds no run; give the folder" in capsys.readouterr().err
    assert main(["report", str(folder(tmp_path / "a")), "--out", str(tmp_path / "no" / "x.html")]) == 1
    assert "cannot be written" in capsys.readouterr().err


def test_a_table_that_a_spreadsheet_has_changed_is_refused_by_name(tmp_path):
    run = folder(tmp_path / "a")
    (run / "accuracy_by_client.csv").write_text("client;accuracy\r\n0;50,3\r\n")
    with pytest.raises(ValueError, match=r"accuracy_by_client\.csv: the file is damaged .*spreadsheet.*restore"):
        report.write_page([run])


@pytest.mark.skipif(BROWSER is None, reason="no Chromium on the PATH")
def test_a_browser_draws_it_and_shows_values(tmp_path):
    path = report.write_page([folder(tmp_path / ODD), folder(tmp_path / "b", 0.5)])
    hover = """<script>
      const svg = document.querySelector("#curves svg"), box = svg.getBoundingClientRect();
      svg.dispatchEvent(new PointerEvent("pointermove", { clientX: box.left + 52 }));
      document.title = document.querySelector("#curves .legend").textContent;
    </script></body>"""
    path.write_text(path.read_text(encoding="utf-8").replace("</body>", hover), encoding="utf-8")
    flags = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking".split()
    flags += ["--disable-component-update", "--disable-sync", f"--user-data-dir={tmp_path / 'browser'}"]
    if os.geteuid() == 0:
        flags.append("--no-sandbox")  # Chromium does not start as root otherwise
    command = [BROWSER, *flags, "--enable-logging=stderr", "--dump-dom", path.as_uri()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert "CONSOLE" not in done.stderr
    assert done.stdout.count("<path ") >= 2 + 2 * 3
    assert "<title>&lt;script&gt;alert(1)&lt;x&gt; 0.025b 0.0125</title>" in done.stdout  # the values of round 1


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
