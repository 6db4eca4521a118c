"""Faults in `jfed._training`."""

from planted import Fault

FAULTS = [
    Fault(
        "declared: a wrapper loses the declaration",
        "jfed/_training/_declaration.py",
        "replaced, of(algorithm)))",
        "replaced, Declaration()))",
        "tests/algorithms/test_declaration.py -k wrapper_carries",
    ),
    Fault(
        "declared: a message of the set-up costs nothing",
        "jfed/_training/_traffic.py",
        'if message.when != "test"]',
        'if message.when == "round"]',
        "tests/algorithms/test_declared_bytes.py -k fedgcn",
    ),
    Fault(
        "declared: the second gradient of SAM takes no time",
        "jfed/_training/_declaration.py",
        "return own * self._of_steps().gradients",
        "return own",
        "tests/algorithms/test_declaration.py -k multiply",
    ),
    Fault(
        "declared: any aggregator counts as the plain mean",
        "jfed/_training/_needs.py",
        "return len(each) == 1 and each[0] is not None and each[0].is_mean",
        "return True",
        "tests/algorithms/test_declaration.py -k any_rule",
    ),
    Fault(
        "declared: a message outside a secure sum is not reported",
        "jfed/_training/_influence.py",
        "if is_secure and _is_seen_singly(message):",
        "if False:",
        "tests/algorithms/test_declaration.py -k secure_sum",
    ),
    Fault(
        "half precision: workers do not warn",
        "jfed/_training/_optimizer.py",
        "    check_precision(params)\n",
        "",
        "tests/test_half_precision.py -k workers",
    ),
    Fault(
        "house: padding is warned of",
        "jfed/_training/_labels.py",
        "(np.asarray(y) >= 0)",
        "(np.asarray(y) >= -1)",
        "tests/test_declared.py -k minus_one",
    ),
    Fault(
        "graphs: DP-SGD takes nodes",
        "jfed/_training/_linked.py",
        "    if are_nodes(examples):",
        "    if False:",
        "tests/graphs/test_networks.py -k dp_sgd",
    ),
]
