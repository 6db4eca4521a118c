"""The code and the commands of the manual that need PyTorch."""

import jax
import numpy as np
import optax
import pytest
import torch
from helpers import manual
from helpers.small_comparisons import compared
from torch import nn

from jfed import algorithms, data, local, models

COMMANDS = manual.commands(manual.PAGES, pytorch=True)


def code_of(name):
    return manual.blocks(manual.DOCS / f"{name}.md", "py")


@pytest.fixture
def user():
    """The variables that the pages leave to their reader."""
    train, _ = data.fashion_small()
    x, y = torch.tensor(np.array(train["x"][:400])).reshape(-1, 1, 28, 28), torch.tensor(np.array(train["y"][:400]))
    datasets = torch.utils.data.random_split(torch.utils.data.TensorDataset(x, y.long()), [20] * 20)
    return {"Net": lambda: nn.Sequential(nn.Flatten(), nn.Linear(784, 10)), "datasets": datasets, "x": x, "y": y}


def accuracy_of(names):
    return (names["net"](names["x"]).argmax(1) == names["y"]).float().mean()


def test_the_ten_lines_of_the_manual_train(user):
    exec(code_of("your_model")[-1], user)
    assert accuracy_of(user) > 0.55


def test_the_loop_in_plain_pytorch_trains_and_its_replay_finds_a_planted_difference(user):
    loop, replaying, _ = code_of("coming_from")
    with torch.random.fork_rng():
        torch.manual_seed(0)  # in a rare run, rounding decides whether a ReLU is active
        exec(f"import random; random.seed(0)\n{loop}", user)
    assert accuracy_of(user) > 0.4
    user["weights"][3]["3.bias"] += 1e-3
    exec(replaying, user)
    assert user["replay"].first[:2] == (3, "3.bias")
    assert sorted(one.gap for one in user["replay"].differences)[-2] < 1e-5


def test_the_apps_of_flower_are_made(user):
    pytest.importorskip("flwr")
    exec(code_of("coming_from")[2], user)
    assert callable(user["client"]) and callable(user["server"])


def test_the_lines_on_modules_data_sets_and_operations_run():
    def make():
        return nn.Sequential(nn.Conv2d(3, 2, 3, stride=8), nn.Flatten(), nn.Linear(32, 2))

    dataset = torch.utils.data.TensorDataset(torch.rand(6, 3, 32, 32), torch.arange(6) % 2)
    names = {"jax": jax, "optax": optax, "torch": torch, "nn": nn, "data": data, "local": local, "models": models}
    names |= {"Net": make, "net": make(), "x": dataset.tensors[0].numpy(), "example": dataset.tensors[0]}
    names |= {"Subset": torch.utils.data.Subset, "dataset": dataset, "partition": [[0, 1], [2, 3, 4, 5]]}
    modules, data_sets, _, _, operations = code_of("pytorch")  # other tests run the third and the fourth
    exec(modules, names)
    in_pytorch = names["net"](names["example"]).detach()
    np.testing.assert_allclose(names["model"].apply(names["params"], names["x"]), in_pytorch, atol=1e-5)
    exec(f"{data_sets}\n{operations}", names)
    assert names["clients"].size.tolist() == [2, 4]


@pytest.mark.slow
@manual.on_every_machine
def test_the_module_of_the_manual_learns_in_a_pipeline(machine, tmp_path):
    (tmp_path / "net.py").write_text(code_of("your_model")[0])
    first = manual.blocks(manual.DOCS / "many_devices.md")[0]
    check = "import torch; x = torch.tensor(np.array(test['x'])).permute(0, 3, 1, 2)"
    check += "; print(np.mean(net(x).argmax(1).numpy() == np.array(test['y'])))"
    assert (
        float(manual.printed("\n".join([first, *code_of("many_devices"), check]), tmp_path, machine).split()[-1]) > 0.4
    )


@pytest.mark.slow
@pytest.mark.parametrize("machine", manual.REHEARSED)
def test_the_ten_lines_and_pytorch_at_the_server_train_on_accelerators(machine, tmp_path):
    net, *_, ten_lines = code_of("your_model")
    datasets = "[torch.utils.data.TensorDataset(torch.rand(10, 1, 28, 28), torch.arange(10))] * 10"
    first, *others = manual.blocks(manual.DOCS / "papers.md")
    turbosvm = next(block for block in others if "def turbosvm(" in block)
    small = "lambda: nn.Sequential(collections.OrderedDict(head=nn.Linear(32, 2)))"
    comparing = f"print(run.compare([turbosvm], {small}, 'heart', rounds=2, seeds=1))"
    code = ["import collections, torch", net, f"datasets = {datasets}", ten_lines, first, turbosvm, comparing]
    assert "turbosvm" in manual.printed("\n".join(code), tmp_path, machine)


@pytest.mark.slow
@pytest.mark.parametrize(("page", "line", "machine"), manual.rehearsed(COMMANDS))
def test_the_command_runs_and_writes_its_table(page, line, machine, tmp_path, monkeypatch):
    for package in ("torchvision", "timm"):
        if f"{package}:" in line:
            pytest.importorskip(package)
    line = line.replace("pretrained=True", "pretrained=False")  # tests download nothing
    manual.run(page, line, tmp_path, monkeypatch, machine)
    assert list(tmp_path.glob("runs/*/table.tex"))


def test_the_loss_of_the_manual_trains_and_logs_its_term(tmp_path):
    names = {"algorithms": algorithms, "F": nn.functional}
    exec(code_of("pytorch")[2], names)
    result = compared([names["ours"]], tmp_path, model=lambda: nn.Linear(4, 3))
    assert np.all(result["ours"]["train_kl"] > 0)
