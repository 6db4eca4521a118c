"""The programs that jfed writes for accelerators, run on the CPU."""

import ast
import functools
import zlib
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest

import jfed
from jfed import aggregate, algorithms, core, data, experiment, local, mesh, privacy, run, sampling, tree
from jfed._host import _machine
from jfed._jax import bodies
from jfed._programs import _memory
from jfed.clients import _accelerators, _modelled_time, cores, lanes, sharded, vectorised, waves
from jfed.clients.width import choose
from jfed.deploy import _works
from jfed.models import conv2d, from_pair, mixed_precision

KEY = jax.random.key(0)
STEPS = [3, 0, 37, 8, 16, 21, 0]
HASHING = core.ClientWork(  # a step that is skipped, repeated or out of order gives another number
    steps=lambda size: size,
    start=lambda shared, client: client.ids,
    step=lambda shared, client, carry, t: (31 * carry + t) % 10007,
    finish=lambda shared, client, carry: (carry, carry),
)
slow = functools.partial(pytest.param, marks=pytest.mark.slow)


@pytest.fixture(autouse=True)
def memory(pretended_gpu, monkeypatch):
    """Pretends that the CPU is a GPU; returns a function that sets its memory."""
    monkeypatch.delattr(_machine, "free_memory")  # no choice may depend on it
    return lambda size: monkeypatch.setattr(_machine, "device_memory", lambda: size)


def cohort_of(steps):
    ids, steps = np.arange(len(steps), dtype=np.int32), np.array(steps, np.int32)
    return core.Cohort(ids, ids, steps, steps, np.ones(len(steps), np.float32))


def operations(function, *arguments):
    return list(bodies.equations(jax.make_jaxpr(function)(*arguments).jaxpr))


def loops(function, *arguments):
    """The lengths of a program's loops, outer ones first; None is unknown."""
    return [e.params.get("length") for e in operations(function, *arguments) if e.primitive.name in ("scan", "while")]


@pytest.mark.parametrize(
    "client_map", [lanes("auto"), lanes(3), waves(1), slow(waves(3)), slow(sharded(mesh.make((3,)), lanes("auto")))]
)
def test_blocks_of_steps_give_the_result_of_a_plain_loop(client_map):
    expected = [functools.reduce(lambda c, t: (31 * c + t) % 10007, range(n), i) for i, n in enumerate(STEPS)]
    kept, added = jax.jit(functools.partial(client_map, HASHING, ()))(cohort_of(STEPS))
    assert kept.tolist() == expected and added == sum(expected)


@pytest.mark.parametrize("client_map", [lanes(3), waves(1), waves(3), vectorised()])
def test_the_local_step_is_compiled_once(client_map):
    work = HASHING._replace(step=lambda shared, client, carry, t: jnp.sin(carry + t).astype(int))
    found = operations(functools.partial(client_map, work, ()), cohort_of(STEPS))
    assert sum(eqn.primitive.name == "sin" for eqn in found) == 1


def test_the_runs_of_a_vmap_share_the_length_of_their_loop():
    cohorts = jax.tree.map(lambda *each: np.stack(each), cohort_of(STEPS), cohort_of([1] * 7))
    train = jax.vmap(functools.partial(vectorised(), HASHING, ()))
    (loop,) = bodies.find(jax.make_jaxpr(train)(cohorts).jaxpr, bodies.While)
    assert loop.test.out_avals[0].shape == ()
    assert train(cohorts)[0][1].tolist() == [31 * i for i in range(7)]


@pytest.mark.parametrize("length", [1, 3])
def test_single_clients_of_several_runs_take_their_own_steps(monkeypatch, length):
    monkeypatch.setattr(_modelled_time, "block_length", lambda *given: length)
    cohorts = jax.tree.map(lambda *each: np.stack(each), cohort_of([2]), cohort_of([5]))
    counting = HASHING._replace(step=lambda shared, client, carry, t: carry + 1)
    assert jax.vmap(functools.partial(waves(1), counting, ()))(cohorts)[0].tolist() == [[2], [5]]


def test_a_single_client_has_no_side_effect_after_its_last_step():
    seen = []
    work = HASHING._replace(step=lambda shared, client, carry, t: jax.debug.callback(seen.append, t) or carry)
    jax.block_until_ready(jax.jit(functools.partial(waves(1), work, ()))(cohort_of([3])))
    jax.effects_barrier()
    assert sorted(seen) == [0, 1, 2]


@pytest.mark.parametrize("client_map", [vectorised(), lanes(2)])
def test_a_step_may_return_a_narrower_dtype_than_its_carry_has(client_map):
    work = HASHING._replace(start=lambda shared, client: jnp.float32(0), step=lambda shared, client, carry, t: t)
    assert client_map(work, (), cohort_of([3, 3]))[0].tolist() == [2, 2]


def test_a_cohort_that_is_not_traced_has_a_loop_of_known_length():
    cohort = jax.tree.map(jnp.asarray, cohort_of(STEPS))
    assert loops(lambda: lanes("auto")(HASHING, (), cohort)) == [37]


@pytest.mark.parametrize(("backend", "size", "expected"), [("gpu", 26, [13]), ("gpu", 1, []), ("tpu", 1, [])])
def test_blocks_divide_the_steps_of_equal_clients(monkeypatch, backend, size, expected):
    monkeypatch.setattr(jax, "default_backend", lambda: backend)

    cohort = sampling.full(steps=HASHING.steps)(data.population(np.zeros(3 * size), [size] * 3), KEY, 0)
    assert [
        n for n in loops(functools.partial(vectorised(), HASHING, ()), cohort._replace(examples=())) if n
    ] == expected


def test_blocks_suit_the_short_waves_of_a_cohort_too(monkeypatch):
    seen = []
    monkeypatch.setattr(_modelled_time, "block_length", lambda lengths, seconds: seen.append(lengths) or 1)
    sizes = np.random.default_rng(0).geometric(0.1, 300)
    cohort = sampling.full(steps=HASHING.steps)(data.population(np.zeros(sizes.sum()), sizes), KEY, 0)
    jax.make_jaxpr(functools.partial(waves(100), HASHING, ()))(cohort._replace(examples=()))
    np.testing.assert_allclose(seen[-1], -np.sort(-sizes)[::100], rtol=0.3)


def test_the_blocks_of_several_runs_are_fitted_to_the_time_of_all(monkeypatch):
    seen = []
    monkeypatch.setattr(_modelled_time, "block_length", lambda lengths, seconds: seen.append(seconds) or 1)
    work = HASHING._replace(start=lambda shared, client: jnp.zeros(10**6), step=lambda s, c, carry, t: jnp.sin(carry))
    for client_map in (waves(7), _accelerators.for_runs(waves(7), 3)):
        jax.make_jaxpr(functools.partial(client_map, work, ()))(cohort_of(STEPS))
    assert seen[1] == pytest.approx(3 * seen[0], rel=0.01)  # besides the launches


def width_of(size, count, *, examples=0, activations=1, frozen=0, state=()):
    """The default width for `count` clients; the other numbers are bytes."""
    constant = np.zeros(frozen, np.int8)
    work = HASHING._replace(
        start=lambda shared, client: shared.params,
        step=jax.jit(lambda s, c, w, t: w + jnp.full(activations, w[0]).max() + jnp.max(constant, initial=0)),
        finish=lambda shared, client, carry: ((), carry),
    )
    shared = core.Shared(*(jax.ShapeDtypeStruct((n,), np.int8) for n in (size, examples)), KEY, 0)
    return choose(work, shared, cohort_of([1] * count)._replace(state=state))


def test_thousands_of_small_models_train_at_once():
    assert width_of(10**4, 5000) == 5000


@pytest.mark.parametrize(
    "more", [{"examples": 700_000}, {"frozen": 700_000}, {"activations": 50_000}, {"state": np.zeros(200, np.int8)}]
)
def test_the_width_leaves_room_for_all_else(memory, more):
    memory(10**6)
    assert 1 <= width_of(10**4, 200, **more) < width_of(10**4, 200) <= 16


def test_a_model_that_fills_the_memory_trains_alone(memory):
    memory(10**6)
    assert width_of(2 * 10**6, 10) == 1


def test_devices_leave_their_spare_slots_out_of_the_width():
    widths = []

    def inner(*given):
        widths.append(choose(*given))
        return waves(1)(*given)

    jax.eval_shape(functools.partial(sharded(mesh.make((4,)), inner), HASHING, ()), cohort_of([1] * 12))
    assert widths == [3]


def test_a_program_that_cannot_be_examined_warns_and_trains_one_client_at_a_time(monkeypatch):
    monkeypatch.delattr(bodies, "inner")
    with pytest.warns(UserWarning, match="one at a time"):
        assert width_of(10, 10) == 1


def test_live_bytes_count_what_is_read_later_and_what_a_loop_holds():
    def program(x):
        early = -x
        return early + jax.lax.scan(lambda x, _: (jnp.sin(-x), None), x, length=9)[0]

    assert _memory.live_bytes(jax.make_jaxpr(program)(np.ones(100, np.float32)).jaxpr) == 4 * 400


def test_live_bytes_count_the_patches_of_a_convolution_with_a_kernel_for_each_client():
    x, kernels = np.ones((2, 1, 8, 8, 4), np.float32), np.ones((2, 3, 3, 4, 4), np.float32)
    assert _memory.live_bytes(jax.make_jaxpr(jax.vmap(conv2d))(x, kernels).jaxpr) == (1 + 9) * x.nbytes


def test_mixed_precision_has_patches_of_16_bits():
    x, kernels = np.ones((2, 1, 8, 8, 4), np.float32), np.ones((3, 3, 4, 4, 2), np.float32)
    apply = jax.vmap(mixed_precision(from_pair(None, lambda w, x: conv2d(x, w))).apply, (4, 0))
    assert _memory.live_bytes(jax.make_jaxpr(apply)(kernels, x).jaxpr) == (1 + 9 / 2) * x.nbytes


def test_gradients_that_are_formed_only_for_their_norms_fit_their_share(memory):
    x, kernel = np.ones((16, 8, 8, 64), np.float32), np.ones((3, 3, 64, 64), np.float32)
    memory(4 * 5 * kernel.nbytes)  # a quarter holds five gradients
    work = local.sgd(lambda w, x, key: jnp.sin(conv2d(x, w).sum((1, 2, 3))), optax.sgd(1.0), batch_size=16)
    work = privacy.private_examples(work, clip=1.0, noise=0.0, batch_size=16)
    found = operations(lambda shared: waves(1)(work, shared, cohort_of([1])), core.Shared(kernel, x, KEY, 0))
    assert {e.outvars[0].aval.size for e in found if e.primitive.name == "sin"} in ({1}, {2}, {3}, {4})


def test_all_clients_are_evaluated_at_once():
    population = data.population(np.zeros(100), [1] * 100)
    found = operations(lambda p: run.evaluate_clients(lambda w, x: {"sine": (jnp.sin(x), 1)}, (), p), population)
    assert {e.outvars[0].aval.shape for e in found if e.primitive.name == "sin"} == {(100, 32)}


@pytest.mark.parametrize(("size", "at_once"), [(3e5, range(2, 7)), slow(1e9, [7])])
def test_private_gradients_are_vectorised_within_the_memory(memory, size, at_once):
    memory(size)
    x = np.random.default_rng(0).normal(size=(13, 1000)).astype(np.float32)
    work = local.full_batch(lambda w, x, key: jnp.sin(x @ w), optax.sgd(1.0), chunk_size=7)
    work = privacy.private_examples(work, clip=1.0, noise=0.0, batch_size=7)
    shared = core.Shared(np.zeros(1000, np.float32), x, KEY, 0)
    cohort = cohort_of([1, 1])._replace(start=np.array([0, 7]), size=np.array([7, 6]))
    train = jax.jit(lambda shared: vectorised()(work, shared, cohort)[0])
    (sines,) = {e.outvars[0].aval.size for e in operations(train, shared) if e.primitive.name == "sin"}
    assert sines // 2 in at_once
    clipped = x / np.linalg.norm(x, axis=1, keepdims=True)
    np.testing.assert_allclose(train(shared), [clipped[:7].sum(0) / 7, clipped[7:].sum(0) / 7], atol=1e-6)


def test_experiments_take_the_default_unless_lanes_are_given(monkeypatch):
    def loops_of(client_map):
        return loops(functools.partial(client_map, HASHING, ()), cohort_of(STEPS))

    assert loops_of(experiment.client_map()) == loops_of(vectorised()) != loops_of(experiment.client_map(1))
    monkeypatch.setattr(jax, "default_backend", lambda: "cpu")
    assert loops_of(experiment.client_map()) == [None, None]


@pytest.mark.parametrize(("script", "released"), [("choco", "5d92f091"), ("decentralised_noniid", "e238305e")])
def test_functions_that_name_a_client_map_keep_the_text_that_released_folders_know(script, released):
    source = (Path(__file__).parents[2] / "experiments" / f"{script}.py").read_text(encoding="utf-8")
    texts = [ast.get_source_segment(source, x) for x in ast.walk(ast.parse(source)) if isinstance(x, ast.FunctionDef)]
    assert released in {f"{zlib.crc32(text.encode()):08x}" for text in texts}


def test_a_run_on_one_of_several_accelerators_says_once_how_to_use_all(capsys):
    def printed(client_map):
        jax.eval_shape(functools.partial(client_map, HASHING, ()), cohort_of(STEPS))
        return capsys.readouterr().err

    cores._say_how_to_use.cache_clear()
    assert "to use all" not in printed(sharded(mesh.make(), cores.by_default()))
    assert "1 of 8 accelerators. To use all" in printed(cores.by_default())
    assert "to use all" not in printed(cores.by_default())


@pytest.mark.slow
def test_the_printed_client_map_trains_the_same_model_on_all_devices(capsys):
    work = local.sgd(lambda w, x, key: (w - x) ** 2, optax.sgd(0.1), batch_size=2, epochs=3)
    population, sampler = data.population(np.arange(55.0), range(1, 11)), sampling.uniform(9, steps=work.steps)

    def trained(client_map):
        method = algorithms.scaffold(work, num_clients=10, client_map=client_map)
        return run.scan_rounds(method, sampler, population, method.init(jnp.zeros(())), KEY, rounds=2)[0].params

    cores._say_how_to_use.cache_clear()
    on_one = trained(None)
    on_all = trained(eval(capsys.readouterr().err.partition("them, pass client_map=")[2], {"jfed": jfed}))
    assert len(on_all.devices()) == 8
    np.testing.assert_allclose([on_one, on_all], trained(vectorised(max_steps=15)), rtol=1e-5)


def test_a_node_on_a_gpu_and_a_server_on_a_cpu_see_the_same_private_work(memory):
    memory(100)  # so that the GPU takes one example at a time

    def seen():
        plain = local.sgd(problem.loss, optax.sgd(0.1), batch_size=4)
        work = privacy.private_examples(plain, clip=1.0, noise=1.0, batch_size=4)
        shared = core.Shared(problem.PARAMS, problem.POPULATION.examples, KEY, jnp.int32(0))
        return _works.summary(_works._first_step(work, shared, tree.take(cohort_of([1]), 0))[0])

    with jax.default_device("cpu"):
        on_cpu = seen()
    assert seen() == on_cpu


def test_the_waves_of_a_poisson_cohort_follow_its_usual_size_and_still_train_all():
    population = data.population(np.zeros(400), [2] * 200)
    drawn = sampling.poisson(0.25, capacity=93, steps=HASHING.steps)(population, KEY, 0).drawn
    full, train = cohort_of([2] * 93)._replace(drawn=drawn), functools.partial(lanes("auto"), HASHING, ())
    assert (60,) in {eqn.outvars[0].aval.shape for eqn in operations(train, full) if eqn.primitive.name == "rem"}
    problem.close(jax.jit(train)(full), vectorised()(HASHING, (), full))


def test_foolsgold_touches_only_the_history_of_its_cohort():
    work = local.gradient(lambda w, x, key: jnp.square(w[None] - x).sum(1))
    method = algorithms.fedavg(work, aggregator=aggregate.foolsgold(num_clients=7))
    population = data.population(np.random.default_rng(0).normal(size=(7, 3)).astype("float32"), [1] * 7)
    state, cohort = method.init(jnp.zeros(3)), core.make_cohort(population, jnp.array([2, 5, 2, 7]), steps=work.steps)
    eqns = [eqn for eqn in operations(method.round, state, cohort, KEY) if eqn.outvars and not bodies.of(eqn)]
    assert [eqn.primitive.name for eqn in eqns if eqn.outvars[0].aval.shape == (7, 3)] == ["scatter-add"]
    after, _ = method.round(state, cohort, KEY)
    with jax.default_device("cpu"):
        problem.close(after, method.round(state, cohort, KEY)[0])
    for empty in (cohort._replace(weight=0 * cohort.weight), cohort._replace(examples=np.nan * cohort.examples)):
        problem.close(method.round(after, empty, KEY)[0].aggregator, after.aggregator)
