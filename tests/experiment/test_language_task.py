"""`compare` trains a language model on the examples, the batches and the mesh of a program."""

import jax
import numpy as np
import optax
import pytest

from jfed import data, experiment, mesh, models, parallel, run

TOKENS = np.random.default_rng(0).integers(0, 7, (12, 5), np.int32)
EXAMPLES = {"x": TOKENS[:, :-1], "y": TOKENS[:, 1:]}
CLIENTS, SOURCE = data.population(EXAMPLES, [5, 7]), data.on_host(EXAMPLES, [5, 7])
BIGRAM = models.from_pair(lambda key: jax.random.normal(key, (7, 7)), lambda table, x: table[x])
OPTIONS = {"rounds": 3, "seeds": 2, "batch_size": 4}


def sgd(loss, learning_rate):
    return parallel.data_parallel(loss, optax.sgd(learning_rate), workers=2)


def batches(batch_size, seed):
    return parallel.batches(batch_size, key=jax.random.key(seed))


def start(seed):
    return seed * jax.numpy.eye(7), jax.random.key(5)


def loss_of(table, rows):
    return optax.softmax_cross_entropy_with_integer_labels(table[TOKENS[rows, :-1]], TOKENS[rows, 1:]).mean()


@pytest.mark.parametrize("train", [CLIENTS, SOURCE], ids=["population", "source"])
@pytest.mark.parametrize("values", [{"learning_rate": 0.7}, {"grid": {"learning_rate": [0.01, 0.7]}}], ids=min)
def test_a_seed_equals_a_plain_loop_from_its_start_on_its_batches(train, values, tmp_path):
    task = experiment.language_task(BIGRAM, train, EXAMPLES, batches=batches, start=start)
    result = run.compare([sgd], train=task, out=tmp_path, **OPTIONS, **values)
    table, _ = start(1)
    for step in range(3):
        table -= 0.7 * jax.grad(loss_of)(table, batches(4, 1)(data.population(np.arange(12), [12]), None, step))
    assert result["sgd"]["perplexity"][1, -1] == pytest.approx(np.exp(loss_of(table, np.arange(12))), rel=1e-5)
    assert "grid" in values or result["sgd"]["trained_tokens"][1, -1] == 3 * 4 * 4


@pytest.mark.parametrize("axis", ["clients", "model", None])
def test_a_federated_method_trains_on_a_source_as_on_plain_clients(axis, tmp_path):
    devices = axis and mesh.make((2,), (axis,))
    task = experiment.language_task(BIGRAM, SOURCE, EXAMPLES, mesh=devices, at_end=lambda _, x: {"corner": x[0, 0]})
    result = run.compare(["scaffold"], train=task, out=tmp_path / "task", **OPTIONS)
    run.compare(["scaffold"], BIGRAM, CLIENTS, EXAMPLES, out=tmp_path / "plain", keep_models=True, **OPTIONS)
    _, table = experiment.load_model(tmp_path / "plain", "scaffold", seed=1, model=BIGRAM)
    assert result["scaffold"]["loss"][1, -1] == pytest.approx(loss_of(table, np.arange(12)), rel=1e-5)
    assert result["scaffold"]["corner"][1, 0] == pytest.approx(table[0, 0], rel=1e-5)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*hardly any signal")
@pytest.mark.parametrize("values", [{"uplink": "quantize:4+ef"}, {"privacy": "central:8"}], ids=min)
def test_noise_and_an_uplink_work_as_on_plain_clients(values, tmp_path):
    task = experiment.language_task(BIGRAM, CLIENTS, EXAMPLES)
    own = run.compare(["fedavg"], train=task, out=tmp_path / "task", **OPTIONS, **values)["fedavg"]
    plain = run.compare(["fedavg"], BIGRAM, CLIENTS, EXAMPLES, out=tmp_path / "plain", **OPTIONS, **values)["fedavg"]
    for column in {"loss", "bytes_up", "epsilon"} & plain.keys():
        np.testing.assert_allclose(own[column], plain[column], rtol=1e-5)


def test_what_it_cannot_do_or_has_changed_is_refused(tmp_path):
    def compared(train=SOURCE, **values):
        task = experiment.language_task(BIGRAM, train, EXAMPLES, batches=batches)
        return run.compare([sgd], train=task, out=tmp_path, resume=True, **OPTIONS, **values)

    with pytest.raises(ValueError, match="as `settings`"):
        compared(tune={"learning_rate": [0.1, 0.2]})
    with pytest.raises(ValueError, match="their own order"):
        compared(sampler=lambda: lambda population, key, t: EXAMPLES)
    for values in ({"forget": [1]}, {"hold_out": [0]}, {"result": "validation"}):
        with pytest.raises(ValueError, match=f"{min(values)}=.*has fixed training and test examples"):
            compared(**values)
    compared()
    compared()
    with pytest.raises(ValueError, match="train sizes was"):
        compared(data.on_host(EXAMPLES, [6, 6]))
