"""The training recipe of `run.compare` equals plain loops, and takes no value that a function names."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import small_comparisons

from jfed import algorithms, clients, data, local, models, run
from jfed.experiment import _by_name, registry
from jfed.experiment._workloads import blueprints
from jfed.experiment.options import names
from jfed.experiment.plan import _recipe
from jfed.statistics import Running, measure

KEY = jax.random.key(0)
RNG = np.random.default_rng(0)
X = RNG.normal(size=(60, 4)).astype(np.float32)
EXAMPLES = {"x": X, "y": X[:, :3].argmax(1).astype(np.int32)}
CENTRES, SIZES = np.array([[3.0, -1.0], [-2.0, 0.5]], np.float32), [2, 3]
RECIPE = {"learning_rate": 0.1, "momentum": 0.5, "weight_decay": 0.3, "decay": 0.7, "clip": 2.0}


def cells_of(methods, settings=None, **values):
    common = {"model": "logistic_regression", "train": EXAMPLES, "test": EXAMPLES, "rounds": 2, "num_clients": 3}
    return small_comparisons.cells_of(methods, settings, **common | {"every": ..., "cohort": ...} | values)


def quadratic(params, batch, key):
    """Half the squared distance; a running statistic moves by 100 in each step."""
    value = jnp.sum((params["w"][None] - batch["x"]) ** 2, 1) / 2
    return measure(value, params["count"].value, params["count"].value + 100)


def trained(method, **recipe):
    """Three rounds in which each client takes a step for each of its equal examples."""
    population = data.population({"x": np.repeat(CENTRES, SIZES, 0), "y": np.zeros(5, np.int32)}, SIZES)
    given = {"train": population, "num_clients": 2, "loss": quadratic, "batch_size": 1, "mu": 0.4}
    (cell,) = cells_of([method], **given | {"mu": 0.4 if method == "fedprox" else None}, **recipe)
    made = cell.with_values({"client_map": clients.lanes(1)}).made()
    state = made.algorithm.init({"w": jnp.ones(2), "count": Running(jnp.zeros(()))})
    for t in range(3):
        state, _ = made.algorithm.round(state, made.sampler(population, KEY, t), KEY)
    return made.algorithm.params(state)


def local_steps(x, i, t, term, *, learning_rate, momentum, weight_decay, decay, clip):
    """Returns the change of a client in round t, and the sum of the factors of its gradients."""
    w, buffer, factor, length = x, 0.0, 0.0, 0.0
    for _ in range(SIZES[i]):
        gradient = w - CENTRES[i] + term(w)
        gradient = gradient * min(1, clip / (np.linalg.norm(gradient) + 1e-6)) + weight_decay * w
        buffer, factor = momentum * buffer + gradient, momentum * factor + 1
        w = w - learning_rate * decay**t * buffer
        length += learning_rate * decay**t * factor
    return x - w, length


def looped(method, **recipe):
    x, control, share = np.ones(2), np.zeros((2, 2)), np.array(SIZES) / 5
    for t in range(3):
        corrections = control.mean(0) - control
        terms = {
            "fedprox": [lambda w, x=x: 0.4 * (w - x)] * 2,
            "scaffold": [lambda w, by=by: by for by in corrections],
        }.get(method, [np.zeros_like] * 2)
        steps = [local_steps(x, i, t, terms[i], **recipe) for i in range(2)]
        change, length = map(np.array, zip(*steps, strict=True))
        direction = change / length[:, None]
        control = control - control.mean(0) + direction
        x = x - {"scaffold": change.mean(0), "fednova": share @ length * share @ direction}.get(method, share @ change)
    return x


@pytest.mark.parametrize("method", ["fedprox", "scaffold", pytest.param("fednova", marks=pytest.mark.slow)])
def test_rounds_equal_a_loop_that_clips_then_decays_weights_then_steps_with_momentum(method):
    params = trained(method, **RECIPE)
    np.testing.assert_allclose(params["w"], looped(method, **RECIPE), rtol=1e-5)
    np.testing.assert_allclose(params["count"].value, 750 if method == "scaffold" else 780, rtol=1e-5)


@pytest.mark.slow
def test_a_tiny_clip_does_not_shorten_the_measured_path():
    recipe = RECIPE | {"clip": 1e-4, "learning_rate": 1000.0, "weight_decay": 0.0}
    np.testing.assert_allclose(trained("scaffold", **recipe)["w"], looped("scaffold", **recipe), rtol=1e-4)


@pytest.mark.slow
def test_peers_on_a_complete_graph_equal_the_loop():
    x = np.ones(2)
    for t in range(3):
        x = x - np.mean([local_steps(x, i, t, np.zeros_like, **RECIPE)[0] for i in range(2)], 0)
    np.testing.assert_allclose(trained("adapt_then_combine", topology="complete", **RECIPE)["w"], x, rtol=1e-5)


@pytest.mark.slow
def test_a_grid_of_traced_values_holds_the_single_run(tmp_path):
    given = {"rounds": 2, "seeds": 1, "num_clients": 3, "client_map": clients.lanes(1)}
    values = {"decay": 0.5, "clip": 0.1, "weight_decay": 0.3}
    grid = {name: [x, 1.0] for name, x in values.items()}
    one, all_ = (
        run.compare(["scaffold"], "logistic_regression", EXAMPLES, EXAMPLES, out=tmp_path / name, **given, **more)
        for name, more in (("one", values), ("all", {"grid": grid}))
    )
    losses = all_.grid("scaffold").curves["loss"][:, 0, -1]
    np.testing.assert_allclose(losses[0], one["scaffold"]["loss"][0, -1], rtol=1e-5)
    assert len(set(losses.tolist())) == 8


def ours(work, decay, **options):
    return algorithms.federated(work, server=optax.sgd(decay), **options)


def taken_by_work(cells):
    return [_by_name.takes(cell.work) & {*names("recipe")} for cell in cells]


def test_a_value_that_a_function_names_goes_to_no_recipe():
    assert [cell.work for cell in cells_of([ours], decay=0.5)] == [_recipe.plain_sgd]
    assert taken_by_work(cells_of([ours], tune={"decay": [0.5, 0.9]}, clip=1.0)) == [{"clip"}]
    cells = cells_of([ours, "fedavg:decay=0.9"], decay=0.5)
    assert taken_by_work(cells) == [set(), {"decay"}]
    assert "decays by a factor of 0.9 a round (only fedavg:decay=0.9)." in small_comparisons.caption_of(cells)


@pytest.mark.parametrize("work", [local.sgd, functools.partial(local.sgd, optimizer=optax.sgd(0.1))])
def test_the_augmentation_of_a_method_does_not_reach_local_sgd_as_the_users_work(work):
    def semi_supervised(work, augment):
        return algorithms.fedavg(work)

    cells = cells_of([semi_supervised], work=work, augment=data.augment.flip())
    assert [taken - {"optimizer"} for taken in taken_by_work(cells)] == [set()]


def test_an_augmentation_is_a_name_a_function_of_a_file_or_a_function(tmp_path):
    (tmp_path / "mine.py").write_text("def scaled(key, x, by=2):\n    return by * x\n")
    assert registry.augment(f"{tmp_path}/mine.py:scaled:3")(KEY, 2) == 6
    images = jnp.asarray(X.reshape(15, 4, 4))
    np.testing.assert_array_equal(registry.augment("shift:2")(KEY, images), data.augment.shift(2)(KEY, images))
    params = trained("fedavg", augment=lambda key, x: jnp.ones_like(x))
    assert params["w"].tolist() == [1, 1]


@pytest.mark.parametrize("shape", [(50, 3, 2, 3), (50, 3, 2), (50, 4)])
def test_moments_are_those_of_each_channel_of_the_clients_rows(shape, monkeypatch):
    monkeypatch.setattr(blueprints, "_CHUNK", 60)
    x = RNG.integers(0, 256, shape, np.uint8) if len(shape) > 2 else 1e4 + X[:50]
    population = data.population({"x": x}, [20, 30])._replace(size=np.array([20, 10]))
    pixels = (x[:30] / 255 if len(shape) > 2 else x[:30].astype(float)).reshape(-1, 1 if len(shape) == 3 else shape[-1])
    np.testing.assert_allclose(blueprints.moments(population), (pixels.mean(0), pixels.std(0)), rtol=1e-6)
    assert blueprints.moments({"x": np.full(shape, 0.1, np.float32)})[1].max() == 1


@pytest.mark.parametrize("name", ["standardise", "standardize"])
def test_the_model_standardises_by_the_training_examples_alone(name):
    (cell,) = cells_of(["fedavg"], test=EXAMPLES | {"x": X + 9}, **{name: True})
    plain = models.logistic_regression(4, 3)
    expected = plain.apply(plain.init(KEY), (X - X.mean(0)) / X.std(0))
    np.testing.assert_allclose(cell.model.apply(plain.init(KEY), X), expected, atol=1e-5)
    assert "Inputs are standardised by channel." in small_comparisons.caption_of([cell])


@pytest.mark.parametrize(
    ("method", "values", "message"),
    [
        ("fedavg", {"decay": 1.5}, r"decay=1.5\): it must lie in \(0, 1\]"),
        ("fedavg", {"clip": 0}, "clip must be a finite number above 0"),
        ("fedavg", {"weight_decay": "1e-3x"}, "it must be a number"),
        ("fedavg", {"weight_dekay": 0.1}, "do you mean weight_decay"),
        ("fedavg", {"augment": "cropflip"}, "do you mean crop_flip"),
        ("fedavg", {"augment": data.augment.crop_flip}, "call it, or give its name"),
        ("fedavg", {"augment": "crop_flip"}, r"needs images of shape \[batch, height, width\]"),
        ("fedavg", {"standardise": "yes"}, "must be True or False"),
        ("fedavg", {"standardise": True, "loss": quadratic}, "a custom loss"),
        ("fedavg", {"clip": 1.0, "work": lambda loss: local.gradient(loss)}, "has its own work"),
        ("fedsgd", {"decay": 0.9}, "has its own work"),
        ("fedkseed", {"clip": 1e6}, "leave the directions"),
    ],
)
def test_a_recipe_that_cannot_apply_is_refused_before_anything_is_written(method, values, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        run.compare([method], "mlp:2", EXAMPLES, EXAMPLES, rounds=1, num_clients=3, out=tmp_path / "out", **values)
    assert not (tmp_path / "out").exists()
