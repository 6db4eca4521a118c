"""A workload is decided once, whatever the method, and a new kind of it needs no edit elsewhere."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.small_comparisons import MODEL, TEST, TRAIN, cells_of, compared
from helpers.small_graphs import MOLECULES, SMALL

from jfed import algorithms, clients, data, declare, experiment, graphs, mesh, models, parallel, run
from jfed.core import Algorithm
from jfed.experiment._workloads.clients import Clients
from jfed.experiment._workloads.workload import Workload
from jfed.experiment.cell import Cell, initial

RNG = np.random.default_rng(0)


def test_methods_with_equal_options_share_one_workload():
    methods = ["fedavg", "fedprox:mu=0.1", "scaffold:weight_decay=0.1", "fedavg:model=mlp:3", "centralised"]
    *same, own, pooled = (cell.workload for cell in cells_of(methods, model="mlp:4", standardise=True))
    assert len({*same}) == 1 and len({same[0], own, pooled}) == 3
    assert pooled.model is same[0].model and own.model is not same[0].model


def test_a_cell_that_is_made_without_a_workload_has_that_of_its_fields():
    (cell,) = cells_of(["fedavg"])
    fields = {field.name: getattr(cell, field.name) for field in dataclasses.fields(Cell) if field.name != "workload"}
    assert Cell(**fields).by_name() == cell.by_name()
    other = models.mlp(4, 3)
    assert dataclasses.replace(cell, model=other).by_name()["model"] is other


# Three kinds that jfed does not have.


def whole_population(population, key, t):
    return population.examples


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class Vertical(Workload):
    """Each party holds some columns of all rows, and a round is a step on all of them."""

    def defaults(self, declared):
        return {"sampler": lambda: whole_population}

    def caption(self, facts, outline):
        return super().caption(facts, outline) | {"partition": "by columns"}


def test_parties_that_hold_columns_are_a_workload(tmp_path):
    columns = {"bank": RNG.normal(size=(24, 2)).astype("f"), "shop": RNG.normal(size=(24, 3)).astype("f")}
    rows = columns | {"income": columns["bank"][:, 0] - columns["shop"][:, 1]}

    def errors(params, batch, key=None):
        return (sum(batch[party] @ params[party] for party in columns) - batch["income"]) ** 2

    @declare.method("Split descent", clients="all")
    def descent(loss, learning_rate):
        def round_fn(params, batch, key):
            gradient = jax.grad(lambda params: loss(params, batch).mean())(params)
            return jax.tree.map(lambda w, g: w - learning_rate * g, params, gradient), {}

        return Algorithm(lambda params: params, round_fn, lambda params: params)

    workload = Vertical(
        clients=Clients(data.population(rows, [24]), rows, 2, None),
        model=models.Model(lambda key: {party: jnp.zeros(x.shape[1]) for party, x in columns.items()}, None),
        loss=errors,
        metrics=lambda params, batch: {"mse": (errors(params, batch), 1.0)},
        metric="rmse",
        unit="rows",
    )
    result = run.compare([descent], train=workload, rounds=3, seeds=1, learning_rate=0.1, out=tmp_path)
    x, w = np.hstack(list(columns.values())), np.zeros(5)
    for _ in range(3):
        w -= 0.1 * 2 * x.T @ (x @ w - rows["income"]) / 24
    assert result.final("descent")[0] == pytest.approx(np.sqrt(np.mean((x @ w - rows["income"]) ** 2)), rel=1e-5)
    assert "24 training rows" in result.caption and "The partition is by columns" in result.caption
    with pytest.raises(ValueError, match="model=.*has decided"):
        run.compare([descent], "mlp:4", workload, out=tmp_path / "other")


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class Text(Workload):
    """The next token, by LoRA on frozen weights; perplexity is no mean over examples."""

    def evaluation(self, algorithm, declared, values):
        usual = super().evaluation(algorithm, declared, values)

        def means(*arguments):
            results = usual.means(*arguments)
            return results | {"perplexity": jnp.exp(results["loss"])}

        return usual._replace(means=means)


def test_text_with_frozen_weights_is_a_workload_also_in_a_scenario(tmp_path):
    def logits(params, tokens, key=None):
        return jax.nn.one_hot(tokens, 5) @ params["bigrams"]["kernel"]

    frozen = {"bigrams": {"kernel": jnp.asarray(RNG.normal(size=(5, 5)), "f")}}
    model = models.lora(models.from_pair(lambda key: frozen, logits), frozen, rank=2)
    texts = {"tokens": (np.arange(16)[:, None] + np.arange(6)).astype(np.int32) % 5}

    def loss(params, batch, key=None):
        predicted = model.apply(params, batch["tokens"][:, :-1])
        return optax.softmax_cross_entropy_with_integer_labels(predicted, batch["tokens"][:, 1:]).mean(1)

    workload = Text(
        clients=Clients(data.population(texts, [4] * 4), 0.25, 4, None),
        model=model,
        loss=loss,
        metrics=lambda params, batch: {"loss": (loss(params, batch), 1.0)},
        metric="perplexity",
        unit="texts",
    )
    options = {"rounds": 2, "seeds": 1, "client_map": clients.lanes(1), "keep_models": True, "hold_out": 3}
    result = run.compare(["fedavg"], train=workload, out=tmp_path, **options)
    _, params = experiment.load_model(tmp_path, "fedavg", model=model)
    unseen = {"tokens": texts["tokens"][12:]}
    assert result.final("fedavg")[0] == pytest.approx(np.exp(loss(params, unseen).mean()), rel=1e-5)
    assert result["fedavg"]["perplexity"][0, 1] < result["fedavg"]["perplexity"][0, 0]
    assert result["fedavg"]["bytes_up"][0, 0] == 3 * 2 * 5 * 2 * 4  # clients, LoRA matrices of 5 x 2, float32


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class Distributed(Workload):
    """A round is a step of all devices on one batch."""

    devices: jax.sharding.Mesh

    def defaults(self, declared):
        return {"mesh": self.devices, "sampler": lambda batch_size: parallel.batches(batch_size, key=jax.random.key(0))}

    def description(self):
        return super().description() | {"devices": self.devices.size}


def test_batches_on_a_mesh_are_a_workload(tmp_path):
    def on_mesh(loss, learning_rate, mesh):
        return parallel.data_parallel(loss, optax.sgd(learning_rate), workers=mesh)

    def single(loss, learning_rate):
        return parallel.data_parallel(loss, optax.sgd(learning_rate), workers=1)

    workload = Distributed(
        clients=Clients(data.population(TRAIN, [240]), TEST, 1, None),
        model=MODEL,
        loss=models.cross_entropy(MODEL),
        metrics=models.metrics(MODEL),
        devices=mesh.make((4,), ("data",)),
    )
    options = {"rounds": 2, "seeds": 1, "batch_size": 16, "learning_rate": 0.5, "out": tmp_path, "resume": True}
    result = run.compare([on_mesh, single], train=workload, **options)
    np.testing.assert_allclose(result["on_mesh"]["loss"], result["single"]["loss"], rtol=1e-5)
    assert result["single"]["loss"][0, 1] < result["single"]["loss"][0, 0]
    with pytest.raises(ValueError, match="devices was 4, is 2"):
        run.compare([on_mesh], train=dataclasses.replace(workload, devices=mesh.make((2,), ("data",))), **options)


# What is done to inputs.


def far_from_0(graph):
    return dataclasses.replace(graph, x=(np.abs(graph.x) * 30 + 50).astype(np.float32))


@pytest.mark.parametrize(
    ("graph", "values"),
    cases(
        (SMALL, {"standardise": True, "model": "gcn:4"}),
        further=[
            (SMALL, {"protocol": "fedpub", "model": "gcn:4"}),
            (SMALL, {"protocol": "fedpub", "model": "gcn:4", "standardise": True}),
            (MOLECULES, {"standardise": True, "model": "gin:4", "num_clients": 2}),
        ],
    ),
)
def test_a_model_that_is_kept_from_a_graph_takes_its_features_as_they_were_read(graph, values, tmp_path):
    graph = far_from_0(graph)
    method = {"method": "centralised", "keep_optimizer": None} if "protocol" not in values else "centralised"
    options = {"rounds": 1, "seeds": 1, "client_map": clients.lanes(1), "keep_models": True}
    result = run.compare([method], train=graph, out=tmp_path, **options, **values)
    model, params = experiment.load_model(tmp_path, "centralised")
    (cell, *_) = cells_of([method], train=graph, test=None, **{"num_clients": ..., "cohort": ...} | values)
    tested = cell.clients.of_seed(0)[1].examples
    as_read = graphs.largest_component(graph) if "protocol" in values else graph
    for x in (graphs.examples(as_read)["x"][tested["x"].ids], tested["x"]):  # the second is prepared already
        np.testing.assert_array_equal(model.features_and_logits(params, x)[1], model.apply(params, x, key=None))
        loss = optax.softmax_cross_entropy_with_integer_labels(model.apply(params, x), tested["y"])
        rows = data.owner(cell.clients.of_seed(0)[1])
        means = [loss[rows == i].mean() for i in np.unique(rows)] if cell.workload.mean_over_clients else loss
        assert np.mean(means) == pytest.approx(result["centralised"]["loss"][0, -1], rel=1e-4)


def test_a_model_that_is_kept_from_a_problem_takes_its_features_as_they_were_read(tmp_path):
    x = np.hstack([TRAIN["x"] * [1, 10, 100, 1] + 7, np.ones((240, 1))])
    rows = {"x": x, "y": TRAIN["x"][:, 1].astype(float)}
    options = {"problem": "least_squares:0", "standardise": True, "num_clients": 4, "keep_models": True}
    result = run.compare(["compressed_gd"], train=rows, rounds=2, seeds=1, out=tmp_path, **options)
    model, params = experiment.load_model(tmp_path, "compressed_gd")
    errors = model.apply(params, x.astype(np.float32)) - rows["y"]
    assert np.mean(errors**2) / 2 == pytest.approx(result["compressed_gd"]["loss"][0, -1], rel=1e-3)


def test_a_kept_model_predicts_no_class_outside_its_tasks_and_outlasts_an_accepted_change(tmp_path):
    options = {"model": "mlp:4", "tasks": [[0], [1]], "keep_models": True, "resume": True, "learning_rate": 1e-3}
    result = compared(["fedavg"], tmp_path, standardise=True, **options)
    compared(["fedavg"], tmp_path, standardise=False, accept_changes=True, **options)
    model, params = experiment.load_model(tmp_path, "fedavg")
    x, y = (TEST[name][TEST["y"] < 2] for name in "xy")
    loss = optax.softmax_cross_entropy_with_integer_labels(model.apply(params, x), y).mean()
    assert loss == pytest.approx(result["fedavg"]["loss"][0, -1], rel=1e-5)


@pytest.mark.parametrize("unseen", [{"forget": [0]}, {"hold_out": 0}])
@pytest.mark.parametrize("method", ["fedavg", "centralised"])
def test_a_model_takes_no_moments_from_clients_that_are_held_out_or_forgotten(unseen, method):
    def first_predictions(offset):
        rows = {"x": TRAIN["x"].copy(), "y": TRAIN["x"][:, 0] + 0.5}
        for leaf in rows.values():
            leaf[:40] += offset
        values = {"train": data.population(rows, [40] * 6), "test": {"x": TEST["x"], "y": TEST["x"][:, 0]}}
        (cell,) = cells_of([method], model="mlp:4", standardise=True, cohort=..., every=..., **values, **unseen)
        return cell.model.apply(initial(cell, 0)[0], TEST["x"])

    np.testing.assert_array_equal(first_predictions(0), first_predictions(50))


def test_the_moments_of_a_graph_leave_out_the_clients_to_forget():
    values = {"train": SMALL, "test": None, "model": "gcn:4", "num_clients": ..., "rounds": 5, "every": ...}
    cell, _ = cells_of([algorithms.retrain], forget=[0], standardise=True, **values)
    train = cell.clients.train
    others = np.asarray(train.examples["x"].ids)[data.owner(train) != 0]
    np.testing.assert_allclose(train.examples["x"].store.graph.x[others].mean(0), 0, atol=1e-5)
