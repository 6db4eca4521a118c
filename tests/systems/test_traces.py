"""Traces of phones: files as their authors write them, and files that are none."""

import gzip
import json
import os
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed import systems
from jfed.systems import traces


def test_a_phone_of_flash_is_ready_while_it_charges_on_wifi_and_is_locked(tmp_path):
    events = [
        ("2020-01-31 01:00:00", "battery_charged_on"),
        ("2020-01-31 01:10:00", "WIFI"),
        ("2020-01-31 02:00:00", "screen_lock"),
        ("2020-01-31 02:30:00", "55.0%"),
        ("2020-01-31 04:00:00", "4G"),
        ("2020-02-01 03:00:00", "screen_off"),
    ]
    messages = "\n".join("\t".join(event) for event in events) + "\n"
    phones = {"a": {"model": "x", "messages": messages}, "short": {"messages": messages.split("\n")[0]}}
    (tmp_path / "state_traces.json").write_text(json.dumps(phones))
    with pytest.warns(UserWarning, match="1 of 2 phones have no readable trace"):
        table = traces.read_flash(tmp_path / "state_traces.json")
    assert table.shape == (1, 48) and np.flatnonzero(table[0]).tolist() == [4, 5, 6, 7]
    phones |= {"clock set wrongly": {"messages": "1970-01-01 00:00:00\tWIFI\n" + messages}}
    edited = json.dumps(phones).replace("\\t", "  ").encode("utf-8-sig")  # by an editor that writes spaces for tabs
    (tmp_path / "state_traces.json.gz").write_bytes(gzip.compress(edited))
    with pytest.warns(UserWarning, match="2 of 3 phones"):
        np.testing.assert_array_equal(traces.read_flash(tmp_path / "state_traces.json.gz"), table)
    (tmp_path / "other.json").write_text('{"a": 1}')
    with pytest.raises(ValueError, match="not in the format of FLASH's state_traces.json"):
        traces.read_flash(tmp_path / "other.json")


@pytest.mark.parametrize("protocol", [2, 4])
def test_fedscale_is_read_without_running_code(tmp_path, protocol):
    day = 86400
    behaviour = {1: {"active": [0, 7200], "inactive": [3600, np.int64(9000)], "finish_time": 2 * day, "model": "x"}}
    capacity = {
        1: {"computation": np.float64(41.0), "communication": 6100.0},
        2: {"computation": 21, "communication": 8},
    }
    for name, content in (("behave", behaviour), ("capacity", capacity)):
        (tmp_path / name).write_bytes(pickle.dumps(content, protocol))
    table = traces.read_fedscale(tmp_path / "behave")
    assert table.shape == (1, 96) and np.flatnonzero(table[0]).tolist() == [0, 1, 4]
    fleet = traces.read_fedscale_devices(tmp_path / "capacity", watts=4.5)
    np.testing.assert_allclose(fleet.seconds, [0.123, 0.063])
    np.testing.assert_allclose(fleet.down, [762_500, 1000])

    class Harmful:
        def __reduce__(self):
            return os.mkdir, (str(tmp_path / "made"),)

    (tmp_path / "harmful").write_bytes(pickle.dumps({1: Harmful()}))
    for read in (traces.read_fedscale, traces.read_fedscale_devices):
        with pytest.raises(ValueError, match="it asks for posix.mkdir"):
            read(tmp_path / "harmful")
        with pytest.raises(ValueError, match="cannot be read as a pickled trace of FedScale"):
            read(__file__)
    assert not (tmp_path / "made").exists()


def test_habits_are_found_again_in_a_trace_of_them():
    given = {"share": 0.12, "peak": 1.2, "best": 5.0}
    available = systems.charging(jax.random.key(1), **given, hold=1)
    times = np.arange(48 * 10, dtype=np.float32) * 1800
    table = np.asarray(jax.jit(jax.vmap(lambda t: available(jnp.arange(4000), t)))(times)).T
    found = traces.fitted(table)
    np.testing.assert_allclose([found[name] for name in given], list(given.values()), rtol=0.05)
    again = jax.jit(traces.replay(table))
    np.testing.assert_array_equal(again(np.arange(50), times[7]), table[:50, 7])
