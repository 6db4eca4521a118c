"""Faults in the loop that runs the stages of a traced model by a schedule."""

from planted import Fault

FAULTS = [
    Fault(
        "traced executor: the loss is that of the last microbatch",
        "jfed/parallel/_traced/executor.py",
        "loss=jax.tree.map(jnp.add, carry.loss, y)",
        "loss=y",
        "tests/parallel/test_any_model.py -k three_stages",
    ),
    Fault(
        "traced executor: messages go to the other neighbour",
        "jfed/parallel/_traced/executor.py",
        "int(device + by)",
        "int(device - by)",
        "tests/parallel/test_any_model.py -k three_stages",
    ),
    Fault(
        "traced executor: a backward pass reads the activations of the first slot",
        "jfed/parallel/_traced/executor.py",
        "self._kept.in_slot(carry.kept, s, slot.kept)",
        "self._kept.in_slot(carry.kept, s, 0 * slot.kept)",
        "tests/parallel/test_any_model.py -k three_stages",
    ),
    Fault(
        "traced executor: a delayed weight gradient is stored in the slot of the activations",
        "jfed/parallel/_traced/executor.py",
        "to_slot(carry.waiting, s, slot.waiting, waiting)",
        "to_slot(carry.waiting, s, slot.kept, waiting)",
        "tests/parallel/test_any_model.py -k three_stages",
    ),
]
