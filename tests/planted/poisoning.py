"""Faults in `jfed.poisoning`."""

from planted import Fault

FAULTS = [
    Fault(
        "malicious: honest clients keep the attack's results too",
        "jfed/poisoning/wrapper.py",
        "return tree.select(self.is_malicious, changed, honest)",
        "return changed",
        "tests/poisoning/test_wrapper.py -k honest_client_computes",
    ),
    Fault(
        "malicious: an attack lasts a round too long",
        "jfed/poisoning/wrapper.py",
        "else round < end",
        "else round <= end",
        "tests/poisoning/test_wrapper.py -k starts_and_ends",
    ),
    Fault(
        "malicious: the steps that do not divide evenly are lost",
        "jfed/poisoning/wrapper.py",
        "place * each + jnp.minimum(place, more)",
        "place * each",
        "tests/poisoning/test_wrapper.py -k model_replacement",
    ),
    Fault(
        "malicious: a remade work is honest",
        "jfed/poisoning/wrapper.py",
        "return malicious(work.remake(change), is_malicious, attack)",
        "return work.remake(change)",
        "tests/poisoning/test_wrapper.py -k before_they_are_augmented",
    ),
    Fault(
        "malicious, label flip: one class too far",
        "jfed/poisoning/attacks.py",
        "num_classes - 1 - labels, labels",
        "num_classes - 2 - labels, labels",
        "tests/poisoning/test_wrapper.py -k flip_of_all",
    ),
    Fault(
        "malicious, DBA: all stamp the first part",
        "jfed/poisoning/attacks.py",
        "attacker.id % len(stamps)",
        "0 * attacker.id",
        "tests/poisoning/test_wrapper.py -k dba",
    ),
    Fault(
        "malicious, Neurotoxin: one coordinate too many",
        "jfed/poisoning/attacks.py",
        "below < rank",
        "below <= rank",
        "tests/poisoning/test_wrapper.py -k neurotoxin",
    ),
    Fault(
        "float64 is ranked in float32: Neurotoxin",
        "jfed/poisoning/attacks.py",
        "jnp.result_type(*map(tree.wide_dtype, jax.tree.leaves(sizes)))",
        "jnp.float32",
        "tests/poisoning/test_backdoors.py -k float64",
    ),
    Fault(
        "malicious, backdoor: padding counts for the share",
        "jfed/poisoning/attacks.py",
        "eligible = batch.real & _is_source",
        "eligible = _is_source",
        "tests/poisoning/test_backdoors.py",
    ),
    Fault(
        "malicious, backdoor: examples of the target count as successes",
        "jfed/poisoning/attacks.py",
        "in_test), _is_source(labels, source) & (labels != target)",
        "in_test), _is_source(labels, source)",
        "tests/poisoning/test_backdoors.py",
    ),
    Fault(
        "malicious, trigger: white is 1 in bytes",
        "jfed/poisoning/triggers.py",
        "255 if jnp.issubdtype",
        "1 if jnp.issubdtype",
        "tests/poisoning/test_backdoors.py",
    ),
]
