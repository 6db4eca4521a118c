"""A refusal of a combination of method and options names a fix, and each fix that it names works."""

import itertools
import re
import warnings

import pytest
from helpers.cases import cases
from helpers.small_comparisons import cells_of

from jfed import algorithms
from jfed.experiment import registry
from jfed.experiment.training import _checks

OPTIONS = {
    "secure sum": {"secure_sum": 2},
    **{kind: {"privacy": f"{kind}:8"} for kind in ("central", "distributed", "local", "example")},
    "median": {"aggregator": "median"},
    "top k": {"uplink": "top_k:0.1+ef"},
    "quantised": {"uplink": "quantize:4"},
    "downlink": {"downlink": "quantize:4"},
    "sign flip": {"attack": "sign_flip", "attackers": 1},
    "label flip": {"attack": "label_flip", "attackers": 1},
    "fleet": {"fleet": "phones"},
    "clock": {"clock": "exponential:1"},
}
PAIRS = [(a, b) for a, b in itertools.combinations(OPTIONS, 2) if OPTIONS[a].keys().isdisjoint(OPTIONS[b])]
NEEDED = {"fedbuff": ":concurrency=4,buffer=2", "fedasync": ":concurrency=4", "hierarchical": ":edges=2"}
METHODS = [name + NEEDED.get(name, "") for name in registry.spellings("method")]


def in_python(work, **options):
    def round(params, state, server):
        return server.mean(server.train_clients(params)), state

    return algorithms.in_python(round, work, **options)


def refusal(method, options):
    try:
        with warnings.catch_warnings(action="ignore"):
            [cell] = cells_of([method], model="mlp:4", cohort=..., **options)
            _checks.traced(cell, "accuracy", 1)
    except ValueError as error:
        return str(error)
    return None


def without(options, name):
    return {one: x for one, x in options.items() if one not in (name, "attackers" * (name == "attack"))}


def fixes_in(message, options):
    """The options after each fix that a message names, as a user reads it."""
    reason, _, advice = re.sub(r"cannot have this guarantee: .*(?=Try |Give it)", "", message).partition(": ")
    about = [name for name in options if name in reason] or [name for name in options if name in message] or [*options]
    fixes = [options | {name: value} for name, value in re.findall(r"(?:Try|[Gg]ive it) (\w+)=([\w:]+)", advice)]
    fixes += [
        options | {"attack": name} for name in re.findall(r"Use an attack on local training, such as (\w+)", advice)
    ]
    if "use quantize with 2 bits or more" in advice:
        fixes += [options | {"uplink": name} for name in ("quantize:2", "random_k:0.5", "count_sketch:3,8", "rotate")]
    if re.search("[Ll]eave it out|to the other methods only", advice):
        fixes.append(without(options, about[0]))
    if "Leave one of them out" in advice:
        fixes += [without(options, name) for name in options if name in message]
    for words in re.findall(r"[Ll]eave (?:out )?([^.;]*)", advice):
        fixes += [without(options, name) for name in options if f"the {name}" in words]
    return fixes


def check(method, options):
    message = refusal(method, options)
    if message is not None:
        fixes = fixes_in(message, options)
        assert fixes, f"no fix in: {message}"
        for fix in fixes:
            assert refusal(method, fix) is None, f"{fix} does not help against: {message}"
    return message


@pytest.mark.parametrize("method", cases(further=METHODS))
def test_the_advice_for_one_option_works_with_each_method(method):
    if refusal(method, {}) is not None:
        pytest.skip("it needs other data")
    for options in OPTIONS.values():
        check(method, options)


@pytest.mark.parametrize("method", ["fedavg", in_python])
@pytest.mark.parametrize(("first", "second"), cases(further=PAIRS))
def test_the_advice_for_two_options_works(method, first, second):
    if all(refusal(method, OPTIONS[one]) is None for one in (first, second)):
        check(method, OPTIONS[first] | OPTIONS[second])


@pytest.mark.parametrize(
    ("method", "names"),
    [
        ("fedavg", ["central", "median"]),
        (in_python, ["central"]),
        ("dpsgd", ["central"]),
        *cases(further=[("dpsgd", ["downlink"])]),
    ],
)
def test_a_known_refusal_has_advice_that_works(method, names):
    assert check(method, {name: x for one in names for name, x in OPTIONS[one].items()}) is not None
