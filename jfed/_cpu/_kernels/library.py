"""Builds the kernels' shared library with the machine's C compiler, keeps it in jfed's cache folder, and loads it.

A library is the file `kernels/<fingerprint>-<checksum>.so`. The fingerprint stands for all that it is built from and
for, and needs no compiler, so a node without one finds what a node with the same processor has built. The checksum
covers the fingerprint and the content. Hence a name has only one right content, and processes that build at the same
time need no lock.

Loading a library runs its code, and a damaged one kills the process. So a library is loaded only if no other user can
change it or a folder above it, its checksum is right, and a child process has survived loading it.
"""

import contextlib
import ctypes
import hashlib
import os
import platform
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax

from jfed._host import _machine

_SOURCE = Path(__file__).with_name("kernels.c")
_PATIENCE = 120.0  # seconds for the compiler

# These follow the flags in $CC, and so undo -Ofast and -ffast-math. -fno-fast-math resets the two flags after it.
_ARITHMETIC = ("-O2", "-fno-fast-math", "-fno-math-errno", "-ffp-contract=fast")
_FLAGS = ("-std=gnu11", *_ARITHMETIC, "-shared", "-fPIC", "-pthread")
_GUARD = """
#if __FAST_MATH__ || __FINITE_MATH_ONLY__ || __ASSOCIATIVE_MATH__
#error the compiler insists on fast math, which loses NaNs and reorders sums
#endif
#if __x86_64__
#include <stdio.h>
#include <stdlib.h>
#define TEXT(macro) #macro
#define NEEDS(macro, name) if (TEXT(macro)[0] == '1' && !__builtin_cpu_supports(name)) lacks(name);
static void lacks(const char *name) {
  fprintf(stderr, "the compiler uses %s, which this processor lacks", name);
  _Exit(1);
}
__attribute__((constructor)) static void check_processor(void) {
  __builtin_cpu_init();
  NEEDS(__AVX__, "avx") NEEDS(__AVX2__, "avx2") NEEDS(__FMA__, "fma") NEEDS(__BMI2__, "bmi2")
  NEEDS(__FMA4__, "fma4") NEEDS(__XOP__, "xop") NEEDS(__AVX512F__, "avx512f") NEEDS(__AVX512VL__, "avx512vl")
  NEEDS(__AVX512BW__, "avx512bw") NEEDS(__AVX512DQ__, "avx512dq") NEEDS(__AVX512VBMI__, "avx512vbmi")
}
#endif
"""  # for flags in $CC that later ones do not undo; a library that fails here ends only the child that tries it
_TRIAL = "import ctypes, os, sys; found = ctypes.CDLL(sys.argv[1]); [found[x] for x in sys.argv[2:]]; os._exit(0)"


class Library(NamedTuple):
    """A loaded library."""

    kernels: dict[str, Any]  # C functions, by the names that kernels.c exports
    why_not_kept: str | None = None  # if it was built for this process alone


def load(c_type: str, is_wanted: Callable[[], bool] = lambda: True) -> Library:
    """Loads the library from the cache, or builds it there, or else builds it in a temporary folder.

    Args:
      c_type: "float" or "double".
      is_wanted: is asked while the compiler runs. False stops the compiler, and raises `SystemExit`.

    Returns:
      The library.

    Raises:
      Exception: of any type, whose text says why there is no library.
    """
    if not hasattr(os, "getuid"):
        raise OSError("the kernels need Linux, macOS or WSL")
    try:
        return Library(_load_from(_machine.cache_folder() / "kernels", c_type, is_wanted))
    except OSError as error:  # also of the compiler, since a full disk makes it fail
        with tempfile.TemporaryDirectory(prefix="jfed-", ignore_cleanup_errors=True) as folder:
            return Library(_load_from(Path(folder), c_type, is_wanted), why_not_kept=str(error))


def compiler() -> list[str]:
    """The command of the C compiler: `$CC`, or else the first of `cc`, `gcc` and `clang` that is installed."""
    try:
        given = shlex.split(os.environ.get("CC", ""))
    except ValueError as error:
        raise ValueError(f"CC={os.environ['CC']!r} is not a command: {error}") from error
    if given:
        return given
    for name in ("cc", "gcc", "clang"):
        if shutil.which(name):
            return [name]
    raise FileNotFoundError("there is no C compiler")


def has_wide_vectors() -> bool:
    """Whether the processor has vectors of 64 bytes. Blocks are cut to suit them; a wrong answer costs only speed."""
    return any("avx512f" in line.split() for line in _machine.processor())


def _load_from(folder: Path, c_type: str, is_wanted: Callable[[], bool]) -> dict[str, Any]:
    """The kernels of a good library in a folder, which is built if there is none."""
    folder = _machine.private_folder(folder)
    if os.statvfs(folder).f_flag & getattr(os, "ST_NOEXEC", 0):
        raise PermissionError(f"{folder} is on a disk that is mounted noexec")
    fingerprint = _fingerprint(c_type)
    for kept in folder.glob(f"{fingerprint}*.so"):
        with contextlib.suppress(OSError):
            if _machine.is_private(kept) and kept.is_file() and kept.name == _name(fingerprint, kept):
                _try_in_child(kept)
                return _open(kept)
            kept.unlink()
    with tempfile.TemporaryDirectory(prefix="building-", dir=folder, ignore_cleanup_errors=True) as scratch:
        built = _compile(Path(scratch), c_type, is_wanted)
        _try_in_child(built)
        built.chmod(0o755)
        kept = folder / _name(fingerprint, built)
        # On NFS, replacing a file kills the processes of other nodes that have loaded it.
        if not (kept.is_file() and _machine.is_private(kept) and kept.read_bytes() == built.read_bytes()):
            built.replace(kept)
    return _open(kept)


def _name(fingerprint: str, library: Path) -> str:
    """The name that a library with this content must have."""
    checksum = hashlib.sha256(fingerprint.encode() + library.read_bytes()).hexdigest()[:32]
    return f"{fingerprint}-{checksum}.so"


def _fingerprint(c_type: str) -> str:
    """A checksum of all that a library depends on, except the compiler's version."""
    interface = Path(jax.ffi.include_dir()) / "xla" / "ffi" / "api" / "c_api.h"
    texts = [path.read_bytes() for path in (interface, *sorted(_SOURCE.parent.glob("*.[ch]")))]
    machine = sys.platform, platform.machine(), platform.libc_ver(), _machine.processor()
    command = os.environ.get("CC", "").strip(), _FLAGS, _GUARD, c_type
    return hashlib.sha256(repr((machine, command, texts)).encode()).hexdigest()[:20]


def _compile(scratch: Path, c_type: str, is_wanted: Callable[[], bool]) -> Path:
    """Compiles the library into an empty folder, for this very processor if the compiler can."""
    built, guard = scratch / "library", scratch / "guard.c"
    guard.write_text(_GUARD, encoding="utf-8")
    native = "-march=native" if platform.machine().lower() in ("x86_64", "amd64") else "-mcpu=native"
    command = [*compiler(), *_FLAGS, f"-DREAL={c_type}", f"-I{jax.ffi.include_dir()}"]
    files = [str(guard), str(_SOURCE), "-o", str(built), "-lm"]
    try:
        _run([*command, native, *files], scratch, is_wanted)
    except ChildProcessError:
        _run([*command, *files], scratch, is_wanted)
    if not built.is_file():
        raise FileNotFoundError(f"{command[0]} wrote no library")
    return built


def _run(command: list[str], scratch: Path, is_wanted: Callable[[], bool]) -> None:
    """Runs the compiler, and stops it with all its children if it hangs or is no longer wanted."""
    log, deadline = scratch / "log", time.monotonic() + _PATIENCE
    environment = os.environ | {"TMPDIR": str(scratch)}  # other users must not reach the object files either
    with log.open("wb") as file:
        process = subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=file, stderr=file, env=environment, start_new_session=True
        )
    try:
        while process.poll() is None:
            if not is_wanted():
                raise SystemExit
            if time.monotonic() > deadline:
                raise RuntimeError(f"{command[0]} did not end within {_PATIENCE:g} seconds")
            time.sleep(0.02)
    finally:
        if process.returncode is None:
            with contextlib.suppress(OSError):  # it has just ended
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    _check(command[0], process.returncode, log.read_bytes())


def _try_in_child(library: Path) -> None:
    """Raises unless a library loads and has all kernels. Some end the process instead, as AddressSanitizer's may."""
    command = [sys.executable, "-S", "-P", "-c", _TRIAL, str(library), *_symbols().values()]
    ran = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=_PATIENCE)
    _check("loading the library", ran.returncode, ran.stderr)


def _check(what: str, status: int, output: bytes) -> None:
    """Raises with the most telling line of a process that has failed."""
    if status:
        lines = output.decode(errors="replace").strip().splitlines()
        telling = [line for line in lines if "error" in line.lower()] or lines
        raise ChildProcessError(": ".join([f"{what} ended with status {status}", *telling[:1]]))


def _symbols() -> dict[str, str]:
    """The library's symbol for each kernel."""
    names = re.findall(r"^EXPORT\((\w+)\)", _SOURCE.read_text(encoding="utf-8"), re.MULTILINE)
    return {name: f"jfed_{name}" for name in names}


def _open(library: Path) -> dict[str, Any]:
    """Loads a library, and keeps the floating-point mode: one that was linked with -Ofast turns on flush-to-zero."""
    libm, mode = ctypes.CDLL(None), ctypes.create_string_buffer(1024)  # larger than any fenv_t
    libm.fegetenv(mode)
    try:
        loaded = ctypes.CDLL(str(library))
    finally:
        libm.fesetenv(mode)
    return {name: loaded[symbol] for name, symbol in _symbols().items()}
