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

The rest of this text has the rules of `compare` for rare cases; the manual has the common ones.

On accelerators, if a run is too small to fill a device, each seed takes the next free device. On a single device, up to
eight such seeds share one `vmap`, unless the round has a debug print or callback, or `jfed check` has found a faster
width. A `client_map` of your own turns both off. A seed resumes in the way that it began, but one that `reuse` has
copied follows the choices of its new comparison, which may change its last bits.

Strategies:

* They draw their batches with replacement, but read each window of a corpus once in an epoch.
* Predicted times count messages within a worker of several devices as if they crossed the link. After a run has resumed
  on another mesh, its bytes and predicted times are those of the last mesh.
* The DiLoCo family sums by a ring unless it is given an `all_reduce`, and computes BatchNorm on each worker. By default
  it has a worker for each group of `pipe` times `tensor` devices; `workers` must be a divisor or a multiple of that
  number. A device with several workers holds all their models. A worker's pipeline takes up to four microbatches for
  each stage, unless you give `accumulate`.
* `dry_run` takes the size of the state exactly, and predicts temporaries from the program, as if cuDNN were absent. Its
  seconds assume the links of a DGX or a TPU pod. Without the name of a device it counts for this machine.

Language models:

* `steps.csv` has the gradient's norm before clipping, and for the DiLoCo family means over the workers. Tokens a second
  are those between two evaluations. Bytes are those of the device that sends most, or of the mean client.
* With `patience` or `result`, the kept model is that of the round which the table reports.
* A frozen model under `lora` is loaded in shards only if all strategies of the comparison split their model.
* The loss goes through a vocabulary of 8,192 tokens or more in chunks, if a batch has 2^24 logits and the model ends in
  a dense layer. A trained head then costs one more matrix product.
* Muon's step for a matrix [A, B] is the rate times 0.2 sqrt(max(A, B)). Step t of a warm-up, from 0, has t / warmup of
  the rate. A federated round has the rate of its middle, and without `local_steps` its `warmup` must be a share of the
  run. With `accumulate`, federated methods compute the forward pass twice.
* With several processes, each reads the whole batch.

Corpora:

* Tokens lie below 2^21. Line ends become line feeds, and without an end token a line break joins documents.
* The splits of a folder are named train, val, valid, validation, dev or test. Without one, the end of each client's
  text is held out: a share `test`, by default `test_tokens` tokens and at most a tenth.
* Shards of more than 2^28 tokens are not read before training if their headers or a tokenizer state the vocabulary.
  Each window is then checked as it is read, and a resumed run compares only the sizes and the ends of the shards.
* On a streamed corpus, a federated client gets part t of its windows in round t.

Names and modules load on first use, so that `jfed compare --help` imports no JAX.
"""

import importlib
import importlib.util
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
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
    from jfed.experiment.script_data import ClassificationData, DataOptions, PartyOptions
    from jfed.experiment.throughput import Throughput, throughput_of

_NAMES_OF_MODULE = {
    "jfed.clients.sharded": "over_devices",
    "jfed.experiment._workloads.text.task": "language_task",
    "jfed.experiment.kept": "load_model",
    "jfed.experiment.recording": "fairness record",
    "jfed.experiment.replaying": "Replay replay",
    "jfed.experiment.script": "Options as_script cli client_map compare conclude mean_of_seeds over_cells over_seeds",
    "jfed.experiment.script_data": "DataOptions PartyOptions ClassificationData",
    "jfed.experiment.throughput": "Throughput throughput_of",
}

__all__ = [
    "DataOptions",
    "PartyOptions",
    "ClassificationData",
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


def __getattr__(name: str) -> Any:
    """Loads a public name or a module of this package on first use."""
    for module, names in _NAMES_OF_MODULE.items():
        if name in names.split():
            globals()[name] = getattr(importlib.import_module(module), name)
            return globals()[name]
    if name.isidentifier() and not name.startswith("__") and importlib.util.find_spec(f"{__name__}.{name}"):
        return importlib.import_module(f"{__name__}.{name}")
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
