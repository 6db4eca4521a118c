"""No value changes its type or its meaning in silence; where jfed guesses, it says so."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jfed import algorithms, clients, data, local, messages, models, run, sampling
from jfed.report._numbers import diverged
from jfed.report._orders import known_order

KEY = jax.random.key(0)
WORK = local.sgd(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.5), batch_size=1)


def after_a_round(start, run_it):
    method = algorithms.build(
        WORK,
        num_clients=1,
        client_map=clients.lanes(1),
        state=lambda params: (start, start),
        memory=lambda params: start,
        up=lambda first, last, context, client: (first - last, client.memory + last),
        update=lambda mean, params, state, server: (params - mean, (state[0] - mean, state[1] + 1)),
    )
    cohort = sampling.full(steps=WORK.steps)(data.population(np.ones(1, np.float32), [1]), KEY, 0)
    return run_it(method.round, method.init(jnp.zeros(())), cohort, KEY)[0]


def test_a_state_that_starts_as_0_keeps_fractions_and_a_counter_stays_whole():
    state = after_a_round(0, lambda function, *args: function(*args))
    assert state.server == (0.5, 1) and state.memory == 0.5 and state.server[1].dtype == np.int32


def test_floats_in_a_state_of_a_stated_integer_type_are_refused():
    with pytest.raises(ValueError, match="fractions would be cut"):
        after_a_round(jnp.int32(0), jax.eval_shape)


@pytest.mark.parametrize(("rescale", "bias", "factor"), [(None, 0, 2), (None, 1, 1), (True, 1, 2), (False, 0, 1)])
def test_heterofl_gives_untrained_weights_the_variance_of_its_widest_sub_model(rescale, bias, factor):
    model = models.mlp(3, 16, 2)
    given = jax.tree.map(
        lambda x: np.full(x.shape, 1 if x.ndim > 1 else bias, x.dtype), jax.eval_shape(model.init, KEY)
    )
    params = jax.jit(algorithms.heterofl(WORK, model, rates=[0.25], rescale=rescale).init)(given).params
    assert [float(x.max()) for x in jax.tree.leaves(params)] == [bias, 1, bias, factor]


def test_undeclared_matrices_named_a_and_b_are_refused_until_declared():
    params = {"mine": {"a": np.ones((4, 2), np.float32), "b": np.ones((2, 3), np.float32)}}
    with pytest.raises(ValueError, match="Give whole_model=False if they are LoRA matrices"):
        jax.eval_shape(algorithms.ffa_lora(WORK).init, params)
    lora, whole = (jax.eval_shape(algorithms.ffa_lora(WORK, whole_model=x).init, params) for x in (False, True))
    assert jax.tree.structure(lora) != jax.tree.structure(whole)


def test_negated_scores_rise_and_other_negatives_keep_their_order():
    assert {*map(known_order, "neg_cross_entropy negMSE val_neg_kl minus_distance negative_recall".split())} == {max}
    assert {
        *map(known_order, "neg_log_prob_loss negative_error false_negative_rate negative_log_likelihood".split())
    } == {min}


def test_an_infinite_test_loss_is_divergence_only_beside_a_huge_training_loss():
    curves = {"loss": [[np.inf], [np.inf], [np.nan]], "train_loss": [[0.5], [1e20], [0.5]]}
    assert diverged(curves).tolist() == [False, True, True]


@pytest.mark.parametrize(
    ("cells", "decimal", "numbers"),
    [
        (["10%", "2.5 %"], None, [0.1, 0.025]),
        (["-$3", "$1,200.5"], ".", [-3, 1200.5]),
        (["1.200", "7"], ",", [1200, 7]),
    ],
)
def test_amounts_of_one_unit_are_numbers_also_in_the_next_table(cells, decimal, numbers, tmp_path):
    (path := tmp_path / "export.json").write_text(f"a;y\n{cells[0]};0\n{cells[1]};1\n")
    first = data.read_table(path, label="y", decimal=decimal)
    for table in (first, data.read_table(path, like=first, decimal=decimal)):
        np.testing.assert_allclose(table.examples["x"][:, 0], numbers)


@pytest.mark.parametrize("cells", [["$1", "€2"], ["1.200 €", "2.400 €"]])
def test_amounts_with_two_units_or_two_meanings_are_not(cells):
    with pytest.warns(messages.DoubtfulData, match="read as categories"):
        data.read_table({"a": cells, "y": [0, 1]}, label="y")


def test_a_token_of_minus_one_is_refused_unless_it_pads():
    model = models.char_gru(5, hidden=2)

    def trace(label):
        work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=1)
        method = algorithms.fedavg(work, client_map=clients.lanes(1))
        given = (
            sampling.full(steps=work.steps),
            data.population({"x": np.array([[1, -1]]), "y": np.array([[2, label]])}, [1]),
        )
        jax.eval_shape(lambda: run.scan_rounds(method, *given, method.init(model.init(KEY)), KEY, rounds=1))

    trace(-1)
    with pytest.raises(ValueError, match="token of -1"):
        trace(3)
