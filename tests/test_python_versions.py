"""A folder describes the user's code alike in every version of Python, so it resumes in another one."""

import copy
import math
import shutil
from pathlib import Path

import pytest
from released import closures

from jfed._storage import migrate
from jfed._user_code import _variables
from jfed.algorithms._python._references import References
from jfed.experiment import _source_text

CONFIG = {"rate": 0.1, "other": 0.2, 3: 0.3, 300: 0.4, -1: 0.5, None: 0.6, (1, 2): 0.7, "inner": {"rate": 0.8}}


@pytest.mark.parametrize(
    ("function", "name"),
    [
        (lambda: CONFIG["rate"], "CONFIG.rate"),
        (lambda: CONFIG["inner"]["rate"], "CONFIG.inner.rate"),
        (lambda: CONFIG[3], "CONFIG.3"),
        (lambda: CONFIG[300], "CONFIG.300"),
        (lambda: CONFIG[-1], "CONFIG.-1"),
        (lambda: CONFIG[None], "CONFIG.None"),
        (lambda: CONFIG[1, 2], "CONFIG.(1, 2)"),
        (lambda: CONFIG.get("rate"), "CONFIG.rate"),
        (lambda: CONFIG.get(3), "CONFIG.3"),
        (lambda: CONFIG[1:2], "CONFIG"),
        (lambda: CONFIG | 3, "CONFIG"),
    ],
)
def test_a_function_reads_only_the_entry_that_it_names(function, name):
    read = next(read for value, read in _variables.reached([function]) if value is function)
    assert [name for name, _ in read] == [name]


def test_the_annotations_of_a_class_are_none_of_its_methods():
    class Client:
        rate: float = 0.1

        def fit(self):
            pass

    assert _variables.methods_of(Client) == [Client.fit]


def test_the_text_of_a_function_with_imports_is_that_of_earlier_versions():
    def imports():
        import math
        from math import pi

        return math, pi

    assert _source_text.of(imports.__code__) == (
        "[['FunctionDef', ('name', 'imports'), ('args', ['arguments']), ('body', ["
        "['Import', ('names', [['alias', ('name', 'math')]])], "
        "['ImportFrom', ('module', 'math'), ('names', [['alias', ('name', 'pi')]]), ('level', 0)], "
        "['Return', ('value', ['Tuple', ('elts', [['Name', ('id', 'math'), ('ctx', ['Load'])], "
        "['Name', ('id', 'pi'), ('ctx', ['Load'])]]), ('ctx', ['Load'])])]])]]"
    )


def loss():
    pass


def train():
    return loss


@pytest.mark.parametrize(
    "round",
    [lambda: (train(), {"accuracy": 1, "loss": 2}), lambda: (train(), ("accuracy", "loss"))],
    ids=["the keys of a dict", "the tuple that Python 3.13 makes of them"],
)
def test_server_and_node_name_a_function_by_the_same_path(round):
    assert References({"round": round}).paths[id(loss)] == "round.loss"


@pytest.fixture
def of_python_3_11(tmp_path):
    shutil.unpack_archive(Path(closures.__file__).with_name("closures_522a9e8.zip"), tmp_path)
    for config in tmp_path.rglob("config.json"):  # no later release runs on that Python
        migrate.renew(config.parent)
    return tmp_path


def test_unedited_functions_resume_a_folder_of_python_3_11_and_a_closure_once_that_is_accepted(of_python_3_11):
    folder = of_python_3_11 / "stored"
    with pytest.raises(ValueError, match="closure has changed .* or only the version of Python"):
        closures.losses(closures.METHODS, folder, 3)
    closures.losses({"closure": closures.METHODS["closure"]}, folder, 3, accept_changes=True)
    resumed = closures.losses(closures.METHODS, folder, 3)
    assert resumed == pytest.approx(closures.read_later(of_python_3_11), rel=1e-5)


EDITED = {
    "a number": {"closure": closures.with_closure(mu=0.2)},
    "a function": {"closure": closures.with_closure(duplicate=copy.copy)},
    "a new key": {"options": closures.with_options({"mu": 5.0})},
    "its own helper": {"unions": closures.with_unions},
}


@pytest.mark.parametrize("name", EDITED)
def test_an_edited_function_does_not_resume_a_folder_of_python_3_11(name, of_python_3_11):
    with pytest.raises(ValueError, match=r"has changed \(method was .* another version of Python"):
        closures.losses(EDITED[name], of_python_3_11 / "stored", 3)


def test_an_edit_that_only_the_closure_shows_is_refused(of_python_3_11):
    with pytest.raises(ValueError, match="a value in the closure of `method`"):
        closures.losses({"options": closures.with_options({}, numbers=math)}, of_python_3_11 / "stored", 2)


def test_a_private_run_does_not_resume_with_a_closure_that_cannot_be_checked(of_python_3_11):
    pytest.importorskip("dp_accounting")
    with pytest.raises(ValueError, match=r"has changed \(method was .* trained these runs. To train it anew"):
        closures.losses({"closure": closures.with_closure()}, of_python_3_11 / "private", 2, privacy="central:8")
