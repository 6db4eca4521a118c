"""Time, memory and bytes of a round in which 20 clients fine-tune distilgpt2 by LoRA.

Claim: a round takes less than twice the time of its arithmetic. That is four operations for each token and number of a
matrix, two forward and two for the gradient by the input, at the rate of one large matrix product. With `--recompute`,
a further client at once takes less than a tenth of the model's memory.

Command: python benchmarks/pretrained.py  # five minutes on two CPU cores, and a download of 353 MB

Expected: 1.2 times the arithmetic with eight at once.
"""

import argparse
import statistics
from typing import Any

import jax
import jax.numpy as jnp
import optax
from measuring import in_turns, median_ratio

from jfed import algorithms, clients, core, data, local, models, report, tree

CLIENTS, BATCH, LENGTH = 20, 8, 32
PRODUCTS = 20  # of 2048 x 768 x 3072 that measure the machine's rate


def main(name: str, recompute: bool | None) -> None:
    """Prints a row for each client map."""
    model, frozen = models.pretrained(name, recompute=recompute)
    small = models.lora(model, frozen, rank=8)
    texts = data.read_texts(data.speeches(roles=CLIENTS), data.tokenizer(name), length=LENGTH, client="role", pack=True)
    work = local.sgd(models.cross_entropy(small), optax.adam(3e-3), batch_size=BATCH)
    population, key = data.by_owner(texts.examples, texts.owner), jax.random.key(0)
    cohort = core.make_cohort(population, jnp.arange(CLIENTS), steps=jnp.ones_like)
    maps = {"lanes(1)": clients.lanes(1), "waves(8)": clients.waves(8), "default": None}
    methods = {label: algorithms.fedavg(work, client_map=client_map) for label, client_map in maps.items()}
    state = methods["default"].init(small.init(key))

    a, b = jax.random.normal(key, (2048, 768)), jax.random.normal(key, (768, 3072))
    runs = {label: lambda m=methods[label]: m.round(state, cohort, key) for label in ("waves(8)", "default")}
    seconds = in_turns(runs | {"products": lambda: [(a @ b).block_until_ready()[0, 0] for _ in range(PRODUCTS)]}, 3)
    matrices = sum(x.size for path, x in tree.by_path(frozen).items() if x.ndim == 2 and "positions" not in path)
    operations = PRODUCTS * 2 * a.size * b.shape[1]
    least = [s * 4 * matrices * CLIENTS * BATCH * LENGTH / operations for s in seconds["products"]]
    rows: list[Any] = [
        {
            "client map": label,
            "round, s": statistics.median(seconds[label]),
            "over the arithmetic": median_ratio(seconds[label], least),
        }
        for label in runs
    ]
    print(report.table(f"At {operations / statistics.median(seconds['products']) / 1e9:.0f} GFLOP/s", rows))

    programs: list[Any] = [
        jax.jit(methods[x].round).lower(state, cohort, key).compile() for x in ("lanes(1)", "waves(8)")
    ]
    one, eight = (program.memory_analysis().temp_size_in_bytes for program in programs)
    whole = tree.nbytes(frozen)
    sent = int(runs["default"]()[1]["traffic"].up[0])
    print(f"\ntemporaries: {report.human_bytes(one)} for one client at once, {report.human_bytes(eight)} for eight")
    print(f"a further client: {(eight - one) / 7 / whole:.1%} of the model's {report.human_bytes(whole)}")
    print(f"sent by a client: {sent} bytes; the factors have {tree.nbytes(state.params)}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name on huggingface.co, or a folder")
    parser.add_argument("--recompute", action="store_const", const=True, help="keep only the input of each block")
    given = parser.parse_args()
    main(given.model, given.recompute)
