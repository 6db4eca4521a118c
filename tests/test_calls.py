"""Scripts, notebooks and pages call jfed as it is; running all of them takes an hour."""

import ast
import inspect
import re
from pathlib import Path

import pytest
from helpers import call_signatures

from jfed import algorithms, gossip, run

HOUSE = Path(__file__).parents[1]


def text_of(path):
    """The Python of a file; of a page, its blocks of code one after another, and what its changes lead to."""
    text = path.read_text()
    if path.suffix == ".py":
        return text
    changed = [
        "\n".join(re.findall(r"^[+ ](.*)$", diff, re.M)) for diff in re.findall(r"```diff\n(.*?)```", text, re.S)
    ]
    return "\n".join([*re.findall(r"```python\n(.*?)```", text, re.S), *changed])


def misfits(text):
    """As `calls.misfits`, but `run.compare` also takes the values in its docstring, a method's, and the text's own."""
    methods = [x for module in (algorithms, gossip) for x in vars(module).values() if inspect.isfunction(x)]
    values = {name for function in (run.compare, *methods) for name in inspect.signature(function).parameters}
    values |= set(re.findall(r"`(\w+)`", run.compare.__doc__))
    values |= {node.arg for node in ast.walk(ast.parse(text)) if isinstance(node, ast.arg)}
    return [
        line
        for line in call_signatures.misfits(text)
        if line.partition(" compare: no function takes ")[2] not in values
    ]


@pytest.mark.parametrize("files", ["experiments/*.py", "benchmarks/**/*.py", "notebooks/*.py", "docs/*.md", "*.md"])
def test_what_is_not_run_fits_the_functions_that_it_calls(files):
    paths = list(HOUSE.glob(files))
    assert paths and not {path.name: found for path in paths if (found := misfits(text_of(path)))}


@pytest.mark.parametrize(
    ("line", "wrong"),
    [
        ("from jfed import algorithm", "algorithm"),
        ("models.two_n()", "jfed.models has no two_n"),
        ("run.evaluate(metrics, w, rows, bach_size=3)", "unexpected keyword argument 'bach_size'"),
        ("run.evaluate(metrics)", "missing a required argument"),
        ("algorithms.fedavg(work, clientmap=each)", "no function takes clientmap"),
        ("functools.partial(run.evaluate, size=3)", "unexpected keyword argument 'size'"),
        ("fedavg = algorithms.fedavg(work)\nfedavg.model(state)", "Algorithm has no model"),
        ("def f():\n    return [run.evaluate(x) for x in rows]", "missing a required argument"),
        ("run.compare(methods, model, train, test, rounds=1, partiton='iid')", "no function takes partiton"),
        ("run.compare(methods, model, train, test, rounds=1, partition='iid', mu=0.1)", ""),
        ("run.compare([lambda work, decay: work], model, train, test, rounds=1, decay=0.1)", ""),
        ("run.evaluate(metrics, w, rows)", ""),
        ("run.evaluate(*given, **options)", ""),
        ("def f(run):\n    return run.evaluated(3)", ""),
        ("fedavg = algorithms.fedavg(work)\nfedavg = other(fedavg)\nfedavg.model(state)", ""),
    ],
)
def test_a_call_that_no_longer_fits_is_found(line, wrong):
    found = misfits(f"import functools\nfrom jfed import algorithms, models, run\n{line}")
    assert len(found) == bool(wrong) and wrong in "".join(found)
