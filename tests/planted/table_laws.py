"""Faults by which a table flatters a method."""

from planted import Fault

_LAWS = "tests/experiment/test_table_laws.py"

FAULTS = [
    Fault(
        "table laws: all seeds get the training examples of seed 0",
        "jfed/experiment/training/_training.py",
        "self._cell.for_run(Run(seed))",
        "self._cell",
        f"{_LAWS} -k random_labels_in_every_run[seeds",
    ),
    Fault(
        "table laws: a method is tuned on examples that it has got",
        "jfed/experiment/training/_grids.py",
        "cell.for_run(Run(tunes=True))",
        "cell",
        f"{_LAWS} -k random_labels_in_every_run[tune",
    ),
    Fault(
        "table laws: a round in Python keeps the runs of an edited model",
        "jfed/experiment/training/_checks.py",
        "model, _model.source(cell)]",
        "]",
        "tests/pytorch/test_edits.py -k an_edited_module",
    ),
    Fault(
        "table laws: a copied run forgets what has acted on it",
        "jfed/experiment/training/_reuse.py",
        "_caveats.keep(run.folder, _caveats.events_in(source))",
        "pass",
        f"{_LAWS} -k a_round_in_python_keeps_its_caveat",
    ),
    Fault(
        "table laws: a row with a caveat is marked as the best",
        "jfed/report/_tables.py",
        "lost.any() or cell in left_out",
        "lost.any()",
        f"{_LAWS} -k a_row_that_ignores_a_default",
    ),
]
