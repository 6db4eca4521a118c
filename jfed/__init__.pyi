# Written by `python tests/stubs.py`; do not edit.
from jfed import aggregate as aggregate
from jfed import algorithms as algorithms
from jfed import analysis as analysis
from jfed import availability as availability
from jfed import checkpoint as checkpoint
from jfed import clients as clients
from jfed import cluster as cluster
from jfed import collectives as collectives
from jfed import compress as compress
from jfed import core as core
from jfed import data as data
from jfed import declare as declare
from jfed import deploy as deploy
from jfed import experiment as experiment
from jfed import gossip as gossip
from jfed import graphs as graphs
from jfed import incentives as incentives
from jfed import launch as launch
from jfed import ledger as ledger
from jfed import local as local
from jfed import mesh as mesh
from jfed import messages as messages
from jfed import metrics as metrics
from jfed import models as models
from jfed import parallel as parallel
from jfed import plot as plot
from jfed import poisoning as poisoning
from jfed import privacy as privacy
from jfed import problems as problems
from jfed import report as report
from jfed import run as run
from jfed import sampling as sampling
from jfed import shuffle as shuffle
from jfed import statistics as statistics
from jfed import systems as systems
from jfed import tree as tree
from jfed import vertical as vertical
from typing import Any

__version__: str
__all__ = [
    "aggregate", "algorithms", "analysis", "availability", "checkpoint", "clients", "cluster", "collectives",
    "compress", "core", "data", "declare", "deploy", "experiment", "gossip", "graphs", "incentives", "launch", "ledger",
    "local", "mesh", "messages", "metrics", "models", "parallel", "plot", "poisoning", "privacy", "problems", "report",
    "run", "sampling", "shuffle", "statistics", "systems", "tree", "vertical",
]
