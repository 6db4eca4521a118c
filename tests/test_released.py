"""What any release has stored opens whole, and its runs go on or name the correction that forbids it."""

import functools
import json
import re
import shutil
import zipfile
from pathlib import Path

import jax
import numpy as np
import optax
import problem
import pytest
from helpers import tiny_models
from helpers.cases import cases
from released import adapter, comparisons, paper, runs, scaled, stored, study

from jfed import checkpoint, compress, data, ledger, local, messages, models, report, run
from jfed._training import _choices
from jfed.data._corpus import _store
from jfed.experiment import _described

pytestmark = pytest.mark.filterwarnings("ignore:.*hardly any signal")  # in the tiny private samples

RELEASED = Path(__file__).parent / "released"
RELEASES = ["17a483d", "32eecbb", "3ddd1f5", "a63d3aa", "60c406b", "369394c", "522a9e8", "e13ee5fa"]
FOLDERS = [(name, release) for name in comparisons.FOLDERS for release in RELEASES[2:5]]
FOLDERS += [(name, release) for name in comparisons.FOLDERS_SINCE_A63D3AA for release in RELEASES[3:5]]
FOLDERS += [(name, release) for name in comparisons.FOLDERS_SINCE_60C406B for release in RELEASES[4:5]]
FOLDERS += [(name, "369394c") for name in comparisons.REPEATED_BY_369394C]
FOLDERS += [(name, "369394c") for name in comparisons.FOLDERS_SINCE_369394C]
FOLDERS += [(name, "522a9e8") for name in (*comparisons.REPEATED_BY_522A9E8, *comparisons.FOLDERS_SINCE_522A9E8)]
FOLDERS += [(name, "e13ee5fa") for name in comparisons.REPEATED_BY_E13EE5FA]
LAST = RELEASES[-1]  # whose runs go on
OF_THE_MACHINE = {
    "step_seconds",
    "step_seconds_ethernet",
    "step_seconds_nvlink",
    "step_seconds_internet",
    "device_bytes",
}


@pytest.fixture(params=RELEASES)
def left(request, tmp_path):
    """Runs of a released commit, stopped after two rounds of four, and the models that it ended with."""
    shutil.unpack_archive(RELEASED / f"runs_{request.param}.zip", tmp_path)
    return tmp_path, json.loads((tmp_path / "ends.json").read_text())


def same(params, end):
    """Whether a model is the one that was told, up to another compiler's rounding."""
    found = runs.leaves(params)
    assert found.keys() == end.keys()
    for name, values in end.items():
        np.testing.assert_allclose(found[name], values, rtol=1e-4, atol=1e-5, err_msg=name)


@pytest.mark.parametrize("name", cases("federated", further=["peers"]))
@pytest.mark.parametrize("left", [LAST], indirect=True)
def test_a_run_folder_of_the_last_release_resumes(name, left):
    folder, ends = left
    before = report.rows(folder / name)
    same(runs.record(name, folder / name, runs.ROUNDS), ends[name])
    assert report.rows(folder / name)[:2] == before


@pytest.mark.parametrize("name", cases("local_dp", further=[name for name in runs.PRIVATE if name != "local_dp"]))
def test_a_private_run_of_the_last_release_resumes(name, tmp_path):
    shutil.unpack_archive(RELEASED / f"private_{LAST}.zip", tmp_path)
    same(runs.record(name, tmp_path / name, runs.ROUNDS), json.loads((tmp_path / "ends.json").read_text())[name])


@pytest.mark.parametrize("left", RELEASES[:-1], indirect=True)
def test_a_run_of_an_earlier_release_is_not_trained_on_and_stays_as_it_is(left):
    folder = left[0] / "federated"
    before = report.rows(folder)
    with pytest.raises(ValueError, match="0.7 or earlier.* corrected since.* Train it anew in another folder"):
        runs.record("federated", folder, runs.ROUNDS)
    assert report.rows(folder) == before and len(before) == 2


@pytest.mark.parametrize("archive", sorted(RELEASED.glob("*.zip")), ids=lambda path: path.stem)
def test_all_rows_and_finished_comparisons_of_a_stored_sample_are_read(archive, tmp_path):
    shutil.unpack_archive(archive, tmp_path)
    for path in tmp_path.rglob("metrics.jsonl"):
        assert len(report.rows(path.parent)) == len(path.read_text().splitlines())
    for folder in (path.parent for path in tmp_path.rglob("cells.json") if path.with_name("config.json").exists()):
        try:
            assert report.read_comparison(folder).table()
        except ValueError as error:
            assert "has not finished" in str(error)


@pytest.mark.parametrize("name", [*runs.RECORDED, *runs.CHECKPOINTED])
def test_a_checkpoint_of_the_released_kit_fits_the_state_of_today(name, left):
    method, _, _, params = (runs.RECORDED | runs.CHECKPOINTED)[name]()
    path, state = left[0] / name, jax.eval_shape(method.init, params)
    if name in runs.RECORDED:
        opened = report.open_run(path, {"rounds": runs.ROUNDS}, resume=True)
        assert [row["round"] for row in report.rows(path)] == [1, 2]
        path = opened.checkpoints
        state = {"state": state, "key": runs.KEY, "ledger": ledger.empty(problem.CLIENTS)}
    assert checkpoint.restore(path, state)[0] == 2


@pytest.mark.slow
@pytest.mark.parametrize("name", runs.CHECKPOINTED)
def test_a_checkpoint_of_the_released_kit_trains_on(name, left):
    folder, ends = left
    method, _, _, params = runs.CHECKPOINTED[name]()
    step, state = checkpoint.restore(folder / name, method.init(params))
    same(method.params(runs.train(name, state, step, runs.ROUNDS)), ends[name])


@pytest.fixture(params=RELEASES[4:])
def files(request, tmp_path):
    """The other files that a release has stored."""
    shutil.unpack_archive(RELEASED / f"stored_{request.param}.zip", tmp_path)
    return tmp_path


def test_a_checkpoint_in_shards_of_the_released_kit_is_restored_on_other_devices(files):
    like = stored.state()
    like |= {name: 0 * like[name] for name in (*stored.ARRAYS, "round")} | {"key": jax.random.key(0)}
    step, state = checkpoint.restore(files / "shards", like)
    assert (step, state["round"]) == (2, 2)
    assert state["key"] == stored.state()["key"]
    for name, x in stored.ARRAYS.items():
        np.testing.assert_array_equal(state[name], x, strict=True)


@pytest.mark.parametrize("files", RELEASES[5:], indirect=True)
def test_a_round_in_python_gets_the_state_that_the_released_kit_has_stored(files):
    states = []
    method = stored.in_python(states)
    step, state = checkpoint.restore(files / "python", method.init(problem.PARAMS))
    stored.after_a_round(method, state)
    assert (step, repr(states[-1])) == (1, repr(stored.history()))


@pytest.mark.parametrize("release", RELEASES[5:])
def test_the_samples_of_a_release_have_every_format_of_checkpoints(release):
    formats = set()
    for path in RELEASED.glob(f"*_{release}.zip"):
        with zipfile.ZipFile(path) as archive:
            manifests = [archive.read(name).decode() for name in archive.namelist() if name.endswith("/jfed.json")]
        formats |= {int(re.search(r'"format": (\d+)', text)[1]) for text in manifests}
    assert formats == {1, 2, 3}


def test_memory_mapped_examples_of_the_released_kit_are_read(files):
    source = data.memory_mapped(files / "examples")
    np.testing.assert_equal([source.load(client) for client in range(len(source.size))], stored.CLIENTS)


def test_the_rules_of_a_table_of_the_released_kit_read_another_table(files):
    table = data.read_table([{"dose": None, "town": "Rome", "outcome": "well"}], like=files / "run" / "rules.json")
    assert (table.examples["x"].tolist(), table.examples["y"].tolist()) == ([[1.5, 1, 0, 1]], [1])


def test_the_warnings_of_a_run_of_the_released_kit_are_read(files):
    assert report.warnings_of(files / "run") == [("DoubtfulComparison", stored.DOUBT)]


@pytest.mark.parametrize("files", RELEASES[6:], indirect=True)
def test_the_choices_of_a_run_of_the_released_kit_are_read(files, pretended_gpu):
    assert _choices.of_folder(files / "run") == (_choices.Choice("NVIDIA A100", "0123456789ab", 8, in_place_of=32),)


@pytest.mark.parametrize("files", RELEASES[6:], indirect=True)
def test_a_corpus_that_the_released_kit_has_cached_is_not_tokenised_again(files, monkeypatch):
    monkeypatch.delattr(_store, "_build")
    corpus = stored.cached_corpus(files / "cache")
    assert "".join(corpus.characters[token] for token in corpus.tokens) == "abba\nbc\ncab\n"
    assert (corpus.clients, corpus.bounds.tolist()) == (("Ann", "Bo"), [0, 8, 12])


@pytest.mark.parametrize("release", RELEASES[2:])
def test_an_adapter_of_the_released_kit_gives_its_logits(release, tmp_path):
    shutil.unpack_archive(RELEASED / f"adapter_{release}.zip", tmp_path)
    part, params = models.load_adapter(tmp_path, base=tiny_models.FOLDER / "gpt2")
    tiny_models.assert_same_logits(jax.jit(part.apply)(params, adapter.TOKENS), np.load(tmp_path / "logits.npy"))


@pytest.fixture
def compared(release, tmp_path):
    """Folders of `run.compare` of a release, and by name the results that it ended with, also with one more seed."""
    shutil.unpack_archive(RELEASED / f"comparisons_{release}.zip", tmp_path)
    return tmp_path, json.loads((tmp_path / "ends.json").read_text())


def same_results(comparison, end):
    """Whether a comparison has the cells, tuned values and curves that were stored; it may have more columns."""
    found = comparisons.results(comparison)
    assert list(found) == list(end)
    for label, cell in end.items():
        assert found[label]["tuned"] == cell["tuned"]
        for name in cell["curves"].keys() - OF_THE_MACHINE:
            curve = cell["curves"][name]
            np.testing.assert_allclose(found[label]["curves"][name], curve, rtol=1e-4, atol=1e-5, err_msg=label + name)


def finished_rows(folder):
    """The rows of each finished run, as text; their wall time tells whether it was trained again."""
    runs = [path for path in folder.rglob("metrics.jsonl") if path.with_name("summary.json").exists()]
    return {path.read_text() for path in runs}


@pytest.mark.parametrize(("name", "release"), FOLDERS)
def test_a_comparison_of_the_released_kit_opens(name, compared):
    folder, ends = compared
    page = report.write_page(folder / name).read_text(encoding="utf-8")
    assert ("<small>not finished" in page) == (name not in ends)
    if name in ends:
        same_results(report.read_comparison(folder / name), ends[name][0])
    else:
        with pytest.raises(ValueError, match="has not finished"):
            report.read_comparison(folder / name)


CORRECTED = {"table": "fits scaling", "convex": "rand_k now", "convex_killed": "rand_k now"}
QUICK = "two_seeds", "objects", "subroutine_killed", "python_killed", "secure_grid_killed", "links_killed"
RESUMED = [name for name in comparisons.REPEATED_BY_E13EE5FA if name not in CORRECTED]


@pytest.mark.parametrize("release", [LAST])
@pytest.mark.parametrize("name", cases("table", further=["convex_killed"]))
def test_a_comparison_of_the_last_release_names_the_correction_that_applies_to_it(name, compared):
    with pytest.raises(ValueError, match=f"{CORRECTED[name]}.*--retrain-changed"):
        comparisons.compare(compared[0] / name)


@pytest.mark.parametrize("release", cases("522a9e8", further=RELEASES[2:6]))
def test_a_comparison_of_an_earlier_release_is_refused_and_then_set_aside_whole(compared):
    folder, (end, _) = compared[0] / "two_seeds", compared[1]["two_seeds"]
    with pytest.raises(ValueError, match="corrected since.*--retrain-changed"):
        comparisons.compare(folder, accept_changes=True)
    before = {
        path.relative_to(folder): path.read_bytes()
        for path in folder.rglob("*.*")
        if path.is_file() and ".locks" not in path.parts
    }
    comparisons.compare(folder, methods=["fedavg"], seeds=1, retrain_changed=True)
    assert before and all((folder / "set_aside" / "1" / path).read_bytes() == old for path, old in before.items())
    same_results(report.read_comparison(folder / "set_aside" / "1"), end)
    assert [cell.method for cell in comparisons.compare(folder, methods=["fedavg"], seeds=1).cells] == ["fedavg"]


@pytest.mark.parametrize("release", ["522a9e8"])
def test_a_former_cell_that_the_index_lacks_is_set_aside_too_and_a_folder_without_an_index_stays(compared):
    folder, other = compared[0] / "two_seeds", compared[0] / "objects"
    index = json.loads((folder / "cells.json").read_text())
    (folder / "cells.json").write_text(json.dumps(index | {"cells": index["cells"][1:]}))
    before = finished_rows(folder)
    comparisons.compare(folder, methods=["fedprox:mu=0.1"], retrain_changed=True)
    assert finished_rows(folder / "set_aside") == before < finished_rows(folder)
    (other / "cells.json").unlink()
    with pytest.raises(ValueError, match="Train it anew in another folder"):
        comparisons.compare(other, retrain_changed=True)


@pytest.mark.parametrize("release", [LAST])
@pytest.mark.parametrize("name", cases(*QUICK, further=[name for name in RESUMED if name not in QUICK]))
def test_a_comparison_of_the_released_kit_resumes_without_training_finished_runs(name, compared):
    folder, ends = compared
    before = finished_rows(folder / name)
    same_results(comparisons.compare(folder / name), ends[name.removesuffix("_killed")][0])
    assert before <= finished_rows(folder / name)


@pytest.mark.slow
@pytest.mark.parametrize("release", [LAST])
@pytest.mark.parametrize("name", RESUMED)
def test_a_comparison_of_the_released_kit_takes_one_more_seed(name, compared):
    folder, ends = compared
    before, (end, longer) = finished_rows(folder / name), ends[name.removesuffix("_killed")]
    same_results(comparisons.compare(folder / name, more_seeds=1), longer)
    same_pick = all(longer[label]["tuned"] == cell["tuned"] for label, cell in end.items())  # else a grid's rows change
    assert before <= finished_rows(folder / name) or not same_pick


EXTENDED = "two_seeds objects rows attack python secure_grid strategy untrained".split()


@pytest.mark.parametrize("release", [LAST])
@pytest.mark.parametrize("name", cases("links", further=EXTENDED))
def test_further_rounds_leave_the_stored_rows_and_their_curves_as_they_were(name, compared):
    folder, ends = compared
    rows = {path: path.read_text() for path in (folder / name).rglob("metrics.jsonl")}
    longer = comparisons.results(comparisons.compare(folder / name, rounds=5, every=1))
    assert rows and all(path.read_text().startswith(text) for path, text in rows.items())
    for label, cell in ends[name][0].items():
        by_round = {column: curve for column, curve in cell["curves"].items() if len(curve[0]) == 3}
        assert "bytes_up" in by_round
        for column, curve in by_round.items():
            np.testing.assert_array_equal(np.array(longer[label]["curves"][column])[:, :3], curve, err_msg=column)


@pytest.mark.parametrize("release", [LAST])
def test_a_released_secure_sum_accepts_another_rate_but_no_other_size_of_the_model(compared):
    folder = compared[0] / "secure_grid_killed"
    before = {path: path.read_bytes() for path in folder.rglob("config.json")}
    with pytest.raises(ValueError, match=r"has changed \(model was .* were trained. To train it anew"):
        comparisons.compare(folder, model="mlp:4", accept_changes=True)
    assert {path: path.read_bytes() for path in before} == before
    with pytest.raises(ValueError, match="learning_rate was .*--accept-changes"):
        comparisons.compare(folder, learning_rate=0.02)


@pytest.mark.parametrize("release", [LAST])
def test_a_released_run_goes_on_with_its_secret_key(compared):
    folder, ends = compared
    with pytest.warns(messages.DoubtfulTraining, match="hardly any signal"):
        result = comparisons.compare(folder / "secret_killed")
    (end,) = ends["secret"][0].values()
    np.testing.assert_allclose(result["fedavg"]["loss"], end["curves"]["loss"], rtol=1e-4)


@pytest.mark.parametrize("name", study.STUDIES)
def test_the_folders_of_a_released_study_give_its_curves_and_predictions(name, tmp_path, monkeypatch):
    shutil.unpack_archive(RELEASED / "study_e13ee5fa.zip", tmp_path)
    monkeypatch.chdir(tmp_path)
    end = json.loads(Path("ends.json").read_text())[name]
    np.testing.assert_equal(study.curves(f"{name}/server"), end["curves"])
    for site in study.SITES:
        found = study.predictions(f"{name}/{site}")
        assert found.keys() == end[site].keys()
        np.testing.assert_allclose(list(found.values()), list(end[site].values()), rtol=1e-5)


@pytest.fixture(params=RELEASES[6:])
def paper_ends(request, tmp_path, monkeypatch):
    """The losses with which a paper of a release ended, in the folder of its author."""
    shutil.unpack_archive(RELEASED / f"paper_{request.param}.zip", tmp_path)
    monkeypatch.chdir(tmp_path)
    return json.loads(Path("ends.json").read_text())


def same_losses(folder, end):
    losses = paper.losses(folder)
    assert list(losses) == list(end)
    np.testing.assert_allclose(list(losses.values()), list(end.values()), rtol=1e-4)


def test_a_paper_of_the_released_kit_opens(paper_ends):
    page = report.write_page("out").read_text(encoding="utf-8")
    assert "Curves, clients and settings of main" in page and page.count("Not finished.") == 1
    same_losses("out/main", paper_ends["main"])


@pytest.mark.parametrize("paper_ends", [LAST], indirect=True)
def test_a_paper_of_the_released_kit_resumes_without_training_finished_runs(paper_ends):
    before = finished_rows(Path("out"))
    paper.command("--config paper.yaml --out out --resume")
    for name in paper.EXPERIMENTS:
        same_losses(f"out/{name}", paper_ends[name])
    assert before <= finished_rows(Path("out"))


@pytest.mark.slow
def test_a_paper_of_the_released_kit_repeats_itself_with_its_kept_code(paper_ends):
    Path("mine.py").unlink()
    paper.command("--config out/config.yaml --out again --experiments main")
    same_losses("again/main", paper_ends["main"])


@pytest.mark.slow
def test_a_folder_holds_the_checksum_of_a_schedule_that_was_never_called(tmp_path):
    model = models.mlp(4, 3)
    work = local.sgd(models.cross_entropy(model), optax.sgd(optax.cosine_decay_schedule(0.1, 2)), batch_size=8)
    before, given = _described.described(work), {"rounds": 1, "seeds": 1, "num_clients": 2, "out": tmp_path}
    run.compare(["fedavg", "fedprox"], model, comparisons.TRAIN, comparisons.TEST, work=work, **given)
    assert before in (tmp_path / "fedprox" / "config.json").read_text()


def test_a_users_wrapper_has_a_checksum_of_its_own():
    update = compress.sign().update
    scaled = [functools.wraps(update)(lambda x, state, by=by: update(by * x, state)) for by in (1, 2)]
    assert len({*map(_described.described, scaled)}) == 2


@pytest.mark.parametrize(("name", "how"), [("graph", "by graphs.standardised"), ("problem", "mean and deviation")])
def test_a_model_whose_folder_lacks_its_scaling_loads_for_a_caller_who_scales(name, how, tmp_path):
    shutil.unpack_archive(RELEASED / "scaled_60c406b.zip", tmp_path)
    with pytest.raises(ValueError, match=f"does not record their scaling. Give scaled_inputs=True.*{how}"):
        scaled.predictions(tmp_path / name)
    expected = json.loads((tmp_path / "ends.json").read_text())[name]
    np.testing.assert_allclose(scaled.predictions(tmp_path / name, scaled_inputs=True), expected, rtol=1e-4, atol=1e-5)


def test_a_model_that_scales_its_inputs_is_refused_to_a_caller_who_scales_them_too(tmp_path):
    scaled.compare(tmp_path / "problem")
    with pytest.raises(ValueError, match="its model applies that itself"):
        scaled.predictions(tmp_path / "problem", scaled_inputs=True)


@pytest.mark.slow
@pytest.mark.parametrize("release", [LAST])
def test_a_users_arguments_may_have_the_names_of_later_options(compared):
    def mine(work, rescale, whole_model, strict):
        assert (rescale, whole_model, strict) == (2, 3, None)
        return comparisons.halved(work)

    given = {"methods": ["fedavg", mine], "rescale": 2, "whole_model": 3, "strict": None}
    assert comparisons.compare(compared[0] / "two_seeds", **given).finished
