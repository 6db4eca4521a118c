"""What users of other projects have met with attacks and defences, and what a comparison does in their place."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers.small_comparisons import caption_of, cells_of, compared

from jfed import messages, models, poisoning
from jfed.experiment._attacks import checks

RNG = np.random.default_rng(0)
X = RNG.random((120, 6, 10, 1)).astype(np.float32)
Y = X[:, :3].mean((2, 3)).argmax(1).astype(np.int32)
MODEL = models.from_pair(lambda key: jnp.zeros((60, 3)), lambda w, x: (x.reshape(len(x), -1) - 0.5) @ w)
IMAGES = {"train": {"x": X, "y": Y}, "test": {"x": X[:60], "y": Y[:60]}, "model": MODEL, "cohort": 6}


def checked(method="fedavg", **values):
    [cell] = cells_of([method], **IMAGES | values)
    cell.made()
    checks.check(cell.threat, cell.by_name())
    return cell


@pytest.mark.parametrize(
    ("values", "every"),
    [
        ({"attack_end": 12}, 4),
        ({"attack_end": 12, "every": 5}, 5),
        ({"attack_end": 101}, 5),
        ({"attack_end": 6, "grid": {"learning_rate": [0.1, 0.2]}}, 2),
    ],
)
def test_a_run_is_evaluated_when_its_attack_ends(values, every):
    [cell] = cells_of(["fedavg"], **IMAGES | {"attack": "backdoor", "rounds": 100, "every": ...} | values)
    assert cell.every == every


@pytest.mark.parametrize(
    ("values", "words", "fix"),
    [
        ({"attack": "backdoor", "cohort": 2, "attack_start": 1, "attack_end": 3}, "44 % of runs", {"cohort": 6}),
        ({"attack": "dba", "attackers": [0, 1, 4, 5]}, "2 of the trigger's 4 parts", {"attackers": 4}),
        ({"attack": "alie", "attackers": 2}, "z is 0, so", {"attack": "alie:z=1.5"}),
        (
            {
                "attack": "backdoor",
                "train": {"x": np.pad(X[:, :1], [(0, 0), (0, 5), (0, 0), (0, 0)], constant_values=1), "y": Y},
            },
            "does not show",
            {"attack": poisoning.backdoor(trigger=poisoning.square(value=0))},
        ),
    ],
)
@pytest.mark.filterwarnings("error")
def test_what_would_be_futile_warns_until_it_is_mended(values, words, fix):
    with pytest.warns(UserWarning, match=words):
        checked(**values)
    checked(**values | fix)


@pytest.mark.parametrize(
    ("method", "attack", "words"),
    [
        ("fedbuff", "sign_flip", "fedbuff takes no aggregator, and this attack changes the updates"),
        ("fedavg", "label_flip:num_classes=10", "the data have 3 classes"),
    ],
)
def test_an_attack_that_does_not_fit_is_refused_and_label_flips_work(method, attack, words):
    with pytest.raises(ValueError, match=words):
        checked(method, attack=attack)
    checked(method, attack="label_flip")


@pytest.mark.parametrize("kind", ["attack", "aggregator"])
def test_a_function_of_a_file_that_makes_nothing_is_told_what_to_return(kind, tmp_path):
    (tmp_path / "mine.py").write_text("def rule(stack, weights):\n    return stack\n")
    with pytest.raises(ValueError, match=f"called once to make the {kind}, and needs stack, weights, .* Let it return"):
        checked(**{kind: f"{tmp_path / 'mine.py'}:rule"})


def test_a_trigger_of_ones_own_gets_arrays_of_jax():
    cell = checked(attack=poisoning.backdoor(trigger=lambda x: x.at[:, 0].set(5)))
    wanted, _ = checks.goal_of(cell.values["attack"], cell.threat.of_classes)
    assert np.all(wanted["x"][:, 0] == 5)


def test_a_trigger_refuses_images_whose_channels_come_first():
    with pytest.raises(ValueError, match="channels last; transpose"):
        poisoning.pixels([(0, 0), (1, 1)])(jnp.zeros((2, 3, 16, 16)))


def test_the_caption_has_the_boost_and_what_bulyan_tolerates():
    values = {"attack": "model_replacement", "aggregator": "bulyan", "num_clients": 20, "cohort": 10, "attackers": 4}
    caption = caption_of(cells_of(["fedavg"], **IMAGES | values))
    assert "takes boost = 5." in caption and "take 4 by default. Bulyan tolerates only 1 among 10 messages." in caption
    given = caption_of(cells_of(["fedavg"], **IMAGES | values | {"attack": "model_replacement:3", "byzantine": 1}))
    assert "takes boost" not in given and "Bulyan tolerates" not in given


@pytest.mark.slow
def test_a_filter_can_be_tuned_against_a_rule_that_is_none(tmp_path):
    given = IMAGES | {"attack": "sign_flip:9", "attackers": 1, "tune": {"aggregator": ["mean", "multi_krum"]}}
    [cell] = compared(["fedavg"], tmp_path, **given, learning_rate=0.5).cells
    assert cell.tuned == {"aggregator": "multi_krum"}


@pytest.mark.slow
def test_messages_that_overflow_are_shown_as_dropped_and_not_as_passed(tmp_path):
    overflow = poisoning.Attack(update=lambda update, attacker: jax.tree.map(lambda x: x + jnp.inf, update))
    with pytest.warns(messages.Diverged, match="an update was dropped"):
        result = compared(["fedavg"], tmp_path, **IMAGES, attack=overflow, attackers=2, aggregator="multi_krum")
    head, _, row = (
        [field.strip() for field in line.split("|")] for line in result.table(style="markdown").splitlines()[:3]
    )
    fields = dict(zip(head, row, strict=True))
    assert float(fields["messages dropped"]) == 2 * 4 and fields["malicious left out, %"] == "none seen"


@pytest.mark.slow
def test_a_table_says_that_no_evaluation_falls_on_the_end_of_the_attack(tmp_path):
    result = compared(["fedavg"], tmp_path, **IMAGES, attack="backdoor", attack_end=3)
    assert "No evaluation falls on the end of the attack" in result.table()


def test_a_comparison_passes_on_that_a_default_threshold_exceeds_the_buckets(tmp_path):
    with pytest.raises(ValueError, match=r"rlr\(threshold=3\): it gets at most 2 messages"):
        compared(["fedavg"], tmp_path, **IMAGES, aggregator="bucketing:3+rlr", attackers=2)
