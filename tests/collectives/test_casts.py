"""A cast to 16 bits halves what an all-reduce sends."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed import analysis, collectives, compress, mesh

RING, HALF = collectives.ring_all_reduce, "low_precision:float16"
X = np.random.default_rng(0).normal(size=(6, 1200)).astype(np.float32)
WIDENING = compress.Decoder("half", lambda payload, rest: payload["x"].astype("float32"), (), True, False)
OWN = compress.operator("half", lambda x, source: compress.Encoded({"x": x.astype("float16")}, {}, WIDENING))


def averaging(uplink, n, all_reduce=RING, **given):
    link = collectives.all_reduced(uplink, "data", all_reduce)
    spread = jax.shard_map(mesh=mesh.make((n,), ("data",)), in_specs=jax.P("data"), out_specs=jax.P("data"))
    return jax.jit(spread(lambda x: link.update(x, link.init(x), **given)[0]))


def assert_mean(means, x, tolerance):
    means = np.asarray(means)
    assert (means == means[0]).all()
    np.testing.assert_allclose(means[0], x.mean(0, dtype=float), atol=tolerance * np.abs(x).max())


@pytest.mark.parametrize(
    ("uplink", "n"),
    [(HALF, 2), (HALF, 3), (f"{HALF}+ef", 4), ("low_precision:bfloat16+ef", 6), (f"over_tree+{HALF}", 4), (OWN, 5)],
)
def test_a_cast_halves_the_bytes_of_a_compiled_ring(uplink, n):
    program = averaging(uplink, n).lower(X[:n]).compile()
    np.testing.assert_allclose(analysis.count.compiled(program.as_text()).sent, 2 * (n - 1) / n * 2 * 1200, atol=8)
    assert_mean(program(X[:n]), X[:n], 2**-8)


@pytest.mark.parametrize("uplink", [HALF, pytest.param("low_precision:bfloat16", marks=pytest.mark.slow)])
@pytest.mark.parametrize("name", ["bidirectional_ring", "doubling", "tree", "two_shot", "one_shot", "parameter_server"])
def test_other_all_reduces_send_half_too(name, uplink):
    cast, plain = (averaging(one, 6, getattr(collectives, f"{name}_all_reduce")) for one in (uplink, "none"))
    np.testing.assert_allclose(analysis.count.traced(cast, X).sent, analysis.count.traced(plain, X).sent / 2, atol=20)
    assert_mean(cast(X), X, 2**-8)


def test_numbers_outside_the_range_of_float16_are_averaged():
    mean, uneven = averaging(HALF, 4), X[:4] * np.float32([[1], [3], [10], [100]])
    for x in (1e30 * uneven, 1e-30 * uneven, 0 * uneven, np.full_like(uneven, 65535)):
        assert_mean(mean(x), x, 2**-10)


def test_absent_devices_do_not_count():
    present = np.array([True, False, True, True])
    assert_mean(averaging(HALF, 4, present=jnp.array(present))(X[:4] * present[:, None]), X[:4][present], 2**-10)
