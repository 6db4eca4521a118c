"""Time of the forward and backward pass of layers from real architectures, in jfed and in PyTorch.

Claim: on one CPU core, which is what a client of a round has, most layers are faster with jfed's kernels than in
PyTorch. The layers are plain JAX, and run inside a compiled loop as they do in local steps.

Command: python benchmarks/layers.py  # or a few of them, as with --only "depthwise|pool"

Expected: the geometric mean of PyTorch's time over jfed's is above 1.
"""

import argparse
import dataclasses
import json
import math
import re
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent / "peers"))
import beside_torch
import process
import shapes
from beside_torch import Row

DURATION = 0.3  # seconds of a timed loop: long enough to hide what it costs to start one


@dataclasses.dataclass
class Result:
    """What one peer measured for one layer."""

    seconds: list[float] = dataclasses.field(default_factory=list)  # of a pass, in each turn
    outputs: int | None = None  # entries of the layer's output
    error: str | None = None

    @property
    def best(self) -> float:
        """The seconds of a pass in the best turn; NaN if the peer failed."""
        return math.nan if self.error else min(self.seconds)


def measure(names: list[str], options: argparse.Namespace) -> Iterator[tuple[str, dict[str, Result]]]:
    """Yields the results of one layer after another. Peers take turns; one that fails starts anew for the next."""
    spec = {"batch_size": 1, "duration": 0.001} if options.smoke else {"batch_size": None, "duration": DURATION}
    running: dict[str, process.Process] = {}
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:

        def take_turn(peer: str, name: str, result: Result) -> None:
            try:
                if peer not in running:
                    folder = Path(tempfile.mkdtemp(dir=scratch)) / peer
                    running[peer] = beside_torch.start(peer, "shapes", spec, folder, options)
                answer = process.ask(running[peer], name)
            except process.Failed as error:
                running.pop(peer, None)
                result.error = str(error)
                return
            result.seconds.append(answer["seconds"])
            result.outputs = answer["outputs"]

        try:
            for name in names:
                results = {peer: Result() for peer in beside_torch.chosen_peers(options)}
                for _ in range(options.repeats):
                    for peer in [peer for peer in results if not results[peer].error]:
                        take_turn(peer, name, results[peer])
                yield name, results
        finally:
            for peer_process in running.values():
                process.kill(peer_process)


def row_of(name: str, results: dict[str, Result]) -> Row:
    """The row of a layer, with notes on failures and on peers that do not compute the same."""
    notes = [f"{peer}: {result.error}" for peer, result in results.items() if result.error]
    if len({result.outputs for result in results.values() if not result.error}) > 1:
        notes.append("the outputs differ in size")
    times = beside_torch.times_and_ratios({peer: result.best for peer, result in results.items()})
    return {"layer": name, **times, "notes": "; ".join(notes)}


def main() -> None:
    """Measures the chosen layers, prints their table, and writes raw numbers."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--only", default="", metavar="REGEX", help="measure the layers whose names contain a match")
    parser.add_argument("--repeats", type=int, default=3, help="turns of each peer, of which the best counts")
    beside_torch.add_options(parser)
    options = parser.parse_args()
    names = [name for name in shapes.LAYERS if re.search(options.only, name)]
    if not names:
        parser.error(f"--only {options.only!r} matches no layer. The layers are: {'; '.join(shapes.LAYERS)}.")
    if options.repeats < 1:
        parser.error(f"--repeats is {options.repeats}, and must be at least 1.")
    if options.smoke:
        options.repeats = 1
    beside_torch.prepare(cores=1)
    found = {}
    for name, results in measure(names, options):
        found[name] = results
        times = [f"{peer} {result.error or f'{1000 * result.best:.1f} ms'}" for peer, result in results.items()]
        print(f"{len(found)}/{len(names)} {name}: {', '.join(times)}", file=sys.stderr)
        if options.out:
            options.out.write_text(json.dumps(found, indent=1, default=dataclasses.asdict))
    title = f"A forward and backward pass inside a loop, on one core; the best of {options.repeats}"
    print(beside_torch.table(title, [row_of(name, results) for name, results in found.items()]))


if __name__ == "__main__":
    main()
