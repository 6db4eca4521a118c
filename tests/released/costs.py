"""A comparison of a strategy whose bytes are counted otherwise since, as the released kit left it after two rounds.

`python tests/released/costs.py FOLDER`, with the commit of version 0.7 on the path and eight CPU devices, wrote what
`archive.py` packed. The archive also holds the bytes that its curves showed.
"""

import contextlib
import json
import sys
from pathlib import Path

from jfed import run


def compare(folder, rounds):
    """Starts or resumes the comparison, and returns its curves."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "input.txt").write_text("to be or not to be\n" * 40)
    given = {"tokenizer": "characters", "length": 8, "batch_size": 8, "local_steps": 2, "devices": 4, "every": 1}
    given |= {"rounds": rounds, "seeds": 1, "out": "out", "resume": True}
    with contextlib.chdir(folder):  # so that no stored file has a path of the machine
        return run.compare(["zero2"], "transformer:width=8,layers=1,heads=2", "input.txt", **given)["zero2"]


if __name__ == "__main__":
    out = Path(sys.argv[1]).absolute()
    curves = compare(out, rounds=2)
    (out / "ends.json").write_text(json.dumps({name: curves[name].tolist() for name in ("bytes_sent", "step_bytes")}))
