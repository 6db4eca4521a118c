"""The steps of docs/own_step.md learn, and send no more than those that are written by hand."""

import jax
import jax.numpy as jnp
import optax
import pytest
from helpers import manual
from helpers.mesh_axes import assert_close
from jax import P, lax

from jfed import collectives
from jfed.analysis import count


@pytest.fixture(scope="module")
def page():
    names = {"__name__": "own_step"}
    for block in manual.blocks(manual.DOCS / "own_step.md"):
        assert "check_vma" not in block
        exec(block, names)
    return names


def test_the_steps_of_the_page_learn(page):
    of_zeros = jnp.mean(page["batch"]["y"] ** 2)
    assert float(page["value"]) < of_zeros / 3 and float(page["pipeline_value"]) < of_zeros / 3
    assert float(page["values"][-1]) < of_zeros / 3


def by_hand(page):
    def loss(params, batch):
        y = lax.psum(jnp.tanh(batch["x"] @ params["in"]) @ params["out"], "tensor") + params["bias"][None]
        return lax.pmean(jnp.mean((y - batch["y"]) ** 2), "data")

    def step(params, batch, key):
        value, gradient = jax.value_and_grad(loss)(params, batch)
        return optax.apply_updates(params, optax.tree.scale(-0.5, gradient)), value

    specs = page["specs"]
    return jax.jit(jax.shard_map(step, mesh=page["devices"], in_specs=(specs, P("data"), P()), out_specs=(specs, P())))


def test_with_an_exact_ring_the_step_is_that_by_hand_and_sends_no_more(page):
    ring = collectives.replicated(collectives.ring_all_reduce)
    ours, theirs = page["training_step"](lambda gradient, key: ring(gradient, "data")), by_hand(page)
    given = page["params"], page["examples"], jax.random.key(0)
    assert_close(ours(*given), theirs(*given), 1e-5)
    assert count.traced(ours, *given).sent.max() <= count.traced(theirs, *given).sent.max()

    with_psum = page["training_step"](lambda gradient, key: lax.psum(gradient, "data"))
    sums = [step.lower(*given).as_text().count("stablehlo.all_") for step in (ours, with_psum, theirs)]
    assert sums[1] == sums[2] == sums[0] + len(page["specs"])  # the ring replaces the sums of the gradients
