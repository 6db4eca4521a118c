"""`models.one_of` computes the member that its parameters name."""

import jax
import numpy as np
import pytest

from jfed import models, tree
from jfed._jax.equality.digest import compute_the_same
from jfed.experiment._workloads import blueprints
from jfed.models.members import members_of

KEY = jax.random.key(0)
X = np.random.default_rng(0).random((3, 4, 4, 1), np.float32)
MEMBERS = models.mlp(16, 3), models.mlp(16, 5, 3), models.resnet20((4, 4, 1), 3, norm="batch")
MODEL = models.one_of(*MEMBERS)


def shapes(member, model=MODEL):
    return jax.eval_shape(lambda: model.init(KEY, member))


def test_the_key_of_the_parameters_chooses_the_member():
    assert list(jax.eval_shape(MODEL.init, KEY)) == ["0"]
    for i, member in enumerate(MEMBERS[:2]):
        params = MODEL.init(KEY, i)
        jax.tree.map(np.testing.assert_array_equal, params, {str(i): member.init(KEY)})
        np.testing.assert_array_equal(MODEL.apply(params, X), member.apply(params[str(i)], X))


def test_a_member_with_batch_statistics_gets_the_key_and_the_real_rows():
    def of_member(params, *others):
        return MEMBERS[2].apply(params["2"], *others)

    assert compute_the_same([MODEL.apply, of_member], shapes(2), X, KEY, np.array([True, True, False]))


@pytest.mark.parametrize("options", [{}, {"targets": [1.0, 2.0], "target_shape": (3,)}])
def test_members_and_their_heads_survive_the_wrappers_of_a_comparison(options):
    plan = blueprints.Blueprint(inputs=[[0.5], [2.0]], precision="bfloat16", remat=True, **options)
    model = blueprints.built(plan, MODEL)
    assert members_of(model) == MEMBERS and members_of(MEMBERS[0]) == ()
    assert [path for path in tree.by_path(shapes(1, model)) if model.is_head(path)] == [
        "1/dense_1/bias",
        "1/dense_1/kernel",
    ]
    assert models.dense_head(model, shapes(2, model)).kernel.shape == (64, 3)
    assert jax.eval_shape(model.features_and_logits, shapes(1, model), X)[0].shape == (3, 5)


def test_a_member_beside_a_pretrained_one_still_gets_scaled_pixels():
    pretrained, plain = (models.Model(lambda key: (), lambda params, x, key=None: x) for _ in range(2))
    pretrained = pretrained._replace(normalises_images=True)
    model, white = models.one_of(pretrained, plain), np.full((1, 1), 255, np.uint8)
    assert [model.apply(model.init(KEY, i), white).item() for i in (0, 1)] == [255, 1]


def test_a_new_head_replaces_that_of_the_member():
    params = MODEL.init(KEY, 1)
    head = models.DenseHead(np.zeros((5, 3)), np.arange(3.0))
    np.testing.assert_array_equal(MODEL.apply(models.with_dense_head(MODEL, params, head), X)[0], [0, 1, 2])


@pytest.mark.parametrize(
    ("mistake", "words"),
    [
        (lambda: models.one_of(), "one or more Models"),
        (lambda: models.one_of("two_nn"), "one or more Models"),
        (lambda: models.chain(MEMBERS[0], MODEL), "would hide the members"),
        (lambda: MODEL.init(KEY, 3), "from 0 to 2"),
        (lambda: MODEL.apply(shapes(0) | shapes(1), X), "exactly one"),
        (lambda: MODEL.apply(shapes(0)["0"], X), "exactly one"),
        (lambda: models.one_of(MEMBERS[0], models.from_pair(None, None)).is_head("0/dense_0"), "its head"),
    ],
)
def test_mistakes_are_refused(mistake, words):
    with pytest.raises(ValueError, match=words):
        mistake()
