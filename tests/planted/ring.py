"""Faults in the ring all-reduces, exact and compressed."""

from planted import Fault

FAULTS = [
    Fault(
        "ring: a device adds the chunk of the previous hop",
        "jfed/collectives/ring.py",
        "chunk(i, number + 2)",
        "chunk(i, number + 1)",
        "tests/collectives/test_common.py -k those_of_lax",
    ),
    Fault(
        "ring: a gathered chunk is stored one place too far",
        "jfed/collectives/ring.py",
        "_ways(i) * (number + 1)",
        "_ways(i) * number",
        "tests/collectives/test_common.py -k those_of_lax",
    ),
    Fault(
        "ring: a column's neighbour is taken from the row",
        "jfed/collectives/ring.py",
        "% self.size - place) * self.stride",
        "% self.size - place)",
        "tests/collectives/test_common.py -k two_axes",
    ),
    Fault(
        "ring: both halves travel in one direction",
        "jfed/collectives/ring.py",
        "return 1 - 2 * i",
        "return 1",
        "tests/collectives/test_cost.py -k each_link_one_way",
    ),
    Fault(
        "compressed ring: partial sums travel uncompressed",
        "jfed/collectives/compressed.py",
        "reduce_scatter(cut(x, n), axis_name, send=send)",
        "reduce_scatter(cut(x, n), axis_name)",
        "tests/collectives/test_compressed.py -k bytes_and_scales",
    ),
    Fault(
        "compressed ring: every hop keeps the same coordinates",
        "jfed/collectives/compressed.py",
        "hop_round(round, hop))",
        "hop_round(round, 0))",
        "tests/collectives/test_compressed.py::test_it_is_unbiased_if_the_compressor_is[ring-round]",
    ),
    Fault(
        "compressed ring: the finished sum has the number of the last hop",
        "jfed/collectives/compressed.py",
        "send=send), n)",
        "send=send), n - 2)",
        "tests/collectives/test_compressed.py::test_it_is_unbiased_if_the_compressor_is[ring-round]",
    ),
    Fault(
        "compressed ring: messages travel against the ring",
        "jfed/collectives/compressed.py",
        "permute(y, axis_name, pairs)",
        "permute(y, axis_name, [pair[::-1] for pair in pairs])",
        "tests/collectives/test_compressed.py -k up_to_the_error",
    ),
]
