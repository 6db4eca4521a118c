"""Compressors in loops that are not jfed's: without keys, and on the user's mesh."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.train_state import TrainState
from helpers import mesh_axes
from helpers.cases import cases

from jfed import compress

X = np.random.default_rng(0).normal(size=(16, 32)).astype(np.float32)
SKETCH = compress.count_sketch(3, 20)
LINKS = {
    "tiles": compress.error_feedback(optax.chain(compress.top_k(0.25, block=(4, 8)), compress.bin_means(2))),
    "tiles of blocks": optax.chain(compress.rotate(block=8), compress.top_k(0.25, block=(2, 4))),
    "blocks of rows": compress.ef21(compress.low_precision("float8_e4m3fn", per=64)),
    "uneven blocks": compress.qsgd(3, per=100),
    "eden": compress.eden(2, block=16),
    "momentum": compress.momentum_correction(compress.top_k(0.1)),
    "feedback over the tree": compress.over_tree(compress.error_feedback(compress.scaled_sign())),
    "ef21_server": optax.chain(compress.ef21_server(), compress.post_compression_momentum(), compress.majority_vote()),
    "prune": optax.chain(compress.frozen_zeros(), compress.prune(0.5), compress.nonzeros({"w": X > 0, "b": X[0]})),
    "fetch_sgd": optax.chain(SKETCH, compress.undecoded(), compress.fetch_sgd(SKETCH, learning_rate=1.0, fraction=0.1)),
    "one_bit_adam": compress.one_bit_adam(0.1, warmup=1),
    "masked": optax.masked(compress.quantize(4), {"w": True, "b": False}),
    "if finite": optax.apply_if_finite(optax.chain(compress.top_k(0.1), compress.decoded()), 1),
}
IN_SHARDS = {"tiles", "blocks of rows", "eden", "ef21_server", "masked"}


def sgd_after(link):
    return optax.chain(link, compress.decoded(), optax.sgd(0.1))


@pytest.mark.parametrize("kind", cases("explicit", further=["automatic"]))
@pytest.mark.parametrize("name", cases("blocks of rows", further=sorted(LINKS.keys() - {"blocks of rows"})))
def test_a_scan_of_train_states_on_a_mesh_equals_that_on_one_device(name, kind):
    @jax.jit
    def train(state):
        return jax.lax.fori_loop(0, 2, lambda _, state: state.apply_gradients(grads=state.params), state).params

    optimizer, devices = sgd_after(compress.seeded(LINKS[name])), mesh_axes.mesh_of(kind, rows=2, columns=2)
    if name == "prune":  # which must follow the learning rate
        optimizer = optax.chain(optax.sgd(0.1), compress.seeded(LINKS[name]), compress.decoded())
    expected = train(TrainState.create(apply_fn=None, params={"w": X, "b": X[0]}, tx=optimizer))
    with jax.set_mesh(devices):
        params = {"w": mesh_axes.put(X, devices, "rows", "columns"), "b": mesh_axes.put(X[0], devices)}
        state = TrainState.create(apply_fn=None, params=params, tx=optimizer)
        compiled = train.lower(state).compile()
        mesh_axes.assert_close(compiled(state), expected)
    assert name not in IN_SHARDS or not mesh_axes.moves(compiled)


@pytest.mark.parametrize("compile", cases(lambda f: f, further=[jax.jit]))
def test_explicit_axes_need_neither_a_context_nor_a_key(compile):
    optimizer = sgd_after(compress.quantize(4))
    update = compile(lambda x: optimizer.update(x, optimizer.init(x), x)[0])
    x = mesh_axes.put(X, mesh_axes.mesh_of("explicit", model=2), None, "model")
    mesh_axes.assert_close(update(x), update(X))
    assert update(x).sharding == x.sharding


def test_a_message_that_was_changed_on_a_mesh_decodes_to_its_new_content():
    def flipped(x):
        message, _ = compress.sign().update(x, optax.EmptyState())
        message.rest["codes"] = ~message.rest["codes"]
        return compress.decode(message)

    mesh_axes.assert_close(
        jax.jit(flipped)(mesh_axes.put(X, mesh_axes.mesh_of("automatic", model=2), "model")), -np.sign(X)
    )


@pytest.mark.parametrize("link", [compress.random_k(0.25), compress.seeded(compress.random_k(0.25))])
def test_an_nnx_optimizer_reaches_all_coordinates_with_a_constant_gradient(link):
    model = nnx.Linear(2, 4, use_bias=False, kernel_init=nnx.initializers.zeros, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, sgd_after(link), wrt=nnx.Param)
    step = nnx.jit(lambda model, optimizer: optimizer.update(model, nnx.grad(lambda m: m.kernel[...].sum())(model)))
    for _ in range(200):
        step(model, optimizer)
    np.testing.assert_allclose(model.kernel[...], -20, rtol=0.5)  # four standard deviations


@pytest.mark.parametrize("per", cases(None, further=[2, 3]))
def test_qsgd_without_a_key_never_stops_full_batch_descent(per):
    optimizer = sgd_after(compress.qsgd(1, per=per))

    def step(_, w):
        return w + optimizer.update(w - 1, optimizer.init(w), w)[0]

    ends = jax.jit(jax.vmap(lambda w: jax.lax.fori_loop(0, 300, step, w)))(X[:, :4])
    np.testing.assert_allclose(ends, 1, atol=1e-3)


@pytest.mark.parametrize("per", cases(None, further=[3, 4]))
def test_qsgd_without_a_key_sends_each_number_with_the_probability_of_the_paper(per):
    x, draws = np.float32([3, -1, 0, 2, -2, 0.5, -4, 1]), 20000
    norms = np.concatenate([np.full(len(g), np.linalg.norm(g)) for g in np.split(x, range(per or 8, 8, per or 8))])
    link = compress.qsgd(1, per=per)
    sent = jax.jit(jax.vmap(lambda w: compress.decode(link.update(x, link.init(x), w)[0])))(jnp.arange(1.0 * draws))
    sent = np.asarray(sent)
    np.testing.assert_allclose(sent, np.sign(x) * norms * (sent != 0), rtol=1e-6)
    np.testing.assert_allclose(np.mean(sent != 0, 0), np.abs(x) / norms, atol=4 * 0.5 / draws**0.5)
    assert np.all(np.any(sent != 0, 1))


@pytest.mark.parametrize("scale", cases("unbiased", further=["none"]))
@pytest.mark.parametrize("make", [compress.rand_k, compress.random_k])
def test_a_sparsifier_without_a_key_never_stops_full_batch_descent(make, scale):
    optimizer = optax.chain(make(k=1, scale=scale), compress.decoded(), optax.sgd(0.25 if scale == "unbiased" else 1.0))

    def step(_, w):  # which solves its coordinate exactly
        return w + optimizer.update(w - 1, optimizer.init(w), w)[0]

    ends = jax.jit(jax.vmap(lambda w: jax.lax.fori_loop(0, 100, step, w)))(X[:, :4])
    np.testing.assert_allclose(ends, 1, atol=1e-5)


@pytest.mark.parametrize("make", [compress.rand_k, compress.random_k])
def test_a_sparsifier_without_a_key_is_unbiased_for_an_array_of_mostly_zeros(make):
    x, link = np.float32([0, 3, 0, 1e-5, 0, 0, -1, 0, 0, 0, 0, 0]), make(k=3)
    sent = jax.jit(jax.vmap(lambda x, w: compress.decode(link.update(x, link.init(x), w)[0]), (None, 0)))
    draws = jnp.arange(20000.0)
    np.testing.assert_allclose(np.mean(sent(x, draws), 0), x, rtol=0.05)
    assert np.all(np.any(sent(x, draws) != 0, 1)) and not np.any(sent(0 * x, draws))


def test_seeded_gives_each_step_and_sender_its_own_key_and_yields_to_the_loop():
    def shows(updates, state, params=None, *, key, round):
        return (jax.random.key_data(key), round), state

    link = compress.seeded(optax.GradientTransformationExtraArgs(lambda _: (), shows), 7, axis_name="senders")

    def second(x, **given):
        return link.update(x, link.update(x, link.init(x))[1], **given)[0]

    keys, rounds = jax.vmap(second, axis_name="senders")(jnp.zeros(2))
    expected = [jax.random.key_data(jax.random.fold_in(jax.random.fold_in(jax.random.key(7), 1), i)) for i in (0, 1)]
    assert np.array_equal(keys, expected) and rounds.tolist() == [1, 1]
    assert jax.vmap(lambda x: second(x, round=5), axis_name="senders")(jnp.zeros(1))[1] == 5


def test_messages_without_a_round_do_not_claim_to_add_up():
    assert not jax.eval_shape(compress.random_k(0.5).update, X, optax.EmptyState())[0].decoder.linear


def test_power_sgd_takes_a_matrix_that_is_split_by_columns():
    devices = mesh_axes.mesh_of("explicit", model=4)
    optimizer = optax.chain(compress.error_feedback(compress.power_sgd(1)), compress.decoded())
    w = mesh_axes.put(jnp.ones((8, 8)), devices, None, "model")
    updates, _ = jax.jit(optimizer.update, donate_argnums=1)(w, optimizer.init(w))
    mesh_axes.assert_close(updates, w)

    with jax.set_mesh(devices):
        by_columns = nnx.with_partitioning(nnx.initializers.ones, (None, "model"))
        net = nnx.Linear(8, 8, kernel_init=by_columns, rngs=nnx.Rngs(0))
        state = nnx.Optimizer(net, optimizer, wrt=nnx.Param).opt_state
    assert (8, 1) in [x.shape for x in jax.tree.leaves(state)]


@pytest.mark.parametrize("kind", cases(further=["explicit", "automatic"]))
def test_qsgd_without_a_key_is_the_same_on_a_mesh_and_gathers_nothing(kind):
    optimizer, devices = sgd_after(compress.qsgd(1)), mesh_axes.mesh_of(kind, model=2)
    update = jax.jit(lambda x: optimizer.update(x, optimizer.init(x), x)[0])
    expected = update(X)
    with jax.set_mesh(devices):
        x = mesh_axes.put(X, devices, None, "model")
        compiled = update.lower(x).compile()
        mesh_axes.assert_close(compiled(x), expected)
    assert not mesh_axes.moves(compiled)
