"""A split model stays in its shards from loading to export, and is evaluated there as on one device."""

import collections
import gc
import json
import shutil
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from helpers import tiny_models
from helpers.cases import cases

from jfed import checkpoint, mesh, models, parallel, run, tree
from jfed._base import _unread
from jfed._jax.equality.digest import digest
from jfed._storage._checkpoints import shards
from jfed.analysis import count
from jfed.experiment._workloads.distributed import placing
from jfed.experiment.training import _beginning
from jfed.models.published import _tensor_files, loading
from jfed.parallel._traced.evaluation import Evaluator

KEY = jax.random.key(0)
CONFIG = {"model_type": "llama", "hidden_size": 64, "intermediate_size": 128, "vocab_size": 128}
CONFIG |= {"num_attention_heads": 4, "num_key_value_heads": 2, "num_hidden_layers": 2}
OPTIONS = {"length": 8, "rounds": 2, "seeds": 1, "local_steps": 1, "batch_size": 8, "devices": 8, "out": "run"}


def bytes_by_device(older):
    gc.collect()
    held = collections.defaultdict(dict)
    for x in jax.live_arrays():
        for shard in x.addressable_shards if id(x) not in older and x.size > 1000 else ():
            held[shard.device][shard.data.unsafe_buffer_pointer()] = shard.data.nbytes
    return [sum(buffers.values()) for buffers in held.values()]


@pytest.mark.parametrize("start", cases("pretrained", further=["from scratch", "resumed", "LoRA", "tuned", "kept"]))
def test_no_device_holds_more_than_its_share_in_any_phase(start, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for module, name in ((_unread, "_SMALL"), (shards, "_FILE"), (_beginning, "_LARGE")):
        monkeypatch.setattr(module, name, 10_000)
    folder = tiny_models.copied(tmp_path, "llama")
    model = models.from_config(json.loads((folder / "config.json").read_text()) | CONFIG | {"head_dim": 16})
    models.save_pretrained(folder, model, model.init(KEY), tokenizer=tiny_models.FOLDER / "llama")
    np.save("tokens.npy", np.arange(900) % 20)
    name = str(folder / "config.json" if start == "from scratch" else folder)
    if start == "resumed":
        run.compare(["fsdp"], name, "tokens.npy", **OPTIONS | {"rounds": 1})
    if start == "kept":
        np.savez("models.npz", **{f"global/{path}": x for path, x in tree.by_path(model.init(KEY)).items()})
    tuned = {"tune": {"learning_rate": [0.01, 0.001]}}
    options = {"LoRA": {"lora": 1}, "tuned": tuned, "kept": {"start_from": "models.npz"}}.get(start, {})
    older, fullest = {id(x): x for x in jax.live_arrays()}, {}

    def watch(home, name):
        function = getattr(home, name)

        def watched(*args, **kwargs):
            fullest[name] = max(fullest.get(name, 0), *bytes_by_device(older), 0)
            result = function(*args, **kwargs)
            fullest[name] = max(fullest[name], *bytes_by_device(older), 0)
            return result

        monkeypatch.setattr(home, name, watched)

    phases = (placing, "first_state"), (placing, "with_root"), (shards, "save"), (_tensor_files, "write")
    for phase in (*phases, *[(checkpoint, "restore")] * (start == "resumed")):
        watch(*phase)
    run.compare(["fsdp"], name, "tokens.npy", resume=start == "resumed", **OPTIONS | options)
    share = (1 if start == "LoRA" else 3) * tree.nbytes(jax.eval_shape(model.init, KEY)) / 8
    assert len(fullest) == {"resumed": 5, "LoRA": 3}.get(start, 4)  # LoRA's checkpoint is one small file
    assert 0.9 < max(fullest.values()) / share < 1.05, fullest


MESHES = {
    "FSDP": ({"data": 4}, True),
    "data": ({"data": 2}, False),
    "tensor": ({"tensor": 2}, False),
    "tensor before data": ({"tensor": 2, "data": 3}, True),
    "pipe": ({"pipe": 2}, False),
    "all three": ({"pipe": 2, "data": 2, "tensor": 2}, True),
}
MODELS = {
    "Llama": lambda: models.from_config(CONFIG),
    "LoRA": lambda: models.lora(*tiny_models.load("gpt2")),
    "transformer": lambda: models.mixed_precision(models.transformer(21, width=8, layers=2, heads=2, context=8)),
}
TOKENS = np.random.default_rng(0).integers(0, 20, (31, 9))
EXAMPLES = {"x": TOKENS[:, :-1], "y": np.where(TOKENS[:, 1:] == 3, -100, TOKENS[:, 1:])}


def on_mesh(model, sizes, fully_sharded):
    batch, devices = tree.take(EXAMPLES, np.arange(24)), mesh.make(tuple(sizes.values()), tuple(sizes))
    options = {"microbatches": 2, "fully_sharded": fully_sharded, "batch": batch, "recompute": False}
    method = parallel.on_mesh(model, optax.sgd(0.1), mesh=devices, **options)
    return method, Evaluator(placing.plan_of(method, model), method.params, models.metrics(model)), batch


@pytest.mark.parametrize(
    ("name", "axes"),
    cases(("Llama", "all three"), further=[(a, b) for a in MODELS for b in MESHES if (a, b) != ("Llama", "all three")]),
)
def test_an_evaluation_on_a_mesh_equals_that_on_one_device(name, axes):
    model = MODELS[name]()
    params = jax.tree.map(lambda x: x + 0.1 * jax.random.normal(KEY, x.shape), model.init(KEY))
    method, evaluator, _ = on_mesh(model, *MESHES[axes])
    found = evaluator.means(method.init(params), EXAMPLES, 29)
    logits, y = model.apply(params, EXAMPLES["x"][:29]), EXAMPLES["y"][:29]
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, np.maximum(y, 0))
    assert found["loss"] == pytest.approx(losses.mean(where=y >= 0), rel=1e-3 if name == "transformer" else 1e-5)
    assert found["accuracy"] == pytest.approx((logits.argmax(-1) == y).mean(where=y >= 0), abs=0.005)


@pytest.mark.slow
def test_an_evaluation_under_fsdp_sends_less_than_half_of_what_training_on_its_tokens_does():
    model = models.from_config(CONFIG | {"vocab_size": 9000})
    method, evaluator, batch = on_mesh(model, {"data": 4}, True)
    state = method.init(model.init(KEY))
    evaluating = count.compiled(jax.jit(evaluator.means).lower(state, batch, 24).compile().as_text()).sent.max()
    training = count.compiled(jax.jit(method.round).lower(state, batch, KEY).compile().as_text()).sent.max()
    assert 0 < evaluating < training / 2


@pytest.mark.parametrize("name", ["gpt2", *tiny_models.slow("llama", "phi3", "gemma3")])
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_unread_weights_are_those_of_pretrained_wherever_they_are_read(name, dtype):
    model, (_, params) = (
        loading._unread_model(tiny_models.FOLDER / name, dtype=dtype),
        tiny_models.load(name, dtype=dtype),
    )
    wrapped = models.rematerialised(models.mixed_precision(model))
    assert "params" not in vars(model) | vars(wrapped)
    everywhere = jax.NamedSharding(mesh.make(2), jax.P())
    placed = _unread.placed(wrapped.init, KEY, jax.tree.map(lambda _: everywhere, params))
    for found in (model.params, jax.jit(wrapped.init)(KEY), placed):
        assert jax.tree.all(jax.tree.map(lambda x, y: x.dtype == y.dtype and np.array_equal(x, y), found, params))


def test_the_checksum_of_a_program_covers_its_unread_weights(tmp_path):
    model, params = tiny_models.load("gpt2")
    models.save_pretrained(tmp_path / "same", model, params)
    params["block_0"]["mlp_in"]["bias"] += 1e-3
    models.save_pretrained(tmp_path / "other", model, params)
    folders = tiny_models.FOLDER / "gpt2", tmp_path / "same", tmp_path / "other"
    first, same, other = (digest(jax.make_jaxpr(loading._unread_model(folder).init)(KEY)) for folder in folders)
    assert first == same != other


@pytest.mark.parametrize("method", cases(further=["fsdp", "tensor", "mesh", "pipeline:microbatches=2"]))
@pytest.mark.parametrize("options", [{}, {"precision": "bfloat16", "remat": True}])
def test_a_frozen_model_from_its_files_trains_and_merges_as_a_loaded_one(method, options, tmp_path, monkeypatch):
    """Beside a ring, which needs the whole model, a comparison loads it."""
    monkeypatch.chdir(tmp_path)
    np.save("tokens.npy", np.arange(900) % 20)
    options = OPTIONS | options | {"devices": 2, "lora": 2, "model": str(tiny_models.FOLDER / "llama")}
    run.compare({"it": method}, train="tokens.npy", **options | {"rounds": 1})
    shutil.copytree("run", "continued")
    run.compare({"it": method}, train="tokens.npy", resume=True, **options)
    run.compare({"it": method, "ring": "ring"}, train="tokens.npy", resume=True, **options | {"out": "continued"})
    run.compare({"it": method, "ring": "ring"}, train="tokens.npy", **options | {"out": "loaded"})
    for file in ("model/model.safetensors", "adapter/adapter_model.safetensors"):
        assert len({Path(out, "it", file).read_bytes() for out in ("run", "continued", "loaded")}) == 1


@pytest.mark.parametrize(("method", "options"), cases(further=[("fsdp", {"lora": 2}), ("single", {})]))
def test_a_run_does_not_resume_from_other_pretrained_weights_in_the_same_folder(method, options, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("tokens.npy", np.arange(900) % 20)
    folder, (model, params) = tiny_models.copied(tmp_path, "gpt2"), tiny_models.load("gpt2")
    options = OPTIONS | options | {"devices": 2, "resume": True}
    run.compare([method], str(folder), "tokens.npy", **options | {"rounds": 1})
    params["block_0"]["mlp_in"]["bias"] += 1e-3
    models.save_pretrained(folder, model, params)
    with pytest.raises(ValueError, match="the weights in the folder of its pretrained model"):
        run.compare([method], str(folder), "tokens.npy", **options)


@pytest.mark.slow
def test_a_split_model_starts_from_the_values_in_a_kept_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(_unread, "_SMALL", 100)
    np.save("tokens.npy", np.arange(900) % 20)
    params = jax.tree.map(lambda x: 1.5 * x, tiny_models.load("llama")[1])
    np.savez("models.npz", **{f"global/{path}": x for path, x in tree.by_path(params).items()})
    options = OPTIONS | {"devices": 2, "model": str(tiny_models.FOLDER / "llama"), "train": "tokens.npy"}
    losses = [
        run.compare([method], start_from=start, **options | {"out": method})[method]["loss"]
        for method, start in (("fsdp", "models.npz"), ("single", params), ("ring", None))
    ]
    np.testing.assert_allclose(losses[0], losses[1], rtol=1e-5)
    assert not np.allclose(losses[0], losses[2], rtol=1e-3)


@pytest.mark.slow
def test_the_merged_model_of_lora_can_be_left_out(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("tokens.npy", np.arange(900) % 20)
    run.compare(["fsdp"], str(tiny_models.FOLDER / "gpt2"), "tokens.npy", lora=2, merge_lora=False, **OPTIONS)
    assert Path("run/fsdp/adapter").is_dir() and not Path("run/fsdp/model").exists()


@pytest.mark.slow
def test_a_quantised_frozen_model_trains_under_fsdp(tmp_path, monkeypatch):
    pytest.importorskip("qwix")
    monkeypatch.chdir(tmp_path)
    np.save("tokens.npy", np.arange(900) % 20)
    model = f"{tiny_models.FOLDER / 'llama'}:bits=8"
    result = run.compare(["fsdp", "tensor"], model, "tokens.npy", lora=2, **OPTIONS | {"devices": 2})
    np.testing.assert_allclose(result["fsdp"]["loss"], result["tensor"]["loss"], rtol=1e-5)
    assert result["fsdp"]["loss"][0, 1] < result["fsdp"]["loss"][0, 0]
