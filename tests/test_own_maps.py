"""A part that does not use the axes of a user's map computes on each device what it computes on one."""

import functools
import importlib
import inspect
import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import peer_methods
import problem
import pytest
from helpers.cases import cases
from helpers.mesh_axes import assert_close, mesh_of, put
from helpers.own_maps import MAPS
from helpers.random_chains import COMPRESSORS
from jax import P, lax
from released import surface

from jfed import (
    aggregate,
    algorithms,
    availability,
    clients,
    compress,
    core,
    data,
    gossip,
    local,
    models,
    parallel,
    privacy,
    run,
    vertical,
)
from jfed.gossip import mix, robust, topology
from jfed.parallel import conjugate

pytestmark = pytest.mark.filterwarnings("ignore:.* includes a pmap", "error:jfed cannot examine")


def normal(*shape):
    return np.float32(np.random.default_rng(shape).normal(size=shape))


SIZES = {"runs": 2, "model": 2}
INPUTS = {"seed": np.arange(2, dtype=np.int32), "w": normal(2, 4, 6), "x": normal(2, 8, 4)}
FIRST = {name: x[0] for name, x in INPUTS.items()}
STACK, LABELS = normal(8, 4, 6), np.arange(8, dtype=np.int32) % 2
POPULATION = data.population(FIRST["x"], [1, 2, 2, 3])
SGD = optax.sgd(0.1, momentum=0.5)


def loss(w, x, key):
    return jnp.mean((x @ w - 1) ** 2, -1)


def metrics(w, x):
    return {"loss": (loss(w, x, None), 1)}


WORK = local.sgd(loss, SGD, batch_size=2)


def with_examples(x):
    return POPULATION._replace(examples=x)


def cohort_of(x):
    return core.make_cohort(with_examples(x), jnp.arange(4), steps=WORK.steps)


# Each row is a function of a key, a model `w` and examples `x`.


def of_peers(key, w, x):
    method = gossip.dpsgd(WORK, topology.ring(3))
    return run.evaluate_peers(metrics, method, method.init(w), x, batch_size=3)


def scored(key, w, x):
    return run.score("auc", lambda w, batch: (batch["x"] @ w)[:, 0], w, {"x": x, "y": LABELS})


def client_map(make, key, w, x):
    return make()(WORK, core.Shared(w, x, key, jnp.int32(0)), cohort_of(x)._replace(examples=()))


def aggregated(make, key, w, x):
    rule, weights = make(), jnp.ones(8).at[jax.random.randint(key, (), 0, 8)].set(0)
    return rule.update(STACK * x[:, :, None], rule.init(w), w, weights=weights, key=key, round=0)


def compressed(make, key, w, x):
    link = optax.with_extra_args_support(make())
    state = link.init(w)
    for t in range(2):
        message, state = link.update(x.T @ STACK[:, t], state, w, key=key, round=t)
    return compress.decode(message), state


def summed(make, key, w, x):
    summation, shared = make(), core.Shared(w, x, key, jnp.int32(0))
    state, cohort = summation.init(w), cohort_of(x)._replace(examples=(), weight=jnp.ones(4))
    rows = summation.prepare(state, shared, cohort)
    codes = jax.vmap(summation.encode, (0, None, 0, 0))(STACK[:4] * x[:4, :, None] / 9, shared, cohort, rows)
    return summation.decode(jax.tree.map(lambda x: x.sum(0, x.dtype), codes), state, shared, cohort, rows)[0]


def mixed(make, key, w, x):
    ring = topology.ring(4)
    weights = mix.weights_of(ring, jnp.int32(0), present=x[:4, 0] > -1, lost=mix.own_instead)
    return make()(ring).combine(w, w, weights, key)


def stepped(make, key, w, x, batch=lambda x: x):
    method = make()
    return method.params(method.round(method.init(w), batch(x), key)[0])


def gossiped(name, key, w, x):
    params, cohort = jax.tree.map(lambda p: p + w[0, 0], problem.PARAMS), peer_methods.sampler(0)
    examples = jax.tree.map(lambda rows: rows * jnp.sign(x[0, 0]).astype(rows.dtype) ** 2, cohort.examples)
    return stepped(lambda: peer_methods.make(name), key, params, cohort._replace(examples=examples))


def hybrid(key, w, x, workers=2):
    model = parallel.HybridModel(None, jnp.multiply)
    make = functools.partial(parallel.hybrid, model, lambda logits, y: (logits.sum(1) - y) ** 2, SGD, workers=workers)
    params = parallel.HybridParams(jnp.ones(()), (parallel.Dense(w, jnp.zeros(6)),))
    return stepped(make, key, params, {"x": x, "y": LABELS})


def splitfed(key, w, x):
    net = vertical.split({"phone": models.mlp(4, 6)}, models.mlp(6, 2))
    params = jax.tree.map(lambda p: jnp.resize(w, p.shape), jax.eval_shape(net.init, key))
    cohort = cohort_of({"phone": x, "y": LABELS})
    return stepped(lambda: algorithms.splitfed_v2(net, SGD, batch_size=2), key, params, cohort)


def asynchronous():
    arrivals = parallel.simulated(availability.per_step([1.0, 1.0]))
    return parallel.asynchronous(loss, SGD, workers=2, arrivals=arrivals, batch=lambda x, key, worker: x)


def attacked(attack):
    return lambda: aggregate.attacked(aggregate.mean(), attack(), lambda ids: ids < 1)


CLIENT_MAPS = {
    "lanes": lambda: clients.lanes(2),
    "waves": lambda: clients.waves(1),
    "vectorised": clients.vectorised,
    "on_cores": lambda: clients.on_cores(clients.lanes(1), 2),
}
AGGREGATORS = {
    "median": aggregate.median,
    "geometric_median": aggregate.geometric_median,
    "centred_clipping": lambda: aggregate.centred_clipping(1.0, iterations=2),
    "krum": lambda: aggregate.krum(1),
    "bulyan": lambda: aggregate.bulyan(1),
    "dnc": lambda: aggregate.dnc(1),
    "flame": aggregate.flame,
    "fltrust": lambda: aggregate.fltrust(WORK, FIRST["x"]),
    "foolsgold": lambda: aggregate.foolsgold(8),
    "norm_clipping": lambda: aggregate.norm_clipping(1.0, noise=0.1),
    "bucketing": lambda: aggregate.bucketing(aggregate.median(), size=2),
    "nnm": lambda: aggregate.nnm(aggregate.median(), 1),
    "fang_krum": attacked(aggregate.fang_krum),
    "min_max": attacked(aggregate.min_max),
}
LINKS = COMPRESSORS | {
    "error_feedback": lambda: compress.error_feedback(compress.power_sgd(1)),
    "momentum_correction": lambda: compress.momentum_correction(compress.top_k(0.3)),
    "ef21": lambda: compress.ef21(compress.top_k(0.3)),
    "prune": lambda: compress.prune(0.5),
    "one_bit_adam": lambda: compress.one_bit_adam(0.1, warmup=1),
    "local_gaussian": lambda: privacy.local_gaussian(clip=1.0, noise=0.1),
}
SUMMATIONS = {
    "gaussian": lambda: privacy.gaussian(clip=1.0, noise=0.1, clients=4),
    "correlated": lambda: privacy.correlated(clip=1.0, noise=0.1, clients=4, rounds=4, apart=2),
    "discrete_gaussian": lambda: privacy.discrete_gaussian(clip=1.0, noise=0.5, fewest=2, clients=4),
    "secure_sum": privacy.secure_sum,
}
MIXINGS = {
    "dense": mix.dense,
    "sparse": mix.sparse,
    "masked": lambda: gossip.masks.masked(mix.sparse(), bound=10.0),
    "robust": lambda: robust.robust(mix.sparse(), robust.from_aggregator(aggregate.geometric_median())),
}
STRATEGIES = {
    "data_parallel": functools.partial(parallel.data_parallel, loss, SGD, accumulate=2),
    "zero1": functools.partial(parallel.zero1, loss, SGD),
    "zero2": functools.partial(parallel.zero2, loss, SGD, accumulate=2),
    "local_sgd": functools.partial(parallel.local_sgd, loss, SGD, steps=2),
    "diloco": functools.partial(parallel.diloco, loss, inner=SGD, steps=2),
    "eager_diloco": functools.partial(parallel.eager_diloco, loss, inner=SGD, steps=2),
    "gossip_diloco": functools.partial(parallel.gossip_diloco, loss, inner=SGD, steps=2),
    "streaming_diloco": functools.partial(parallel.streaming_diloco, loss, inner=SGD, steps=2, fragments=1),
}


def rows(call, makers):
    return {name: functools.partial(call, make) for name, make in makers.items()}


PARTS = {
    "evaluate": lambda key, w, x: run.evaluate(metrics, w, x, batch_size=3),
    "evaluate_clients": lambda key, w, x: run.evaluate_clients(metrics, w, with_examples(x), batch_size=2),
    "evaluate_adapted": lambda key, w, x: run.evaluate_adapted(metrics, WORK, w, with_examples(x), POPULATION, key),
    "evaluate_peers": of_peers,
    "score": scored,
    "train": lambda key, w, x: local.train(WORK, w, x, key),
    "private_examples": lambda key, w, x: local.train(
        privacy.private_examples(WORK, clip=1.0, noise=0.1, batch_size=2), w, x, key
    ),
    "invert": lambda key, w, x: privacy.attacks.invert(x, lambda image: image[0] @ w[0], (1, 8, 4, 6), key, steps=8),
    "splitfed_v2": splitfed,
    "hybrid": hybrid,
    "asynchronous": functools.partial(stepped, asynchronous),
    **rows(stepped, {name: functools.partial(make, workers=2) for name, make in STRATEGIES.items()}),
    **rows(client_map, CLIENT_MAPS),
    **rows(aggregated, AGGREGATORS),
    **rows(compressed, LINKS),
    **rows(summed, SUMMATIONS),
    **rows(mixed, MIXINGS),
    **rows(gossiped, {name: name for name in peer_methods.METHODS}),
}


def called(part, seed, w, x):
    return part(jax.random.key(seed), jnp.asarray(w), jnp.asarray(x))


def on_each(mapped, part, differing):
    """The part on each device along "runs", where one of its inputs differs and the others do not."""

    def on_device(own, shared):
        return jax.tree.map(lambda y: y[None], called(part, **shared | {differing: own[0]}))

    return lambda own: mapped(on_device, SIZES, in_specs=(P("runs"), P()), out_specs=P("runs"))(own, FIRST)


def one_by_one(part, differing):
    compiled = jax.jit(functools.partial(called, part))
    results = [compiled(**FIRST | {differing: own}) for own in INPUTS[differing]]
    return jax.tree.map(lambda *ys: np.stack(ys), *results)


USUAL = ["evaluate", "train", "lanes", "bulyan", "foolsgold", "centred_clipping", "prune", "zero1", "asynchronous"]


@pytest.mark.parametrize("name", cases(*USUAL, further=[name for name in PARTS if name not in USUAL]))
def test_a_part_takes_inputs_of_any_types_and_sums_no_gradient_over_devices(name):
    for differing, own in INPUTS.items():
        program = jax.make_jaxpr(on_each(MAPS["shard_map"], PARTS[name], differing))(own)
        assert "psum" not in str(program)


KINDS = ["evaluate", "train", "lanes", "krum", "error_feedback", "gaussian", "dense", "dpsgd", "data_parallel"]
TABLE = [(name, "shard_map") for name in PARTS if name != "train"]
TABLE += [(name, kind) for name in KINDS for kind in MAPS if kind != "shard_map"]


@pytest.mark.parametrize(("name", "kind"), cases(("train", "shard_map"), further=TABLE))
def test_each_device_has_the_result_of_its_own_examples(name, kind):
    found = jax.jit(on_each(MAPS[kind], PARTS[name], "x"))(INPUTS["x"])
    assert_close(found, one_by_one(PARTS[name], "x"), 1e-4)


SPLIT = ["evaluate_clients", "evaluate_adapted", "score", "train", "data_parallel", "zero1", "diloco", "asynchronous"]
SPLIT += ["median", "geometric_median", "centred_clipping", "krum", "bulyan", "foolsgold"]


@pytest.mark.parametrize("name", cases("evaluate", further=SPLIT))
def test_a_part_takes_examples_that_are_split_over_an_explicit_axis(name):
    part, devices = functools.partial(called, PARTS[name], 0), mesh_of("explicit", data=2)
    expected = jax.jit(part)(FIRST["w"], FIRST["x"])
    with jax.set_mesh(devices):
        w, x = put(FIRST["w"], devices), put(FIRST["x"], devices, "data")
        assert_close(jax.jit(part)(w, x), expected, 1e-4)
        assert_close(part(w, x), expected, 1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lanes", "waves", "vectorised", "dense", "sparse"])
def test_a_client_map_or_a_mixer_takes_split_examples_under_auto_axes(name):
    part, devices = functools.partial(called, PARTS[name], 0), mesh_of("explicit", data=2)
    expected = jax.jit(part)(FIRST["w"], FIRST["x"])
    with jax.set_mesh(devices):
        w, x = put(FIRST["w"], devices), put(FIRST["x"], devices, "data")
        assert_close(jax.jit(jax.sharding.auto_axes(part, out_sharding=P()))(w, x), expected, 1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("kind", MAPS)
@pytest.mark.parametrize("name", ["evaluate", "centred_clipping", "sparse"])
def test_a_part_has_the_gradient_of_one_device_inside_the_map_and_around_it(name, kind):
    def total(key, w, x):
        return jnp.sin(jax.tree.leaves(PARTS[name](key, w, x * w[0, 0]))[0]).sum()

    def inside(key, w, x):
        return jax.grad(total, 1)(key, w, x)

    expected = one_by_one(inside, "w")
    assert_close(jax.jit(on_each(MAPS[kind], inside, "w"))(INPUTS["w"]), expected, 1e-4)
    assert_close(jax.jit(jax.grad(lambda w: on_each(MAPS[kind], total, "w")(w).sum()))(INPUTS["w"]), expected, 1e-4)


@pytest.mark.parametrize("kind", cases("shard_map", further=[kind for kind in MAPS if kind != "shard_map"]))
def test_evaluate_takes_a_model_that_is_split_over_one_axis_and_examples_over_another(kind):
    def split_metrics(w, x):
        return {"loss": (conjugate.summed(loss(w, x, None), "model") / 2, 1)}

    def evaluated(w, x):
        return lax.pmean(run.evaluate(split_metrics, w, x, batch_size=3)["loss"], "runs")

    mapped = MAPS[kind](evaluated, SIZES, in_specs=(P(None, "model"), P("runs")), out_specs=P())
    assert_close(jax.jit(mapped)(FIRST["w"], FIRST["x"]), np.mean((FIRST["x"] @ FIRST["w"] - 1) ** 2))


def test_training_that_communicates_under_types_is_refused_by_the_name_that_was_called():
    def trained(key, w, x):
        return local.train(local.sgd(lambda *args: lax.psum(loss(*args), "model"), SGD, batch_size=2), w, x, key)

    with pytest.raises(ValueError, match=r"^train: its loss .* uses the axis 'model'.*jfed\.mesh\.shard_map"):
        jax.eval_shape(on_each(MAPS["shard_map"], trained, "x"), INPUTS["x"])


def on_devices(devices):
    """Parts that split their work along the axis "model" of a mesh, by the name in their errors."""

    def sharded():
        return clients.sharded(devices, clients.lanes(1), axis="model")

    return {
        "data_parallel": functools.partial(stepped, functools.partial(STRATEGIES["data_parallel"], workers=devices)),
        "hybrid": functools.partial(hybrid, workers=devices),
        "sharded": functools.partial(client_map, sharded),
        "on_mesh": functools.partial(mixed, lambda: mix.on_mesh(devices, axis="model")),
    }


ON_DEVICES = list(on_devices(None))


@pytest.mark.parametrize("sizes", [SIZES, {"model": 2}], ids=["taken axis", "other mesh"])
@pytest.mark.parametrize("name", ON_DEVICES)
def test_a_part_that_needs_the_devices_of_the_map_is_refused_by_name(name, sizes):
    part = on_devices(mesh_of("automatic", **sizes))[name]
    with pytest.raises(ValueError, match=rf"^{name}\(mesh=.* no devices to split over.* jax\.vmap"):
        jax.eval_shape(on_each(MAPS["shard_map"], part, "x"), INPUTS["x"])


def test_a_method_that_was_made_outside_the_map_is_refused_too():
    method = STRATEGIES["data_parallel"](workers=mesh_of("automatic", **SIZES))
    with pytest.raises(ValueError, match="no devices to split over"):
        jax.eval_shape(on_each(MAPS["unchecked"], functools.partial(stepped, lambda: method), "x"), INPUTS["x"])


def test_on_mesh_refuses_a_plain_model_inside_a_map():
    devices = mesh_of("automatic", runs=2, data=2)

    def made(x):
        return parallel.on_mesh(models.mlp(4, 2), SGD, mesh=devices)

    with pytest.raises(ValueError, match=r"on_mesh\(model\): only a parallel\.Layered"):
        jax.eval_shape(jax.shard_map(made, mesh=devices, in_specs=P(), out_specs=P(), axis_names={"runs"}), LABELS)


@pytest.mark.slow
@pytest.mark.parametrize("name", ON_DEVICES)
def test_vmap_takes_a_part_on_a_mesh(name):
    part = on_devices(mesh_of("automatic", model=2))[name]
    found = jax.jit(jax.vmap(lambda x: called(part, **FIRST | {"x": x})))(INPUTS["x"])
    assert_close(found, one_by_one(part, "x"), 1e-4)


def takes_an_axis(value):
    return inspect.isfunction(value) and "axis_name" in inspect.signature(value).parameters


def test_the_tables_call_every_public_function_that_takes_an_axis_name():
    tests = Path(__file__).parent
    tables = " ".join(path.read_text() for path in [*tests.glob("*/test_own_maps.py"), tests / "reduces.py"])
    in_tables = set(re.findall(r"(?=\b(\w+\.\w+))", tables))
    addresses = {}
    for module in map(importlib.import_module, surface.modules()):
        for name in surface.public(module):
            if takes_an_axis(function := getattr(module, name)):
                addresses.setdefault(function, set()).add(f"{module.__name__.rpartition('.')[2]}.{name}")
    missing = {min(names) for names in addresses.values() if names.isdisjoint(in_tables)}
    steps_of_rings = {"ring.around", "ring.gathered", "ring.plainly", "ring.rows_of", "ring.scattered"}
    assert missing == steps_of_rings
