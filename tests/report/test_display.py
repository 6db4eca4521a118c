"""What displays itself in a notebook is still the `str` or the `Path` that programs expect; see also `test_kernel`."""

import inspect
import pickle
import sys
from pathlib import Path

import pytest
import yaml
from helpers.comparison_folders import seed, write
from matplotlib.figure import Figure

from jfed import plot, report
from jfed._host import _interrupts


@pytest.fixture
def result(tmp_path):
    return write(tmp_path / "a", {"<b>a</b>": [seed([0.2, 0.5])], "b": [seed([0.1, 0.4])]}, caption="<script>.")


def test_a_table_is_a_str_whose_html_has_no_markup_of_the_user(result):
    table = result.table()
    assert isinstance(table, str) and table == repr(result) and type(pickle.loads(pickle.dumps(table))) is str
    assert yaml.safe_load(yaml.safe_dump(table)) == yaml.safe_load(yaml.dump(table)) == table
    assert "&lt;b&gt;a&lt;/b&gt;" in table._repr_html_() and "<script>" not in table._repr_html_()


def test_a_figure_with_a_path_is_that_path(result, tmp_path):
    path = result.figure(tmp_path / "a.svg")
    assert isinstance(path, Path) and {path} == {tmp_path / "a.svg"} and repr(path) == repr(tmp_path / "a.svg")
    assert path.read_text().startswith("<?xml") and type(pickle.loads(pickle.dumps(path))) is type(tmp_path)
    assert path.parent == tmp_path and path.with_suffix(".pdf")._repr_mimebundle_() is None


def test_a_result_whose_metric_has_no_curve_shows_its_table(tmp_path):
    page = write(tmp_path, {"a": [seed([0.2, 0.5], summary={"score": 3})]}, metric="score")._repr_html_()
    assert "<table" in page and "<img" not in page


def test_every_plot_needs_no_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    bars, words = {"a": {"b": 1}}, {"ylabel": "y", "title": "t"}
    figures = [plot.plot_bars(bars, **words), plot.plot_bars(None, bars, **words), plot.plot_bars(groups=bars, **words)]
    assert all(isinstance(figure, Figure) for figure in figures) and not list(tmp_path.iterdir())
    for function in (getattr(plot, name) for name in plot.__all__ if name.startswith("plot_")):
        assert function.__code__ is plot.plot_bars.__code__ and "return save(" in inspect.getsource(function)


def test_a_paper_is_read_by_its_experiments(result, tmp_path):
    (tmp_path / "experiments.json").write_text("{}")
    with pytest.raises(ValueError, match=f"several experiments. Give the folder of one, such as {result.folder},"):
        report.read_comparison(tmp_path)


def test_an_interrupt_keeps_its_advice_and_leaves_the_hook_of_python_alone():
    hook = sys.excepthook
    with pytest.raises(KeyboardInterrupt) as caught, _interrupts.in_one_line("Go on."):
        raise KeyboardInterrupt
    assert caught.value.__notes__ == ["Go on."] and caught.value._render_traceback_() == ["Interrupted. Go on."]
    assert sys.excepthook is hook
