"""However a model is written, each analysis gives the plain model's answer, or names the construct that stops it."""

import pytest
from helpers import spellings
from helpers.analyses import differences
from helpers.cases import cases
from helpers.spellings import DESIGNS, SPELLINGS


@pytest.mark.parametrize("spelling", SPELLINGS)
@pytest.mark.parametrize("name", DESIGNS)
def test_each_analysis_gives_the_plain_answer_or_names_the_construct(name, spelling):
    assert not differences(name, SPELLINGS[spelling])


@pytest.mark.parametrize("seed", cases(*range(3), further=range(3, 200)))
def test_so_it_does_for_nested_spellings(seed):
    assert not differences(list(DESIGNS)[seed % len(DESIGNS)], spellings.nesting(seed))
