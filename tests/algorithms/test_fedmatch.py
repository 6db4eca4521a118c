"""Some labels at every client."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest

from jfed import algorithms, local, run, sampling
from jfed.clients import vectorised

KEY = jax.random.key(4)
WORK = local.full_batch(problem.loss, optax.sgd(0.5), epochs=1)
OPTIONS = {"logits": problem.logits, "augment": lambda key, x: x, "num_clients": 12, "client_map": vectorised()}
OPTIONS["probes"] = np.random.default_rng(0).normal(size=(3, problem.FEATURES))
NO_OTHER = {"agreement": 0.0, "consistency": 0.0, "apart": 0.0, "sparse": 0.0}


def trained(method, population=problem.POPULATION, rounds=4):
    sampler = sampling.full(steps=WORK.steps)
    return run.scan_rounds(method, sampler, population, jax.jit(method.init)(problem.PARAMS), KEY, rounds=rounds)


def test_with_every_label_and_no_other_loss_it_is_fedavg_of_equal_clients():
    found, log = trained(algorithms.fedmatch(WORK, labelled=1.0, every=2, **NO_OTHER, **OPTIONS))
    expected, clients = jax.tree.map(np.asarray, problem.PARAMS), jax.tree.map(np.asarray, problem.POPULATION.examples)
    xs, ys = (np.split(clients[name], np.cumsum(problem.SIZES)[:-1]) for name in "xy")
    for _ in range(4):
        gradients = [problem.numpy_gradient(expected, x, y) for x, y in zip(xs, ys, strict=True)]
        expected = jax.tree.map(lambda w, *g: w - 0.5 * np.mean(g, 0), expected, *gradients)
    problem.close(jax.tree.map(jnp.add, found.params["sigma"], found.params["psi"]), expected)
    size = 4 * (problem.FEATURES * problem.CLASSES + problem.CLASSES)  # sigma and psi, and in turn two helpers
    assert log["traffic"].down[:, 0].tolist() == [2 * size, 4 * size, 2 * size, 4 * size]


@pytest.mark.slow
def test_examples_without_a_label_move_only_psi():
    rows = problem.POPULATION.examples
    none = problem.POPULATION._replace(examples=rows | {"y": jnp.full_like(rows["y"], -1)})
    method = algorithms.fedmatch(WORK, confidence=0.0, every=1, **NO_OTHER | {"agreement": 1.0}, **OPTIONS)
    state, _ = trained(method, none)
    problem.close(state.params["sigma"], jax.tree.map(lambda w: 0.8 * w, problem.PARAMS))
    assert np.abs(state.params["psi"]["w"] - 0.2 * problem.PARAMS["w"]).max() > 0.01


@pytest.mark.slow
def test_helpers_pull_a_client_to_what_they_predict():
    """Every client remembers the same psi, so that all helpers say the same."""
    rows = problem.POPULATION.examples
    none = problem.POPULATION._replace(examples=rows | {"y": jnp.full_like(rows["y"], -1)})
    method = algorithms.fedmatch(WORK, confidence=0.0, every=1, **NO_OTHER | {"consistency": 1.0}, **OPTIONS)
    state = method.init(problem.PARAMS)
    psi = jax.tree.map(lambda w: w - 1.0, state.params["psi"]) | {"b": jnp.array([1.0, 0.0, -1.0])}
    memory = state.memory | {"psi": jax.tree.map(lambda w: jnp.stack([w] * 12), psi), "known": jnp.ones(12, bool)}
    after, _ = run.scan_rounds(
        method, sampling.full(steps=WORK.steps), none, state._replace(memory=memory), KEY, rounds=1
    )
    wanted = jax.nn.softmax(problem.logits(jax.tree.map(jnp.add, state.params["sigma"], psi), rows["x"]))

    def divergence(state):
        said = jax.nn.log_softmax(problem.logits(method.params(state), rows["x"]))
        return float(jnp.mean(jnp.sum(wanted * (jnp.log(wanted) - said), 1)))

    assert divergence(after) < 0.8 * divergence(state)
    with pytest.raises(ValueError, match="helpers"):
        algorithms.fedmatch(WORK, helpers=0, **OPTIONS)


@pytest.mark.slow
def test_the_nearest_client_of_the_round_helps():
    """Clients 3, 5 and 7 predict 0, 1 and 10; 5 is nearest to 3, and an empty slot helps no one."""
    seen = []

    def watched(work, shared, clients):
        jax.debug.callback(seen.append, clients.state["memory"])
        return vectorised()(work, shared, clients)

    method = algorithms.fedmatch(WORK, helpers=1, every=1, **OPTIONS | {"client_map": watched})
    state = method.init(problem.PARAMS)
    says = state.memory["says"].at[5].add(1.0).at[7].add(10.0)
    number = jax.tree.map(
        lambda w: jnp.broadcast_to(jnp.arange(12.0).reshape(12, *[1] * (w.ndim - 1)), w.shape), state.memory["psi"]
    )
    memory = state.memory | {"says": says, "known": jnp.ones(12, bool), "psi": number}
    method.round(state._replace(memory=memory), problem.cohort_of([3, 5, 7, 12], WORK), KEY)
    jax.effects_barrier()
    assert seen[0]["helpers"]["b"][:3, 0, 0].tolist() == [5, 3, 5] and seen[0]["there"][:3, 0].all()
    assert not seen[0]["there"][3].any()
