"""In a chain, a link acts on the values that a message stands for or is refused, and no two links share a draw."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import random_chains
from helpers.cases import cases
from helpers.mesh_axes import assert_close, mesh_of

from jfed import aggregate, algorithms, compress, core, local, models, parallel, privacy, run, sampling
from jfed._base import _noise

KEY, D = jax.random.key(0), 4096
MATRIX = {"w": jnp.asarray(np.random.default_rng(0).normal(size=(6, 8)), jnp.float32)}


def updated(transform, updates, **extra_args):
    return transform.update(updates, transform.init(updates), updates, **{"key": KEY, "round": 3} | extra_args)[0]


@pytest.mark.parametrize("seed", cases(*range(3), further=[*range(3, 300), 2000, 2225]))
def test_a_random_chain_equals_its_twin_on_decoded_arrays_or_is_refused(seed):
    kind, text = random_chains.outcome(seed)
    assert kind in ("right", "refused"), text


AFTER = {
    "scale": optax.scale(0.5),
    "scale_by_adam": optax.adam(0.1),
    "clip_by_global_norm": optax.clip_by_global_norm(1e-3),
    "MultiSteps": optax.MultiSteps(optax.sgd(0.1), 2).gradient_transformation(),
    "apply_if_finite": optax.apply_if_finite(optax.sgd(0.1), 2),
}


@pytest.mark.parametrize("name", AFTER)
@pytest.mark.parametrize("compressor", [compress.top_k(0.25), compress.power_sgd(1)], ids=["packed", "floats"])
def test_a_link_of_optax_after_a_compressor_is_refused_with_a_fix_that_works(name, compressor):
    with pytest.raises(
        ValueError, match=rf"optax\.{name} needs arrays, but gets a message compressed by .* compress\.decoded\(\)"
    ):
        jax.eval_shape(lambda: updated(optax.chain(compressor, AFTER[name]), MATRIX))
    found = jax.eval_shape(lambda: updated(optax.chain(compressor, compress.decoded(), AFTER[name]), MATRIX))
    assert found["w"].shape == (6, 8)


def test_a_users_link_that_scales_packed_positions_is_refused_when_they_are_decoded():
    halved = optax.stateless(lambda message, params: jax.tree.map(lambda x: x / 2, message))
    with pytest.raises(ValueError, match="has computed with its positions"):
        updated(optax.chain(compress.top_k(0.25), halved, compress.decoded()), MATRIX)


def test_a_sketch_may_be_scaled():
    sketch = compress.count_sketch(3, 8)
    scaled = updated(optax.chain(sketch, optax.scale(0.5), compress.decoded()), MATRIX)
    assert_close(scaled["w"], compress.decode(updated(sketch, MATRIX))["w"] / 2)


@pytest.mark.parametrize(
    "grouped",
    [
        optax.masked(compress.quantize(4), lambda params: jax.tree.map(lambda x: x.ndim > 1, params)),
        optax.partition({"a": compress.quantize(4)}, lambda params: jax.tree.map(lambda x: "a", params)),
    ],
)
def test_a_function_that_masks_the_arrays_of_a_message_is_refused(grouped):
    with pytest.raises(ValueError, match=r"gets a message compressed by top_k.* compress\.decoded\(\)"):
        jax.eval_shape(lambda: updated(optax.chain(compress.top_k(0.25), grouped), MATRIX))


@pytest.mark.parametrize("rate", [1.0, optax.constant_schedule(1.0)])
def test_pruning_before_the_rate_is_refused_with_a_fix_that_works(rate):
    with pytest.raises(ValueError, match="Put prune last"):
        jax.eval_shape(lambda: updated(optax.chain(optax.chain(compress.prune(0.5)), optax.sgd(rate)), MATRIX))
    step = jax.jit(lambda: updated(optax.chain(optax.sgd(rate), optax.scale(0.5), compress.prune(0.5)), MATRIX))()
    assert np.mean(MATRIX["w"] + step["w"] == 0) == 0.5


def test_a_message_of_the_whole_tree_must_be_decoded_within_its_mask():
    whole = compress.over_tree(compress.top_k(0.25))
    inners = whole, optax.chain(whole, compress.natural()), compress.error_feedback(whole)
    before = optax.named_chain(("whole", whole), ("masked", optax.masked(compress.natural(), {"w": True})))
    for link in *(optax.masked(inner, {"w": True}) for inner in inners), before:
        with pytest.raises(ValueError, match="Encoded"):
            updated(link, MATRIX)
    found = updated(optax.masked(optax.chain(whole, compress.decoded()), {"w": True}), MATRIX)
    assert np.count_nonzero(found["w"]) == 12


# Each link turns equal numbers into different ones by its draws alone.
DRAWING = {
    "local_gaussian": lambda: privacy.local_gaussian(clip=1e3, noise=1e-3),
    "quantize": lambda: compress.quantize(2),
    "natural": compress.natural,
    "terngrad": compress.terngrad,
    "rand_k": lambda: compress.rand_k(0.5),
    "random_k": lambda: compress.random_k(0.5),
}
EQUAL = jnp.full(D, 0.36).at[:2].set(jnp.array([0.0, 1.0]))


def correlation(a, b):
    return abs(np.corrcoef(a[2:], b[2:])[0, 1])


def is_independent(a, b):
    """Whether two draws are uncorrelated, within four standard errors."""
    return correlation(a, b) < 4 / np.sqrt(D)


def drawing(name):
    return optax.chain(DRAWING[name](), compress.decoded())


PAIRS = [(name, name) for name in DRAWING] + [("quantize", "terngrad"), ("natural", "quantize")]


@pytest.mark.parametrize(("first", "second"), cases(PAIRS[0], PAIRS[1], PAIRS[5], further=PAIRS[2:5] + PAIRS[6:]))
def test_links_in_groups_and_in_a_row_draw_independently(first, second):
    a, b = (updated(drawing(name), EQUAL) for name in (first, second))
    assert not is_independent(a, b)  # with a shared key

    groups = optax.partition({"a": drawing(first), "b": drawing(second)}, {"x": "a", "y": "b"})
    found = updated(groups, {"x": EQUAL, "y": EQUAL})
    assert is_independent(found["x"], found["y"])
    np.testing.assert_array_equal(found["x"], a)

    restored = optax.stateless(lambda updates, params: params)
    row = optax.chain(drawing(first), restored, drawing(second))
    assert is_independent(a, updated(compress.seeded(row), EQUAL))
    with pytest.raises(ValueError, match=r"the same random numbers.*compress\.seeded"):
        updated(row, EQUAL)


def test_noise_under_a_mask_or_a_seed_of_its_own_is_never_drawn_twice():
    noise, updates = drawing("local_gaussian"), {"a": jnp.zeros(D), "b": jnp.zeros(2)}
    masked = optax.masked(noise, {"a": True, "b": False})
    for first, second in (masked, noise), (masked, masked), (compress.seeded(noise),) * 2:
        with pytest.raises(ValueError, match="the same random numbers"):
            updated(optax.chain(first, second), updates)
        assert np.var(updated(compress.seeded(optax.chain(first, second)), updates)["a"]) == pytest.approx(2, rel=0.1)
    with pytest.raises(ValueError, match="error_feedback.*local DP"):
        updated(
            compress.seeded(optax.chain(noise, compress.error_feedback(optax.chain(noise, compress.top_k(1.0))))), EQUAL
        )


def test_two_bounded_sparsifiers_draw_independently_and_need_a_key():
    half = optax.chain(compress.rand_k(0.5, max_fraction=0.5), compress.decoded())
    assert np.mean(updated(compress.seeded(optax.chain(half, half)), EQUAL) != 0) == pytest.approx(0.25, abs=0.03)
    with pytest.raises(ValueError, match="without key=.*seeded"):
        updated(half, EQUAL, key=None)


def test_workers_take_a_chain_of_two_quantisers():
    uplink = optax.chain(drawing("quantize"), compress.natural())
    method = parallel.data_parallel(quadratic, optax.sgd(0.1), workers=2, uplink=uplink)
    assert jax.eval_shape(method.round, method.init(jnp.zeros(4)), jnp.ones((2, 4)), KEY)[0].params.shape == (4,)


def test_groups_that_are_joined_or_have_feedback_draw_independently():
    for wrapper in compress.over_tree, compress.error_feedback:
        link = optax.chain(wrapper(compress.random_k(0.5, scale="none")), compress.decoded())
        found = updated(optax.partition({"a": link, "b": link}, {"x": "a", "y": "b"}), {"x": EQUAL, "y": EQUAL})
        assert is_independent(found["x"], found["y"])


def test_a_transform_gives_equal_numbers_for_equal_arguments_whoever_calls_it():
    def calling(updates, params):
        found.append([updated(drawing(name), EQUAL) for name in ("quantize", "local_gaussian", "random_k")])
        return updates

    found = []
    updated(optax.chain(*[optax.stateless(calling)] * 2), EQUAL)
    calling(EQUAL, None)
    np.testing.assert_array_equal(found[1:], found[:-1])


def test_the_noise_of_a_rule_is_not_that_of_a_transform_after_it():
    rule, noise = aggregate.norm_clipping(1.0, noise=1.0), drawing("local_gaussian")
    assert is_independent(updated(rule, jnp.zeros((2, D)), weights=jnp.ones(2)), updated(noise, jnp.zeros(D)))


@pytest.mark.parametrize(("first", "second"), [("rand_k", "natural"), ("local_gaussian", "quantize")])
def test_links_with_different_generators_are_independent_under_one_key_and_keep_it(first, second):
    a, b = (updated(drawing(name), EQUAL) for name in (first, second))
    restored = optax.stateless(lambda updates, params: params)
    np.testing.assert_array_equal(updated(optax.chain(drawing(first), restored, drawing(second)), EQUAL), b)
    assert is_independent(a, b)


@pytest.mark.parametrize("sender", [compress.rand_k(0.5), compress.rotate(signs="own")], ids=["rand_k", "rotate"])
def test_a_seed_that_is_sent_is_no_reversible_function_of_the_key(sender):
    assert not np.isin(updated(sender, EQUAL).rest["seed"], _noise.scramble(_noise.words(KEY) + 1)).any()


def test_a_seeded_optimizer_of_workers_draws_for_each_of_them_and_keeps_its_count():
    noise = compress.seeded(optax.chain(optax.set_to_zero(), privacy.local_gaussian(clip=1.0, noise=1.0)))
    method = parallel.local_sgd(quadratic, noise, workers=4, steps=2)
    state, _ = jax.jit(method.round)(method.init(jnp.zeros(D)), jnp.zeros((8, D)), KEY)
    assert abs(np.var(state.params) - 2 / 4) < 0.1  # with one key for all workers it would be 2
    assert set(optax.tree.get(state.inner, "step").tolist()) == {2}


def test_a_link_draws_the_same_however_often_it_is_traced():
    both = compress.seeded(optax.chain(drawing("local_gaussian"), drawing("local_gaussian")))

    def update(*args, **extra_args):
        jax.eval_shape(lambda: both.update(*args, **extra_args))
        return both.update(*args, **extra_args)

    traced_twice = optax.chain(optax.GradientTransformationExtraArgs(both.init, update))
    assert_close(updated(traced_twice, EQUAL), updated(both, EQUAL))


def test_noisy_aggregators_in_two_groups_draw_independently():
    groups = optax.partition({name: aggregate.norm_clipping(1.0, noise=1.0) for name in "ab"}, {"x": "a", "y": "b"})
    found = updated(groups, {"x": jnp.zeros((2, D)), "y": jnp.zeros((2, D))}, weights=jnp.ones(2))
    assert is_independent(found["x"], found["y"])


def test_a_key_without_a_round_changes_the_shared_draws():
    a, b = (updated(drawing("random_k"), EQUAL, key=jax.random.key(t), round=None) for t in range(2))
    assert is_independent(a, b)


def quadratic(w, x, key):
    return ((w[None] - x) ** 2).sum(1) / 2


def clients_of(x):
    return core.Population(x, jnp.arange(len(x)), jnp.ones(len(x), int))


def test_a_seeded_link_in_the_optimizer_of_clients_draws_anew_for_each_client_and_round():
    noise = optax.chain(optax.set_to_zero(), compress.seeded(privacy.local_gaussian(clip=1.0, noise=1.0)))
    work, population = local.full_batch(quadratic, noise), clients_of(jnp.zeros((2, D)))
    method = algorithms.fedavg(work)

    def drawn(client, t):
        cohort = core.make_cohort(population, jnp.array([client]), steps=work.steps)
        return method.round(method.init(jnp.zeros(D)), cohort, jax.random.key(t))[0].params

    assert is_independent(drawn(0, 0), drawn(1, 0)) and is_independent(drawn(0, 0), drawn(0, 1))
    np.testing.assert_array_equal(drawn(0, 0), drawn(0, 0))


WORK, POPULATION = local.full_batch(quadratic, optax.sgd(0.5)), clients_of(jnp.arange(12.0).reshape(3, 4))


def traced_rounds(work=WORK, params=POPULATION.examples[0], **options):
    method, sampler = algorithms.federated(work, num_clients=3, **options), sampling.full(steps=work.steps)
    return jax.eval_shape(lambda: run.scan_rounds(method, sampler, POPULATION, method.init(params), KEY, rounds=2))


def test_an_aggregator_that_leaves_a_leaf_out_is_refused_with_a_fix_that_works():
    work = local.full_batch(lambda p, x, key: quadratic(p["a"] + p["b"], x, key), optax.sgd(0.5))
    params = {"a": jnp.zeros(4), "b": jnp.zeros(4)}
    with pytest.raises(ValueError, match=r"aggregator.*at 'b' has the shape \(3, 4\).*optax\.partition"):
        traced_rounds(work, params, aggregator=optax.masked(aggregate.median(), {"a": True, "b": False}))
    rules = optax.partition({"robust": aggregate.median(), "others": aggregate.mean()}, {"a": "robust", "b": "others"})
    assert traced_rounds(work, params, aggregator=rules)[0].params["b"].shape == (4,)


def test_a_link_with_state_before_an_aggregator_is_refused():
    with pytest.raises(ValueError, match="a state for each slot"), jax.numpy_rank_promotion("allow"):
        traced_rounds(aggregator=optax.chain(optax.trace(0.9), aggregate.median()))


def test_a_conditional_link_before_an_aggregator_is_refused():
    accumulating = optax.MultiSteps(optax.identity(), 2).gradient_transformation()
    with pytest.raises(ValueError, match="a state for each slot.*uplink="), jax.numpy_rank_promotion("allow"):
        traced_rounds(aggregator=optax.chain(accumulating, aggregate.median()))


SGD = optax.inject_hyperparams(optax.sgd)(learning_rate=0.1)
LINE = models.from_pair(lambda key: jnp.ones((3, 2)), lambda w, x: x @ w)
STRATEGIES = {
    "zero1": lambda: parallel.zero1(models.cross_entropy(LINE), SGD, workers=2),
    "zero2": lambda: parallel.zero2(models.cross_entropy(LINE), SGD, workers=mesh_of("automatic", data=2)),
    "local_sgd": lambda: parallel.local_sgd(models.cross_entropy(LINE), SGD, workers=2, steps=1),
    "on_mesh": lambda: parallel.on_mesh(LINE, SGD, mesh=mesh_of("automatic", data=2), fully_sharded=True),
}


@pytest.mark.parametrize("name", cases("zero1", "on_mesh", further=["zero2", "local_sgd"]))
def test_an_injected_rate_can_be_set_between_rounds(name):
    method, batch = STRATEGIES[name](), {"x": MATRIX["w"][:4, :3], "y": jnp.arange(4) % 2}
    state = method.init(LINE.init(KEY))
    if name == "on_mesh":
        with pytest.raises(AttributeError, match="unpacked.*with_values"):
            state.optimizer.hyperparams  # noqa: B018
        changed = optax.tree.set(state.optimizer.unpacked(), learning_rate=0.7)
        state = state._replace(optimizer=state.optimizer.with_values(changed))
    else:
        state = optax.tree.set(state, learning_rate=0.7)
    gradient = jax.grad(lambda w: models.cross_entropy(LINE)(w, batch, KEY).mean())(LINE.init(KEY))
    assert_close(method.params(jax.jit(method.round)(state, batch, KEY)[0]), 1 - 0.7 * gradient)


def test_a_link_that_returns_no_state_is_refused():
    link = optax.GradientTransformation(lambda params: (), lambda updates, state, params=None: updates)
    with pytest.raises(ValueError, match=r"federated\(uplink\): the transform's update function must return a pair"):
        jax.eval_shape(lambda: random_chains.trained("uplink", link, MATRIX))


def test_a_server_that_returns_a_message_is_refused():
    with pytest.raises(ValueError, match=r"federated\(server\): this optimizer returns a compressed message"):
        traced_rounds(server=optax.chain(optax.sgd(1.0), compress.top_k(0.5)))


EF21 = {"uplink": compress.ef21(compress.top_k(0.5)), "server": optax.chain(compress.ef21_server(), optax.sgd(0.5))}
PARTING = {
    "does not compute their mean": {"aggregator": aggregate.median()},
    "clips them": {"summed_as": privacy.gaussian(clip=1.0, noise=0.0, clients=3)},
    "keeps no sum": {"server": optax.sgd(optax.constant_schedule(1.0))},
}


@pytest.mark.parametrize("cause", PARTING)
def test_ef21_is_refused_if_the_server_cannot_follow_its_clients(cause):
    with pytest.raises(ValueError, match=f"ef21.*{cause}"):
        algorithms.federated(WORK, num_clients=3, **EF21 | PARTING[cause]).init(jnp.zeros(4))
    algorithms.federated(WORK, num_clients=3, **EF21, aggregator=aggregate.mean()).init(jnp.zeros(4))


@pytest.mark.parametrize("all_reduce", cases(None, further=[jax.lax.psum]))
def test_ef21_reaches_the_optimum_after_a_batch_with_a_nan(all_reduce):
    x, optimizer = POPULATION.examples[:2], optax.apply_if_finite(EF21["server"], 5)
    method = parallel.data_parallel(quadratic, optimizer, workers=2, uplink=EF21["uplink"], all_reduce=all_reduce)
    state, step = method.init(jnp.zeros(4)), jax.jit(method.round)
    for t in range(60):
        state, _ = step(state, x.at[0, 0].set(jnp.nan) if t == 1 else x, KEY)
    assert_close(state.params, x.mean(0), 1e-3)


def test_no_first_state_holds_an_array_twice_which_could_not_be_donated():
    links = optax.chain(
        compress.one_bit_adam(0.1, warmup=2),
        compress.fetch_sgd(compress.count_sketch(3, 4), learning_rate=1.0, fraction=0.5),
        compress.momentum_correction(compress.top_k(0.5)),
    )
    leaves = jax.tree.leaves(links.init(MATRIX))
    assert len(set(map(id, leaves))) == len(leaves)


@pytest.mark.parametrize("feedback", [compress.error_feedback, compress.ef21, compress.momentum_correction])
def test_feedback_on_16_bits_runs_under_apply_if_finite(feedback):
    link = optax.apply_if_finite(optax.chain(feedback(compress.top_k(1.0)), compress.decoded()), 2)
    narrow = MATRIX["w"].astype(jnp.bfloat16)
    np.testing.assert_array_equal(updated(link, narrow), narrow, strict=True)
