"""Writes folders of the scripts for language models into the current one: `python released/language_scripts.py`.

Each run is stopped before one of its rows. `NAME.json` has the summary of the same command without a break.
"""

import contextlib
import os
import shutil
import sys
from pathlib import Path
from unittest import mock

_LORA = "fine_tune_lm --model gpt2 --rank 2"
COMMANDS = {  # with the number of the rows, or for `cells` of the summaries, that were written
    "one_seed": ("train_lm --width 8 --mesh data=2", 1),
    "two_seeds": ("train_lm --width 8 --mesh data=1 --seeds 2", 3),
    "lora": (f"{_LORA} --mesh clients=2,model=2 --methods fedavg hetlora flora", 3),
    "lora_seeds": (f"{_LORA} --mesh model=2 --seeds 2", 3),
    "lora_alone": (_LORA, 1),
    "islands": ("diloco --model gpt2 --length 8 --mesh workers=2,model=2 --seeds 1", 1),
    "cells": ("diloco --seeds 2", 2),
}


def with_model():
    shutil.copytree(Path(__file__).parents[1] / "models" / "published" / "gpt2", "gpt2", dirs_exist_ok=True)


def run(name, *more):
    from jfed import __main__

    with mock.patch.object(sys, "argv", sys.argv):
        assert __main__.main([*COMMANDS[name][0].split(), "--smoke", "--out", name, *more]) == 0


@contextlib.contextmanager
def stopped(function, calls):
    """Presses Ctrl-C after so many calls of a function of `report`."""
    from jfed import report

    effects = [mock.DEFAULT] * calls + [KeyboardInterrupt]
    with mock.patch.object(report, function, wraps=getattr(report, function), side_effect=effects):
        with contextlib.suppress(KeyboardInterrupt, SystemExit, AssertionError):
            yield


if __name__ == "__main__":
    os.environ["XLA_FLAGS"] = "--xla_force_host_platform_device_count=8"
    with_model()
    for name, (_, calls) in COMMANDS.items():
        run(name)
        Path(name, "summary.json").rename(f"{name}.json")
        paths = [path.relative_to(name) for path in Path(name).rglob("*") if "checkpoints" not in path.parent.parts]
        Path(f"{name}.txt").write_text("\n".join(sorted(map(Path.as_posix, paths))))
        shutil.rmtree(name)
        with stopped("finish" if name == "cells" else "log", calls):
            run(name)
    shutil.rmtree("gpt2")
