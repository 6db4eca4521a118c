"""Peers as processes: their environments, their commands and answers, and their failures.

A signal stops every peer that has no work, so that its polling and spinning take no time from the one that trains.
"""

import json
import os
import re
import selectors
import signal
import subprocess
import sys
import time
import venv
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

HERE = Path(__file__).parent
ENVIRONMENTS = {
    "fedjax": ("fedjax==0.0.17", "jax==0.5.3", "jaxlib==0.5.3"),
    "pfl": ("pfl==0.6.0", "torch==2.14.1"),
    "flower": ("flwr[simulation]==1.42.0", "torch==2.14.1", "numpy==2.5.5"),
    "torch": ("torch==2.14.1", "blazefl==2.0.3", "numpy==2.5.5"),
}
"""The packages that pip installs into each environment."""

SETTINGS = {
    # Threads that spin while they wait take cores from working ones.
    "OMP_WAIT_POLICY": "passive",
    "FLWR_TELEMETRY_ENABLED": "0",
    "RAY_USAGE_STATS_ENABLED": "0",
}


class Failed(Exception):
    """A peer that crashed, hung or could not be set up; its text is one line."""


class Process(NamedTuple):
    """A running peer, in a process group of its own."""

    popen: subprocess.Popen
    log: Path  # its stderr
    patience: float  # seconds it may be silent
    starting: float = 0.0  # seconds that it took to import its packages and to open the arrays


def start(
    script: str,
    environment: str | Path | None,
    spec: dict[str, Any],
    folder: Path,
    *,
    venvs: Path,
    patience: float,
    checkout: Path = HERE.parents[1],
    variables: Mapping[str, str] | None = None,
):
    """Starts `peers/<script>.py` and waits until it has its arrays.

    Args:
      script: its name.
      environment: a key of `ENVIRONMENTS`, or the path of an interpreter; None for this interpreter.
      spec: the job, see `protocol.load`.
      folder: for its files; must not exist.
      venvs: folder of the environments, which are made if they are missing.
      patience: seconds until a silent peer counts as hung.
      checkout: from which the peer imports jfed. Its cache is empty.
      variables: further environment variables.

    Returns:
      A `Process`.

    Raises:
      Failed: if the environment cannot be made or the peer does not start.
    """
    python = _python_of(environment, venvs)
    folder.mkdir()
    (folder / "spec.json").write_text(json.dumps(spec))
    places = {"PYTHONPATH": str(checkout.absolute()), "JFED_CACHE": str(folder / "cache")}
    began = time.perf_counter()
    with open(folder / "stderr.txt", "w") as log:
        popen = subprocess.Popen(
            [str(python), str(HERE / f"{script}.py"), str(folder / "spec.json")],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            env=os.environ | SETTINGS | places | dict(variables or {}),
            text=True,
            cwd=folder,
            start_new_session=True,
        )
    process = Process(popen, folder / "stderr.txt", patience)
    _receive(process)
    return process._replace(starting=time.perf_counter() - began)


def ask(process: Process, command: str) -> dict:
    """Wakes a peer, sends a command, and stops the peer once it has answered.

    Raises:
      Failed: if it dies or stays silent.
    """
    _signal(process, signal.SIGCONT)
    try:
        print(command, file=process.popen.stdin, flush=True)
    except OSError:
        pass  # the peer has ended, and the missing answer raises the error
    return _receive(process)


def kill(process: Process) -> None:
    """Ends a peer and all processes that it started."""
    _signal(process, signal.SIGKILL)
    process.popen.wait()


def _receive(process: Process) -> dict:
    with selectors.DefaultSelector() as selector:
        selector.register(process.popen.stdout, selectors.EVENT_READ)
        ready = selector.select(process.patience)
    line = process.popen.stdout.readline() if ready else ""
    if not line:
        kill(process)
        log = process.log.read_text(errors="replace")
        raise Failed(_last_error(log) if ready else f"silent for {process.patience:.0f} s")
    _signal(process, signal.SIGSTOP)
    return json.loads(line)


def _signal(process: Process, number: int) -> None:
    try:
        os.killpg(process.popen.pid, number)
    except ProcessLookupError:
        pass


def _last_error(log: str) -> str:
    """The line of a log that names the last error, or else its last line."""
    lines = [line.strip() for line in log.splitlines() if line.strip()] or ["ended without a message"]
    named = [line for line in lines if re.search(r"\b\w*(Error|Exception)\b: ", line)]
    return (named or lines)[-1][:120]


def _python_of(environment: str | Path | None, venvs: Path) -> Path:
    """The interpreter of an environment, which is made if it is missing."""
    if environment is None:
        return Path(sys.executable)
    if isinstance(environment, Path):
        return environment.absolute()
    place = venvs.absolute() / environment
    python = place / "bin" / "python"
    if not (place / "pyvenv.cfg").is_file():
        print(f"making {place} with {', '.join(ENVIRONMENTS[environment])}", file=sys.stderr)
        venv.create(place, with_pip=True, clear=True)
        install = [str(python), "-m", "pip", "install", "--quiet", *ENVIRONMENTS[environment]]
        done = subprocess.run(install, stderr=subprocess.PIPE, text=True)
        if done.returncode:
            (place / "pyvenv.cfg").unlink()  # so that the next run tries again
            raise Failed(_last_error(done.stderr))
    return python
