"""The default clipping norm of local DP reads as the number 0.3, and still allows for the noise."""

import copy
import pickle

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.small_comparisons import cells_of

from jfed import local, privacy
from jfed.experiment._described import described

WORK = local.sgd(lambda w, x, key: x * w[0], optax.sgd(1.0), batch_size=1)
DEFAULT, GIVEN = privacy.local_dp(2.0), privacy.local_dp(2.0, clip=0.3)


def noise_of(budget):
    uplink = privacy.mechanism(budget, WORK, np.ones(4), rounds=4).uplink
    zeros = jnp.zeros(25_000)
    return float(uplink.update(zeros, uplink.init(zeros), key=jax.random.key(0))[0].std())


def test_the_default_norm_is_a_number():
    assert f"{DEFAULT.clip:.2f} {2 * DEFAULT[3]} {jnp.ones(()) * DEFAULT.clip:.1f}" == "0.30 0.6 0.3"


def test_the_default_norm_is_lowered_for_the_noise_also_in_a_copy_of_the_budget():
    lowered = noise_of(DEFAULT._replace(clip=None))
    assert lowered < noise_of(GIVEN) / 2
    copies = copy.deepcopy(DEFAULT), pickle.loads(pickle.dumps(DEFAULT)), privacy.local_dp(2.0, clip=DEFAULT.clip)
    assert [noise_of(budget) for budget in (DEFAULT, *copies)] == [lowered] * 4


def test_the_default_norm_is_a_given_one_in_another_kind_of_budget():
    (cell,) = cells_of(["fedavg"], privacy=privacy.central_dp(2.0, clip=DEFAULT.clip))
    assert cell.private.budget.clip == 0.3


def test_a_comparison_tells_the_default_norm_from_a_given_one():
    cells = cells_of(["fedavg"], {"default": {"privacy": DEFAULT}, "given": {"privacy": GIVEN}})
    assert [cell.private.budget.clip for cell in cells] == [None, 0.3]


@pytest.mark.parametrize(("budget", "stored"), [(DEFAULT, "Budget 8ad0a229"), (GIVEN, "Budget b67ba617")])
def test_a_budget_has_the_checksum_that_released_folders_hold(budget, stored):
    assert described(budget) == stored
