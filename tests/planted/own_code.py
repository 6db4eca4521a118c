"""Faults in the checks of a user's code under differential privacy."""

from planted import Fault

FAULTS = [
    Fault(
        "own code: a round in Python may read the examples",
        "jfed/experiment/_protections/own_code.py",
        "                return name",
        "                pass",
        "tests/privacy/test_own_code.py -k may_read_other_examples",
    ),
    Fault(
        "own code: the shape of the examples counts as reading them",
        "jfed/experiment/_protections/own_code.py",
        "sizes=False",
        "sizes=True",
        "tests/privacy/test_own_code.py -k may_read_other_examples",
    ),
    Fault(
        "own code: a wrapper may replace the clients",
        "jfed/experiment/_protections/cohorts.py",
        "name in allowed and not found <= allowed[name]",
        "False",
        "tests/privacy/test_own_code.py -k must_hand_on",
    ),
    Fault(
        "own code: the first slots of a Poisson cohort may be chosen",
        "jfed/experiment/_protections/cohorts.py",
        "if is_by_place and",
        "if False and",
        "tests/privacy/test_own_code.py -k must_hand_on",
    ),
    Fault(
        "own code: a work may have its own step around DP-SGD",
        "jfed/experiment/_protections/own_code.py",
        "any(_by_name.is_users(one.step) for one in private)",
        "False",
        "tests/privacy/test_own_code.py -k takes_no_uncounted_step",
    ),
    Fault(
        "own code: a work may take a step of DP-SGD as it finishes",
        "jfed/algorithms/_round/client.py",
        "outside_steps(side.work, shared)",
        "shared",
        "tests/privacy/test_own_code.py -k takes_no_uncounted_step",
    ),
    Fault(
        "own code: so it may in a round in Python",
        "jfed/algorithms/_python/_exchange.py",
        "{_influence.OUTSIDE_STEPS: True}",
        "{}",
        "tests/privacy/test_own_code.py -k nor_does_it_in_a_round",
    ),
    Fault(
        "own code: a change of the gradient may fix the key of the noise",
        "jfed/privacy/_remade.py",
        "if not all(_dependence.of_labelled(traced, is_key, _KEY)):",
        "if False:",
        "tests/privacy/test_own_code.py -k replaces_the_key",
    ),
    Fault(
        "own code: unchecked noise keeps its epsilon",
        "jfed/experiment/training/_spending.py",
        "return not reason",
        "return True",
        "tests/privacy/test_own_code.py -k a_recorded_run_has_no_epsilon",
    ),
    Fault(
        "own code: a client's own data set counts as all examples",
        "jfed/experiment/_protections/own_code.py",
        " or _is_left_over(value)",
        "",
        "tests/privacy/test_own_code.py -k given_its_own_data_set",
    ),
]
