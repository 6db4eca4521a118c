"""`python -m jfed compare`: a comparison by names, with its figure, tables and page."""

import argparse
from typing import Any

from jfed import _files, report
from jfed.core import Population, Tree
from jfed.data.images import Images, read_images
from jfed.experiment import _by_name, script
from jfed.experiment.comparing import compare

_MORE = """Any other value of run.compare or of a method is an option too, such as --mu 0.1 or --server-rate 0.03.
Several values of an option make a setting of each: --partition iid dirichlet:0.1 --epochs 1 5.
A method, model, partition, augmentation or data set of your own is file.py:function.
A label stands first: FedAvg=fedavg.
With a folder or a Parquet file, the arguments of data.read_images are options too, such as --layout client/class,
--channels 1, --test val or --label fine_label.

examples:
  python -m jfed compare --methods fedavg scaffold fedprox --data fashion_small --partition dirichlet:0.1 --seeds 3
  python -m jfed compare --methods fedavg --model resnet20 --data images/ --augment crop_flip --weight-decay 1e-3"""
_VALUES = {
    "model": "a name, such as two_nn (the default), mlp:64, fedavg_cnn, resnet20, resnet18:norm=batch or char_lstm",
    "partition": "such as iid (the default), dirichlet:0.1, dirichlet_capped:0.1, dirichlet_equal:0.3 or classes:2",
    "num-clients": "default 100",
    "cohort": "clients a round; default a tenth, at least 10",
    "rounds": "default 100",
    "epochs": "over a client's examples, a round; default 1",
    "batch-size": "default 10",
    "learning-rate": "of the clients; default 0.05",
    "target": "an accuracy, such as 0.75, for rounds and bytes until it is reached",
    "test": "a share of each client's examples to test on, such as 0.2, for personal models; or a folder's part",
}
_RECIPE = {
    "momentum": "of the clients' SGD, such as 0.9; it starts at 0 in each round",
    "weight-decay": "of the clients' SGD, as in PyTorch, such as 1e-3",
    "decay": "the factor by which the clients' learning rate falls in each round, such as 0.998",
    "clip": "the largest global norm of a local step's gradient, such as 10",
    "augment": "of training batches, such as crop_flip (CIFAR's), shift:2, or mine.py:function of (key, x)",
    "side": "resize the images of a folder to so many pixels a side",
}
_OF_READER = ("side", "channels", "layout", "train", "test", "image", "label", "client")


def main(arguments: list[str]) -> None:
    """Runs the comparison that a command line asks for; the last line that it prints is the path of the figure."""
    parser = _parser()
    for name in {word.partition("=")[0] for word in arguments if word.startswith("--") and len(word) > 2}:
        if name not in parser._option_string_actions:
            parser.add_argument(name, nargs="+", action="extend", dest=name[2:].replace("-", "_"))
    options = {name: x for name, x in vars(parser.parse_args(arguments)).items() if x is not None}
    script.as_script(lambda: _compare(**options))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        "python -m jfed compare",
        description="Compares methods over seeds, and writes a figure, tables and a page.",
        epilog=_MORE,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    add = parser.add_argument
    add("--methods", nargs="+", required=True, metavar="NAME", help="such as fedavg, fedprox:mu=0.1, mine.py:my_method")
    sources = "a name, such as fashion_small (the default), cifar10 or heart; a folder of images; or a Parquet file"
    add("--data", default="fashion_small", metavar="NAME", help=sources)
    for name, text in _VALUES.items():
        add(f"--{name}", nargs="+", metavar="X", help=text)
    for name, text in _RECIPE.items():
        add(f"--{name}", nargs="+", action="extend", metavar="X", help=text)
    by_channel = "standardise inputs by channel, with the mean and deviation of the training examples"
    add("--standardise", nargs="*", action="extend", metavar="True|False", help=by_channel)
    add("--standardize", nargs="*", action="extend", metavar="True|False", help="the same")
    add("--seeds", type=int, default=3, metavar="N", help="default 3")
    add("--tune", nargs="+", default=[], metavar="NAME=A,B", help="values to try, such as learning_rate=0.01,0.03,0.1")
    add("--out", metavar="FOLDER", help="by default a new one under runs/")
    add("--resume", action="store_true", help="continue the comparison in that folder, or add methods and seeds to it")
    add("--track", choices=("tensorboard", "wandb", "mlflow"), help="also send the rows of each run there")
    add("--download", action="store_true", help="fetch the data set if it is not found")
    return parser


def _read(source: str, options: dict[str, Any]) -> tuple[Tree, dict[str, Any]]:
    """Reads images with the options that `read_images` takes, and returns them with the other options."""
    own = {name: options[name] for name in _OF_READER if name in options}
    if all(isinstance(_by_name.literal(word), float) for word in own.get("test", [])):
        own.pop("test", None)  # a share is a value of `compare`
    arguments: dict[str, Any] = {}
    for name, words in own.items():
        if len(words) > 1:
            raise ValueError(f"compare(--{name} {' '.join(words)}): images are read once; give one value.")
        arguments[name] = _by_name.literal(words[0]) if name in ("side", "channels") else words[0]
    return read_images(source, **arguments), {name: x for name, x in options.items() if name not in own}


def _compare(methods: list[str], data: str, tune: list[str], download: bool, **options: Any) -> None:
    if _by_name.is_path(data):
        train, options = _read(data, options)
        test = None
    elif "side" in options and not any(".py:" in method for method in methods):  # a user's method may take it
        raise ValueError(f"compare(--side): it resizes a folder or a Parquet file, not the set {data}; leave it out.")
    else:
        train, test = _by_name.data_set(data, download=download)
    options |= {name: ["True"] for name in ("standardise", "standardize") if options.get(name) == []}
    lists = {name: list(map(_by_name.literal, x)) for name, x in options.items() if isinstance(x, list)}
    settings = {name: x for name, x in lists.items() if len(x) > 1}
    is_text = (
        not isinstance(train, Images) and (train.examples if isinstance(train, Population) else train)["y"].ndim > 1
    )
    values: dict[str, Any] = {"model": "char_gru:8,128" if is_text else "two_nn", "test": test, "rounds": 100}
    values |= {n: x for n, x in options.items() if n not in lists} | {n: x[0] for n, x in lists.items() if len(x) == 1}
    grids = [word.partition("=") for word in tune]
    grid = {name.replace("-", "_"): [_by_name.literal(x) for x in tried.split(",") if x] for name, _, tried in grids}
    result = compare(methods, train=train, settings=settings, tune=grid, **values)
    for ending in ("tex", "md", "csv"):
        result.table(result.folder / f"table.{ending}")
    _files.write(result.folder / "caption.txt", result.caption + "\n")
    result.figure(result.folder / f"{result.metric}.png")
    print(f"\n{result}\n\ntables: {result.folder / 'table.tex'}, .md and .csv")
    print(f"page: {report.write_page([result.folder])}")
    print(result.figure(result.folder / f"{result.metric}.pdf"))
