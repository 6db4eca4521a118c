"""`compare` trains a language model on a corpus, by strategies and by federated methods."""

import json
import re
import warnings
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from helpers import cluster_processes, tiny_models
from helpers.own_models import assert_close

from jfed import data, experiment, messages, models, parallel, report, run
from jfed._host import _machine
from jfed.data import _corpus
from jfed.experiment import _strategies
from jfed.experiment._workloads.text import reading
from jfed.experiment._workloads.text.windows import Windows

slow = pytest.mark.slow
TOKENS = np.cumsum(np.random.default_rng(0).integers(1, 4, 41 * 6), dtype=np.uint16) % 23
SMALL = "transformer:width=8,layers=2,heads=2"
OPTIONS = {"length": 6, "rounds": 2, "seeds": 1, "local_steps": 3, "batch_size": 8, "learning_rate": 0.02}
RECIPE = {"optimizer": "adamw:eps=1e-3", "weight_decay": 0.5, "clip": 0.3, "warmup": 2, "lr_schedule": "cosine:0.1"}
PROSE = "".join(row["text"] + "\n" for row in data.speeches(roles=1)[:12])


class Bigram(nn.Module):
    vocab_size: int = 5

    @nn.compact
    def __call__(self, x):
        return nn.Dense(self.vocab_size)(jnp.tanh(nn.Dense(8)(nn.Embed(self.vocab_size, 8)(x))))


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    TOKENS.tofile("tokens.bin")
    (tmp_path / "input.txt").write_text(PROSE)


def compared(methods, model=Bigram, train="tokens.bin", **values):
    return run.compare(methods, model, train, **{"out": "run", "devices": 4} | OPTIONS | values)


def by_a_loop(model, seed=0):
    """The parameters and the validation loss after six steps with `RECIPE`, which reach a second epoch."""
    x, y = (TOKENS[first:][: 40 * 6].reshape(40, 6).astype(int) for first in (0, 1))
    order = parallel.batches(8, key=jax.random.fold_in(jax.random.key(seed), 6))

    def loss(params, x, y):
        return optax.softmax_cross_entropy_with_integer_labels(model.apply(params, x), y).mean()

    params = model.init(jax.random.split(jax.random.key(seed))[0])
    rate, matrices = (
        optax.warmup_cosine_decay_schedule(0, 0.02, 2, 6, 0.002),
        jax.tree.map(lambda x: x.ndim > 1, params),
    )
    optimizer = optax.chain(
        optax.clip_by_global_norm(0.3), optax.adamw(rate, eps=1e-3, weight_decay=0.5, mask=matrices)
    )
    state, gradient, update = optimizer.init(params), jax.jit(jax.grad(loss)), jax.jit(optimizer.update)
    for step in range(6):
        rows = np.asarray(order(data.population(np.arange(36), [36]), None, step))
        updates, state = update(gradient(params, x[rows], y[rows]), state, params)
        params = jax.tree.map(np.add, params, updates)
    return params, float(loss(params, x[36:], y[36:]))


BIGRAM = models.from_linen(Bigram(23), np.zeros((1, 6), int))
EXACT = [
    "single:accumulate=2",
    "data_parallel:all_reduce=doubling",
    "zero1",
    "zero2:accumulate=2",
    "fsdp",
    "tensor",
    "mesh:pipe=2,fsdp=true,schedule=zb_h1",
    "mesh:tensor=2,all_reduce=ring,accumulate=2",
    "pipeline:devices=2,microbatches=4,schedule=interleaved",
    "local_sgd:devices=1,accumulate=4",
]


@pytest.mark.parametrize("name", ["ring", *tiny_models.slow(*EXACT)])
def test_an_exact_strategy_equals_a_plain_loop(name):
    result = compared({"it": name}, **RECIPE, seeds=2, keep_models=True)
    params, loss = by_a_loop(BIGRAM, seed=1)
    assert_close(experiment.load_model("run", "it", seed=1, model=Bigram)[1], params)
    curves = {column: x[1, -1] for column, x in result["it"].items()}
    assert (curves["loss"], curves["perplexity"]) == pytest.approx((loss, np.exp(loss)), rel=1e-5)
    assert curves["trained_tokens"] == 6 * 8 * 6 and curves["bytes_sent"] == 6 * curves["step_bytes"]
    assert curves["seconds_on_ethernet"] == 6 * curves["step_seconds_ethernet"]
    table = result.table(style="markdown")
    assert all(title in table for title in ("validation loss", "perplexity", "tokens a second", "memory, MB"))
    assert "216 training tokens" in table and "equally many" not in table
    assert ("bubble, %" in table) == ("pipe" in name)


@slow
@pytest.mark.parametrize("name", [name for name in _strategies.__all__ if "loco" in name] + ["asynchronous"])
def test_the_other_strategies_learn_from_as_many_tokens(name):
    curves = compared([name], devices=2, rounds=12, every=6)[name]
    assert curves["loss"][0, -1] < 0.92 * np.log(23) and curves["trained_tokens"][0, -1] == 36 * 8 * 6


@slow
@pytest.mark.parametrize("name", ["diloco", "streaming_diloco"])
def test_workers_of_two_devices_train_as_workers_of_one(name):
    result = compared({"one": f"{name}:devices=2", "two": f"{name}:tensor=2"}, Bigram(24), **RECIPE)
    np.testing.assert_allclose(result["two"]["loss"], result["one"]["loss"], rtol=1e-5)
    assert result["two"]["device_bytes"] < result["one"]["device_bytes"]
    assert result["two"]["step_bytes"] > result["one"]["step_bytes"]  # with what the compiler sends within a worker


@slow
def test_a_run_goes_on_at_the_same_token_on_another_mesh(monkeypatch):
    def log_until_round_2(run, row, log=experiment.recording.report.log):
        if row["round"] == 2:
            raise KeyboardInterrupt
        log(run, row)

    with monkeypatch.context() as patches, pytest.raises(KeyboardInterrupt):
        patches.setattr(experiment.recording.report, "log", log_until_round_2)
        compared({"lm": "ring"}, **RECIPE)
    with pytest.raises(ValueError, match="give --accept-changes"):
        compared({"lm": "fsdp"}, **RECIPE, resume=True)
    first = (Path("run/lm/metrics.jsonl")).read_text()
    compared({"lm": "mesh:pipe=2,tensor=2"}, **RECIPE, resume=True, accept_changes=True, keep_models=True)
    assert first and Path("run/lm/metrics.jsonl").read_text().startswith(first)
    assert_close(experiment.load_model("run", "lm", model=Bigram)[1], by_a_loop(BIGRAM)[0])


@slow
def test_a_change_deep_in_a_streamed_corpus_is_noticed(monkeypatch):
    monkeypatch.setattr(reading, "_IN_MEMORY", 10)
    tuned = compared(["ring"], learning_rate=None, tune={"learning_rate": [1e-6, 0.02]})
    assert tuned.cell("ring").tuned == {"learning_rate": 0.02}
    np.where(np.arange(len(TOKENS)) == 100, 22 - TOKENS, TOKENS).tofile("tokens.bin")
    with pytest.raises(ValueError, match="train tokens was"):
        compared(["ring"], learning_rate=None, tune={"learning_rate": [1e-6, 0.02]}, resume=True)


def test_clients_of_a_large_corpus_take_its_next_windows_in_each_round(monkeypatch):
    monkeypatch.setattr(reading, "_IN_MEMORY", 10)
    options = {"num_clients": 2, "local_steps": 1, "rounds": 4, "learning_rate": 1.0, "devices": None, "every": 4}
    result = compared(["fedavg"], **options, keep_models=True)
    windows = {name: TOKENS[first:][: 40 * 6].reshape(40, 6).astype(int) for first, name in enumerate("xy")}
    params, loss = BIGRAM.init(jax.random.split(jax.random.key(0))[0]), models.cross_entropy(BIGRAM)
    gradient = jax.jit(jax.grad(lambda params, batch: loss(params, batch).mean()))
    for first in (0, 8, 10, 0):  # of each client's 18 windows
        batch = {name: x[np.r_[first : first + 8, 18 + first : 26 + first]] for name, x in windows.items()}
        params = jax.tree.map(np.subtract, params, gradient(params, batch))
    assert_close(experiment.load_model("run", "fedavg", model=Bigram)[1], params)
    assert result["fedavg"]["trained_tokens"][0, -1] == 4 * 2 * 8 * 6


@slow
def test_federated_methods_stand_beside_strategies_and_the_table_says_who_saw_more():
    rows = [{"text": line, "author": f"author {i % 3}"} for i, line in enumerate(PROSE.splitlines())]
    Path("posts.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    methods = {"ring": "ring", "fedavg": "fedavg:local_steps=None", "ditto": "ditto"}
    result = compared(methods, train="posts.jsonl", tokenizer="bytes", client="author", optimizer="adamw", warmup=0.5)
    tokens = json.loads(Path("run/data.json").read_text())["parts"]["train"] * 6
    assert result["fedavg"]["trained_tokens"][0].tolist() == [tokens, 2 * tokens]
    assert all(result[name]["loss"][0, 1] < result[name]["loss"][0, 0] for name in methods)
    assert "have not trained on equally many tokens" in result.table()


@slow
@pytest.mark.parametrize(
    ("method", "lora"), [("mesh:tensor=2,fsdp=true", None), ("ring", 2), ("fsdp", 2), ("fedavg", 2)]
)
def test_a_pretrained_model_is_exported_as_it_was_evaluated(method, lora):
    folder, where = tiny_models.FOLDER / "gpt2", {"devices": None, "num_clients": 2} if method == "fedavg" else {}
    result = compared({"lm": method}, str(folder), "input.txt", test="input.txt", lora=lora, **where)
    tokens = np.array([*data.tokenizer(folder).encode(PROSE), data.tokenizer(folder).end])
    examples = {name: tokens[first:][: (len(tokens) - 1) // 6 * 6].reshape(-1, 6) for first, name in enumerate("xy")}
    loaded = [models.pretrained(folder), models.pretrained("run/lm/model")]
    loaded += [models.load_adapter("run/lm/adapter")] if lora else []
    before, *after = (float(models.cross_entropy(model)(params, examples).mean()) for model, params in loaded)
    assert after == pytest.approx([result["lm"]["loss"][0, -1]] * len(after), rel=1e-5) and after[0] < before


@slow
@pytest.mark.parametrize("tokenizer", ["characters", "bytes"])
def test_the_transformer_of_jfed_is_exported_as_a_gpt_2_with_its_tokenizer(tokenizer):
    compared(["single"], SMALL, "input.txt", tokenizer=tokenizer, keep_models=True)
    (model, params), (exported, weights) = experiment.load_model("run", "single"), models.pretrained("run/single/model")
    tokens = [sorted(set(PROSE)).index(letter) if tokenizer == "characters" else ord(letter) for letter in "A lit\n"]
    reader = data.tokenizer("run/single/model")
    assert reader.encode("A lit\n") == tokens and reader.decode(tokens) == "A lit\n"
    x = np.array([tokens])
    np.testing.assert_allclose(exported.apply(weights, x), model.apply(params, x), atol=2e-5)
    rows = [{"text": PROSE}, {"text": "A lit"}]
    np.testing.assert_array_equal(*(_corpus.read(rows, tokenizer=one).tokens for one in (reader, tokenizer)))
    if tokenizer == "characters":
        with pytest.raises(ValueError, match="no token for 'é'"):
            _corpus.read([{"text": "A lité"}], tokenizer=reader)


@slow
def test_an_exported_transformer_stops_at_the_token_that_ended_its_documents():
    folder = str(tiny_models.FOLDER / "gpt2")
    compared(["single"], SMALL, "input.txt", tokenizer=folder, keep_models=True)
    end = _corpus.read("input.txt", tokenizer=data.tokenizer(folder)).tokens[-1]
    assert json.loads(Path("run/single/model/config.json").read_text())["eos_token_id"] == [end]


@slow
def test_small_changes_of_lora_survive_the_export_of_a_model_in_bfloat16():
    compared(["single"], f"{tiny_models.FOLDER / 'gpt2'}:dtype=bfloat16", "input.txt", lora=2, learning_rate=1e-5)
    kernel = np.asarray(models.pretrained("run/single/model")[1]["block_0"]["value"]["kernel"])
    assert np.mean(kernel != kernel.astype(jnp.bfloat16)) > 0.9


def test_windows_stay_within_their_clients_and_the_last_are_held_out():
    train, held = Windows.of(np.arange(40), np.array([0, 4, 26, 40]), 3).split(3)
    assert held.population().examples["x"][:, 0].tolist() == [19, 22, 35] and train.size.tolist() == [1, 5, 3]
    assert held.population(2).size.tolist() == [0, 2, 0]
    assert train.source().load(2)["y"].tolist() == train.population().examples["y"][6:].tolist()
    assert train.source().load(2)["y"].tolist() == [[27, 28, 29], [30, 31, 32], [33, 34, 35]]


@pytest.mark.parametrize(
    ("values", "message"),
    [
        (
            {"model": Bigram(22)},
            "has the token id 22, but the model has only 22 logits. Let the model take an argument vocab_size",
        ),
        ({"train": "wide.bin"}, "token_dtype=.?uint32"),
        ({"batch_size": 40}, "36 windows of 6 tokens to train on, fewer than a batch"),
        ({"length": 300}, "246 tokens are not enough for an example"),
        ({"length": 200}, "one to test on"),
        ({"label": "y", "tokenizer": "bytes"}, "label.*not for the corpus"),
        ({"train": "shakespeare", "length": None, "test_tokens": 5}, "Give a tokenizer too"),
        ({"model": str(tiny_models.FOLDER / "gpt2"), "tokenizer": "bytes"}, "was trained with its own"),
        ({"hold_out": 0}, "hold_out"),
        ({"model": "llama:width=10,heads=4"}, "4 heads must divide its width of 10"),
        ({"model": "gpt2:key_heads=2"}, "takes no argument key_heads"),
        ({"gradient_accumulation_steps": 2, "accumulate": 2}, "`accumulate` also sets the number of microbatches"),
        ({"model": "two_nn"}, "no logits for each token"),
        ({"model": "distilgpt2"}, "its owner, as in openai-community/gpt2"),
        ({"num_clients": 3}, "draws its batches from all examples"),
        ({"seq_len": 3}, "do you mean length"),
        ({"optimizer": "adamw:b1=0.8"}, "Give the option momentum"),
        ({"optimizer": "adamw:learning_rate=0.1"}, "Give the option learning_rate"),
        ({"optimizer": lambda learning_rate: optax.adamw(learning_rate), "weight_decay": 0.1}, "ignore weight_decay"),
        ({"lr_schedule": optax.cosine_decay_schedule(1e-3, 100)}, "must begin at 1, not 0.001"),
        ({"methods": ["pipeline"], "accumulate": 2}, "into 2 accumulation steps of 8 microbatches"),
        ({"optimizer": "adamx"}, "do you mean adam"),
        ({"optimizer": optax.adam(0.1)}, "learning_rate.*not used by any method"),
        ({"methods": ["mesh:data=2,pipe=3"]}, "axes multiply to 6 devices, and there are 4. Give devices=6"),
        ({"model": "transformer:width=65536,layers=1"}, r"a step of ring needs .* No mesh of these devices fits"),
    ],
)
def test_what_cannot_train_is_refused_before_anything_is_written(values, message, tmp_path):
    TOKENS.astype(np.uint32).tofile("wide.bin")
    with pytest.raises(ValueError, match=message):
        compared(**{"methods": ["ring"]} | values)
    assert not (tmp_path / "run").exists()


@slow
def test_activations_that_do_not_fit_do_with_the_microbatches_that_are_named(monkeypatch):
    monkeypatch.setattr(_machine, "host_memory", lambda: 2e5)
    options = {"train": "input.txt", "batch_size": 128, "devices": 1, "rounds": 1}
    with pytest.raises(ValueError, match=r"Use mesh:microbatches=\d+, which fits") as refusal:
        compared(["single"], **options)
    assert compared({"it": re.findall(r"mesh:\w+=\d+", str(refusal.value))[0]}, **options)["it"]["device_bytes"] < 2e5


def test_the_characters_of_private_texts_void_a_guarantee():
    with pytest.raises(ValueError, match="tokenizer=bytes"):
        compared(["fedavg"], train="input.txt", devices=None, num_clients=4, privacy="central:8")


@slow
@pytest.mark.parametrize("how", ["--together", ""])
def test_two_processes_train_the_strategies_together_or_apart_and_resume(how):
    line = f"-m jfed compare --data tokens.bin --model {SMALL} --length 6 --batch-size 8 --local-steps 3 --devices 2"
    line += (
        " --optimizer sgd --tune learning_rate=1e-6,0.1 --seeds 2 --keep-models --methods single ring fsdp --out run"
    )
    for further in ("--rounds 1", "--rounds 2 --resume"):
        cluster_processes.ended(
            *cluster_processes.tasks(*f"{line} {how} {further}".split(), XLA_FLAGS="", cwd=Path.cwd())
        )
    result = report.read_comparison("run")
    for name in ("ring", "fsdp"):
        np.testing.assert_allclose(result[name]["loss"], result["single"]["loss"], rtol=1e-5)
        assert_close(*(experiment.load_model("run", one, seed=1)[1] for one in (name, "single")))
        assert json.loads(Path(f"run/{name}/seed_0/summary.json").read_text())["step_bytes"] > 0
        assert_close(*(models.pretrained(f"run/{one}/seed_1/model")[1] for one in (name, "single")))


def test_a_foreign_tokenizer_is_refused_also_if_only_two_words_differ(tmp_path):
    def read(tokenizer, **options):
        options |= {"train": "input.txt", "length": 6, "tokenizer": str(tokenizer)}
        return reading.read(options, [str(tiny_models.FOLDER / "gpt2")]).text.tokenizer

    def with_reversed(count):
        """A copy of the model's tokenizer, whose last tokens have their numbers in reverse."""
        folder = tiny_models.copied(tmp_path / str(count), "gpt2")
        content = json.loads((folder / "tokenizer.json").read_text())
        last = list(content["model"]["vocab"].items())[50 - count :]
        content["model"]["vocab"] |= {token: last[~i][1] for i, (token, _) in enumerate(last)}
        (folder / "tokenizer.json").write_text(json.dumps(content))
        return folder

    foreign, alike = with_reversed(40), with_reversed(0)
    with pytest.raises(ValueError, match="gpt2 was trained with other token ids .* Leave out the tokenizer"):
        read(foreign)
    with warnings.catch_warnings(action="error", category=messages.DoubtfulModel):
        assert read(alike) == str(alike)
    with pytest.raises(ValueError, match="other token ids than this tokenizer's for 2 of its 50"):
        read(with_reversed(2))
