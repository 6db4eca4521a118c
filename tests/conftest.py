"""Every test sees eight CPU devices, and an array shape that merely happens to broadcast is an error.

If `JAX_PLATFORMS` names an accelerator first, tests run there; one_device.py lists those that can.
"""

import gc
import os
import sys
import tempfile
from pathlib import Path

os.environ.setdefault("JAX_PLATFORMS", "cpu")
os.environ["XLA_FLAGS"] = os.environ.get("XLA_FLAGS", "") + " --xla_force_host_platform_device_count=8"
if os.environ["JAX_PLATFORMS"].startswith(("cuda", "rocm", "gpu", "tpu")):
    os.environ.setdefault("JAX_DEFAULT_MATMUL_PRECISION", "highest")  # tolerances are those of float32
    os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")  # other workers share the GPU
else:
    # Half of the time goes into compiling. Unoptimised programs compile in two thirds of it, and compute as fast on
    # small arrays.
    os.environ["XLA_FLAGS"] += (
        " --xla_backend_optimization_level=0"
        " --xla_llvm_disable_expensive_passes=true"
        " --xla_cpu_parallel_codegen_split_count=1"  # the other cores run other tests
    )
os.environ.setdefault("JAX_ENABLE_COMPILATION_CACHE", "false")  # writing takes longer than a run gains
os.environ.setdefault("JFED_CACHE_MB", "0")
os.environ["JFED_STRICT"] = "1"
# Scripts run in a home of their own, where Matplotlib would look for all fonts again.
os.environ.setdefault("MPLCONFIGDIR", f"{tempfile.gettempdir()}/jfed-tests-matplotlib-{os.getuid()}")
# README's command installs without bytecode, since little is imported. Each process must not compile that again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

import essentials
import jax
import numpy as np
import one_device
import pytest

jax.config.update("jax_numpy_rank_promotion", "raise")
jax.config.update("jax_traceback_in_locations_limit", 0)  # only profilers read them
gc.set_threshold(100_000, 20, 100)  # tracing makes many objects: looking for garbage took a tenth of the time

HERE = Path(__file__).parent
WITHOUT_WHEELS = {"dp_accounting", "h5py", "jax_privacy", "pymetis"} if sys.version_info >= (3, 15) else set()
LEFT_OUT = {
    (file, name) for file, *names in map(str.split, (HERE / "left_out.txt").read_text().splitlines()) for name in names
}
collect_ignore = ["accelerators.py", "drawn_rounds.py"]  # scripts that set their own environment
collect_ignore.append("released/eager.py")  # which needs PyTorch

# Memory mappings of a process at which its programs are dropped. Linux allows 65,530, and slow cases need more room.
MANY, MANY_WITH_SLOW_CASES = 40_000, 20_000
NEARLY_ALL = 50_000  # slow cases then drop even the programs that they share


def approx(expected, *args, of_pytest=pytest.approx, **kwargs):
    """`pytest.approx`, which in pytest 9.2 raises errors for JAX's arrays, also for scalars in a list or a dict."""

    def plain(x):
        return x.item() if isinstance(x, jax.Array | np.ndarray) and x.ndim == 0 else x

    if isinstance(expected, jax.Array):
        expected = np.asarray(expected)
    elif isinstance(expected, dict):
        expected = {name: plain(x) for name, x in expected.items()}
    elif type(expected) in (list, tuple):
        expected = type(expected)(map(plain, expected))
    return of_pytest(expected, *args, **kwargs)


pytest.approx = approx


@pytest.fixture
def pretended_gpu(monkeypatch):
    """Lets jfed write the programs of a GPU, which then run on the CPU."""
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")


@pytest.fixture
def pretended_cudnn(monkeypatch):
    """Lets JAX trace and lower cuDNN's attention, which cannot run."""
    from jax._src.cudnn import fused_attention_stablehlo

    monkeypatch.setattr(fused_attention_stablehlo, "check_cudnn_version", lambda: 91000)
    monkeypatch.setattr(fused_attention_stablehlo, "check_compute_capability", lambda least: least == "8.0")


@pytest.fixture
def with_kernel(pretended_gpu, pretended_cudnn, monkeypatch):
    """Lets jfed's attention run stand-ins for cuDNN's kernels; returns a function that installs other ones."""
    from helpers import fused_kernels

    fused_kernels.install(monkeypatch)
    return lambda **kernels: fused_kernels.install(monkeypatch, **kernels)


def group_of(item):
    """Returns the name of the programs that a test shares with others, if it does."""
    return next((mark.args[0] for mark in item.iter_markers("xdist_group")), "")


def below_tests(path):
    return Path(os.path.relpath(path, HERE)).as_posix()


def is_long(item):
    """Returns whether README's command leaves a test out."""
    return not essentials.holds(below_tests(item.path), item.name)


def pytest_configure(config):
    """Makes tests strict, as `JFED_STRICT` does for the programs that they start."""
    config.addinivalue_line("filterwarnings", "error::jfed.messages.ResultInDoubt")
    if not runs_long_tests(config):
        config.option.loadscopereorder = False  # xdist would begin with the files that have the most cases


def pytest_addoption(parser):
    parser.addoption("--long", action="store_true", help="also run the tests that are not in essentials.py")
    parser.addoption("--every-case", action="store_true", help="run the slow cases too")
    parser.addoption("--further", action="store_true", help="run the tests that CI adds to those of essentials.py")


def runs_slow_cases(config):
    """Returns whether the command asks for slow cases, by `--every-case` or by naming tests."""
    asked_for = config.option.every_case or config.option.markexpr or config.option.keyword
    return bool(asked_for) or any("::" in arg for arg in config.args)


def runs_long_tests(config):
    """Returns whether the command asks for more than the essentials, by `--long`, by a path or by slow cases."""
    return bool(config.option.long or config.option.further or config.option.file_or_dir) or runs_slow_cases(config)


def pytest_ignore_collect(collection_path, config):
    """Saves importing the files of which no test would run."""
    if runs_long_tests(config) or collection_path.suffix != ".py":
        return None
    return below_tests(collection_path) not in essentials.WORDS or None


def pytest_itemcollected(item):
    if one_device.holds(below_tests(item.path), item.name):
        item.add_marker("one_device")


def pytest_collection_modifyitems(config, items):
    """Leaves out unwanted tests, orders the files, and puts tests that share programs side by side."""
    with_slow_cases = runs_slow_cases(config)

    def is_wanted(item):
        if is_long(item) and not runs_long_tests(config):
            return False
        if config.option.further and (
            not is_long(item) or (below_tests(item.path), item.name.partition("[")[0]) in LEFT_OUT
        ):
            return False
        return with_slow_cases or "slow" not in item.keywords

    config.hook.pytest_deselected(items=[item for item in items if not is_wanted(item)])
    items[:] = filter(is_wanted, items)
    paths = list(dict.fromkeys(item.path for item in items))
    if not runs_long_tests(config):
        paths.sort(key=lambda path: essentials.place_of(below_tests(path)))
    places = {path: place for place, path in enumerate(paths)}
    items.sort(key=lambda item: (places[item.path], group_of(item)))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Skips a test that has missed a package which README's command cannot install on this Python."""
    report = yield
    text = report.longreprtext if report.failed else ""
    for name in WITHOUT_WHEELS:
        if f"No module named '{name}'" in text or f"{name} is not installed; run" in text:
            report.outcome, report.longrepr = "skipped", (str(item.path), item.location[1], f"needs {name}")
    return report


def start_hypothesis():
    """Lets Hypothesis register its generator; after `gc.freeze` it would find no reference to that, and warn."""
    from hypothesis import given, strategies

    @given(strategies.none())
    def nothing(_):
        pass

    nothing()


def pytest_collection_finish():
    """Keeps the garbage collector from visiting the imported modules again."""
    if "hypothesis" in sys.modules:
        start_hypothesis()
    gc.freeze()


def pytest_sessionfinish():
    """Keeps it from visiting JAX's caches several times while the process ends."""
    gc.freeze()


def mappings():
    """Returns the number of memory mappings of this process, or MANY if the system does not tell."""
    try:
        with open("/proc/self/maps") as lines:
            return sum(1 for _ in lines)
    except OSError:
        return MANY


def pytest_runtest_teardown(item, nextitem):
    """Drops compiled programs when they hold many memory mappings, which Linux limits."""
    if nextitem is None:
        return
    shares_programs = (item.path, group_of(item)) == (nextitem.path, group_of(nextitem))
    if runs_slow_cases(item.config):
        is_full = mappings() >= (NEARLY_ALL if shares_programs else MANY_WITH_SLOW_CASES)
    else:
        is_full = not shares_programs and mappings() >= MANY
    if is_full:
        jax.clear_caches()
