"""A dry run predicts what strategies need from shapes alone, and the same count chooses and refuses plans."""

import functools
import itertools
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from helpers import tiny_models
from helpers.cases import cases

from jfed import models, run, tree
from jfed._base import _tracing, _unread
from jfed._host import _hardware, _machine
from jfed.experiment import _strategies, command
from jfed.experiment._workloads.distributed import costs
from jfed.experiment._workloads.text.workload import _OnDevices
from jfed.parallel.mesh import _choosing
from jfed.parallel.mesh._forecast import Forecast

LLAMA = {"model_type": "llama", "hidden_size": 64, "intermediate_size": 256, "vocab_size": 128}
LLAMA |= {"num_attention_heads": 4, "num_hidden_layers": 2}
OPTIONS = {"length": 16, "batch_size": 8, "devices": 4, "rounds": 1, "local_steps": 1, "seeds": 1, "out": "run"}
BATCH = dict.fromkeys("xy", jax.ShapeDtypeStruct((4, 32), np.int32))
A100 = _hardware.KNOWN["a100"]
UNITS = {"B": 1, "kB": 1e3, "MB": 1e6, "GB": 1e9, "TB": 1e12}


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    np.save("tokens.npy", np.arange(2000) % 20)
    Path("config.json").write_text(json.dumps(LLAMA))


def sizes_in(text, method):
    (line,) = [line for line in text.splitlines() if re.match(rf" +{re.escape(method)} +\d", line)]
    return [float(number) * UNITS[unit] for number, unit in re.findall(r"([\d.]+) ([kMGT]?B)", line)]


def test_it_counts_a_model_that_this_machine_could_not_hold_and_writes_nothing(capsys):
    config = LLAMA | {"hidden_size": 2**15, "intermediate_size": 2**15, "num_hidden_layers": 4}
    Path("config.json").write_text(json.dumps(config))
    assert run.compare(["ring", "fsdp"], "config.json", "tokens.npy", dry_run="H100", **OPTIONS) is None
    text, weights = capsys.readouterr().out, 4 * 4 * 7 * 2**30
    loading, training, *_, available, sent = sizes_in(text, "fsdp")
    assert loading == pytest.approx(3 * weights / 4, rel=0.01) and training > 4 * weights / 4
    assert available == pytest.approx(63.75e9, rel=0.01) and sent > 2 * weights * 3 / 4
    assert sizes_in(text, "ring")[-1] == pytest.approx(2 * weights * 3 / 4, rel=0.01)
    assert "ring does not fit. No mesh of these devices fits" in text and not Path("run").exists()


def test_it_reads_no_weight_of_a_pretrained_model(tmp_path, monkeypatch, capsys):
    folder = tiny_models.copied(tmp_path, "llama")
    monkeypatch.setattr("jfed._base._unread.Unread.__array__", None)
    command.compare(f"--data tokens.npy --model {folder} --length 8 --devices 2 --methods fsdp --dry-run".split())
    assert re.search(r"Predicted for CPU.*fsdp +2 .* yes ", capsys.readouterr().out, re.DOTALL)


def test_a_frozen_model_stays_unread_and_counts_as_it_would_lie(capsys, monkeypatch):
    model = models.from_config(LLAMA | {"vocab_size": 1024})
    weights = tree.nbytes(params := model.init(jax.random.key(0)))
    models.save_pretrained("frozen", model, params, tokenizer=tiny_models.FOLDER / "llama")
    read, whole = [], _unread.Unread.__array__
    monkeypatch.setattr(_unread.Unread, "__array__", lambda x, *a, **k: read.append(x.ndim) or whole(x, *a, **k))
    for name in ("ring", "fsdp"):
        run.compare([name], "frozen", "tokens.npy", lora=1, dry_run="a100", **OPTIONS)
    text = capsys.readouterr().out
    assert set(read) == {1}
    assert [sizes_in(text, name)[0] / weights for name in ("ring", "fsdp")] == pytest.approx([1, 0.25], rel=0.1)


@pytest.mark.parametrize("name", cases("zero2", further=[name for name in _strategies.__all__ if name != "zero2"]))
def test_every_strategy_has_a_row(name, capsys):
    run.compare(
        [name],
        "config.json",
        "tokens.npy",
        dry_run="v5e",
        **OPTIONS | {"local_steps": 4, "batch_size": 16, "devices": 2},
    )
    loading, training, *_ = sizes_in(capsys.readouterr().out, name)
    weights = tree.nbytes(jax.eval_shape(models.from_config(LLAMA).init, jax.random.key(0)))
    assert min(loading, training) > 0.99 * 3 * weights / 2


@pytest.mark.parametrize(
    ("values", "share", "sent"),
    cases(
        further=[
            ("workers=2,fsdp=true", 1 / 2, 3 / 2 + 1 / 2 / 4),
            ("workers=2", 1, 1 + 1 / 4),
            ("workers=8", 2, 3 / 2 / 4),
        ]
    ),
)
def test_the_row_of_diloco_has_the_workers_of_a_device_and_their_messages(values, share, sent, capsys):
    """A device holds a share of a worker's model and Adam's state, and of the global model and its momentum."""
    Path("config.json").write_text(json.dumps(LLAMA | {"hidden_size": 1024, "intermediate_size": 1024}))
    run.compare({"it": f"diloco:{values}"}, "config.json", "tokens.npy", dry_run="a100", **OPTIONS | {"local_steps": 4})
    (line,) = [line for line in capsys.readouterr().out.splitlines() if " yes " in line]
    loading, training, *_, found = (float(x) * UNITS[unit] for x, unit in re.findall(r"([\d.]+) ([kMGT]?B)", line))
    weights = 4 * (14 * 1024**2 + 2 * 128 * 1024)
    held = weights * (3 * share + 2 * min(share, 1))
    assert held <= training <= 2.5 * held and found == pytest.approx(sent * weights, rel=0.05)
    assert 0.99 * (held - share * weights) <= loading - min(share, 1) * weights <= 1.01 * held


@pytest.mark.slow
def test_the_row_of_gossip_has_the_bytes_for_one_partner(capsys):
    run.compare(["gossip_diloco"], "config.json", "tokens.npy", dry_run="a100", **OPTIONS)
    weights = tree.nbytes(jax.eval_shape(models.from_config(LLAMA).init, jax.random.key(0)))
    assert sizes_in(capsys.readouterr().out, "gossip_diloco")[-1] == pytest.approx(weights, rel=0.01)


@pytest.mark.parametrize(
    ("method", "value", "words"),
    [("fsdp", "a1000", "Give one of t4, l4, a100_40gb"), ("fedavg", True, "fedavg is not one")],
)
def test_what_it_cannot_count_is_refused(method, value, words):
    options = {name: x for name, x in OPTIONS.items() if name != "devices" or method == "fsdp"}
    with pytest.raises(ValueError, match=words):
        run.compare([method], "config.json", "tokens.npy", dry_run=value, **options)


def test_programs_are_traced_for_the_named_accelerator_only_during_a_dry_run():
    traced = jax.jit(lambda: _machine.on_accelerator() + 2 * _machine.host_runs_loops())
    with _tracing.changed(absent=A100):
        assert traced() == 3 and _machine.device_memory() == A100.memory
    with _tracing.changed(absent=_hardware.KNOWN["v5e"]):
        assert traced() == 1
    assert traced() == 0


@functools.cache
def job():
    model = models.from_config(LLAMA)
    return models.cross_entropy(model), optax.adam(0.1), model, 4, BATCH


@functools.cache
def forecast_of(choice, accelerator=A100):
    with _tracing.changed(absent=accelerator):
        return Forecast(_strategies.mesh(*job(), **choice.options()), job()[2], BATCH)


def test_the_predicted_time_is_that_of_the_products_and_of_the_messages():
    time = forecast_of(_choosing.Choice(4, 1, 1, False, 1)).time(A100)
    weights = 2 * (4 * 64 * 64 + 3 * 64 * 256) + 64 * 128
    flops = 32 * (6 * weights + 12 * 2 * 64 * 32)
    assert time.computing * A100.rates.float32 / 2 == pytest.approx(flops)
    assert time.sending["data"] * A100.link == pytest.approx(1.5 * 4 * (weights + 64 * 128 + 5 * 64), rel=0.001)


def test_a_product_takes_the_rate_of_its_dtype_and_a_t4_is_fast_only_in_float16():
    def seconds(precision, name):
        model = models.mixed_precision(job()[2], precision)
        with _tracing.changed(absent=_hardware.KNOWN["t4"]):
            method = _strategies.mesh(models.cross_entropy(model), optax.sgd(0.1), model, 1, BATCH, data=1)
            return Forecast(method, model, BATCH).time(_hardware.KNOWN[name]).computing

    full = seconds("float32", "t4")
    assert seconds("float16", "t4") == pytest.approx(full * 8.1 / 65, rel=0.05)
    assert seconds("bfloat16", "t4") == pytest.approx(full, rel=0.05)
    assert seconds("bfloat16", "a100") == pytest.approx(full * 8.1 / 312, rel=0.05)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::jfed.messages.SlowOrLarge")
@pytest.mark.parametrize("link", [1e8, 1e10])
def test_the_choice_is_as_fast_as_the_best_of_all_plans_that_fit(link):
    every = [
        _choosing.Choice(4 // pipe // tensor, pipe, tensor, fsdp, microbatches)
        for pipe, tensor, fsdp, microbatches in itertools.product((1, 2), (1, 2, 4), (False, True), (1, 2, 4))
        if pipe * tensor <= 4 // (1 + fsdp) and pipe * tensor % microbatches == 0
    ]
    needs = {choice: forecast_of(choice).step.at_most for choice in every}
    for memory in np.quantile(list(needs.values()), [0.1, 0.4, 0.7, 1]):
        small = A100._replace(memory=memory, link=link, rates=A100.rates._replace(float32=1e10))
        with _tracing.changed(absent=small):
            chosen = _strategies.chosen(*job())
        forecasts = {choice: forecast_of(choice, small) for choice in (*every, chosen)}
        best = min(one.time(small).total for one in forecasts.values() if one.step.at_most <= memory)
        assert forecasts[chosen].step.at_most <= memory and forecasts[chosen].time(small).total <= 1.1 * best


@pytest.mark.slow
def test_a_strategy_that_cannot_fit_is_refused_with_a_mesh_that_then_trains(monkeypatch):
    weights = tree.nbytes(jax.eval_shape(job()[2].init, jax.random.key(0)))
    monkeypatch.setattr(_machine, "host_memory", lambda: 4 * 2.9 * weights)
    options = OPTIONS | {"length": 4, "batch_size": 4}
    with monkeypatch.context() as patched, pytest.raises(ValueError, match="a step of ring needs") as refusal:
        patched.setattr(costs, "compiled", None)
        run.compare(["ring"], "config.json", "tokens.npy", **options)
    (fix,) = re.findall(r"Use (mesh:\S+), which fits", str(refusal.value))
    result = run.compare({"named": fix, "auto": "auto"}, "config.json", "tokens.npy", **options)
    assert (
        result["named"]["loss"] == result["auto"]["loss"]
        and result["named"]["step_bytes"] == result["auto"]["step_bytes"]
    )


def test_a_column_that_no_run_will_have_is_refused_before_training():
    words = "--data tokens.npy --model config.json --length 4 --devices 2 --rounds 1 --seeds 1 --methods ring --out run"
    with pytest.raises(SystemExit, match="do you mean gradient_norm?"):
        command.compare([*words.split(), "--columns", "loss", "last_2", "grad_norm"])
    assert not Path("run").exists()


@pytest.mark.parametrize("name", cases("ring", further=["fsdp", "diloco", "diloco:workers=1", "asynchronous"]))
def test_a_column_that_a_run_has_is_not_refused(name):
    result = run.compare({"it": name}, "config.json", "tokens.npy", **OPTIONS | {"devices": 2, "length": 4})
    declared = _OnDevices.columns(None, getattr(_strategies, name.partition(":")[0]))
    assert set(result["it"]) - declared <= {"loss", "accuracy", "perplexity"}
    assert declared <= set(result["it"])


@pytest.mark.parametrize("method", cases(further=["fsdp", "diloco:workers=1,fsdp=true"]))
def test_a_frozen_model_that_a_run_would_load_whole_counts_so_and_is_not_drawn(method, capsys):
    Path("config.json").write_text(json.dumps(LLAMA | {"hidden_size": 2**15, "intermediate_size": 2**15}))
    run.compare({"it": method}, "config.json", "tokens.npy", lora=1, dry_run="h100", **OPTIONS)
    assert sizes_in(capsys.readouterr().out, "it")[0] == pytest.approx(1.25 * 4 * 2 * 7 * 2**30, rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("batch_size", [2, 4])
def test_the_plan_that_is_named_can_be_written_out_beside_accumulation(batch_size, capsys):
    options = OPTIONS | {"batch_size": batch_size, "gradient_accumulation_steps": 4, "dry_run": "t4"}
    run.compare({"it": "auto"}, "config.json", "tokens.npy", **options)
    chosen = capsys.readouterr()
    run.compare({"it": re.findall(r"that fits is (\S+)", chosen.err)[0]}, "config.json", "tokens.npy", **options)
    assert capsys.readouterr().out == chosen.out


@pytest.mark.slow
def test_the_experiments_of_a_file_get_their_virtual_devices_and_write_nothing_if_all_are_dry():
    experiments = {"one": {"methods": ["ring"], "dry_run": "t4"}, "two": {"methods": ["fsdp"], "dry_run": "v4"}}
    shared = {"data": "tokens.npy", "model": "config.json", "length": 8, "devices": 2}
    Path("paper.yaml").write_text(json.dumps(shared | {"experiments": experiments}))
    env = {name: x for name, x in os.environ.items() if name not in ("XLA_FLAGS", "JAX_NUM_CPU_DEVICES")}
    line = [sys.executable, *"-m jfed compare --config paper.yaml --out run".split()]
    shown = subprocess.run(line, env=env, check=True, capture_output=True, text=True).stdout
    assert re.search(r"for t4.*ring +2 .*for v4.*fsdp +2 ", shown, re.DOTALL) and not Path("run").exists()
