import numpy as np
import problem
import pytest

from jfed import core, incentives
from jfed._base import _validate


@pytest.mark.parametrize(
    "check",
    [
        lambda x: _validate.whole_number("f", "x", x, "cure"),
        lambda x: _validate.at_least_one("f", "x", x, "cure"),
        lambda x: _validate.at_least_zero("f", "x", x, "cure"),
        lambda x: _validate.positive("f", "x", x, "cure"),
        lambda x: _validate.within("f", "x", x, 0, 1, "cure"),
        lambda x: _validate.flags("f", x=x),
        lambda x: core.make_cohort(problem.POPULATION, np.arange(2), steps=abs, weight=x),
        lambda x: incentives.contracts(types=x, efforts=x),
    ],
)
def test_an_error_about_an_array_is_one_short_line(check):
    for value in (-np.arange(500.0), -np.eye(2), [-1.0] * 500):
        with pytest.raises(ValueError, match=r"\A\w+\(\w+=.{1,80}\): .*\Z"):
            check(value)
