"""A protocol gives a comparison the clients, test, recipe and result of its paper, below all that the user gives."""

import dataclasses
import json

import jax
import numpy as np
import optax
import problem
import pytest
from helpers.small_comparisons import MODEL, TEST, TRAIN, X, Y, caption_of, cells_of, compared

from jfed import algorithms, data, declare, experiment, local, models, report, run
from jfed.__main__ import main
from jfed.experiment import _by_name, protocols
from jfed.experiment._workloads import blueprints
from jfed.experiment._workloads.data import reading
from jfed.experiment._workloads.protocol import offer
from jfed.experiment.cell import initial
from jfed.experiment.folder import _config
from jfed.experiment.plan import _cells, _local_only, _planning
from jfed.experiment.training import _running

KEY = jax.random.key(0)
RNG = np.random.default_rng(0)
IMAGES = {"x": RNG.random((40, 16, 16, 1), np.float32), "y": np.arange(40, dtype=np.int32) % 4}
FEW_SHOTS = "ways_and_shots:min_ways=1,max_ways=3,min_shots=4,max_shots=5"


def followed(protocol, methods=("fedavg",), *, train=TRAIN, test=TEST, settings=None, **values):
    """The design and the cells under a protocol."""
    shared = {
        "model": MODEL,
        "test": test,
        "rounds": protocols.named(protocol).values["rounds"],
        "tune": {},
        "grid": {},
    }
    design, options = _planning.designed(methods, settings, shared | values, train, {"protocol": protocol})
    return design, _cells.cells(design, _planning.workloads_of(design, options))


def cell_of(protocol, method="fedavg", **values):
    return followed(protocol, [method], **values)[1][0]


@pytest.mark.parametrize(
    ("name", "published"),
    [
        ("pfllib", (20, None, 2000, 1, 10, 0.005, None, None, None)),
        ("moon", (10, None, 100, 10, 64, 0.01, 0.9, 1e-5, None)),
        ("fl_simulator", (100, 10, 1000, 5, 50, 0.1, None, 1e-3, 10)),
        ("fedntd", (100, 10, 200, 5, 50, 0.01, 0.9, 1e-5, None)),
        ("fedproto", (20, None, 100, 1, 4, 0.01, 0.5, None, None)),
        ("heterofl", (100, 10, 200, 5, 10, 0.01, 0.9, 5e-4, 1)),
    ],
)
def test_a_cell_has_the_values_of_the_source_and_reads_them_all(name, published):
    cell = cell_of(name, train=IMAGES, test=IMAGES, model=None)
    names = "num_clients cohort rounds epochs batch_size learning_rate momentum weight_decay clip".split()
    assert tuple(map(cell.by_name().get, names)) == published
    assert cell.following.values.keys() <= cell.reads and not cell.following.replaced
    assert cell.blueprint.name == protocols.named(name).for_images.get("model", "two_nn")
    cell.made()


def test_heterofl_trains_a_hundred_rounds_at_the_full_rate():
    np.testing.assert_allclose(cell_of("heterofl").values["decay"](np.array([0, 99, 100, 199])), [1, 1, 0.1, 0.1])


def test_the_model_is_that_for_the_data_set_and_none_for_vectors():
    def model(train, name):
        return offer(protocols.named("moon"), {"train": train, "test": None}, name).values.get("model")

    assert model(IMAGES, "cifar10") == "lenet5:projection=256"
    assert model(IMAGES, "cifar100") == "resnet50:norm=batch,projection=256"
    assert model(TRAIN, "adult") is None
    assert reading.read("Fashion-Small", None, {}, "mine").data_set == "fashion_small"


def test_given_values_come_before_the_usual_ones_of_a_method_and_these_before_the_protocol():
    _, cells = followed("pfllib", ["fedavg", "fedrep", "fedrep:epochs=3"], batch_size=7)
    assert [cell.by_name()["epochs"] for cell in cells] == [1, 2, 3]
    assert {cell.values["batch_size"] for cell in cells} == {7}
    assert "Protocol: pfllib, except for batch size." in caption_of(cells[:1])
    assert cell_of("fl_simulator", num_clients=4).values["cohort"] == 4
    assert "clip" not in cell_of("fl_simulator", clip=None).recipe
    assert cell_of("fl_simulator", tune={"clip": [1.0, 2.0]}).tune == {"clip": [1.0, 2.0]}


def test_the_recipe_does_not_reach_an_argument_of_the_same_name_or_a_work_of_the_method(capsys):
    def ours(work, decay=0.5, clip=3.0):
        return algorithms.fedavg(work)

    _, (mine, plain, by_gradient) = followed("fl_simulator", [ours, "fedavg", "fedsgd"], decay=0.25)
    assert (mine.values["decay"], mine.values.get("clip"), mine.recipe) == (0.25, None, {"weight_decay"})
    assert (plain.values["decay"], plain.recipe) == (0.998, {"clip", "decay", "weight_decay"})
    assert not by_gradient.recipe
    assert "ours trains without the protocol's clip\n" in capsys.readouterr().err


@pytest.mark.parametrize(("test", "share"), [(TEST, 0.25), (None, 0.25), (0.5, 0.5)])
def test_pfllib_pools_both_parts_and_each_client_holds_out_a_share(test, share, tmp_path):
    source = tmp_path / "mine.py"
    source.write_text("from helpers.small_comparisons import TEST, TRAIN\ndef parts():\n    return TRAIN, TEST\n")
    train = TRAIN if test is TEST else f"{source}:parts"
    population, held = cell_of("pfllib", train=train, test=test, partition="iid", num_clients=3).clients.of_seed(0)
    assert held.size.tolist() == [100 * share] * 3
    rows = np.concatenate([population.examples["x"], held.examples["x"]])
    np.testing.assert_array_equal(np.sort(rows, 0), np.sort(X, 0))


def test_clients_that_come_with_the_data_stay_with_their_tests():
    train, test = data.split(data.by_owner({"x": X, "y": Y}, np.arange(300) % 3), 0.9, key=KEY)
    cell = cell_of("pfllib", train=train, test=test)
    assert cell.clients.of_seed(0)[1].size.tolist() == [10] * 3
    assert set(cell.following.replaced) == {"partition", "num_clients", "test"}


def test_pfllib_scales_pixels_to_lie_between_minus_one_and_one_unless_they_do():
    identity, x = models.Model(lambda key: (), lambda params, x, key=None: x), IMAGES["x"]
    cell = cell_of("pfllib", train=IMAGES, test=None, model=identity)
    np.testing.assert_allclose(cell.model.apply((), x), 2 * x - 1, atol=1e-6)
    assert "between -1 and 1" in caption_of([cell])
    assert cell_of("pfllib", train=IMAGES | {"x": 2 * x - 1}, test=None, model=identity).model is identity
    by_moments = cell_of(
        "pfllib", train=IMAGES, test=None, model=identity, standardise=True, partition="iid", num_clients=2
    )
    np.testing.assert_allclose(by_moments.blueprint.inputs, blueprints.moments(by_moments.clients.of_seed(0)[0]))


def test_a_client_has_some_ways_with_the_same_number_of_shots():
    labels = np.arange(4000) % 10
    owner = data.ways_and_shots(KEY, labels, num_clients=100, min_shots=3, max_shots=4)
    counts = [np.unique(labels[owner == i], return_counts=True)[1] for i in range(100)]
    assert {len(own) for own in counts} == {2, 3, 4, 5}
    assert {tuple(np.unique(own)) for own in counts} == {(3,), (4,)}
    with pytest.raises(ValueError, match="use fewer clients"):
        data.ways_and_shots(KEY, labels, num_clients=100)


def test_a_client_is_tested_on_its_own_classes_and_shares_examples_only_if_they_run_out():
    clients = data.by_owner({"y": np.array([0, 1, 1, 1, 2, 7])}, [0, 0, 0, 1, 1, 2])
    test = {"row": np.arange(9), "y": np.array([0, 1, 1, 1, 1, 2, 2, 2, 3])}
    drawn = data.of_own_classes(KEY, clients, test, shots=2)
    assert [data.client(drawn, i)["y"].tolist() for i in range(3)] == [[0, 1, 1], [1, 1, 2, 2], []]
    assert len(set(drawn.examples["row"].tolist())) == 7
    again = data.of_own_classes(KEY, clients, test, shots=3)
    assert [len(set(data.client(again, i)["row"].tolist())) for i in range(2)] == [4, 6]


def test_fedproto_takes_the_plain_mean_over_clients():
    cell = cell_of(dataclasses.replace(protocols.named("fedproto"), test_shots=5), partition=FEW_SHOTS, num_clients=6)
    (population, test), made, params = cell.clients.of_seed(0), cell.made(), initial(cell, 0)[0]
    params = jax.tree.map(lambda x: RNG.normal(size=x.shape).astype(x.dtype), params)
    own = [data.client(test, i) for i in range(6)]
    assert all(set(own[i]["y"]) == set(data.client(population, i)["y"]) for i in range(6))
    is_right = np.asarray(MODEL.apply(params, test.examples["x"])).argmax(1) == np.asarray(test.examples["y"])
    plain = np.mean([is_right[data.owner(test) == i].mean() for i in range(6)])
    assert abs(plain - is_right.mean()) > 1e-3
    found = jax.jit(made.evaluation.means)(made.algorithm.init(params), test, population)
    np.testing.assert_allclose(found["accuracy"], plain, rtol=1e-5)
    assert "up to 5 test examples of each of a client's own classes, as a mean over clients" in caption_of([cell])


def test_training_alone_joins_personal_methods_where_clients_have_their_own_tests():
    def undeclared(work, num_clients):
        return algorithms.ditto(work, strength=0.1, num_clients=num_clients)

    def joins(protocol, *methods, **values):
        return _local_only.added(*followed(protocol, methods, **values)) is not None

    assert joins("pfllib", "fedavg", "ditto") and joins("fedproto", undeclared) and joins("moon", "ditto", test=0.2)
    assert not (joins("pfllib", "fedavg") or joins("moon", "perfedavg") or joins("pfllib", "ditto", "A=local_only"))
    assert not joins("pfllib", "ditto", uplink=object())


@pytest.fixture
def untrained(monkeypatch):
    """`compare` opens its folder, and returns its cells instead of training them."""
    monkeypatch.setattr(_running, "run", lambda *arguments: None)
    monkeypatch.setattr(_running, "gathered", lambda whole, call: call.cells)


def test_the_saved_file_has_the_protocol_and_the_row_that_it_adds(untrained, tmp_path, capsys):
    cells = run.compare(["fedper"], train="heart", protocol="pfllib", out=tmp_path)
    assert [(cell.label, cell.rounds) for cell in cells] == [("fedper", 2000), ("local_only", 2000)]
    (saved,) = _config.read(tmp_path / "config.yaml")
    assert (saved["protocol"], list(saved["methods"])) == ("pfllib", ["fedper", "local_only"])
    assert "add the method" not in capsys.readouterr().err


def test_an_argument_protocol_gets_the_value_and_a_hint_names_training_alone(untrained, tmp_path, capsys):
    got = set()

    def ours(work, num_clients, protocol, result, client_map):
        got.add((protocol, result))
        return algorithms.apfl(work, alpha=0.5, num_clients=num_clients, client_map=client_map)

    cells = compared([ours], tmp_path, test=0.2, protocol="tcp", result=3)
    assert got == {("tcp", 3)} and [cell.label for cell in cells] == ["ours"]
    assert capsys.readouterr().err.count("add the method local_only") == 1


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"protocol": "pfl_lib"}, "do you mean pfllib"),
        ({"settings": {"protocol": ["moon", "pfllib"]}}, "the same for all methods and settings"),
        ({"result": "first"}, "must be 'last', 'best'"),
        ({"result": "best", "last": 2}, "leave one of them out"),
    ],
)
def test_mistakes_are_refused(values, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        compared(["fedavg"], tmp_path, **values)


@pytest.mark.slow
def test_a_command_shows_the_best_round_and_its_file_resumes_it(tmp_path, monkeypatch):
    monkeypatch.setattr(experiment.script, "as_script", lambda main: main())
    monkeypatch.setattr(report.Comparison, "figure", lambda self, path: path)
    short = dataclasses.replace(protocols.named("pfllib"), values=protocols.named("pfllib").values | {"rounds": 3})
    monkeypatch.setitem(protocols.PROTOCOLS, "pfllib", short)
    line = f"compare --protocol pfllib --methods fedavg --data heart --model mlp:2 --seeds 1 --out {tmp_path}"
    main(line.split())

    file = report.read_comparison(tmp_path).cell("fedavg").folder / "metrics.jsonl"
    rows = [json.loads(row) for row in file.read_text().splitlines()]
    changed = [row | {"accuracy": a, "loss": b} for row, a, b in zip(rows, (0.1, 0.987, 0.3), (1, 3, 2), strict=True)]
    file.write_text("".join(json.dumps(row) + "\n" for row in changed))
    main(["compare", "--resume", "--out", str(tmp_path)])
    result = report.read_comparison(tmp_path)
    assert [result.final("fedavg", metric=name)[0] for name in ("accuracy", "loss", "round")] == [0.987, 3, 3]
    assert result.summary["fedavg"] == 0.987 and result.final("fedavg", last=1) == 0.3
    assert "best test accuracy" in result.table() and "98.7" in result.table()
    assert "98.7" in (tmp_path / "report.html").read_text()
    assert "Protocol: pfllib" in result.caption and "the best round, chosen on the test data" in result.caption


def test_the_list_shows_how_each_protocol_differs_from_its_source(capsys):
    main(["list", "protocols"])
    listed = capsys.readouterr().out
    assert all(text in listed for one in protocols.PROTOCOLS.values() for text in (one.source, *one.differences))


def test_a_usual_value_of_the_recipe_reaches_the_clients_unless_it_is_turned_off_or_cannot(capsys):
    @declare.method("Clipped", usual={"clip": 1e-3})
    def clipped(work):
        return algorithms.fedavg(work)

    def step(cell):
        work = _by_name.call(cell.work, cell.by_name() | {"learning_rate": 1.0, "epochs": 1, "batch_size": 12})
        return optax.tree.norm(problem.run_client(work, params=MODEL.init(KEY))[0])

    np.testing.assert_allclose(step(cells_of([clipped])[0]), 1e-3, rtol=1e-3)
    assert "clip" in cell_of("heterofl", clipped).tunable
    assert "clip" not in cells_of([clipped], clip=None)[0].tunable
    assert not capsys.readouterr().err
    cells_of([clipped], work=local.sgd(problem.loss, optax.sgd(0.1), batch_size=4))
    assert "clipped trains without its usual clip" in capsys.readouterr().err


@pytest.mark.parametrize("method", ["heterofl", "fedrolex", "fedgh"])
def test_a_comparison_takes_the_rates_of_sub_models_as_a_text(method):
    assert cell_of("heterofl", f"{method}:rates=1-0.5").values["rates"] == "1-0.5"


def test_the_caption_names_what_a_method_does_between_training_and_test():
    calibrated, adapted = cells_of(["ccvr", "fedbabu"], model="mlp:4", test=0.25)
    assert "after the method's post-training stage" in caption_of([calibrated])
    assert "fine tune epochs 5" in caption_of([adapted], tested="adapted")
