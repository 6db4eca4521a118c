"""Public graph data sets by name.

A set is read from `$JFED_DATA`, its folder `graphs`, jfed's cache, or the folders of PyG and OGB below `data`, `~/data`
and `dataset`. Without a copy, `download=True` fetches it, and otherwise a `FileNotFoundError` lists these places.
No checksum is compared, but a copy must have the set's numbers of nodes and features where these are known.
"""

import re
from collections.abc import Callable
from pathlib import Path

from jfed.data import _copies
from jfed.data import download as _download
from jfed.graphs.graph import Graph
from jfed.graphs.readers import _common, _tu, npz, planetoid, text_folders

_PLANETOID = "https://github.com/kimiyoung/planetoid/raw/master/data"
_TU = "https://www.chrsmrrs.com/graphkerneldatasets"
_OGB = "https://snap.stanford.edu/ogb/data/nodeproppred"
_SHAPES = {
    "cora": (2708, 1433),
    "citeseer": (3327, 3703),
    "pubmed": (19_717, 500),
    "ogbn_arxiv": (169_343, 128),
    "MUTAG": (3371, 7),
}


def cora(*, download: bool = False) -> Graph:
    """Loads the citation graph Cora with Planetoid's split: 2,708 papers, 1,433 features, 7 classes."""
    return _planetoid("Cora", download)


def citeseer(*, download: bool = False) -> Graph:
    """Loads the citation graph Citeseer with Planetoid's split: 3,327 papers, 3,703 features, 6 classes."""
    return _planetoid("CiteSeer", download)


def pubmed(*, download: bool = False) -> Graph:
    """Loads the citation graph PubMed with Planetoid's split: 19,717 papers, 500 features, 3 classes."""
    return _planetoid("PubMed", download)


def ogbn_arxiv(*, download: bool = False) -> Graph:
    """Loads the citation graph ogbn-arxiv with its split by time: 169,343 papers, 128 features, 40 classes."""

    def read(folder: Path) -> Graph | None:
        return text_folders.read_ogb(folder) if _common.raw_files(folder, text_folders.OGB_FILE) else None

    def fetch(folder: Path) -> None:
        _download.fetch_members(_source(f"{_OGB}/arxiv.zip"), folder, lambda file: file.endswith(".csv.gz"))

    folders = ["ogbn_arxiv", "ogbn-arxiv", "arxiv", "OGB/ogbn_arxiv"]
    return _load("ogbn_arxiv", "the folders raw and split", folders, read, fetch if download else None)


def tu(name: str, *, download: bool = False, label: int | str | None = None) -> Graph:
    """Loads a set of the TU collection by its exact name, such as "PROTEINS" or "IMDB-BINARY"; see `read_tu`.

    Args:
      name: as on the collection's site.
      download: whether to download the set if there is no good copy.
      label: the column to predict, counted from 0, in a set with several targets, such as QM9.

    Returns:
      The graphs.
    """
    if not isinstance(name, str) or not re.fullmatch(r"\w[\w-]*", name, re.ASCII):
        raise ValueError(
            f"tu(name={name!r:.60}): it must be the name of a TU data set, such as 'PROTEINS'. To read a local folder, "
            "use graphs.read_tu."
        )

    def read(folder: Path) -> Graph | None:
        found = _common.raw_files(folder, f"{name}_graph_indicator.txt")
        return _tu.read(found[0], label) if found else None

    def fetch(folder: Path) -> None:
        members: list[str] = []

        def is_wanted(file: str) -> bool:
            members.append(file)
            return file.startswith(f"{name}_")

        _download.fetch_members(_source(f"{_TU}/{name}.zip"), folder, is_wanted)
        if f"{name}_graph_indicator.txt" not in members:
            raise FileNotFoundError(
                f"tu({name!r}): {name}_graph_indicator.txt is not in the download, since its archive has "
                f"{members!r:.200}; spell the name exactly as in these file names."
            )

    return _load(name, f"{name}_*.txt", [name, f"TUDataset/{name}", f"TU/{name}"], read, fetch if download else None)


def mutag(*, download: bool = False) -> Graph:
    """Loads MUTAG: 188 molecules, 7 types of atoms, 2 classes."""
    return tu("MUTAG", download=download)


def _planetoid(title: str, download: bool) -> Graph:
    name = title.lower()

    def read(folder: Path) -> Graph | None:
        if _common.raw_files(folder, f"ind.{name}.graph"):
            return planetoid.read_planetoid(folder, name)
        archive = folder / f"{name}.npz"
        return npz.read_npz(archive) if archive.is_file() else None

    def fetch(folder: Path) -> None:
        for part in planetoid.PARTS:
            _download.fetch(_source(f"{_PLANETOID}/ind.{name}.{part}"), folder / f"ind.{name}.{part}")

    folders = [f"{above}{one}" for above in ("", "Planetoid/") for one in (name, title, name.title())]
    return _load(name, f"ind.{name}.* or {name}.npz", folders, read, fetch if download else None)


def _source(url: str) -> _download.Source:
    return _download.Source(url, "sha256", None)


def _load(
    name: str,
    files: str,
    folders: list[str],
    read: Callable[[Path], Graph | None],
    fetch: Callable[[Path], None] | None,
) -> Graph:
    def checked(folder: Path) -> Graph | None:
        graph = read(folder)
        if graph is None or name not in _SHAPES:
            return graph
        if graph.x.shape != _SHAPES[name]:
            raise ValueError(
                f"its numbers of nodes and features are {graph.x.shape}, where this data set has {_SHAPES[name]}"
            )
        if graph.graph_of is None and graph.test is None:
            raise ValueError("it lacks the standard train/test split of this data set")
        return graph

    own = _copies.own_places(name, "")
    roots = [*own, *_copies.own_places("graphs", ""), *_copies.torchvision_places(""), Path("dataset")]
    others = [root / folder for root in roots for folder in ("", *folders) if (root / folder).is_dir()]
    return _copies.first_good(name, files, list(dict.fromkeys([*own, *others])), checked, fetch)
