"""A profile gives each operation of a round to its layer, in any framework; times are never compared."""

import collections
import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jfed import models, run
from jfed.__main__ import main
from jfed.experiment import profiling
from jfed.models._rewrites._scopes import Layers

X = np.random.default_rng(0).normal(size=(32, 48)).astype(np.float32)
EXAMPLES = {"x": X, "y": np.arange(32) % 3}


def init(key):
    return {"first": {"w": jnp.eye(48), "b": jnp.zeros(48)}, "stack": {"w": jnp.ones((2, 48, 48)) / 48}, "out": X[:3]}


def apply(params, x):
    @jax.jit
    def body(params, x):
        x = jnp.sin(jnp.exp(x) @ params["first"]["w"] + params["first"]["b"][None])
        return jax.lax.scan(lambda h, w: (jnp.tanh(h @ w), None), x, params["stack"]["w"])[0] + x

    return jax.lax.erf(jnp.sqrt(2 + body(params, x)) @ params["out"].T)


def layers_by_operation(function, params, x):
    layers, found = Layers(), collections.defaultdict(set)
    text = jax.jit(layers.scoped(function)).lower(params, x).as_text(dialect="hlo", debug_info=True)
    for op_name in re.findall(r'op_name="([^"]*)"', text):
        found[op_name.rpartition("/")[2]].add(layers.of(op_name))
    return found


def test_an_operation_belongs_to_the_layer_that_it_reads_or_follows_also_in_calls_and_loops():
    found = layers_by_operation(apply, init(None), X)
    expected = {"exp": None, "sin": "first", "tanh": "stack", "sqrt": "stack", "erf": "out"}
    assert {name: found[name] for name in expected} == {name: {layer} for name, layer in expected.items()}


def test_scopes_change_neither_values_nor_gradients():
    def value_and_gradient(function):
        return jax.jit(jax.value_and_grad(lambda params: function(params, X / 9).sum()))(init(None))

    jax.tree.map(np.testing.assert_array_equal, *map(value_and_gradient, (Layers().scoped(apply), apply)))


def test_every_layer_has_a_row_with_both_passes_and_the_shares_add_up():
    found = run.profile(models.from_pair(init, apply), EXAMPLES, num_clients=2, batch_size=8)
    assert found.layers.keys() == {"first", "stack", "out"}
    assert all(forward > 0 and backward > 0 for forward, backward in found.layers.values())
    assert all(found.rest[part] > 0 for part in ("batches", "optimizer", "aggregation and server"))
    *shares, whole = map(float, re.findall(r"([\d.]+)%", str(found)))
    assert len(shares) == 7 and whole == 100 and sum(shares) == pytest.approx(100, abs=0.4)


def test_instructions_that_hold_others_are_left_out():
    hlo = """
      %while.1 = (s32[], f32[2]{0}) while(%tuple), condition=%a, body=%b, metadata={op_name="jit(f)/while"}
      ROOT %product = (f32[2]{0}, /*index=1*/f32[2]{0}) custom-call(%x), metadata={op_name="jit(f)/dot"}
      %copy.2 = f32[2]{0} copy(%x)"""
    assert list(profiling._instructions(hlo)) == [("product", "jit(f)/dot"), ("copy.2", "")]


@pytest.mark.parametrize("value", [{"rounds": 5}, {"target": 0.5}, {"seeds": 2}, {"mu": 0.1}, {"every": 2}])
def test_a_value_that_does_not_change_the_round_is_refused(value):
    with pytest.raises(ValueError, match=next(iter(value))):
        run.profile("logistic_regression", EXAMPLES, num_clients=2, **value)


def test_an_epsilon_does_not_replace_the_method():
    values = {"epsilon": 4, "num_clients": 2}
    with pytest.raises(ValueError, match="scaffold has no differential privacy.*dp_fedavg"):
        profiling._cell("logistic_regression", EXAMPLES, "scaffold", values)
    assert profiling._cell("logistic_regression", EXAMPLES, "dp_fedavg", values).label == "dp_fedavg"


@pytest.mark.slow
def test_a_protocol_chooses_the_model():
    assert "conv_1" in run.profile(None, "fashion_small", protocol="pfllib", cohort=1).layers


@pytest.mark.slow
def test_a_trace_without_instructions_is_an_error_that_names_a_fix(monkeypatch):
    monkeypatch.setattr(profiling, "_events", lambda function: collections.defaultdict(float))
    with pytest.raises(ValueError, match="JAX_PLATFORMS=cpu"):
        run.profile("logistic_regression", EXAMPLES, num_clients=2)


@pytest.mark.slow
def test_the_command_prints_the_table_and_takes_one_value_of_each_option(capsys, monkeypatch):
    monkeypatch.setattr("jfed.experiment.script.as_script", lambda function: function())
    command = "profile --model mlp:8 --data heart --methods fedprox --mu 0.1 --batch-size 16".split()
    assert main(command) == 0
    assert re.search(r"^dense_1 .*%$.*^A round takes", capsys.readouterr().out, re.M | re.S)
    with pytest.raises(ValueError, match="--batch-size.*one value"):
        main([*command, "32"])
