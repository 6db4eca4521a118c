"""Faults in what wrappers inherit, in the count of their noise, and in the parts of a round."""

from planted import Fault

_METHODS, _NOISE = "tests/experiment/test_wrapped_methods.py", "tests/privacy/test_wrapped_noise.py"
_DECLARATION, _CHECKS = "jfed/_training/_declaration.py", "jfed/experiment/_protections/checks.py"

FAULTS = [
    Fault(
        "wrappers: a wrapped round counts as jfed's own, whose noise is not counted",
        _DECLARATION,
        'round_by="wrapper", untraced=untraced',
        "untraced=untraced",
        f"{_NOISE} -k counted_as_often_as_a_wrapper_uses_it[twice-train",
    ),
    Fault(
        "wrappers: two rounds in one keep their epsilon",
        "jfed/experiment/_protections/flows.py",
        "if trainings > 1:",
        "if trainings > 2:",
        f"{_NOISE} -k a_recorded_run",
    ),
    Fault(
        "wrappers: rounds under a vmap over keys count once",
        "jfed/_training/_influence.py",
        "jax.random.bernoulli(key)",
        "jnp.asarray(True)",
        f"{_NOISE} -k averaged",
    ),
    Fault(
        "wrappers: the round that a clock discards counts as noise",
        "jfed/_training/_influence.py",
        "dataflow.without_unused(program).jaxpr",
        "program.jaxpr",
        f"{_NOISE} -k a_clock_that_reads",
    ),
    Fault(
        "wrappers: any noise counts for a budget",
        _CHECKS,
        "noise=_declaration.noise_of(declaration.guarantee)",
        "noise=None",
        f"{_NOISE} -k noise_of_its_own_does_not",
    ),
    Fault(
        "wrappers: a round that reads the examples keeps the guarantee inside it",
        "jfed/experiment/_protections/flows.py",
        "declaration.guarantee is not None and flows",
        "declaration.guarantee is None and flows",
        f"{_NOISE} -k reads_no_examples",
    ),
    Fault(
        "wrappers: a plain round beside a secure one passes",
        _CHECKS,
        "counts.secure_sums < max(counts.trainings, 1)",
        "counts.secure_sums < 1",
        f"{_NOISE} -k inherits_a_secure_sum",
    ),
    Fault(
        "wrappers: a round in Python may be wrapped under a budget",
        _CHECKS,
        'if declaration.round_by != "jfed":',
        "if False:",
        "tests/privacy/test_own_code.py -k a_wrapper_around_a_round_in_python",
    ),
    Fault(
        "wrappers: the test adapts by the comparison's value, and not by the call's",
        "jfed/experiment/_inheritance.py",
        "defaults | explicit, _STAGES",
        "defaults, _STAGES",
        f"{_METHODS} -k adapts_by_the_arguments",
    ),
    Fault(
        "wrappers: a chain with a further link counts as the mean",
        "jfed/_training/_needs.py",
        "len(each) == 1 and each[0]",
        "each[0]",
        f"{_METHODS} -k a_chain_keeps",
    ),
    Fault(
        "round: clients keep their new states although the server could not decrypt their sum",
        "jfed/algorithms/_round/round.py",
        "is_changed &= combined.is_accepted",
        "pass",
        "tests/privacy/test_secure.py -k too_few_updates",
    ),
    Fault(
        "round: a buffer's secure sum forgets the staleness",
        "jfed/algorithms/_round/buffered.py",
        "weight = factor * client.weight",
        "weight = client.weight",
        "tests/privacy/test_secure.py -k fedbuff",
    ),
]
