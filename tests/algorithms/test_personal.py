"""Methods in which clients have models of their own."""

import functools

import jax
import jax.numpy as jnp
import optax
import problem
import pytest
from problem import PARAMS, cohort_of

from jfed import local
from jfed.algorithms import apfl, ditto, fedper, fedrep, pfedme

pytestmark = pytest.mark.slow  # further cases; test_papers has each method against its algorithm

KEY, IDS, ALL = jax.random.key(3), [3, 0, 5], {"num_clients": 12}
WORK = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4, epochs=2)


def is_bias(path):
    return path == "b"


def rounds(algorithm, work=WORK, count=2, ids=IDS):
    state, advance = algorithm.init(PARAMS), jax.jit(algorithm.round)
    for t in range(count):
        state, _ = advance(state, cohort_of(ids, work), jax.random.fold_in(KEY, t))
    return state


def test_a_strong_pull_holds_dittos_models_near_the_global_one():
    def distance(strength):
        algorithm = ditto(WORK, strength=strength, **ALL)
        state = rounds(algorithm, count=3)
        return float(jnp.linalg.norm(algorithm.personal(state, 0)["w"] - state.params["w"]))

    assert distance(4.0) < 0.6 * distance(0.5) < 0.6 * distance(0.0)


def test_pfedmes_personal_model_nears_the_global_one_as_lambda_grows():
    def distance(lam):
        algorithm = pfedme(WORK, strength=lam, personal_learning_rate=0.02, inner_steps=20, **ALL)
        state = rounds(algorithm, count=1)
        return float(jnp.linalg.norm(algorithm.personal(state, 3)["w"] - PARAMS["w"]))

    assert distance(15.0) < distance(3.0) < distance(0.3)


@pytest.mark.parametrize(
    ("algorithm", "leaf"),
    [
        (ditto(WORK, strength=0.5, **ALL), "w"),
        (apfl(WORK, alpha=1.0, **ALL), "w"),
        (pfedme(WORK, strength=5.0, personal_learning_rate=0.1, **ALL), "w"),
        (fedper(WORK, is_local=is_bias, **ALL), "b"),
    ],
    ids=["ditto", "apfl", "pfedme", "fedper"],
)
def test_clients_that_stay_away_keep_their_models(algorithm, leaf):
    state, cohort = rounds(algorithm, count=1), cohort_of(IDS, WORK)
    away = cohort._replace(weight=cohort.weight.at[0].set(0.0))
    after, _ = jax.jit(algorithm.round)(state, away, jax.random.fold_in(KEY, 9))
    for i, moves in ((3, False), (0, True)):
        a, b = (algorithm.personal(s, i)[leaf] for s in (state, after))
        assert bool(jnp.any(a != b)) == moves


def test_in_fedrep_momentum_does_not_move_the_part_that_rests():
    work = local.sgd(problem.loss, optax.sgd(0.1, momentum=0.9), batch_size=12, epochs=2)
    algorithm = fedrep(work, is_local=is_bias, head_epochs=1, **ALL)
    both = rounds(algorithm, work, count=1, ids=[3])
    heads = cohort_of([3], work)._replace(steps=jnp.ones(1, jnp.int32))
    first, _ = algorithm.round(algorithm.init(PARAMS), heads, jax.random.fold_in(KEY, 0))
    problem.close(algorithm.personal(both, 3)["b"], algorithm.personal(first, 3)["b"], tolerance=1e-7)


@pytest.mark.parametrize("make", [functools.partial(local.sgd, batch_size=4), local.full_batch])
def test_fedrep_is_refused_if_its_work_has_no_epoch_for_the_shared_layers(make):
    work = make(problem.loss, optax.sgd(0.1), epochs=2)
    jax.eval_shape(fedrep(work, is_local=is_bias, head_epochs=1, **ALL).init, PARAMS)
    with pytest.raises(ValueError, match="never train. Set epochs=3"):
        jax.eval_shape(fedrep(work, is_local=is_bias, head_epochs=2, **ALL).init, PARAMS)
