"""A study gives the same results at its sites as in a simulation, and a site holds the terms of its own file."""

import json
import re
from pathlib import Path

import jax
import numpy as np
import pandas as pd
import pytest
from helpers import studies
from helpers.cases import cases

from jfed import deploy, experiment, messages, report
from jfed.__main__ import main
from jfed.deploy._masking import MASK
from jfed.experiment import kept, registry
from jfed.experiment._study import agreement, wire

FIRST_EXCHANGE = wire.COUNT, wire.DESCRIBE, wire.MEASURE
PRIVATE = {"privacy": "example:8", "secure_sum": 3}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    studies.write_tables(tmp_path)
    return tmp_path


class Tapped(deploy.Here):
    """Keeps all answers, and lets `is_away(client, request)` decide which sites give none."""

    def __init__(self, sites, is_away=lambda client, request: False):
        super().__init__(sites)
        self.answers, self.is_away = [], is_away

    def exchange(self, requests, timeout):
        answers = super().exchange({i: one for i, one in requests.items() if not self.is_away(i, one)}, timeout)
        self.answers += [(requests[i].work, i, answer) for i, answer in answers.items()]
        return answers


def model_in(folder):
    return {path: np.asarray(x) for path, x in kept.read_global(folder / kept.FILE).items()}


def assert_equal_runs(simulated, deployed):
    """Every column of one name has one value, apart from times."""
    for label in [cell.method for cell in simulated.cells]:
        curves, found = simulated[label], deployed[label]
        names = [name for name in curves if name in found and "seconds" not in name]
        assert len(names) > 12 and "loss" in names
        for name in names:
            np.testing.assert_allclose(found[name], curves[name], rtol=1e-5, atol=1e-5, err_msg=name)


ROUNDS = Path(__file__).parents[1] / "helpers" / "study_rounds.py"
TWO = "hungary", "switzerland"
STUDIES = {
    "plain": {"sites": studies.SITES},
    "several runs": {"methods": ["scaffold", "fedprox:mu=0.1"], "seeds": 2, "cohort": 1, "model": "mlp:4"},
    "personal models": {"methods": ["ditto", "fedper", "perfedavg"], "model": "mlp:4"},
    "amounts": {"label": "age", "task": "regression", "metric": None, "metrics": ["r2", "mae"]},
    "a halved rate": {"label": "age", "task": "regression", "metric": None, "standardise": False},
    "other metrics": {"metric": "f1", "metrics": ["mcc", "balanced_accuracy", "average_precision"], "seeds": 2},
    "several classes": {"label": "cp", "metrics": ["f1", "f1_weighted", "auc_ovo", "auc_micro", "top5_accuracy"]},
    "rare words": {},
    "whole numbers as classes": {"label": "stage", "task": "classification", "metric": None},
    "patience": {"patience": 1, "every": 1, "rounds": 6, "learning_rate": 0.5},
    "compression": {"uplink": "top_k:0.3+error_feedback", "downlink": "quantize:8"},
    "a secure sum": {"secure_sum": 2},
    "a declared encoding": {"public_data": "public.csv"},
    "test files": {"test": {site: f"{site}_test.csv" for site in TWO}},
    "a kept model": {"start_from": "first"},
    "a round in Python": {"methods": [f"{ROUNDS}:scaffold"], "uplink": "top_k:0.5+error_feedback"},
    "personal models in Python": {"methods": [f"{ROUNDS}:last_replies", f"{ROUNDS}:mixed"]},
}


@pytest.mark.parametrize("kind", cases("amounts", further=[kind for kind in STUDIES if kind != "amounts"]))
def test_the_sites_train_test_and_keep_the_model_of_the_simulation(kind, folder):
    for site in studies.SITES:
        if kind == "whole numbers as classes":
            table = pd.read_csv(f"{site}.csv", sep=None, engine="python")
            table.assign(stage=10 * (table.age // 50) + (table.disease == "yes")).to_csv(f"{site}.csv", index=False)
        if kind == "rare words":  # of which one is common at one site
            table = pd.read_csv(f"{site}.csv", sep=None, engine="python")
            wards = ["eye"] * (2 if site == "hungary" else 20) + [f"of {site}"] * 3 + [None] * 9
            table["ward"] = wards + ["general"] * (len(table) - len(wards))
            table.assign(name=[f"{site} {i}a" for i in table.index]).to_csv(f"{site}.csv", index=False)
        header, *rows = (folder / f"{site}.csv").read_text().splitlines(True)
        (folder / f"{site}_test.csv").write_text("".join([header, *rows[::3]]))
    if kind == "a kept model":  # whose columns have another order than those of any site
        studies.simulated(studies.write_study(folder, sites=["cleveland", "va"], rounds=1), "first")
    study = studies.write_study(folder, **{"sites": TWO} | STUDIES[kind])
    sites = studies.sites_of(study, folder / "sites")
    simulated, deployed = studies.simulated(study, "simulated"), studies.deployed(study, "deployed", sites)
    assert_equal_runs(simulated, deployed)
    label, site = simulated.cells[0].method, sites[-1]
    _, expected = experiment.load_model("simulated", label, client=site.client if "personal" in kind else None)
    found = model_in(next(iter(site.models.values())))
    np.testing.assert_allclose(
        *(np.hstack(jax.tree.map(np.ravel, jax.tree.leaves(x))) for x in (found, expected)), atol=1e-5
    )
    assert (
        json.loads((folder / "deployed/rules.json").read_text())["classes"]
        == json.loads((folder / "simulated/rules.json").read_text())["classes"]
    )
    if "personal" in kind:
        with pytest.raises(ValueError, match="no model of this client"):
            experiment.load_model("deployed", label, client=0)
    if kind in ("amounts", "other metrics", "several classes"):
        assert {"amounts": "r2"}.get(kind, "f1") in deployed[label]
    if kind == "plain":
        assert "auc" not in deployed[label] and deployed.metric == "estimated_auc"
        np.testing.assert_allclose(deployed[label]["estimated_auc"], simulated[label]["auc"], atol=0.02)
        own = json.loads((folder / "sites/switzerland/scores.json").read_text())
        assert own["auc"] == pytest.approx(simulated.final(label, metric="auc/switzerland")[0], abs=1e-6)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::jfed.messages.ResultInDoubt")
@pytest.mark.parametrize("method", registry.spellings("method").values())
def test_a_study_gives_the_result_of_the_simulation_or_refuses_the_method_by_name(method, folder):
    study = studies.write_study(folder, sites=TWO, methods=[method], model="mlp:4", rounds=2, metric=None)
    try:
        deployed = studies.deployed(study, "deployed", studies.sites_of(study, folder / "sites"))
    except ValueError as error:
        if not re.match(rf"compare\(listen=...\): {method.partition(':')[0]}", str(error)):
            with pytest.raises(ValueError, match=re.escape(str(error)[:40])):
                studies.simulated(study, "simulated")
    else:
        if method.startswith("dp_fedavg"):  # whose noise is the server's secret, and does not cover the first exchange
            assert not np.isfinite(deployed[deployed.cells[0].method].get("epsilon", np.inf)).any()
        else:
            assert_equal_runs(studies.simulated(study, "simulated"), deployed)


@pytest.mark.slow
def test_a_site_is_sent_its_personal_model_of_a_round_in_python_and_no_other_sites(folder):
    study, sent = studies.write_study(folder, sites=TWO, methods=[f"{ROUNDS}:last_replies"], rounds=1), []
    sites = Tapped(studies.sites_of(study, folder / "sites"), lambda client, request: sent.append((client, request)))
    studies.deployed(study, "deployed", sites)
    to_first = b"".join(np.asarray(x).tobytes() for client, one in sent if client == 0 for x in one.arrays)
    own, other = (max(model_in(folder / "sites" / name).values(), key=np.size).tobytes() for name in TWO)
    assert own in to_first and other not in to_first


def test_the_scaling_of_several_sites_is_that_of_their_pooled_rows():
    rng = np.random.default_rng(0)
    sites = [
        {"x": np.float32(rng.normal(1e3 * i, 1 + i, (n, 3)) * [1, 0, 1]), "y": rng.normal(i, 2, n)}
        for i, n in enumerate((1, 7, 40))
    ]
    found = agreement.scaling([agreement.moments(site, "regression") for site in sites], [1, 7, 40])
    x, y = (np.concatenate([site[leaf] for site in sites], dtype=float) for leaf in "xy")
    np.testing.assert_allclose(found["inputs"], [x.mean(0), x.std(0) + [0, 1, 0]], rtol=1e-6)
    np.testing.assert_allclose(found["targets"], [y.mean(), y.std()], rtol=1e-12)


@pytest.mark.slow
def test_the_folder_of_the_server_counts_no_labels_of_placeholders(folder):
    study = studies.write_study(folder, rounds=1)
    studies.deployed(study, "out", studies.sites_of(study, folder / "sites"))
    assert json.loads((folder / "out/data.json").read_text())["classes"] == [{"name": "no"}, {"name": "yes"}]
    for file in (folder / "out").rglob("labels_by_client.csv"):
        assert pd.read_csv(file).shape[1] <= 2


@pytest.mark.slow
def test_a_site_predicts_new_rows_with_its_final_model(folder):
    study = studies.write_study(folder)
    studies.deployed(study, "out", studies.sites_of(study, folder / "sites"))
    assert not main(["predict", "sites/va", "hungary.csv", "--out", "at_site.csv"])
    assert not main(["predict", "out", "hungary.csv", "--out", "at_server.csv"])
    assert (folder / "at_site.csv").read_text() == (folder / "at_server.csv").read_text()


@pytest.mark.slow
def test_under_a_budget_a_site_sends_only_its_size_and_the_table_has_the_epsilon(folder):
    study = studies.write_study(folder, **PRIVATE, public_data="public.csv")
    nodes = Tapped(studies.sites_of(study, folder / "sites"))
    result = studies.deployed(study, "out", nodes)
    told = [wire.first_of(answer) for work, _, answer in nodes.answers if work in FIRST_EXCHANGE]
    assert told == [{"rows": rows, "test_rows": 0} for rows in (304, 293, 123, 200)]
    assert 7.9 < result.final("fedavg", metric="epsilon")[0] <= 8
    assert "the scores that sites report" in result.table() and "knows the seed" not in result.table()
    with pytest.raises(ValueError, match="budget is spent"):  # also in another study
        studies.deployed(study, "again", studies.sites_of(study, folder / "sites"))


OTHER_TERMS = {
    "privacy is 'example:8' at the server and 'example:1' here": {"privacy": "example:1"},
    "model is 'logistic_regression' at the server and 'mlp:4' here": {"model": "mlp:4"},
    "secure_sum is 3 at the server and 4 here": {"secure_sum": 4},
    "rounds is 3 at the server and 2 here": {"rounds": 2},
    "test is 0.2 at the server and 0.3 here": {"test": 0.3},
    "label is 'disease' at the server and 'sex' here": {"label": "sex"},
    "leave_out is .*chol": {"leave_out": ["chol"]},
    "the server runs seed 0 of fedavg, but this site's configuration has only fedprox": {"methods": ["fedprox"]},
}


@pytest.mark.parametrize("reason", cases(further=OTHER_TERMS))
def test_a_site_with_other_terms_is_refused_by_name_before_anything_trains(reason, folder):
    options = PRIVATE | {"public_data": "public.csv"}
    study, other = (
        studies.write_study(folder, **options),
        studies.write_study(folder, "own.yaml", **options | OTHER_TERMS[reason]),
    )
    nodes = Tapped(studies.sites_of(study, folder / "sites", hungary={"config": other}))
    with pytest.raises(ValueError, match=f"site 'hungary': .*{reason}"):
        studies.deployed(study, "out", nodes)
    assert all(work.startswith("study") for work, *_ in nodes.answers)


@pytest.mark.parametrize("options", cases({}, further=[{"public_data": "public.csv"}]))
def test_a_site_without_a_column_is_refused_by_name(options, folder):
    pd.read_csv("va.csv").drop(columns="chol").to_csv("va.csv", index=False)
    study = studies.write_study(folder, **options)
    with pytest.raises(ValueError, match="site 'va'.*'chol'"):
        studies.deployed(study, "out", studies.sites_of(study, folder / "sites"))


@pytest.mark.slow
def test_no_round_is_chosen_without_scores_and_no_simulation_is_continued(folder):
    study = studies.write_study(folder, sites=TWO, rounds=2, patience=1)
    sites = studies.sites_of(study, folder / "sites", **dict.fromkeys(TWO, {"shares_scores": False}))
    with pytest.raises(ValueError, match="no scores by which to stop or to choose a round"):
        studies.deployed(study, "out", sites)
    studies.simulated(study, "simulated")
    with pytest.raises(ValueError, match="it holds a simulation"):
        studies.deployed(study, "simulated", sites)


def test_a_site_with_a_budget_describes_nothing_to_a_server_without_one(folder):
    study, own = studies.write_study(folder), studies.write_study(folder, "own.yaml", **PRIVATE)
    nodes = Tapped(studies.sites_of(study, folder / "sites", va={"config": own}))
    with pytest.raises(ValueError, match="site 'va': its study has a privacy budget"):
        studies.deployed(study, "out", nodes)
    assert {key for _, i, answer in nodes.answers if i == 3 for key in wire.first_of(answer)} == {
        "rows",
        "test_rows",
        "refused",
    }


@pytest.mark.parametrize(
    ("options", "reason"),
    cases(
        ({"test": None}, "each site needs test rows"),
        ({"tune": {"learning_rate": [0.1, 0.2]}}, "tune=...\\): only a simulation"),
        ({"data": "va.csv"}, "names of its sites"),
        (PRIVATE, "Give public_data=FILE"),
        further=[
            (PRIVATE | {"public_data": "public.csv", "seeds": 2}, "the budget covers one run"),
            ({"methods": ["ccvr"], "model": "mlp:4"}, "ccvr reads the examples"),
            ({"methods": ["centralised"]}, "centralised (has no server|takes no client_map)"),
        ],
    ),
)
def test_what_sites_cannot_do_is_refused_with_a_fix(options, reason, folder):
    sites = studies.sites_of(studies.write_study(folder), folder / "sites")
    with pytest.raises(ValueError, match=reason):
        studies.deployed(studies.write_study(folder, **options), "out", sites)


@pytest.mark.slow
def test_personal_models_do_not_start_from_a_model_that_sites_lack(folder):
    studies.simulated(studies.write_study(folder, sites=TWO, rounds=1), "first")
    study = studies.write_study(folder, sites=TWO, methods=["ditto"], start_from="first")
    with pytest.raises(ValueError, match="ditto begins the state of each client with the model of start_from"):
        studies.deployed(study, "out", studies.sites_of(study, folder / "sites"))


@pytest.mark.slow
def test_a_sampler_that_reads_the_examples_at_the_server_is_refused(folder):
    def by_labels(work):
        from jfed import sampling

        def sampler(population, key, t):
            cohort = sampling.full(steps=work.steps)(population, key, t)
            return cohort._replace(weight=cohort.weight * population.examples["y"][population.start])

        return sampler

    study = studies.write_study(folder)
    with pytest.raises(ValueError, match="fedavg reads the examples of the sites at the server"):
        studies.deployed(study, "out", studies.sites_of(study, folder / "sites"), sampler=by_labels)


@pytest.mark.slow
@pytest.mark.parametrize("private", [["va"], studies.SITES])
def test_a_site_may_keep_its_scores_to_itself(private, folder):
    study = studies.write_study(folder, rounds=1)
    sites = studies.sites_of(study, folder / "sites", **{name: {"shares_scores": False} for name in private})
    with pytest.warns(messages.Notice, match="no scores of sites? .*'va'"):
        result = studies.deployed(study, "out", sites)
    scores = {site.name: site.scores["fedavg"]["accuracy"] for site in sites}
    told = {name: size for name, size in zip(scores, (61, 59, 25, 40), strict=True) if name not in private}
    expected = sum(scores[name] * size for name, size in told.items()) / sum(told.values()) if told else np.nan
    np.testing.assert_allclose(result.final("fedavg", metric="accuracy"), [expected], rtol=1e-6)
    assert np.isnan(result.final("fedavg", metric="accuracy/va")) and "diverged" not in result.table()


@pytest.mark.slow
def test_server_and_sites_that_restart_end_with_the_model_of_the_simulation(folder):
    def dies(client, request):
        if request.round == 4 and client == 2:
            raise KeyboardInterrupt
        return False

    study = studies.write_study(folder, methods=["scaffold"], rounds=8, every=3)
    with pytest.raises(KeyboardInterrupt):
        studies.deployed(study, "deployed", Tapped(studies.sites_of(study, folder / "sites"), dies))
    nodes = Tapped(studies.sites_of(study, folder / "sites"))
    assert_equal_runs(studies.simulated(study, "simulated"), studies.deployed(study, "deployed", nodes))
    assert wire.DESCRIBE not in {work for work, *_ in nodes.answers}


@pytest.mark.slow
def test_a_site_that_is_away_at_the_end_gets_its_model_when_the_commands_run_again(folder):
    study = studies.write_study(folder, rounds=1)
    nodes = Tapped(studies.sites_of(study, folder / "sites"), lambda client, one: one.work == wire.KEEP and client == 3)
    with pytest.warns(messages.Notice, match="site 'va' did not answer, so it has no final model"):
        studies.deployed(study, "out", nodes, timeout=1)
    rows = report.rows("out/fedavg")
    assert not (folder / "sites/va" / kept.FILE).exists()
    studies.deployed(study, "out", studies.sites_of(study, folder / "sites"))
    assert model_in(folder / "sites/va").keys() == model_in(folder / "sites/hungary").keys()
    assert report.rows("out/fedavg") == rows


@pytest.mark.slow
def test_a_round_in_python_spends_the_budget_of_a_private_study(folder):
    options = {"methods": [f"{ROUNDS}:averaging"], "privacy": "example:8", "public_data": "public.csv", "rounds": 2}
    study = studies.write_study(folder, sites=TWO, **options)
    result = studies.deployed(study, "deployed", studies.sites_of(study, folder / "sites"))
    assert 7.9 < result.final(result.cells[0].method, metric="epsilon")[0] <= 8


@pytest.mark.parametrize(
    ("work", "options"),
    cases(("round", {}), further=[("round", {"secure_sum": 2}), (MASK, {"secure_sum": 2}), (wire.TEST, {})]),
)
def test_a_study_waits_for_a_lost_site_then_ends_and_resumes_to_the_simulations_result(work, options, folder):
    def is_away(client, request):
        is_asked = request.work == work or (work == "round" and " " not in request.work)
        asked.extend([request] * (client == 0 and is_asked))
        return client == 0 and is_asked and (len(asked) == 1 or len(asked) > 2)

    study, asked = studies.write_study(folder, sites=studies.SITES[1:], rounds=2, every=1, **options), []
    with pytest.raises(ValueError, match="'?hungary'?"):
        studies.deployed(study, "out", Tapped(studies.sites_of(study, folder / "sites"), is_away), timeout=1)
    assert len(asked) > 3
    deployed = studies.deployed(study, "out", studies.sites_of(study, folder / "sites"))
    assert_equal_runs(studies.simulated(study, "simulated"), deployed)


@pytest.mark.slow
def test_a_study_that_an_earlier_version_has_encoded_does_not_go_on(folder):
    study = studies.write_study(folder, sites=TWO, rounds=1)
    studies.deployed(study, "out", studies.sites_of(study, folder / "sites"))
    file = folder / "out/study.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | {"format": 1}))
    with pytest.raises(ValueError, match="fitted this study's encoding to its test rows too"):
        studies.deployed(study, "out", [])


@pytest.mark.slow
def test_a_site_that_returns_with_another_table_is_checked_as_a_new_one(folder):
    study = studies.write_study(folder, sites=["hungary", "va"], rounds=1)
    studies.deployed(study, "out", studies.sites_of(study, folder / "sites"))
    pd.read_csv("va.csv")[::-1].to_csv("va.csv", index=False)
    with pytest.raises(ValueError, match="site 'va': its rows or their order have changed"):
        studies.deployed(study, "out", studies.sites_of(study, folder / "sites"))
    with pytest.raises(ValueError, match="the study began with another leave_out"):
        studies.deployed(study, "out", [], leave_out=["age"])
    pd.read_csv("va.csv")[:-1].to_csv("va.csv", index=False)
    with pytest.raises(ValueError, match="site 'va': the study began with 200 rows"):
        studies.deployed(study, "out", studies.sites_of(study, folder / "sites"))
