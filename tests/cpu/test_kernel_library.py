"""How the library of CPU kernels is built, kept, checked and done without."""

import os
import pathlib
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from types import SimpleNamespace
from unittest import mock

import jax
import numpy as np
import pytest
from jax.extend.core import Primitive
from jax.interpreters import mlir

from jfed import data
from jfed._cpu import _kernels
from jfed._cpu._kernels import library
from jfed._host import _machine

slow = pytest.mark.slow
SLOWER = "models and robust aggregators are slower without jfed's CPU kernels"
STRANGER = 54321  # the id of another user or group
SOURCE = """
#define EXPORT(kernel) int jfed_##kernel(void) { return kernel(); }
static volatile REAL zero;
static int size(void) { return sizeof(REAL); }
static int sees_nan(void) { REAL x = zero / zero; return x != x; }
EXPORT(size)
EXPORT(sees_nan)
"""


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    """An empty cache, sources that compile at once, and a process that has loaded nothing."""
    if not shutil.which("cc"):
        pytest.skip("needs a C compiler")
    for name in ("sources", "temporary"):
        (tmp_path / name).mkdir(mode=0o700)
    (tmp_path / "sources" / "kernels.c").write_text(SOURCE)
    monkeypatch.setattr(library, "_SOURCE", tmp_path / "sources" / "kernels.c")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "temporary"))
    for thread in threading.enumerate():
        if thread.name == "jfed builds kernels":
            thread.join()
    monkeypatch.setattr(_kernels, "_outcomes", {})
    monkeypatch.setattr(_kernels, "_said", set())
    monkeypatch.setattr(jax.ffi, "register_ffi_target", mock.Mock())
    monkeypatch.setenv("JFED_CACHE", str(tmp_path / "a cache"))
    for name in ("CC", "JFED_KERNELS"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path / "a cache"


@pytest.fixture
def script_as_compiler(tmp_path, monkeypatch):
    def install(text):
        (tmp_path / "compiler").write_text(text)
        monkeypatch.setenv("CC", shlex.join(["sh", str(tmp_path / "compiler")]))

    return install


@pytest.fixture
def opened(monkeypatch):
    """The files that this process loads."""
    paths, open_ = [], library._open
    monkeypatch.setattr(library, "_open", lambda path: paths.append(path) or open_(path))
    return paths


def size(c_type="float"):
    return library.load(c_type).kernels["size"]()


def kept(cache):
    """Builds the library, and returns the only file of the cache."""
    assert library.load("float").why_not_kept is None
    (path,) = cache.glob("kernels/*")
    return path


def notice(capsys, available):
    """The only line that is printed, however often and for whichever dtype the kernels are asked for."""
    assert [_kernels.is_available(dtype) for dtype in ("float32", "float64", "float32")] == [available] * 3
    (line,) = capsys.readouterr().err.splitlines()
    assert (SLOWER in line) != available
    return line


def pretend(monkeypatch, path, **changed):
    """Changes the owner or group that a path appears to have, for which a test lacks the rights."""
    lstat = pathlib.Path.lstat

    def pretended(self):
        status = lstat(self)
        fields = {name: getattr(status, name) for name in ("st_mode", "st_uid", "st_gid")}
        return SimpleNamespace(**fields | changed) if self == path else status

    monkeypatch.setattr(pathlib.Path, "lstat", pretended)


# Keeping.


def test_a_library_is_built_once_for_each_dtype_source_and_command(cache, monkeypatch):
    assert [size("float"), size("double")] == [4, 8] and len(list(cache.glob("kernels/*"))) == 2
    with mock.patch.object(library, "_compile", side_effect=AssertionError):
        assert size() == 4
    library._SOURCE.write_text(SOURCE.replace("sizeof(REAL)", "SIZE").replace("static v", '#include "a.h"\nstatic v'))
    for number in (7, 9):
        library._SOURCE.with_name("a.h").write_text(f"#ifndef SIZE\n#define SIZE {number}\n#endif\n")
        assert size() == number
    monkeypatch.setenv("CC", "cc -DSIZE=11")
    assert size() == 11


def test_a_node_without_a_compiler_uses_the_library_of_the_same_processor_only(tmp_path, monkeypatch):
    monkeypatch.setattr(_machine, "_CPU_INFO", tmp_path / "cpuinfo")
    _machine._CPU_INFO.write_text("processor\t: 0\ncpu MHz\t: 2445\nflags\t\t: sse2 avx2\n")
    size()
    monkeypatch.setenv("PATH", "")
    monkeypatch.setattr("platform.node", lambda: "another node")
    _machine._CPU_INFO.write_text("processor\t: 0\ncpu MHz\t: 800\nflags\t\t: sse2 avx2\n" * 2)
    assert size() == 4
    _machine._CPU_INFO.write_text("processor\t: 0\ncpu MHz\t: 2445\nflags\t\t: sse2\n")
    with pytest.raises(FileNotFoundError, match="no C compiler"):
        size()


def test_machines_that_do_not_describe_their_processors_share_no_library(tmp_path, monkeypatch):
    monkeypatch.setattr(_machine, "_CPU_INFO", tmp_path / "missing")
    first = library._fingerprint("float")
    monkeypatch.setattr("platform.node", lambda: "another node")
    assert library._fingerprint("float") != first


def test_a_library_that_another_process_has_kept_meanwhile_is_not_replaced(cache, monkeypatch):
    path = kept(cache)
    before = path.stat().st_ino
    monkeypatch.setattr(pathlib.Path, "glob", lambda *_, glob=pathlib.Path.glob: [] if ".so" in _[1] else glob(*_))
    assert size() == 4 and path.stat().st_ino == before


# Damage.


def rewrite(path, content):
    path.unlink()  # this process has mapped the old file
    path.write_bytes(content)
    path.chmod(0o755)


DAMAGE = {
    "empty": lambda content: b"",
    "cut short": lambda content: content[: len(content) // 2],
    "a flipped bit": lambda content: content[:5000] + bytes([content[5000] ^ 1]) + content[5001:],
    "a zeroed page": lambda content: content[:4096] + bytes(4096) + content[8192:],
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_a_damaged_library_is_built_again_without_being_run(damage, cache, monkeypatch):
    path = kept(cache)
    damaged, tried = DAMAGE[damage](path.read_bytes()), []
    rewrite(path, damaged)
    monkeypatch.setattr(library, "_try_in_child", lambda path: tried.append(path.read_bytes()))
    assert kept(cache).read_bytes() != damaged and damaged not in tried


@pytest.mark.parametrize("with_its_checksum", [False, True])
def test_another_library_in_its_place_is_not_loaded(with_its_checksum, cache, opened):
    assert [size("float"), size("double")] == [4, 8]
    single, double = opened
    single.unlink()
    name = single.name.partition("-")[0] + "-" + double.name.partition("-")[2]
    double.rename(single.with_name(name) if with_its_checksum else single)
    content = next(cache.glob("kernels/*")).read_bytes()
    assert kept(cache).read_bytes() != content
    assert library._open(shutil.copy(kept(cache), cache / "never loaded"))["size"]() == 4


@pytest.mark.parametrize("checksum", ["", "-0123"])
def test_a_library_with_a_missing_or_wrong_checksum_is_built_again(checksum, cache):
    path = kept(cache)
    renamed = path.rename(path.with_stem(library._fingerprint("float") + checksum))
    assert kept(cache) != renamed


def test_a_library_that_lacks_a_kernel_is_neither_loaded_nor_kept(cache, capsys, opened):
    library._SOURCE.write_text(SOURCE + "#if 0\nEXPORT(absent)\n#endif\n")
    assert "jfed_absent" in notice(capsys, available=False) and not opened and not list(cache.glob("kernels/*"))


def test_a_library_that_ends_the_process_is_not_loaded(capsys):
    library._SOURCE.write_text(SOURCE + "void _exit(int);\n__attribute__((constructor)) void end(void) { _exit(3); }\n")
    assert "status 3" in notice(capsys, available=False)


# Other users.


@pytest.mark.parametrize("how", ["writable", "of another user", "a link", "a pipe"])
def test_a_library_that_others_could_have_written_is_built_again(how, cache, tmp_path, monkeypatch):
    path = kept(cache)
    if how == "writable":
        path.chmod(0o666)
    elif how == "of another user":
        pretend(monkeypatch, path, st_uid=STRANGER)
    elif how == "a link":
        path.symlink_to(path.rename(tmp_path / "elsewhere"))
    else:
        path.unlink()
        os.mkfifo(path, 0o600)
    with mock.patch.object(library, "_compile", wraps=library._compile) as compile_:
        assert kept(cache).lstat().st_mode == 0o100755 and compile_.call_count == 1


@pytest.mark.parametrize(
    ("level", "changed"),
    [
        (0, {"st_mode": 0o41777}),
        (0, {"st_uid": STRANGER}),
        (1, {"st_mode": 0o40775, "st_gid": STRANGER}),
        (2, {"st_mode": 0o40757}),
    ],
)
def test_a_cache_that_others_can_change_is_not_used_and_one_line_says_so(level, changed, cache, opened, capsys):
    folder = kept(cache).parents[level]
    private = pathlib.Path(tempfile.mkdtemp(dir=cache.parents[1]))  # not below the folder
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(private))
        pretend(patch, folder, **changed)
        assert f"other users can write to {folder})" in notice(capsys, available=True)
    assert all(path.is_relative_to(private) for path in opened[1:]) and not list(private.iterdir())


@pytest.mark.parametrize("changed", [{"st_uid": 0}, {"st_uid": 0, "st_mode": 0o41777}])
def test_folders_of_root_and_sticky_folders_above_the_cache_are_trusted(changed, cache, monkeypatch):
    pretend(monkeypatch, cache.parent, **changed)
    assert _machine.private_folder(cache) == cache


@pytest.mark.parametrize(
    ("gid", "name", "members", "attributes", "trusted"),
    [
        (1000, "ada", [], [], True),
        (1000, "ada", ["ada", "bob"], [], False),
        (1000, "users", [], [], False),
        (1000, "ada", [], ["system.posix_acl_access"], False),
        (0, "ada", [], [], False),
    ],
)
def test_a_group_may_write_only_if_it_is_the_users_alone(gid, name, members, attributes, trusted, cache, monkeypatch):
    cache.mkdir()
    pretend(monkeypatch, cache, st_mode=0o40775, st_gid=gid)
    monkeypatch.setattr("pwd.getpwuid", lambda uid: SimpleNamespace(pw_name="ada", pw_gid=gid))
    monkeypatch.setattr("grp.getgrgid", lambda gid: SimpleNamespace(gr_name=name, gr_mem=members))
    monkeypatch.setattr(os, "listxattr", lambda path: attributes, raising=False)
    assert _machine.is_private(cache) == trusted


def test_a_link_to_the_cache_is_judged_by_where_it_leads(cache, tmp_path, opened):
    target = tmp_path / "disk" / "cache"
    _machine.private_folder(target)
    cache.symlink_to(target)
    assert kept(cache).resolve() == opened[0]
    target.parent.chmod(0o777)
    assert str(target.parent) in library.load("float").why_not_kept


def test_a_temporary_folder_that_others_can_change_is_not_used_either(cache, capsys):
    os.chmod(tempfile.tempdir, 0o777)
    kept(cache)
    cache.chmod(0o777)
    assert "other users can write" in notice(capsys, available=False)


def test_folders_that_jfed_creates_are_trusted_whatever_the_umask(cache, monkeypatch):
    monkeypatch.setenv("JFED_CACHE", str(cache / "below"))
    umask = os.umask(0)
    try:
        (_machine.cache_folder() / "compiled").mkdir(parents=True)  # as JAX does before any kernel is built
        assert _machine.is_private(kept(cache / "below"))
    finally:
        os.umask(umask)


def test_a_library_for_instructions_that_the_processor_lacks_is_not_loaded(monkeypatch, capsys):
    features = " ".join(_machine.processor()).split()
    if "sse2" not in features or "xop" in features:
        pytest.skip("needs an x86 processor without XOP")
    monkeypatch.setenv("CC", "cc -mxop")
    assert "which this processor lacks" in notice(capsys, available=False)


# Folders that do not work.


@pytest.fixture
def no_home(monkeypatch):
    for name in ("HOME", "XDG_CACHE_HOME", "JFED_CACHE", "JFED_DATA"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("pwd.getpwuid", mock.Mock(side_effect=KeyError("uid not found")))


def test_without_a_home_folder_the_cache_is_a_private_temporary_folder(no_home, capsys):
    folder = _machine.cache_folder()
    assert folder.parent == pathlib.Path(tempfile.tempdir) and kept(folder)
    folder.chmod(0o777)
    assert not _machine.cache_folder().exists() and "no-home-folder" in notice(capsys, available=True)


@pytest.mark.parametrize("name", ["mnist", "cifar10", "femnist"])
def test_without_a_home_folder_data_sets_are_still_looked_for(name, no_home, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(_machine, "optional", mock.Mock())
    with pytest.raises(FileNotFoundError, match="Looked in"):
        getattr(data, name)()


def test_a_cache_that_is_a_file_is_done_without(cache, capsys):
    cache.write_text("a file where the folder should be")
    assert "set JFED_CACHE" in notice(capsys, available=True)


def test_a_full_cache_is_done_without(script_as_compiler, cache, capsys):
    script_as_compiler('case "$*" in *"a cache"*) echo "error: No space left on device"; exit 1;; esac; exec cc "$@"')
    assert "No space left" in notice(capsys, available=True) and not list(cache.glob("kernels/*"))


def test_a_read_only_cache_is_read_and_else_done_without(cache, monkeypatch):
    def refusing(path, *args, mkdir=os.mkdir):
        if pathlib.Path(path).is_relative_to(cache):
            raise OSError("Read-only file system")
        mkdir(path, *args)

    kept(cache)
    monkeypatch.setattr(os, "mkdir", refusing)
    assert [library.load(c_type).why_not_kept for c_type in ("float", "double")] == [None, "Read-only file system"]


@pytest.mark.skipif(not hasattr(os, "ST_NOEXEC"), reason="needs Linux")
def test_one_folder_that_may_hold_programs_is_enough(cache, monkeypatch, capsys):
    def mount_noexec(folder):
        flags = {True: os.ST_NOEXEC, False: 0}
        monkeypatch.setattr(os, "statvfs", lambda path: SimpleNamespace(f_flag=flags[path.is_relative_to(folder)]))

    mount_noexec(tempfile.tempdir)
    kept(cache)
    mount_noexec(cache)
    assert "noexec" in library.load("float").why_not_kept
    mount_noexec("/")
    assert "noexec" in notice(capsys, available=False)


# Compilers.


@pytest.mark.parametrize(
    ("compiler", "reason"),
    [
        ("no-such-compiler", "no-such-compiler"),
        ("false", "status 1"),
        ("true", "wrote no library"),
        ("cc '-O2", "is not a command"),
        ("/", "'/'"),
        ("cc -m32", "status 1"),
        (r"""sh -c 'printf "first\nerror: \377\nlast" >&2; exit 2'""", "error: \ufffd"),
    ],
)
def test_without_a_working_compiler_one_line_says_so_and_xla_computes(compiler, reason, cache, monkeypatch, capsys):
    monkeypatch.setenv("CC", compiler)
    doubled = Primitive("doubled")
    doubled.def_abstract_eval(lambda x: x)
    mlir.register_lowering(doubled, _kernels.lowering(native=None, plain=lambda x: 2 * x))
    assert jax.jit(doubled.bind)(np.float32(2)) == 4
    line = notice(capsys, available=False)
    assert reason in line and "install gcc or clang" in line and not list(cache.glob("kernels/*"))


@pytest.mark.parametrize("compiler", ["", "  "])
def test_a_blank_command_means_the_default_compiler(compiler, monkeypatch):
    monkeypatch.setenv("CC", compiler)
    assert size() == 4


def test_a_compiler_that_does_not_know_the_processor_builds_for_any(script_as_compiler):
    script_as_compiler('case "$*" in *=native*) exit 1;; esac; exec cc "$@"')
    assert size() == 4


def test_a_compiler_that_hangs_is_stopped_with_its_children(script_as_compiler, tmp_path, monkeypatch):
    script_as_compiler(f"(sleep 0.5; touch '{tmp_path}/survived') & wait")
    monkeypatch.setattr(library, "_PATIENCE", 0.1)
    with pytest.raises(RuntimeError, match="did not end"):
        size()
    time.sleep(0.6)
    assert not (tmp_path / "survived").exists()


@pytest.mark.parametrize("flag", ["-ffast-math", "-Ofast", "-ffinite-math-only", "-funsafe-math-optimizations"])
def test_fast_math_neither_hides_nans_nor_flushes_small_numbers_to_zero(flag, monkeypatch):
    monkeypatch.setenv("CC", f"cc {flag}")
    assert library.load("float").kernels["sees_nan"]()
    assert (np.float32(1e-37) / np.float32(100)).view(np.int32) != 0


def test_a_compiler_that_insists_on_fast_math_is_refused(script_as_compiler, capsys):
    script_as_compiler('exec cc "$@" -ffast-math')
    assert "fast math" in notice(capsys, available=False)


def test_on_windows_one_line_says_so(monkeypatch, capsys):
    with monkeypatch.context() as patch:
        patch.delattr(os, "getuid")
        assert _machine.cache_folder().is_dir() and "WSL" in notice(capsys, available=False)


# Threads and processes.


def test_an_error_in_the_background_is_told_once_a_kernel_is_needed(monkeypatch, capsys):
    started, go_on = threading.Event(), threading.Event()

    def failing(*args):
        started.set()
        go_on.wait(10)
        raise KeyError("in the background" if threading.current_thread() is not threading.main_thread() else "")

    monkeypatch.setattr(library, "load", failing)
    monkeypatch.setattr(_machine, "is_accelerated", lambda config: False)
    _kernels.prepare.__wrapped__()
    assert started.wait(10) and not capsys.readouterr().err
    go_on.set()
    assert "in the background" in notice(capsys, available=False)


def test_without_a_further_thread_the_first_use_builds(monkeypatch):
    monkeypatch.setattr(threading.Thread, "start", mock.Mock(side_effect=RuntimeError("can't start new thread")))
    _kernels.prepare.__wrapped__()
    assert _kernels.is_available("float32")


def start(code):
    """Starts a process that has the small sources too."""
    head = "import os, pathlib, sys, threading, time\nfrom jfed._cpu import _kernels\n"
    head += f"_kernels.library._SOURCE = pathlib.Path({str(library._SOURCE)!r})\n"
    return subprocess.Popen([sys.executable, "-W", "ignore", "-c", head + code], stderr=subprocess.PIPE, text=True)


def assert_ends_quietly(process):
    assert (process.communicate(timeout=60)[1], process.returncode) == ("", 0)


@slow
def test_a_process_that_ends_during_the_build_neither_waits_nor_leaves_files(script_as_compiler, cache):
    script_as_compiler("sleep 100")
    assert_ends_quietly(start("_kernels.prepare()\ntime.sleep(0.5)"))
    assert not list((cache / "kernels").iterdir())


@slow
def test_a_thread_that_outlives_the_main_thread_has_the_kernels(script_as_compiler):
    script_as_compiler('sleep 1; exec cc "$@"')
    ask = "lambda: os._exit(not _kernels.is_available('float32'))"
    assert_ends_quietly(start(f"_kernels.prepare()\nthreading.Timer(0.3, {ask}).start()"))


@slow
def test_a_process_that_is_forked_during_the_build_has_the_kernels(script_as_compiler):
    script_as_compiler('sleep 1; exec cc "$@"')
    ask = "sys.exit(os.wait()[1] > 0 if os.fork() else not _kernels.is_available('float32'))"
    assert_ends_quietly(start(f"_kernels.prepare()\ntime.sleep(0.1)\n{ask}"))


@slow
def test_processes_that_build_at_once_all_have_the_kernels(script_as_compiler, cache, tmp_path):
    wait_for_all = f"touch {tmp_path}/at.$$; until [ $(ls {tmp_path}/at.* | wc -l) -ge 3 ]; do sleep 0.05; done"
    script_as_compiler(f'{wait_for_all}; exec cc "$@"')
    for process in [start("sys.exit(not _kernels.is_available('float32'))") for _ in range(3)]:
        assert_ends_quietly(process)
    assert {path.suffix for path in cache.glob("kernels/*")} == {".so"}


@slow
def test_a_library_with_sanitizers_loads_once_their_runtime_is_preloaded(monkeypatch):
    runtime = subprocess.check_output(["cc", "-print-file-name=libasan.so"], text=True).strip()
    if not os.path.isabs(runtime):
        pytest.skip("needs gcc's AddressSanitizer")
    monkeypatch.setenv("CC", "cc -fsanitize=address,undefined")
    with monkeypatch.context() as patch:
        patch.setenv("LD_PRELOAD", runtime)
        patch.setenv("ASAN_OPTIONS", "detect_leaks=0")
        assert_ends_quietly(start("sys.exit(not _kernels.is_available('float32'))"))
    with pytest.raises(ChildProcessError, match="ASan"):
        size()
