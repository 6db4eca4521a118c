"""`jfed`, `jfed list` and `jfed compare --help` fit one screen, and lead to all the rest."""

import re

import pytest
from helpers.cluster_processes import HOUSE

from jfed.__main__ import main
from jfed.experiment import _help, _listing, options, registry


@pytest.fixture
def printed(capsys):
    def by(line):
        try:
            assert main(line.split()) == 0
        except SystemExit as ended:
            assert ended.code == 0
        return capsys.readouterr().out

    return by


@pytest.mark.parametrize("line", ["", "help", "list", "compare --help", "compare --methods fedavg -h"])
def test_the_first_screen_has_24_lines_of_80_characters_and_begins_with_an_example(line, printed):
    lines = printed(line).splitlines()
    assert len(lines) <= 24 and max(map(len, lines)) <= 80
    assert any(re.match(r" *jfed (quickstart|compare --methods|list methods)", one) for one in lines[:3])


def test_the_first_screen_of_compare_begins_with_the_methods_and_names_every_topic(printed):
    screen = printed("compare --help")
    assert re.search(r"^  (--\S+)", screen, re.M)[1] == "--methods"
    assert {*_help.TOPICS} <= {*re.findall(r"\w+", screen.partition("TOPIC:")[2])}


def test_every_option_stands_in_exactly_one_topic(printed):
    shown = re.findall(r"^  (?:--([\w-]+)|(\w+)=)", printed("compare --help all"), re.M)
    names = [(flag or name).replace("-", "_") for flag, name in shown]
    assert sorted(names) == sorted(name for name, option in options.OPTIONS.items() if option.help)


@pytest.mark.parametrize("name", _help.TOPICS)
def test_a_topic_shows_its_own_options_in_its_example_and_names_a_page(name, printed):
    topic, own = _help.TOPICS[name], {options.flag(option) for option in options.of_topic(name)}
    assert (HOUSE / "docs" / f"{topic.page}.md").exists() and topic.example in printed(f"compare --help={name}")
    assert own & {*topic.example.split()} or name == "python"


@pytest.mark.parametrize(
    ("line", "found", "left_out"),
    [
        ("compare --help charging", "--train-when", "--send-when"),
        ("compare -h secagg", "--secure-sum", "--privacy"),
        ("compare --help batch-size", "--batch-size", "--epochs"),
        ("compare --help GPU", "--devices", "--epochs"),
        ("list charging", "While a phone charges", "fedavg"),
        ("list charging", "--train-when X", "--send-when X"),
        ("list FED-PUB", "fedpub", "fedgta "),
        ("list privacy", "optional: delta, clip, apart", "fedavg"),
        ("list fleets conditions", "fedscale_devices", "fedavg"),
    ],
)
def test_a_word_finds_what_has_it(line, found, left_out, printed):
    text = printed(line)
    assert found in text and left_out not in text


@pytest.mark.parametrize(("line", "hint"), [("list fedprx", "fedprox"), ("compare --help privcy", "privacy")])
def test_a_word_that_nothing_has_is_one_line_with_the_nearest(line, hint):
    with pytest.raises(SystemExit, match=rf"^error: .* Do you mean {hint}\?$"):
        main(line.split())


@pytest.mark.parametrize("kind", _listing.KINDS)
def test_the_overview_has_the_option_and_true_examples_of_each_kind(kind, printed):
    listed, names = _listing.KINDS[kind], {name.partition(":")[0] for name in _listing.described(kind)}
    assert {*listed.examples.split()} <= names and listed.option[2:].replace("-", "_") in options.OPTIONS
    assert re.search(rf"^  {kind} +{len(names - {'(all)'})}  {listed.option} ", printed("list"), re.M)


def test_every_kind_of_name_is_listed():
    assert {kind for listed in _listing.KINDS.values() for kind in (listed.kind, *listed.values)} - {
        ""
    } == registry.KINDS.keys()


def test_a_terminal_gets_lines_of_its_width(printed, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert max(map(len, (printed("list all") + printed("list experiments")).splitlines())) <= 80
