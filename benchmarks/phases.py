"""What the devices hold of a Llama of 37 M parameters under FSDP, from loading to export, and a start on many shards.

Claim: the fullest of eight devices never holds more than 1.3 even shares of the weights and of AdamW's state. A corpus
of a thousand shards takes its first step within a minute.

Command: python benchmarks/phases.py  # two minutes on two cores

Expected: about one share. The shards are sparse files, so they take little disk.
"""

import argparse
import collections
import contextlib
import json
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np

from jfed import mesh, models, report, run, tree

DEVICES = 8
LLAMA = {"model_type": "llama", "hidden_size": 512, "intermediate_size": 1376, "num_hidden_layers": 4}
LLAMA |= {"num_attention_heads": 8, "vocab_size": 24_000}
# Its weights have 70 MB. Below 64 MiB, one device draws all weights, and a run keeps copies of its state.
SMALL = {"hidden_size": 352, "intermediate_size": 64, "num_hidden_layers": 1}
RUN: dict[str, Any] = {"length": 32, "batch_size": 8, "local_steps": 2, "rounds": 2, "seeds": 1, "test_tokens": 512}


def fullest() -> int:
    """The bytes of the live arrays on the device that has most."""
    held: dict[Any, dict[int, int]] = collections.defaultdict(dict)
    for x in jax.live_arrays():
        with contextlib.suppress(RuntimeError, TypeError, ValueError):  # a step has just reused its memory
            for shard in x.addressable_shards if x.size > 1000 else ():
                held[shard.device][shard.data.unsafe_buffer_pointer()] = shard.data.nbytes
    return max((sum(buffers.values()) for buffers in held.values()), default=0)


@contextlib.contextmanager
def sampled() -> Iterator[list[int]]:
    """Yields a list that gets `fullest()` about every 20 ms."""
    samples, has_ended = list[int](), threading.Event()

    def watch() -> None:
        while not has_ended.wait(0.02):
            samples.append(fullest())

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield samples
    finally:
        has_ended.set()
        thread.join()


def write_model(folder: Path, config: dict) -> int:
    """Writes a Llama with random weights and a tokenizer of numbers; returns its bytes."""
    import tokenizers

    model = models.from_config(config)
    params = model.init(jax.random.key(0))
    models.save_pretrained(folder, model, params)
    words = tokenizers.models.WordLevel({str(i): i for i in range(config["vocab_size"])}, unk_token="0")
    tokenizers.Tokenizer(words).save(str(folder / "tokenizer.json"))
    (folder / "config.json").write_text(json.dumps(config | {"eos_token_id": 0}))
    return tree.nbytes(params)


def write_shards(folder: Path, count: int, tokens: int) -> None:
    """Shards with the header of llm.c, whose first thousand tokens are random and whose others are 0."""
    folder.mkdir()
    header = np.zeros(256, np.int32)
    header[:3] = 20240520, 1, tokens
    for number in range(count + 1):
        with (folder / f"web_{'train' if number else 'val'}_{number:06d}.bin").open("wb") as file:
            file.write(header.tobytes() + np.random.default_rng(number).integers(0, 50257, 1000, np.uint16).tobytes())
            file.truncate(header.nbytes + 2 * tokens)


def main() -> None:
    """Runs each job once, and prints the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--smoke", action="store_true", help="a small model, and ten shards")
    is_smoke = parser.parse_args().smoke
    mesh.use_cores(DEVICES)
    rows: list = []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        share = 3 * write_model(folder / "llama", LLAMA | (SMALL if is_smoke else {})) / DEVICES
        np.save(folder / "tokens.npy", np.random.default_rng(0).integers(0, 24_000, 20_000))
        jobs: dict[str, tuple[str, dict]] = {
            "pretrained": ("llama", {"out": folder / "first"}),
            "pretrained, resumed": ("llama", {"out": folder / "first", "resume": True, "rounds": 3}),
            "from scratch": ("llama/config.json", {"out": folder / "second"}),
        }
        for job, (model, options) in jobs.items():
            with sampled() as samples:
                run.compare(["fsdp"], str(folder / model), str(folder / "tokens.npy"), **RUN | options)
            rows.append({"job": job, "even shares on the fullest device": f"{max(samples) / share:.2f}"})
        count = 10 if is_smoke else 1000
        write_shards(folder / "web", count, 10**8)
        began, options = time.perf_counter(), RUN | {"length": 1024, "batch_size": 1, "devices": 1, "rounds": 1}
        run.compare(["single"], "gpt2:width=32,layers=1,heads=1", str(folder / "web"), out=folder / "third", **options)
        seconds = time.perf_counter() - began
    print(report.table("FSDP on eight virtual devices", rows))
    print(f"A whole run of two steps on {count} shards of 100 M tokens takes {seconds:.0f} s.")


if __name__ == "__main__":
    main()
