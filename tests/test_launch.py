"""The launcher, with scripts small enough to start in a second or two."""

import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from jfed import launch

# A script that knows nothing of processes, told apart by what JAX says.
SCRIPT = """
import os, sys, time, jax, jax.numpy as jnp
from jax.experimental import multihost_utils
i, what = jax.process_index(), sys.argv[1]
open(sys.argv[2] + str(i), "w").write(f"{os.getpid()} {os.environ['NPROC']}")
print("process", i, "of", jax.process_count(), "with", jax.device_count(), "devices", __name__, sys.argv[3:])
print(multihost_utils.process_allgather(jnp.int32(i)).sum())  # both are up
if i == 0:
    links = [f"/proc/self/fd/{name}" for name in os.listdir("/proc/self/fd")]
    mine = {os.readlink(link) for link in links if os.path.lexists(link)}
    rows = [line.split() for kind in ("tcp", "tcp6") for line in open(f"/proc/net/{kind}").readlines()[1:]]
    print("listens at", *(row[1].split(":")[0] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in mine))
    sys.stdout.flush()
    open(sys.argv[2] + "0.told", "w").close()
while not os.path.exists(sys.argv[2] + "0.told"):
    time.sleep(0.01)
if what == "fails" and i == 1:
    sys.exit(7)
if what == "raises" and i == 1:
    raise KeyError("nobody")
if what == "is killed" and i == 1:
    os.kill(os.getpid(), 9)
if what != "ends":  # the first waits for the other, which does not come
    multihost_utils.sync_global_devices("together") if i == 0 else time.sleep(600)
"""


@pytest.fixture(autouse=True)
def heard():
    """A shell starts what it runs in the background deaf to interrupts, and so would be all that these tests start."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


def launched_here(folder, what, *arguments):
    """The exit code of the script in two processes of three devices."""
    script = folder / "script.py"
    script.write_text(SCRIPT)
    arguments = [what, str(folder / "process_"), *arguments]
    return launch.run(str(script), arguments, processes=2, devices_per_process=3)


def start(folder, what, *arguments):
    """The same from the command line."""
    script = folder / "script.py"
    script.write_text(SCRIPT)
    command = [sys.executable, "-m", "jfed.launch", "-n", "2", "--devices-per-process", "3", str(script)]
    return subprocess.Popen(
        [*command, what, str(folder / "process_"), *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def processes_of(folder):
    return [int(path.read_text().split()[0]) for path in sorted(folder.glob("process_?"))]


def alive(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


def test_a_script_is_one_program_of_all_processes_and_the_failure_of_one_ends_all(tmp_path, capfd):
    code = launched_here(tmp_path, "fails", "--rounds", "3")
    out, err = capfd.readouterr()
    assert code == 7 and "launch: process 1 of 2 ended with exit code 7" in err
    assert "process 0 of 2 with 6 devices __main__ ['--rounds', '3']" in out
    assert "process 1" not in out and "[1] process 1 of 2 with 6 devices" in err
    (addresses,) = [line.split()[2:] for line in out.splitlines() if line.startswith("listens at")]
    assert addresses and {address[-8:] for address in addresses} == {"0100007F"}  # 127.0.0.1 and no other network
    threads = [int(path.read_text().split()[1]) for path in tmp_path.glob("process_?")]
    assert threads == [max(len(os.sched_getaffinity(0)) // 2, 2)] * 2
    assert not any(map(alive, processes_of(tmp_path)))


@pytest.mark.slow
def test_of_the_others_nothing_is_shown_where_all_went_well(tmp_path, capfd):
    assert launched_here(tmp_path, "ends") == 0
    out, err = capfd.readouterr()
    assert "process 0 of 2" in out and "process 1" not in out + err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("what", "code", "told"),
    [
        ("raises", 1, "[1] KeyError: 'nobody'"),
        ("is killed", 137, "launch: process 1 of 2 ended with signal SIGKILL"),
    ],
)
def test_the_failure_of_one_is_told(tmp_path, what, code, told, capfd):
    assert launched_here(tmp_path, what) == code
    assert told in capfd.readouterr().err and not any(map(alive, processes_of(tmp_path)))


@pytest.mark.slow
def test_it_runs_in_a_thread_too(tmp_path):
    script = tmp_path / "script.py"
    script.write_text("import sys; sys.exit(3)")
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(launch.run, str(script), processes=1).result() == 3


def test_an_interrupt_ends_the_processes(tmp_path, monkeypatch, capfd):
    (tmp_path / "script.py").write_text("import time; time.sleep(60)")
    started, popen = [], subprocess.Popen

    def started_and_interrupted(*arguments, **options):
        started.append(popen(*arguments, **options))
        threading.Timer(0.1, os.kill, (os.getpid(), signal.SIGINT)).start()
        return started[-1]

    monkeypatch.setattr(launch.subprocess, "Popen", started_and_interrupted)
    assert launch.run(str(tmp_path / "script.py"), processes=1) == 128 + signal.SIGINT
    assert started[0].returncode == -signal.SIGTERM and "launch: interrupted" in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM])
def test_two_signals_from_a_shell_end_all(tmp_path, signum):
    launched = start(tmp_path, "waits")
    deadline = time.monotonic() + 60
    while len(processes_of(tmp_path)) < 2 and time.monotonic() < deadline:
        time.sleep(0.1)
    launched.send_signal(signum)
    launched.send_signal(signum)  # as a shell or `timeout` may
    _, err = launched.communicate(timeout=60)
    assert launched.returncode == 128 + signum
    assert "launch: interrupted" in err
    assert len(processes_of(tmp_path)) == 2 and not any(map(alive, processes_of(tmp_path)))


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["-n", "0", __file__], "error: launch(processes=0): processes must be a whole number of at least 1"),
        (["-n", "2", "--devices-per-process", "0", __file__], "error: launch(devices_per_process=0)"),
        (["-n", "2", "nothing.py"], "error: launch(script='nothing.py'): there is no such file"),
    ],
)
def test_what_cannot_be_launched_is_an_error_of_one_line(capsys, arguments, message):
    assert launch.main(arguments) == 2
    told = capsys.readouterr().err
    assert told.startswith(message) and told.count("\n") == 1
