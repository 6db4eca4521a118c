"""The time of each activity, what is said meanwhile, and the estimate of the time left."""

import io
import os
import re
import subprocess
import sys
import time

import pytest

from jfed import report
from jfed._host import _status_line, _stopwatch


@pytest.fixture
def wait(monkeypatch):
    """Moves a clock that otherwise stands still."""
    now = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    return lambda seconds: now.__setitem__(0, now[0] + seconds)


def test_an_activity_within_another_counts_only_for_itself(wait):
    with _stopwatch.running():
        wait(1)
        with _stopwatch.doing("training"):
            wait(2)
            with _stopwatch.doing("compiling"):
                wait(4)
            wait(8)
        assert _stopwatch.summary() == "time: starting 1.0 s, compiling 4.0 s, training 10.0 s"


def test_a_long_activity_is_named_once_and_a_short_one_not_at_all(wait, capsys):
    watch = _stopwatch.Stopwatch(first=1.5)
    for activity, seconds in [("reading", 1), ("converting", 1), ("converting", 9), ("compiling", 1), ("training", 9)]:
        watch.stack.append((activity, "fedavg" if activity == "compiling" else ""))
        wait(seconds)
        watch.say_if_long()
    assert capsys.readouterr().err == "jfed: converting ...\njfed: compiling fedavg ...\n"


def test_the_time_left_does_not_count_compilation_as_training(wait, capsys):
    with _stopwatch.running(), _stopwatch.doing("training"), report.progress(11, "fedavg") as advance:
        with _stopwatch.doing("compiling"):
            wait(60)
        wait(2)
        advance(1)
    assert "0.5 rounds/s · 20.0 s left" in capsys.readouterr().err


def test_each_experiment_has_its_own_times(wait):
    with _stopwatch.running():
        wait(25)
        _stopwatch.start_over()
        wait(1)
        assert _stopwatch.summary() == "time: starting 1.0 s"


def test_a_bar_at_100_columns_keeps_its_round_and_its_last_metric(wait, capsys, monkeypatch):
    for name, value in {"COLUMNS": "100", "TTY_COMPATIBLE": "1", "FORCE_COLOR": "1", "TERM": "xterm"}.items():
        monkeypatch.setenv(name, value)
    title = "12/16 SCAFFOLD {x}, Fashion-MNIST, net.py:MLP, dirichlet:0.1, learning_rate 0.05, seed 2"
    with report.progress(40, title) as advance:
        wait(5)
        advance(37, loss=0.123456, accuracy=0.87654)
    line = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", capsys.readouterr().err).strip().splitlines()[-1]
    assert re.fullmatch(r"12/16 SCAFFOLD {x}.*seed 2 [━╸╺ ]{12} 37/40 .* accuracy 0.8765", line)
    assert len(line) <= 100 and "ms" not in line


def test_a_status_line_ticks_in_a_silence_and_never_mixes_with_other_texts(wait):
    terminal = io.StringIO()
    terminal.isatty = lambda: True
    line = _status_line.StatusLine(terminal)
    write = line.watched(terminal)
    for seconds, text in [(1, ""), (2, ""), (1, "done\n"), (1, "a prompt: "), (9, "\n\x1b[?25h"), (3, "")]:
        wait(seconds)
        line.tick("compiling", columns=80)
        if text:
            write(text)
    shown = terminal.getvalue().replace("\r\x1b[K", "|").replace("jfed: compiling ... ", "")
    assert shown == "|3 s\r|4 s\r|done\na prompt: \n\x1b[?25h|3 s\r"


@pytest.mark.slow
def test_a_long_step_of_a_comparison_ticks_on_a_terminal():
    code = """
import sys, time
from jfed._host import _stopwatch
with _stopwatch.running(in_command=True), _stopwatch.doing("training", "ours"):
    time.sleep(4)
assert "write" not in vars(sys.stderr)
"""
    reader, writer = pytest.importorskip("pty").openpty()
    subprocess.run([sys.executable, "-c", code], stderr=writer, env=os.environ | {"TERM": "xterm"}, check=True)
    shown = os.read(reader, 2**16)
    os.close(reader), os.close(writer)
    assert b"jfed: training ours ... 3 s" in shown and shown.endswith(b"\r\x1b[K")


@pytest.mark.slow
def test_the_status_line_leaves_a_prompt_of_input_alone():
    code = """
from jfed._host import _stopwatch
with _stopwatch.running(in_command=True), _stopwatch.doing("training", "ours"):
    input("Go on? ")
"""
    reader, writer = pytest.importorskip("pty").openpty()
    streams = dict.fromkeys(("stdin", "stdout", "stderr"), writer)
    with subprocess.Popen([sys.executable, "-c", code], env=os.environ | {"TERM": "xterm"}, **streams):
        shown = b""
        while b"Go on? " not in shown:
            shown += os.read(reader, 2**16)
        time.sleep(2 * _status_line._PATIENCE)
        os.write(reader, b"yes\n")
        while b"yes" not in shown:
            shown += os.read(reader, 2**16)
    assert b"Go on? yes" in shown
