"""Names, ids and rare words of a site reach no other machine, and its test rows do not shape the encoding."""

import contextlib
import functools
import json
import re
import secrets
import select
import shlex
import socket
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from helpers import studies
from helpers.cases import cases
from helpers.cluster_processes import ended, free_port, process

from jfed import deploy
from jfed._distributed import _transport
from jfed.experiment import kept
from jfed.experiment._study import agreement, command, connection, wire

SITES, ROWS = ("north", "south"), 60


def table_of(site):
    """Each planted word has the name of its site and "secret". One patient has six rows, and one ward has four."""
    rng, mark = np.random.default_rng(SITES.index(site)), f"{site}secret"
    names = [f"Ann {mark}{chr(97 + i // 26)}{chr(97 + i % 26)}" for i in range(ROWS)]
    columns = {"patient": names[:1] * 6 + names[6:], "record": [f"R{mark}{7919 * i}" for i in range(ROWS)]}
    columns["ward"] = [f"ward{mark}"] * 4 + ["east", "west"] * (ROWS // 2 - 2)
    return pd.DataFrame(columns | {"dose": rng.normal(size=ROWS).round(2), "ill": rng.choice(["no", "yes"], ROWS)})


def write_study(folder, change=lambda table: table, **options):
    """`change` makes the table of the north."""
    for site in SITES:
        (change(table_of(site)) if site == "north" else table_of(site)).to_csv(folder / f"{site}.csv", index=False)
    return studies.write_study(folder, sites=SITES, **{"label": "ill", "rounds": 1} | options)


def planted_in(*parts):
    return {word.decode() for word in re.findall(b"(north|south)secret", b"".join(parts).lower())}


def bytes_in(folder):
    return b"".join(path.read_bytes() for path in Path(folder).rglob("*") if path.is_file())


class Recorded(deploy.Here):
    """Keeps every array of the requests and the answers, as they are before TLS."""

    def __init__(self, sites):
        super().__init__(sites)
        self.sent = bytearray()

    def exchange(self, requests, timeout):
        self.sent += b"".join(_transport.packed(one.arrays) + one.offer.encode() for one in requests.values())
        answers = super().exchange(requests, timeout)
        self.sent += b"".join(map(_transport.packed, answers.values()))
        return answers


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_no_message_has_a_planted_word_even_before_it_is_encrypted(folder):
    study = write_study(folder)
    nodes = Recorded(studies.sites_of(study, folder / "sites"))
    studies.deployed(study, "out", nodes)
    assert b"east" in nodes.sent and not planted_in(nodes.sent, bytes_in("out"), bytes_in("sites"))
    rules = json.loads((folder / "out/rules.json").read_text())
    assert [rules["columns"][name] for name in ("patient", "record", "ward")] == [[], [], ["east", "west"]]


@contextlib.contextmanager
def router_to(port):
    """Yields a port that passes bytes on to another, and a copy of these."""
    door, copy = socket.create_server(("127.0.0.1", 0)), bytearray()

    def pass_on(near):
        with contextlib.suppress(OSError), near, socket.create_connection(("127.0.0.1", port)) as far:
            while chunk := (ready := select.select([near, far], [], [])[0][0]).recv(2**16):
                copy.extend(chunk)
                (far if ready is near else near).sendall(chunk)

    def accept():
        with contextlib.suppress(OSError):
            while True:
                threading.Thread(target=pass_on, args=[door.accept()[0]], daemon=True).start()

    threading.Thread(target=accept, daemon=True).start()
    with door:
        yield door.getsockname()[1], copy
        door.shutdown(socket.SHUT_RDWR)


@pytest.mark.slow
def test_no_planted_word_is_on_the_wire_or_in_the_folder_or_log_of_another_machine(folder):
    start = functools.partial(process, "-m", "jfed", JFED_KEY=secrets.token_hex(16))
    given, port = ("--config", str(write_study(folder))), free_port()
    with router_to(port) as (near, on_wire):
        machines = [start("compare", *given, "--listen", f"127.0.0.1:{port}", "--out", "server")]
        for site in SITES:
            own = "--name", site, "--out", f"at {site}", "--server", f"127.0.0.1:{near}"
            machines.append(start("site", *given, *own))
        of_server, *logs = ["".join(output) for output in ended(*machines)]
    assert len(on_wire) > 10**4 and b"dose" not in on_wire
    assert not planted_in(on_wire, bytes_in("server"), of_server.encode())
    for site, log in zip(SITES, logs, strict=True):
        assert planted_in(bytes_in(f"at {site}"), log.encode()) <= {site}
        assert shlex.split(re.search("jfed predict .*", log)[0])[2] == f"at {site}"


def with_cell(column, value):
    return lambda table: table.assign(**{column: table[column].astype(object).mask(table.index == 9, value)})


REFUSED = {
    "a rare class": (with_cell("ill", "northsecret"), {}, "declare by public_data=FILE a class"),
    "an undeclared class": (with_cell("ill", "northsecret"), {"public_data": "south.csv"}, "does not fit"),
    "ids as the label": (lambda table: table, {"label": "record"}, "fewer than two classes"),
    "names with several rows each": (
        lambda table: pd.concat([table.drop(columns="record")] * 10).assign(record="a"),
        {},
        "'patient' has more than 20 different words",
    ),
    "few rows": (lambda table: table[:9], {}, "only 7 training rows"),
}


@pytest.mark.parametrize("kind", REFUSED)
def test_a_refusal_quotes_no_cell(kind, folder):
    change, options, words = REFUSED[kind]
    study = write_study(folder, change, **options)
    nodes = Recorded(studies.sites_of(study, folder / "sites"))
    with pytest.raises(ValueError, match=words) as error:
        studies.deployed(study, "out", nodes)
    assert "north" not in planted_in(nodes.sent, str(error.value).encode(), bytes_in("out"))


def asked(site, work, **header):
    (answer,) = site.answer(deploy.Request(work, [wire.packed(header)], 0, -1))
    return wire.first_of([answer])


@pytest.mark.parametrize("declared", cases([], further=[["ward"]]))
def test_many_words_of_several_rows_each_are_shared_only_if_they_are_declared_as_categories(declared, folder):
    wards = [f"w{chr(97 + i % 24)}" for i in range(10 * ROWS)]
    study = write_study(
        folder, lambda table: pd.concat([table[["dose", "ill"]]] * 10).assign(ward=wards), words=declared
    )
    answer = asked(command.site_of(study, "north"), wire.DESCRIBE, rows=[10 * ROWS, ROWS])
    assert len(answer["columns"][1]["words"]) == 24 if declared else "refused" in answer


def test_what_a_site_tells_of_its_columns_does_not_depend_on_its_test_rows(folder):
    is_test = ~np.isin(np.arange(ROWS), agreement.training_rows([ROWS, ROWS], 0.2, 0))

    def other_test_rows(table):
        dose = np.where(is_test, np.where(table.index % 2, np.nan, 99), table.dose)
        return table.assign(dose=dose, ward=table.ward.mask(is_test, "new"), ill=table.ill.mask(is_test, "no"))

    rules = {"label": "ill", "client": None, "parties": {"x": ["dose", "ward"]}, "gaps": [], "missing": []}
    rules |= {"columns": {"dose": 0.0, "ward": ["east", "new"]}, "classes": ["no", "yes"]}
    told = []
    for change in (lambda table: table, other_test_rows):
        site = command.site_of(write_study(folder, change), "north")
        header = {"rows": [ROWS, ROWS], "rules": rules, "task": "classes"}
        told.append([asked(site, work, **header) for work in (wire.DESCRIBE, wire.MEASURE)])
    assert is_test.sum() == 12 and told[0] == told[1] and told[0][0]["rows"] == 48 and "inputs" in told[0][1]


def test_a_site_stores_no_message_that_it_cannot_need(folder, monkeypatch):
    monkeypatch.setenv(connection.KEY, "a key of the tests")
    site, door = command.site_of(write_study(folder), "north"), socket.create_server(("127.0.0.1", 0))
    nodes = deploy.processes.Processes(door, b"a key of the tests")
    with ThreadPoolExecutor() as threads:
        with contextlib.closing(nodes._members):
            at_site = threads.submit(connection.take_part, site, f"127.0.0.1:{nodes.address[1]}", None, 1)
            nodes.wait_for(1, 30)
            nodes._members.lines[0]._session.write(struct.pack("!i", 10**8))
        with pytest.raises(ValueError, match=f"a message of {10**8} bytes, where at most"):
            at_site.result()


@pytest.mark.slow
def test_a_new_study_in_the_folder_of_a_site_keeps_the_model_of_the_last(folder):
    study = write_study(folder)
    studies.deployed(study, "first", studies.sites_of(study, folder / "sites"))
    model = (folder / "sites/north" / kept.FILE).read_bytes()
    study = write_study(folder, rounds=2)
    studies.deployed(study, "second", studies.sites_of(study, folder / "sites"))
    (earlier,) = (folder / "sites/north/earlier").iterdir()
    assert (earlier / kept.FILE).read_bytes() == model != (folder / "sites/north" / kept.FILE).read_bytes()
