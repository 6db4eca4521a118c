"""Cases of a test, of which further ones run with --every-case only."""

import pytest


def cases(*default, further=()):
    """Values for `pytest.mark.parametrize`; a tuple stands for several arguments."""
    slow = [value if type(value) is tuple else (value,) for value in further]
    return [*default, *(pytest.param(*value, marks=pytest.mark.slow) for value in slow)]
