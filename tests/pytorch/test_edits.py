"""After an edit of a PyTorch model or loss in a notebook, no row of the old one stays in a table unmarked."""

import functools

import pytest
import torch
from helpers.cases import cases
from helpers.shortcuts import method, note_of
from helpers.small_comparisons import compared

from jfed import algorithms, models
from jfed.experiment.folder import _identity

CELL = """import torch
class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.drop, self.head = torch.nn.Dropout({rate}), torch.nn.Linear(4, 3)
    def forward(self, x):
        return self.head(self.drop({inputs}))
    def other(self, x):
        return self.head({other})
"""


def net(tmp_path, rate=0.1, inputs="x", other="x"):
    """The class of a cell, which has a file of its own as in IPython."""
    source, variables = CELL.format(rate=rate, inputs=inputs, other=other), {"__name__": "notebook"}
    path = tmp_path / f"cell_{len(list(tmp_path.iterdir()))}.py"
    path.write_text(source)
    exec(compile(source, str(path), "exec"), variables)
    return variables["Net"]


@pytest.mark.parametrize(
    ("way", "edit", "is_upgraded"),
    cases(
        ("in_python", "forward", False),
        further=[
            ("in_python", "layer", False),
            ("in_python", "loss", False),
            ("in_python", "layer", True),
            ("build", "forward", True),
            ("wrapped", "loss", False),
        ],
    ),
)
def test_an_edited_module_trains_anew_and_marks_the_other_rows(way, edit, is_upgraded, tmp_path, monkeypatch):
    def again(methods, smoothing=0.0, **edits):
        loss = torch.nn.CrossEntropyLoss(label_smoothing=smoothing)
        options = {"rounds": 2, "resume": True, "retrain_changed": True}
        return compared(methods, tmp_path / "out", model=net(tmp_path, **edits), loss=loss, **options)

    ours = {"ours": method(way)}
    before = again(ours | {"other": "fedavg"})
    if is_upgraded:  # programs can then no longer be compared
        monkeypatch.setattr(_identity, "_installation", lambda: "a later jfed")
    assert not note_of(again(ours), "other") and not (tmp_path / "out" / "set_aside").exists()
    after = again(ours, **{"forward": {"inputs": "2 * x"}, "layer": {"rate": 0.8}, "loss": {"smoothing": 0.5}}[edit])
    assert after["ours"]["loss"][0, -1] != before["ours"]["loss"][0, -1]
    assert "before a change of the model or loss" in note_of(after, "other")


@pytest.mark.slow
def test_a_method_of_the_module_that_only_a_clients_loss_calls_counts(tmp_path):
    def loss(model, global_model, batch, context):
        return torch.nn.functional.cross_entropy(model.other(batch[0]), batch[1])

    def ours(work, model, **options):
        def round(params, state, server):
            return server.mean(server.train_clients(params, loss=algorithms.torch_loss(loss))), state

        return algorithms.in_python(round, work, model, **options)

    again = functools.partial(compared, [ours], tmp_path / "out", resume=True, retrain_changed=True)
    first, same, edited = (again(model=net(tmp_path, other=x))["ours"]["seconds"][0, -1] for x in ("x", "x", "2 * x"))
    assert first == same != edited


@pytest.mark.slow
def test_a_criterion_that_only_a_round_in_python_has_counts_with_its_settings(tmp_path):
    def with_smoothing(smoothing):
        def ours(work, model, **options):
            loss = models.torch_loss(model, criterion)

            def round(params, state, server):
                replies = server.train_clients(params, loss=lambda batch, _: loss(batch.params, batch.examples, None))
                return server.mean(replies), state

            return algorithms.in_python(round, work, model, **options)

        criterion = torch.nn.CrossEntropyLoss(label_smoothing=smoothing)
        return [ours]

    again = functools.partial(compared, out=tmp_path / "out", model=net(tmp_path), resume=True, retrain_changed=True)
    first, same, edited = (again(with_smoothing(x))["ours"]["seconds"][0, -1] for x in (0.0, 0.0, 0.5))
    assert first == same != edited
