"""Two rounds of every method under `jit`, `vmap`, `grad`, `jvp` and `checkpoint`, by each float that goes in."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import problem
import pytest
from helpers.cases import cases
from helpers.derivatives import as_float64, check_forward, check_reverse, moved, one_number
from helpers.float64 import enable_x64
from methods import IDS, KEY, METHODS, ON_NODES

from jfed import clients, models

SHAPES = {"rates", "fraction", "keep"}  # floats that fix a shape
ROUNDING = {"compressed both ways", "secure sum", "noise at clients", "summed as masked integers"}


def floats_of(name):
    """The float hyperparameters of a row."""
    keywords = getattr(METHODS[name][1], "keywords", {})
    return {option: value for option, value in keywords.items() if isinstance(value, float) and option not in SHAPES}


def two_rounds(name, client_map, changes):
    """One number of the state and the loss, by changes of the first model, examples, weights and hyperparameters."""
    work, maker = METHODS[name]
    of_model, of_examples, of_weights, *others = changes
    options = {option: x + change for (option, x), change in zip(floats_of(name).items(), others, strict=True)}
    method = maker(work, client_map=client_map, **options)
    cohort = problem.cohort_of(IDS, work)
    examples = cohort.examples if name in ON_NODES else moved(cohort.examples, of_examples)
    weight = cohort.weight * moved(jnp.ones(len(IDS)), of_weights)
    cohort = cohort._replace(examples=as_float64(examples), weight=weight)

    def one_round(state, t):
        state, metrics = method.round(state, cohort, jax.random.fold_in(KEY, t))
        return state, metrics.get("loss", 0.0)

    first = as_float64(method.init(moved(problem.PARAMS, of_model)))
    return one_number(jax.lax.scan(one_round, first, jnp.arange(2)))


@pytest.fixture(autouse=True)
def float64(monkeypatch):
    with enable_x64(True):
        base = models.from_pair(None, problem.logits), as_float64(problem.PARAMS)
        monkeypatch.setattr(problem, "LORA", models.lora(*base, rank=2, alpha=3.0, trains="b"))
        yield


WAYS = {  # with an empty slot, and with clients that wait for others
    "reverse, default map": (check_reverse, lambda: None),
    "reverse, one by one": (check_reverse, lambda: clients.lanes(1)),
    "reverse, on a GPU": (check_reverse, lambda: None),
    "forward, in waves": (check_forward, lambda: clients.waves(5)),
}
QUICK = [("fedadam", "reverse, default map"), ("mime", "reverse, one by one"), ("scaffold", "forward, in waves")]
EXACT = [(name, way) for way in WAYS for name in METHODS if name not in ROUNDING]


@pytest.mark.parametrize(("name", "way"), cases(*QUICK, further=[case for case in EXACT if case not in QUICK]))
def test_the_derivatives_of_a_method_are_its_finite_differences(name, way, request):
    if way == "reverse, on a GPU":
        request.getfixturevalue("pretended_gpu")
    check, client_map = WAYS[way]
    off_kinks = np.array([0.03, 0.0, 0.0, *(0.0 for _ in floats_of(name))])  # the problem has a bias of 0
    check(functools.partial(two_rounds, name, client_map()), off_kinks)
