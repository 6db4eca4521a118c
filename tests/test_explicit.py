"""Every function that takes a mesh also takes one with explicit axes. A new one joins by one row of USES."""

import contextlib
import functools
import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import mesh_axes
from helpers.cases import cases

import jfed
from jfed import algorithms, clients, compress, data, gossip, local, mesh, models, parallel, run, sampling, vertical
from jfed.parallel import conjugate
from jfed.parallel.hybrid import Dense, HybridModel, HybridParams, hybrid, hybrid_variable_batch

P, SGD = jax.P, optax.sgd(0.05, momentum=0.5)
X = np.random.default_rng(0).normal(size=(16, 4)).astype(np.float32)
W, SPECS = {"w": X[:4] / 4}, {"w": P(None, "model")}
TOKENS = {"x": np.arange(64).reshape(16, 4) % 7, "y": np.arange(64).reshape(16, 4) % 5}


def loss(params, x, key=None):
    return jnp.sum((jnp.tanh(x @ params["w"]) @ params["w"].T - x) ** 2, 1)


WORK = local.sgd(loss, SGD, batch_size=2)


def trained(devices, method, sampler, params=W, examples=X):
    """The model after a round in `iterate` and one in a loop of one's own, and the loss of that."""
    if "runs" in devices.axis_names:
        return traced(method, sampler, params, examples)
    population, key = mesh.replicate((data.population(examples, [4] * 4), jax.random.key(0)), devices)
    (moment,) = run.iterate(method, sampler, population, method.init(params), key, rounds=1)
    state, metrics = jax.jit(method.round)(moment.state, jax.jit(sampler)(population, key, 1), key)
    found = method.params(state), 2 * metrics["loss"]
    if params is W:
        return found, run.evaluate(lambda w, x: {"loss": (loss(w, x), 1)}, found[0], population.examples)
    return found


def traced(method, sampler, params, examples):
    """The model after the same two rounds, inside a traced program."""
    population = jfed.core.Population(jax.tree.map(jnp.asarray, examples), jnp.arange(4) * 4, jnp.full(4, 4))
    state, key = method.init(jax.tree.map(jnp.asarray, params)), jax.random.key(0)
    state, _ = run.scan_rounds(method, sampler, population, state, key, rounds=1)
    return method.params(method.round(state, sampler(population, key, 1), key)[0])


def of_clients(make):
    return lambda devices: trained(devices, make(devices), sampling.full(steps=WORK.steps))


def of_batches(make, *given):
    return lambda devices: trained(devices, make(devices), parallel.batches(8, key=jax.random.key(1)), *given)


def of_layers(make):
    def use(devices):
        model = parallel.transformer(8, width=8, layers=2, heads=2, context=4)
        method = make(model, SGD, mesh=devices, microbatches=2)
        return of_batches(lambda _: method, jax.jit(model.init)(jax.random.key(0)), TOKENS)(devices)

    return use


def of_hybrid(make, **options):
    params = HybridParams(np.float32(1), (Dense(W["w"], X[0]),))
    given = HybridModel(None, lambda p, x: p * x), lambda logits, y: (logits.sum(1) - y) ** 2, SGD
    return of_batches(lambda m: make(*given, workers=m, **options), params, {"x": X, "y": X[:, 0]})


def scaffold(client_map, devices, work=WORK):
    uplink = compress.error_feedback(compress.scaled_sign())
    return algorithms.scaffold(work, num_clients=4, uplink=uplink, client_map=client_map(devices, clients.lanes(1)))


def split(devices, work=WORK):
    return parallel.split_model(scaffold(clients.sharded, devices, work), mesh=devices, specs=SPECS)


def on_parts(devices):
    def part(params, x, key):
        return conjugate.summed(jnp.sum((x @ params["w"]) ** 2, 1), "model")

    return split(devices, local.sgd(parallel.on_parts(part, mesh=devices, specs=SPECS), SGD, batch_size=2))


def offloaded(devices):
    method = split(devices)
    given = sampling.full(steps=WORK.steps), data.population(X, [4] * 4), run.init(method, W, client_state="host")
    return list(run.iterate(method, *given, jax.random.key(0), rounds=2))[-1].state.params


def streamed(devices):
    method, source = scaffold(clients.preassigned, devices), data.on_host(X, [4] * 4)
    given = sampling.full(steps=WORK.steps), source, method.init(W), jax.random.key(0)
    return list(run.stream(method, *given, rounds=2, mesh=devices))[-1].state.params


def swept(devices):
    def make(rate):
        return algorithms.fedavg(local.sgd(loss, optax.sgd(rate), batch_size=2), client_map=clients.lanes(1))

    given = {"sampler": sampling.full(steps=WORK.steps), "population": data.population(X, [8, 8]), "rounds": 1}
    given |= {"init": lambda key: W, "evaluate": lambda w: {"sum": w["w"].sum()}, "seeds": 1}
    return run.sweep(make, grid={"rate": [0.01, 0.1]}, mesh=devices, axis="clients", **given).curves


def peers(devices):
    client_map = clients.stationary(devices, clients.lanes(1), axis="peers")
    return gossip.dpsgd(WORK, gossip.topology.ring(4), mixing=gossip.mix.on_mesh(devices), client_map=client_map)


def parties(devices):
    net = vertical.same_shape_parties(models.mlp(2, 4), models.mlp(8, 2), parties=2, mesh=devices)
    batch, key = {"x": X.reshape(16, 2, 2), "y": np.arange(16) % 2}, jax.random.key(0)
    return jax.jit(jax.grad(lambda params, key: net.loss(params, batch, key).mean()))(net.init(key), key)


def predicted(devices):
    from helpers import tiny_models

    model, params = tiny_models.load("llama")
    return parallel.predict_on_mesh(parallel.published(model), mesh=devices)(params, TOKENS["x"])


def loaded(devices):
    from helpers import tiny_models

    model = models.lora(*models.pretrained(tiny_models.FOLDER / "llama", mesh=devices), rank=2)
    work = local.sgd(models.cross_entropy(model), SGD, batch_size=4)
    method = algorithms.fedavg(work, client_map=clients.sharded(devices, clients.lanes(1)))
    params = model.init(jax.random.key(0))
    predicted = jax.jit(model.apply)(params, TOKENS["x"]), np.array(models.generate(model, params, [[3, 4]], tokens=2))
    return predicted, trained(devices, method, sampling.full(steps=work.steps), params, TOKENS)


def mapped(devices):
    total = mesh.shard_map(mesh=devices, in_specs=P("data"), out_specs=P())(lambda x: jax.lax.psum(x, "data"))
    return total(X), jax.jit(total)(mesh.onto(X, devices))


USES = {
    "sharded": ("clients", of_clients(lambda m: scaffold(clients.sharded, m))),
    "split_model put": ("clients model", of_clients(split)),
    "split_model": ("clients model", offloaded),
    "on_parts": ("clients model", of_clients(on_parts)),
    "stream preassigned": ("clients", streamed),
    "sweep": ("clients", swept),
    "stationary": ("peers", of_clients(peers)),
    "data_parallel": ("data", of_batches(lambda m: parallel.data_parallel(loss, SGD, workers=m))),
    "zero1": ("data", of_batches(lambda m: parallel.zero1(loss, SGD, workers=m))),
    "zero2": ("data", of_batches(lambda m: parallel.zero2(loss, SGD, workers=m))),
    "local_sgd": ("data", of_batches(lambda m: parallel.local_sgd(loss, SGD, workers=m, steps=2))),
    "diloco islands": (
        "data model",
        of_batches(lambda m: parallel.diloco(loss, inner=SGD, workers=parallel.islands(m, W, SPECS), steps=2)),
    ),
    "streaming_diloco": (
        "data",
        of_batches(lambda m: parallel.streaming_diloco(loss, inner=SGD, workers=m, steps=2, fragments=1)),
    ),
    "eager_diloco": ("data", of_batches(lambda m: parallel.eager_diloco(loss, inner=SGD, workers=m, steps=2))),
    "gossip_diloco": ("data", of_batches(lambda m: parallel.gossip_diloco(loss, inner=SGD, workers=m, steps=2))),
    "hybrid": ("data", of_hybrid(hybrid)),
    "hybrid_variable_batch": ("data", of_hybrid(hybrid_variable_batch, dense_optimizer=SGD)),
    "on_mesh": ("data tensor", of_layers(functools.partial(parallel.on_mesh, fully_sharded=True))),
    "pipedream": ("pipe", of_layers(parallel.pipedream)),
    "predict_on_mesh": ("data", predicted),
    "pretrained": ("clients model", loaded),
    "same_shape_parties": ("party", parties),
    "shard_map replicate onto devices_along": ("data", mapped),
}


def result(name, kind, in_context=False):
    names, use = USES[name]
    devices = mesh_axes.mesh_of(kind, **dict.fromkeys(names.split(), 2))
    with jax.set_mesh(devices) if in_context else contextlib.nullcontext():
        return jax.device_get(use(devices))


expected = functools.cache(lambda name: result(name, "automatic"))  # which other tests hold against one device


@pytest.mark.parametrize("in_context", cases(True, further=[False]))
@pytest.mark.parametrize("name", cases("data_parallel", further=[name for name in USES if name != "data_parallel"]))
def test_explicit_axes_give_the_result_of_automatic_ones(name, in_context):
    wanted = expected(name)  # first, so that no model is loaded and cached on an explicit mesh
    mesh_axes.assert_close(result(name, "explicit", in_context), wanted)


ON_HOST = {"split_model", "stream preassigned", "sweep", "pretrained"}  # loops and loaders, which are never traced


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["automatic", "explicit"])
@pytest.mark.parametrize("name", [name for name in USES if name not in ON_HOST and "shard_map" not in name])
def test_inside_a_manual_axis_the_result_is_the_same(name, kind):
    (names, use), wanted = USES[name], jax.tree.leaves(expected(name))
    devices = mesh_axes.mesh_of(kind, runs=2, **dict.fromkeys(names.split(), 2))
    own = {"in_specs": (), "out_specs": P(), "axis_names": {"runs"}, "check_vma": False}
    found = jax.tree.leaves(jax.jit(jax.shard_map(lambda: use(devices), mesh=devices, **own))())
    mesh_axes.assert_close(jax.device_get(found), wanted[: len(found)])


def test_a_client_map_works_inside_a_manual_axis():
    devices = mesh_axes.mesh_of("explicit", runs=2, clients=2)

    def trained_by(client_map, w):
        method = algorithms.fedavg(WORK, client_map=client_map)
        population = jfed.core.Population(jnp.asarray(X), jnp.arange(4) * 4, jnp.full(4, 4))
        cohort = jfed.core.make_cohort(population, jnp.arange(4), steps=WORK.steps)
        return method.round(method.init({"w": w}), cohort, jax.random.key(0))[0].params["w"]

    each = functools.partial(trained_by, clients.sharded(devices, clients.lanes(1)))
    with jax.set_mesh(devices):
        both = jax.shard_map(each, out_specs=P("runs"), axis_names={"runs"}, check_vma=False)
        found = np.asarray(jax.jit(both)(mesh_axes.put(X[:8] / 4, devices, "runs")))
    mesh_axes.assert_close(found[4:], jax.jit(functools.partial(trained_by, clients.lanes(1)))(X[4:8] / 4))


@pytest.mark.filterwarnings("ignore:jfed cannot examine this program")  # its probe of a loss runs on one device
def test_functions_that_are_written_for_explicit_axes_keep_their_types():
    devices = mesh_axes.mesh_of("explicit", data=2, model=2)

    def typed(params, x, key):
        return jnp.sum(jnp.dot(x, params["w"], out_sharding=P(None, "model")) ** 2, 1)

    with jax.set_mesh(devices):
        method, twos = parallel.data_parallel(typed, SGD, workers=parallel.islands(devices, W, SPECS)), jnp.full(4, 2.0)
        _, metrics = jax.jit(method.round)(method.init(W), mesh_axes.put(X, devices, "data"), jax.random.key(0))
        mean = run.evaluate(lambda w, x: {"mean": (x @ twos, 1)}, W, X)["mean"]
        link = compress.over_tree(optax.scale(twos[0]), compress.scaled_sign())
        sent = jax.jit(lambda x: compress.decode(link.update(x, link.init(x))[0]))(twos)
    mesh_axes.assert_close(
        (metrics["loss"], mean, sent), (np.sum((X @ W["w"]) ** 2) / 16, X.sum() / 8, np.full(4, 4.0))
    )


def test_arrays_stay_on_their_mesh_beside_another_of_its_shape():
    halves = [jax.sharding.Mesh(jax.devices()[i : i + 2], ("clients",), (mesh_axes.KINDS["explicit"],)) for i in (0, 2)]
    for half in halves:
        clients.sharded(half, clients.lanes(1))
    found = run.evaluate(lambda w, x: {"mean": (x @ w, 1)}, mesh_axes.put(X[0], halves[0]), X)
    assert found["mean"].devices() == set(halves[0].devices)


def test_every_function_that_takes_a_mesh_has_a_row():
    modules = clients, gossip.mix, mesh, models, parallel, run, vertical
    functions = [getattr(m, name) for m in modules for name in getattr(m, "__all__", dir(m)) if name[0] != "_"]
    signatures = {f.__name__: inspect.signature(f) for f in functions if inspect.isfunction(f)}
    takers = {name for name, signature in signatures.items() if ".Mesh" in str(signature.parameters)}
    assert takers == set(" ".join(USES).split())


def test_a_model_that_is_not_layered_is_refused_with_another_way_to_predict():
    with pytest.raises(ValueError, match="Layered.*model.apply"):
        parallel.predict_on_mesh(models.mlp(4, 2), mesh=mesh.make(1, ["data"]))
