"""PyTorch's side of `language_models.py`: `loop MODEL BATCHES EXPORTED`, or `KIND WIDTH LAYERS BATCH`.

KIND is ddp, fsdp with a unit for each block, or fsdp_in_one_unit, which gathers once a step.
"""

import os
import statistics
import sys
import tempfile
import time
from typing import Any

import numpy as np
import torch
from torch import distributed, nn

HEADS, LENGTH, VOCABULARY, STEPS = 4, 64, 75, 20


def loop(name: str, batches: str, exported: str) -> None:
    """Prints the largest difference between its own weights and the exported ones, and their largest change."""
    import transformers

    model, first, other = (transformers.AutoModelForCausalLM.from_pretrained(x).eval() for x in (name, name, exported))
    matrices, vectors = ([x for x in model.parameters() if (x.ndim > 1) == is_matrix] for is_matrix in (True, False))
    optimizer = torch.optim.AdamW(
        [{"params": matrices, "weight_decay": 0.1}, {"params": vectors}], 1e-4, eps=1e-6, weight_decay=0
    )
    windows = torch.tensor(np.load(batches)).long()
    schedule = transformers.get_cosine_schedule_with_warmup(optimizer, 2, len(windows))
    for tokens in windows:
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(tokens[:, :-1]).logits.flatten(0, 1), tokens[:, 1:].flatten()).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
    for one in (other, first):
        print(max((x - y).abs().max().item() for x, y in zip(model.parameters(), one.parameters(), strict=True)))


class Block(nn.Module):
    """That of jfed's transformer."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.qkv, self.out = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width)), nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU("tanh"), nn.Linear(4 * width, width)
        )

    def forward(self, h: torch.Tensor) -> torch.Tensor:
        """Causal attention and an MLP."""
        qkv = self.qkv(h).unflatten(2, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        h = h + self.out(nn.functional.scaled_dot_product_attention(*qkv, is_causal=True).transpose(1, 2).flatten(2))
        return h + self.mlp(h)


class Transformer(nn.Module):
    """jfed's transformer."""

    def __init__(self, width: int, layers: int) -> None:
        super().__init__()
        self.embed, self.positions = nn.Embedding(VOCABULARY, width), nn.Parameter(0.02 * torch.randn(LENGTH, width))
        self.blocks = nn.Sequential(*(Block(width) for _ in range(layers)))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, VOCABULARY))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        """The logits."""
        return self.head(self.blocks(self.embed(tokens) + self.positions))


def worker(rank: int, kind: str, meeting: str, width: int, layers: int, batch: int) -> None:
    """One of two processes, with half of the cores; the first prints the tokens a second of both."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    torch.set_num_threads(max(len(os.sched_getaffinity(0)) // 2, 1))
    distributed.init_process_group("gloo", init_method=f"file://{meeting}", rank=rank, world_size=2)
    model: Any = Transformer(width, layers)
    if kind == "ddp":
        model = nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    else:
        from torch.distributed.fsdp import fully_shard

        devices = distributed.init_device_mesh("cpu", (2,))
        for module in (*model.blocks, model) if kind == "fsdp" else [model]:
            fully_shard(module, mesh=devices)
    optimizer, rates = torch.optim.AdamW(model.parameters(), 1e-3, fused=True), []
    for stretch in torch.randint(VOCABULARY, (8, STEPS, batch // 2, LENGTH + 1)):
        began = time.perf_counter()
        for tokens in stretch:
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten()).backward()
            optimizer.step()
        rates.append(STEPS * batch * LENGTH / (time.perf_counter() - began))
    if rank == 0:
        print(statistics.median(rates[1:]))
    distributed.destroy_process_group()


if __name__ == "__main__":
    if sys.argv[1] == "loop":
        loop(*sys.argv[2:])
    else:
        with tempfile.TemporaryDirectory() as folder:
            torch.multiprocessing.spawn(worker, (sys.argv[1], f"{folder}/meeting", *map(int, sys.argv[2:])), nprocs=2)
