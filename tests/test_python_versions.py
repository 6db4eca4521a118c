"""A folder describes the user's code alike in every version of Python, so it resumes in another one."""

import pytest

from jfed._user_code import _variables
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
