"""Faults in `jfed.deploy`."""

from planted import Fault

FAULTS = [
    Fault(
        "far back: a node takes a later memory in silence",
        "jfed/deploy/node.py",
        "all(number > last for number, _ in memories)",
        "not memories",
        "tests/deploy/test_methods.py",
    ),
    Fault(
        "an answer that comes a round late counts in the next",
        "jfed/deploy/processes.py",
        "if line.unanswered and reply() is None:",
        "if False:",
        "tests/deploy/test_processes.py",
    ),
    Fault(
        "cpu: a released node takes other layers for other settings",
        "jfed/deploy/node.py",
        "jax.default_backend(), _LAYERS",
        "jax.default_backend()",
        "tests/deploy/test_methods.py -k other_operations",
    ),
    Fault(
        "frozen model: a node accepts any",
        "jfed/deploy/node.py",
        "if difference:",
        "if False:",
        "tests/deploy/test_frozen.py -k other_weights",
    ),
    Fault(
        "frozen model: TCP does not carry it",
        "jfed/deploy/processes.py",
        "elif request.frozen:",
        "elif False:",
        "tests/deploy/test_processes.py -k frozen",
    ),
    Fault(
        "request: a copy loses the frozen model",
        "jfed/deploy/node.py",
        ' | {"frozen": self.frozen}',
        "",
        "tests/deploy/test_frozen.py -k tuple_of_four",
    ),
    Fault(
        "deploy: a GPU describes its own DP-SGD",
        "jfed/deploy/node.py",
        "jax.default_device(_machine.cpu())",
        "jax.default_device(jax.config.jax_default_device)",
        "tests/clients/test_accelerators.py -k node_on_a_gpu",
    ),
]
