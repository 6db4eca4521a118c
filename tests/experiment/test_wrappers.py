"""What wraps a method in a comparison is a list: a new wrapper needs one entry, and those of jfed work together."""

import jax
import numpy as np
import optax
import pytest
from helpers.small_comparisons import cells_of, compared

from jfed import algorithms, sampling
from jfed._training import _declaration, _influence
from jfed.experiment._wrappers import chain
from jfed.experiment._wrappers.wrapper import Changes, Wrapper

KEY = jax.random.key(0)


def damped(cell, values):
    """Scales each update by the option `damping`, lets all clients train, and reports the option."""
    if "damping" not in values:
        return Changes()
    damping = values["damping"]

    def with_column(evaluation, final):
        return evaluation._replace(means=lambda *arguments: evaluation.means(*arguments) | {"damping": damping})

    return Changes(
        for_method={"uplink": optax.scale(damping)},
        sampler=lambda sampler, final: sampling.full(steps=final["work"].steps),
        evaluation=with_column,
    )


DAMPING = Wrapper(damped, reads=lambda cell: cell.given & {"damping"})


def add(monkeypatch, *wrappers):
    monkeypatch.setattr(chain, "WRAPPERS", (*chain.WRAPPERS, *wrappers))


def test_one_entry_gives_compare_a_new_option_that_changes_a_method_and_identifies_its_runs(monkeypatch, tmp_path):
    with pytest.raises(ValueError, match="not used by any method"):
        cells_of(["fedavg"], damping=0.5)
    add(monkeypatch, DAMPING)
    by_hand = {"method": "fedavg", "uplink": optax.scale(0.5), "cohort": 6}
    wrapped, expected = compared({"wrapped": "fedavg:damping=0.5", "by hand": by_hand}, tmp_path).cells
    np.testing.assert_array_equal(wrapped.curves["accuracy"], expected.curves["accuracy"])
    np.testing.assert_array_equal(wrapped.curves["loss"], expected.curves["loss"])
    assert np.all(wrapped.curves["damping"] == 0.5) and "damping" not in expected.curves
    with pytest.raises(ValueError, match="damping"):
        compared({"wrapped": "fedavg:damping=0.25", "by hand": by_hand}, tmp_path, resume=True)


def test_the_option_of_a_wrapper_can_be_tuned_only_if_it_says_so(monkeypatch):
    wrapper, tune = Wrapper(damped, reads=lambda cell: {"damping"}), {"damping": [0.5, 1.0]}
    add(monkeypatch, wrapper)
    with pytest.raises(ValueError, match="to tune"):
        cells_of(["fedavg"], tune=tune)
    add(monkeypatch, wrapper._replace(is_tunable=True))
    assert cells_of(["fedavg"], tune=tune)[0].tune == tune


def test_each_wrapper_changes_the_arguments_and_the_algorithm_that_those_before_it_have_made(monkeypatch):
    def appending(letter):
        def around(algorithm, values):
            return algorithm._replace(params=lambda state: algorithm.params(state) + letter)

        return Wrapper(lambda cell, values: Changes(for_method={"word": values["word"] + letter}, algorithm=around))

    def method(work, word):
        return algorithms.fedavg(work)._replace(params=lambda state: f"{word} ")

    add(monkeypatch, appending("a"), appending("b"))
    assert cells_of([method], word="_")[0].made().algorithm.params(None) == "_ab ab"


def test_the_method_gets_the_private_work_also_under_attack_and_the_evaluation_the_plain_one():
    works = {}

    def method(work, **options):
        works["method"] = work
        return algorithms.fedavg(work, **options)

    def evaluate(work):
        works["evaluation"] = work
        return {}

    values = {"privacy": "example:8,sampling=false", "attack": "label_flip", "attackers": 1, "evaluate": evaluate}
    (cell,) = cells_of([method], **values)
    cell.made().evaluation.means(None, None, None)
    assert works["method"].by_example and not works["evaluation"].by_example


def test_a_secure_sum_keeps_the_noise_of_a_budget():
    (cell,) = cells_of(["fedavg"], privacy="central:8", secure_sum=2)
    assert _influence.has_noise(_declaration.of(cell.made().algorithm))


def test_a_fleet_invites_among_all_clients_which_weigh_the_same_under_a_budget():
    values = {"partition": "dirichlet:1.0", "train_when": "charging", "downlink": "top_k:0.5"}
    for privacy, has_equal_weights in {"none": False, "central:8": True}.items():
        (cell,) = cells_of(["fedavg"], privacy=privacy, **values)
        parts = cell.made()
        declaration, offered = _declaration.of(parts.algorithm), parts.sampler(cell.clients.of_seed(0)[0], KEY, 0)
        assert len(offered.ids) == 6 and (np.ptp(offered.weight) == 0) == has_equal_weights
    assert declaration.guarantee.epsilon == 8 and declaration.clock is not None
