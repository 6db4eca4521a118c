"""Captions and labels are in words, and say each fact once."""

import dataclasses
import re

import numpy as np
import optax
import pytest
from helpers.comparison_folders import seed, write
from helpers.small_comparisons import TEST, TRAIN, caption_of, cells_of, compared, planned

from jfed import algorithms, report
from jfed.experiment import _words, registry
from jfed.experiment.folder import _caption
from jfed.experiment.plan import _design
from jfed.report import _captions
from jfed.report._cells import Plan
from jfed.report._label_words import Words


def caption(cells, **options):
    """That of `{(method, setting): facts}`."""
    return _caption.caption([Plan(*key, "", 1, facts=facts) for key, facts in cells.items()], 1, **options)


@pytest.mark.parametrize("kind", _words._FORMS)
def test_every_name_has_words_of_its_own(kind):
    spellings = registry.spellings(kind)
    words = [_words.of(kind, text) for text in spellings.values()]
    assert not [text for text in words if re.search("[_:{|]", text)] and len(set(words)) == len(words)
    assert _words._FORMS[kind].keys() <= spellings.keys() | {"over_tree"}


@pytest.mark.parametrize(
    ("option", "text", "words"),
    [
        ("partition", "dirichlet:alpha=0.3,min_size=5", "Dirichlet(0.3, min size = 5)"),
        ("uplink", "topk:10+quantize:4+ef", "top-10 + 4-bit quantization + error feedback"),
        ("downlink", "compress.top_k(fraction=0.25)", "top-k (25 %)"),
        ("model", "mlp:64,32", "MLP(64, 32)"),
        ("model", "nets/net.py:MLP", "MLP"),
        ("model", "net.py:wide_net:width=64", "wide net (width = 64)"),
        ("uplink", "mine.py:top+ef", "top + error feedback"),
        ("topology", "torus:3,4", "3 × 4 torus"),
        ("clock", "lognormal:1,0.5", "log-normal (median 1 s, σ = 0.5)"),
        ("shift", "rotate:0,75", "rotation by 0° to 75°"),
        ("privacy", "user:2", "central DP (ε = 2)"),
        ("attack", "backdoor:2", "backdoor (target = 2)"),
        ("data", "my_data+more:1.csv", "my_data+more:1.csv"),
    ],
)
def test_the_words_of_a_name_have_all_its_arguments(option, text, words):
    assert _words.of(option, text) == words


def test_labels_that_the_kit_makes_have_words_and_those_of_the_user_none():
    settings = {"uplink": ["none", "sign"], "privacy": ["none"], "learning_rate": [0.1]}
    words = _words.of_labels(_design.design(["fedavg", "fedavg:uplink=top_k:2", "a_b=fedprox:mu=1"], settings, {}))
    assert words.of_setting("none, none, learning_rate 0.1") == "no compression, no DP, learning rate 0.1"
    assert words.methods == {"fedavg:uplink=top_k:2": "fedavg with top-2"}
    own = {"very_skewed": {"partition": "classes:1"}, "iid": {"partition": "iid"}, "none, b": {"uplink": "none"}}
    assert _words.of_labels(_design.design({"a:b": "fedavg"}, own, {})) == Words()


@pytest.mark.parametrize("none", ["none", None])
def test_none_has_words_that_name_its_option(none):
    names = ["train_when", "send_when", "clip", "cohort", "partition", "some_norm"]
    (parts,) = _words.of_labels(_design.design(["fedavg"], dict.fromkeys(names, [none]), {})).settings.values()
    expected = "training at any time, sending at any time, no clipping, all clients, partition none, some norm none"
    assert ", ".join(words for _, words in parts) == expected


def test_methods_settings_and_tuned_values_have_words_of_their_own(tmp_path):
    settings = {"uplink": ["none"], "attack": ["none", "ipm"], "aggregator": ["none", "krum"]}
    design = _design.design(["none=fedavg", "krum=fedavg"], settings, {"tune": {"augment": ["none", "crop_flip"]}})
    later = _design.design(["none=fedavg"], settings, {"tune": {"augment": ["hole:2"]}})
    words = _words.of_labels(design).merged(_words.of_labels(later))
    cells = {(method, setting): [seed([0.5])] for setting in design.settings for method in design.methods}
    result = write(tmp_path, cells, words=words._asdict(), each={"tuned": {"augment": "crop_flip", "shift": "none"}})
    row = "| no compression, no attack, Krum | none | 50.0 | augment crop and flip, shift none |"
    assert row in result.table(style="markdown")
    assert 'none,"none, none, krum",50,,"augment crop_flip, shift none"' in result.table(style="csv")
    plans = [plan._replace(facts=design.settings[plan.setting]) for plan in result.plans]
    table = report.attack_table(dataclasses.replace(result, plans=plans), style="markdown", columns=["accuracy"])
    for text in ("| method | no attack | IPM |", "| none, no defence |", "| krum, Krum |", "Setting: no compression."):
        assert text in table


@pytest.mark.parametrize(
    ("values", "joined"),
    [
        ([None, None, "0.9", None], "0.9 (only a in B)"),
        ([None, None, "0.9", "0.5"], "0.9 (a in B) or 0.5 (b in B)"),
        ([None, None, "0.9", "0.9"], "0.9 (only in B)"),
        (["0.9", None, "0.9", None], "0.9 (only a)"),
    ],
)
def test_a_fact_is_not_claimed_for_settings_that_lack_it(values, joined):
    keys = [(method, setting) for setting in "AB" for method in "ab"]
    cells = {key: {"rounds": "2", "momentum": x or ""} for key, x in zip(keys, values, strict=True)}
    assert f" Momentum: {joined}. " in caption(cells)


@pytest.mark.parametrize(
    ("data", "name", "shown"),
    [("synthetic:1,1", None, "Synthetic(1, 1)"), ("synthetic:1,1", "heart", "heart"), (TRAIN, "heart+x", "heart+x")],
)
def test_only_a_data_set_that_is_loaded_by_name_gets_words(data, name, shown):
    own = {"test": TEST} if data is TRAIN else {}
    _, cells = planned(["fedavg"], None, data, {"model": "logistic_regression", "data_name": name} | own)
    assert f" Data: {shown}, " in caption_of(cells)


@pytest.mark.parametrize(
    ("rounds", "clients", "cohorts", "sentence"),
    [
        ("1", "1", ["all"], " One round with one client. "),
        ("11", "2000", ["all"], " 11 rounds with 2,000 clients, who all take part in each round. "),
        ("2", "21", ["1"], " 2 rounds with 21 clients, 1 a round. "),
        ("2", "9", ["3", "3 on average"], " 9 clients, 3 a round (on average where they are drawn by Poisson"),
        ("2", "9", ["3", "4"], " Clients in a round: 3 (m0) or 4 (m1). "),
    ],
)
def test_rounds_and_clients_make_a_sentence(rounds, clients, cohorts, sentence):
    cells = {(f"m{i}", ""): {"rounds": rounds, "clients": clients, "cohort": x} for i, x in enumerate(cohorts)}
    assert sentence in caption(cells)


@pytest.mark.parametrize(
    ("texts", "joined"),
    [
        (["A, B, C", "A, C"], "A, B (only a), C"),
        (["A, at most 5 rounds, C", "A, at most 9 rounds, C"], "A, at most 5 (a) or 9 (b) rounds, C"),
        (["A, B, Z", "C, D, Z"], "A, B (a); or C, D (b); in each case Z"),
        (["f(1, 2), Z", "f(1, 3), Z"], "f(1, 2) (a) or f(1, 3) (b), Z"),
    ],
)
def test_what_the_texts_of_methods_share_is_said_once(texts, joined):
    assert f" Mechanism: {joined}. " in caption({(m, ""): {"mechanism": x} for m, x in zip("ab", texts, strict=True)})


@pytest.mark.parametrize(
    ("settings", "epochs", "joined"),
    [
        (["epochs 1", "epochs 5"], "1155", "1 or 5"),
        (["easy", "hard"], "1155", "1 (in easy) or 5 (in hard)"),
        (["easy", "hard"], "1115", "5 (b in hard) or 1 (otherwise)"),
    ],
)
def test_a_fact_names_its_settings_unless_their_labels_show_it(settings, epochs, joined):
    keys = [(method, setting) for setting in settings for method in "ab"]
    assert f" Local epochs: {joined}. " in caption({key: {"epochs": x} for key, x in zip(keys, epochs, strict=True)})


def test_stored_facts_are_put_in_words():
    facts = {
        "partition": "drawn anew for each seed (dirichlet:0.3)",
        "model": "resnet20, 5 parameters",
        "target": "0.6",
    }
    text = caption(
        {("a:x", ""): facts | {"hyperparameters": "topology=full"}, ("b", ""): facts},
        words=Words({"a:x": "A"}),
        metric="accuracy",
    )
    for words in (
        "is Dirichlet(0.3), drawn anew",
        "ResNet-20, 5 parameters",
        "topology complete graph (A)",
        "is 60 %.",
    ):
        assert words in text


@pytest.mark.slow
def test_a_table_defines_the_columns_of_peers(tmp_path):
    alone = compared(["fedavg"], tmp_path, cohort=None).table(columns=["bytes_up"])
    result = compared(["fedavg", "adapt_then_combine"], tmp_path, cohort=None, resume=True)
    assert "between peers" not in alone + result.table() and "between peers" in result.table(columns=["bytes_up"])
    assert "average of the peers' models" in result.table(columns=["averaged_accuracy"])


@pytest.mark.parametrize(
    "method, tested, options, words",
    [
        ("ifca", "personal", {"test": 0.2}, "the model of each client's cluster"),
        ("vertical", "global", {"parties": ["a=0", "b"], "model": "mlp:4", "cohort": ...}, "the split network"),
    ],
)
def test_it_names_the_models_that_are_neither_global_nor_personal(method, tested, options, words):
    cells = cells_of([method], **options)
    assert f"Tested: {words}" in caption_of(cells, tested=tested)


def test_a_users_method_has_the_values_and_defaults_that_its_code_reads():
    def ours(work, pull=0.5, depth=2, unread=3, tried=1.0, **options):
        return algorithms.federated(work, server=optax.sgd(pull * depth * tried), **options)

    cells = cells_of(["fedprox", ours], depth=4, tune={"tried": [1.0, 2.0]})
    assert " Hyperparameters: mu 0.01 (fedprox); pull 0.5 (ours); depth 4 (ours). " in caption_of(cells)


def test_a_text_that_a_users_method_has_as_a_default_is_not_published():
    def ours(work, token="secret", mode="slow", **options):
        return algorithms.fedavg(work, **options) if token and mode else None

    text = caption_of(cells_of([ours], mode="fast"))
    assert "mode fast" in text and "secret" not in text


def test_models_of_one_name_in_two_files_keep_their_files():
    cells = {(name, ""): {"model": f"{name}.py:Net, 3 parameters"} for name in "ab"}
    assert "a.py:Net" in caption(cells) and "b.py:Net" in caption(cells)
    assert ".py" not in caption({("a", ""): cells["a", ""]})


def test_the_guarantee_of_privacy_stays_in_the_short_caption():
    facts = {name: " ".join([name] * 45) for name in ("data", "model", "graph")} | {"privacy": "ε = 2 and δ = 1e-05"}
    short, below = _captions.split(_caption.sentences([Plan("a", "", "", 1, facts=facts)], 1))
    assert "ε = 2" in short and below


@pytest.mark.parametrize("seed_of_facts", range(5))
def test_a_caption_has_the_values_of_methods_in_under_100_words_and_the_rest_stands_below(tmp_path, seed_of_facts):
    rng = np.random.default_rng(seed_of_facts)
    names = ["data", "model", "graph", "note", "sampler", "fleet", "mechanism", "tested", "costs", "tasks"]
    shared = {name: " ".join([name] * rng.integers(8, 30)) for name in names}
    own = {"a": {"hyperparameters": "mu=0.1", "momentum": "0.9"}, "b": {"hyperparameters": "k=3", "momentum": "0.5"}}
    sentences = _caption.sentences([Plan(name, "", "", 1, facts=shared | x) for name, x in own.items()], 1)
    whole = " ".join(text for text, _ in sentences)
    cells = {"a": [seed([0.5])], "b": [seed([0.6])]}
    result = write(tmp_path, cells, caption=whole, sentences=sentences, each={"tuned": {"rate": 0.3}})
    markdown, latex, text = (result.table(style=x, columns=["accuracy"]) for x in ("markdown", "latex", "text"))
    captions = [markdown.split("\n\n")[1], re.search(r"\\caption{(.*)}", latex)[1], text.splitlines()[-2]]
    for one in [*captions, result.short_caption]:
        assert len(one.split()) < 100 and "mu 0.1 (a); k 3 (b)" in one and "Momentum: 0.9 (a) or 0.5 (b)" in one
    assert all("rate 0.3 (a); rate 0.3 (b)" in one for one in captions) and result.caption == whole
    for table in (markdown, latex, text, text._repr_html_(), report.write_page([tmp_path]).read_text()):
        assert not [sentence for sentence, _ in sentences if table.count(sentence) != 1]
