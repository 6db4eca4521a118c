"""`run.compare` equals single runs, tunes without the test set, resumes, and names its mistakes."""

import csv
import enum
import functools
import io
import shutil

import jax
import numpy as np
import optax
import pytest
from helpers.small_comparisons import MODEL, TEST, TRAIN, Y, caption_of, cells_of, compared
from scipy import stats

from jfed import (
    algorithms,
    clients,
    compress,
    data,
    declare,
    gossip,
    graphs,
    local,
    models,
    plot,
    report,
    run,
    sampling,
)
from jfed.experiment import _by_name, registry
from jfed.experiment._described import described
from jfed.experiment._workloads import blueprints
from jfed.experiment.training import _grids
from jfed.experiment.training._resuming import Goal
from jfed.report import _tables

BY_LOSS = Goal("loss", 1, min)


@pytest.fixture(scope="module")
def result(tmp_path_factory):
    methods = {
        "FedAvg": "fedavg",
        "=ours_50%": lambda work, client_map: algorithms.fedavgm(work, client_map=client_map),
    }
    return compared(methods, tmp_path_factory.mktemp("two"), seeds=2, partition="dirichlet:0.5", target=0.3)


def test_a_seed_is_the_single_run_on_its_own_partition(result):
    work = local.sgd(models.cross_entropy(MODEL), optax.sgd(0.05), batch_size=10)
    fedavg, key = algorithms.fedavg(work, client_map=clients.lanes(1)), jax.random.key(1)
    owner = data.partition.dirichlet(jax.random.fold_in(key, 2), Y[:240], num_clients=6, alpha=0.5)
    init_key, run_key = jax.random.split(key)
    given = sampling.uniform(3, steps=work.steps), data.by_owner(TRAIN, owner), fedavg.init(MODEL.init(init_key))
    _, log = run.scan_rounds(fedavg, *given, run_key, rounds=4, every=2, metrics=models.metrics(MODEL), examples=TEST)
    np.testing.assert_allclose(result["FedAvg"]["loss"][1], log["evaluation"]["loss"], rtol=1e-5)
    assert result["FedAvg"]["bytes_up"].tolist() == [[2 * 3 * 60, 4 * 3 * 60]] * 2
    assert "Dirichlet(0.5), drawn anew for each seed" in result.caption


def test_a_population_is_the_same_for_all_seeds():
    population = data.population(TRAIN, [40] * 6)
    (cell,) = cells_of(["fedavg"], train=population)
    np.testing.assert_array_equal(cell.clients.of_seed(5)[0].examples["y"], TRAIN["y"])
    assert "the same for all seeds" in caption_of([cell])


def test_a_killed_comparison_resumes_to_the_same_bits_and_takes_more_seeds(result, tmp_path, monkeypatch):
    log, given = report.log, {"partition": "dirichlet:0.5"}

    def killed(folder, row):
        if row["round"] == 4:
            raise KeyboardInterrupt
        log(folder, row)

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(report, "log", killed)
        compared(["fedavg"], tmp_path, **given)
    with pytest.raises(ValueError, match="has not finished; run it again with resume=True"):
        report.read_comparison(tmp_path)
    compared(["fedavg"], tmp_path, resume=True, **given)
    assert (tmp_path / "fedavg/metrics.jsonl").exists()  # one seed needs no folder
    again = compared(["fedavg"], tmp_path, resume=True, seeds=2, **given)
    np.testing.assert_array_equal(again["fedavg"]["loss"], result["FedAvg"]["loss"])
    with pytest.raises(ValueError, match=r"fedavg has changed \(train.y was .* To train it anew"):
        compared(["fedavg"], tmp_path, resume=True, train=TRAIN | {"y": Y[1:241]}, **given)


def test_tuning_follows_the_validation_data_and_not_the_test_set(tmp_path):
    wrong = TEST | {"y": (TEST["y"] + 1) % 3}  # on which the rate that learns nothing is best
    found = compared(["fedavg"], tmp_path, test=wrong, metric="loss", tune={"learning_rate": [1e-4, 0.5]})
    assert found.cells[0].tuned == {"learning_rate": 0.5} and "learning rate 0.5 (edge of grid)" in str(found)
    (cell,) = cells_of(["fedavg"], validation=wrong, tune={"learning_rate": [1e-4, 0.5]})
    assert _grids.best_on_validation(cell, BY_LOSS)[0] == {"learning_rate": 1e-4}


@pytest.mark.slow
def test_whole_numbers_are_tuned_one_after_another():
    (cell,) = cells_of(["fedavg"], tune={"epochs": [1, 4]})
    assert _grids.best_on_validation(cell, BY_LOSS)[0] == {"epochs": 4}


def test_a_method_is_tuned_over_the_values_that_it_takes_and_does_not_fix():
    grid = {"learning_rate": [0.1, 1.0], "mu": [0.1, 1.0], "server_rate": [0.1, 1.0]}
    cells = cells_of(["fedavg", "fedprox", "fedprox:0.5", "fedadam"], tune=grid)
    tuned = [set(cell.tune) - {"learning_rate"} for cell in cells]
    assert tuned == [set(), {"mu"}, set(), {"server_rate"}] and cells[2].values["mu"] == 0.5


def test_a_value_that_is_both_fixed_and_tuned_is_named(capsys):
    cells_of(["fedprox:mu=0.5"], learning_rate=0.5, tune={"learning_rate": [0.1, 1.0], "mu": [0.1, 1.0]})
    said = capsys.readouterr().err
    assert "learning_rate=0.5 is ignored" in said and "tune['mu'] is ignored" in said


def test_a_grid_of_a_method_adds_to_the_shared_one():
    (cell,) = cells_of([{"method": "fedadam", "tune": {"server_rate": [1.0]}}], tune={"momentum": [None, 0.9]})
    assert cell.tune.keys() == {"momentum", "server_rate"}


def test_a_server_does_not_take_the_rate_of_the_clients():
    for method in (functools.partial(algorithms.fedavgm, momentum=0.5), lambda work, learning_rate=1.0: 0):
        assert {"server_rate", "learning_rate", "server_momentum"} & _by_name.takes(method) == {"server_rate"}
    assert registry.method("M=fedavgm:momentum=0.5") == ("M", {"method": algorithms.fedavgm, "server_momentum": 0.5})


@pytest.mark.parametrize(
    "make",
    [
        lambda n: compress.error_feedback(optax.chain(compress.top_k(0.1), compress.quantize(n, rounding="nearest"))),
        lambda n: lambda work: algorithms.fedprox(work, mu=n),
        lambda n: optax.sgd(0.1, momentum=1 / n),
        lambda n: models.mlp(4, n, 3),
    ],
)
def test_a_resumed_comparison_notices_a_value_inside_a_function(make):
    assert described(make(4)) == described(make(4)) != described(make(8))


def test_settings_are_all_combinations_and_a_method_keeps_its_own_values():
    methods = {"a": "fedavg", "b": {"method": "fedavg", "epochs": 3}}
    cells = cells_of(methods, {"partition": ["iid", "classes:2"], "epochs": [1, 2]})
    assert [cell.setting for cell in cells[::2]][:3] == ["iid, epochs 1", "iid, epochs 2", "classes:2, epochs 1"]
    assert [cell.values["epochs"] for cell in cells[:4]] == [1, 3, 2, 3]


def test_functions_get_the_values_that_they_name():
    assert _by_name.call(lambda w, mu, **options: (w, mu, options), {"work": 1, "mu": 2, "uplink": 3, "q": 4}) == (
        (1, 2, {"uplink": 3})
    )
    assert _by_name.call(functools.partial(lambda work, mu: mu, mu=5), {"work": 1, "mu": 2}) == 5


@pytest.mark.parametrize("name", registry.spellings("partition").values())
def test_partitions_by_name_give_every_client_examples(name):
    examples = {"y": np.tile(TRAIN["y"], 20)}  # enough for a hundred shots
    chain = graphs.from_arrays(None, examples["y"], [(i - 1, i) for i in range(1, len(examples["y"]))])
    assert set(registry.owners(name, jax.random.key(0), examples, 6, chain).tolist()) - {-1} == set(range(6))


@pytest.mark.parametrize(
    "name", [*registry.spellings("topology").values(), "fully_connected", "torus:2,8", "grid:rows=2"]
)
def test_topologies_by_name_have_a_peer_for_each_client(name):
    assert gossip.topology.peers(registry.topology(name, 16)) == 16


def test_a_regression_model_takes_a_symbolic_batch_size_as_for_export():
    line = models.from_pair(lambda key: (), lambda params, x: x[:, :1])
    model = blueprints.built(blueprints.Blueprint(targets=[1.0, 2.0]), line)
    x = jax.ShapeDtypeStruct(jax.export.symbolic_shape("b, 3"), np.float32)
    assert jax.eval_shape(model.apply, (), x).shape == x.shape[:1]


@pytest.mark.parametrize("name", registry.spellings("model").values())
@pytest.mark.slow
def test_models_by_name_fit_the_data(name):
    if name.startswith("from_"):
        pytest.importorskip(name.partition(":")[0].removeprefix("from_"))
    text = name.startswith(("char", "word", "transformer"))
    x = np.arange(14).reshape(2, 7) if text else np.zeros((2, 28, 28, 1), np.float32)
    if name in graphs.__all__:
        x = graphs.examples(graphs.from_arrays(None, [0, 13], [[0, 1]]))["x"]
    model = blueprints.built(blueprints.blueprint(name, {"x": x, "y": x if text else np.array([0, 13])}, None))
    assert jax.eval_shape(lambda: model.apply(model.init(jax.random.key(0)), x)).shape[-1] == 14


@pytest.mark.parametrize(
    ("methods", "values", "message"),
    [
        (["fedavgg"], {}, "no method 'fedavgg'; do you mean fedavg?"),
        (["fedavg", "fedavg"], {}, "each needs its own label"),
        (["fedavg"], {"learning_rte": 0.1}, "not used by any method in this comparison; do you mean learning_rate?"),
        (["fedavg"], {"mu": 0.1}, r"mu=...\): this option is not used by any method"),
        (["fedavg"], {"work": lambda loss: None, "batch_size": 5}, "the `work` that you give does not take it"),
        (["fedavg:mu=0.1", "fedprox"], {}, "not used by fedavg:mu=0.1"),
        (["fedavg"], {"tune": {"learning_rate": 0.1}}, "give a list of values"),
        (["fedavg"], {"tune": {"num_clients": [2, 3]}}, "not a hyperparameter of any method that jfed is able to tune"),
        (["fedavg"], {"tune": {"uplink": [optax.identity()]}}, "a list takes numbers and names"),
        (["fedavg"], {"settings": {"method": ["scaffold"]}}, "list them in `methods`"),
        (["dpsgd"], {}, r"cohort=...\): this option is not used"),
        (["fedavg", lambda work: None], {"uplink": optax.identity()}, "is fair, but <lambda> does not accept it"),
        (["fedavg"], {"validation": dict(TEST)}, "tuning on the test examples flatters"),
        (
            ["fedavg"],
            {"partition": "dirichlet"},
            "it needs alpha, which you have not given. Write it as in dirichlet:alpha=",
        ),
        (["fedavg"], {"partition": "dirichlt"}, "do you mean dirichlet:alpha=0.5?"),
        (["fedavg"], {"lr": 0.1}, "do you mean learning_rate?"),
        (["fedavg"], {"servr": 0.1}, "do you mean seeds|choose among (?!.*server)"),
        (["fedavg"], {"learning_rate": (0, 1)}, "it must be a number. Write decimals with a point"),
        (["fedavg"], {"summed_as": "gaussian"}, "a Python function or object, not a name"),
        (["fedavg"], {"test": 20}, "lies in \\(0, 1\\)"),
        (["fedavg"], {"job": 1}, "give a number from 0 to 0"),
        (["fedavg"], {"job": {"method": "fedprox"}}, "there is no method 'fedprox'"),
        (["fedavg"], {"seed": 42}, "seeds count from 0. Give a seed below 1"),
        (["fedavg"], {"tune": {"clip": [1.0, np.inf]}}, "clip must be a finite number"),
        (["fedavg"], {"tune": {"decay": [0.5, 2.0]}}, "decay=2.0"),
        (["fedprox:0.1,mu=1"], {}, "two values for mu"),
        (["fedprox:mu=0.1,mu=1"], {}, "names the same argument twice"),
        (["fedavg,fedprox"], {}, "Separate several names with spaces"),
        (["fedavg"], {"summarise": lambda a, s: {}}, "no value is called a, s. Choose the names among algorithm"),
        (["fedavg"], {"settings": {"a": {"seeds": 2}}}, "the same for all methods and settings"),
        (["fedavg"], {"cohort": 0.5}, "the number of clients in a round, not a share"),
        (["fedavg"], {"order": "less"}, "give min if less of accuracy is better"),
        (
            ["dpsgd"],
            {"cohort": ..., "topology": "torus:2,2"},
            "number of clients, which is 6. For example, write torus:2,3",
        ),
        (["dpsgd"], {"cohort": ..., "topology": "is_connected"}, "do you mean complete?"),
        (["fedrep"], {"test": 0.25, "epochs": 1, "model": "mlp:2"}, "never train; write fedrep:epochs=2"),
        (["fedavg"], {"target": 80}, "accuracy is a share between 0 and 1, not a percentage. Write 0.8"),
        (["fedavg"], {"metric": "acuracy"}, "do you mean accuracy?"),
        (["fedavg"], {"cohort": 7}, "the population has 6 clients"),
        (["ditto"], {}, "personal models.*give test=0.2"),
        (["missing.py:ours"], {}, "there is no file"),
        ([lambda work, client_map: work], {}, "returned a ClientWork, not an Algorithm. Make it return an Algorithm"),
        ([algorithms.fedavg(local.gradient(lambda w, x, key: x))], {}, "give a name, such as 'fedavg', or a function"),
    ],
)
def test_a_mistake_is_named_before_anything_is_written(methods, values, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        compared(methods, tmp_path / "out", **values)
    assert not (tmp_path / "out").exists()


def test_rounds_to_the_target_are_read_from_each_seed(result):
    rows = [report.rows(result.folder / f"fedavg/seed_{seed}") for seed in range(2)]
    assert result.to_target("FedAvg").tolist() == [report.rounds_to(r, "accuracy", 0.3) for r in rows]
    assert result.summary["FedAvg"] == pytest.approx(np.mean([r[-1]["accuracy"] for r in rows]))


@pytest.mark.parametrize(
    ("values", "text"),
    [([1.0, 1.1409], "1.07 ± 0.10"), ([7, 7], "7.00 ± 0.00"), ([0.0], "0.00"), ([12345.6], "12346")],
)
def test_a_deviation_has_two_digits(values, text):
    assert _tables.with_deviation(values) == text


def test_tables_mark_the_best_of_each_setting_and_keep_names_as_text():
    cells = [(method, setting) for setting in ("a", "b") for method in ("=x_1%", "y|")]
    values = np.array([[1.0, 2.0], [3.0, 4.0], [5.0, 6.0], [7.0, np.nan]])
    column = _tables.Column("accuracy, %", list(values), max, "diverged")
    latex, markdown, sheet = (
        _tables.written(s, cells, [column], [("Caption.", 0)]) for s in ("latex", "markdown", "csv")
    )
    assert r"=x\_1\% & 1.50 $\pm$ 0.71 & \textbf{5.50 $\pm$ 0.71} \\" in latex and r"\toprule" in latex
    assert r"| y\| | **3.50 ± 0.71** | diverged in 1 of 2 |" in markdown
    assert "3.50 ± 0.71 (max)" in _tables.written("text", cells, [column], [("Caption.", 0)])
    assert list(csv.reader(io.StringIO(sheet)))[1::3] == [["'=x_1%", "a", "1.5", "0.707107"], ["y|", "b", "", ""]]


@pytest.mark.parametrize(("ending", "start"), [("pdf", b"%PDF"), ("svg", b"<?xml"), ("PNG", b"\x89PNG")])
def test_the_ending_chooses_the_format_of_a_figure(result, tmp_path, ending, start):
    written = result.figure(tmp_path / f"figure.{ending}", x="bytes_up", log_x=True).read_bytes()
    assert written.startswith(start) and b"drawn anew" in written and b"/Type3" not in written


def test_a_table_is_written_through_a_link_and_a_figure_names_a_folder_as_such(result, tmp_path):
    (tmp_path / "link.tex").symlink_to(tmp_path / "paper.tex")
    result.table(tmp_path / "link.tex")
    assert (tmp_path / "link.tex").is_symlink() and "tabular" in (tmp_path / "paper.tex").read_text()
    with (
        pytest.warns(UserWarning, match="no value above 0|no positive values") as said,
        pytest.raises(ValueError, match="is a folder"),
    ):
        result.figure(tmp_path, metric="dropped", log_y=True)
    assert "FedAvg has no value above 0" in str(said[0].message)


def test_a_figure_shows_the_smoothed_mean_in_a_band_of_one_deviation(monkeypatch):
    drawn = []
    monkeypatch.setattr(plot.bands, "save", lambda figure, *_: drawn.append(figure))
    panel = plot.Panel({"a": ([1, 2, 3], [[0, 3, 0], [2, 5, 2]])}, 2.0, {"a": 1.5})
    plot.plot_bands("", {"": panel}, xlabel="", ylabel="", smooth=3)
    (axes,) = drawn[0].axes
    assert axes.lines[0].get_ydata().tolist() == [1, 2, 1] and drawn[0].get_figwidth() == 3.25
    assert axes.collections[0].get_paths()[0].vertices[:, 1].max() == pytest.approx(2 + 2**0.5)
    assert axes.get_legend().get_texts()[0].get_text() == "a (1.50)"


@pytest.mark.parametrize(("x", "whole"), [([1, 2], True), ([0.9, 2.1], False)])
def test_an_axis_of_few_rounds_has_ticks_at_whole_rounds(monkeypatch, x, whole):
    drawn = []
    monkeypatch.setattr(plot.bands, "save", lambda figure, *_: drawn.append(figure))
    plot.plot_bands("", {"": plot.Panel({"a": (x, [[0, 3]])})}, xlabel="", ylabel="")
    assert all(tick % 1 == 0 for tick in drawn[0].axes[0].get_xticks()) == whole


def test_a_long_legend_leaves_room_for_the_curves(monkeypatch):
    drawn = []
    monkeypatch.setattr(plot.bands, "save", lambda figure, *_: drawn.append(figure))
    plot.plot_bands("", {"": plot.Panel({f"method {i}": ([1, 2], [[0, i]]) for i in range(21)})}, xlabel="", ylabel="")
    (figure,) = drawn
    figure.draw_without_rendering()
    panel = figure.axes[0].get_window_extent()
    assert panel.height > 1.7 * figure.dpi and not panel.overlaps(figure.legends[0].get_window_extent())


def test_a_comparison_is_read_from_a_copy_of_its_folder(result, tmp_path):
    shutil.copytree(result.folder, tmp_path / "copy")
    assert report.read_comparison(tmp_path / "copy").table(tmp_path / "t.tex") == result.table(style="latex")
    assert (tmp_path / "t.tex").read_text().startswith("% needs")


def test_a_declaration_gives_usual_values_and_says_whose_rate_an_argument_is():
    @declare.method("Mine", usual={"server_rate": 0.5, "tau": declare.Derived(lambda epochs: 2 * epochs, "")})
    def mine(work, tau, learning_rate=1.0):
        return tau, learning_rate

    (cell,) = cells_of([mine], epochs=3, learning_rate=0.1)
    assert _by_name.call(mine, cell.by_name()) == (6, 0.1)
    declare.method("Mine", usual=declare.of(mine).usual, at_server=("learning_rate",))(mine)
    assert _by_name.call(mine, cell.by_name()) == (6, 0.5)


def test_an_option_of_compare_goes_to_a_function_that_has_an_argument_of_its_name(tmp_path):
    def mine(work, order, job, seed, epsilon, client_map):
        raise ValueError(f"got {order} {job} {seed} {epsilon}")

    with pytest.raises(ValueError, match="got 2 a 7 0.5"):
        compared([mine], tmp_path, order=2, job="a", seed=7, epsilon=0.5)


@pytest.mark.slow
def test_a_regression_with_a_loss_of_ones_own_is_offered_only_metrics_that_it_has(tmp_path):
    model, rows = models.mlp(2, 1), {"x": np.ones((8, 2), "f4"), "y": np.linspace(0, 1, 8, dtype="f4")}
    options = {"num_clients": 2, "partition": "iid", "rounds": 1, "seeds": 1, "out": tmp_path}
    with pytest.raises(ValueError, match=r"choose among loss\.$"):
        run.compare(["fedavg"], model, rows, rows, loss=lambda w, b, key: model.apply(w, b["x"])[:, 0], **options)


@pytest.mark.slow
def test_a_schedule_as_the_learning_rate_is_refused_and_one_as_decay_counts_rounds(tmp_path):
    with pytest.raises(ValueError, match="start anew in every round"):
        compared(["fedavg"], tmp_path, learning_rate=optax.linear_schedule(0.1, 0, 4))
    loss = compared(["fedavg"], tmp_path, decay=lambda round: round < 2)["fedavg"]["loss"][0]
    assert loss[0] == loss[1]


def test_the_caption_says_whose_facts_differ():
    methods = {"a": "fedavg", "b": "fedprox:mu=0.5", "c": {"method": "fedavg", "rounds": 9}}
    caption = caption_of(cells_of(methods, {"partition": ["iid", "classes:2"]}, test=0.25), last=3)
    assert "4 (a, b) or 9 (c) rounds with 6 clients, 3 a round." in caption and "mu 0.5 (b)" in caption
    assert "is IID or 2-class label skew, drawn anew for each seed." in caption
    assert "the global model without adaptation, on the 25 % of each client's" in caption and "last 3 eval" in caption


def test_numbers_of_numpy_become_those_that_a_file_would_give():
    (cell,) = cells_of(["fedavg"], {"batch_size": np.array([8])}, rounds=np.int64(2), tune={"epochs": np.arange(1, 3)})
    assert {type(x) for x in (cell.values["batch_size"], cell.rounds, *cell.tune["epochs"])} == {int}


def test_a_set_of_values_has_one_order_and_a_tuned_enum_stays_one():
    class Mode(enum.StrEnum):
        FAST = "fast"

    assert [cell.setting for cell in cells_of(["fedavg"], {"partition": {"shards", "iid"}})] == ["iid", "shards"]
    assert _grids._as_given({"mode": "FAST"}, {"mode": ["slow", Mode.FAST]})["mode"] is Mode.FAST


def test_the_noise_for_an_epsilon_is_that_of_the_gaussian_mechanism():
    """Two rounds with all clients, by the formula of Balle and Wang 2018."""
    (cell,) = cells_of(["dp_fedavg:epsilon=2,delta=0.01"], rounds=2, cohort=None)
    parts, key = cell.made(), jax.random.key(0)
    cohort = parts.sampler(cell.clients.of_seed(0)[0], key, 0)
    sigma = float(parts.algorithm.round(parts.algorithm.init(MODEL.init(key)), cohort, key)[1]["noise"]) / np.sqrt(2)
    delta = stats.norm.cdf(0.5 / sigma - 2 * sigma) - np.exp(2) * stats.norm.cdf(-0.5 / sigma - 2 * sigma)
    assert 0.0099 < delta <= 0.01
    assert "ε = 2 and δ = 0.01 (only dp_fedavg)" in caption_of(cells_of(["fedavg"], epsilon=2.0, delta=0.01))


@pytest.mark.slow
def test_epsilon_adds_a_private_method_that_spends_it(tmp_path):
    result = compared(["fedavg"], tmp_path, epsilon=2.0, num_clients=80, cohort=8)
    assert 1.99 < result["dp_fedavg"]["epsilon"][0, -1] <= 2 and "epsilon" not in result["fedavg"]
