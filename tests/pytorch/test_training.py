"""A converted module trains as in a PyTorch loop, and with all parts of the kit."""

import copy
import functools
import runpy
import warnings
from pathlib import Path

import jax
import numpy as np
import optax
import problem
import pytest
import torch
from experiment.test_methods_by_name import GIVEN, NEEDS, ON_NODES
from helpers.cases import cases
from helpers.small_comparisons import cells_of, compared
from pytorch import nets
from pytorch.nets import ROWS, Calling, Net, X, Y
from torch import nn

from jfed import algorithms, clients, compress, data, deploy, experiment, local, mesh, models, run, sampling
from jfed.experiment import command, registry
from jfed.experiment.training import _checks

KEY, SIZES = jax.random.key(0), [16, 9, 12, 11]
UNITS = {"conv": (None, "a"), "bn": "a", "hidden": ("a", "b"), "fc": ("b", None)}


def work_of(loss):
    """Two steps on all rows of a client, so that their order does not matter."""
    return local.sgd(loss, optax.sgd(0.2, 0.9), batch_size=16, epochs=2)


def trained(model, loss=None, method=algorithms.fedavg, **options):
    work = work_of(loss or models.cross_entropy(model))
    method = method(work, **{"client_map": clients.lanes(2)} | options)
    given = sampling.uniform(4, steps=work.steps), data.population(ROWS, SIZES), method.init(model.init(KEY)), KEY
    return method.params(run.scan_rounds(method, *given, rounds=2)[0])


@pytest.mark.parametrize("is_built", [False, True])
def test_two_rounds_with_batch_norm_are_those_of_a_pytorch_loop(is_built, float64):
    server = Net().double()
    criterion = nn.CrossEntropyLoss(torch.tensor([1.0, 2, 5]).double(), label_smoothing=0.1)
    model = models.from_torch(server, X[:2], pretrained=True)
    for _ in range(2):
        states = []
        for x, y in zip(torch.tensor(X).double().split(SIZES), torch.tensor(Y).long().split(SIZES), strict=True):
            client = copy.deepcopy(server)
            optimizer = torch.optim.SGD(client.parameters(), 0.2, 0.9)
            for _ in range(2):
                optimizer.zero_grad()
                criterion(client(x), y).backward()
                optimizer.step()
            states.append({name: w * len(x) / len(X) for name, w in client.state_dict().items()})
        server.load_state_dict({name: sum(state[name] for state in states) for name in states[0]})
    built = functools.partial(algorithms.build, model=model, loss=lambda batch, _: batch.loss)
    params = trained(model, models.torch_loss(model, criterion), built if is_built else algorithms.fedavg)
    (back := Net().double()).load_state_dict(models.to_state_dict(model, params), strict=True)
    for name, x in back.state_dict().items():
        assert not x.is_floating_point() or (x - server.state_dict()[name]).abs().max() < 1e-6, name


@pytest.mark.parametrize("kind", ["convolutional", "recurrent"])
def test_devices_recomputation_and_mixed_precision_give_the_same_model(kind):
    recurrent = Calling(lambda m, x: m.fc(m.rnn(x[:, 0])[1][0][0]), rnn=nn.LSTM(6, 3, batch_first=True))
    model = models.from_torch(recurrent if kind == "recurrent" else Net(dropout=0.2), X[:16])
    plain, devices = trained(model), clients.sharded(mesh.make(2), clients.lanes(1))
    problem.close(trained(models.rematerialised(model), client_map=devices), plain, 1e-4)
    rounded = trained(models.mixed_precision(model))
    assert 1e-5 < optax.tree.norm(optax.tree.sub(rounded, plain)) / optax.tree.norm(plain) < 0.05


def test_nodes_that_convert_a_module_with_frozen_parts_train_the_model_of_the_simulation():
    def make():
        (module := Net()).hidden.requires_grad_(False)
        return module

    at_server, at_nodes = (models.from_torch(make, X[:16]) for _ in range(2))
    method = functools.partial(algorithms.fedavg, uplink=compress.error_feedback(compress.top_k(0.5)), num_clients=4)
    work, population = work_of(models.cross_entropy(at_nodes)), data.population(ROWS, SIZES)
    nodes = deploy.here(lambda client_map: method(work, client_map=client_map), at_nodes.init(KEY), population)
    problem.close(trained(at_server, method=method, client_map=deploy.over(nodes)), trained(at_server, method=method))


def test_the_gradient_of_each_example_is_pytorchs():
    module = Net(norm=functools.partial(nn.InstanceNorm2d, affine=True))
    model = models.from_torch(module, X[:2], pretrained=True)
    gradient = jax.grad(lambda params, row: models.cross_entropy(model)(params, row, KEY)[0])
    found = jax.jit(jax.vmap(gradient, (None, 0)))(model.init(KEY), {"x": X[:, None], "y": Y[:, None]})
    nn.functional.cross_entropy(module(torch.tensor(X[5:6])), torch.tensor(Y[5:6]).long()).backward()
    problem.close(found["conv"]["weight"][5], module.conv.weight.grad.numpy())


@functools.cache
def with_units(norm):
    units = {name: x for name, x in UNITS.items() if name != "bn" or norm is not nn.Identity}
    return models.with_units(models.from_torch(lambda: Net(norm=norm), X[:2]), units, X[:2])


QUICK = ["moon", "fedrod", "heterofl", "fedbn"]
FURTHER = sorted(registry.spellings("method").keys() - NEEDS.keys() - {*QUICK, *ON_NODES} | {"fedrolex"})


@pytest.mark.parametrize("name", cases(*QUICK, further=FURTHER))
def test_every_method_traces_its_round_and_evaluation_with_a_converted_model(name):
    model = with_units(nn.BatchNorm2d if name in QUICK else nn.Identity)
    with warnings.catch_warnings(action="ignore"):
        values = {"model": model, "train": ROWS, "test": 0.25, "cohort": ...} | GIVEN.get(name, {})
        traced = _checks.traced(*cells_of([name], **values), "accuracy", 1)
    assert traced.parameters == (255 if name in QUICK else 239)


def test_a_sub_model_keeps_the_first_outputs_and_the_first_channels_of_a_flattened_image():
    model = with_units(nn.BatchNorm2d)
    params = trained(model, method=functools.partial(algorithms.heterofl, model=model, rates=[0.5] * 4, num_clients=4))
    held = np.asarray(params["hidden"]["weight"]) != 0
    assert held[:4, :8].all() and held.sum() == 32


def test_power_sgd_takes_the_outputs_of_a_convolution_as_rows():
    weight, thin = np.outer(Y[:8] + 1.0, X[0]).reshape(8, 8, 3, 3), compress.power_sgd(1, outputs_first=True)
    message, _ = jax.jit(thin.update)(weight, thin.init(weight))
    assert compress.nbytes(message) == 4 * (8 + 72)
    problem.close(compress.decode(message), weight)


def test_lora_matrices_come_back_merged():
    model, module = with_units(nn.Identity), Net(norm=nn.Identity)
    part = models.lora(model, model.init(KEY), rank=2)
    params = jax.tree.map(lambda x: x + 0.1, part.init(KEY))
    assert params["hidden"]["weight"]["a"].shape == (16, 2)
    module.load_state_dict(models.to_state_dict(part, params))
    problem.close(jax.jit(part.apply)(params, X[:2]), module(torch.tensor(X[:2])).detach().numpy())


def test_the_command_takes_a_class_and_data_sets_and_gives_personal_models_back(tmp_path):
    words = f"--methods fedbn --model {nets.__file__}:Net:dropout=0.1 --data {nets.__file__}:datasets --num-clients 2"
    words += " --test 0.2 --rounds 16 --learning-rate 0.2 --seeds 1 --keep-models --out"
    command.compare([*words.split(), str(tmp_path)])
    one, other = (models.to_state_dict(*experiment.load_model(tmp_path, "fedbn", client=i)) for i in (0, 1))
    assert one["fc.weight"].equal(other["fc.weight"]) and not one["bn.weight"].equal(other["bn.weight"])
    (module := Net().eval()).load_state_dict(one)
    assert np.mean(module(torch.tensor(X)).argmax(1).numpy() == Y) > 0.55


def test_a_comparison_takes_functions_and_transposes_targets_with_their_images():
    pairs = torch.utils.data.TensorDataset(torch.tensor(X), torch.tensor(X) + 2)
    (cell,) = cells_of(["fedavg"], model=lambda: nn.Identity(), train=pairs, test=pairs, loss=nn.functional.l1_loss)
    problem.close(jax.jit(cell.values["loss"])({}, cell.clients.test), np.full(len(X), 2.0))


def test_a_comparison_resumes_to_the_same_bits_with_a_new_module_and_notices_changes(tmp_path):
    def losses(out, module, rounds, smoothing=0.1):
        given = {"train": ROWS, "test": ROWS, "loss": nn.CrossEntropyLoss(label_smoothing=smoothing), "resume": True}
        return compared(["fedavg"], tmp_path / out, model=module, rounds=rounds, keep_models=True, **given)["fedavg"]

    losses("cut", Net(dropout=0.1), 2)
    np.testing.assert_array_equal(*(losses(out, Net(dropout=0.1), 4)["loss"] for out in ("cut", "whole")))
    for changed in ((Net(dropout=0.2), 4), (Net(dropout=0.1), 4, 0.2)):
        with pytest.raises(ValueError, match="its model, its loss|a function or a variable|the layers of the model"):
            losses("cut", *changed)
    nn.init.zeros_((module := Net(dropout=0.1)).fc.bias)
    with pytest.raises(ValueError, match="initial weights"):
        losses("cut", module, 4)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["timm:test_vit,drop_path_rate=0.1", "torchvision:squeezenet1_1"])
def test_a_model_of_a_library_has_a_name(name):
    pytest.importorskip(name.partition(":")[0])
    images = {"x": np.ones((48, 32, 32, 1), np.uint8), "y": Y}
    one, other = (cell.model for cell in cells_of(["fedavg", "fedprox"], model=name, train=images, test=images))
    assert one is other and jax.eval_shape(one.apply, one.init(KEY), images["x"][:2], KEY).shape == (2, 3)


def test_the_notebook_finds_one_accuracy_in_both_libraries():
    names = runpy.run_path(str(Path(__file__).parents[2] / "notebooks" / "pytorch_model.py"))
    assert names["in_jfed"] > 0.7 and abs(float(names["in_jfed"]) - float(names["in_pytorch"])) < 0.002
