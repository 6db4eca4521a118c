"""The documents are true. By default the dear blocks of code are only compared with jfed, by test_calls.py.

Code that needs PyTorch or Flower is fenced as `py` and not as `python`, and runs in pytorch/test_manual_code.py.
"""

import contextlib
import importlib
import inspect
import os
import re
import runpy
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import jax.numpy as jnp
import pytest
from helpers import manual, tiny_models

import jfed
from jfed import algorithms, compress, gossip

HOUSE = Path(__file__).parents[1]
README = (HOUSE / "README.md").read_text()


def run(page, blocks=None):
    """Runs the blocks of code of a page, or its first few, one after another, and returns their names."""
    names = {}
    for block in re.findall(r"```python\n(.*?)```", page.read_text(), re.DOTALL)[:blocks]:
        exec(block, names)
    return names


def printed(page, folder, chosen=slice(1), machine="cpu"):
    """Runs some blocks of a page as a script."""
    return manual.printed("\n".join(manual.blocks(page)[chosen]), folder, machine)


def numbers_in(text):
    return [float(number) for number in re.findall(r"(?<![\w.])\d+(?:\.\d+)?", text)]


@pytest.mark.slow
@pytest.mark.parametrize("blocks", [slice(2), slice(2, 3)], ids=["rounds", "ring"])
@manual.on_every_machine
def test_the_code_of_the_readme_prints_what_it_shows(machine, blocks, tmp_path):
    shown = "".join(re.findall(r"```python\n.*?```\n\n```\n(.*?)```", README, re.DOTALL)[blocks])
    found = printed(HOUSE / "README.md", tmp_path, blocks, machine)
    assert re.sub(r"[\d.]+", "", found) == re.sub(r"[\d.]+", "", shown)
    assert numbers_in(found) == pytest.approx(numbers_in(shown), abs=0.02)


@pytest.mark.slow
def test_the_command_of_the_readme_prints_its_table(tmp_path):
    line, shown = re.search(r"```\njfed (compare .*?)\n```\n\n```\n(.*?)```", README, re.DOTALL).groups()
    command, env = [sys.executable, "-m", "jfed", *line.split()], os.environ | {"XLA_FLAGS": ""}
    found = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=True).stdout
    head, *rows = (row for row in shown.splitlines() if row.strip("-─ "))
    assert head.split() in [row.split() for row in found.splitlines()]
    for row in rows:  # other processors round otherwise, and training amplifies that
        same = next(one for one in found.splitlines() if one.split()[:1] == row.split()[:1])
        assert numbers_in(same)[0] == pytest.approx(numbers_in(row)[0], abs=3)


@pytest.mark.slow
@manual.on_every_machine
def test_one_round_learns_with_each_of_its_methods(machine, tmp_path):
    first, second, *moments = printed(HOUSE / "docs" / "one_round.md", tmp_path, slice(None), machine).splitlines()
    assert float(re.search(r"accuracy\D*([\d.]+)", first)[1]) > 0.6
    assert numbers_in(second)[1] < 199_210 * 4 / 10 and [numbers_in(one)[0] for one in moments] == [5, 10]
    assert numbers_in(moments[-1])[1] > 0.6


@pytest.mark.slow
@manual.on_every_machine
def test_the_gradient_of_the_manual_finds_the_clients_with_wrong_labels(machine, tmp_path):
    _, *grid, found = printed(HOUSE / "docs" / "transforms.md", tmp_path, slice(None), machine).splitlines()
    accuracies = numbers_in(" ".join(grid))
    assert len(set(accuracies)) == 6 and max(accuracies) > 0.65 and numbers_in(found)[0] >= 19


@pytest.mark.slow
@manual.on_every_machine
def test_a_model_and_arrays_of_ones_own_learn(machine, tmp_path):
    code = "\n".join([*manual.blocks(HOUSE / "docs" / "your_model.md"), "print(result.final('fedavg').item())"])
    assert float(manual.printed(code, tmp_path, machine).split()[-1]) > 0.9


@pytest.mark.slow
@manual.on_every_machine
def test_the_code_for_many_devices_learns_in_a_pipeline_and_on_a_ring(machine, tmp_path):
    *_, tested, loss = printed(HOUSE / "docs" / "many_devices.md", tmp_path, slice(None), machine).splitlines()
    assert float(re.search(r"accuracy\D*([\d.]+)", tested)[1]) > 0.7 and float(loss) < 1.2


@pytest.mark.slow
@manual.on_every_machine
def test_the_script_of_a_comparison_writes_figure_table_and_page(machine, tmp_path):
    code = manual.blocks(HOUSE / "docs" / "compare.md")[0]
    code = code if machine == "cpu" else code.replace("rounds=100", "rounds=2")
    assert "ours" in manual.printed(code, tmp_path, machine)
    assert (tmp_path / "accuracy.pdf").read_bytes().startswith(b"%PDF")
    assert all("SCAFFOLD" in (tmp_path / f"accuracy.{ending}").read_text("utf-8") for ending in ("tex", "html"))


@pytest.mark.slow
def test_the_tuned_comparison_of_the_manual_passes_all_checks_before_training(tmp_path, monkeypatch):
    first, tuned = manual.blocks(HOUSE / "docs" / "compare.md")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "jfed.experiment.training._running.run", lambda folder, call, *_: sys.exit(f"{len(call.cells)} cells")
    )
    with pytest.raises(SystemExit, match="^9 cells$"):
        exec(first.partition("result = ")[0] + tuned, {})


@pytest.mark.slow
@pytest.mark.parametrize("machine", manual.REHEARSED)
def test_the_further_methods_of_the_guide_train_on_accelerators(machine, tmp_path):
    """Commands of the manual run `ours` and `fedtgp`, and pytorch/test_manual_code.py runs `turbosvm`."""
    code = [block for block in manual.blocks(HOUSE / "docs" / "papers.md") if "torch" not in block]
    options = "'mlp:8', 'heart', rounds=2, seeds=1, clock='lognormal:1,1'"
    code += ["from jfed import run", f"print(run.compare([semi_synchronous, fedau], {options}))"]
    assert "fedau" in manual.printed("\n".join(code), tmp_path, machine)


@pytest.mark.slow
@pytest.mark.parametrize("machine", manual.REHEARSED)
@pytest.mark.parametrize("name", sorted({path.stem for path in (HOUSE / "notebooks").glob("*.py")} - {"make", "tour"}))
def test_a_notebook_runs_on_accelerators(name, machine, tmp_path):
    """The website runs them on a CPU, and test_tour.py runs the tour."""
    code = (HOUSE / "notebooks" / f"{name}.py").read_text(encoding="utf-8")
    if "import torch" in code:
        pytest.importorskip("torch")
    code = code.replace("distilbert/distilgpt2", str(tiny_models.FOLDER / "gpt2"))
    code = code.replace("--model resnet20", "--model lenet5 --programs none")
    assert manual.printed(code, tmp_path, machine)


@pytest.mark.slow
def test_the_resnet_of_the_manual_learns(tmp_path):
    assert float(re.search(r"accuracy\D*([\d.]+)", printed(HOUSE / "docs" / "images.md", tmp_path))[1]) > 0.3


def test_the_code_of_the_manual_runs():
    work = run(HOUSE / "docs" / "methods.md")["work"]
    names = run(HOUSE / "docs" / "contributing.md")
    assert names["fedavg_decay"](work, shrink=0.1).round
    loudest = names["loudest"]()
    message, _ = loudest.update(jnp.array([[1.0, -2.0, 3.0]]), loudest.init(jnp.zeros((1, 3))))
    assert compress.decode(message).tolist() == [[3.0, -3.0, 3.0]]
    wheel = names["wheel"](5)
    assert gossip.topology.is_connected(wheel) and gossip.topology.diameter(wheel) == 2


@pytest.mark.slow
def test_the_parties_of_the_manual_learn_together_and_by_transfer(capsys):
    run(HOUSE / "docs" / "vertical.md")
    accuracy, auc = map(float, re.findall(r"0\.\d+", capsys.readouterr().out))
    assert accuracy > 0.82 and auc > 0.72


@pytest.mark.slow
def test_the_code_about_privacy_runs_and_keeps_its_promise():
    names = run(HOUSE / "docs" / "privacy.md")
    promised = names["privacy"].epsilon(
        noise=names["noise"], rate=names["sampler"], clients=10_000, rounds=500, delta=1e-5
    )
    assert 3.9 < promised <= 4 and names["fedavg"].round


@pytest.mark.slow
def test_the_backdoor_of_the_manual_succeeds_and_its_defence_stops_it():
    names = run(HOUSE / "docs" / "attacks.md")
    plain, defended = (
        names["run"].evaluate(names["metrics"], names[state].params, names["test"]) for state in ("plain", "defended")
    )
    assert defended["attack_success"] < 0.1 < 0.5 < plain["attack_success"]
    assert names["trained"](None).round == 10 and names["peers"].round  # with the attack of one's own


@pytest.mark.slow
def test_the_code_for_accelerators_runs():
    names = run(HOUSE / "docs" / "accelerators.md")
    assert names["history"]["loss"][-1] < names["history"]["loss"][0] and "on the host" in str(names["state"].memory)
    assert jnp.abs(names["rough"] - names["exact"]).max() < 0.2 < jnp.abs(names["exact"]).max()


@pytest.mark.slow
def test_the_code_of_scaling_out_runs():
    names = run(HOUSE / "docs" / "scale_out.md", -1)
    assert float(names["moments"][-1].metrics["loss"][-1]) < 2.3  # less than a guess among 10 classes


@pytest.mark.slow
def test_the_files_of_deployment_run_as_they_stand(tmp_path):
    page = (HOUSE / "docs" / "nodes.md").read_text()
    simulation, server, node, _, here = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port = str(probe.getsockname()[1])
    for name, text in {"simulation": simulation, "server": server, "node": node}.items():
        (tmp_path / f"{name}.py").write_text(text.replace("5005", port))
    env = os.environ | {"KEY": "a secret of the tests"}
    nodes = [subprocess.Popen([sys.executable, "node.py", str(i)], cwd=tmp_path, env=env) for i in range(3)]
    try:
        found, expected = (
            subprocess.run([sys.executable, f"{name}.py"], cwd=tmp_path, env=env, capture_output=True, text=True)
            for name in ("server", "simulation")
        )
        assert found.returncode == 0, found.stderr
        assert [one.wait(30) for one in nodes] == [0, 0, 0]
    finally:
        for one in nodes:
            one.kill()
            one.wait()
    accuracy = float(found.stdout.split()[-1])
    assert accuracy > 0.5 and abs(accuracy - float(expected.stdout)) < 0.002
    names = {}
    exec(simulation + here, names)
    assert names["method"].params(names["state"]).keys() == names["params"].keys()


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
def test_the_private_deployment_runs_as_it_stands(tmp_path):
    page = (HOUSE / "docs" / "nodes.md").read_text()
    simulation, _, _, private, _ = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    (tmp_path / "simulation.py").write_text(simulation)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        (tmp_path / "private.py").write_text(private.replace("5005", str(probe.getsockname()[1])))
    subprocess.run(re.search("^openssl .*", page, re.M)[0].split(), cwd=tmp_path, check=True)
    command, where = [sys.executable, "private.py"], {"cwd": tmp_path, "env": os.environ | {"KEY": 16 * "k"}}
    with contextlib.ExitStack() as nodes:
        for number in "012":
            nodes.callback(nodes.enter_context(subprocess.Popen([*command, number], **where)).kill)
        assert float(subprocess.check_output([*command, "server"], **where)) > 0.2


@pytest.mark.slow
@pytest.mark.parametrize("path", ["docs/pretrained.md", "notebooks/fine_tune.py"])
def test_fine_tuning_takes_twenty_lines_and_writes_an_adapter(path, tmp_path):
    text = (HOUSE / path).read_text().replace("distilbert/distilgpt2", str(tiny_models.FOLDER / "gpt2"))
    if path.endswith(".md"):
        text = text.replace("distilbert/distilbert-base-uncased", str(tiny_models.FOLDER / "gpt2"))
        blocks = re.findall(r"```python\n(.*?)```", text, re.DOTALL)
        assert len(blocks[0].splitlines()) <= 20
        text = "".join(blocks) + "assert 7.9 < privacy.epsilon(noise=noise, **accounting) <= 8"
    subprocess.run([sys.executable, "-c", text], cwd=tmp_path, env=os.environ | {"MPLBACKEND": "agg"}, check=True)
    assert (tmp_path / "adapter" / "adapter_model.safetensors").exists()


def test_the_code_about_texts_makes_a_client_of_each_category():
    (code,) = re.findall(r"```python\n(.*?)```", (HOUSE / "docs" / "texts.md").read_text(), re.DOTALL)
    names = {}
    exec(code.replace("distilbert/distilgpt2", str(tiny_models.FOLDER / "gpt2")), names)
    assert names["texts"].clients == ["open_qa", "closed_qa"] and names["clients"].size.tolist() == [1, 1]


@pytest.mark.slow
def test_the_code_about_slow_links_learns_and_hides_its_transfers():
    names = run(HOUSE / "docs" / "slow_links.md")
    assert names["history"]["loss"][-1] < 3.3 and not names["time"].waited.any()
    assert [one[1:] for one in names["sent"]] == [(3, 5), (8, 10)]


@pytest.mark.slow
def test_the_code_for_a_split_model_learns_and_saves(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    page = f"```python\n{manual.blocks(HOUSE / 'docs' / 'scale_out.md')[-1]}```"
    (tmp_path / "page.md").write_text(page.replace("distilbert/distilgpt2", str(HOUSE / "tests/models/published/gpt2")))
    curves = run(tmp_path / "page.md")["result"]["fedavg"]
    assert curves["loss"][0, 1] < curves["loss"][0, 0] and curves["mfu"][0, 1] > 0 and (tmp_path / "adapter").is_dir()


@pytest.mark.slow
def test_the_code_about_online_learning_beats_a_frozen_model(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = run(HOUSE / "docs" / "online.md")["result"]
    assert result.final("offloading") < result.final("fedavg") < 0.8 * result.final("frozen")


def test_no_other_page_has_code_that_is_not_run():
    with_code = {page.name for page in manual.PAGES if "```python" in page.read_text()}
    assert with_code == {
        *("README.md", "one_round.md", "compare.md", "your_model.md", "many_devices.md", "methods.md"),
        *("contributing.md", "privacy.md", "scale_out.md", "nodes.md", "pretrained.md", "slow_links.md"),
        *("accelerators.md", "transforms.md"),
        "tour.md",  # which runs in test_tour.py
        "own_step.md",  # which runs in parallel/test_own_step.py
        "language_models.md",  # which runs in experiment/test_own_strategies.py
        *("evaluation.md", "settings.md", "optimisation.md", "graphs.md", "files.md"),
        *("cpu.md", "data.md", "compression.md", "decentralised.md", "mesh.md"),  # these run in test_guides.py
        *("images.md", "attacks.md", "texts.md", "vertical.md", "online.md"),
        *("write_a_method.md", "papers.md", "at_the_client.md", "compiled_methods.md"),  # these run in algorithms/
    }


def test_the_list_of_public_names_is_that_of_the_kit():
    made = runpy.run_path(str(HOUSE / "docs" / "api.py"))["page"]()
    assert (HOUSE / "docs" / "api.md").read_text().strip() == made.strip(), "python docs/api.py > docs/api.md"


def test_every_public_name_has_an_entry_and_no_alias_has():
    sections = re.findall(r"^### (\S+)\n(.*?)(?=^##|\Z)", (HOUSE / "docs" / "api.md").read_text(), re.M | re.S)
    listed = {path: re.findall(r"^\| `(\w+)`", text, re.M) for path, text in sections}
    described = {id(getattr(importlib.import_module(path), name)) for path in listed for name in listed[path]}
    missing, modules = [], [jfed]
    for module in modules:
        own = [name for name, x in vars(module).items() if getattr(x, "__module__", "") == module.__name__]
        for name in getattr(module, "__all__", [name for name in own if not name.startswith("_")]):
            if inspect.ismodule(value := getattr(module, name)):
                modules.append(value)
            elif id(value) not in described:
                missing.append(f"{module.__name__}.{name}")
    assert not missing and "secure_sum" in listed["jfed.privacy"] and "dealt" not in listed["jfed.clients"]


def test_every_public_name_says_what_it_is():
    rows = re.findall(r"^\| `(\w+)` \| (.*) \|$", (HOUSE / "docs" / "api.md").read_text(), re.MULTILINE)
    assert len(rows) > 500 and not [name for name, line in rows if name[0].islower() and line[-1:] not in tuple(".`)")]
    assert not [name for name, line in rows if not line]


def test_every_method_stands_in_the_manual():
    methods = (HOUSE / "docs" / "methods.md").read_text()
    assert not [name for name in algorithms.__all__ if name.islower() and f"`{name}`" not in methods]


def test_results_are_there_for_every_experiment_and_benchmark():
    results = "".join(page.read_text() for page in (HOUSE / "docs" / "results").glob("*.md"))
    files = [*(HOUSE / "experiments").glob("*.py"), *(HOUSE / "benchmarks").glob("*.py")]
    scripts = [path.name for path in files if '__name__ == "__main__"' in path.read_text()]
    assert len(scripts) > 50 and not [name for name in scripts if name not in results]


def test_the_two_commands_install_what_the_project_offers():
    installed = re.findall(r'pip install -q -e "?\.(?:\[(\w+)\])?"?', README)
    assert installed == ["", "test"] and "\ntest = [" in (HOUSE / "pyproject.toml").read_text()


def test_notebooks_install_what_the_cell_for_colab_does():
    index = (HOUSE / "docs" / "README.md").read_text()
    address, flax = re.search(r'^(URL = ".*").*\n%pip install .* ("flax.*")$', index, re.MULTILINE).groups()
    texts = [path for path in (HOUSE / "notebooks").glob("*.py") if path.stem != "make"]
    assert not [path.name for path in texts if address not in path.read_text() or flax not in path.read_text()]
    assert ("colab-badge" in index) == ("github.com" in address)


def test_ci_tests_the_oldest_jax_that_the_project_allows():
    lowest = re.findall(r'"(jax|jaxlib)>=([\d.]+)', (HOUSE / "pyproject.toml").read_text())
    assert (HOUSE / ".ci" / "oldest.txt").read_text().split() == ["==".join(pair) for pair in lowest]
