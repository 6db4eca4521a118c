"""Experiments: recorded runs, sweeps, comparisons of methods, and the command line of scripts.

`docs/runs.md` describes a run folder and its main files. It may also have these:

    cells.json                   the subfolders of `run.compare`, one for each method in each setting
    config.yaml, code/           the options that repeat the run; your source files, with their packages' versions
    set_aside/                   the runs that `retrain_changed` has replaced, as comparisons that `jfed report` reads
    models.npz, blueprint.json   the models of `keep_models`, and how `load_model` builds the model for them
    encoding.json                what the inputs and outputs of these models mean
    model_round.json             the round of these models, or of the language model in model/
    classes.json                 the order of classes that arrays or a kept model have declared
    rules.json                   the columns and classes of a table, for `data.read_table(path, like=)`
    vocabulary.json              the words of next-word prediction, in the order of their numbers
    epsilon_by_client.csv        the epsilon of each client under DP-SGD
    steps.csv                    the loss of each step of a strategy on a corpus
    checkpoints/between_rows/    the states of such a strategy since its last evaluation
    study.json                   the sizes and the encoding on which the sites of a deployed study have agreed
    jfed_warnings.json           the warnings that put the results in doubt
    jfed_effects.json            which options have acted on a method of your own
    jfed_choices.json            on an accelerator, what the run's program began with: the winners of `jfed check`, the
                                 spread of the clients' sizes, its number of seeds, and whether it had its own device

A single seed runs in the folder itself, and an experiment copies it to seed_0 when it ends.
"""

from jfed.clients.sharded import over_devices
from jfed.experiment._workloads.text.task import language_task
from jfed.experiment.kept import load_model
from jfed.experiment.recording import fairness, record
from jfed.experiment.replaying import Replay, replay
from jfed.experiment.script import (
    Options,
    as_script,
    cli,
    client_map,
    compare,
    conclude,
    mean_of_seeds,
    over_cells,
    over_seeds,
)
from jfed.experiment.throughput import Throughput, throughput_of

__all__ = [
    "Options",
    "Replay",
    "Throughput",
    "as_script",
    "cli",
    "client_map",
    "compare",
    "conclude",
    "fairness",
    "language_task",
    "load_model",
    "mean_of_seeds",
    "over_cells",
    "over_devices",
    "over_seeds",
    "record",
    "replay",
    "throughput_of",
]
