"""`mine.py:name` may stand wherever a built-in name may, and a user's compressor is checked before training."""

from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from helpers import manual
from helpers.small_comparisons import cells_of, compared

from jfed import algorithms, compress, declare
from jfed.experiment import _own_objects, _spelling, _strategies, _words, registry
from jfed.experiment.plan import _compressors
from jfed.experiment.training import _checks

MINE = """
import optax
from jfed import aggregate, algorithms, compress

def ours(bits=8): return compress.quantize(bits, rounding="nearest")
def around(inner): return compress.named(inner)
def method(work, **options): return algorithms.fedavg(work, **options)
def rule(): return aggregate.median()
def plus(key, x, by=1): return x + by
def same(key, examples): return examples
def masking(): return optax.stateless_with_tree_map(lambda x, _: x * (x > 0))
def flat(): return optax.stateless_with_tree_map(lambda x, _: x.ravel())
def pairs(): return optax.stateless_with_tree_map(lambda x, _: (x, x))
def stateless(): return optax.GradientTransformation(lambda _: (), lambda x, state, params=None: x)
def function(): return lambda x: x
"""
X = np.random.default_rng(0).normal(size=(30, 20)).astype(np.float32)


def write(path, text=MINE):
    Path(path).parent.mkdir(exist_ok=True)
    Path(path).write_text(text)


@pytest.fixture(autouse=True)
def in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    write("mine.py")
    write("dir/other.py")


def uplink(text):
    return _compressors.transforms({"uplink": text}, {"uplink"}, 4)["uplink"]


def assert_sends_alike(link, words):
    def sent(link):
        message, state = jax.jit(link.update)(X, link.init(X))
        return compress.decode(message), compress.nbytes(message), jax.tree.leaves(state)

    jax.tree.map(np.testing.assert_array_equal, sent(link), sent(compress.named(words)))


def trace(method="fedavg", **values):
    _checks.traced(*cells_of(method, **values), "accuracy", 0.1)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("mine.py:ours+error_feedback", "quantize:8+ef"),
        ("top_k:0.1+mine.py:ours:bits=4+ef", "top_k:0.1+quantize:4+ef"),
        ("mine.py:around:'top_k:0.1' + dir/other.py:ours:4 + ef", "top_k:0.1+quantize:4+ef"),
        ("mine.py:around:inner=top_k:0.1+quantize:4+ef", "top_k:0.1+quantize:4+ef"),
    ],
)
def test_own_links_are_chained_like_built_in_ones(text, words):
    assert_sends_alike(uplink(text), words)


@pytest.mark.parametrize(
    ("text", "label", "function", "values"),
    [
        ("ring:uplink=mine.py:ours", None, "ring", {"uplink": "mine.py:ours"}),
        ("L=ring:uplink=dir/other.py:ours:bits=2", "L", "ring", {"uplink": "dir/other.py:ours:bits=2"}),
        ("mine.py:method:uplink=b.py:ours", "method:uplink=b.py:ours", "method", {"uplink": "b.py:ours"}),
        ("pipeline:schedule=mine.py:lifo", None, "pipeline", {"schedule": "mine.py:lifo"}),
        ("ring:all_reduce=/a/mine.py:doubling", None, "ring", {"all_reduce": "/a/mine.py:doubling"}),
    ],
)
def test_a_value_of_a_method_may_name_a_file(text, label, function, values):
    its_label, its_values = registry.method(text)
    assert (its_label, its_values.pop("method").__name__, its_values) == (label or text, function, values)


@pytest.mark.parametrize("folder", ["a b", "c++", "sign+x", "ring:lr=1", "12:30", "a.py:b", "it's, 'so"])
def test_a_path_may_have_any_sign(folder):
    write(path := f"{folder}/mine.py")
    assert registry.method(f"{path}:method:mu=1")[0] == "method:mu=1"
    assert _spelling.parts_of(f"rotate+{path}:ours+ef") == ["rotate", f"{path}:ours", "ef"]


def test_a_word_keeps_its_plus_unless_it_is_quoted(capsys):
    assert _compressors._parts_of("mine.py:ours:mode=fast+ef") == ["mine.py:ours:mode=fast+ef"]
    assert "write 'fast' in quotes" in capsys.readouterr().err
    assert _compressors._parts_of("mine.py:ours:mode='fast'+ef") == ["mine.py:ours:mode='fast'", "ef"]


@pytest.mark.parametrize("text", ["mine.py:ours", "quantize:4"])
def test_a_declared_strategy_gets_its_uplink_made_and_another_function_the_text(text):
    texts, transforms = [], []

    def federated(work, uplink):
        texts.append(uplink)
        return algorithms.fedavg(work)

    @declare.strategy("Mine")
    def strategy(loss, optimizer, mesh, uplink):
        transforms.append(uplink)
        return _strategies.ring(loss, optimizer, mesh, uplink)

    cells_of(federated, uplink=text)[0].made()
    cells_of(strategy, uplink=text, devices=4, num_clients=..., cohort=...)[0].made()
    assert set(texts) == {text}
    assert transforms and all(isinstance(uplink, optax.GradientTransformation) for uplink in transforms)


def test_a_missing_file_is_named():
    with pytest.raises(ValueError, match=r"there is no file .*/gone\.py\. Give"):
        uplink("top_k:0.1+gone.py:ours+ef")


def test_other_kinds_are_joined_alike():
    augment = registry.augment("mine.py:plus:by=2+flip+dir/other.py:plus")
    assert (augment(jax.random.key(0), jnp.zeros((1, 2, 2, 1))) == 3).all()
    assert _words.of("uplink", "mine.py:ours+ef") == "ours + error feedback"
    trace(aggregator="bucketing+mine.py:rule", shift="noise:0.1+mine.py:same")
    trace("mine.py:method:uplink=dir/other.py:ours")


def test_all_files_of_a_text_are_tracked():
    functions = _own_objects.in_files("mine.py:around:inner=dir/other.py:ours+sign+mine.py:flat")
    assert [function.__name__ for function in functions] == ["around", "ours", "flat"]
    here, moved, changed = "top_k:1+mine.py:ours", "top_k:1+/c++/gone.py:ours", "top_k:2+mine.py:ours"
    assert _spelling.without_paths(moved) == _spelling.without_paths(here) != _spelling.without_paths(changed)


@pytest.mark.slow
def test_an_edit_of_a_link_is_noticed_on_resume():
    method = "fedavg:uplink=top_k:0.5+dir/other.py:ours+ef"
    compared(method, "out", rounds=2)
    write("dir/other.py", MINE.replace("quantize(bits", "quantize(bits - 1"))
    with pytest.raises(ValueError, match="source of ours"):
        compared(method, "out", resume=True)


@pytest.mark.parametrize(
    ("name", "words"),
    [
        ("flat", "decodes to shape"),
        ("pairs", "decodes to 4"),
        ("stateless", "not return a pair"),
        ("function", "not a compr"),
    ],
)
def test_a_wrong_compressor_is_named(name, words):
    with pytest.raises(ValueError, match=f"mine.py:{name}.*{words}"):
        trace(uplink=f"mine.py:{name}")


def test_only_a_dense_message_gets_a_note(capsys):
    as_object = registry.made("compressor", "mine.py:masking", {})
    for link, notes in [("mine.py:masking", 1), (as_object, 1), ("mine.py:ours", 0), (optax.clip(1.0), 0)]:
        trace(uplink=link)
        assert capsys.readouterr().err.count("dense arrays") == notes


@pytest.mark.parametrize("fraction", [0.01, 0.07, 0.5])
def test_the_top_k_of_the_manual_has_the_results_and_bytes_of_the_built_in_one(fraction):
    my_top_k = manual.function(manual.DOCS / "compression.md", "my_top_k")
    assert_sends_alike(compress.error_feedback(my_top_k(fraction)), f"top_k:{fraction}+ef")


def test_an_nnx_class_that_needs_arguments_is_sent_to_its_adapter():
    with pytest.raises(ValueError, match=r"NNX class Linear needs arguments .* models.from_nnx\(lambda rngs: Linear"):
        registry.made("model", nnx.Linear, {})
