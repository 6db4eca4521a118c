"""Language models on a mesh: the manual's command, large plans, a large corpus, and PyTorch beside them.

    python benchmarks/language_models.py guide scanned tensor corpus
    python benchmarks/language_models.py resumed processes  # these need PyTorch and transformers

`tensor` and `resumed` download distilgpt2, and `corpus` writes 5 GB to the temporary folder. Memory is read from /proc.
"""

import argparse
import contextlib
import importlib.util
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import jax
import numpy as np
import optax
from flax import linen as nn

from jfed import analysis, checkpoint, data, mesh, models, parallel, report, tree

Figures = Iterator[tuple[str, float]]

mesh.use_cores(4)
KEY, DISTILGPT2 = jax.random.key(0), "distilbert/distilgpt2"
IN_PYTORCH = Path(__file__).parent / "peers" / "torch_language_models.py"


def command(line: str, until: Callable[[], bool] = lambda: False, by: int = signal.SIGTERM) -> tuple[float, float]:
    """Runs `jfed compare`, or kills it once a condition holds; returns its seconds, and its MB without mapped files."""
    began, peak = time.perf_counter(), 0
    with subprocess.Popen([sys.executable, "-m", "jfed", "compare", *shlex.split(line)], stdout=sys.stderr) as process:
        while process.poll() is None and not until():
            sizes = re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())
            peak = max([peak, *map(int, sizes)])
            time.sleep(0.05)
        if process.poll():
            sys.exit(f"failed: jfed compare {line}")
        process.send_signal(by)
    return time.perf_counter() - began, peak * 1024 / 1e6


def guide() -> Figures:
    """The first command of the manual's page, beside a bigram that has counted the whole text."""
    page = (Path(__file__).parents[1] / "docs" / "language_models.md").read_text(encoding="utf-8")
    line = page.split("```")[1].replace("\\\n", "").strip().removeprefix("jfed compare")
    yield from zip(("seconds", "memory, MB"), command(f"{line} --out run"), strict=True)
    for cell in report.read_comparison("run").cells:
        yield f"perplexity of {cell.method}", cell.curves["perplexity"][0, -1]
    text = np.frombuffer("".join(row["text"] + "\n" for row in data.speeches()).encode(), np.uint8).astype(int)
    counts = np.bincount(256 * text[:-1] + text[1:], minlength=256**2).reshape(256, 256)
    yield "perplexity of a bigram", np.exp(-np.log(counts[text[:-1], text[1:]] / counts.sum(1)[text[:-1]]).mean())


class Block(nn.Module):
    """One of TinyLlama's sizes."""

    @nn.compact
    def __call__(self, h: jax.Array, _: None) -> tuple[jax.Array, None]:
        """Grouped attention and a gated MLP."""
        normed = nn.RMSNorm()(h)
        query, key, value = (nn.DenseGeneral((heads, 64), use_bias=False)(normed) for heads in (32, 4, 4))
        attended = jax.nn.dot_product_attention(query, key, value, is_causal=True)
        h += nn.Dense(2048, use_bias=False)(attended.reshape(h.shape))
        normed = nn.RMSNorm()(h)
        gate, up = (nn.Dense(5632, use_bias=False)(normed) for _ in range(2))
        return h + nn.Dense(2048, use_bias=False)(nn.silu(gate) * up), None


class Scanned(nn.Module):
    """With 22 layers it has 1.1 B parameters."""

    layers: int

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        """The logits."""
        blocks = nn.scan(nn.remat(Block), variable_axes={"params": 0}, split_rngs={"params": True}, length=self.layers)
        h, _ = blocks()(nn.Embed(32000, 2048)(tokens), None)
        return nn.Dense(32000, use_bias=False)(nn.RMSNorm()(h))


def compiled(model: Any, axis: str, **options: Any) -> Any:
    """Plans and compiles a step of AdamW with clipping on 8 x 1,024 tokens, on four devices."""
    batch = dict.fromkeys("xy", jax.ShapeDtypeStruct((8, 1024), np.int32))
    optimizer = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-4))
    method = parallel.on_mesh(model, optimizer, mesh=mesh.make((4,), (axis,)), batch=batch, recompute=False, **options)
    state = jax.eval_shape(lambda: method.init(model.init(KEY)))
    return jax.jit(method.round, donate_argnums=0).lower(state, batch, KEY).compile()


def scanned() -> Figures:
    """A pipeline of four stages, by the compiler. The first model warms the caches up."""
    seconds = {}
    for layers in (22, 8, 32):
        model, began = models.from_linen(Scanned(layers), np.zeros((1, 8), np.int32)), time.perf_counter()
        memory = compiled(model, "pipe", microbatches=8).memory_analysis()
        seconds[layers] = time.perf_counter() - began
        if layers == 22:
            yield (
                "state over an even share",
                memory.argument_size_in_bytes / (3 / 4 * tree.nbytes(jax.eval_shape(model.init, KEY))),
            )
            yield "memory of a device, GB", (memory.argument_size_in_bytes + memory.temp_size_in_bytes) / 1e9
    yield "planning and compiling, 32 layers over 8", seconds[32] / seconds[8]


def tensor() -> Figures:
    """Megatron-LM adds up activations four times in a layer, and twice at the ends."""
    variants = {"distilgpt2": models.pretrained(DISTILGPT2, recompute=False)[0]}
    if importlib.util.find_spec("transformers"):
        module = importlib.import_module("transformers").AutoModelForCausalLM.from_pretrained(DISTILGPT2).eval()
        variants["converted from PyTorch"] = models.from_torch(module, np.ones((2, 1024), np.int32), output="logits")
    for name, model in variants.items():
        sent = analysis.count.compiled(compiled(model, "tensor").as_text()).sent.max()
        yield f"{name}, compiled bytes over Megatron's", sent / ((4 * 6 + 2) * 2 * (3 / 4) * (8 * 1024 * 768 * 4))


def corpus() -> Figures:
    """A run of two steps on random tokens."""
    draw = np.random.default_rng(0)
    for megabytes in (50, 5000):
        with open(f"{megabytes}.bin", "wb") as file:
            for _ in range(megabytes // 50):
                draw.integers(0, 5000, 25_000_000, np.uint16).tofile(file)
        line = f"--data {megabytes}.bin --methods ring --devices 2 --batch-size 8 --rounds 2 --local-steps 1 --seeds 1"
        yield from zip((f"{megabytes} MB: seconds", f"{megabytes} MB: memory, MB"), command(line), strict=True)


def resumed() -> Figures:
    """Eight steps of distilgpt2: by FSDP until it is killed, then on data x tensor; beside a loop in PyTorch."""
    text = "".join(row["text"] + "\n" for row in data.speeches(roles=1))
    Path("input.txt").write_text(text, encoding="utf-8")
    Path("other.txt").write_text(text[:2000], encoding="utf-8")
    line = (
        f"--data input.txt --test other.txt --model {DISTILGPT2} --length 32 --batch-size 4 --local-steps 1 --rounds 8"
    )
    line += " --learning-rate 1e-4 --warmup 2 --lr-schedule cosine --weight-decay 0.1 --clip 1 --seeds 1 --out run"
    line += " --optimizer adamw:eps=1e-6"  # a smaller one amplifies the rounding of tiny gradients
    rows, by_fsdp = Path("run/lm/metrics.jsonl"), f"{line} --methods lm=fsdp --devices 2"

    def steps() -> int:
        return rows.read_bytes().count(b"\n") if rows.exists() else 0

    command(by_fsdp, until=lambda: steps() > 2)
    yield "steps before SIGTERM", checkpoint.latest("run/lm/checkpoints") or 0
    command(f"{by_fsdp} --resume", until=lambda: steps() > 4, by=signal.SIGKILL)
    yield "steps before SIGKILL", steps()
    command(f"{line} --methods lm=mesh:tensor=2 --devices 4 --resume --accept-changes")
    reader = data.tokenizer(DISTILGPT2)
    windows = np.lib.stride_tricks.sliding_window_view(np.array([*reader.encode(text), reader.end]), 33)[::32]
    order = parallel.batches(4, key=jax.random.fold_in(KEY, 6))
    np.save("batches.npy", [order(data.population(windows.copy(), [len(windows)]), KEY, step) for step in range(8)])
    printed = subprocess.check_output([sys.executable, IN_PYTORCH, "loop", DISTILGPT2, "batches.npy", "run/lm/model"])
    yield from zip(("largest difference of a weight", "largest change"), map(float, printed.split()), strict=True)


def processes() -> Figures:
    """The manual's transformer and a larger one on two processes; each rate is the median of seven stretches."""
    Path("command.py").write_text("import sys\nfrom jfed.__main__ import main\nsys.exit(main())\n", encoding="utf-8")
    launch = [sys.executable, "-m", "jfed.launch", "-n", "2", "command.py"]
    for width, layers, batch in ((64, 2, 16), (128, 4, 32)):
        line = f"compare --data shakespeare --tokenizer characters --model transformer:width={width},layers={layers}"
        line += f" --length 64 --batch-size {batch} --rounds 16 --every 2 --seeds 1 --test-tokens 64 --out run{width}"
        subprocess.run([*launch, *f"{line} --together --methods ring fsdp".split()], check=True, stdout=sys.stderr)
        result = report.read_comparison(f"run{width}")
        for peer, name in {"ddp": "ring", "fsdp": "fsdp", "fsdp_in_one_unit": "fsdp"}.items():
            printed = subprocess.check_output([sys.executable, IN_PYTORCH, peer, *map(str, (width, layers, batch))])
            ours = np.median(result[name]["tokens_per_second"][0, 1:])
            yield f"width {width}: {name} over PyTorch's {peer}", ours / float(printed.split()[-1])


PARTS = {part.__name__: part for part in (guide, scanned, tensor, corpus, resumed, processes)}


def main() -> None:
    """Prints a row for each figure."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("parts", nargs="+", choices=PARTS)
    rows: list[Any] = []
    for name in parser.parse_args().parts:
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            rows += [{"part": name, "figure": figure, "value": f"{value:.4g}"} for figure, value in PARTS[name]()]
    print(report.table("Language models", rows))


if __name__ == "__main__":
    main()
