"""Two steps of every strategy under `jit`, `vmap`, `grad`, `jvp` and `checkpoint`, by each float that goes in."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import meshes
import numpy as np
import optax
import pytest
from helpers import through_training
from helpers.cases import cases
from helpers.derivatives import as_float64, check_forward, check_reverse, moved, one_number
from helpers.float64 import enable_x64
from helpers.mesh_axes import assert_close, mesh_of
from helpers.own_maps import MAPS
from jax import P, lax

from jfed import _reverse, algorithms, availability, clients, collectives, core, local, models, parallel
from jfed.parallel import Functions, Parts, conjugate, pipeline, schedules
from jfed.parallel.layers import layered

KEY, B, H = jax.random.key(0), 32, 4
CHECKS = [check_reverse, check_forward]


def normal(*shape, seed=0):
    return np.random.default_rng([seed, *shape]).normal(size=shape)


BATCH = {"x": normal(B, H), "y": normal(B)}
PARAMS = {f"block_{i}": {"up": normal(H, 6, seed=i) / 2, "down": normal(6, H, seed=i) / 2} for i in range(4)}
PARAMS |= {"out": normal(H), "unused": normal(2)}  # Adam's second moment stays 0 at the latter


def block(params, h, axis_name=None):
    return h + conjugate.summed(jnp.tanh(conjugate.copied(h, axis_name) @ params["up"]) @ params["down"], axis_name)


def loss(params, batch, key, axis_name=None):
    """Its `stop_gradient` changes the gradient of a step, and must not change the derivative of that step."""
    h = batch["x"]
    for name in sorted(name for name in params if name.startswith("block")):
        h = block(params[name], h, axis_name)
    h = h / (1 + lax.stop_gradient(jnp.mean(h**2, 1, keepdims=True)))
    return (h @ params["out"] - batch["y"]) ** 2 / 2


def with_count(params, batch, key):
    weights = jax.nn.sigmoid(batch["y"])
    return weights * loss(params, batch, key), weights


def adam(change):
    return optax.adam(0.02 + change, b1=0.8 + change, eps=1e-3)


def two_steps(method, params, batch, judged=lambda params: ()):
    """One number of the model, of what `judged` computes from it, and of the losses of two steps."""

    def step(state, t):
        state, metrics = method.round(state, batch, jax.random.fold_in(KEY, t))
        return state, metrics["loss"]

    state, losses = lax.scan(step, method.init(params), jnp.arange(2))
    trained = method.params(state)
    return one_number((trained, losses, judged(trained)))


def of_method(make, params, changes):
    """`two_steps` by changes of the hyperparameters, the first model and the batch."""
    return two_steps(make(changes[0]), moved(params, changes[1]), moved(BATCH, changes[2]))


def row(make, params=PARAMS):
    return functools.partial(of_method, make, params)


def workers(**sizes):
    return mesh_of("automatic", **(sizes or {"data": 4}))


SMALL = {name: PARAMS[name] for name in ("block_0", "out", "unused")}
SPECS = {"block_0": {"up": P(None, "model"), "down": P("model")}, "out": P(), "unused": P()}
ON_PARTS = functools.partial(loss, axis_name="model")


def replicated(method, loss=loss, team=workers, **options):
    return row(lambda change: method(loss, adam(change), workers=team(), **options), SMALL)


def seldom(method, loss=loss, team=workers, **options):
    def make(change):
        outer = optax.sgd(0.7 + change, momentum=0.9 - change)
        return method(loss, inner=adam(change), outer=outer, workers=team(), steps=2, **options)

    return row(make, SMALL)


def rough(t):
    return jnp.array([2, 1, 2, 2]).at[2].mul(t)


def islands():
    return parallel.islands(workers(data=2, model=2), SMALL, SPECS)


def hybrid(method, scheme, team=workers):
    model = parallel.HybridModel(None, lambda w, x: jnp.tanh(x @ w), jnp.tanh)
    dense = parallel.Dense(normal(6, 8) / 2, normal(8)), parallel.Dense(normal(8, 4) / 2, normal(4))

    def make(change):
        options = {"workers": team(), "scheme": scheme, "dense_optimizer": adam(-change)}
        return method(model, lambda z, y: (z.sum(1) - y) ** 2, adam(change), **options)

    return row(make, parallel.HybridParams(normal(H, 6), dense))


def asynchronous(correction, **options):
    def make(change):
        arrivals, batch = parallel.simulated(availability.per_step([1.0, 1.5])), parallel.random_batch(4)
        given = {"workers": 2, "arrivals": arrivals, "batch": batch, "correction": correction(change)}
        return parallel.asynchronous(loss, adam(change), **given, **options)

    return row(make, SMALL)


def any_model(sizes, loss=loss, **options):
    def make(change):
        model = models.Model(lambda key: as_float64(PARAMS), None)
        return parallel.on_mesh(model, adam(change), mesh=workers(**sizes), loss=loss, batch=BATCH, **options)

    return row(make)


def stages(axis_name, temperature=1.0):
    def enter(w, batch):
        return jnp.tanh(batch["x"] @ w + lax.stop_gradient(w[:1]))

    def leave(w, h, batch):
        return (h @ w / jnp.linalg.norm(h, axis=1) - batch["y"]) ** 2  # which is NaN for an unused buffer of zeros

    return Functions(enter, lambda w, h: temperature * block(w, h, axis_name), leave)


PARTS = Parts(normal(H, H), {"up": normal(2, H, 6) / 2, "down": normal(2, 6, H) / 2}, normal(H))


def layers(method, sizes, **options):
    def make(change):
        specs = Parts(P(), {"up": P(None, "tensor"), "down": P("tensor")}, P())
        whole = lambda key: as_float64(PARTS._asdict())  # noqa: E731
        functions = lambda axes: stages(axes.tensor, 1 + change)  # noqa: E731
        model = layered.Layered(whole, lambda w: Parts(**w), Parts._asdict, specs, functions, len, 2, ("tensor",))
        return method(model, adam(change), mesh=workers(**sizes), **options)

    return row(make, PARTS._asdict())


def own_step(kind, schedule, changes, microbatches=4):
    """A pipeline beside tensor and data parallelism in a user's map, whose blocks close over a hyperparameter."""
    specs = Parts(P(), {"up": P("pipe", None, "model"), "down": P("pipe", "model")}, P())

    def step(parts, batch, change):
        table, model = schedule(2, microbatches), stages("model", 1 + change)
        program = pipeline.run(model, table, pipeline.accumulated(), axis_name="pipe", recompute=False)
        value, total = program(
            parts._replace(blocks=jax.tree.map(lambda w: w[None], parts.blocks)), batch, 0.1 + change
        )
        value, total = lax.psum((value, total), "data")
        value, enter, leave = lax.psum((value, total.enter, total.leave), "pipe")
        return value, Parts(enter, jax.tree.map(lambda g: g[0], total.blocks), leave)

    sizes = {"pipe": 2, "model": 2, "data": 2}
    mapped = MAPS[kind](step, sizes, in_specs=(specs, P(None, "data"), P()), out_specs=(P(), specs))
    batch = moved({"x": normal(microbatches, 4, H), "y": normal(microbatches, 4)}, changes[2])
    return one_number(mapped(moved(PARTS, changes[1]), batch, changes[0]))


def federated(method, is_on_parts, changes):
    devices = workers(clients=2, model=2)
    of_clients = parallel.on_parts(ON_PARTS, mesh=devices, specs=SPECS) if is_on_parts else loss
    work = local.sgd(of_clients, optax.sgd(0.05 + changes[0]), batch_size=4)
    population = core.Population(moved(BATCH, changes[2]), jnp.array([0, 8, 20]), jnp.array([8, 12, 4]))
    cohort = core.make_cohort(population, jnp.arange(3), steps=work.steps)
    whole = method(work, client_map=clients.sharded(devices, clients.lanes(1)))
    split = parallel.split_model(whole, mesh=devices, specs=SPECS)
    first = moved(SMALL, changes[1])
    return two_steps(split, first, cohort, lambda params: of_clients(params, BATCH, KEY) if is_on_parts else ())


class Normalised(nn.Module):
    @nn.compact
    def __call__(self, x, train=False):
        wide = {"dtype": jnp.float64, "param_dtype": jnp.float64}
        h = nn.BatchNorm(not train, momentum=0.5, force_float32_reductions=False, **wide)(nn.Dense(4, **wide)(x))
        return nn.Dense(3, **wide)(jnp.tanh(h))


def with_batch_norm(make, changes):
    """The loss after training reads the running statistics, whose gradient for an optimizer is no derivative."""
    batch = {"x": moved(BATCH["x"], changes[2]), "y": np.arange(B) % 3}
    model = models.from_linen(Normalised(), BATCH["x"][:2])
    model = model._replace(init=lambda key, init=model.init: as_float64(init(key)))
    method, first = make(model, optax.sgd(0.1 + changes[0]), batch), moved(model.init(KEY), changes[1] / 10)
    return two_steps(method, first, batch, lambda params: through_training.all_three(model, params, batch))


NORMALISED = {
    "zero1": lambda model, sgd, _: parallel.zero1(models.cross_entropy(model), sgd, workers=workers(), separate=True),
    "pipe": lambda model, sgd, batch: parallel.on_mesh(
        model, sgd, mesh=workers(data=2, pipe=2), microbatches=2, batch=batch
    ),
    **{
        method.__name__: lambda model, sgd, _, method=method: method(
            models.cross_entropy(model), inner=sgd, outer=optax.sgd(0.7), workers=workers(), steps=2
        )
        for method in (parallel.diloco, parallel.eager_diloco, parallel.gossip_diloco)
    },
}
ALL_REDUCES = (
    "ring bidirectional_ring tree doubling halving_doubling one_shot two_shot parameter_server sharded_servers"
)
SCHEDULES = {
    name: getattr(schedules, name) for name in ("naive", "gpipe", "one_f_one_b", "one_f_one_b_lockstep", "zb_h1")
}
Q_FEDAVG = functools.partial(algorithms.qfedavg, q=1.0, learning_rate=0.05)
PIPE, CUBE = {"pipe": 2}, {"data": 2, "pipe": 2, "tensor": 2}
RINGS = {"reduce_scatter": collectives.ring_reduce_scatter, "all_gather": collectives.ring_all_gather}
STRATEGIES = {
    "data": replicated(parallel.data_parallel),
    "data, simulated": replicated(parallel.data_parallel, team=lambda: 4),
    "data, counted microbatches": replicated(parallel.data_parallel, with_count, accumulate=8),
    **{
        f"data, {name}": replicated(parallel.data_parallel, all_reduce=getattr(collectives, f"{name}_all_reduce"))
        for name in ALL_REDUCES.split()
    },
    "data, hierarchical": replicated(
        parallel.data_parallel, all_reduce=functools.partial(collectives.hierarchical_all_reduce, group=2)
    ),
    "data, torus": replicated(
        parallel.data_parallel, team=lambda: workers(x=2, y=2), all_reduce=collectives.torus_all_reduce
    ),
    "zero1": replicated(parallel.zero1),
    "zero2, rings": replicated(parallel.zero2, accumulate=2, **RINGS),
    "zero1, clipped": row(lambda x: parallel.zero1(loss, adam(x), workers=workers(), clip_norm=0.1 + x), SMALL),
    "local sgd": replicated(parallel.local_sgd, steps=8),
    "diloco": seldom(parallel.diloco, completed=rough),
    "diloco, simulated": seldom(parallel.diloco, team=lambda: 4),
    "diloco, islands": seldom(parallel.diloco, team=islands),
    "streaming diloco": seldom(parallel.streaming_diloco, fragments=2, completed=rough),
    "eager diloco": seldom(parallel.eager_diloco),
    "gossip diloco": seldom(parallel.gossip_diloco, completed=rough),
    "muloco": row(lambda x: parallel.muloco(loss, learning_rate=0.02 + x, workers=workers(), steps=2), SMALL),
    **{f"hybrid, {x.__name__}": hybrid(parallel.hybrid, x) for x in (parallel.assemble_all, parallel.in_turns)},
    "hybrid, simulated": hybrid(parallel.hybrid, parallel.in_parts, team=lambda: 4),
    "hybrid, variable batch": hybrid(parallel.hybrid_variable_batch, parallel.in_parts),
    "asynchronous": asynchronous(lambda x: parallel.scale_by_age(), buffer=2),
    "asynchronous, compensated": asynchronous(lambda x: parallel.adaptive_delay_compensation(0.5 + x, decay=0.9 + x)),
    "any model, fsdp": any_model({"data": 4}, fully_sharded=True, microbatches=2),
    "any model, tensor": any_model({"tensor": 2}, with_count),
    "any model, pipe": any_model(PIPE, microbatches=4, fill=np.nan),
    "any model, interleaved": any_model(PIPE, microbatches=4, schedule=meshes.INTERLEAVED),
    "any model, 3d": any_model(CUBE, microbatches=2, schedule=schedules.zb_h1, fully_sharded=True, gather_once=True),
    "layers, fsdp": layers(parallel.on_mesh, {"data": 2}, fully_sharded=True, recompute=False),
    "layers, tensor": layers(parallel.on_mesh, {"tensor": 2}, microbatches=8),
    **{f"layers, {name}": layers(parallel.on_mesh, PIPE, microbatches=4, schedule=x) for name, x in SCHEDULES.items()},
    "layers, 3d": layers(parallel.on_mesh, CUBE, microbatches=4, fully_sharded=True, fill=np.nan),
    "pipedream": layers(parallel.pipedream, PIPE, microbatches=4),
    "pipedream, 3d": layers(parallel.pipedream, CUBE, microbatches=4, recompute=False),
    **{f"own pipeline, {kind}": functools.partial(own_step, kind, schedules.one_f_one_b) for kind in MAPS},
    **{f"batch norm, {name}": functools.partial(with_batch_norm, make) for name, make in NORMALISED.items()},
    "split model, q-FedAvg on parts": functools.partial(federated, Q_FEDAVG, True),
    "split model": functools.partial(federated, algorithms.fedavg, False),
    "split model, on parts": functools.partial(federated, algorithms.fedavg, True),
}
USUAL = [("data, ring", check_reverse), ("own pipeline, shard_map", check_reverse), ("layers, tensor", check_forward)]
TABLE = [(name, check) for name in STRATEGIES for check in CHECKS]


@pytest.mark.parametrize(("name", "check"), cases(*USUAL, further=[case for case in TABLE if case not in USUAL]))
def test_the_derivatives_of_a_strategy_are_its_finite_differences(name, check):
    with enable_x64(True):
        check(STRATEGIES[name], np.zeros(3))


@pytest.mark.parametrize("name", cases(further=["layers, tensor", "layers, 3d", "own pipeline, unchecked"]))
def test_a_strategy_has_the_same_derivatives_within_the_round_of_another_method(name):
    with enable_x64(True):
        check_reverse(_reverse.calling(STRATEGIES[name]), np.zeros(3))


@pytest.mark.parametrize("check", cases(further=CHECKS))
@pytest.mark.parametrize(
    "name", cases(further=["layers, zb_h1", "pipedream", "any model, pipe", "own pipeline, shard_map"])
)
def test_the_pipeline_of_a_gpu_has_these_derivatives_too(name, check, pretended_gpu):
    with enable_x64(True):
        check(STRATEGIES[name], np.zeros(3))


@pytest.mark.parametrize("kind", cases(further=["shard_map", "unchecked", "pmap", "vmap"]))
def test_a_gradient_through_a_pipeline_is_the_same_inside_the_map_and_around_it(kind):
    batch, blocks = (
        {"x": normal(4, 4, H), "y": normal(4, 4)},
        {"up": P("pipe", None, "model"), "down": P("pipe", "model")},
    )
    specs, table = Parts(P(), blocks, P()), schedules.gpipe(2, 4)
    program = pipeline.run(stages("model"), table, pipeline.accumulated(), axis_name="pipe", recompute=False)

    def penalty(parts):
        enter, leave = conjugate.copied((parts.enter, parts.leave), "pipe")
        value, total = program(Parts(enter, jax.tree.map(lambda w: w[None], parts.blocks), leave), batch, 0.1)
        of_blocks = conjugate.summed(jnp.sum(total.blocks["up"] ** 2), "model")
        return conjugate.summed(value + jnp.sum(total.enter**2) + of_blocks, "pipe")

    with enable_x64(True):
        mapped = functools.partial(MAPS[kind], sizes={"pipe": 2, "model": 2}, in_specs=(specs,))
        inside = jax.jit(mapped(jax.grad(penalty), out_specs=specs))(PARTS)
        assert_close(inside, jax.jit(jax.grad(mapped(penalty, out_specs=P())))(PARTS), 1e-9)


@pytest.mark.parametrize("kind", cases(further=["shard_map", "unchecked"]))
def test_the_memory_of_a_gradient_does_not_grow_with_the_ticks_of_a_pipeline(kind):
    def temporaries(microbatches):
        gradient = jax.grad(functools.partial(own_step, kind, schedules.one_f_one_b, microbatches=microbatches))
        return jax.jit(gradient).lower(np.zeros(3)).compile().memory_analysis().temp_size_in_bytes

    with enable_x64(True):
        few, many = temporaries(8), temporaries(136)
    batches = 128 * 4 * (H + 1) * 8  # the bytes of the further microbatches, which have cotangents too
    assert many - few < 6 * batches, (few, many)


@pytest.mark.parametrize("name", cases(further=["data, ring", "layers, gpipe", "any model, pipe", "diloco"]))
def test_a_vmap_of_gradients_has_the_gradient_of_each_run(name):
    with enable_x64(True):
        gradient, points = jax.grad(STRATEGIES[name]), normal(2, 3) / 200
        np.testing.assert_allclose(jax.jit(jax.vmap(gradient))(points), list(map(jax.jit(gradient), points)), 1e-8)


def on_its_mesh(name, optimizer, params):
    model, axes, options = meshes.CASES[name]
    method = parallel.on_mesh(meshes.MODELS[model], optimizer, mesh=meshes.over_all_processes(axes), **options)
    return two_steps(method, params, meshes.BATCH)


def on_one_device(model, optimizer, params):
    functions = model.functions(layered.Axes())

    def mean_loss(params):
        parts = model.split(params)
        h, _ = lax.scan(
            lambda h, w: (functions.block(w, h), None), functions.enter(parts.enter, meshes.BATCH), parts.blocks
        )
        return jnp.mean(functions.leave(parts.leave, h, meshes.BATCH))

    def step(carry, _):
        value, gradient = jax.value_and_grad(mean_loss)(carry[0])
        updates, state = optimizer.update(gradient, carry[1])
        return (optax.apply_updates(carry[0], updates), state), value

    (params, _), losses = lax.scan(step, (params, optimizer.init(params)), length=2)
    return one_number((params, losses))


def by_changes(train, model, changes):
    params = jax.tree.map(lambda x: x + changes[1] * np.float32(normal(*x.shape) / 8), meshes.params(model))
    return train(optax.sgd(0.3 + changes[0], momentum=0.5), params)


@functools.cache
def gradient_on_one_device(model):
    train = functools.partial(on_one_device, meshes.MODELS[model])
    return jax.jit(jax.grad(functools.partial(by_changes, train, model)))(jnp.zeros(2))


@pytest.mark.parametrize("mode", cases(further=[jax.grad, jax.jacfwd]))
@pytest.mark.parametrize("name", cases(further=meshes.CASES))
def test_a_transformer_on_any_mesh_has_the_derivatives_of_one_device(name, mode):
    """Its products are in float32, which is too coarse for a finite difference."""
    model = meshes.CASES[name][0]
    found = jax.jit(mode(functools.partial(by_changes, functools.partial(on_its_mesh, name), model)))(jnp.zeros(2))
    np.testing.assert_allclose(found, gradient_on_one_device("dense" if model in meshes.SAME else model), rtol=1e-4)


@pytest.mark.slow
def test_tensor_layers_in_a_loop_over_microbatches_have_them_within_the_round_of_another_method():
    """There the loop's step is differentiated before JAX says that the derivative is taken around the map."""

    def train(optimizer, params):
        method = parallel.on_mesh(meshes.MODELS["residual"], optimizer, mesh=workers(tensor=2), microbatches=8)
        return two_steps(method, params, meshes.BATCH)

    found = jax.jit(jax.grad(_reverse.calling(functools.partial(by_changes, train, "residual"))))(jnp.zeros(2))
    np.testing.assert_allclose(found, gradient_on_one_device("residual"), rtol=1e-4)
