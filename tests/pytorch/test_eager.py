"""A client in plain PyTorch runs as it is written, and a comparison treats it as any method."""

import copy
import functools
import traceback
import types

import jax
import numpy as np
import optax
import pytest
import torch
from helpers import manual
from torch import nn
from torch.utils.data import DataLoader

from jfed import algorithms, data, experiment, local, messages, models, report, run, sampling

RATE, BATCH, KEY = 0.1, 8, jax.random.key(0)
RNG = np.random.default_rng(0)
IMAGES = {"x": RNG.integers(0, 256, (96, 6, 6, 2)).astype(np.uint8), "y": RNG.integers(0, 3, 96).astype(np.int32)}
POPULATION = data.population(IMAGES, np.array([16, 24, 56]))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.base = nn.Sequential(nn.Conv2d(2, 3, 3), nn.BatchNorm2d(3), nn.Flatten())
        self.act, self.head = torch.relu, nn.Linear(48, 3)

    def forward(self, x):
        return self.head(self.act(self.base(x)))


@functools.cache
def model_and_work():
    model = models.standardised(models.from_torch(Net, torch.zeros(2, 2, 6, 6), channels_last=True), 0.4, 0.3)
    return model, local.sgd(models.cross_entropy(model), optax.sgd(RATE), batch_size=BATCH, shuffle=False)


def one_epoch(net, loader, optimizer, move=lambda x: x):
    for x, y in loader:
        optimizer.zero_grad()
        nn.functional.cross_entropy(net(move(x)), move(y)).backward()
        optimizer.step()


def plain(net, dataset):
    one_epoch(net, DataLoader(dataset, BATCH), torch.optim.SGD(net.parameters(), RATE))
    return net


def for_a_gpu(net, dataset):
    net = net.cuda()
    assert torch.zeros(1, device="cuda:0").to(torch.device("cuda")).to("cuda", torch.float64).dtype == torch.float64
    one_epoch(net, DataLoader(dataset, BATCH), torch.optim.SGD(net.parameters(), RATE), lambda x: x.cuda())
    return net.state_dict()


def trained(method, rounds=3):
    model, work = model_and_work()
    first = method.init(model.init(KEY))
    return run.scan_rounds(method, sampling.full(steps=work.steps), POPULATION, first, KEY, rounds=rounds)[0]


@pytest.mark.parametrize("client", [plain, for_a_gpu])
def test_a_loop_in_pytorch_equals_fedavg_on_the_inputs_that_the_model_prepares(client, capsys):
    model, work = model_and_work()
    found, expected = trained(algorithms.eager(client, work, model)), trained(algorithms.fedavg(work))
    jax.tree.map(functools.partial(np.testing.assert_allclose, atol=1e-5), found.params, expected.params)
    if not torch.cuda.is_available():
        assert capsys.readouterr().err.count("PyTorch has no GPU") == (client is for_a_gpu)


class AsInPfllib:
    """Keeps its head, its momentum, a schedule, and a model that each round makes anew."""

    def __init__(self, args, net, dataset):
        self.args, self.model, self.loader = args, copy.deepcopy(net), DataLoader(dataset, BATCH)
        self.optimizer = torch.optim.SGD(self.model.parameters(), args.rate, momentum=0.9)
        self.schedule = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)

    def set_parameters(self, model):
        for own, sent in zip(self.model.base.parameters(), model.base.parameters(), strict=True):
            own.data = sent.data.clone()

    def train(self):
        one_epoch(self.model, self.loader, self.optimizer)
        self.schedule.step()
        if hasattr(self, "before"):
            self.model.head.bias.data += self.before.head.bias.data
        self.before = copy.deepcopy(self.model)


ARGS = types.SimpleNamespace(rate=RATE)


def test_an_object_goes_on_as_if_it_had_never_been_stored_also_after_a_restart(tmp_path):
    model, work = model_and_work()
    datasets = {}

    def client(net, dataset, id):
        datasets[id] = dataset
        return AsInPfllib(ARGS, net, dataset)

    def recorded(folder, rounds):
        method, opened = algorithms.eager(client, work, model), report.open_run(tmp_path / folder, {}, resume=True)
        given = method, sampling.full(steps=work.steps), POPULATION, model.init(KEY), KEY
        return list(experiment.record(opened, *given, rounds=rounds))[-1][1]

    recorded("parts", 2)
    resumed, whole = recorded("parts", 4), recorded("whole", 4)
    jax.tree.map(np.testing.assert_array_equal, resumed, whole)

    server = Net()
    server.load_state_dict(models.to_state_dict(model, model.init(KEY)))
    objects = [AsInPfllib(ARGS, server, datasets[i]) for i in range(3)]
    for _ in range(4):
        for one in objects:
            one.set_parameters(server)
            one.train()
        for name, x in server.named_parameters():
            x.data = sum(len(one.loader.dataset) / 96 * one.model.state_dict()[name] for one in objects)
    for name, x in server.named_parameters():
        np.testing.assert_allclose(models.to_state_dict(model, whole)[name], x.detach(), atol=1e-5)


def test_a_part_of_the_weights_and_arrays_whose_shapes_depend_on_data_reach_the_server():
    model, work = model_and_work()

    def client(net, dataset, context):
        assert context["phase"] == "first"
        head = {name: x for name, x in plain(net, dataset).state_dict().items() if name.startswith("head")}
        return head, {"rows": torch.nonzero(dataset.y == 0)}

    def round(params, state, server):
        replies = server.train_clients(params, {"phase": "first", "rate": 0.5})
        assert replies[0].message["weights"].keys() == {"head.weight", "head.bias"}
        return params, {"rows": [len(reply.message["rows"]) for reply in replies]}

    state = trained(algorithms.in_python(round, work, model, client=client, state_dicts=True), 1)
    assert state.server["rows"] == [int((y == 0).sum()) for y in np.split(IMAGES["y"], [16, 40])]


def ours(work, model, learning_rate, batch_size, epochs, **options):
    def client(net, dataset):
        for _ in range(epochs):
            one_epoch(net, DataLoader(dataset, batch_size), torch.optim.SGD(net.parameters(), learning_rate))
        return net

    return algorithms.eager(client, work, model, **options)


X = RNG.normal(5, 3, (120, 3)).astype(np.float32)
TABLE = {"x": X, "y": (X[:, 0] > 5).astype(np.int32)}
OWN_BATCHES = {"test": 0.25, "num_clients": 3, "rounds": 2, "seeds": 1, "out": None}
SMALL = OWN_BATCHES | {"batch_size": 100}


def table_net():
    return nn.Linear(3, 2)


@pytest.mark.parametrize(
    "options",
    [
        {"uplink": "top_k:0.5+error_feedback", "downlink": "quantize:8"},
        pytest.param({"privacy": "central:8"}, marks=pytest.mark.slow),
        pytest.param({"privacy": "local:8"}, marks=pytest.mark.slow),
        pytest.param({"secure_sum": 2}, marks=pytest.mark.slow),
        pytest.param({"attack": "label_flip", "attackers": 1, "aggregator": "median"}, marks=pytest.mark.slow),
        pytest.param({"fleet": "phones"}, marks=pytest.mark.slow),
    ],
    ids=str,
)
@pytest.mark.filterwarnings("ignore:.*hardly any signal")
def test_in_a_comparison_it_has_the_row_of_fedavg(options):
    result = run.compare({"fedavg": "fedavg", "ours": ours}, table_net, TABLE, **SMALL | options)
    for name in {"loss", "bytes_up", "bytes_down", "epsilon", "simulated_seconds"} & result["fedavg"].keys():
        np.testing.assert_allclose(result["ours"][name], result["fedavg"][name], rtol=1e-4, err_msg=name)
    assert "cannot be marked" not in str(result)


def test_the_table_names_the_options_that_a_client_ignores_and_that_it_ran_eagerly():
    def own_rate(work, model, **options):
        return algorithms.eager(plain, work, model, **options)

    with pytest.raises(ValueError, match="the learning rate has not acted"):
        run.compare({"ours": own_rate}, table_net, TABLE, **OWN_BATCHES, learning_rate=5.0)
    result = run.compare({"fedavg": "fedavg:learning_rate=5.0", "ours": own_rate}, table_net, TABLE, **OWN_BATCHES)
    table = " ".join(result.table(columns=["accuracy", "seconds"]).split())
    assert "the learning rate has not acted" in table and "the server and the clients of ours" in table


@pytest.mark.parametrize(
    ("privacy", "match"),
    [("example:8", "DP-SGD clips"), ("central:8", "does not cover the clients' weights|no noise covers")],
)
@pytest.mark.slow
def test_a_budget_that_would_not_hold_is_refused(privacy, match):
    def without_options(work, model, **options):
        return algorithms.eager(plain, work, model)

    with pytest.raises(ValueError, match=match):
        run.compare({"ours": without_options}, table_net, TABLE, **SMALL, privacy=privacy)


def test_clients_test_themselves_on_examples_that_they_never_see_in_training():
    class Client:
        def __init__(self, net, test_dataset):
            self.net, self.loader = net, DataLoader(test_dataset, 1000)

        def fit(self, weights, dataset):
            assert not len(self.loader.dataset)
            self.net.load_state_dict(weights)
            return plain(self.net, dataset)

        def evaluate(self):
            ((x, y),) = self.loader
            return {"accuracy": (self.net(x).argmax(1) == y).float().mean()}

    def itself(work, model, **options):
        return algorithms.eager(Client, work, model, test=True, **options)

    def by_jfed(work, model, **options):
        def personal(weights, _, state, id):
            return state["net"].state_dict() if state else weights

        return algorithms.eager(Client, work, model, personal=personal, **options)

    result = run.compare({"itself": itself, "by jfed": by_jfed}, table_net, TABLE, **OWN_BATCHES)
    np.testing.assert_allclose(result["itself"]["accuracy"], result["by jfed"]["accuracy"], atol=1e-6)


def selects_absent_classes(model, global_model, batch, context):
    x, y = batch
    return model(x)[:, [k for k in range(2) if k not in y.tolist()]].logsumexp(1).mean()


def selects_rows(model, global_model, batch, context):
    return model(batch["x"])[batch["y"] == 1].mean()


@pytest.mark.parametrize(
    "loss",
    [
        algorithms.torch_loss(selects_absent_classes),
        algorithms.torch_loss(selects_rows),
        lambda batch, context: batch.loss * len(np.unique(batch["y"])),
    ],
)
def test_a_refusal_of_a_hook_has_ten_lines_names_the_users_and_points_here(loss):
    def hooked(work, model, **options):
        return algorithms.build(work, model, loss=loss, **options)

    with pytest.raises(ValueError, match=r"(?s)test_eager.py:\d+.*algorithms.eager") as raised:
        run.compare({"ours": hooked}, table_net, TABLE, **SMALL)
    assert len("".join(traceback.format_exception(raised.value)).splitlines()) <= 10


def test_the_clients_of_the_manual_train_and_its_scaffold_is_the_built_in_one():
    names = {}
    exec("\n".join(manual.blocks(manual.DOCS / "eager_clients.md", "py")), names)
    methods = {"scaffold": "scaffold", "by hand": names["scaffold"], "ours": names["ours"]}
    result = run.compare(methods, table_net, TABLE, **SMALL | {"rounds": 3})
    np.testing.assert_allclose(result["by hand"]["loss"], result["scaffold"]["loss"], rtol=1e-4)
    assert result["ours"]["train_loss"][0, -1] < result["ours"]["train_loss"][0, 0]


def test_a_constructor_that_seeds_pytorch_does_not_repeat_the_draws_and_a_function_gets_a_warning():
    model, work = model_and_work()
    drawn = []

    class Client:
        def __init__(self):
            torch.manual_seed(0)

        def fit(self, weights):
            drawn.append(torch.rand(()).item())
            return weights

    trained(algorithms.eager(Client, work, model), 2)
    assert len({*drawn}) == 6
    with pytest.warns(messages.DoubtfulTraining, match="calls torch.manual_seed"):
        trained(algorithms.eager(lambda weights: Client().fit(weights), work, model), 1)


class Counter(torch.utils.data.Dataset):
    count = 0


def test_a_state_keeps_changed_examples_and_objects_with_empty_slots():
    model, work = model_and_work()

    def client(weights, initial_net, dataset, state, round):
        if not state:
            state.update(x=dataset.x.zero_(), labels=list(dataset.y), counter=Counter(), steps=range(2))
            state["first"] = initial_net.head.bias.tolist()
        assert not state["x"].any() and state["counter"].count == round and state["labels"] == list(dataset.y)
        assert initial_net.head.bias.tolist() == state["first"]
        state["counter"].count += 1
        return {"head.bias": weights["head.bias"] + 1}

    stored = trained(algorithms.eager(client, work, model)).at_clients.value["states of clients"]
    assert sorted(stored) == [0, 1, 2]


def test_hooks_and_closures_of_a_constructor_act_on_the_restored_module_in_every_round():
    model, work = model_and_work()

    class Client:
        def __init__(self, net):
            self.net, self.call = net, lambda x: net(x)
            net.head.weight.register_hook(torch.zeros_like)
            net.head.register_forward_hook(lambda layer, inputs, output: output / 2)

        def fit(self, weights, dataset):
            self.net.load_state_dict(weights)
            one_epoch(self.call, DataLoader(dataset, BATCH), torch.optim.SGD(self.net.parameters(), RATE))
            return self.net

    kept, anew = (
        trained(algorithms.eager(client, work, model)).params
        for client in (Client, lambda net, weights, dataset: Client(net).fit(weights, dataset))
    )
    jax.tree.map(np.testing.assert_array_equal, kept, anew)
