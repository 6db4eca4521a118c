"""The heart data as a file for each hospital, and studies on them whose sites run in this process."""

from pathlib import Path

import numpy as np
import pandas as pd
import yaml

import jfed
from jfed import deploy, run
from jfed.experiment._study import command

HEART = Path(jfed.__file__).parent / "data" / "embedded" / "heart_disease_uci.csv"
SITES = "cleveland", "hungary", "switzerland", "va"


def write_tables(folder):
    """Each hospital has its own order of columns and its own separator, and lacks some categories."""
    pooled = pd.read_csv(HEART).drop(columns="id")
    pooled["disease"] = np.where(pooled.pop("num") > 0, "yes", "no")
    for i, (site, (_, rows)) in enumerate(zip(SITES, pooled.groupby("dataset"), strict=True)):
        rows = rows.drop(columns="dataset")
        rows[np.roll(rows.columns, 3 * i)].to_csv(folder / f"{site}.csv", sep=",;\t,"[i], index=False)
    pooled.drop(columns="dataset")[::7].to_csv(folder / "public.csv", index=False)


def write_study(folder, name="study.yaml", sites=SITES, **options):
    study = {"data": {site: str(folder / f"{site}.csv") for site in sites}, "label": "disease", "test": 0.2}
    study |= {"methods": ["fedavg"], "model": "logistic_regression", "metric": "auc", "rounds": 3, "seeds": 1}
    (folder / name).write_text(yaml.safe_dump({key: x for key, x in (study | options).items() if x is not None}))
    return folder / name


def sites_of(study, out, **of_site):
    """`of_site` has other arguments of `site_of` for some sites."""
    names = yaml.safe_load(study.read_text())["data"]
    given = {name: {"config": study, "out": str(out / name)} | of_site.get(name, {}) for name in names}
    return [command.site_of(name=name, **own) for name, own in given.items()]


def simulated(study, out, **options):
    return run.compare(**command.arguments_in(study) | {"tests": "clients", "keep_models": True, "out": out} | options)


def deployed(study, out, sites, **options):
    nodes = deploy.Here(sites) if isinstance(sites, list) else sites
    return run.compare(**command.arguments_in(study) | options, listen=nodes, out=out)
