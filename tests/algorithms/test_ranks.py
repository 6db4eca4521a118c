"""LoRA between clients of different ranks, and FedKSeed, beside their papers' formulas in numpy."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from problem import LORA, PARAMS, close, cohort_of

from jfed import algorithms, clients, local

KEY, IDS, RANKS, RATE = jax.random.key(0), [0, 3, 5], np.array([1, 2, 2, 2, 1, 1] * 2), 0.3
WORK = local.full_batch(problem.lora_loss, optax.sgd(RATE), epochs=2, chunk_size=12)
IN_HALF = local.sgd(lambda *given: problem.loss(*given).astype(jnp.bfloat16), optax.sgd(0.1), batch_size=4)
FIRST = jax.tree.map(np.asarray, problem.factors_of(PARAMS))
SHARES = problem.SIZES[IDS] / problem.SIZES[IDS].sum()
COLUMN, BIAS = 4 * (4 + 3), 4 * 3  # bytes


def one_round(make, ids=IDS, work=WORK, first=FIRST, **options):
    method = make(work, client_map=clients.lanes(2), **options)
    return method.round(method.init(first), cohort_of(ids, work), KEY)


def client(i, *, frozen=False, strength=0.0):
    """A, B and the bias of client i after two steps; the columns that it does not train are 0, or frozen."""
    has = np.arange(2) < RANKS[i]
    a, b, bias = FIRST["w"]["a"] * (has | frozen), FIRST["w"]["b"] * (has | frozen)[:, None], FIRST["b"]
    for _ in range(2):
        g = problem.numpy_gradient({"w": np.asarray(PARAMS["w"]) + 1.5 * a @ b, "b": bias}, **problem.examples_of(i))
        by_a, by_b = 1.5 * g["w"] @ b.T * has, 1.5 * a.T @ g["w"] * has[:, None]
        if strength and has[1]:
            ratio = np.linalg.norm(b[1]) / np.linalg.norm(a[:, 1])
            by_a[:, 1], by_b[1] = by_a[:, 1] + strength * ratio * a[:, 1], by_b[1] + strength * b[1] / ratio
        a, b, bias = a - RATE * by_a, b - RATE * by_b, bias - RATE * g["b"]
    return a, b, bias


def mean_product(**how):
    return sum(share * a @ b for share, (a, b, _) in zip(SHARES, (client(i, **how) for i in IDS), strict=True))


def test_hetlora_weights_padded_factors_by_the_norm_of_their_product():
    state, metrics = one_round(algorithms.hetlora, ranks=RANKS)
    a, b, bias = map(np.stack, zip(*map(client, IDS), strict=True))
    weights = np.linalg.norm(a @ b, axis=(1, 2))
    close(state.params, {"w": {"a": np.average(a, 0, weights), "b": np.average(b, 0, weights)}, "b": bias.mean(0)})
    assert metrics["traffic"].up.tolist() == metrics["traffic"].down.tolist() == list(RANKS[IDS] * COLUMN + BIAS)


@pytest.mark.slow
def test_hetlora_keeps_a_column_that_no_client_of_the_round_has():
    state, _ = one_round(algorithms.hetlora, [0, 4, 5], ranks=RANKS)
    close(state.params["w"]["b"][1], FIRST["w"]["b"][1])


@pytest.mark.slow
def test_a_client_of_hetlora_drops_columns_that_its_training_shrank():
    state, metrics = one_round(algorithms.hetlora, [3], ranks=RANKS, keep=0.99, strength=1.0)
    a, b, _ = client(3, strength=1.0)
    assert np.linalg.norm(a[:, 1]) * np.linalg.norm(b[1]) < np.linalg.norm(
        np.outer(FIRST["w"]["a"][:, 1], FIRST["w"]["b"][1])
    )
    close(state.params["w"]["a"][:, 0], a[:, 0])
    assert state.memory.tolist() == [0, 0, 0, 1] + [0] * 8
    assert (metrics["traffic"].down[0], metrics["traffic"].up[0]) == (2 * COLUMN + BIAS, COLUMN + BIAS)


@pytest.mark.slow
def test_a_client_without_a_rank_is_dropped():
    assert one_round(algorithms.flexlora, ranks=RANKS[:4])[1]["dropped"] == 1


def test_flexlora_gives_each_rank_the_best_approximation_of_the_mean_product():
    pair = one_round(algorithms.flexlora, ranks=RANKS)[0].params["w"]
    u, s, v = np.linalg.svd(mean_product(), full_matrices=False)
    for rank in (1, 2):
        close(pair["a"][:, :rank] @ pair["b"][:rank], (u * s)[:, :rank] @ v[:rank])


@pytest.mark.parametrize(("make", "frozen"), [(algorithms.flora, False), (algorithms.fedex_lora, True)])
def test_flora_and_fedex_lora_reach_the_mean_of_the_clients_models(make, frozen):
    state, metrics = one_round(make, ranks=RANKS)
    close(LORA.merged(state.params)["w"], PARAMS["w"] + 1.5 * mean_product(frozen=frozen))
    assert metrics["traffic"].up.tolist() == list(RANKS[IDS] * COLUMN + BIAS)
    assert metrics["traffic"].down.tolist() == [4 * 12 + BIAS + 2 * COLUMN * frozen] * 3  # the change, as a matrix


@pytest.mark.slow
def test_clients_train_on_what_earlier_rounds_added():
    first = FIRST | {"w": FIRST["w"] | {"added": np.float32(np.arange(12).reshape(4, 3) % 5)}}
    work = local.full_batch(problem.lora_loss, optax.sgd(RATE), chunk_size=12)
    _, metrics = one_round(algorithms.fedex_lora, [3], work, first, ranks=2)
    close(metrics["loss"], problem.lora_loss(first, problem.examples_of(3), None).mean())


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: algorithms.hetlora(WORK, ranks=[1, 3]).init(FIRST), r"models.lora\(model, params, rank=3\)"),
        (lambda: algorithms.flexlora(WORK, ranks=1).init(PARAMS), "no LoRA matrices"),
        (lambda: algorithms.flexlora(WORK, ranks=[0, 1]), "at least 1"),
        (lambda: algorithms.hetlora(WORK, ranks=[1, 2], num_clients=3), "a list of 3 ranks"),
        (lambda: algorithms.hetlora(WORK, ranks=2, strength=0.1), "keep=0.99"),
        (lambda: one_round(algorithms.fedkseed, work=IN_HALF, first=PARAMS), "computes in 16 bits"),
        (lambda: algorithms.flora(WORK, ranks=2, rank=3).init(FIRST), "leave out rank"),
        (lambda: algorithms.fedkseed(local.sgd(problem.loss, optax.adam(0.1), batch_size=2)).init(PARAMS), "optax.sgd"),
    ],
)
def test_mistakes_name_their_cure(make, words):
    with pytest.raises(ValueError, match=words):
        make()


@pytest.mark.slow
def test_fedkseed_with_one_seed_is_fedavg_on_that_line():
    """Also with momentum: the server's model is the mean of the clients' own."""
    z = optax.tree.random_like(jax.random.fold_in(jax.random.key(3), 0), PARAMS)

    def work(loss):
        return local.sgd(loss, optax.sgd(0.02, momentum=0.5), batch_size=4)

    def on_the_line(t, batch, key):
        return problem.loss(optax.tree.add_scale(PARAMS, t, z), batch, key)

    state, metrics = one_round(algorithms.fedkseed, IDS, work(problem.loss), PARAMS, seeds=1, seed=3, epsilon=1e-2)
    t = one_round(algorithms.fedavg, IDS, work(on_the_line), jnp.zeros(()))[0].params
    assert abs(t) > 0.005
    close(state.params, optax.tree.add_scale(PARAMS, t, z), 5e-5)


def test_fedkseed_follows_the_gradient_in_the_mean_sends_eight_bytes_a_step_and_runs_no_backward_pass():
    @jax.custom_vjp
    def forward_only(x):
        return x

    forward_only.defvjp(lambda x: (x, None), lambda _, g: (g * jnp.nan,))
    work = local.full_batch(lambda *given: forward_only(problem.loss(*given)), optax.sgd(0.01), chunk_size=12)
    state, metrics = one_round(algorithms.fedkseed, [3], work, PARAMS, seeds=64)
    assert (metrics["traffic"].up[0], metrics["traffic"].down[0], metrics["dropped"]) == (8, 4 * 64, 0)

    work = local.full_batch(problem.loss, optax.sgd(1e-5), epochs=2000, chunk_size=12)
    state, _ = one_round(algorithms.fedkseed, [3], work, PARAMS, epsilon=1e-2)
    wanted = problem.numpy_gradient(jax.tree.map(np.asarray, PARAMS), **problem.examples_of(3))
    found = jax.tree.map(lambda x, y: (x - y) / 0.02, PARAMS, state.params)
    assert optax.tree.norm(optax.tree.sub(found, wanted)) < 0.2 * optax.tree.norm(wanted)
