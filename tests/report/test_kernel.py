"""In a real Jupyter kernel, results, tables and figures show themselves once, and an interrupt prints one line."""

import base64
import io
import os
import sys
import time
from pathlib import Path

import numpy as np
import pytest
from matplotlib.image import imread

import jfed

pytestmark = pytest.mark.slow
pytest.importorskip("ipykernel")
manager = pytest.importorskip("jupyter_client.manager")

START = """
from helpers.small_comparisons import compared
from jfed import plot, report, run
result = compared({"<i>$ours$</i>": "fedavg", "b": "fedprox"}, "first", tune={"learning_rate": [0.1, 0.2]})
curve = {"curves": {"a": ([1, 2], [3, 4])}, "xlabel": "x", "ylabel": "y", "title": "t"}
"""


class Kernel:
    def __init__(self, folder):
        paths = [Path(jfed.__file__).parents[1], Path(__file__).parents[1]]
        env = {name: x for name, x in os.environ.items() if name not in ("MPLBACKEND", "JFED_TRACEBACK")}
        env |= {"PYTHONPATH": os.pathsep.join(map(str, paths)), "IPYTHONDIR": str(folder / "ipython")}
        self.folder, self.manager = folder, manager.KernelManager()
        self.manager.kernel_spec.argv[0] = sys.executable
        self.manager.start_kernel(cwd=folder, env=env)
        self.client = self.manager.client()
        self.client.start_channels()
        self.client.wait_for_ready(timeout=120)

    def outputs(self, code, meanwhile=lambda: None):
        """The kind and the content of all that a cell shows."""
        request, found = self.client.execute(code, stop_on_error=False), []
        meanwhile()
        while True:
            message = self.client.get_iopub_msg(timeout=300)
            kind, content = message["msg_type"], message["content"]
            if message["parent_header"].get("msg_id") != request:
                continue
            if kind == "status" and content["execution_state"] == "idle":
                return found
            found += [(kind, content)] if kind in ("execute_result", "display_data", "stream", "error") else []

    def shown(self, code):
        """The data of the only output of a cell."""
        ((kind, content),) = self.outputs(code)
        assert kind == "execute_result", content
        return content["data"]


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    kernel = Kernel(tmp_path_factory.mktemp("kernel"))
    try:
        outputs = kernel.outputs(START)
        assert not [content for kind, content in outputs if kind == "error" or "ipywidgets" in content.get("text", "")]
        yield kernel
    finally:
        kernel.client.stop_channels()
        kernel.manager.shutdown_kernel(now=True)


def has_red(data):
    pixels = imread(io.BytesIO(base64.b64decode(data["image/png"])))[..., :3]
    return bool(np.all(pixels == (1, 0, 0), -1).any())


@pytest.mark.parametrize("code", ["result", "result.table()", "result.table(style='markdown')"])
def test_a_result_and_its_table_are_formatted_and_a_label_stays_text(kernel, code):
    data = kernel.shown(code)
    assert data["text/html"].count("<table") == 1 and data["text/html"].count("<img") == (code == "result")
    assert "<i>" not in data["text/html"] and "$ours$" not in data["text/html"] and "&lt;i&gt;" in data["text/html"]
    assert "ours" in data["text/plain"] and "\\n" not in data["text/plain"]


@pytest.mark.parametrize(
    "code",
    [
        "result.tuning('b')",
        "run.sweep_table(result.tuning('b'), 'accuracy')",
        "run.Sweep(*result.tuning('b')[:3], (), 1)",
        "report.table('<i>', [{'<i>': '<i>', 'accuracy': 1}])",
    ],
)
def test_other_tables_are_formatted(kernel, code):
    page = kernel.shown(code)["text/html"]
    assert "<th>accuracy</th>" in page and "<i>" not in page


def test_latex_is_shown_as_it_is_printed_and_a_page_in_a_frame(kernel):
    assert "\n\\toprule\n" in kernel.shown("result.table('a.tex')")["text/plain"]
    assert kernel.shown("report.write_page(['first'])")["text/html"].count("<iframe sandbox") == 1


@pytest.mark.parametrize(
    "magic", ["", "%matplotlib inline", "import matplotlib.pyplot as plt; plt.close(plt.figure())"]
)
def test_a_figure_shows_once_with_its_edits(kernel, magic):
    kernel.outputs(magic)
    for call in ("result.figure({})", "plot.plot_curves({} **curve)"):
        for path in ("", "'a.pdf',", "'a.png',"):
            assert not has_red(kernel.shown(call.format(path)))
        assert not kernel.outputs(f"figure = {call.format('')}")
        assert has_red(kernel.shown("figure.axes[0].set_facecolor('red')\nfigure"))


def test_an_interrupt_prints_one_line_and_the_run_resumes_to_the_same_bits(kernel):
    rows = kernel.folder / "stopped" / "fedavg" / "metrics.jsonl"

    def interrupt():
        deadline = time.monotonic() + 300
        while not (rows.exists() and rows.stat().st_size) and time.monotonic() < deadline:
            time.sleep(0.01)
        kernel.manager.interrupt_kernel()

    call = "compared(['fedavg'], {}, rounds=1500, every=1)"
    (error,) = [content for kind, content in kernel.outputs(call.format("'stopped'"), interrupt) if kind == "error"]
    (line,) = error["traceback"]
    assert error["ename"] == "KeyboardInterrupt" and line.startswith("Interrupted. To continue, give out=")
    assert 0 < len(rows.read_text().splitlines()) < 1500
    advice = line.partition("give ")[2].removesuffix(".").replace(" and ", ", ")
    kernel.outputs(f"resumed, whole = {call.format(advice)}, {call.format('None')}")
    assert kernel.shown("(resumed['fedavg']['loss'] == whole['fedavg']['loss']).all().item()")["text/plain"] == "True"
