"""Faults in `jfed._user_code`."""

from planted import Fault

FAULTS = [
    Fault(
        "identity: the methods of a class are not read",
        "jfed/_user_code/_variables.py",
        "        return methods_of(value)",
        "        return ()",
        "tests/experiment/test_user_code.py",
    ),
    Fault(
        "purity: the global generators are not watched",
        "jfed/_user_code/_purity/__init__.py",
        "in entries), *_snapshot.global_generators().values()])",
        "in entries)])",
        "tests/test_purity.py -k draw_of_the_host",
    ),
    Fault(
        "purity: a branch on a counter changes no variable",
        "jfed/_user_code/_purity/_flow.py",
        "before | test.reads, self._branches + 1",
        "before, self._branches + 1",
        "tests/test_purity.py -k state_in_python",
    ),
    Fault(
        "purity: a generator that is seeded in the function is refused",
        "jfed/_user_code/_purity/_flow.py",
        "self.ledger.is_seeded |= name in _SEEDS",
        "pass",
        "tests/test_purity.py -k is_allowed",
    ),
    Fault(
        "purity: a flag of lazy initialisation is refused",
        "jfed/_user_code/_purity/_ledger.py",
        "place in self._flags - self._harmless",
        "place in self._flags",
        "tests/test_purity.py -k is_allowed",
    ),
    Fault(
        "purity: the initialiser of a Linen parameter is refused",
        "jfed/_user_code/_purity/_flow.py",
        "if is_method and name in _initialisers.LOOKUPS:",
        "if False:",
        "tests/test_purity.py -k initialiser_may_draw",
    ),
    Fault(
        "purity: a field that a layer calls counts as an initialiser",
        "jfed/_user_code/_purity/_initialisers.py",
        "_source.last_name(call.func) == name",
        "False",
        "tests/test_purity.py -k beside_an_initialiser",
    ),
    Fault(
        "purity: an initialiser that a layer wraps is refused",
        "jfed/_user_code/_purity/_initialisers.py",
        " and not isinstance(child, _source.Function)",
        "",
        "tests/test_purity.py -k initialiser_may_draw",
    ),
    Fault(
        "purity: the initialiser that a layer holds is refused",
        "jfed/_user_code/_purity/_snapshot.py",
        " and not is_initialiser(name):",
        ":",
        "tests/test_purity.py -k initialiser_may_draw",
    ),
    Fault(
        "purity: an initialiser may draw in each round",
        "jfed/_user_code/_purity/_flow.py",
        "self.flow.initialises = True",
        "self.flow.initialises = False",
        "tests/test_purity.py -k runs_in_each_round",
    ),
    Fault(
        "purity: any argument with the name of an initialiser may draw",
        "jfed/_user_code/_purity/_initialisers.py",
        'if not is_layer or not (is_function or _snapshot.is_of(callee, "flax")):',
        "if False:",
        "tests/test_purity.py -k a_field_or_a_shape",
    ),
    Fault(
        "purity: a layer of NNX may draw in each round",
        "jfed/_user_code/_purity/_initialisers.py",
        '("flax.linen", "haiku")',
        '("flax", "haiku")',
        "tests/test_purity.py -k runs_in_each_round",
    ),
    Fault(
        "purity: a layer may draw if it has a name before its init",
        "jfed/_user_code/_purity/_flow.py",
        " and not self._calls_init:",
        ":",
        "tests/test_purity.py -k runs_in_each_round",
    ),
    Fault(
        "another Python: texts in tuples are no words",
        "jfed/_user_code/_variables.py",
        "constants.extend(constant)",
        "pass",
        "tests/test_python_versions.py -k same_path",
    ),
]
