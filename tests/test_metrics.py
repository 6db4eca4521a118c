"""Each metric equals scikit-learn's, and `run.score` gives it exactly the predictions of the examples."""

import decimal
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from scipy.special import expit, softmax
from sklearn import metrics as sk

from jfed import algorithms, data, local, mesh, metrics, models, run
from jfed.metrics.predictions import Predictions
from jfed.run import scoring

pytestmark = pytest.mark.filterwarnings("ignore:y_pred contains classes not in y_true")
close = functools.partial(np.testing.assert_allclose, rtol=0, atol=1e-9)


def drawn(shape, classes, absent=0):
    """Labels with padding, without the last `absent` classes, and logits with many ties."""
    rng = np.random.default_rng(0)
    y = rng.choice([-100, -1, 0, *range(classes - absent)], shape)
    return y, rng.normal(size=(9, classes))[rng.integers(0, 9, shape)] + (y[..., None] == np.arange(classes)) * (
        rng.random((*shape, 1)) < 0.5
    )


def by_class(score, y, p, **options):
    present = np.unique(y)
    return score(y[:, None] == present, p[:, present], **options)


def pairs(y, p):
    both = [(a, np.isin(y, (a, b))) for a in set(y) for b in set(y) - {a}]
    return np.mean([sk.roc_auc_score(y[rows] == a, p[rows, a]) for a, rows in both])


def foreground(score, y, p):
    return score(y, p.argmax(1), labels=sorted({*y, *p.argmax(1)} - {0}), average="macro")


OF_CLASSES = {
    "auc": lambda y, p: by_class(sk.roc_auc_score, y, p),
    "auc_weighted": lambda y, p: by_class(sk.roc_auc_score, y, p, average="weighted"),
    "auc_micro": lambda y, p: sk.roc_auc_score(np.eye(7)[y], p, average="micro"),
    "auc_ovo": lambda y, p: sk.roc_auc_score(y, p, multi_class="ovo") if len(set(y)) == 7 else pairs(y, p),
    "average_precision": lambda y, p: by_class(sk.average_precision_score, y, p),
    "top5_accuracy": lambda y, p: sk.top_k_accuracy_score(y, p, k=5, labels=range(7)),
    "f1": lambda y, p: sk.f1_score(y, p.argmax(1), average="macro"),
    **{f"f1_{a}": lambda y, p, a=a: sk.f1_score(y, p.argmax(1), average=a) for a in ("macro", "micro", "weighted")},
    "balanced_accuracy": lambda y, p: sk.balanced_accuracy_score(y, p.argmax(1)),
    "mcc": lambda y, p: sk.matthews_corrcoef(y, p.argmax(1)),
    "dice": functools.partial(foreground, sk.f1_score),
    "iou": functools.partial(foreground, sk.jaccard_score),
    "miou": lambda y, p: sk.jaccard_score(y, p.argmax(1), average="macro"),
}
OF_NUMBERS = {"mae": sk.mean_absolute_error, "mse": sk.mean_squared_error, "r2": sk.r2_score}
OF_NUMBERS["rmse"] = lambda y, z: sk.root_mean_squared_error(y.ravel(), z.ravel())


@pytest.mark.parametrize("name", sorted(metrics.NAMED.keys() - {*OF_NUMBERS, "dice_per_image"}))
def test_a_metric_of_classes_equals_scikit_learns_with_ties_padding_and_absent_classes(name):
    for shape, absent in [((300,), 0), ((300,), 3), ((5, 6, 7), 2)]:
        y, logits = drawn(shape, 7, absent)
        close(metrics.compute(name, y, logits), OF_CLASSES[name](y[y >= 0], softmax(logits[y >= 0], 1)))


@pytest.mark.parametrize("shape", [(200,), (200, 1), (4, 5, 6), (4, 1, 5, 6)])
def test_two_classes_score_the_positive_one_from_one_logit_or_two(shape):
    y, logits = drawn(shape, 2)
    z = (logits[..., 1] - logits[..., 0]).astype(np.float16)
    true, score = y[y >= 0], z[y >= 0].astype(float)
    expected = dict.fromkeys(("auc", "auc_ovo", "auc_weighted"), sk.roc_auc_score(true, score))
    expected |= dict.fromkeys(("f1", "dice"), sk.f1_score(true, score > 0)) | {"iou": sk.jaccard_score(true, score > 0)}
    expected["average_precision"] = sk.average_precision_score(true, score)
    for outputs in (z, z[..., None], np.stack([0 * z, z], -1)):
        close([metrics.compute(name, y, outputs) for name in expected], list(expected.values()))


def test_several_labels_equal_scikit_learns_also_where_one_never_occurs_or_is_missing():
    rng = np.random.default_rng(1)
    y = rng.random((200, 4)) < [0.1, 0.5, 0.7, 0]
    z = (rng.normal(size=y.shape) + y - [0, 0, 0, 9]).round(1)
    for average in ("macro", "micro", "weighted"):
        close(metrics.compute(f"f1_{average}", y, z), sk.f1_score(y, z > 0, average=average, zero_division=np.nan))
    close(metrics.compute("auc_micro", y, z), sk.roc_auc_score(y, z, average="micro"))
    close(metrics.compute("auc_weighted", y, z), sk.roc_auc_score(y[:, :3], z[:, :3], average="weighted"))
    y, z = np.where(rng.random((200, 3)) < 0.2, -1, y[:, :3]), z[:, :3]
    columns = [(a[a >= 0], b[a >= 0]) for a, b in zip(y.T, z.T, strict=True)]
    close(metrics.compute("auc", y, z), np.mean([sk.roc_auc_score(a, b) for a, b in columns]))
    for name, score in {"balanced_accuracy": sk.balanced_accuracy_score, "dice": sk.f1_score}.items():
        close(metrics.compute(name, y, z), np.mean([score(a, b > 0) for a, b in columns]))


def test_dice_per_image_leaves_out_an_image_that_is_rightly_empty():
    y, logits = drawn((5, 30, 30), 3)
    y[0], logits[0] = 0, [9, 0, 0]
    y = y.clip(0).astype(np.uint8)
    each = [foreground(sk.f1_score, a.ravel(), b.reshape(-1, 3)) for a, b in zip(y[1:], logits[1:], strict=True)]
    close(metrics.compute("dice_per_image", y, logits), np.mean(each))


@pytest.mark.parametrize("name", OF_NUMBERS)
def test_a_metric_of_a_regression_equals_scikit_learns(name):
    y, z = np.random.default_rng(2).normal(size=(2, 50, 3)) * [1, 5, 9]
    close(metrics.compute(name, y, z), OF_NUMBERS[name](y, z))
    close(metrics.compute(name, y[:, 0], z[:, :1]), OF_NUMBERS[name](y[:, 0], z[:, 0]))


def test_what_is_not_defined_is_nan_and_close_or_confident_scores_do_not_tie():
    assert np.isnan(metrics.compute("auc", [1, 1], [0.3, 0.1])) and np.isnan(metrics.compute("f1", [-1], [0.3]))
    assert np.isnan(metrics.compute("f1", [0, 1], [[np.nan, 0], [0, 1]]))
    assert metrics.compute("auc", [0, 1, -1], np.float32([20, 21, np.nan])) == 1
    assert metrics.compute("auc", [1, 0, 0], [1e-10, 0, 0]) == 1


RANKINGS = ["auc", "auc_weighted", "auc_micro", "auc_ovo", "average_precision"]


def exact_ranks(logits):
    """The rank of each probability among all, in decimals of 3000 digits; the logits are whole and to the base 2."""
    with decimal.localcontext(prec=3000):
        weights = np.vectorize(lambda z: decimal.Decimal(2) ** int(z))(logits)
        probabilities = weights / weights.sum(1, keepdims=True)
    return np.unique(probabilities, return_inverse=True)[1].reshape(logits.shape)


@pytest.mark.parametrize("name", [*RANKINGS, "top5_accuracy"])
def test_a_ranking_of_classes_is_exact_where_probabilities_round_to_zero_and_one(name):
    rng = np.random.default_rng(0)
    y, exponents = np.arange(40) % 7, rng.integers(-4000, 4000, (40, 7))
    exponents[np.arange(40), y] += 3000
    ranks = exact_ranks(exponents)
    expected = pairs(y, ranks) if name == "auc_ovo" else OF_CLASSES[name](y, ranks)
    assert 0.5 < expected < 1
    close(metrics.compute(name, y, exponents * np.log(2)), expected)


@pytest.mark.parametrize("name", RANKINGS)
@pytest.mark.parametrize("layout", ["one logit", "two classes", "several labels"])
def test_a_ranking_does_not_depend_on_the_scale_of_the_logits(name, layout):
    y, z = np.array([0, 1, 0, 0, 1, 1, 0, 1]), np.array([-4.0, -3, -2, -1, 1, 2, 3, 4])
    if layout == "two classes":
        z = np.stack([-z, z], 1)
    elif layout == "several labels" and name != "auc_ovo":
        y, z = np.stack([y, y[::-1]], 1), np.stack([z, z], 1)
    assert len({metrics.compute(name, y, scale * z) for scale in (1e-30, 1, 50, 1e4)}) == 1


def test_classes_in_another_order_and_shifted_logits_still_tie():
    logits = np.array([[0.3, 0.1, 0.7, 0.2, 0.9], [0.3, 0.9, 0.2, 0.7, 0.1], [1, 1, 0, 0, 0], [3, 2, 2, 3, 2]])
    first, second, third, fourth = Predictions(np.zeros(4), logits).log_odds[:, 0, 0]
    assert (first, third) == (second, fourth)


def test_the_scores_of_a_confident_model_have_its_auc():
    examples = {"x": np.float32([40, 45, 50, 55, 60, 65]), "y": np.array([0, 0, 1, 0, 1, 1])}
    assert run.score("auc", lambda w, batch: w * batch["x"], 1.0, examples) == {"auc": 8 / 9}


def test_a_function_gets_classes_probabilities_or_outputs_by_its_argument():
    y, logits = drawn((60,), 3)
    true, z = y[y >= 0], logits[y >= 0]
    close(metrics.compute(sk.cohen_kappa_score, y, logits), sk.cohen_kappa_score(true, z.argmax(1)))
    close(metrics.compute(sk.roc_auc_score, true > 0, z[:, 0]), sk.roc_auc_score(true > 0, z[:, 0]))
    close(metrics.compute(metrics.of(sk.log_loss, reads="probabilities"), y, logits), sk.log_loss(true, softmax(z, 1)))
    close(metrics.compute(lambda a, b: abs(a - b).max(), z[:, 0], z[:, 1:2]), sk.max_error(z[:, 0], z[:, 1]))


@pytest.mark.parametrize(
    ("metric", "y", "shape", "words"),
    [
        ("dice", np.full((2, 3, 3), 255), (2, 3, 3), "reach 255"),
        ("iou", np.ones((2, 3, 8, 8), int), (2, 3, 8, 8), "labels first"),
        ("f1", np.ones((2, 8, 8), int), (2, 3, 8, 8), "classes last"),
        ("mae", np.arange(3), (3, 3), "such as f1"),
        ("auroc", np.arange(3), (3, 3), "among auc"),
        (sk.f1_score, np.arange(3), (3, 3), "average='macro'"),
    ],
)
def test_labels_that_do_not_fit_a_metric_are_refused_with_a_fix(metric, y, shape, words):
    with pytest.raises(ValueError, match=words):
        metrics.compute(metric, y, np.zeros(shape))


MODEL, POPULATION = models.from_pair(None, problem.logits), problem.POPULATION
X, Y = np.asarray(POPULATION.examples["x"]), np.asarray(POPULATION.examples["y"])
OWNER = np.repeat(np.arange(12), problem.SIZES)
WORK = local.sgd(problem.loss, optax.sgd(0.5), batch_size=4)


@pytest.mark.parametrize("place", ["device", "sharded", pytest.param("host", marks=pytest.mark.slow)])
def test_personal_models_are_scored_on_their_own_examples_wherever_they_are(place):
    method = algorithms.local_only(WORK, num_clients=12)
    if place == "host":
        state = run.init(method, problem.PARAMS, client_state=place)
        state, _ = run.step(method, state, problem.cohort_of(range(12), WORK), jax.random.key(0))
    else:
        memory = {"w": np.random.default_rng(3).normal(size=(12, 4, 3)), "b": np.zeros((12, 3))}
        devices = mesh.make((4 if place == "sharded" else 1,))
        memory = jax.device_put(memory, jax.NamedSharding(devices, jax.P(devices.axis_names)))
        state = method.init(problem.PARAMS)._replace(memory=memory)
    own = [jax.device_get(method.personal(state, i)) for i in range(12)]
    p = softmax([x @ own[i]["w"] + own[i]["b"] for x, i in zip(X, OWNER, strict=True)], 1)
    score = functools.partial(run.score_clients, personal=method.personal, batch_size=5)
    close(score("auc", MODEL, state, POPULATION, pooled=True)["auc"], sk.roc_auc_score(Y, p, multi_class="ovr"))
    each = score(["auc", "f1"], MODEL, state, POPULATION)
    close(each["f1"], [OF_CLASSES["f1"](Y[i == OWNER], p[i == OWNER]) for i in range(12)])
    assert np.isnan(each["auc"][1])  # of one example


def test_scores_are_the_same_in_a_compiled_program_over_several_models():
    stack = jax.tree.map(lambda x: jnp.stack([x, -x]), problem.PARAMS)
    found = jax.jit(jax.vmap(lambda w: run.score("f1", MODEL, w, POPULATION.examples, batch_size=16)))(stack)
    z = np.asarray(problem.logits(problem.PARAMS, X))
    close(found["f1"], [OF_CLASSES["f1"](Y, z), OF_CLASSES["f1"](Y, -z)], atol=1e-6)


@pytest.mark.slow
def test_adapted_models_are_those_that_evaluate_adapted_tests():
    loss, key = metrics.of(sk.log_loss, reads="probabilities", labels=range(3)), jax.random.key(4)
    found = run.score_clients(
        loss, MODEL, (problem.PARAMS, POPULATION, key), POPULATION, personal=scoring.adapted(WORK)
    )
    expected = run.evaluate_adapted(problem.metrics, WORK, problem.PARAMS, POPULATION, POPULATION, key)
    close(found["log_loss"], expected["loss"], atol=1e-5)


def test_binary_cross_entropy_is_the_log_loss_of_the_labels_that_count():
    y, z = np.array([[1, 0, -1], [0, -100, 1]]), np.float32([[1, 2, 3], [-1, 5, 0.5]])
    model = models.from_pair(None, lambda params, x: x)
    expected = [sk.log_loss(a[a >= 0], expit(b[a >= 0])) for a, b in zip(y, z, strict=True)]
    close(jax.jit(models.binary_cross_entropy(model))((), {"x": z, "y": y}), expected, atol=1e-6)
    close(jax.jit(models.binary_metrics(model))((), {"x": z, "y": y})["accuracy"], [[1, 2], [2, 2]])


def test_a_client_whose_targets_are_all_zero_is_still_scored_as_a_regression():
    sites = data.population({"x": np.float32([0.2, 0.4, 3]), "y": np.float32([0, 0, 2.5])}, [2, 1])
    close(
        run.score_clients(sk.max_error, lambda params, batch: batch["x"], (), sites)["max_error"], [0.4, 0.5], atol=1e-6
    )
