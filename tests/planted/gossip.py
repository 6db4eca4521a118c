"""Faults in `jfed.gossip`."""

from planted import Fault

FAULTS = [
    Fault(
        "CHOCO counts a message that a receiver missed",
        "jfed/gossip/choco.py",
        "q = tree.select(reached, q, tree.zeros(q))",
        "q = tree.select(net.trained, q, tree.zeros(q))",
        "tests/gossip/test_rough.py",
    ),
    Fault(
        "two receivers' masks are drawn from one key",
        "jfed/gossip/masks.py",
        "jax.random.fold_in(jax.random.fold_in(words, receiver), pair)",
        "jax.random.fold_in(jax.random.fold_in(words, 0 * receiver), pair)",
        "tests/gossip/test_masks.py",
    ),
    Fault(
        "a dropped peer's loss counts",
        "jfed/gossip/decentralised.py",
        "trained = tree.select(sound & tree.all_finite(trained), trained, tree.zeros(trained))",
        "trained = tree.select(client.weight != 0, trained, tree.zeros(trained))",
        "tests/gossip/test_common.py",
    ),
    Fault(
        "derivatives: masks take the weights of one slot",
        "jfed/gossip/masks.py",
        "mixer.receive(sent, slot, round) for slot",
        "mixer.receive(sent, 0, round) for slot",
        "tests/gossip/test_transforms.py -k straight_through",
    ),
    Fault(
        "derivatives: a traced bound at a power of two loses a bit",
        "jfed/gossip/masks.py",
        " + (fraction == 0.5)",
        "",
        "tests/gossip/test_transforms.py -k traced_bound",
    ),
    Fault(
        "derivatives: a sum of weights near 1 has none",
        "jfed/gossip/mix/weights.py",
        "programs.with_derivative_of_identity(_rounded_to_one, ",
        "_rounded_to_one(",
        "tests/gossip/test_transforms.py -k sums_of_rows",
    ),
]
