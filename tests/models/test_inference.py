"""One call classifies, embeds or completes strings."""

import dataclasses

import jax
import numpy as np
import pytest
from helpers import tiny_models

from jfed import data, models

TEXTS = ["to be, or not to be", "ay", "that is it"]


def test_texts_get_their_classes_by_name_in_their_order():
    (model, params), tokenizer = (
        tiny_models.load("bert", classes=("c", "a", "b")),
        data.tokenizer(tiny_models.FOLDER / "bert"),
    )
    logits = np.asarray(jax.jit(model.apply)(params, tokenizer.batch(TEXTS, 24)))
    found = models.classify(model, params, tokenizer, TEXTS, batch_size=2)
    np.testing.assert_allclose(found.scores, jax.nn.softmax(logits), atol=1e-6)
    assert found.labels == ["cab"[i] for i in logits.argmax(1)]
    several = dataclasses.replace(model, config=model.config | {"problem_type": "multi_label_classification"})
    found = models.classify(several, params, tokenizer, TEXTS, batch_size=2)
    np.testing.assert_allclose(found.scores, 1 / (1 + np.exp(-logits)), atol=1e-6)
    assert found.labels == [[name for name, x in zip("cab", row, strict=True) if x > 0] for row in logits]


@pytest.mark.slow
def test_a_text_that_is_too_long_is_cut_and_pairs_are_read():
    (model, params), tokenizer = tiny_models.load("bert"), data.tokenizer(tiny_models.FOLDER / "bert")
    for texts in (["no more" * 20], [("to be", "or not")]):
        wanted = model.features(params, tokenizer.batch(texts, 40))
        np.testing.assert_allclose(models.embed(model, params, tokenizer, texts), wanted, atol=1e-5)


def test_a_question_is_answered_by_the_template_and_the_settings_of_generation(tmp_path):
    (model, params), tokenizer = tiny_models.load("llama"), data.tokenizer(tiny_models.FOLDER / "llama")
    prompt = tokenizer.encode([{"role": "user", "content": "who"}])
    (whole,) = models.generate(model, params, [prompt], tokens=8, repetition_penalty=9.0, end=[-1, -1])
    folder = tiny_models.copied(tmp_path, "llama")
    tiny_models.update(
        folder / "generation_config.json", eos_token_id=[2, whole[6]], repetition_penalty=9.0, num_beams=4
    )
    with pytest.warns(UserWarning, match="ignores num_beams"):
        found = models.complete(*models.pretrained(folder), data.tokenizer(folder), "who", tokens=8)
    assert found == [tokenizer.decode(whole[:6])] != [tokenizer.decode(whole)]


@pytest.mark.parametrize(
    ("call", "texts", "words"),
    [
        (models.classify, TEXTS, "load it with classes="),
        (models.embed, ["a", float("nan")], "text 1 is nan"),
        (models.embed, {"text": TEXTS}, "give one column"),
        (models.embed, [[5, 6]], "is not a text"),
        (models.complete, [], "at least one text"),
        (models.complete, ["a", ""], "text 1 is empty"),
    ],
)
def test_mistakes_name_their_fix(call, texts, words):
    with pytest.raises(ValueError, match=words):
        call(*tiny_models.load("gpt2"), data.tokenizer(tiny_models.FOLDER / "gpt2"), texts)
