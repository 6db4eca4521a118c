"""Every command of the manual runs, with one seed and few rounds, on files like those that it names."""

import re
import sys

import pytest
from helpers import manual, tiny_models
from helpers.cluster_processes import ended, process

from jfed.__main__ import main
from jfed.experiment.training import _running

GUIDES = [page for page in manual.PAGES if page.parent.name != "results"]
COMMANDS = manual.commands(GUIDES)
OF_RESULTS = [one for one in manual.commands(manual.PAGES) if one[0] not in GUIDES and one[1].startswith("compare")]
IN_PLACE_OF = {
    "mistralai/Mistral-7B-v0.3": "mistral",
    "HuggingFaceTB/SmolLM2-135M-Instruct": "llama",
    "distilbert/distilgpt2": "gpt2",
    "FacebookAI/roberta-large": "roberta",
}


def of_kind(*names):
    chosen = [(one, name) for one, name in zip(COMMANDS, manual.names_of(COMMANDS), strict=True)]
    return [pytest.param(*one, id=name) for one, name in chosen if one[1].split()[0] in names]


TABLES = [case for case in manual.rehearsed(COMMANDS) if case.values[1].split()[0] in ("compare", "profile")]
TABLES = [case for case in TABLES if "--listen" not in case.values[1]]  # which deploy/test_study_processes.py runs


def test_no_command_is_left_out():
    assert {line.split()[0] for _, line in COMMANDS} == {
        *("check", "compare", "profile", "report", "site"),
        *("fine_tune_lm", "fine_tune_classifier", "diloco"),
    }
    assert len(COMMANDS) > 50 and OF_RESULTS


@pytest.mark.slow
@pytest.mark.parametrize(("page", "line", "machine"), TABLES)
def test_the_command_runs_and_prints_a_table(page, line, machine, tmp_path, monkeypatch):
    printed = manual.run(page, line, tmp_path, monkeypatch, machine)
    if "--debug" in line:
        assert "No NaN or infinity was found" in printed and not (tmp_path / "runs").exists()
    elif "--dry-run" in line:
        assert "the memory of the fullest device" in printed and not (tmp_path / "runs").exists()
    elif line.startswith("profile"):
        assert "optimizer" in printed
    else:
        assert list(tmp_path.glob("runs/*/table.tex")) or "The job that ends last" in printed


@pytest.mark.slow
@pytest.mark.parametrize("machine", manual.REHEARSED)
def test_the_quickstart_runs_on_accelerators(machine, tmp_path, monkeypatch):
    manual.run(manual.HOUSE / "README.md", "quickstart --smoke --out out", tmp_path, monkeypatch, machine)
    assert (tmp_path / "out" / "summary.json").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("page", "line"), of_kind("check"))
def test_the_check_of_a_device_writes_its_results(page, line, tmp_path, monkeypatch):
    manual.run(page, f"{line.replace('resnet20', 'lenet5')} --programs none", tmp_path, monkeypatch)
    assert (tmp_path / "jfed_check.json").exists()


@pytest.mark.slow
def test_the_commands_of_the_report_write_its_page(tmp_path, monkeypatch):
    for name, rate in (("a", 0.1), ("b", 0.2)):
        line = f"compare --methods fedavg --data heart --learning-rate {rate} --out runs/{name}"
        manual.run(manual.DOCS / "runs.md", line, tmp_path, monkeypatch)
    for page, line in (one for one in COMMANDS if one[1].startswith("report")):
        (tmp_path / "runs/a/report.html").unlink()
        manual.run(page, line, tmp_path, monkeypatch)
        assert (tmp_path / "runs/a/report.html").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("page", "line"), of_kind("fine_tune_lm", "fine_tune_classifier", "diloco"))
def test_the_command_for_a_pretrained_model_runs_with_a_tiny_one(page, line, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    manual.write_files(page, line)
    for name, small in IN_PLACE_OF.items():
        line = line.replace(name, str(tiny_models.FOLDER / small))
    line = re.sub(r"--(rounds|steps|every|periods) \d+", r"--\1 4", line)
    line = line.replace("--length 512", "--length 64").replace("--length 128", "--length 32")
    ended(process("-m", "jfed", *manual.shortened(line), "--smoke", "--out", tmp_path / "out"))
    assert (tmp_path / "out" / "summary.json").exists()


@pytest.mark.slow
@pytest.mark.parametrize(("page", "line"), OF_RESULTS, ids=manual.names_of(OF_RESULTS))
def test_the_command_of_a_result_passes_all_checks_before_training(page, line, tmp_path, monkeypatch):
    monkeypatch.setattr(_running, "run", lambda folder, call, *rest: sys.exit(f"{len(call.cells)} cells"))
    monkeypatch.chdir(tmp_path)
    manual.write_files(page, line)
    with pytest.raises(SystemExit) as stopped:
        main(manual.words_of(line))
    if "--download" in str(stopped.value):
        pytest.skip("its data set is not on this machine")
    assert re.fullmatch(r"\d+ cells", str(stopped.value))
