"""A program that is rewritten for a GPU computes what it did before."""

import functools
import types

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import linen as nn
from jax.experimental import checkify

from jfed import _cpu, compress, mesh, tree
from jfed._gpu import convolutions, rewriting
from jfed._host import _machine
from jfed._jax import bodies, programs

RNG = np.random.default_rng(0)


def rewritten(function, *arrays, devices=1):
    module = types.SimpleNamespace(
        lowering_parameters=types.SimpleNamespace(for_export=False),
        axis_context=types.SimpleNamespace(num_devices=devices),
    )
    return rewriting.rewritten(jax.make_jaxpr(function)(*arrays), types.SimpleNamespace(module_context=module))


def results(program, *arrays):
    return jax.jit(functools.partial(programs.run, program))(*arrays)


def replaced(program):
    """The names of the functions that take the places of operations; for convolutions, of their ways."""
    found = [eqn.params for eqn in bodies.equations(program.jaxpr) if eqn.primitive.name == "jfed_on_gpu"]
    return sorted(dict(of["parameters"]).get("way", of["function"]).__name__ for of in found)


def test_a_repeated_row_gets_its_last_value_and_one_past_the_end_none():
    arrays = np.zeros((4, 2), "f4"), np.array([2, 9, 2, 0, 9]), np.arange(10, dtype="f4").reshape(5, 2)
    program = rewritten(tree.put, *arrays)
    assert replaced(program) == ["by_last_writers"]
    assert results(program, *arrays)[0].tolist() == [[6, 7], [0, 0], [4, 5], [0, 0]]


def test_a_function_is_applied_to_a_row_as_often_as_it_repeats():
    arrays = np.ones(4, "f4"), np.array([1, 1, 1, 2])
    program = rewritten(lambda x, rows: x.at[rows].apply(lambda v: 2 * v), *arrays)
    assert results(program, *arrays)[0].tolist() == [1, 8, 2, 1]


def test_checkify_sees_into_a_marked_program(pretended_gpu):
    checked = checkify.checkify(jax.jit(_cpu.with_kernels(jnp.sqrt)), errors=checkify.nan_checks)
    assert "sqrt" in checked(-1.0)[0].get()


def test_a_recurrence_keeps_the_rounding_of_a_compressor(pretended_gpu):
    link, mixing = compress.low_precision("float16"), RNG.normal(size=(4, 4)).astype("f4")

    def gossip(x):
        return jax.lax.scan(lambda x, _: (mixing @ compress.decode(link.update(x, link.init(x))[0]), None), x, length=8)

    lowered = jax.jit(_cpu.with_kernels(gossip)).trace(np.ones((4, 3), "f4")).lower(lowering_platforms=("cuda",))
    assert "optimization_barrier" in lowered.as_text()


def test_a_gather_of_examples_reads_the_same_rows():
    x, rows = RNG.normal(size=(5, 64)).astype("f4"), np.array([3, 0, 7])
    program = rewritten(tree.take, x, rows)
    assert replaced(program) == ["by_stored_indices"]
    np.testing.assert_array_equal(results(program, x, rows)[0], x[[3, 0, 4]])


def test_the_gradient_of_a_max_pool_goes_to_the_first_largest_entry():
    x = RNG.integers(0, 3, (2, 2, 7, 6, 3)).astype("f4")
    gradient = jax.vmap(jax.grad(lambda x: jnp.sum(nn.max_pool(x, (3, 3), (2, 2), "SAME") ** 2)))
    program = rewritten(gradient, x)
    assert replaced(program) == ["max_pool_gradient"]
    np.testing.assert_array_equal(results(program, x)[0], gradient(x))


def gradients(channels, groups=1):
    def loss(x, kernel):
        layout = ("NHWC", "HWIO", "NHWC")
        y = jax.lax.conv_general_dilated(x, kernel, (1, 1), "SAME", None, None, layout, groups)
        return jnp.sum(jnp.sin(y))

    shapes = (4, 2, 5, 5, channels), (4, 3, 3, channels // groups, channels)
    return jax.vmap(jax.grad(loss, (0, 1))), [RNG.normal(size=shape).astype("f4") for shape in shapes]


def test_a_depthwise_layer_has_no_convolution():
    function, arrays = gradients(6, groups=6)
    assert replaced(rewritten(function, *arrays)) == ["elementwise"] * 3


def test_a_layer_that_fills_a_gpu_takes_turns_unless_xla_splits_its_clients(monkeypatch):
    monkeypatch.setattr(convolutions, "_FILLS_A_GPU", 0)
    function, arrays = gradients(3)
    assert replaced(rewritten(function, *arrays)) == ["in_turns"] * 2
    assert replaced(rewritten(function, *arrays, devices=2)) == []


def test_patches_without_room_are_made_for_a_few_clients_at_a_time(monkeypatch):
    function, arrays = gradients(3)
    monkeypatch.setattr(_machine, "device_memory", lambda: 32 * 3 * 9 * arrays[0][0].nbytes)  # for three of four
    program = rewritten(function, *arrays)
    assert replaced(program) == ["in_chunks"] * 2
    for found, expected in zip(results(program, *arrays), function(*arrays), strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-3, atol=1e-3)


@pytest.mark.parametrize("limit", [0, np.inf])
def test_layers_within_a_shard_map_a_loop_and_a_checkpoint_are_rewritten(limit, monkeypatch):
    monkeypatch.setattr(convolutions, "_FILLS_A_GPU", limit)
    function, arrays = gradients(3)

    @jax.shard_map(mesh=mesh.make((2,), ("clients",)), in_specs=jax.P("clients"), out_specs=jax.P("clients"))
    def twice(x, kernel):
        return jax.lax.fori_loop(0, 2, lambda _, pair: jax.checkpoint(function)(pair[0], 0.1 * pair[1]), (x, kernel))

    program = rewritten(twice, *arrays, devices=2)
    assert replaced(program) == ["by_patches" if limit else "in_turns"] * 2
    for found, expected in zip(results(program, *arrays), twice(*arrays), strict=True):
        np.testing.assert_allclose(found, expected, rtol=1e-3, atol=1e-3)
