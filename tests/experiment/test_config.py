"""A value in a file for `--config` means what it says, or is refused."""

import dataclasses

import pytest
from helpers.small_comparisons import cells_of

from jfed.experiment import _by_name, _parser, command
from jfed.experiment.folder import _config, _repeat


def arguments(folder, text, name="c.yaml"):
    (folder / name).write_text(text)
    [options] = _config.read(folder / name)
    return _repeat.arguments({"data": "table.csv"} | options)


@pytest.mark.parametrize("name", ["download", "keep_models", "resume", "quoted"])
def test_every_spelling_of_a_flag_is_its_boolean(tmp_path, name):
    for meaning, words in {False: "no OFF False 0 'no' [no]", True: "Yes on true 1"}.items():
        for word in words.split():
            assert arguments(tmp_path, f"{name}: {word}")[name] is meaning


def test_texts_and_numbers_have_the_type_of_their_option(tmp_path):
    found = arguments(tmp_path, 'out = 2024\nlabel = "no"\nseeds = "010"', "c.toml")
    assert (found["out"], found["label"], found["seeds"]) == ("2024", "no", 10)


@pytest.mark.parametrize(
    "text, message",
    [
        ("download: never", "write true or false"),
        ("keep_models: {fedavg: no}", "write true or false"),
        ("missing: [NA, null]", "quotation marks"),
        ("out: {date}", "quotation marks"),
        ("tune: {batch-size: [1], batch_size: [2]}", "given twice"),
    ],
)
def test_a_value_that_would_mean_something_else_is_refused(tmp_path, text, message):
    with pytest.raises(ValueError, match=message):
        arguments(tmp_path, text)


def test_no_is_false_for_an_optional_flag_of_a_method_or_a_script():
    def ours(work, flag: bool | None = None): ...

    assert cells_of([ours], flag=_by_name.Word("no"))[0].values["flag"] is False
    script = dataclasses.make_dataclass("Options", [("flag", bool | None), ("name", str)])
    assert [one.values for one in _parser._of_file(script, {"flag": "no", "name": "true"})] == [["False"], ["true"]]


def test_a_name_in_brackets_keeps_its_arguments(tmp_path):
    text = "model: [mlp:64,32,16, mlp:8,two_nn]\nmethods: [fedprox:mu=1,epochs=2,Ours=fedavg]\nepochs: [1,2]"
    found = arguments(tmp_path, text)
    assert found["settings"] == {"model": ["mlp:64,32,16", "mlp:8", "two_nn"], "epochs": [1, 2]}
    assert arguments(tmp_path, "tasks: [[label:1,2], [3,4]]")["tasks"] == [["label:1", 2], [3, 4]]
    assert found["methods"] == ["fedprox:mu=1,epochs=2", "Ours=fedavg"]


def test_a_key_may_only_hold_anchors_and_merges_may_form_a_chain(tmp_path):
    (tmp_path / "c.yaml").write_text(
        "anchors:\n  short: &short {rounds: 1, seeds: 1}\n  long: &long {<<: *short, rounds: 9}\n"
        "tune: &lists {mu: [0]}\ngrid: *lists\nunused: {a: 1}\n<<: *long\n"
    )
    lists = {"tune": {"mu": ["0"]}, "grid": {"mu": ["0"]}}
    expected = {"rounds": "9", "seeds": "1", "unused": {"a": "1"}} | lists
    assert _config.read(tmp_path / "c.yaml", command._is_option) == [expected]
