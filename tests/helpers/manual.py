"""The pages of the manual, their code and their commands, and the files of a user that these name."""

import ast
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

HOUSE = Path(__file__).parents[2]
DOCS = HOUSE / "docs"
PAGES = [HOUSE / "README.md", HOUSE / "CONTRIBUTING.md", HOUSE / "CHANGELOG.md", *sorted(DOCS.rglob("*.md"))]
FIRST_PAGES = [DOCS / f"{name}.md" for name in ("one_round", "compare", "write_a_method", "your_model", "many_devices")]
REHEARSED = ["1xT4", "1xv5e", "8xA100"]  # the machines on which README, these pages and the notebooks run
on_every_machine = pytest.mark.parametrize("machine", ["cpu", *REHEARSED])

_COMMAND = re.compile(r"^(?:srun |exec |python -m )*jfed (.*)$", re.M)
_NEEDS_PYTORCH = re.compile(r"net\.py:Net|torchvision:|timm:")
_SMALLER = {"fashion_mnist": "fashion_small", "rotated_mnist:1000": "rotated_mnist:50"}
_SMALLER["distilbert/distilgpt2"] = str(HOUSE / "tests" / "models" / "published" / "gpt2")
_UNET = """
from flax import nnx
from jfed import models

def unet(num_classes):
    return models.from_nnx(lambda rngs: nnx.Conv(1, num_classes, (3, 3), rngs=rngs))
"""


def python(machine="cpu"):
    """The words that start Python on the CPU, or on a machine of rehearsal.py."""
    return [sys.executable] if machine == "cpu" else [sys.executable, Path(__file__).with_name("rehearsal.py"), machine]


def blocks(page, kind="python"):
    """The fenced blocks of a page in one language."""
    fenced = re.findall(r"^```(\w*)\n(.*?)^```", page.read_text(encoding="utf-8"), re.DOTALL | re.M)
    return [text for language, text in fenced if language == kind]


def function(page, name):
    """Runs the block of a page that defines a function, and returns that."""
    defined = {"__name__": page.stem}
    exec(next(block for block in blocks(page) if f"def {name}(" in block), defined)
    return defined[name]


def commands(pages, *, pytorch=False):
    """The commands in the fenced blocks of some pages, as pairs of a page and the words after `jfed`."""
    found = []
    for page in pages:
        text = "\n".join(block for kind in ("", "sh", "bash") for block in blocks(page, kind))
        text = re.sub(r"\s*\\\n\s*", " ", text).replace(" ...\n", "\n")
        for name, value in re.findall(r'^(\w+)="(.*?)"$', text, re.M | re.DOTALL):
            text = text.replace(f"${name}", " ".join(value.split()))
        lines = _COMMAND.findall(text)
        found += [(page, line) for line in lines if bool(_NEEDS_PYTORCH.search(line)) == pytorch]
    return found


def names_of(commands):
    """A name for the test of each command: its page and its number there."""
    pages = [page for page, _ in commands]
    return [f"{page.stem}-{pages[: i + 1].count(page)}" for i, page in enumerate(pages)]


def rehearsed(commands):
    """Cases `(page, line, machine)`: all commands on the CPU, and the first pages' and FedTGP's on rehearsed ones."""
    cases = []
    for (page, line), name in zip(commands, names_of(commands), strict=True):
        machines = REHEARSED if page in (HOUSE / "README.md", *FIRST_PAGES) or "mine.py:fedtgp" in line else []
        cases.append(pytest.param(page, line, "cpu", id=name))
        cases += [pytest.param(page, line, machine, id=f"{name}-{machine}") for machine in machines]
    return cases


def words_of(line):
    return shlex.split(line.replace("$SLURM_ARRAY_TASK_ID", "0"), comments=True)


def shortened(line):
    """The words of a comparison with one seed, few rounds and no large set of images; all else stays as it is."""
    words = words_of(line)
    if words[0] != "compare":
        return words
    words = [re.sub(r",rounds=\d+,every=\d+", ",rounds=1", _SMALLER.get(word, word)) for word in words]
    has_stages = {"--tasks", "--forget", "--attack"} & {*words}
    values = {"--seeds": "1", "--rounds": "5" if has_stages else "2"}
    values |= {"--rounds": "12"} if "--online" in words else {}  # ten are the history
    values |= {"--attack-end": "4"} if "--attack-end" in words else {}
    for flag, value in values.items():
        at = words.index(flag) if flag in words else len(words)
        words[at : at + 2] = flag, value
    return words


def write_files(page, line):
    """Writes into the current folder the files that a command of a page names."""
    for name in re.findall(r"mine\.py:(\w+)", line):
        homes = (page, DOCS / "compare.md", DOCS / "your_model.md")
        code = next(blocks(home) for home in homes if any(f"def {name}(" in one for one in blocks(home)))
        own = next(block for block in code if f"def {name}(" in block)
        with open("mine.py", "a", encoding="utf-8") as file:
            file.write("\n".join([*re.findall(r"^(?:import|from) .*", code[0], re.M), _definitions(own), ""]))
    for name, write in _FILES.items():
        if name in line:
            write()


def run(page, line, folder, monkeypatch, machine="cpu"):
    """Runs a command of a page, shortened, in a folder with the files that it names, and returns what it prints.

    It gets a process of its own: without the compiler's optimisations, which tests turn off, it would take minutes.
    The commands that run on rehearsed machines are so short that compiling them takes longer.
    """
    monkeypatch.chdir(folder)
    write_files(page, line)
    flags = "" if machine == "cpu" else "--xla_backend_optimization_level=0 --xla_llvm_disable_expensive_passes=true"
    env = os.environ | {"XLA_FLAGS": flags, "PYTHONPATH": str(HOUSE)}
    command = [*python(machine), "-m", "jfed", *shortened(line)]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=800)
    if done.returncode and "--download" in done.stderr.splitlines()[-1]:
        pytest.skip("its data set is not on this machine")
    assert done.returncode == 0, done.stderr[-2500:]
    return done.stdout + done.stderr


def printed(code, folder, machine="cpu"):
    """Runs code as a script, with the compiler's optimisations that the tests turn off, and returns what it prints."""
    (folder / "script.py").write_text(code, encoding="utf-8")
    env = os.environ | {"XLA_FLAGS": "", "MPLBACKEND": "agg"}
    done = subprocess.run([*python(machine), "script.py"], cwd=folder, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def _definitions(block):
    """The imports and the functions of a block."""
    kept = [node for node in ast.parse(block).body if isinstance(node, ast.Import | ast.ImportFrom | ast.FunctionDef)]
    return "\n".join(map(ast.unparse, kept))


def _table(path, header, rows):
    Path(path).write_text("\n".join([header, *(",".join(map(str, row)) for row in rows), ""]))


def _images(folder, count):
    """Writes a dark and a bright class."""
    rng = np.random.default_rng(len(folder))
    for brightness, name in enumerate(("cat", "dog")):
        Path(folder, name).mkdir(parents=True)
        for i in range(count):
            pixels = rng.integers(0, 128, (16, 16, 3)) + 100 * brightness
            Image.fromarray(pixels.astype(np.uint8)).save(Path(folder, name, f"{i}.png"))


def _sites():
    rng = np.random.default_rng(0)
    for site in ("north", "south"):
        for kind in ("images", "masks"):
            Path("sites", site, kind).mkdir(parents=True)
        for i in range(10):
            mask = np.zeros((16, 16), np.uint8)
            mask[i : i + 6, 4:12] = 255
            Image.fromarray(mask // 2 + rng.integers(0, 99, mask.shape, np.uint8)).save(f"sites/{site}/images/{i}.png")
            Image.fromarray(mask).save(f"sites/{site}/masks/{i}.png")


def _graph():
    nodes = [(f"n{i}", i % 7 / 7, "ab"[i % 2], ("art", "law")[i % 7 > 3]) for i in range(80)]
    _table("nodes.csv", "id,age,site,topic", nodes)
    _table("edges.csv", "source,target", [(f"n{i}", f"n{(i + step) % 80}") for i in range(80) for step in (1, 2)])


def _frame(path, rows):
    import pandas as pd

    frame = pd.DataFrame(rows)
    frame.to_parquet(path) if path.endswith(".parquet") else frame.to_json(path, orient="records", lines=True)


def _sentence(i):
    return " ".join(np.random.default_rng(i).choice("the a king queen speaks sleeps now here".split(), 6)) + "."


def _finished_comparison(folder):
    command = [sys.executable, "-m", "jfed", *shortened(f"compare --methods fedavg --data heart --out {folder}")]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(HOUSE)}, capture_output=True, check=True)
    Path(folder, "table.tex").unlink()  # so that only the command under test can have written one


_FILES = {
    "runs/paper/config.yaml": lambda: _finished_comparison("runs/paper"),
    "experiments/baselines": lambda: shutil.copytree(HOUSE / "experiments/baselines", "experiments/baselines"),
    "net.py": lambda: Path("net.py").write_text(blocks(DOCS / "your_model.md", "py")[0]),
    "unet.py": lambda: Path("unet.py").write_text(_UNET),
    "table1.toml": lambda: Path("table1.toml").write_text(blocks(DOCS / "runs.md", "toml")[0]),
    "images/": lambda: _images("images", 300),
    "PACS": lambda: [_images(f"PACS/{domain}", 5) for domain in ("photo", "cartoon", "art")],
    "sites": _sites,
    "nodes.csv": _graph,
    "patients.csv": lambda: _table(
        "patients.csv",
        "hospital,age,outcome",
        [("AB"[i % 2], 20 + i % 61, ("well", "ill")[i % 61 > 30]) for i in range(120)],
    ),
    "orders.csv": lambda: _table("orders.csv", "items,price", [(i % 9, 1.5 * (i % 9) + i % 4 / 8) for i in range(120)]),
    "load.csv": lambda: _table(
        "load.csv",
        "site,date,load",
        [(site, np.datetime64(19_723 + day, "D"), np.sin(day).round(3)) for site in "ab" for day in range(200)],
    ),
    "readings.csv": lambda: _table(
        "readings.csv",
        "site,date,heat,fault",
        [("ab"[i % 2], np.datetime64(19_723 + i // 10, "D"), i % 7, int(i % 7 > 4)) for i in range(300)],
    ),
    "input.txt": lambda: Path("input.txt").write_text("\n".join(map(_sentence, range(400)))),
    "posts.jsonl": lambda: _frame("posts.jsonl", [{"author": f"a{i % 12}", "post": _sentence(i)} for i in range(240)]),
    "alpaca.parquet": lambda: _frame(
        "alpaca.parquet", [{"instruction": _sentence(i), "input": "", "output": _sentence(i + 1)} for i in range(400)]
    ),
    "mnli.parquet": lambda: _frame(
        "mnli.parquet", [{"premise": _sentence(i), "hypothesis": _sentence(i + 1), "label": i % 3} for i in range(400)]
    ),
}
