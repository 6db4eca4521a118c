"""Runs a script as several local processes that form one JAX program.

    python -m jfed.launch -n 4 script.py --its --own arguments

The script needs no changes: before it starts, each process joins the others by `jax.distributed.initialize`, so that
`jax.devices()` and `jfed.mesh.make()` span all processes. Use it to test, or to run, a program for many hosts on the
CPU cores of one machine. Accelerators of one machine need only one process. Slurm, Kubernetes and Cloud TPU start
processes themselves.

Each process computes with its share of the cores, so that the thread pools do not compete.

The processes listen on 127.0.0.1 only, and each compiles its own programs. On CPUs with jax 0.11 or newer it does so in
every run, because processes that read programs from JAX's cache may hang.
"""

import argparse
import contextlib
import os
import re
import runpy
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from jfed._base import _validate
from jfed._distributed import _sigterm
from jfed._host import _machine
from jfed._storage import _files

_GRACE = 3.0  # seconds between the request to end and the kill
_SAVING = 600.0  # the same after SIGTERM, at which runs save their next row
_SHOWN = 40  # lines of output to show per process after a failure


def run(script: str, arguments: Sequence[str] = (), *, processes: int, devices_per_process: int = 1) -> int:
    """Runs a script in several processes on this machine's CPU and waits for all of them.

    The first process has the standard input and output of the caller. The output of the others is kept. If a process
    fails, the end of that output is shown on standard error, each line with the process's number, and the other
    processes are ended. They are also ended if the caller is interrupted or terminated, provided that it runs this
    function in its main thread. After SIGTERM they have ten minutes to save their runs.

    Returns 0, or the exit code of the process that failed first; 128 + n if signal n ended it or the caller.
    """
    for name, value in (("processes", processes), ("devices_per_process", devices_per_process)):
        _validate.at_least_one("launch", name, value, "use 2, for example, for a small test")
    script = str(_files.located(script))
    if not Path(script).is_file():
        raise ValueError(f"launch(script={script!r}): there is no such file. Give the path of a Python script.")

    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{probe.getsockname()[1]}"
    flags = re.sub(r"--xla_force_host_platform_device_count=\d+", "", os.environ.get("XLA_FLAGS", ""))
    flags = f"{flags} --xla_force_host_platform_device_count={devices_per_process}".strip()
    threads = max(_machine.usable_cores() // processes, _machine.FEWEST_THREADS)
    # NPROC is the number of threads of XLA:CPU. Processes are not bound to cores: on a shared machine, a process bound
    # to a busy core would delay all others.
    env = {"NPROC": str(threads)} | os.environ | {"JAX_PLATFORMS": "cpu", "XLA_FLAGS": flags}
    children: list[subprocess.Popen] = []
    grace = _GRACE
    handles_signals = threading.current_thread() is threading.main_thread()  # no other thread may set handlers
    before = {signum: signal.getsignal(signum) for signum in (signal.SIGINT, signal.SIGTERM) if handles_signals}
    if handles_signals:
        signal.signal(signal.SIGTERM, _interrupted)
    with contextlib.ExitStack() as files, ThreadPoolExecutor(processes) as threads:
        logs = [files.enter_context(tempfile.TemporaryFile()) for _ in range(1, processes)]
        outputs = [{}] + [{"stdin": subprocess.DEVNULL, "stdout": log, "stderr": subprocess.STDOUT} for log in logs]
        try:
            for i, output in enumerate(outputs):
                command = [sys.executable, "-m", "jfed.launch", "--child", address, str(processes), str(i)]
                children.append(subprocess.Popen([*command, script, *arguments], env=env, **output))
            # The others may fail soon after the first, so a thread waits for each.
            waits = [threads.submit(child.wait) for child in children]
            failed = next((waits.index(wait) for wait in as_completed(waits) if wait.result()), None)
        except KeyboardInterrupt as interrupt:
            print(f"launch: interrupted, so the {processes} processes are being stopped.", file=sys.stderr)
            grace = _SAVING if signal.SIGTERM in interrupt.args else _GRACE
            return 128 + (signal.SIGTERM if signal.SIGTERM in interrupt.args else signal.SIGINT)
        finally:
            for signum in before:  # a second signal must not leave children behind
                signal.signal(signum, signal.SIG_IGN)
            _end(children, grace)
            for signum, handler in before.items():
                signal.signal(signum, handler)
        if failed is None:
            return 0
        for i, log in enumerate(logs, 1):
            log.seek(0)
            for line in log.read().decode(errors="replace").splitlines()[-_SHOWN:]:
                print(f"[{i}] {line}", file=sys.stderr)
    code = children[failed].returncode
    reason = f"exit code {code}" if code > 0 else f"signal {signal.Signals(-code).name}"
    print(
        f"launch: process {failed} of {processes} ended with {reason}, so the other processes were stopped. Look for "
        "the cause in the output above.",
        file=sys.stderr,
    )
    return code if code > 0 else 128 - code


def main(argv: Sequence[str]) -> int:
    """Runs the command line and returns the exit code."""
    parser = argparse.ArgumentParser(prog="python -m jfed.launch", description=__doc__.splitlines()[0])
    parser.add_argument("-n", "--processes", type=int, required=True, help="number of processes, all on this machine")
    parser.add_argument(
        "--devices-per-process", type=int, default=1, help="virtual CPU devices per process (default 1)"
    )
    parser.add_argument("script", help="Python script to run")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="arguments of the script")
    chosen = parser.parse_args(argv)
    try:
        count, devices = chosen.processes, chosen.devices_per_process
        return run(chosen.script, chosen.arguments, processes=count, devices_per_process=devices)
    except ValueError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2


def _interrupted(signum, frame):
    raise KeyboardInterrupt(signum)


def _end(children: list[subprocess.Popen], grace: float) -> None:
    for child in children:
        child.terminate()
    deadline = time.monotonic() + grace
    while time.monotonic() < deadline and any(child.poll() is None for child in children):
        if any(child.poll() for child in children):  # the others cannot save without it
            deadline = min(deadline, time.monotonic() + _GRACE)
        time.sleep(0.02)
    for child in children:
        child.kill()
        child.wait()


def _child(address: str, processes: int, index: int, script: str, arguments: list[str]) -> None:
    """Joins the other processes, runs the script like `python script.py`, and leaves together with them."""
    import jax

    from jfed._distributed import _processes

    _processes.set_cores(_machine.usable_cores() // processes)
    _processes.set_neighbours(processes)
    jax.distributed.initialize(
        address,
        num_processes=processes,
        process_id=index,
        cluster_detection_method="deactivate",  # even in a Slurm job, only these processes take part
        coordinator_bind_address=address,  # by default it listens to the whole network, without a password
    )
    _machine.avoid_hanging_cache()
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # JAX would catch it and go on
    sys.argv = [script, *arguments]
    sys.path[0] = str(Path(script).resolve().parent)
    code = 0
    try:
        runpy.run_path(script, run_name="__main__")
    except _sigterm.Stopped:
        raise  # at a normal exit, JAX waits until all have saved
    except SystemExit as error:
        if not isinstance(error.code, int | None):
            print(error.code, file=sys.stderr)
        code = error.code if isinstance(error.code, int) else int(error.code is not None)
    except BaseException:
        traceback.print_exc()
        code = 1
    if code:
        # Not sys.exit: JAX would wait for the other processes, which may wait for this one.
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)
    jax.distributed.shutdown()


if __name__ == "__main__":
    if sys.argv[1:2] == ["--child"]:
        _child(sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), sys.argv[5], sys.argv[6:])
    else:
        sys.exit(main(sys.argv[1:]))
