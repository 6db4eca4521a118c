"""A ring all-reduce, hop by hop: plots of every chunk on every device, read from the messages.

Claim: the n - 1 hops of the reduce-scatter leave each device with one chunk of the vector summed over all devices, and
the n - 1 hops of the all-gather give it all chunks. Each device then has sent 2 (n - 1) / n of the vector, in 2 (n - 1)
rounds.

Source: Patarasuk and Yuan 2009, J. Parallel Distrib. Comput. 69, pp. 117-124. The script ends in an error unless every
message and result is as predicted, and the result equals `jax.lax.psum`.

Command: python -m jfed ring_allreduce  # a quarter of a minute on two CPU cores

Expected: each of 8 devices sends 1.75 times the vector.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import experiment, plot, report
from jfed.collectives import cost, ring_all_gather, ring_all_reduce, ring_reduce_scatter
from jfed.collectives.ring import plainly


@dataclasses.dataclass(frozen=True)
class Config(experiment.Options):
    """Settings."""

    seeds: int = 3  # random vectors whose sums are compared with `jax.lax.psum`
    devices: tuple[int, ...] = (2, 4, 8)  # sizes of the rings, each with its own plot


SMOKE = {"devices": (2, 3)}


NAMES = {"ring_reduce_scatter": "reduce-scatter", "ring_all_gather": "all-gather"}


def main(config: Config) -> None:
    """Runs a ring of each size, then shows plots and tables."""
    if odd := [n for n in config.devices if not 2 <= n <= 8]:
        raise ValueError(f"ring_allreduce(devices={odd}): a plot has room for 2 to 8; choose among them.")
    cells = {f"{n}_devices": lambda n=n: all_reduced(n, config.seeds) for n in config.devices}
    whole, results = experiment.over_cells("ring_allreduce", config, cells, deal=True)
    rows, summary = [], {"seeds": config.seeds}
    for n in config.devices:
        found = results[f"{n}_devices"]
        theory = cost.of(ring_all_reduce, n, found["numbers"])
        if (found["rounds"], found["sent"]) != (theory.rounds, [theory.sent] * n):
            raise RuntimeError(f"{n} devices sent {found['sent']} bytes in {found['rounds']} rounds, not {theory}")
        plot.plot_chunks(whole.folder / f"{n}.png", panels(found), title=f"A ring of {n} devices, hop by hop")
        rows.append(
            {
                "devices": n,
                "rounds": found["rounds"],
                "share of the vector sent by each": f"{found['sent'][0] / (4 * found['numbers']):g}",
                "bytes, counted": found["sent"][0],
                "bytes, predicted": theory.sent,
            }
        )
        summary |= {f"{n}_rounds": found["rounds"], f"{n}_sent": found["sent"][0]}
        print(
            report.table(
                f"Messages received by each of {n} devices, as chunk: devices whose parts are summed", received(found)
            ),
            "\n",
        )
    print(report.table("Sent by each device", rows), "\n")
    report.finish(whole, summary)


def all_reduced(n: int, seeds: int) -> dict[str, Any]:
    """Runs a ring of n devices; returns every message, the bytes and rounds of all, and the results.

    A chunk is two numbers. Device i contributes 2^i, so that the bits of a sum name the devices whose parts are in it,
    and c 2^i, so that the quotient is the number c of the chunk.
    """
    device, chunk = jnp.arange(n)[:, None], jnp.arange(n)
    parts = jnp.stack([2**device + 0 * chunk, 2**device * chunk], axis=2)  # [devices, chunks, 2]
    scattered, first = recorded(ring_reduce_scatter, parts)  # [n, 2]
    whole, second = recorded(ring_all_gather, scattered)  # [n, n, 2]
    check_equal("the two halves of the ring", whole, over(ring_all_reduce, parts), over(jax.lax.psum, parts))
    for seed in range(seeds):
        x = jax.random.randint(jax.random.key(seed), (n, 10 * n + 1), -1000, 1000)
        check_equal(f"random vector {seed}", over(ring_all_reduce, x), over(jax.lax.psum, x))
    messages = first + second
    return {
        "devices": n,
        "numbers": parts[0].size,
        "rounds": len({(m["phase"], m["hop"]) for m in messages}),
        "sent": [sum(m["bytes"] for m in messages if m["sender"] == i) for i in range(n)],
        "messages": messages,
        "scattered": scattered.tolist(),
        "whole": whole.tolist(),
    }


def received(found: dict[str, Any]) -> list[dict[str, str]]:
    """A table row of messages for each round."""
    rows: dict[tuple, dict[str, str]] = {}
    for m in found["messages"]:
        name = f"{NAMES[m['phase']]}, hop {m['hop'] + 1}"
        chunk, devices = read(m["value"])
        rows.setdefault((m["phase"], m["hop"]), {"": name})[f"at {m['receiver']}"] = f"{chunk}: {devices}"
    return list(rows.values())


def panels(found: dict[str, Any]) -> dict[str, dict[str, plot.Chunks]]:
    """The chunks on every device after every hop, read from the messages and the results."""
    n, all_devices = found["devices"], "".join(map(str, range(found["devices"])))
    by_hop = {
        phase: [[m for m in found["messages"] if (m["phase"], m["hop"]) == (phase, hop)] for hop in range(n - 1)]
        for phase in NAMES
    }
    own = [[str(i)] * n for i in range(n)]
    scatter = {"start": chunks(own, [])}
    for hop, messages in enumerate(by_hop["ring_reduce_scatter"]):
        held = [row.copy() for row in own]
        following = by_hop["ring_reduce_scatter"][hop + 1] if hop + 2 < n else []
        sums = {m["sender"]: m["value"] for m in following} or dict(enumerate(found["scattered"]))
        for m in messages:
            (chunk, before), (at, now), i = read(m["value"]), read(sums[m["receiver"]]), m["receiver"]
            if at != chunk or set(now) != {*before, str(i)} or len(before) != hop + 1:
                raise RuntimeError(f"device {i} received {before} of chunk {chunk}, and has {now} of chunk {at}")
            held[i][at] = now
        scatter[f"hop {hop + 1}"] = chunks(held, messages)
    held = [[""] * n for _ in range(n)]
    for i, value in enumerate(found["scattered"]):
        chunk, held[i][i] = read(value)
        if chunk != i:
            raise RuntimeError(f"device {i} ends the reduce-scatter with chunk {chunk}")
    gather = {"start": chunks(held, [])}
    for hop, messages in enumerate(by_hop["ring_all_gather"]):
        held = [row.copy() for row in held]
        for m in messages:
            chunk, held[m["receiver"]][chunk] = read(m["value"])
        gather[f"hop {hop + 1}"] = chunks(held, messages)
    results = [[read(value) for value in row] for row in found["whole"]]
    if held != [[all_devices] * n] * n or results != [[(chunk, all_devices) for chunk in range(n)]] * n:
        raise RuntimeError(f"the all-gather ended with {held}, and returned {results}")
    return {"reduce-scatter": scatter, "all-gather": gather}


def chunks(held: list[list[str]], messages: list[dict[str, Any]]) -> plot.Chunks:
    """One panel of the plot."""
    moved = [(m["sender"], m["receiver"], read(m["value"])[0]) for m in messages]
    words = [[parts if len(parts) < max(5, len(held)) else "all" for parts in row] for row in held]
    return plot.Chunks([[len(parts) for parts in row] for row in held], words, moved)


def over(f, x):
    """Runs `f` on devices that each have a row of x."""
    return jax.jit(jax.vmap(lambda row: f(row, "devices"), axis_name="devices"))(x)


def recorded(collective, x: jax.Array) -> tuple[jax.Array, list[dict[str, Any]]]:
    """The result of one half of the ring, and every message: its hop, sender, receiver, bytes and value."""
    messages = []

    def send(x, axis_name, pairs, hop):
        arrived = plainly(x, axis_name, pairs, hop)
        sender_of = {receiver: sender for sender, receiver in pairs}

        def write(receiver, hop, value):
            receiver, hop = int(receiver), int(hop)
            message = {"phase": collective.__name__, "hop": hop, "sender": sender_of[receiver], "receiver": receiver}
            messages.append(message | {"bytes": value.nbytes, "value": value.tolist()})

        jax.debug.callback(write, jax.lax.axis_index(axis_name), hop, arrived)
        return arrived

    result = jax.block_until_ready(over(lambda row, axis_name: collective(row, axis_name, send=send), x))
    jax.effects_barrier()
    return result, sorted(messages, key=lambda m: (m["hop"], m["receiver"]))


def check_equal(what: str, *results: jax.Array) -> None:
    """Raises a `RuntimeError` unless all results are equal."""
    if not all(np.array_equal(results[0], result) for result in results[1:]):
        raise RuntimeError(f"{what}: the ring and jax.lax.psum differ: {[r.tolist() for r in results]}")


def read(value: list[int]) -> tuple[int, str]:
    """The chunk that two numbers belong to, and the devices whose parts they sum."""
    devices, product = value
    chunk, rest = divmod(product, devices)
    if rest:
        raise RuntimeError(f"{value} is no sum of parts of one chunk")
    return chunk, "".join(str(i) for i in range(devices.bit_length()) if devices >> i & 1)


if __name__ == "__main__":
    experiment.cli(main, Config, smoke=SMOKE, join=True, participants="devices")
