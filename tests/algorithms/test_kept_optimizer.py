"""With `keep_optimizer=True` a client continues with its own optimizer state, or the method refuses."""

import functools

import jax
import numpy as np
import optax
import pytest
from helpers import plain_net
from helpers.cases import cases
from helpers.plain_net import FIRST, IN_HEAD, PARAMS, check_close, vector
from methods import KEY, two_models
from problem import NET, SIZES, cohort_of, examples_of

from jfed import algorithms, compress, gossip, local, models, privacy, run
from jfed.clients import lanes

LOSS = models.cross_entropy(NET)
WORK = local.sgd(LOSS, optax.sgd(0.1, momentum=0.9), batch_size=4, epochs=2, keep_optimizer=True)
OPTIONS = {"num_clients": 12, "client_map": lanes(1)}
BUILT = {"down": lambda w, state, i: w, "update": lambda mean, w, state, server: (optax.tree.sub(w, mean), state)}
MAKERS = {
    "fedavg": algorithms.fedavg,
    "built": functools.partial(algorithms.build, after_step=lambda batch, w, context: (w, context), **BUILT),
    "uplink": functools.partial(algorithms.fedavg, uplink=compress.error_feedback(compress.top_k(1.0))),
    "fedper": functools.partial(algorithms.fedper, is_local=NET.is_head),
}


@pytest.mark.parametrize(
    ("name", "place"),
    cases(("fedavg", "device"), further=[("built", "host"), ("uplink", "device"), ("fedper", "host")]),
)
def test_each_client_continues_with_its_own_momentum_also_after_an_absence(name, place):
    method = MAKERS[name](WORK, **OPTIONS)
    state = run.init(method, PARAMS, client_state=place)
    is_local = IN_HEAD & (name == "fedper")
    own, velocity = np.tile(FIRST, (12, 1)), np.zeros((12, 31))
    for t, ids in enumerate([[3, 0], [3, 5], [0, 5]]):
        key = jax.random.key(t)
        state, _ = run.step(method, state, cohort_of(ids, WORK), key)
        for i in ids:
            for x, y in plain_net.batches(key, i):
                velocity[i] = 0.9 * velocity[i] + plain_net.gradient(own[i], x, y)
                own[i] -= 0.1 * velocity[i]
        own = np.where(is_local, own, np.average(own[ids], 0, SIZES[ids]))
    check_close(vector(method.params(state)), own.mean(0))


@pytest.mark.slow
@pytest.mark.parametrize("make", [optax.adam, optax.adagrad])  # Adagrad's state does not start at 0
def test_one_client_with_one_step_a_round_follows_its_optimizer(make):
    optimizer = make(0.1)
    work = local.full_batch(LOSS, optimizer, keep_optimizer=True)
    method = algorithms.fedavg(work, **OPTIONS)
    state, w, held = method.init(PARAMS), FIRST, optimizer.init(FIRST)
    for _ in range(3):
        state, _ = method.round(state, cohort_of([3], work), KEY)
        step, held = optimizer.update(plain_net.gradient(w, **examples_of(3)), held)
        w = w + np.asarray(step)
    check_close(vector(state.params), w)


def test_augmentation_and_dp_sgd_pass_the_option_on():
    work = local.sgd(LOSS, optax.adam(0.1), batch_size=4, augment=lambda key, x: x, keep_optimizer=True)
    method = algorithms.fedprox(privacy.private_examples(work, clip=1.0, noise=1.0, batch_size=4), mu=0.1, **OPTIONS)
    assert sum(x.size for x in jax.eval_shape(method.init, PARAMS).uplink.optimizer) == 12 * (1 + 2 * 31)


REFUSED = {
    "no num_clients": lambda: algorithms.fedavg(WORK),
    "mime": lambda: algorithms.mime(WORK, **OPTIONS),
    "mimelite": lambda: algorithms.mimelite(WORK, **OPTIONS),
    "ifca": lambda: two_models(WORK),
    "peers": lambda: gossip.dpsgd(WORK, topology=gossip.topology.ring(12)),
    "second phase": lambda: algorithms.build(WORK, begin=lambda w, client: (client.train(w), w), **OPTIONS),
    "MultiSteps": lambda: algorithms.fedavg(
        local.sgd(LOSS, optax.MultiSteps(optax.sgd(0.1), 2), batch_size=4, keep_optimizer=True), **OPTIONS
    ),
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_cannot_keep_the_state_refuses(name):
    method = REFUSED[name]()
    with pytest.raises(ValueError, match="keep_optimizer"):
        jax.eval_shape(lambda: method.round(method.init(PARAMS), cohort_of(np.arange(12), WORK), KEY))
