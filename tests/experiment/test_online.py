"""Online learning tests on each example before it trains on it, and nothing depends on examples that are to come."""

import functools
import warnings

import flax.linen as nn
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from helpers.cases import cases
from helpers.small_comparisons import caption_of, cells_of

from jfed import algorithms, clients, data, mesh, messages, models, run

RNG = np.random.default_rng(0)
ROWS, DAYS, RATE = 150, 12, 0.05
DAY = RNG.choice([day for day in range(DAYS) if day != 6], ROWS)  # unsorted, with ties and an empty day
X = RNG.normal(size=(ROWS, 2)).astype(np.float32)
Y = (X[:, 0] * (1 + DAY / 4) - X[:, 1] + RNG.normal(size=ROWS) / 10).astype(np.float32)
SITE = RNG.choice(3, ROWS, p=[0.7, 0.2, 0.1])
DATES = pd.Timestamp("2024-02-25 06:00") + pd.to_timedelta(24 * DAY + RNG.integers(0, 18, ROWS), "h")
FRAME = pd.DataFrame({"when": DATES, "site": SITE, "a": X[:, 0], "b": X[:, 1], "y": Y})
OF_TABLE = {"label": "y", "client": "site", "time": "when", "online": "1d", "history": 2}
LINEAR = models.from_pair(lambda key: {"w": jnp.zeros(2), "b": jnp.zeros(())}, lambda p, x: x @ p["w"] + p["b"])


def compared(methods, out, train=FRAME, model="logistic_regression", **values):
    values = OF_TABLE | {"seeds": 1, "every": 1, "client_map": clients.lanes(1)} | values
    return run.compare(methods, model, train, out=out, **{name: x for name, x in values.items() if x is not ...})


def plain_loop(method, history, remember):
    """The squared error of each tested row, and the bytes that are sent up, with one full batch a round."""
    inputs, y = np.c_[X, np.ones(ROWS)].astype(float), Y.astype(float)
    owner = 0 * SITE if method == "offloading" else SITE
    weights, errors, sent = np.zeros((3, 3)), np.full(ROWS, np.nan), 12 * ROWS * (method == "offloading")
    for t in range(DAYS):
        new = (DAY == t) & (t >= history)
        errors[new] = (np.sum(inputs[new] * weights[owner[new]], 1) - y[new]) ** 2
        known = DAY < history if t < history else (DAY <= t) & (DAY > t - (remember or DAYS))
        if (method == "frozen" and t >= history) or not known.any():
            continue
        for i in np.unique(owner[known]):
            own = known & (owner == i)
            residual = inputs[own] @ weights[i] - y[own]
            weights[i] -= RATE * 2 * inputs[own].T @ residual / own.sum()
            sent += 12 * (method in ("fedavg", "frozen"))
        if method in ("fedavg", "frozen"):
            weights[:] = np.average(weights, 0, np.bincount(owner[known], minlength=3))
    return errors, sent


@pytest.mark.parametrize(
    "method, remember",
    cases(("fedavg", 2), further=[("fedavg", None), ("local_only", 1), ("frozen", None), ("offloading", 3)]),
)
def test_many_clients_equal_a_plain_loop(method, remember, tmp_path):
    options = {"batch_size": ROWS, "learning_rate": RATE, "standardise": False, "remember": remember}
    curves = compared([method], tmp_path, model=LINEAR, every=2, **options)[method]
    errors, sent = plain_loop(method, 2, remember)
    ends = range(4, DAYS + 1, 2)
    np.testing.assert_allclose(curves["mse"][0, 1:], [np.nanmean(errors[DAY < end]) for end in ends], rtol=1e-5)
    recent = [np.mean(errors[(DAY < end) & (DAY >= end - 2)]) for end in ends]
    np.testing.assert_allclose(curves["recent_rmse"][0, 1:], np.sqrt(recent), rtol=1e-5)
    assert np.isnan(curves["mse"][0, 0]) and curves["bytes_up"][0, -1] == sent


@pytest.mark.slow
@pytest.mark.parametrize("place", ["cores", "devices", "gpu"])
def test_the_result_does_not_depend_on_where_clients_train(place, tmp_path, request):
    if place == "gpu":
        request.getfixturevalue("pretended_gpu")
    client_map = clients.sharded(mesh.make((3,), ("clients",)), clients.lanes(1)) if place == "devices" else ...
    options = {"batch_size": ROWS, "learning_rate": RATE, "standardise": False, "remember": 2, "every": DAYS}
    curves = compared(["fedavg"], tmp_path, model=LINEAR, client_map=client_map, **options)["fedavg"]
    assert curves["mse"][0, -1] == pytest.approx(np.nanmean(plain_loop("fedavg", 2, 2)[0]), rel=1e-5)


def stream_for_river():
    flights = data.flights()[:2000]
    return flights[["miles_east", "miles"]].to_numpy(np.float32) / 1000, flights["minutes"].to_numpy(np.float32) / 100


@pytest.mark.parametrize("task", cases("regression", further=["classification"]))
def test_one_client_equals_the_progressive_validation_of_river(task, tmp_path):
    """The numbers are from `evaluate.progressive_val_score` of river 0.28.0, for `linear_model.LinearRegression` and
    `LogisticRegression` with `optimizer=optim.SGD(0.05)` and `intercept_lr=0.05`."""
    x, y = stream_for_river()
    model, expected = LINEAR, {"mae": 0.10458284, "rmse": 0.158288329}
    if task == "classification":
        model = models.from_pair(LINEAR.init, lambda p, x: LINEAR.apply(p, x)[:, None] * jnp.arange(2)[None])
        y, expected = (y > 1.5).astype(np.int32), {"accuracy": 0.8825, "loss": 0.320089903}
    options = {"num_clients": 1, "history": 0, "remember": 1, "batch_size": 1, "learning_rate": RATE, "every": 1000}
    result = run.compare(["fedavg"], model, {"x": x, "y": y}, online=True, seeds=1, out=tmp_path, **options)
    for name, value in expected.items():
        assert result["fedavg"][name][0, -1] == pytest.approx(value, abs=1e-6)


def with_words(frame):
    frame = frame.assign(kind=np.where(X[:, 1] > 0, "b", "d"))
    return frame.assign(a=frame["a"].mask(np.arange(ROWS) % 7 == 0))


LATER = DAY >= 8
CHANGES = {
    "all": lambda frame: pd.concat(
        [frame[~LATER], frame[LATER].assign(a=1e3, b=np.nan, y=-50.5, kind="a", when=pd.Timestamp("2024-03-09"))]
    ).sort_index(),
    "removed": lambda frame: frame[~LATER],
}


class Normalised(nn.Module):
    @nn.compact
    def __call__(self, x, train=False):
        return nn.Dense(1)(nn.BatchNorm(use_running_average=not train, momentum=0.5)(x))


OF_MODELS = [("all", {"model": model}) for model in ("mlp:8", Normalised())]


@pytest.mark.parametrize("change, values", cases(("all", {}), further=[("removed", {}), *OF_MODELS]))
def test_a_change_of_later_examples_changes_no_earlier_result(change, values, tmp_path):
    frames = with_words(FRAME), CHANGES[change](with_words(FRAME))
    with warnings.catch_warnings(action="ignore", category=messages.DoubtfulData):  # of the later scale
        one, other = (compared(["fedavg"], tmp_path / str(i), x, **values)["fedavg"] for i, x in enumerate(frames))
    assert np.isfinite(one["rmse"][0, 2:]).all() and one["rmse"][0, -1] != other["rmse"][0, -1]
    for name in ("rmse", "loss", "train_loss"):
        np.testing.assert_array_equal(one[name][0, :8], other[name][0, :8])


def planned(methods=("fedavg",), train=FRAME, **values):
    values = {"model": "logistic_regression", "num_clients": ..., "cohort": ..., "rounds": None} | OF_TABLE | values
    values = {name: x for name, x in values.items() if x is not ... or name in ("num_clients", "cohort")}
    return cells_of(list(methods), train=train, **{"test": None} | values)[0]


def periods(cell):
    return np.asarray(cell.clients.of_seed(0)[0].examples["arrival"]) % cell.clients.timeline.periods


@pytest.mark.parametrize(
    "times, online, expected",
    [
        (DATES, "1d", DAY),
        (DATES, "2 days", DAY // 2),
        (DATES.strftime("%Y%m%d").astype(int), "1w", DAY // 7),
        (DAY / 10, 0.1, DAY),
        (DAY + 1990, 3, DAY // 3),
        (DAY**2, True, DAY - (DAY > 6)),
    ],
)
def test_each_row_arrives_in_the_period_of_its_time(times, online, expected):
    cell = planned(train=FRAME.assign(when=times), online=online, history=1)
    np.testing.assert_array_equal(periods(cell), expected[np.lexsort((expected, SITE))])
    assert cell.rounds == expected.max() + 1


def test_without_times_a_number_of_rows_of_each_client_arrives():
    cell = planned(train=FRAME.drop(columns="when"), time=..., online=10)
    np.testing.assert_array_equal(periods(cell), np.concatenate([np.arange(n) // 10 for n in np.bincount(SITE)]))


def test_a_window_arrives_with_the_row_that_it_forecasts():
    series = pd.DataFrame({"when": np.tile(np.arange(12), 2), "site": np.repeat([0, 1], 12), "y": np.arange(24) + 0.5})
    cell = planned(train=series[::-1], online=2, window=3)
    examples = cell.clients.of_seed(0)[0].examples
    np.testing.assert_array_equal(periods(cell), np.asarray(examples["y"])[:, 0] % 12 // 2)


def test_the_argument_train_has_only_the_history():
    seen = []

    def ours(work, train):
        seen.append(train.examples["y"])
        return algorithms.fedavg(work)

    planned([ours]).made()
    np.testing.assert_array_equal(np.sort(seen[-1]), np.sort(Y[DAY < 2]))


@pytest.mark.slow
def test_a_resumed_run_has_the_bits_of_a_whole_one(tmp_path):
    again = functools.partial(compared, ["fedadam"], train=with_words(FRAME), every=2, resume=True)
    again(tmp_path / "a", rounds=6)
    resumed, whole = again(tmp_path / "a")["fedadam"], again(tmp_path / "b")["fedadam"]
    for name in ("rmse", "recent_mae"):
        np.testing.assert_array_equal(resumed[name], whole[name])


@pytest.mark.slow
def test_rows_without_a_label_do_not_count(tmp_path):
    labels = np.where(np.arange(ROWS) % 3 * (DAY % 2), -100, Y > 0)
    constant = models.from_pair(LINEAR.init, lambda p, x: jnp.array([[1.0, 0.0]]) + 0 * LINEAR.apply(p, x)[:, None])
    result = compared(["fedavg"], tmp_path, FRAME.assign(y=labels), constant)
    assert result["fedavg"]["accuracy"][0, -1] == pytest.approx(np.mean(labels[(DAY >= 2) & (labels >= 0)] == 0))


@pytest.mark.slow
def test_a_model_that_has_trained_on_the_stream_is_no_fair_start(tmp_path):
    compared(["fedavg"], tmp_path / "a", keep_models=True, every=6)
    with pytest.raises(ValueError, match="has trained on examples that these runs test on as they arrive"):
        compared(["fedavg"], tmp_path / "b", start_from=tmp_path / "a", every=6)


@pytest.mark.slow
def test_a_filter_reports_whom_it_has_left_out_of_a_stream(tmp_path):
    everywhere = pd.concat([FRAME.assign(site=site, y=Y + site / 100) for site in range(6)])
    threat = {"attack": "sign_flip", "attackers": 1, "aggregator": "krum"}
    result = compared(["fedavg"], tmp_path, everywhere, **threat)
    assert result["fedavg"]["malicious_left_out"][0, -1] == 1
    assert result["fedavg"]["honest_left_out"][0, -1] == pytest.approx(4 / 5)  # Krum keeps one update


@pytest.mark.slow
def test_user_level_privacy_covers_the_model_and_says_that_it_leaves_out_the_scores(tmp_path):
    with warnings.catch_warnings(action="ignore", category=messages.DoubtfulTraining):  # three clients are few
        result = compared(["fedavg"], tmp_path, privacy="central:8", public_data=FRAME[:20], every=6)
    assert result["fedavg"]["epsilon"][0, -1] == pytest.approx(8, rel=0.02)
    assert "the scores on arriving examples" in result.plans[0].facts["uncovered"]


@pytest.mark.parametrize(
    "values, words",
    [
        ({"train": FRAME.assign(when=FRAME["when"].mask(np.arange(ROWS) == 5))}, "every row needs a time"),
        ({"online": "soon"}, "length of a period"),
        ({"online": 0}, "length of a period"),
        ({"train": FRAME.assign(when=202_007 + DAY + 88 * (DAY > 5)), "online": 1}, "has dates. Give a duration"),
        ({"summarise": lambda state: {}}, "takes no `evaluate`, `summarise`"),
        ({"privacy": "central:8", "public_data": FRAME, "audit": 100}, "Leave out online, or leave out audit"),
        ({"online": 3}, "has dates. Give a duration"),
        ({"train": FRAME.assign(when=DAY)}, "has no dates from which to count days"),
        ({"train": FRAME.drop(columns="when"), "time": ...}, "counts the rows in a period"),
        ({"online": "0.1s"}, "the limit is 1,000,000"),
        ({"history": DAYS}, "none is left to test on"),
        ({"history": 0, "standardise": True}, "but these have no example"),
        ({"history": 0, "train": with_words(FRAME)}, "whose encoding must come from earlier rows"),
        ({"rounds": 2}, "train on the history, and test nothing"),
        ({"test": 0.2}, "Leave test out"),
        ({"hold_out": 0}, "does not combine"),
        ({"server_data": 0.1}, "does not combine"),
        ({"remember": 0}, "remember=0"),
        ({"tune": {"learning_rate": [0.1, 0.2]}}, "no validation data"),
        ({"privacy": "example:8", "public_data": FRAME}, "new examples in each round"),
        ({"online": ...}, "Give online too"),
        ({"online": ..., "history": ..., "remember": 2}, "Give online too"),
        ({"online": ..., "history": ..., "methods": ["frozen"]}, "baseline of online learning"),
    ],
)
def test_what_cannot_be_done_is_refused_with_a_fix(values, words):
    with pytest.raises(ValueError, match=words):
        planned(**values).made()


def test_a_wrong_time_that_leaves_most_periods_empty_is_warned_of():
    frame = FRAME.assign(when=FRAME["when"].mask(np.arange(ROWS) == 5, pd.Timestamp("2042-02-25")))
    with pytest.raises(messages.DoubtfulData, match="only 12 of the 6,576 periods have rows"):
        planned(train=frame)


@pytest.mark.parametrize("early", [np.nan, 0.0])
def test_a_feature_that_the_history_cannot_scale_is_named(early):
    with pytest.raises(messages.DoubtfulData, match="the feature 'c' later reaches"):
        planned(train=FRAME.assign(c=np.where(DAY < 2, early, 1000 * X[:, 0])))


@pytest.mark.parametrize(
    "metric, result", [("rmse", "covers all tested examples."), ("recent_rmse", "is that of the last round.")]
)
def test_the_caption_names_a_linear_regression_and_the_examples_of_a_result(metric, result):
    text = caption_of([planned()], metric=metric)
    assert "Model: linear regression," in text and f"A result {result}" in text
