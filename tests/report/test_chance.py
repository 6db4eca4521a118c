"""A table says which runs end at chance and why, and a comparison has the BibTeX of its methods."""

import dataclasses
import re

import numpy as np
import pytest
from helpers import small_comparisons

from jfed import algorithms, declare
from jfed.experiment import registry
from jfed.report import _references


@declare.method("Idle", paper="Doe@home 2020", at_chance="It never trains.")
def idle(work, **options):
    return algorithms.fedavg(work, **options)


@pytest.fixture(scope="module")
def result(tmp_path_factory):
    methods = {"learns": "fedavg", "idle": idle, "other": "fedprox"}
    return small_comparisons.compared(methods, tmp_path_factory.mktemp("chance"), rounds=2, seeds=2)


def notes(result, ends, *, rounds=2, facts=None, **options):
    """The notes of the table if runs of so many rounds had these accuracies, at a chance of 10 %."""

    def changed(cell):
        shape = cell.curves["accuracy"].shape
        curves = {"accuracy": np.broadcast_to(np.reshape(ends[cell.method], (-1, 1)), shape)}
        return cell._replace(curves=cell.curves | curves | {"round": cell.curves["round"] * rounds // 2})

    plans = tuple(plan._replace(facts=plan.facts | {"chance": "0.1"} | (facts or {})) for plan in result.plans)
    table = dataclasses.replace(result, cells=list(map(changed, result.cells)), plans=plans).table(**options)
    return re.findall("Note: .*", table)


def test_chance_is_the_share_of_the_most_frequent_class(result):
    assert float(result.plans[0].facts["chance"]) == pytest.approx(
        np.bincount(small_comparisons.TEST["y"]).max() / 60, abs=1e-3
    )


def test_a_run_at_chance_beside_one_that_learns_gets_the_cause_of_its_method(result):
    ends = {"learns": 0.7, "idle": 0.11, "other": 0.3}
    assert notes(result, ends) == ["Note: idle ends near chance, which is 10 %. It never trains."]
    assert notes(result, ends, methods=["idle"]) and not notes(result, ends, methods=["other"])
    assert "It never trains." in notes(result, ends, style="latex")[0]


def test_one_seed_at_chance_is_named_too(result):
    [note] = notes(result, {"learns": 0.7, "idle": 0.6, "other": [0.1, 0.7]})
    assert "in 1 of 2 seeds" in note and "--tune learning_rate" in note


def test_if_none_learns_only_a_long_run_gets_a_note(result):
    ends = {"learns": 0.16, "idle": 0.11, "other": 0.17}
    assert not notes(result, ends) and len(notes(result, ends, rounds=20)) == 1


def test_noise_comes_before_the_method_as_a_cause_and_an_attack_needs_no_note(result):
    ends = {"learns": 0.7, "idle": 0.11, "other": 0.3}
    assert "differential privacy" in notes(result, ends, facts={"guarantee": "ε = 1"})[0]
    assert not notes(result, ends, facts={"attackers": "2 of 6 clients"})


def test_a_comparison_has_an_entry_for_each_known_paper_and_a_comment_for_others(result):
    fedavg, unknown, fedprox = result.bibtex().split("\n\n")
    assert fedavg.startswith("% learns\n@") and "1602.05629" in fedavg and "McMahan" in fedavg
    assert unknown == "% idle: add Doe at home 2020"
    assert "Federated Optimization in Heterogeneous Networks".lower() in fedprox.lower()


def test_each_entry_is_of_a_declared_paper_with_its_first_author_and_number():
    declared = {
        declare.of(function).paper for function in registry.functions("method").values() if declare.of(function)
    }
    entries = _references.entries()
    assert len(declared & entries.keys()) > 0.9 * len(declared)
    keys = [re.match(r"@\w+\{(.+),", entry)[1] for entry in {*entries.values()}]
    assert len(keys) == len({*keys})
    for paper, entry in entries.items():
        letters = re.sub(r"\\.|[{}]", "", re.search(r"author *= *(.*)", entry)[1].split(" and ")[0]).lower()
        assert entry.count("{") == entry.count("}") and entry.isascii() and "title" in entry
        assert re.sub(r"^de ", "", paper).split()[0].lower()[:4] in letters
        assert paper.partition("arXiv:")[2] in entry
