"""The protocol of the peers that time layers.

A command is the name of a layer. Its answer is `{"seconds", "outputs"}`: the time of one forward and backward pass in
a loop, and the number of entries in the layer's output. The peer's JSON file holds `batch_size`, which replaces that
of every layer unless it is null, and `duration`, the seconds that a loop should take.
"""

import json
import math
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from protocol import open_channel


class Loop(NamedTuple):
    """A layer that is ready to be timed."""

    run: Callable[[int], object]  # makes that many passes, and returns when they are computed
    outputs: int


def seconds_of_a_pass(loop: Loop, passes: int) -> float:
    """The mean time of a pass in one loop."""
    began = time.perf_counter()
    loop.run(passes)
    return (time.perf_counter() - began) / passes


def serve(build: Callable[[str, int | None], Loop]) -> None:
    """Runs a peer until it receives `finish`; `build` takes a layer's name and the batch size."""
    receive, send = open_channel()
    spec = json.loads(Path(sys.argv[1]).read_text())
    send({"ready": True})
    built = None
    while (name := receive()) != "finish":
        if name != built:
            loop, built = build(name, spec["batch_size"]), name
            loop.run(1)  # compiles
            seconds = seconds_of_a_pass(loop, 1)
        seconds = seconds_of_a_pass(loop, math.ceil(spec["duration"] / seconds))
        send({"seconds": seconds, "outputs": loop.outputs})
