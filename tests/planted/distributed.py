"""Faults in `jfed._distributed`."""

from planted import Fault

FAULTS = [
    Fault(
        "cluster: releasing the index releases all locks",
        "jfed/_distributed/_processes.py",
        "/x{name",
        "/{name",
        "tests/cluster/test_joining.py -k holds_a_lock",
    ),
    Fault(
        "cluster: only the process with the signal stops",
        "jfed/_distributed/_processes.py",
        "np.int32)).any(0)",
        "np.int32)).all(0)",
        "tests/cluster/test_stopping.py -k one_of_two",
    ),
    Fault(
        "cluster: the user's handler is replaced",
        "jfed/_distributed/_sigterm.py",
        "before is signal.SIG_DFL or getattr",
        "True or getattr",
        "tests/cluster/test_stopping.py -k handler_of_the_user",
    ),
    Fault(
        "cluster: a forked child ignores SIGTERM",
        "jfed/_distributed/_sigterm.py",
        "os.register_at_fork(after_in_child=_forget)",
        "pass",
        "tests/cluster/test_stopping.py -k forked_child",
    ),
    Fault(
        "cluster: JAX's handler is lost",
        "jfed/_distributed/_sigterm.py",
        "_set_handler_in_c(signal.SIGTERM, in_c)",
        "pass",
        "tests/cluster/test_stopping.py -k forked_child",
    ),
    Fault(
        "cluster: tasks with different commands join",
        "jfed/_distributed/_roll_call.py",
        "set(checksums.values()) != {checksum}",
        "checksum not in checksums.values()",
        "tests/cluster/test_joining.py -k agree_only",
    ),
    Fault(
        "cluster: code for explicit axes fails",
        "jfed/_distributed/_explicit.py",
        "return explicitly()",
        "pass",
        "tests/test_explicit.py -k written_for",
    ),
    Fault(
        "cluster: a compressor keeps explicit types",
        "jfed/_distributed/_explicit.py",
        "    if mesh is None:\n        return function(*args)",
        "    if True:\n        return function(*args)",
        "tests/compress/test_own_loop.py -k neither_a_context",
    ),
    Fault(
        "cluster: workers count an axis that is taken",
        "jfed/_distributed/_explicit.py",
        "left = free(automatic(argument))",
        "left = automatic(argument)",
        "tests/test_explicit.py -k same[zero1-automatic]",
    ),
]
