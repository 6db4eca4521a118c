"""The bigram of a comparison, and how its texts are cut when it resumes."""

import json

import jax
import numpy as np
import pytest
from helpers.small_comparisons import cells_of

from jfed import data, models, run
from jfed.experiment import _bigram


def test_the_bigram_equals_a_table_that_is_tested_like_any_model():
    draw = np.random.default_rng(0)
    train, test = ({"x": draw.integers(0, n, (20, 3)), "y": draw.integers(-1, 8, (20, 3))} for n in (7, 9))
    test["y"][:3] = 8  # which training lacks
    pairs = [(v, w) for v, w in zip(train["x"].flat, train["y"].flat, strict=True) if w >= 0]
    table = np.zeros((9, 9))
    for v, w in np.ndindex(9, 9):
        after = [second for first, second in pairs if first == v]
        alone = (sum(second == w for _, second in pairs) + 1) / (len(pairs) + 9)
        table[v, w] = (max(after.count(w) - 0.6, 0) + 0.6 * len({*after}) * alone) / len(after) if after else alone
    metrics = models.next_word_metrics(models.from_pair(lambda key: (), lambda logits, x: logits[x]))
    found = _bigram.bigram_counts(data.population(train, [5, 15]), test, 9, 0.6)
    for name, (totals, counts) in jax.jit(metrics)(np.log(table), test).items():
        assert found[name] == pytest.approx(np.sum(totals) / np.sum(counts), rel=1e-5)


def test_the_bigram_needs_words():
    with pytest.raises(ValueError, match="it predicts words"):
        cells_of(["bigram", "fedavg"], uplink="sign", lr_schedule="cosine")[0].made()


@pytest.mark.slow
def test_a_folder_resumes_only_with_its_texts_cut_as_they_were(tmp_path):
    posts = [{"who": str(i % 2), "post": "我们今天去学校。"} for i in range(10)]
    (tmp_path / "posts.jsonl").write_text("\n".join(map(json.dumps, posts)))

    def vocabulary(out, **options):
        options |= {"text": "post", "client": "who", "seeds": 1, "every": 1, "out": tmp_path / out, "resume": True}
        result = run.compare(["bigram"], "word_lstm:embedding=2,hidden=2", tmp_path / "posts.jsonl", **options)
        assert result.final("bigram") == 1
        return len(json.loads((tmp_path / out / "vocabulary.json").read_text())) - 2

    assert vocabulary("new", rounds=1) == vocabulary("new", rounds=2) == 7
    assert vocabulary("old", rounds=1, characters=False) == 1
    with pytest.raises(ValueError, match="vocabulary_size was 3, is 9"):
        vocabulary("old", rounds=2)
    assert vocabulary("old", rounds=2, characters=False) == 1
