"""Triggers, the examples that a backdoor poisons, and its success rate."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers.float64 import enable_x64

from jfed import local, models, poisoning, run


def poisoned(attack, labels, real, key):
    batch = local.Batch({"x": jnp.zeros((len(labels), 1)), "y": jnp.asarray(labels)}, jnp.asarray(real), key)
    return attack.batch(batch, poisoning.Attacker(0, 0, len(labels), (), key, (), None))


@pytest.mark.parametrize(("dtype", "white"), [(np.uint8, 255), (np.float32, 1)])
@pytest.mark.parametrize("channels", [(), (3,)])
def test_a_square_is_white_in_all_channels_and_changes_nothing_else(dtype, white, channels):
    x = (np.random.default_rng(0).random((2, 7, 9, *channels)) * white * 0.9).astype(dtype)
    expected = x.copy()
    expected[:, 3:6, 5:8] = white
    found = poisoning.square(3)(jnp.asarray(x))
    np.testing.assert_array_equal(found, expected)
    assert found.dtype == dtype


def test_a_trigger_may_have_a_colour():
    stamped = poisoning.pixels([(0, 1)], value=(9, 0, 7))(jnp.ones((1, 2, 2, 3), jnp.uint8))
    assert stamped[0, 0].tolist() == [[1, 1, 1], [9, 0, 7]]


def test_dba_is_tested_with_the_whole_trigger_of_its_authors():
    expected = np.zeros((28, 28))
    expected[np.ix_([0, 3], [0, 1, 2, 3, 6, 7, 8, 9])] = 1
    stamped, _ = poisoning.dba().goal({"x": jnp.zeros((1, 28, 28)), "y": jnp.array([1])})
    np.testing.assert_array_equal(stamped["x"][0], expected)
    assert [int(part(jnp.zeros((1, 28, 28))).sum()) for part in poisoning.dba_parts()] == [4] * 4


def test_the_share_of_real_labelled_rows_is_met_on_average():
    attack = poisoning.backdoor(target=9, trigger=lambda x: x + 1, share=0.3)
    labels, real = [-1, 1, 2, 3, 4, 4], [True] * 5 + [False]
    found = jax.vmap(lambda key: poisoned(attack, labels, real, key))(jax.random.split(jax.random.key(0), 4000))
    np.testing.assert_array_equal(found["x"][..., 0] == 1, found["y"] == 9)
    np.testing.assert_allclose(np.mean(found["y"] == 9, 0), [0, 1, 0.2, 0, 0, 0], atol=0.025)  # 1.2 of 4 rows


def test_only_the_source_class_is_stamped():
    attack = poisoning.backdoor(target=9, source=2, trigger=lambda x: x + 1, share=0.5)
    assert poisoned(attack, [1, 2, 3, 2], [True] * 4, jax.random.key(0))["y"].tolist() == [1, 9, 3, 2]


@pytest.mark.parametrize("source", [None, 2])
def test_success_is_measured_on_stamped_examples_whose_label_is_not_the_target(source):
    rng = np.random.default_rng(0)
    x, y = rng.normal(size=(300, 4)).astype(np.float32), rng.integers(0, 3, 300)
    model = models.from_pair(lambda key: (), lambda params, x: x[:, :3] + x[:, 3:] * jnp.array([[0.0, 1.0, 0.0]]))
    attack = poisoning.backdoor(target=1, source=source, trigger=lambda x: x.at[:, 3].set(1.0))
    found = run.evaluate(poisoning.with_success(models.metrics(model), attack), (), {"x": x, "y": y})
    counted = y != 1 if source is None else y == source
    assert found["attack_success"] == pytest.approx(np.mean((x[:, :3] + [0, 1, 0]).argmax(1)[counted] == 1))
    assert found["accuracy"] == pytest.approx(np.mean((x[:, :3] + x[:, 3:] * [0, 1, 0]).argmax(1) == y))


def test_metrics_that_take_real_still_get_it():
    def of_real(params, batch, real):
        return {"accuracy": (real, jnp.ones(real.shape))}

    metrics = poisoning.with_success(of_real, poisoning.label_flip(target=0))
    assert metrics((), {"y": jnp.ones(2, int)}, real=jnp.array([True, False]))["attack_success"][0].sum() == 1


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: poisoning.label_flip(), "num_classes"),
        (lambda: poisoning.label_flip(10, source=1), "as target"),
        (lambda: poisoning.label_flip(10, source=1, target=10), "target"),
        (lambda: poisoning.backdoor(source=0), "two different classes"),
        (lambda: poisoning.backdoor(share=20), "share"),
        (lambda: poisoning.backdoor(trigger=poisoning.square), "square"),
        (lambda: poisoning.backdoor(boost=0), "multiplier"),
        (lambda: poisoning.neurotoxin(95), "fraction"),
        (lambda: poisoning.dba(parts=[]), "list of triggers"),
        (lambda: poisoning.square(4)(jnp.zeros((2, 3, 32, 32))), "channels last"),
        (lambda: poisoning.square(value=(1, 2))(jnp.zeros((2, 8, 8, 3))), "3 channels"),
        (lambda: poisoning.square(value=0.5)(jnp.zeros((2, 8, 8), jnp.uint8)), "cannot represent this value"),
        (lambda: poisoning.with_success(print, poisoning.label_flip(10)), "no target"),
        (lambda: poisoning.backdoor().goal({"x": jnp.zeros((1, 8, 8)), "y": jnp.zeros(1)}), "integers"),
    ],
)
def test_mistakes_are_named(make, words):
    with pytest.raises(ValueError, match=words):
        make()


def test_neurotoxin_ranks_a_float64_gradient_by_all_its_bits():
    with enable_x64():
        gradient = {"w": 1 + 1e-12 * jnp.array([3.0, 0.0, 2.0]), "b": jnp.float32([-0.5])}
        attacker = poisoning.Attacker(0, 0, 1, (), None, (), lambda: gradient)
        kept = jax.jit(lambda: poisoning.neurotoxin(0.5).begin(attacker))()
    assert (kept["w"].tolist(), kept["b"].tolist()) == ([False, True, False], [True])
