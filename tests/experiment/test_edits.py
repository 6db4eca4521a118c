"""No edit that changes results resumes in silence, however the method is written, and no unedited one is refused."""

import itertools
import shutil
import sys
import types
import weakref
from pathlib import Path

import numpy as np
import pytest
from helpers.small_comparisons import cells_of, compared

from jfed import clients, compress
from jfed._training import _declaration
from jfed.experiment.folder import _identity, _logs, _untraced
from jfed.experiment.training import _running

HEADER = """
import collections, dataclasses, fractions, functools, os, pathlib, time, types
import jax, numpy as np, optax
from jfed import algorithms, compress, local

FILE = pathlib.Path(__file__).with_name("rate.txt")

def scaled(tree, rate):
    return jax.tree.map(lambda x: np.float32(rate) * x, tree)

def on_host(function):
    return jax.pure_callback(lambda: np.float32(function()), jax.ShapeDtypeStruct((), "float32"))
"""

# The lines of the module, the line of the factory, and the expression of a rate. An edit replaces the 7 by an 8.
IN_MODULE = {
    "number": ("RATE = 0.7", "RATE"),
    "list": ("RATES = [0.7, 1]", "RATES[0]"),
    "list in a dict": ("CONFIG = {'rates': [0.7]}", "CONFIG['rates'][0]"),
    "dict": ("RATES = {1: 0.7}", "sum(RATES.values())"),
    "set": ("RATES = {0.7}", "max(RATES)"),
    "deque": ("RATES = collections.deque([0.7])", "RATES[0]"),
    "array": ("RATES = np.array([0.7, 1])", "RATES[0]"),
    "table": ("import pandas\nRATES = pandas.DataFrame({'a': [0.7], 'b': [[1, 2]]})", "RATES.iloc[0, 0]"),
    "column": ("import pandas\nRATES = pandas.Series([0.7])", "RATES.iloc[0]"),
    "estimator": (
        "from sklearn import linear_model, pipeline\nRULE = pipeline.make_pipeline(linear_model.Ridge(0.7))",
        "RULE[0].alpha",
    ),
    "subclass of an estimator": (
        "from sklearn import linear_model\nclass Rule(linear_model.Ridge):\n    def __init__(self, **options):\n"
        "        super().__init__(**options)\nRULE = Rule(alpha=0.7)",
        "[RULE][0].alpha",
    ),
    "kernel": ("from sklearn.gaussian_process import kernels\nRULE = kernels.RBF(0.7)", "[RULE][0].length_scale"),
    "fraction": ("RATE = fractions.Fraction(7, 10)", "float(RATE)"),
    "path": ("RATE = pathlib.Path('0.7')", "float(RATE.name)"),
    "helper": ("def rate():\n    return 0.7", "rate()"),
    "cached helper": ("@functools.cache\ndef rate():\n    return 0.7", "rate()"),
    "file in the round": ("def rate():\n    return float(FILE.read_text())", "rate()"),
    "helper without source": ("exec('def rate(): return 0.7')", "rate()"),
    "closure": ("def constant(x):\n    return lambda: x[0]\nrate = constant([0.7])", "rate()"),
    "default": ("RATES = [0.7]\ndef rate(rates=RATES):\n    return rates[0]", "rate()"),
    "partial": ("rate = functools.partial(lambda rates: rates[0], [0.7])", "rate()"),
    "attribute": ("ARGS = types.SimpleNamespace(rates=[0.7])", "ARGS.rates[0]"),
    "all attributes": ("ARGS = types.SimpleNamespace(unnamed=0.7)", "sum(vars(ARGS).values())"),
    "class attribute": ("class Config:\n    rates = [0.7]", "Config.rates[0]"),
    "method": ("class Rule:\n    def rate(self):\n        return 0.7\nRULE = Rule()", "RULE.rate()"),
    "class method": ("class Rule:\n    @classmethod\n    def rate(cls):\n        return 0.7", "Rule.rate()"),
}
EDITS = {name: (lines, "pass", rate) for name, (lines, rate) in IN_MODULE.items()} | {
    "file": ("", "rate = float(FILE.read_text())", "rate"),
    "bunch": ("from sklearn import utils", "rates = utils.Bunch(a=float(FILE.read_text()))", "sum(rates.values())"),
    "environment": ("", "rate = float(os.environ['RATE'])", "rate"),
    "object from a file": (
        "@dataclasses.dataclass\nclass Config:\n    rates: list",
        "config = Config([float(FILE.read_text())])",
        "config.rates[0]",
    ),
    "helper chosen by a file": (
        "def low():\n    return 0.1\ndef high():\n    return 0.9",
        "rate = low if float(FILE.read_text()) < 3 / 4 else high",
        "rate()",
    ),
}

# The body of the factory, which ends in the method.
ROUND = "round = lambda params, state, server: (server.mean(server.train_clients(params)), state)\n"
OWN_LOSS = "work = local.sgd(lambda w, b, key: {} * model.apply(w, b['x'])[:, 0], optax.sgd(0.1), batch_size=4)\n"
IN_PYTHON = "return algorithms.in_python(round, work, **options)"
WAYS = {
    "in_python": "def round(params, state, server):\n    return scaled(params, {}), state\n" + IN_PYTHON,
    "partial round": "round = functools.partial(lambda rate, w, state, server: (scaled(w, rate), state), {})\n"
    + IN_PYTHON,
    "callable round": "class Round:\n    def __call__(self, w, state, server):\n        return scaled(w, {}), state\n"
    + "round = Round()\n"
    + IN_PYTHON,
    "first state": ROUND + "return algorithms.in_python(round, work, state=lambda params: {}, **options)",
    "memory": ROUND + "return algorithms.in_python(round, work, memory=lambda w: scaled(w, {}), **options)",
    "loss in python": ROUND + OWN_LOSS + IN_PYTHON,
    "optimizer in python": ROUND
    + "work = local.sgd(lambda w, b, key: model.apply(w, b['x'])[:, 0], optax.sgd(float({})), batch_size=4)\n"
    + IN_PYTHON,
    "uplink in python": ROUND + "return algorithms.in_python(round, work, uplink=compress.top_k(float({})))",
    "callback": "update = lambda mean, w, state, server: (optax.tree.scale(on_host(lambda: {}), w), state)\n"
    + "return algorithms.build(work, update=update, **options)",
    "build": "return algorithms.build(work, update=lambda mean, w, state, _: (scaled(w, {}), state), **options)",
    "federated": "return algorithms.federated(work, server=optax.sgd(float({})), **options)",
    "own loss": OWN_LOSS + "return algorithms.fedavg(work, **options)",
}
# Functions that `compare` calls on the host; they have no factory.
OF_HOST = {
    "summarise": "lambda state: dict(rate={})",
    "evaluate": "lambda state: dict(accuracy=float(state.round) * {})",
    "metrics": "dict(rate=lambda y_true, y_pred: {})",
}


def text_of(way, edit):
    lines, in_factory, rate = edit
    body = WAYS.get(way, "return algorithms.fedavg(work, **options)").format(rate)
    values = f"dict({way}={OF_HOST[way].format(rate)})" if way in OF_HOST else "{}"
    factory = "\n    ".join(["def ours(work, model, **options):", in_factory, *body.splitlines()])
    return "\n".join([HEADER, lines, factory, f"VALUES = {values}\n"])


class Registered(Exception):
    """Ends a comparison before it trains."""


@pytest.fixture
def loaded(tmp_path, monkeypatch):
    """Runs the text of a program as a new module, with the 7 of its text, file and environment replaced by a digit."""
    numbers = itertools.count()

    def load(text, digit="7"):
        module = types.ModuleType("mine")
        module.__file__ = str(tmp_path / f"mine_{next(numbers)}.py")
        Path(module.__file__).write_text(text.replace("7", digit))
        (tmp_path / "rate.txt").write_text(f"0.{digit}")
        monkeypatch.setenv("RATE", f"0.{digit}")
        monkeypatch.setitem(sys.modules, "mine", module)
        exec(compile(Path(module.__file__).read_text(), module.__file__, "exec"), vars(module))
        return module

    return load


@pytest.fixture
def outcome(tmp_path, monkeypatch):
    """Says how the comparison of a module's method begins or resumes, and trains nothing."""

    def stop(*arguments):
        raise Registered

    def outcome_of(module, **values):
        with monkeypatch.context() as patch:
            patch.setattr(_running, "run", stop)
            try:
                compared([module.ours], tmp_path / "out", resume=True, **module.VALUES | values)
            except Registered:
                return "silent"
            except ValueError as error:
                if "has changed" not in str(error):
                    raise
                return "refused"

    return outcome_of


def table():
    """All pairs; by default each edit of a round in Python, and one edit of each other way."""
    for way, edit in itertools.product([*WAYS, *OF_HOST], EDITS):
        if way in WAYS or edit in IN_MODULE:
            is_quick = way == "in_python" or edit == ("file" if way in WAYS else "list")
            yield pytest.param(way, edit, marks=() if is_quick else pytest.mark.slow)


@pytest.mark.parametrize(("way", "edit"), list(table()))
def test_an_edit_is_refused(way, edit, loaded, outcome):
    text = text_of(way, EDITS[edit])
    assert [outcome(loaded(text)), outcome(loaded(text))] == ["silent", "silent"]
    assert outcome(loaded(text, "8")) != "silent"


@pytest.mark.parametrize("edit", ["helper", "list", "file", "file in the round"])
def test_an_edit_of_a_round_in_python_shows_after_an_upgrade(edit, loaded, outcome, monkeypatch):
    text = text_of("in_python", EDITS[edit])
    outcome(loaded(text))
    monkeypatch.setattr(_identity, "_installation", lambda: "a later jfed")
    assert [outcome(loaded(text)), outcome(loaded(text, "8"))] == ["silent", "refused"]


@pytest.mark.parametrize("values", [{"remat": True}, {"client_map": clients.lanes(2)}, {"rounds": 6}, {"seeds": 2}])
def test_a_round_in_python_takes_switches_for_speed_and_more_rounds_and_seeds(values, loaded, outcome):
    text = text_of("in_python", ("", "pass", "len([work, model, options])"))
    assert [outcome(loaded(text), model="mlp:3"), outcome(loaded(text), model="mlp:3", **values)] == ["silent"] * 2


@pytest.mark.parametrize(("factor", "expected"), [(1 + 1e-15, "silent"), (1 + 1e-9, "refused")])
def test_the_last_bits_of_a_computed_rate_are_no_edit(factor, expected, loaded, outcome, monkeypatch):
    module = loaded(text_of("in_python", ("", "pass", "1")))
    outcome(module, learning_rate=0.1)
    monkeypatch.setattr(_identity, "_installation", lambda: "another machine")
    assert outcome(module, learning_rate=0.1 * factor) == expected


@pytest.mark.parametrize("record", ["@dataclasses.dataclass\nclass Config:", "class Config(typing.NamedTuple):"])
def test_a_field_that_a_round_does_not_read_may_change(record, loaded, outcome):
    lines = f"import typing\n{record}\n    rate: float = 1.0\n    field_7: int = 0\nCONFIG = Config()"
    text = text_of("in_python", (lines, "pass", "CONFIG.rate"))
    assert [outcome(loaded(text)), outcome(loaded(text, "8"))] == ["silent", "silent"]


@pytest.mark.parametrize("base", ["object", "pandas.DataFrame", "sklearn.base.BaseEstimator"])
@pytest.mark.parametrize("method", ["to_csv", "get_params"])
def test_no_method_of_an_object_that_a_round_reads_is_called(base, method, loaded, outcome, tmp_path):
    lines = f"import pandas, sklearn.base\nclass History({base}):\n    def {method}(self):\n        FILE.unlink()\n"
    assert outcome(loaded(text_of("in_python", (lines + "HISTORY = History()", "pass", "id(HISTORY)")))) == "silent"
    assert (tmp_path / "rate.txt").exists()


@pytest.mark.parametrize(
    "loss",
    [
        "lambda w, b, key: len(path)",
        "lambda w, b, key, path=path: 0",
        "functools.partial(lambda p, w, b, key: 0, path)",
    ],
    ids=["closure", "default", "partial"],
)
def test_a_variable_in_the_loss_of_a_round_in_python_is_an_edit(loss, loaded, outcome):
    factory = f"path = FILE.read_text()\n    work = local.sgd({loss}, optax.sgd(0.1), batch_size=4)"
    text = text_of("in_python", ("", factory, "1"))
    assert [outcome(loaded(text, digit)) for digit in "778"] == ["silent", "silent", "refused"]


@pytest.mark.parametrize("shares", ["[rate]", "[0.1, 0.2, order[0]]", "order"])
def test_the_objects_of_jfed_in_a_list_of_a_round_in_python_are_compared_in_order(shares, loaded, outcome):
    factory = "rate = float(FILE.read_text())\n    order = sorted([0.1, 0.2], reverse=rate < 3 / 4)\n    "
    text = text_of("in_python", ("", f"{factory}parts = list(map(compress.top_k, {shares}))", "len(parts)"))
    assert [outcome(loaded(text, digit)) for digit in "778"] == ["silent", "silent", "refused"]


@pytest.mark.parametrize("parts", ["[(a, 1), (b, 2)]", "{'weak': {'uplink': a}, 'strong': {'uplink': b}}"])
def test_objects_of_jfed_that_swap_places_between_containers_are_an_edit(parts, loaded, outcome):
    factory = "a, b = map(compress.top_k, sorted([0.1, 0.2], reverse=float(FILE.read_text()) < 3 / 4))\n    "
    text = text_of("in_python", ("", f"{factory}parts = {parts}", "len(parts)"))
    assert [outcome(loaded(text, digit)) for digit in "778"] == ["silent", "silent", "refused"]


@pytest.mark.parametrize(
    "parts",
    [
        "set(map(compress.top_k, order))",
        "{x: compress.top_k(x) for x in order}",
        "list(map(compress.top_k, order))",
        "list((compress.top_k(x), 1) for x in order)",
    ],
)
def test_the_objects_of_jfed_in_a_set_or_a_dict_have_no_order(parts, loaded, monkeypatch):
    factory = "order = sorted([0.1, 0.2, 0.3, 0.4, 0.5], reverse=os.environ.get('RATE') < '0.9')\n    "
    module = loaded(text_of("in_python", ("", f"{factory}parts = {parts}", "len(parts)")))
    checksums = []
    for rate in ("0.1", "1.0"):
        monkeypatch.setenv("RATE", rate)
        (cell,) = cells_of([module.ours])
        checksums.append(_untraced.checksum(_declaration.of(cell.made().algorithm).untraced))
    assert (checksums[0] == checksums[1]) != parts.startswith("list")


def test_a_time_stamp_in_a_round_in_python_can_be_accepted(loaded, outcome):
    text = text_of("in_python", ("START = time.time()", "began = time.time()", "START < began"))
    outcomes = [outcome(loaded(text)), outcome(loaded(text)), outcome(loaded(text), accept_changes=True)]
    assert outcomes == ["silent", "refused", "silent"]


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_another_path_of_a_log_can_be_accepted_under_a_budget(is_upgraded, loaded, outcome, monkeypatch):
    factory = "work = local.sgd(lambda w, b, key: len(path), optax.sgd(0.1), batch_size=4)"
    text = text_of("in_python", ("", f"path = os.environ['RATE']\n    {factory}", "1"))
    outcome(loaded(text), privacy="local:1000")
    if is_upgraded:
        monkeypatch.setattr(_identity, "_installation", lambda: "a later jfed")
    assert outcome(loaded(text, "8"), privacy="local:1000", accept_changes=True) == "silent"


def test_a_file_to_which_a_round_writes_is_no_edit(loaded, outcome):
    text = text_of("in_python", ("", "pass", "open(FILE, 'a').write('1')"))
    assert [outcome(loaded(text)), outcome(loaded(text, "8"))] == ["silent", "silent"]


def test_a_list_that_no_run_has_filled_is_no_log(loaded, tmp_path):
    module = loaded(text_of("in_python", ("RATES = []", "pass", "1 + len(RATES)")))
    compared([module.ours], tmp_path / "out")
    module.RATES.append(0.1)
    with pytest.raises(ValueError, match="the value of RATES"):
        compared([module.ours], tmp_path / "out", resume=True)


@pytest.mark.parametrize(
    ("lines", "log"),
    [
        ("LOG = []", "LOG"),
        ("LOG = {'rounds': []}", "LOG['rounds']"),
        ("LOG = {'rounds': []}", "LOG[min(LOG)]"),
        ("LOG = []\ndef log(entries=LOG):\n    return entries", "log()"),
        ("LOG = [[], []]", "LOG[0]"),
        ("LOG = types.SimpleNamespace(rounds=collections.deque())", "LOG.rounds"),
    ],
)
def test_a_log_that_a_round_has_filled_is_no_edit(lines, log, loaded, outcome):
    module = loaded(text_of("in_python", (lines, "pass", f"{log}.append(1) or 1")))
    outcome(module)
    eval(log, vars(module)).append(compress.top_k(0.5))
    assert outcome(module) == "silent"


@pytest.mark.parametrize("way", ["in_python", "callback"])
def test_a_log_stays_one_in_a_new_folder_however_it_is_filled(way, loaded, outcome, tmp_path):
    lines = "SEEN, LOG = set(), []\ndef note(log):\n    log.append(1)"
    factory = "bound, log = functools.partial(note, LOG), LOG\n    inner = lambda: note(log)"
    text = text_of(way, (lines, factory, "SEEN.update([1]) or bound() or inner() or 1"))
    module = loaded(text)
    outcome(module)
    shutil.rmtree(tmp_path / "out")
    for entry in range(2):
        module.SEEN.add(entry)
        module.LOG.append(entry)
        assert outcome(module) == "silent"
    assert outcome(loaded(text)) == "silent"


def test_an_empty_list_of_settings_that_gets_entries_is_an_edit(loaded, outcome):
    texts = [text_of("in_python", (f"SKIPPED = {entries}", "pass", "1 + len(SKIPPED)")) for entries in ([], [1])]
    assert [outcome(loaded(text)) for text in texts] == ["silent", "refused"]


def test_a_log_that_the_user_has_dropped_is_freed():
    log = _logs.noted([])
    log.append(np.ones(1))
    entry = weakref.ref(log[0])
    _logs.release_unused()
    assert _logs.is_log(log)
    del log
    _logs.release_unused()
    assert entry() is None


@pytest.mark.parametrize("way", ["in_python", "build"])
def test_a_constant_is_no_log_because_a_log_has_its_last_name(way, loaded, outcome, monkeypatch):
    lines = "CONFIG, HISTORY = types.SimpleNamespace(rates=[0.7]), types.SimpleNamespace(rates=[])"
    text = text_of(way, (lines, "pass", "HISTORY.rates.append(1) or CONFIG.rates[0]"))
    outcome(loaded(text))
    monkeypatch.setattr(_identity, "_installation", lambda: "a later jfed")
    assert outcome(loaded(text, "8")) == "refused"


def test_a_constant_is_no_log_because_the_state_has_a_list_of_its_name(loaded, outcome):
    text = text_of("in_python", ("CONFIG = {'rates': [0.7]}", "pass", "state['rates'].append(1) or CONFIG['rates'][0]"))
    assert [outcome(loaded(text)), outcome(loaded(text, "8"))] == ["silent", "refused"]


def test_the_runs_of_an_edited_round_are_refused_until_that_is_accepted(loaded, tmp_path):
    def resumed(digit, **values):
        module = loaded(text_of("in_python", EDITS["file"]), digit)
        return compared([module.ours], tmp_path / "out", resume=True, **values)

    resumed("7")
    with pytest.raises(ValueError, match=r"has changed \(rate was 0.7, is 0.8.*accept_changes"):
        resumed("8")
    resumed("8", accept_changes=True)
    assert "precede a change: rate was 0.7, is 0.8" in resumed("8").caption
