"""A resumed comparison notices any change in what is computed, keeps what has finished, and takes more rounds."""

import json
import operator
import shutil
import sys
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.small_comparisons import MODEL, TEST, TRAIN, compared

import jfed
from jfed import algorithms, clients, data, experiment, models, privacy, report, sampling
from jfed._base import _origins
from jfed._host import _machine, _xla_cpu
from jfed._jax.equality.digest import digest
from jfed.experiment.folder import _identity, _revisions
from jfed.experiment.training import _checks, _running, _training

RATE = 1.0
SETTINGS = types.SimpleNamespace(late=100, threshold=0.5)


def scale(updates):
    return updates


def ours(work, **options):
    server = optax.sgd(lambda step: jnp.where(step < SETTINGS.late, RATE, 0.0))
    return algorithms.federated(work, server=optax.chain(optax.stateless(lambda u, _: scale(u)), server), **options)


def above(state):
    return {"above": SETTINGS.threshold}


def clients_of(seed):
    return data.by_owner(TRAIN, np.random.default_rng(seed * SETTINGS.late).permutation(240) % 6)


def ours_in(folder, methods=(ours,), **values):
    return compared(methods, folder, **{"train": clients_of, "summarise": above, "seeds": 2, "resume": True} | values)


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    return ours_in(tmp_path_factory.mktemp("ours"), keep_models=True)


@pytest.fixture
def folder(first, tmp_path):
    return shutil.copytree(first.folder, tmp_path / "out")


@pytest.mark.parametrize(
    ("name", "value"),
    [("RATE", 0.5), ("scale", lambda updates: jax.tree.map(jnp.tanh, updates))],
)
def test_a_constant_or_a_helper_that_has_changed_is_refused(name, value, folder, monkeypatch):
    monkeypatch.setitem(globals(), name, value)
    with pytest.raises(
        ValueError, match=r"ours has changed \((RATE was 1.0|the source of|the value of scale).*accept_changes=True"
    ):
        ours_in(folder)


def test_other_clients_in_a_later_seed_are_refused(folder, monkeypatch):
    monkeypatch.setattr(SETTINGS, "late", 200)
    with pytest.raises(ValueError, match=r"ours has changed \(the clients of seed 1\)"):
        ours_in(folder)


def test_a_change_that_only_summarise_reads_is_refused(folder, monkeypatch):
    monkeypatch.setattr(SETTINGS, "threshold", 0.6)
    with pytest.raises(ValueError, match="SETTINGS.threshold was 0.5, is 0.6"):
        ours_in(folder)


def test_after_an_upgrade_the_same_source_resumes_and_an_edited_subroutine_is_refused(folder, monkeypatch):
    monkeypatch.setattr(_identity, "_installation", lambda: "a later jfed")
    monkeypatch.setattr(_checks, "digest", lambda program: "another")
    with monkeypatch.context() as edited:
        edited.setattr(scale, "__code__", (lambda updates: jax.tree.map(jnp.tanh, updates)).__code__)
        with pytest.raises(ValueError, match=r"ours has changed \(the source of scale\)") as refusal:
            ours_in(folder)
    assert "remove" not in str(refusal.value).lower()
    assert not ours_in(folder).warnings


def test_in_one_installation_the_program_shows_what_the_source_does_not(folder, monkeypatch):
    monkeypatch.setattr(optax, "stateless", lambda function: optax.scale(0.5))
    with pytest.raises(ValueError, match=r"ours has changed \(a function or a variable that its training"):
        ours_in(folder)


@pytest.mark.parametrize("switch", ["device", "workarounds", "kernels", "client_map", "remat"])
def test_another_device_or_switch_for_speed_refuses_no_folder(switch, folder, monkeypatch):
    monkeypatch.setattr(_checks, "digest", lambda program: "another")
    if switch == "device":
        monkeypatch.setattr(_machine, "device_memory", lambda: 8e10)
    if switch == "workarounds":
        monkeypatch.setattr(_xla_cpu, "APPLIED", False)
    if switch == "kernels":
        monkeypatch.setenv("JFED_KERNELS", "0")
    values = {"client_map": {"client_map": clients.lanes(2)}, "remat": {"remat": True}}.get(switch, {})
    assert not ours_in(folder, **values).warnings


def test_a_run_by_names_resumes_whatever_its_program_and_only_a_revision_refuses_it(tmp_path, monkeypatch):
    def resumed(**values):
        return compared(["fedavg"], tmp_path, rounds=2, uplink="top_k:0.5", resume=True, **values)

    resumed()
    monkeypatch.setattr(_checks, "digest", lambda program: "that of a faster kernel")
    unused = _revisions.Revision("compress.sign", 7, "is another")
    inapplicable = _revisions.Revision("compress.top_k", 7, "is another", lambda cell, used: False)
    monkeypatch.setattr(_revisions, "REVISIONS", (unused, inapplicable))
    assert not resumed().warnings
    monkeypatch.setattr(_revisions, "REVISIONS", (_revisions.Revision("compress.top_k", 7, "breaks ties"),))
    for _ in range(2):
        with pytest.raises(ValueError, match="compress.top_k now breaks ties.*--accept-changes"):
            resumed()
    resumed(accept_changes=True)
    assert "precede a change: compress.top_k now breaks ties" in resumed().caption


def test_a_row_of_an_earlier_call_is_marked_if_a_revision_concerns_its_whole_setting(tmp_path, monkeypatch):
    compared(["fedavg"], tmp_path, rounds=1)
    revision = _revisions.Revision("run.compare", 99, "splits first", is_shared=True)
    monkeypatch.setattr(_revisions, "REVISIONS", (revision,))
    result = compared({"new": "fedavg"}, tmp_path, rounds=1, resume=True)
    assert "fedavg cannot be marked as the best: an earlier version has trained it" in str(result)


def test_epsilons_for_a_larger_delta_cannot_be_accepted(tmp_path, monkeypatch):
    given = {"summed_as": privacy.gaussian(clip=1.0, noise=1.0, clients=6), "rounds": 1, "cohort": ..., "resume": True}
    given["sampler"] = lambda work: sampling.full(steps=work.steps)
    with monkeypatch.context() as earlier:
        earlier.setattr(_revisions, "REVISIONS", ())
        compared(["fedavg"], tmp_path, **given)
    with pytest.raises(ValueError, match=r"delta of at most 1e-5\) since .* trained. To train it anew"):
        compared(["fedavg"], tmp_path, accept_changes=True, **given)


def test_each_revision_names_public_functions_and_each_number_once():
    numbered = [(name, row.number) for row in _revisions.REVISIONS for name in row.functions.split()]
    assert len(numbered) == len({*numbered})
    functions = {name: operator.attrgetter(name)(jfed) for name, _ in numbered}
    assert functions.pop(_revisions._OF_ALL) is jfed.run.compare  # which every run uses without announcing it
    assert all(_origins.public_name(function) == name for name, function in functions.items())


def test_another_text_of_the_same_computation_resumes(first, folder, monkeypatch):
    monkeypatch.setattr(_training, "record", None)
    again = ours_in(folder, {"ours": lambda work, **options: ours(work, **options)})
    assert again.table() == first.table()


def test_the_checksum_of_a_program_sees_constants_and_loops_and_no_names():
    def of_loop(weights, steps=3):
        def body(x, _):
            return x @ weights, None

        return digest(jax.make_jaxpr(lambda x: jax.lax.scan(body, x, length=steps)[0])(jnp.ones(2)))

    eye = np.eye(2, dtype=np.float32)
    assert of_loop(eye) == of_loop(eye.copy()) and len({of_loop(eye), of_loop(eye[::-1]), of_loop(eye, 4)}) == 3


def test_a_finished_method_stays_and_labels_with_one_folder_name_keep_their_own(first, folder):
    both = ours_in(folder, {"ours+": "fedavg"}, seeds=1)
    assert [(cell.method, cell.folder.name, len(cell.seeds)) for cell in both.cells] == [
        ("ours", "ours", 2),
        ("ours+", "ours-", 1),
    ]
    np.testing.assert_array_equal(both.final("ours"), first.final("ours"))
    assert "over 2 (ours) or 1 (ours+) seeds" in both.caption
    shutil.rmtree(folder / "ours")
    assert [cell.folder.name for cell in ours_in(folder, {"ours+": "fedavg"}, seeds=1).cells] == ["ours-"]


def test_a_value_that_becomes_a_list_keeps_its_runs(folder, monkeypatch):
    monkeypatch.setattr(_training, "record", None)
    (cell,) = ours_in(folder, settings={"learning_rate": [0.05]}).cells
    assert (cell.setting, cell.folder.name) == ("learning_rate 0.05", "ours")


def test_runs_that_have_lost_rows_or_their_checkpoint_are_trained_again(first, folder):
    rows = folder / "ours/seed_1/metrics.jsonl"
    rows.write_text(rows.read_text().splitlines()[0])
    (folder / "ours/seed_0/models.npz").unlink()
    (folder / "ours/seed_0/checkpoints/step_00000004/jfed.json").write_text("{")
    with pytest.raises(ValueError, match="has not finished"):
        report.read_comparison(folder)
    assert ours_in(folder, keep_models=True).table() == first.table()


def test_more_rounds_continue_the_last_state_to_the_bits_of_one_run(first, folder, tmp_path):
    longer, whole = ours_in(folder, rounds=6, every=...), ours_in(tmp_path / "whole", rounds=6, seeds=1)
    np.testing.assert_array_equal(longer["ours"]["loss"][0], whole["ours"]["loss"][0])
    assert report.rows(folder / "ours/seed_1")[:2] == report.rows(first.folder / "ours/seed_1")  # with their times
    assert json.loads((folder / "ours/seed_1/config.json").read_text())["config"]["rounds"] == 6
    model, params = experiment.load_model(folder, "ours", seed=1, model=MODEL)
    assert np.mean(model.apply(params, TEST["x"]).argmax(1) == TEST["y"]) == pytest.approx(longer.final("ours")[1])
    with pytest.raises(ValueError, match="rounds was 6, is 4"):
        ours_in(folder)


def test_rounds_that_were_asked_for_and_never_trained_can_be_taken_back(first, folder, monkeypatch):
    monkeypatch.setattr(_running, "_trained", lambda *given, wait: sys.exit())
    with pytest.raises(SystemExit):
        ours_in(folder, rounds=5000)
    monkeypatch.undo()
    assert ours_in(folder).table() == first.table()


def best_class(kernel):
    return np.float32(kernel.argmax())


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ({"grid": {"learning_rate": np.float32([0.1, 0.2])}}, {"grid": {"learning_rate": np.float32([0.1, 0.5])}}),
        ({"pick_of": best_class}, {"pick_of": lambda kernel: np.float32(kernel.argmin())}),
    ],
)
def test_changes_that_the_program_does_not_show_are_refused(before, after, tmp_path, monkeypatch):
    def evaluate(state, pick_of):
        return {"accuracy": jax.pure_callback(pick_of, jnp.zeros(()), state.params["dense_0"]["kernel"])}

    monkeypatch.setattr(_running, "_trained", lambda *given, wait: sys.exit())
    with pytest.raises(SystemExit):
        compared(["fedavg"], tmp_path, evaluate=evaluate if "pick_of" in before else ..., **before)
    with pytest.raises(ValueError, match="fedavg has changed"):
        compared(["fedavg"], tmp_path, evaluate=evaluate if "pick_of" in after else ..., resume=True, **after)


def test_more_rounds_are_refused_if_the_method_depends_on_their_number(tmp_path):
    def planned(work, rounds, client_map):
        return algorithms.federated(
            work, server=optax.sgd(optax.linear_schedule(1.0, 0, rounds)), client_map=client_map
        )

    compared([planned], tmp_path, rounds=2, keep_models=False)
    assert not (tmp_path / "planned/checkpoints").exists()
    with pytest.raises(ValueError, match="rounds was 2, is 4"):
        compared([planned], tmp_path, resume=True)
    with pytest.raises(ValueError, match="resume the comparison with keep_models=True"):
        experiment.load_model(tmp_path, "planned", model=MODEL)


@pytest.mark.slow
@pytest.mark.parametrize("how", [{"keep_models": False}, {"grid": {"learning_rate": [0.1, 0.5]}}, {"rounds": 3}])
def test_more_rounds_give_the_table_of_one_call_without_a_state_and_between_evaluations(how, tmp_path):
    compared(["fedavg"], tmp_path / "parts", **how)
    how |= {"rounds": 6, "seeds": 2}
    parts, whole = (compared(["fedavg"], tmp_path / name, resume=True, **how) for name in ("parts", "whole"))
    for name in {"loss", "steps", "bytes_up"} & whole["fedavg"].keys():
        np.testing.assert_array_equal(parts["fedavg"][name], whole["fedavg"][name])
    assert parts.table() == whole.table()


@pytest.mark.slow
def test_the_model_of_each_client_is_kept_and_loads_by_the_name_of_its_model(tmp_path):
    own = data.population(TRAIN, [40] * 6), data.population(TEST, [10] * 6)
    result = compared(
        ["fedper"], tmp_path, model="mlp:3", train=own[0], test=own[1], standardise=True, keep_models=True
    )
    hits = []
    for i in range(6):
        model, params = experiment.load_model(tmp_path, "fedper", client=i)
        hits.append(model.apply(params, data.client(own[1], i)["x"]).argmax(1) == data.client(own[1], i)["y"])
    assert np.mean(hits) == pytest.approx(result.final("fedper")[0])
    with pytest.raises(ValueError, match="no global model, so give client=0"):
        experiment.load_model(tmp_path, "fedper")


@pytest.mark.slow
def test_a_change_that_only_the_program_of_the_loss_shows_is_blamed_on_model_and_loss(tmp_path):
    path = tmp_path / "scale.txt"

    def loss(params, batch, key):
        return float(path.read_text()) * models.cross_entropy(MODEL)(params, batch, key)

    path.write_text("1")
    compared(["fedavg"], tmp_path / "a", loss=loss, rounds=1)
    path.write_text("2")
    with pytest.raises(ValueError, match=r"fedavg has changed \(its model, its loss or its metrics\)"):
        compared(["fedavg"], tmp_path / "a", loss=loss, rounds=1, resume=True)


def test_rows_with_other_test_examples_share_a_table_only_if_that_is_accepted(tmp_path):
    compared(["fedavg"], tmp_path, rounds=1)
    given = {"rounds": 1, "resume": True, "test": {name: x[:20] for name, x in TEST.items()}}
    with pytest.raises(ValueError, match="fedavg, from an earlier call, is tested on other examples.*accept_changes"):
        compared({"new": "fedavg"}, tmp_path, **given)
    assert not (tmp_path / "new").exists()
    compared({"new": "fedavg"}, tmp_path, accept_changes=True, **given)
    assert "not comparable" in str(compared({"new": "fedavg"}, tmp_path, **given).warnings)
