"""The time of each activity, what is said meanwhile, and the estimate of the time left."""

import time

import pytest

from jfed import _stopwatch, report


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
