"""The longest silence of README's commands on a terminal.

Claim: `jfed quickstart` and README's two `jfed compare` commands never leave a terminal unchanged for more than 5
seconds, also with an empty cache. A write that repeats the one before it does not end a silence.

Command: python benchmarks/silences.py

Expected: at most 5 s for each command. The status line appears after 2 s.
"""

import argparse
import os
import pty
import re
import sys
import tempfile
import termios
import time

COMMANDS = {
    "quickstart": "quickstart",
    "compare": "compare --methods fedavg fedadam scaffold --partition dirichlet:0.1 --target 0.7",
    "language": "compare --data shakespeare --tokenizer characters --length 64 --batch-size 16 --devices 4 --seeds 1 "
    "--methods ring fsdp mesh:data=2,pipe=2 diloco",
}
ESCAPES = re.compile(r"\x1b\[[0-9;?]*[A-Za-z]")


def outputs(arguments: list[str], folder: str) -> list[tuple[float, str]]:
    """Runs jfed on a terminal of 100 columns, and returns each new text with its time, between its start and end."""
    texts = [(time.monotonic(), "(the start)")]
    process, terminal = pty.fork()
    if process == 0:
        termios.tcsetwinsize(sys.stdout, (40, 100))
        os.chdir(folder)
        variables = os.environ | {"TERM": "xterm", "JFED_CACHE": os.path.join(folder, "cache")}
        os.execve(sys.executable, [sys.executable, "-m", "jfed", *arguments], variables)
    while chunk := read(terminal):
        text = ESCAPES.sub("", chunk.decode(errors="replace")).strip()
        if text and text != texts[-1][1]:
            texts.append((time.monotonic(), text))
    os.close(terminal)
    if os.waitpid(process, 0)[1]:
        sys.exit(f"error: jfed {' '.join(arguments)} has failed: {texts[-1][1]}")
    return [*texts, (time.monotonic(), "(the end)")]


def read(terminal: int) -> bytes:
    """The next output; empty once the command has ended, which Linux tells by an error."""
    try:
        return os.read(terminal, 2**16)
    except OSError:
        return b""


def main() -> None:
    """Prints the longest silence of each command, and the text before it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--commands", nargs="+", choices=COMMANDS, default=list(COMMANDS), help="by default all")
    parser.add_argument("--smoke", action="store_true", help="a trial with few rounds")
    options = parser.parse_args()
    for name in options.commands:
        shorter = "--smoke" if name == "quickstart" else "--rounds 2"
        with tempfile.TemporaryDirectory() as folder:
            texts = outputs(COMMANDS[name].split() + shorter.split() * options.smoke, folder)
        gap, before = max((later - at, text) for (at, text), (later, _) in zip(texts, texts[1:], strict=False))
        whole = texts[-1][0] - texts[0][0]
        print(f"{name}: {gap:.1f} s of silence in {whole:.0f} s, after: {before.splitlines()[-1]}", flush=True)


if __name__ == "__main__":
    main()
