"""The description of a user's code changes with every edit that may change a result, and with no other."""

import functools
import importlib
import sys

import pytest

from jfed.experiment import _own_objects
from jfed.experiment.folder import _user_code

MAIN = '''
import dataclasses, enum, functools, io, types, typing
from flax.core import FrozenDict
from os import environ
import jax, numpy as np, optax
from flax import linen
import neighbour
from jfed import algorithms, compress, models

ARCHIVE = io.BytesIO()
np.savez(ARCHIVE, batch=np.ones(2))
RATE, WIDTHS, WEIGHTS = 0.5, [4, 2], np.ones(3)
CONFIG = {"mu": 0.1, "seeds": 3}
ARGS = types.SimpleNamespace(late=types.SimpleNamespace(start=5), out="runs/a")
ACTIVATION, OPTIMIZER, UPLINK = jax.nn.relu, optax.sgd(0.25), compress.top_k(0.75)

@jax.jit
def compiled(x):
    return x * 11

def helper(x, by=12):
    """Text."""
    return compiled(x) * by * neighbour.scale(x)  # a comment

class Base:
    factor = 13
    def weigh(self, x):
        return x * self.factor * 14

class Server(Base):
    def __init__(self, rate):
        self.rate, self.log = rate, "a.txt"
    def __call__(self, x):
        return self.weigh(x) * self.rate

class Net(linen.Module):
    width: int = 15
    @linen.compact
    def __call__(self, x):
        return linen.Dense(self.width)(ACTIVATION(x)) * 16

SERVER, MODEL = Server(17), models.from_linen(Net(), np.ones((1, 2)))
PAIR = dict(one=lambda x: 18 * x, seeds=19)["one"]

KINDS, DEEP = {"one", "two"}, types.SimpleNamespace(a=types.SimpleNamespace(b=types.SimpleNamespace(c=ARGS, d=23)))
PASSED = types.SimpleNamespace(margin=24, folder="runs/a")

BY_CLASS, KEYWORDS, PHASE, text = {0: 27}, {"name": "a", "power": 28}, np.complex64(29j), [30]

class Dotted(dict):
    __getattr__ = dict.__getitem__

DOTTED, CLOSED = Dotted(gain=31), np.load(io.BytesIO(ARCHIVE.getvalue()))
CLOSED.close()

FROZEN, OPTIONS = FrozenDict({"rate": 33}), {"rate": 34, "seeds": 35}

@dataclasses.dataclass(slots=True)
class Slots:
    rate: int

class Kind(enum.Enum):
    ONE = 36

class Named(typing.NamedTuple):
    rate: int = 37
    seeds: int = 38

class Table:
    def __getitem__(self, index):
        return 39
    @functools.cached_property
    def size(self):
        return 40
    @staticmethod
    @jax.jit
    def twice(x):
        return 41 * x

SLOTS, TABLE, NAMED, KIND = Slots(42), Table(), Named(43, 44), Kind.ONE

def of_others(batch):
    uses = FROZEN, OPTIONS.get("rate"), SLOTS, KIND, Named().rate, NAMED.rate, TABLE
    return batch["text"], BY_CLASS, KEYWORDS["name"], dict(**KEYWORDS), PHASE, DOTTED.gain, DOTTED, CLOSED, environ

def of_options(options):
    from neighbour import late
    return options.margin * late() * len(KINDS) * DEEP.a.b.d

def ours(work):
    of_options(PASSED), of_others
    uses = RATE, WIDTHS, WEIGHTS, CONFIG["mu"], ARGS.late.start, OPTIMIZER, UPLINK, SERVER, MODEL, PAIR
    return algorithms.ccvr(work, server=optax.stateless(lambda u, _: helper(u)))

def unused():
    return 20
'''
NEIGHBOUR = "FACTOR = 21\n\ndef scale(x):\n    return FACTOR * 22\n\ndef late():\n    return 26\n"


@pytest.fixture
def reached(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def after(old="", new=""):
        assert old in MAIN + NEIGHBOUR
        folder = tmp_path / str(len(list(tmp_path.iterdir())))
        folder.mkdir()
        for name, text in (("main.py", MAIN), ("neighbour.py", NEIGHBOUR)):
            (folder / name).write_text(text.replace(old, new))
        sys.path.insert(0, str(folder))
        importlib.invalidate_caches()
        try:
            return _user_code.reached([functools.partial(*_own_objects.in_files(f"{folder / 'main.py'}:ours"))])
        finally:
            del sys.modules["neighbour"]

    return after


EDITS = [
    *(
        (f"{number}", f"{number}0")
        for number in (11, 12, 13, 14, 15, 16, 17, 18, 21, 22, 23, 24, 26, 27, 28, 29, 31, 33, 34, 36, 37)
    ),
    *((f"{number}", f"{number}0") for number in (39, 40, 41, 42, 43)),
    *(("= 0.5", "= 0.6"), ("[4, 2]", "[4, 3]"), ("np.ones(3)", "np.zeros(3)"), ('"mu": 0.1', '"mu": 0.2')),
    *(("start=5", "start=6"), ("nn.relu", "nn.gelu"), ("sgd(0.25)", "sgd(0.3)"), ("top_k(0.75)", "top_k(0.7)")),
    ('"two"', '"three"'),
    ("helper(u)", "-helper(u)"),
]
HARMLESS = [
    *(
        ("Text.", "Another text."),
        ("a comment", "another"),
        ("return x * 11", "return (\n x*11)"),
        ("20", "200"),
        ("[30]", "[32]"),
        ("35", "45"),
        ("44", "45"),
    ),
    *(
        ('"seeds": 3', '"seeds": 5'),
        ("runs/a", "runs/b"),
        ("seeds=19", "seeds=5"),
        ("helper(x, by", "helper(x: int, by"),
    ),
]


def test_each_edit_of_what_a_method_reads_shows_under_a_name_that_it_had(reached):
    before = reached().source

    def shows(edit):
        return any(before.get(name, x) != x for name, x in reached(*edit).source.items())

    assert not [edit for edit in EDITS if not shows(edit)]


def test_comments_layout_and_what_it_does_not_read_do_not_show(reached):
    before = reached().source
    assert not [edit for edit in HARMLESS if reached(*edit).source != before]


def test_the_environment_does_not_show_and_no_text_is_stored(reached, monkeypatch):
    before = reached().source
    monkeypatch.setenv("A_TOKEN", "secret")
    assert reached().source == before and "runs/a" not in str(reached("ARGS.late.start", "ARGS.out").source)


def test_it_has_the_public_names_of_jfed_and_no_source_of_a_library(reached):
    code = reached()
    assert {"algorithms.ccvr", "compress.top_k", "models.from_linen"} <= code.public
    sources = {name.removeprefix("the source of ") for name in code.source if name.startswith("the source of ")}
    own = {
        "ours",
        "<lambda>",
        "helper",
        "compiled",
        "scale",
        "of_options",
        "of_others",
        "late",
        "Base.weigh",
        "Net.__call__",
    }
    assert sources == own | {"Server.__init__", "Server.__call__", "Table.__getitem__", "Table.size", "Table.twice"}
