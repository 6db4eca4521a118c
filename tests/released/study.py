"""A study with the folders of its server and its sites, and what the release predicted with each.

`python tests/released/study.py FOLDER`, with a released commit and its tests on the path, wrote what `archive.py`
packed, without the folders `code`, whose copies of this script have the paths of a machine.
"""

import json
import os
import sys
from pathlib import Path

import pandas as pd
from helpers import studies

from jfed import report
from jfed.__main__ import main

SITES = "cleveland", "hungary"
STUDIES = {
    "global": {},
    "personal": {"methods": ["ditto"]},
    "private": {"privacy": "example:8", "public_data": "public.csv"},
}


def predictions(folder):
    """The numbers that `jfed predict` writes for the first rows of `public.csv`."""
    assert not main(["predict", folder, "public.csv", "--out", f"{folder}.csv"])
    return pd.read_csv(f"{folder}.csv").select_dtypes("number")[:10].to_dict("list")


def curves(folder):
    (cell,) = report.read_comparison(folder).cells
    return {name: curve.tolist() for name, curve in cell.curves.items()}


if __name__ == "__main__":
    os.makedirs(sys.argv[1])
    os.chdir(sys.argv[1])
    studies.write_tables(Path())
    ends = {}
    for name, options in STUDIES.items():
        study = studies.write_study(Path(), f"{name}.yaml", SITES, **options)
        studies.deployed(study, f"{name}/server", studies.sites_of(study, Path(name)))
        ends[name] = {"curves": curves(f"{name}/server")} | {site: predictions(f"{name}/{site}") for site in SITES}
    for path in Path().glob("*/*.csv"):
        path.unlink()
    Path("ends.json").write_text(json.dumps(ends))
