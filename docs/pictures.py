"""Draws the pictures of the guides that no experiment makes: python docs/pictures.py."""

from pathlib import Path

import jax
import numpy as np
from matplotlib.figure import Figure

from jfed import data, plot
from jfed.data import partition
from jfed.parallel import schedules

PLOTS = Path(__file__).parent / "plots"
CLIENTS, CLASSES = 20, 10


def draw_partitions() -> None:
    """Draws how many examples of each class each client gets, with a panel for each partition."""
    train, _ = data.fashion_small()
    labels, key = np.asarray(train["y"]), jax.random.key(0)
    owners = {
        "iid": partition.iid(key, len(labels), num_clients=CLIENTS),
        "quantity_lognormal:1": partition.quantity_lognormal(key, len(labels), num_clients=CLIENTS, sigma=1.0),
        "classes:2": partition.classes(key, labels, num_clients=CLIENTS, classes_per_client=2),
        "dirichlet:0.1": partition.dirichlet(key, labels, num_clients=CLIENTS, alpha=0.1),
        "dirichlet_capped:0.1": partition.dirichlet_capped(key, labels, num_clients=CLIENTS, alpha=0.1),
        "dirichlet_equal:0.1": partition.dirichlet_equal(key, labels, num_clients=CLIENTS, alpha=0.1),
    }
    figure = Figure(figsize=(9, 4.5), layout="constrained")
    panels = figure.subplots(2, 3, sharex=True, sharey=True)
    for panel, (name, owner) in zip(panels.flat, owners.items(), strict=True):
        below = np.zeros(CLIENTS)
        for label in range(CLASSES):
            counts = np.bincount(np.asarray(owner)[labels == label], minlength=CLIENTS)
            panel.bar(range(CLIENTS), counts, bottom=below)
            below += counts
        panel.set(title=name, xticks=[])
        panel.spines[["top", "right"]].set_visible(False)
    figure.supxlabel("one bar for each client, one colour for each class")
    figure.supylabel("examples")
    figure.savefig(PLOTS / "partitions.png", dpi=120)


def draw_schedules() -> None:
    """Draws the pipeline schedules that the guide to meshes compares."""
    tables = {"GPipe": schedules.gpipe(4, 8), "1F1B": schedules.one_f_one_b(4, 8), "ZB-H1": schedules.zb_h1(4, 8)}
    shown = {name: (table.op, table.chunk, table.microbatch) for name, table in tables.items()}
    plot.plot_schedule(PLOTS / "schedules.png", shown, title="Four stages, eight microbatches")


if __name__ == "__main__":
    draw_partitions()
    draw_schedules()
