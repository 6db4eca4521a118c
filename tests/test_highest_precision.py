"""The kit's own products ask for the highest precision; by default a TPU rounds to bfloat16, and an A100 to TF32."""

import functools
import types
from pathlib import Path

import jax
import jax.numpy as jnp
import methods
import peer_methods
import problem
import pytest
from helpers import diloco_methods
from helpers.cases import cases
from helpers.transforms import common_tests

import jfed
from jfed import aggregate, algorithms, clients, compress, gossip, incentives, models, privacy, vertical
from jfed._jax import bodies
from jfed.algorithms.non_iid.ccvr import calibrate_head
from jfed.local import regularisers, unlabelled
from jfed.run import probe

KIT, TESTS = Path(jfed.__file__).parent, Path(__file__).parent
MAY_ROUND = {
    "models/dense.py",
    "models/heads.py",
    "graphs/block.py",
    "algorithms/non_iid/_generator.py",
}  # layers, which are the model's own
MAY_ROUND |= {"_training/_optimizer.py"}  # calls the user's optimizer, such as Muon
KEY, X, Y = jax.random.key(0), jnp.ones((6, 4)), jnp.arange(6) % 2


def rounding(function):
    """The lines of the kit that cause a float32 product below the highest precision when a function is traced."""
    places = places_in(jax.make_jaxpr(function)().jaxpr, caller=None)
    return {(file.relative_to(KIT).as_posix(), line) for file, line in places if KIT in file.parents}


def places_in(jaxpr, caller):
    for eqn in jaxpr.eqns:
        for body in bodies.inner(eqn):
            yield from places_in(body, place_of(eqn) or caller)
        if eqn.primitive.name in ("dot_general", "conv_general_dilated"):
            is_float32 = any(v.aval.dtype == jnp.float32 for v in eqn.invars)
            if is_float32 and eqn.params["precision"] != (jax.lax.Precision.HIGHEST,) * 2:
                yield place_of(eqn) or caller


def place_of(eqn):
    """The innermost line of the kit or of the tests; None within a compiled function of a library."""
    frames = eqn.source_info.traceback.frames if eqn.source_info.traceback else ()
    own = (frame for frame in frames if frame.file_name.startswith((str(KIT), str(TESTS))))
    return next(((Path(frame.file_name), frame.line_num) for frame in own), None)


def a_round(method, cohort, params=problem.PARAMS):
    def program():
        state, metrics = method.round(method.init(params), cohort, KEY)
        personal = getattr(method, "personal", None)
        return metrics, method.params(state), personal and personal(state, 0)

    return program


def federated(name):
    return a_round(methods.make(name, clients.lanes(2)), problem.cohort_of(methods.IDS, methods.METHODS[name][0]))


def among_peers(name):
    return a_round(peer_methods.make(name), peer_methods.sampler(0))


def among_workers(name):
    rows = jax.tree.map(lambda x: x[:64], diloco_methods.ROWS)
    return a_round(diloco_methods.METHODS[name](diloco_methods.loss, workers=8, steps=4), rows, diloco_methods.PARAMS)


def compressor(name):
    rule = COMPRESSORS[name].make()
    return lambda: compress.decode(rule.update(X, rule.init(X), X, key=KEY, round=jnp.int32(0))[0])


def aggregator(name):
    rule, stack = AGGREGATORS[name](), jnp.ones((9, *X.shape))
    told = {"weights": jnp.ones(9), "ids": jnp.arange(9), "key": KEY, "round": jnp.int32(0)}
    return lambda: rule.update(stack, rule.init(X), X, **told)


def robust_gossip():
    mixing = gossip.robust.robust(
        gossip.mix.sparse(), gossip.robust.clipped(1.0), byzantine=[0], attack=gossip.robust.dissensus(9.0)
    )
    return a_round(gossip.averaging(gossip.topology.ring(peer_methods.N), mixing=mixing), peer_methods.sampler(0))


def vertical_transfer():
    net = vertical.transfer(models.mlp(4, 4), models.mlp(4, 4))
    params, batch = net.init(KEY), {"source": X, "target": X, "y": Y, "present": {"target": Y >= 0}}
    return net.apply(params, X, net.translator(params, X, Y)), net.loss(params, batch, KEY, Y >= 0)


COMPRESSORS = common_tests("compress").COMPRESSORS
AGGREGATORS = common_tests("aggregate").AGGREGATORS | {
    "shapley": lambda: incentives.shapley_by_round(jnp.sum, num_clients=9),
    "free riding": lambda: incentives.free_riding(aggregate.mean(), lambda ids: ids < 2),
    "without free riders": lambda: incentives.without_free_riders(aggregate.mean(), num_clients=9),
}
CLIP = regularisers.clip_gradient(1.0)
FUNCTIONS = {
    "kfed": lambda: algorithms.kfed(problem.POPULATION, KEY, clusters=2, own=2, client_map=clients.lanes(2)),
    "calibrate_head": lambda: calibrate_head(problem.NET, problem.NET.init(KEY), problem.POPULATION, KEY),
    "clip_gradient": lambda: CLIP.update(X, CLIP.init(X), X),
    "simclr": lambda: unlabelled.simclr(lambda w, x: w * x, lambda key, x: x)(1.0, {"x": X}, KEY, Y >= 0),
    "linear_probe": lambda: probe._scores({"w": X.T, "b": Y}, X),
    "input_of": lambda: privacy.attacks.input_of(X, X[0]),
    "invert": lambda: privacy.attacks.invert(X.reshape(1, 6, 4, 1), jnp.sin, (1, 6, 4, 1), KEY),
    "by_cosine": lambda: vertical.labels.by_cosine(X, X[0]),
    "marvell": lambda: vertical.labels.marvell(1.0)(X, Y, Y >= 0, KEY),
    "transfer": vertical_transfer,
}
TABLES = {
    "method": (federated, methods.METHODS),
    "peers": (among_peers, peer_methods.METHODS),
    "workers": (among_workers, diloco_methods.METHODS),
    "compressor": (compressor, COMPRESSORS),
    "aggregator": (aggregator, AGGREGATORS),
    "function": (FUNCTIONS.get, FUNCTIONS),
}
PROGRAMS = {f"{kind} {name}": functools.partial(make, name) for kind, (make, rows) in TABLES.items() for name in rows}
PROGRAMS["robust gossip"] = robust_gossip
QUICK = ["function kfed", "function input_of", "function clip_gradient", "function by_cosine", "aggregator krum"]


@pytest.mark.parametrize("name", cases(*QUICK, further=[name for name in PROGRAMS if name not in QUICK]))
def test_only_the_models_own_products_may_round(name, monkeypatch):
    # Inlined operations would take the line of their caller.
    monkeypatch.setattr(jax, "Inline", types.SimpleNamespace(JAX_EARLY=False))
    assert not {(file, line) for file, line in rounding(PROGRAMS[name]()) if file not in MAY_ROUND}


def test_the_scan_finds_a_product_in_the_gradient_of_a_compiled_function():
    gradient = jax.grad(jax.jit(lambda x: models.DenseHead(X.T, None)(x).sum()))
    assert {file for file, _ in rounding(lambda: gradient(X))} == {"models/heads.py"}
