"""Every compressor under the transforms of JAX. One joins by its row in `test_common.py`.

A compressor that only rounds has the derivative of the identity. One that also drops or mixes numbers has that of its
stand-in, the same compressor without its rounding, which is held against a finite difference.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.float64 import enable_x64
from helpers.steps import in_a_step
from helpers.transforms import assert_transforms, common_tests, difference

from jfed import algorithms, compress, data, gossip, local, sampling

COMPRESSORS, SHAPE = common_tests("compress").COMPRESSORS, common_tests("compress").SHAPE
KEY = jax.random.key(1)
X, DIRECTION = np.random.default_rng(0).normal(size=(2, *SHAPE))

SMOOTH = [name for name in COMPRESSORS if name.startswith(("top_k", "rand", "threshold", "power", "count", "over"))]
STAND_INS = {name: COMPRESSORS[name].make for name in SMOOTH}
STAND_INS |= dict.fromkeys(["top_k, quantized", "ternary"], lambda: compress.top_k(0.2))


def those(*quick):
    return pytest.mark.parametrize("name", cases(*quick, further=[name for name in COMPRESSORS if name not in quick]))


def sent(compressor, x):
    link = optax.with_extra_args_support(compressor)
    return link.update(x, link.init(x), key=KEY, round=0)[0]


def through(compressor):
    return lambda x: compress.decode(sent(compressor, x))


@pytest.fixture(autouse=True)
def in_float64():
    with enable_x64(True):
        yield


@those("bfloat16", "top_k, quantized")
def test_a_compressor_has_the_derivative_of_its_stand_in_under_each_transform(name):
    expected = difference(through(STAND_INS.get(name, optax.identity)()), X, DIRECTION)
    assert_transforms(through(COMPRESSORS[name].make()), X, DIRECTION, expected, tolerance=1e-5)


@those("qsgd, 127 levels", "power_sgd")
def test_the_derivative_at_zero_is_finite(name):
    gradient = jax.jit(jax.grad(lambda x: jnp.sum(through(COMPRESSORS[name].make())(x) * DIRECTION)))
    assert np.isfinite(gradient(np.zeros(SHAPE, np.float32))).all()


@those("quantize, 4 bits", "bfloat16")
@pytest.mark.parametrize("boundary", cases("jit", further=["vmap"]))
def test_a_message_that_has_passed_a_transform_has_its_derivative_or_is_refused(name, boundary):
    compressor = COMPRESSORS[name].make()

    def across(x):
        if boundary == "jit":
            return compress.decode(jax.jit(functools.partial(sent, compressor))(x))
        return jax.vmap(compress.decode)(jax.vmap(functools.partial(sent, compressor))(x[None]))[0]

    def gradient(f):
        both = jax.value_and_grad(lambda x: jnp.sum(f(x) ** 2))
        return jax.jit(lambda x: both(x)[1])(X) if boundary == "jit" else jax.jit(both)(X)[1]

    if name in ("rotate", *SMOOTH) and name != "top_k, quantized":
        np.testing.assert_allclose(gradient(across), gradient(through(compressor)), atol=1e-5)
        return
    rounding = compress.nodes(jax.eval_shape(functools.partial(sent, compressor), X))[-1].decoder.name
    with pytest.raises(ValueError, match=rf"decode\(message of {rounding}\): .*stop_gradient"):
        gradient(across)
    assert not gradient(lambda x: across(jax.lax.stop_gradient(x))).any()


BOUNDARIES = {
    "jit": lambda send, x: jax.jit(send)(x),
    "jit of decode": lambda send, x: jax.jit(lambda message: message)(send(x)),
    "vmap": lambda send, x: jax.tree.map(lambda rows: rows[0], jax.vmap(send)(x[None])),
    "scan": lambda send, x: jax.tree.map(lambda rows: rows[0], jax.lax.map(send, x[None])),
    "tree.map": lambda send, x: jax.tree.map(jnp.copy, send(x)),
}
WITHOUT_FLOATS = {
    "bfloat16": lambda: compress.low_precision("bfloat16"),
    "natural": compress.natural,
    "feedback": lambda: compress.error_feedback(compress.low_precision("bfloat16")),
    "ef21": lambda: compress.ef21(compress.low_precision("bfloat16")),
    "after top_k": lambda: optax.chain(compress.top_k(0.5), compress.natural()),
}


@pytest.mark.parametrize("name", cases("feedback", further=[name for name in WITHOUT_FLOATS if name != "feedback"]))
@pytest.mark.parametrize("boundary", BOUNDARIES)
def test_codes_without_a_float_never_lose_their_derivative_in_silence(name, boundary):
    def total(x):
        return jnp.sum(compress.decode(BOUNDARIES[boundary](functools.partial(sent, WITHOUT_FLOATS[name]()), x)))

    for derivative in (jax.grad(total), jax.grad(jax.jit(total)), lambda x: jax.jvp(total, (x,), (x,))[1]):
        with pytest.raises(ValueError, match="cannot be differentiated"):
            jax.eval_shape(derivative, X)


@pytest.mark.parametrize("name", cases("bfloat16", further=["natural", "feedback", "after top_k"]))
@pytest.mark.parametrize("boundary", [jax.jit, jax.checkpoint])
@pytest.mark.parametrize("is_copied_first", [False, True])
def test_codes_that_are_decoded_and_also_passed_on_are_refused(name, boundary, is_copied_first):
    def both(x):
        message = sent(WITHOUT_FLOATS[name](), x)
        passed = jax.tree.map(jnp.copy, message) if is_copied_first else message
        return compress.decode(message), passed

    def total(x):
        decoded, message = boundary(both)(x)
        return jnp.sum(decoded + compress.decode(message))

    for derivative in (jax.grad(total), in_a_step(jax.grad(total))):
        with pytest.raises(ValueError, match="cannot be differentiated"):
            jax.eval_shape(derivative, X)


@pytest.mark.parametrize("name", ["bfloat16", "feedback"])
@pytest.mark.parametrize("kind", [jax.sharding.AxisType.Explicit, jax.sharding.AxisType.Auto])
def test_on_a_mesh_codes_that_a_jitted_function_decodes_keep_their_derivative(name, kind):
    link = optax.chain(WITHOUT_FLOATS[name](), compress.decoded())
    with jax.set_mesh(jax.make_mesh((2,), ("data",), (kind,))):
        x = jax.device_put(np.linspace(1, 2, 4, dtype="f"), jax.P("data"))
        np.testing.assert_array_equal(jax.grad(jax.jit(lambda x: link.update(x, link.init(x))[0].sum()))(x), 1)


def test_counting_the_bytes_of_codes_keeps_their_derivative():
    @jax.jit
    def total(x):
        message = sent(WITHOUT_FLOATS["feedback"](), x)
        return jnp.sum(compress.decode(message)) * compress.nbytes(message)

    np.testing.assert_array_equal(jax.grad(total)(X), np.full(SHAPE, 2 * X.size))


def test_the_state_of_ef21_has_its_derivative_if_the_message_is_not_used():
    link = WITHOUT_FLOATS["ef21"]()
    known = jax.jit(lambda x: jnp.sum(link.update(x, link.init(x))[1].known))
    np.testing.assert_array_equal(jax.grad(known)(X), np.ones(SHAPE))


def test_a_message_of_a_constant_is_decoded_within_a_derivative():
    message = sent(compress.low_precision("bfloat16"), X)
    gradient = jax.jit(jax.grad(lambda x: jnp.sum(x * compress.decode(message))))(X)
    np.testing.assert_array_equal(gradient, compress.decode(message))


def test_second_derivatives_pass_straight_through_and_no_tracer_is_kept():
    rounded = through(compress.quantize(4))
    with jax.checking_leaks():
        hessian = jax.jit(jax.hessian(lambda x: jnp.sum(rounded(x) ** 2) / 2))(X[0])
    np.testing.assert_allclose(hessian, np.eye(SHAPE[1]))


def test_the_clipping_of_terngrad_has_its_true_derivative():
    def plain(x, clip):
        bound = clip * x.std(1, keepdims=True)
        return np.clip(x, -bound, bound)

    def ours(x, clip):
        return through(compress.terngrad(clip=clip, per="row"))(x)

    by_array = (plain(X + 1e-6 * DIRECTION, 1.2) - plain(X - 1e-6 * DIRECTION, 1.2)) / 2e-6
    np.testing.assert_allclose(jax.jit(lambda: jax.jvp(ours, (X, 1.2), (DIRECTION, 0.0))[1])(), by_array, atol=1e-5)
    by_clip = (plain(X, 1.2 + 1e-6) - plain(X, 1.2 - 1e-6)) / 2e-6
    assert_transforms(functools.partial(ours, X), 1.2, 1.0, by_clip, tolerance=1e-5)
    assert np.isfinite(jax.jit(jax.grad(lambda x: jnp.sum(ours(x, 1.2))))(0 * X)).all()


def own_rounding(*, scale_in, rounds=None):
    def encode(x, source):
        scale = jnp.max(jnp.abs(x)) / 100
        parts = {"payload": {}, "rest": {"codes": jnp.round(x / scale).astype(jnp.int8)}}
        parts[scale_in]["scale"] = scale
        return compress.Encoded(**parts, decoder=compress.Decoder("own", own_decoder, (), True, False), rounds=rounds)

    return compress.operator("own", encode)


def own_decoder(payload, rest):
    return (payload | rest)["scale"] * rest["codes"]


def test_a_users_compressor_rounds_if_it_has_no_payload_or_says_so():
    def tangent(**options):
        return jax.jvp(through(own_rounding(**options)), (X,), (DIRECTION,))[1]

    np.testing.assert_array_equal(tangent(scale_in="rest"), DIRECTION)
    np.testing.assert_array_equal(tangent(scale_in="payload", rounds=True), DIRECTION)
    of_decoder = difference(through(own_rounding(scale_in="rest")), X, DIRECTION)
    np.testing.assert_allclose(tangent(scale_in="rest", rounds=False), of_decoder, atol=1e-7)


def steps_of(link):
    """What a link makes of two updates in a row, as a function of these."""
    link = optax.with_extra_args_support(link)

    def run(x):
        first, state = link.update(x, link.init(x), x, key=KEY, round=0)
        return compress.decode(first) + compress.decode(link.update(x * x, state, x, key=KEY, round=1)[0])

    return run


AROUND = {
    "error feedback": compress.error_feedback,
    "EF21": lambda link: optax.chain(compress.ef21(link), compress.ef21_server()),
    "over_tree": compress.over_tree,
    "masked": lambda link: optax.masked(link, True),
    "seeded, then an optimizer": lambda link: optax.chain(
        compress.seeded(link), compress.decoded(), optax.scale_by_trust_ratio()
    ),
    "apply_if_finite": lambda link: optax.apply_if_finite(optax.chain(link, compress.decoded()), 1),
}


@pytest.mark.parametrize("name", cases("error feedback", further=list(AROUND)[1:]))
def test_rounding_passes_derivatives_within_other_links(name):
    ours, plain = (
        optax.chain(compress.top_k(0.5), last) for last in (compress.low_precision("float16"), optax.identity())
    )
    expected = difference(steps_of(AROUND[name](plain)), X, DIRECTION)
    assert_transforms(steps_of(AROUND[name](ours)), X, DIRECTION, expected, tolerance=2e-3)


def test_a_majority_vote_has_the_derivative_of_the_identity():
    np.testing.assert_array_equal(jax.jvp(through(compress.majority_vote()), (X,), (DIRECTION,))[1], DIRECTION)


def largest():
    return compress.top_k(0.5)


BY_FLOAT = {
    "error_feedback(decay)": lambda x: compress.error_feedback(largest(), decay=x),
    "momentum_correction(momentum)": lambda x: compress.momentum_correction(largest(), momentum=x),
    "post_compression_momentum": compress.post_compression_momentum,
    "threshold(least)": lambda x: compress.threshold(x, capacity=0.5),
    "prune(sparsity)": compress.prune,
    "cubic(final, initial)": lambda x: compress.prune(compress.cubic(x, begin=0, end=2, initial=x / 2)),
    "one_bit_adam": lambda x: compress.one_bit_adam(x, warmup=1, b1=x, b2=x, eps=x, compressor=largest()),
    "top_k(fraction)": lambda x: compress.top_k(x, max_fraction=0.9),
}


@pytest.mark.parametrize("name", cases("error_feedback(decay)", further=list(BY_FLOAT)[1:]))
def test_a_float_that_fixes_no_shape_is_traced(name):
    def by_float(x):
        return steps_of(BY_FLOAT[name](x))(jnp.asarray(X))

    assert_transforms(by_float, 0.61, 1.0, difference(by_float, 0.61, 1.0), tolerance=1e-6)


def test_one_bit_adam_has_a_finite_derivative_if_a_gradient_stays_zero():
    run = steps_of(compress.one_bit_adam(0.1, warmup=1))
    assert np.isfinite(jax.jit(jax.grad(lambda x: jnp.sum(run(x * (X > 0)))))(X)).all()


@pytest.mark.parametrize(
    ("make", "fix"),
    [
        (compress.top_k, r"top_k\(fraction=<traced>\).*max_fraction=0.25"),
        (compress.random_k, r"random_k\(fraction=<traced>\).*max_fraction=0.25"),
        (compress.rand_k, r"rand_k\(fraction=<traced>\).*max_fraction=0.25"),
        (lambda x: compress.top_k(0.1, max_fraction=x), r"top_k\(max_fraction=<traced>\).*static_args"),
        (compress.ternary, r"ternary\(fraction=<traced>\).*Python float"),
        (lambda x: compress.threshold(0.1, capacity=x), r"threshold\(capacity=<traced>\).*Python float"),
        (lambda x: compress.fetch_sgd(largest(), learning_rate=1, fraction=x), r"fetch_sgd\(fraction=<traced>\)"),
        (lambda x: compress.nonzeros(x * X), r"nonzeros\(params=<traced>\).*outside of jit"),
    ],
)
def test_a_traced_float_that_fixes_a_shape_is_refused_in_one_line(make, fix):
    with pytest.raises(ValueError, match=fix) as refusal:
        jax.eval_shape(make, 0.5)
    assert "\n" not in str(refusal.value)


EXAMPLES = {"x": np.random.default_rng(1).normal(size=(12, *SHAPE))}


def in_rounds(place, compressor):
    """The model after two rounds, by the rate. It is linear in what is sent, so rounding does not move its slope."""

    def model(rate):
        work = local.full_batch(lambda w, batch, key: jnp.sum(w[None] * batch["x"], (1, 2)), optax.sgd(rate))
        population = data.population(EXAMPLES, [3, 4, 5])
        options = {"num_clients": 3}
        if place == "gossip":
            method = gossip.choco(work, gossip.topology.ring(3), compressor=compressor, step_size=0.5)
        elif place == "downlink":
            method = algorithms.fedavg(local.full_batch(bowl, optax.sgd(rate)), **options)
            method = algorithms.compressed_downlink(method, compressor, num_clients=3, refuse=False)
        elif place == "method":
            method = algorithms.build(
                work,
                up=lambda first, last, context, client: client.compress(compressor, first - last)[0],
                update=lambda mean, params, state, server: (params - mean, state),
            )
        else:
            method = algorithms.fedavg(work, uplink=compressor, **options)
        state = method.init(jnp.asarray(X))
        for t in range(2):
            state, _ = method.round(state, sampling.full(steps=work.steps)(population, KEY, t), KEY)
        return state.params if place == "gossip" else method.params(state)

    return model


def bowl(w, batch, key):
    return jnp.sum((w[None] - batch["x"]) ** 2, (1, 2)) / 2


@those("bfloat16")
def test_an_uplink_passes_the_derivative_of_a_round(name):
    stand_in = STAND_INS.get(name, optax.identity)()
    expected = difference(in_rounds("uplink", stand_in), 0.1, 1.0)
    np.testing.assert_allclose(
        jax.jit(jax.jacrev(in_rounds("uplink", COMPRESSORS[name].make())))(0.1), expected, atol=1e-5
    )


@pytest.mark.parametrize("name", cases("bfloat16", further=["quantize, 4 bits"]))
def test_a_round_refuses_an_uplink_that_loses_the_derivative(name):
    link = COMPRESSORS[name].make()
    with pytest.raises(ValueError, match=r"decode\(message of (low_precision|quantize)\)"):
        jax.jit(jax.jacrev(in_rounds("uplink", link._replace(update=jax.jit(link.update)))))(0.1)


@pytest.mark.parametrize("boundary", cases(jax.jit, further=[jax.checkpoint, lambda function: function]))
@pytest.mark.parametrize("derivative", cases(jax.jacfwd, further=[jax.jacrev]))
def test_a_round_refuses_codes_that_are_decoded_a_second_time_elsewhere(boundary, derivative):
    def both(x):
        message = sent(WITHOUT_FLOATS["bfloat16"](), x)
        return compress.decode(message), jax.tree.map(jnp.copy, message)

    def twice(x, params):
        decoded, message = boundary(both)(x)
        return (decoded + compress.decode(message)) / 2

    with pytest.raises(ValueError, match="cannot be differentiated"):
        jax.eval_shape(derivative(in_rounds("uplink", optax.stateless(twice))), 0.1)


@pytest.mark.parametrize(
    ("place", "name"),
    cases(
        ("gossip", "quantize, 4 bits"),
        further=[("gossip", "natural"), ("method", "bfloat16"), ("downlink", "bfloat16"), ("downlink", "float16")],
    ),
)
def test_gossip_a_downlink_and_a_method_that_compresses_pass_the_derivative_of_a_round(place, name):
    expected = difference(in_rounds(place, compress.top_k(1.0)), 0.1, 1.0)
    # Under a downlink the slope is taken at the rounded model.
    tolerance = 1e-6 if place != "downlink" else 3e-2
    assert_transforms(in_rounds(place, COMPRESSORS[name].make()), 0.1, 1.0, expected, tolerance=tolerance)


@pytest.mark.parametrize("axes", cases("Explicit", further=["Auto"]))
@pytest.mark.parametrize(
    "words", cases("rotate+quantize:4", further=["low_precision:bfloat16+ef", "natural+over_tree"])
)
def test_rounding_passes_the_derivative_of_an_array_on_a_mesh(words, axes):
    rounded = through(compress.named(words))
    with jax.set_mesh(jax.make_mesh((2,), ("rows",), (getattr(jax.sharding.AxisType, axes),))):
        x, weights = jax.device_put((X[:4, :8], DIRECTION[:4, :8]), jax.P("rows"))
        gradient = jax.jit(jax.grad(lambda x, weights: jnp.sum(weights * rounded(x))))(x, weights)
    np.testing.assert_allclose(gradient, weights, atol=1e-5)
