"""Faults in long runs, split models and corpora in shards."""

from planted import Fault

STEPS, RUNS = "jfed/experiment/training/_stepwise.py", "tests/experiment/test_long_runs.py -k "
PLACING, SPLITS = "tests/experiment/test_placing.py -k ", "tests/data/test_splits.py -k "
CHUNKS = "tests/models/test_last_layer.py -k those_of_all_logits"

FAULTS = [
    Fault(
        "long runs: a resumed run begins its round again",
        "jfed/experiment/recording.py",
        'Place(between["round"], between["call"], between["loss"])',
        'Place(between["round"], 0, between["loss"])',
        RUNS + "within_two_steps",
    ),
    Fault(
        "long runs: the loss of a round loses its steps before a break",
        "jfed/experiment/recording.py",
        'between["call"], between["loss"])',
        'between["call"])',
        RUNS + "within_two_steps",
    ),
    Fault(
        "long runs: a checkpoint is ahead of the log",
        "jfed/experiment/training/_step_log.py",
        "        self.before_writing()\n",
        "",
        RUNS + "within_two_steps",
    ),
    Fault(
        "long runs: all steps of a round share a key",
        STEPS,
        "self._calls)[call]\n            state",
        "self._calls)[0]\n            state",
        RUNS + "whole_rounds",
    ),
    Fault(
        "long runs: a checkpoint counts although its row is lost",
        "jfed/experiment/training/_beginning.py",
        'between["row"] <= last_round(run.folder) and ',
        "",
        RUNS + "cannot_serve",
    ),
    Fault(
        "long runs: the last model is kept in place of the chosen one",
        "jfed/experiment/training/_training.py",
        "kept_models.any and chooses\n",
        "False\n",
        RUNS + "table_reports",
    ),
    Fault(
        "split models: the rows that fill an evaluation's last batch count",
        "jfed/parallel/_traced/evaluation.py",
        "rows < count",
        "rows < length",
        PLACING + "equals_that_on_one_device",
    ),
    Fault(
        "split models: a checkpoint copies the state",
        "jfed/experiment/training/_saver.py",
        "node._viewed()",
        "node.unpacked()",
        PLACING + "more_than_its_share",
    ),
    Fault(
        "split models: a short tensor leaves the next ones unaligned",
        "jfed/models/published/_tensor_files.py",
        "if x.nbytes % _WIDEST:",
        "if False:",
        "tests/models/test_untrained.py -k aligned",
    ),
    Fault(
        "chunks: the last tokens of a vocabulary get no gradient",
        "jfed/models/_vocabulary.py",
        'sums if end == len(out["embedding"]) else',
        "sums if True else",
        CHUNKS,
    ),
    Fault(
        "chunks: the bias of a user's last layer is lost",
        "jfed/models/_last_layer.py",
        'out["bias"] = rest.pop(0).reshape(-1)',
        "rest.pop(0)",
        CHUNKS,
    ),
    Fault(
        "shards: a window starts one token late in its shard",
        "jfed/data/_corpus/_token_shards.py",
        'np.searchsorted(self._ends, start, side="right")',
        'np.searchsorted(self._ends, start + 1, side="right").clip(0, len(self.shards) - 1)',
        SPLITS + "runs_on",
    ),
    Fault(
        "shards: validation files are trained on",
        "jfed/data/_splits.py",
        'if "train" not in found or not',
        "if True or not",
        SPLITS + "words_of_paths",
    ),
]
