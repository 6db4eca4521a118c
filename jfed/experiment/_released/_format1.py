"""Continues the cells of folders of format 1 as they were begun, so that new seeds fit the ones that they hold.

Format 1 has no fingerprint. It tested the average of peers' models and Per-FedAvg's model before its step, took the
last layer by name for the head, gave FedRep one epoch, and made new LoRA matrices for any model.
"""

import dataclasses
import re
from collections.abc import Callable, Mapping
from typing import Any

import jax

from jfed import algorithms, gossip, tree
from jfed.experiment import _by_name
from jfed.experiment._released._checksums import described
from jfed.experiment.cell import Cell

_KEEP_HEAD = (algorithms.fedper, algorithms.fedrep, algorithms.partially_local, gossip.personalised)
_LORA = (algorithms.fedit, algorithms.ffa_lora, algorithms.fedex_lora, algorithms.flora)
_LESS_IS_BETTER = {"loss", "losses", "perplexity", "nll", "error", "errors", "mse", "mae", "rmse"}


def as_begun(cell: Cell, faults: list[str]) -> Cell:
    """Gives a cell the defaults of format 1, and adds to `faults` where these do not train the method of the paper."""
    function, declared = getattr(cell.method, "func", cell.method), dataclasses.replace(cell.declared, check=None)
    if declared.tested == "adapted" or (declared.tested == "peers" and not cell.clients.have_own_tests):
        declared = dataclasses.replace(declared, tested="global", adapt=None)
    begun = dataclasses.replace(cell.with_workload(cell.workload.with_clients(same_test=False)), declared=declared)
    if function in (*_KEEP_HEAD, algorithms.lg_fedavg) and "is_local" in _by_name.takes(cell.method) - cell.given:
        paths = list(tree.by_path(jax.eval_shape(cell.model.init, jax.random.key(0))))
        is_local = _by_layer_name(paths, keeps_head=function in _KEEP_HEAD)
        begun = begun.with_values({"is_local": is_local})
        if list(map(is_local, paths)) != _local_today(cell, paths, is_local):
            faults.append(f"its runs keep {list(filter(is_local, paths))} local to the clients, unlike its paper")
    if function in _LORA and "whole_model" not in cell.given:
        begun = begun.with_values({"whole_model": True})
    if function is algorithms.fedrep and "epochs" not in cell.given:
        begun = begun.with_values({"epochs": 1})
    return begun


def config(held: Mapping[str, Any], cell: Cell) -> dict[str, Any]:
    """Translates the config of format 1, which has a checksum for a model by name, and a name for the evaluation."""
    found = dict(held)
    if found.get("evaluate") == "evaluate_model":
        del found["evaluate"]
    if cell.blueprint.name and found.get("model") == described(cell.model):
        found["model"] = cell.blueprint.name
    return found


def order(metric: str) -> Callable:
    """The direction by which format 1 tuned."""
    return min if _LESS_IS_BETTER & set(re.findall("[a-z]+", metric.lower())) else max


def _by_layer_name(paths: list[str], *, keeps_head: bool) -> Callable[[str], bool]:
    layers = sorted({path.rpartition("/")[0] for path in paths})
    head = [layer for layer in layers if re.search("dense|linear|out|head", layer, re.IGNORECASE)] or layers
    return lambda path: (path.rpartition("/")[0] == head[-1]) == keeps_head


def _local_today(cell: Cell, paths: list[str], unless_known: Callable[[str], bool]) -> list[bool]:
    try:
        return list(map(cell.first().by_name()["is_local"], paths))
    except ValueError:  # the model has no head
        return list(map(unless_known, paths))
