"""Faults in `jfed.compress`."""

from planted import Fault

FAULTS = [
    Fault(
        "repeats: so does EF21",
        "jfed/compress/feedback.py",
        "_optimizer.SummedByServer.register(EF21State)",
        "",
        "tests/algorithms/test_drawn_twice.py",
    ),
    Fault(
        "float64 is ranked in float32: top-k",
        "jfed/compress/_select.py",
        "if x.dtype == jnp.float64 else",
        "if False else",
        "tests/compress/test_prune.py -k float64",
    ),
    Fault(
        "the second encoding draws what the first has drawn",
        "jfed/compress/_wire.py",
        "key=hop_key(key, 1), round=hop_round(round, 1))",
        "key=hop_key(key, 1), round=hop_round(round, 0))",
        "tests/collectives/test_compressed.py",
    ),
    Fault(
        "all leaves of a tree draw the same noise",
        "jfed/compress/message.py",
        "functools.partial(_noise.uniform, words, stream=count)",
        "functools.partial(_noise.uniform, words, stream=1)",
        "tests/compress/test_quantize.py",
    ),
    Fault(
        "1-bit Adam forgets the second compression error",
        "jfed/compress/one_bit_adam.py",
        "OneBitAdamState(count, mu, nu, worker, server)",
        "OneBitAdamState(count, mu, nu, worker, state.server)",
        "tests/compress/test_one_bit_adam.py",
    ),
    Fault(
        "cluster: a changed message decodes to its old content",
        "jfed/compress/_sharded.py",
        "return origin if is_unchanged else None",
        "return origin",
        "tests/compress/test_own_loop.py -k was_changed",
    ),
    Fault(
        "cluster: each step draws the same numbers",
        "jfed/compress/seeds.py",
        "state.step + 1",
        "state.step",
        "tests/compress/test_own_loop.py -k seeded_gives",
    ),
    Fault(
        "convex: Perm-k's parts overlap",
        "jfed/compress/drawn.py",
        "turn * k",
        "turn",
        "tests/compress/test_named.py -k variance",
    ),
    Fault(
        "convex: variances of a chain add up",
        "jfed/compress/bounds.py",
        "(1 + first.error) * (1 + later.error) - 1",
        "first.error + later.error",
        "tests/compress/test_named.py -k rand_k:6+natural",
    ),
    Fault(
        "convex: top_k:1 keeps everything",
        "jfed/compress/words.py",
        "isinstance(unnamed[0], int)",
        "unnamed[0] > 1",
        "tests/compress/test_named.py -k would_write",
    ),
    Fault(
        "on GPUs: the search misses the last digit",
        "jfed/compress/_select.py",
        "range(0, width, _DIGIT)",
        "range(_DIGIT, width, _DIGIT)",
        "tests/compress/test_on_gpus.py -k stable_sort",
    ),
    Fault(
        "on GPUs: stacked arrays get the first one's message",
        "jfed/compress/message.py",
        "itemgetter(row)",
        "itemgetter(0)",
        "tests/compress/test_on_gpus.py -k share_a_search",
    ),
]
