import functools
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from problem import PARAMS, POPULATION, cohort_of
from scipy import special

from jfed import local, run, sampling
from jfed._training import _keys
from jfed.algorithms import Kind, fedavg, feddf, fedmd, local_only
from jfed.clients import vectorised

KEY = jax.random.key(3, impl="rbg")  # clients and server must draw the same examples from it
PUBLIC = jnp.asarray(np.random.default_rng(5).normal(size=(16, problem.FEATURES)), jnp.float32)


def deep_logits(params, x):
    return jnp.tanh(x @ params["hidden"]) @ params["w"]


def deep_loss(params, batch, key):
    z = deep_logits(params, batch["x"])
    return jax.nn.logsumexp(z, axis=1) - jnp.take_along_axis(z, batch["y"][:, None], 1)[:, 0]


DEEP = {
    "hidden": jnp.asarray(np.random.default_rng(2).normal(size=(4, 5)), jnp.float32),
    "w": jnp.asarray(np.random.default_rng(3).normal(size=(5, 3)) * 0.3, jnp.float32),
}
WORK = local.full_batch(problem.loss, optax.sgd(0.2), epochs=2, chunk_size=16)
FLAT = Kind(problem.logits, WORK)
KINDS = [FLAT, Kind(deep_logits, local.full_batch(deep_loss, optax.sgd(0.2), epochs=2, chunk_size=16))]
GRADIENTS = [
    lambda w, rows: problem.numpy_gradient(jax.tree.map(np.asarray, w), rows["x"], rows["y"]),
    jax.jit(jax.grad(lambda w, rows: jnp.mean(deep_loss(w, rows, None)))),
]
KIND_OF = np.arange(12) % 2
MODELS = (PARAMS, DEEP)
TWO = {"kind_of": KIND_OF, "public": PUBLIC, "public_size": 8, "client_map": vectorised()}
ONE = TWO | {"kind_of": np.zeros(12, int)}


@jax.jit
def drawn(key):
    """The public examples of a round."""
    return PUBLIC[jax.random.choice(jax.random.fold_in(_keys.portable(key), _keys.PUBLIC), 16, (8,), replace=False)]


def rounds(algorithm, models=MODELS, schedule=([3, 0, 5, 8], [3, 7, 2, 5])):
    state, advance = jax.jit(algorithm.init)(models), jax.jit(algorithm.round)
    for t, ids in enumerate(schedule):
        state, metrics = advance(state, cohort_of(list(ids), WORK), jax.random.fold_in(KEY, t))
    return state, metrics


@pytest.mark.slow
def test_feddf_that_distils_nothing_is_fedavg():
    algorithm = feddf([FLAT], distill=optax.sgd(0.1), distill_epochs=0, distill_batch=8, **ONE)
    plain = fedavg(WORK)
    state = plain.init(PARAMS)
    for t, ids in enumerate(([3, 0, 5, 8], [3, 7, 2, 5])):
        state, _ = jax.jit(plain.round)(state, cohort_of(ids, WORK), jax.random.fold_in(KEY, t))
    problem.close(algorithm.params(rounds(algorithm, (PARAMS,))[0]), state.params)


@pytest.mark.parametrize("kinds", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_feddf_trains_every_kind_to_agree_with_the_ensemble_of_the_clients_models(kinds):
    kind_of = KIND_OF % kinds
    algorithm = feddf(
        KINDS[:kinds], distill=optax.adam(0.01), distill_epochs=200, distill_batch=8, **TWO | {"kind_of": kind_of}
    )
    ids = [3, 0, 5, 8]
    state, metrics = rounds(algorithm, MODELS[:kinds], schedule=(ids,))
    rows = np.asarray(drawn(jax.random.fold_in(KEY, 0)))
    scores = 0.0
    for i in ids:
        own = jax.device_get(MODELS[kind_of[i]])
        for _ in range(2):
            own = jax.tree.map(lambda w, g: w - 0.2 * g, own, GRADIENTS[kind_of[i]](own, problem.examples_of(i)))
        scores = scores + problem.SIZES[i] * KINDS[kind_of[i]].apply(own, rows)
    target = special.softmax(scores / problem.SIZES[ids].sum(), 1)

    def divergence(k, params):
        predicted = special.softmax(KINDS[k].apply(jax.device_get(params), rows), 1)
        return np.mean(np.sum(special.rel_entr(target, predicted), 1))

    for k in range(kinds):
        assert divergence(k, state.kinds[k].params) < 0.05 * divergence(k, MODELS[k])
    assert int(metrics["reports"]) == 4 and np.count_nonzero(np.asarray(metrics["traffic"].up)) == 4


@pytest.mark.slow
def test_fedmd_without_a_digest_lets_every_client_train_alone():
    algorithm = fedmd([FLAT], digest=optax.sgd(0.0), digest_batch=8, **ONE)
    alone = local_only(WORK, num_clients=12)
    state, metrics = rounds(algorithm, (PARAMS,))
    expected, _ = rounds(alone, PARAMS)
    for i in (3, 0, 7, 11):
        problem.close(algorithm.personal(state, i), alone.personal(expected, i))
    assert int(jnp.max(metrics["traffic"].up)) == 4 * 8 * problem.CLASSES  # scores, not a model


@pytest.mark.slow
def test_fedmd_brings_what_clients_predict_together():
    idle = local.full_batch(problem.loss, optax.sgd(0.0), chunk_size=16)
    algorithm = fedmd([FLAT._replace(work=idle)], digest=optax.adam(0.02), digest_epochs=100, digest_batch=8, **ONE)
    state, rng = jax.jit(algorithm.init)((PARAMS,)), np.random.default_rng(0)
    unlike = jax.tree.map(lambda x: np.asarray(x) + rng.standard_normal(x.shape, np.float32), state.kinds[0].memory)
    state = state._replace(kinds=(state.kinds[0]._replace(memory=unlike),))
    after, _ = jax.jit(algorithm.round)(state, cohort_of(list(range(12)), idle), KEY)
    rows = np.asarray(drawn(KEY))

    def disagreement(state):
        models = jax.device_get(state.kinds[0].memory)
        return np.mean(np.std(rows @ models["w"] + models["b"][:, None], 0))

    assert disagreement(after) < 0.3 * disagreement(state)


@pytest.mark.slow
@pytest.mark.parametrize("make", [fedmd, feddf])
def test_both_learn_over_a_compiled_run(make):
    teach = {"digest": optax.adam(0.01)} if make is fedmd else {"distill": optax.adam(0.01)}
    size = {"digest_batch" if make is fedmd else "distill_batch": 8}
    algorithm = make(KINDS, **TWO, **teach, **size)
    sampler = sampling.uniform(6, steps=WORK.steps)
    state, metrics = run.scan_rounds(algorithm, sampler, POPULATION, algorithm.init(MODELS), KEY, rounds=6)
    assert metrics["loss"][-1] < metrics["loss"][0]
    for i in (0, 1):
        assert all(np.isfinite(leaf).all() for leaf in jax.tree.leaves(algorithm.personal(state, i)))


BOTH = [
    functools.partial(fedmd, digest=optax.sgd(0.1), digest_batch=8),
    functools.partial(feddf, distill=optax.sgd(0.1), distill_batch=8),
]


@pytest.mark.parametrize("make", BOTH)
def test_positions_of_public_sequences_count_like_examples(make, monkeypatch):
    losses = []
    monkeypatch.setattr(sys.modules[make.func.__module__], "train", lambda loss, _, w, *rest: losses.append(loss) or w)
    algorithm = make([FLAT._replace(apply=lambda params, x: x @ params["w"])], **ONE)
    jax.eval_shape(lambda: algorithm.round(algorithm.init([PARAMS]), cohort_of([0], WORK), KEY))
    loss, target = jax.jit(losses[0]), np.full((16, 3), 1 / 3)
    of_sequences = loss(PARAMS, PUBLIC.reshape(2, 8, -1), target.reshape(2, 8, 3))
    np.testing.assert_allclose(of_sequences, loss(PARAMS, PUBLIC, target), rtol=1e-5)


def test_scores_without_an_axis_of_classes_are_refused():
    algorithm = BOTH[0]([FLAT._replace(apply=lambda w, x: x[:, 0])], **ONE)
    with pytest.raises(ValueError, match="last axis of classes"):
        jax.eval_shape(lambda: algorithm.round(algorithm.init([PARAMS]), cohort_of([0], WORK), KEY))


@pytest.mark.parametrize("make", BOTH)
def test_personal_models_are_compiled_for_one_kind_and_refused_for_several(make):
    one, two = make([FLAT], **ONE), make(KINDS, **TWO)
    np.testing.assert_array_equal(jax.jit(lambda i: one.personal(one.init([PARAMS]), i))(3)["w"], PARAMS["w"])
    with pytest.raises(ValueError, match=r"several architectures.*run\.evaluate"):
        jax.eval_shape(lambda i: two.personal(two.init(MODELS), i), 3)
