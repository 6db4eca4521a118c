"""Faults in `jfed.clients`."""

from planted import Fault

FAULTS = [
    Fault(
        "an empty slot of a device weighs like a client",
        "jfed/clients/sharded.py",
        "jnp.where(place < count, assigned.weight, 0.0)",
        "assigned.weight",
        "tests/clients/test_maps.py",
    ),
    Fault(
        "a lane that is done forgets the sum before it",
        "jfed/clients/lanes.py",
        "added = jax.tree.map(jnp.add, added, tree.total(client_added))",
        "added = tree.total(client_added)",
        "tests/clients/test_maps.py",
    ),
    Fault(
        "the last wave is left out unless it is full",
        "jfed/clients/lanes.py",
        "-(-waiting // width)",
        "waiting // width",
        "tests/clients/test_maps.py",
    ),
    Fault(
        "blocks repeat their steps",
        "jfed/clients/_accelerators.py",
        "number * length + i",
        "i",
        "tests/clients/test_accelerators.py -k plain_loop",
    ),
    Fault(
        "single steps start over",
        "jfed/clients/_accelerators.py",
        "fori_loop(done,",
        "fori_loop(0,",
        "tests/clients/test_accelerators.py -k plain_loop",
    ),
    Fault(
        "the width ignores examples",
        "jfed/clients/_accelerators.py",
        "(memory - common)",
        "memory",
        "tests/clients/test_accelerators.py -k leaves_room",
    ),
    Fault(
        "the width ignores frozen models",
        "jfed/clients/_accelerators.py",
        " + _memory.constant_bytes(program)",
        "",
        "tests/clients/test_accelerators.py -k leaves_room",
    ),
    Fault(
        "spare slots widen a wave",
        "jfed/clients/_accelerators.py",
        "clients.drawn.usual_clients or ",
        "",
        "tests/clients/test_accelerators.py -k spare_slots",
    ),
    Fault(
        "on GPUs: a client that is done goes on with shared weights",
        "jfed/clients/_shared_weights/training.py",
        "tree.select(t < clients.steps, after, carry)",
        "after",
        "tests/clients/test_shared_weights.py -k plain_loop",
    ),
    Fault(
        "on GPUs: a step's coefficient replaces the earlier ones",
        "jfed/clients/_shared_weights/training.py",
        "jnp.arange(plan.steps) == t",
        "jnp.arange(plan.steps) <= t",
        "tests/clients/test_shared_weights.py -k plain_loop",
    ),
    Fault(
        "on GPUs: a client has more steps than factors",
        "jfed/clients/lanes.py",
        "clients.steps <= plan.steps",
        "clients.steps <= plan.steps + 1",
        "tests/clients/test_shared_weights.py -k plain_loop",
    ),
    Fault(
        "on GPUs: a layer that is formed in each step qualifies",
        "jfed/clients/_shared_weights/planning.py",
        "group & trial.formed or ",
        "",
        "tests/clients/test_shared_weights.py -k qualifies",
    ),
    Fault(
        "on GPUs: factors may be larger than their matrix",
        "jfed/clients/_shared_weights/planning.py",
        "numbers <= matrix.size and ",
        "",
        "tests/clients/test_shared_weights.py -k do_not_pay",
    ),
    Fault(
        "on GPUs: the longest client decides the steps without a mask",
        "jfed/clients/_accelerators.py",
        "_in_blocks(done, common,",
        "_in_blocks(done, longest,",
        "tests/clients/test_accelerators.py -k no_mask",
    ),
]
