"""DiLoCo's successors reduce to it, follow their papers' algorithms, and send what their formulas say."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import together
from helpers import diloco_methods
from helpers.diloco_methods import KEY, METHODS, PARAMS, ROWS, SGD, H, N, loss
from jax.sharding import PartitionSpec as P
from problem import close

from jfed import checkpoint, compress, mesh, parallel, statistics, systems
from jfed.analysis import count, overlap
from jfed.analysis.overlap import Transfer

PLAIN = optax.sgd(0.1)
BLOCK, OUT = 4 * 16, 4 * 4  # bytes


def cases(*quick):
    return [pytest.param(name, marks=() if name in quick else pytest.mark.slow) for name in METHODS]


def batch(t, n=2, steps=H):
    return jax.tree.map(lambda x: x[t * n * steps : (t + 1) * n * steps], ROWS)


def rounds(method, count=3, n=2, steps=H):
    state, one_round = method.init(PARAMS), jax.jit(method.round)
    for t in range(count):
        state, metrics = one_round(state, batch(t, n, steps), jax.random.fold_in(KEY, t))
    assert one_round._cache_size() == 1
    return state, metrics


def ends(method, **options):
    state, metrics = rounds(method, **options)
    return jax.device_get((method.params(state), metrics))


@jax.jit
def sgd_step(params, row):
    gradient = jax.grad(lambda params: loss(params, jax.tree.map(lambda x: jnp.asarray(x)[row][None], ROWS), None)[0])
    return optax.tree.add_scale(params, -0.1, gradient(params))


def mean(trees):
    return jax.tree.map(lambda *x: np.mean(x, 0), *trees)


@pytest.mark.parametrize(
    ("n", "make"),
    [
        (2, lambda **given: parallel.streaming_diloco(loss, fragments=1, **given)),
        (1, lambda **given: parallel.eager_diloco(loss, **given)),
        (2, lambda **given: parallel.gossip_diloco(loss, **given)),
        (2, lambda **given: parallel.diloco(loss, completed=lambda t: [H, H], **given)),
    ],
)
@pytest.mark.slow
def test_a_successor_reduces_to_diloco(n, make):
    given = {"inner": SGD, "workers": n, "steps": H}
    close(ends(make(**given), n=n), ends(parallel.diloco(loss, **given), n=n))


def test_one_step_of_sgd_and_one_fragment_is_data_parallel_training():
    streaming = parallel.streaming_diloco(loss, inner=PLAIN, outer=optax.sgd(1.0), workers=2, steps=1, fragments=1)
    close(ends(streaming, steps=1), ends(parallel.data_parallel(loss, PLAIN, workers=2), steps=1))


def test_streaming_follows_the_papers_algorithm_step_by_step():
    outer, names = optax.sgd(0.7, momentum=0.9, nesterov=True), [["block_0"], ["block_1", "out"]]
    common, models, flying = dict(PARAMS), [dict(PARAMS), dict(PARAMS)], {}
    held = {name: outer.init(x) for name, x in PARAMS.items()}
    for t in range(1, 3 * H + 1):
        models = [sgd_step(x, (t - 1) // H * 2 * H + i * H + (t - 1) % H) for i, x in enumerate(models)]
        for name in names[(t - 1) % H // 2]:
            if t % 2:
                flying[name] = optax.tree.sub(common[name], mean([x[name] for x in models]))
                continue
            update, held[name] = outer.update(flying.pop(name), held[name])
            common[name] = optax.apply_updates(common[name], update)
            for x in models:
                x[name] = jax.tree.map(lambda own, new: 0.25 * own + 0.75 * new, x[name], common[name])
    state, _ = rounds(
        parallel.streaming_diloco(loss, inner=PLAIN, workers=2, steps=H, fragments=2, delay=1, mixing=0.25)
    )
    close((state.params, state.local), (common, jax.tree.map(lambda *x: np.stack(x), *models)))


def changes(models, t):
    """Of each worker in round t."""
    found = []
    for i, model in enumerate(models):
        for step in range(H):
            model = sgd_step(model, (t * len(models) + i) * H + step)
        found.append(optax.tree.sub(models[i], model))
    return found


def test_an_eager_worker_steps_by_its_new_change_and_the_old_one_of_the_other():
    models, old = [PARAMS] * 2, [optax.tree.zeros_like(PARAMS)] * 2
    for t in range(3):
        new = changes(models, t)
        models, old = [optax.tree.add_scale(models[i], -0.8, mean([new[i], old[1 - i]])) for i in (0, 1)], new
    close(ends(parallel.eager_diloco(loss, inner=PLAIN, outer=optax.sgd(0.8), workers=2, steps=H))[0], mean(models))


def test_sparseloco_follows_the_papers_algorithm():
    def sent(x):
        kept = np.abs(x) >= np.sort(np.abs(x), None)[x.size // 2]
        bins = np.where(kept, np.digitize(x, np.sqrt(np.mean(x[kept] ** 2)) * np.array([-1, 0, 1])), -1)
        return sum((bins == i) * x[bins == i].mean() for i in np.unique(bins[kept]))

    model, errors = PARAMS, [optax.tree.zeros_like(PARAMS)] * 2
    for t in range(3):
        errors = [optax.tree.add_scale(x, 0.6, e) for x, e in zip(changes([model] * 2, t), errors, strict=True)]
        messages = jax.tree.map(sent, jax.device_get(errors))
        errors, model = optax.tree.sub(errors, messages), optax.tree.add_scale(model, -0.9, mean(messages))
    method = parallel.sparseloco(loss, inner=PLAIN, workers=2, steps=H, fraction=0.5, decay=0.6, outer_rate=0.9)
    close(ends(method)[0], model)


def test_top_k_by_tile_keeps_the_largest_of_each_tile():
    x = np.random.default_rng(0).normal(size=(5, 7)).astype(np.float32)
    found = compress.decode(compress.top_k(1 / 6, block=(2, 3)).update(x, optax.EmptyState())[0])
    for tile in (np.s_[i : i + 2, j : j + 3] for i in (0, 2, 4) for j in (0, 3, 6)):
        close(found[tile], x[tile] * (np.abs(x[tile]) == np.abs(x[tile]).max()), 0)


def test_muloco_takes_orthogonal_steps_in_blocks_and_adams_in_other_arrays():
    method = parallel.muloco(loss, learning_rate=0.01, outer=optax.sgd(1.0), workers=1, steps=1)
    change = optax.tree.sub(ends(method, count=1, n=64, steps=1)[0], PARAMS)
    values = np.linalg.svd(change["block_1"]["kernel"], compute_uv=False) / (0.01 * 0.2 * 2)
    assert 0.6 < values[2] < values[0] < 1.3
    close(np.abs(change["out"]), np.full(4, 0.01))


@pytest.mark.slow
def test_an_absent_worker_counts_for_nothing_and_keeps_its_error():
    given = {"inner": SGD, "steps": H, "fraction": 0.5}
    method = parallel.sparseloco(loss, workers=2, completed=lambda t: jnp.array([H, H * (t == 0)]), **given)
    before, _ = rounds(method, 1)
    after, metrics = jax.jit(method.round)(before, batch(1), KEY)
    first = jax.tree.map(lambda x: x[:1], (before.inner, before.uplink))
    alone = jax.jit(parallel.sparseloco(loss, workers=1, **given).round)
    wanted = alone(before._replace(inner=first[0], uplink=first[1]), jax.tree.map(lambda x: x[:H], batch(1)), KEY)
    close((after.params, metrics), (wanted[0].params, wanted[1]))
    close(*(jax.tree.map(lambda x: x[1], (state.inner, state.uplink)) for state in (before, after)), 0)


def test_a_slow_worker_takes_fewer_steps_and_a_round_without_workers_changes_nothing():
    method = parallel.local_sgd(loss, PLAIN, workers=1, steps=2)
    wanted = jax.jit(method.round)(method.init(PARAMS), jax.tree.map(lambda x: x[1:H:2], ROWS), KEY)[0].params
    slow = parallel.diloco(
        loss, inner=PLAIN, outer=optax.sgd(1.0, 0.5), workers=1, steps=H, completed=lambda t: jnp.array([2 * (t == 0)])
    )
    params, metrics = ends(slow, n=1)
    close(params, wanted)
    assert np.isnan(metrics["loss"])


@pytest.mark.parametrize("n", [1, 2, 5, 6])
def test_every_pair_of_workers_meets(n):
    found = np.asarray(jax.vmap(lambda t: parallel.partners(n, t))(jnp.arange(60)))
    assert np.all(np.take_along_axis(found, found, 1) == np.arange(n))
    assert np.all(np.sum(found == np.arange(n), 1) == n % 2)
    assert all({*found[:, i], i} == set(range(n)) for i in range(n))


def test_a_peer_that_returns_takes_its_partners_model_and_does_not_hold_it_back():
    def run(returns):
        completed = lambda t: jnp.array([H, H * ((t == 0) | (returns & (t == 2)))])  # noqa: E731
        method = parallel.gossip_diloco(loss, inner=SGD, workers=2, steps=H, completed=completed)
        state, _ = rounds(method)
        return state.age.tolist(), method.params(state), method.personal(state, 1)

    (apart, wanted, old), (joined, found, own) = run(False), run(True)
    assert apart == [3, 1] and joined == [3, 3]
    close((found, own), (wanted, wanted))
    assert optax.tree.norm(optax.tree.sub(old, wanted)) > 0.01


def along_a_line(make, schedule, **options):
    """The state after rounds of one step with a gradient of 1, in which workers complete these steps."""
    given = {"inner": optax.sgd(1.0), "outer": optax.sgd(1.0), "workers": 2, "steps": 1}
    method = make(lambda w, x, key: w * x, completed=lambda t: jnp.array(schedule)[t], **given, **options)
    state, one_round = method.init(0.0), jax.jit(method.round)
    for _ in schedule:
        state, _ = one_round(state, jnp.ones(2), KEY)
    return state


def test_a_peer_that_trained_alone_for_a_round_does_not_replace_a_model_of_many():
    assert along_a_line(parallel.gossip_diloco, [[1, 0]] * 5 + [[0, 1], [1, 1]]).params.tolist() == [-6, -6]


@pytest.mark.parametrize("uplink", [None, compress.sign()])
def test_an_absent_workers_message_is_left_out_also_if_it_does_not_decode_to_zero(uplink):
    assert along_a_line(parallel.diloco, [[1, 0]], uplink=uplink).params == -1


def test_running_statistics_of_eager_workers_stay_between_their_start_and_what_they_measure():
    def measures(params, x, key):
        return statistics.measure(x, [params["variance"].value], [0.1 * params["variance"].value + 0.045])

    method = parallel.eager_diloco(measures, inner=PLAIN, workers=8, steps=1)
    state, one_round = method.init({"variance": statistics.Running(1.0)}), jax.jit(method.round)
    for _ in range(5):
        state, _ = one_round(state, jnp.ones(8), KEY)
        assert 0.0499 < method.params(state)["variance"].value < 0.15


@pytest.mark.parametrize("name", cases("streaming", "gossip"))
def test_eight_devices_train_as_one_does(name):
    close(
        *(ends(METHODS[name](loss, workers=x, steps=H), count=4, n=N) for x in (N, mesh.make((N,), ("workers",)))), 1e-4
    )


@pytest.mark.parametrize("name", cases("muon"))
@pytest.mark.slow
def test_workers_whose_models_are_split_over_devices_train_as_one_device_does(name):
    specs = {"block_0": {"kernel": P(None, "tensor")}, "block_1": {"kernel": P("tensor")}, "out": P()}
    islands = parallel.islands(mesh.make((4, 2), ("workers", "tensor")), PARAMS, specs)
    options = {"completed": None} if "completed" in METHODS[name].keywords else {}
    one, split = (METHODS[name](loss, workers=x, steps=H, **options) for x in (4, islands))
    state, _ = rounds(split, n=4)
    close(jax.device_get(split.params(state)), ends(one, n=4)[0], 1e-4)
    held = [x for x in jax.tree.leaves(state) if x.shape[-2:] == (4, 4) and x.ndim == 3]
    assert held and all(x.addressable_data(0).size == 8 for x in held)


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_two_processes_of_which_one_is_killed_and_comes_back_train_as_one_device_does(name, tmp_path):
    with pytest.raises(AssertionError, match="SIGKILL"):
        together.two_processes(diloco_methods.__file__, tmp_path / "two", name, 3, devices_per_process=4)
    assert checkpoint.latest(tmp_path / "two" / "checkpoints") == 2
    together.two_processes(diloco_methods.__file__, tmp_path / "two", name, devices_per_process=4)
    wanted = jax.tree.leaves(diloco_methods.recorded(tmp_path / "one", name, N))
    for process in (0, 1):
        close(list(np.load(tmp_path / "two" / f"found_{process}.npz").values()), wanted, 1e-4)


def reduced(size):
    return 2 * size * (N - 1) // N


SENT = {  # by a device; messages of a compressor go to each other device, and the loss has 4 bytes
    "diloco": [Transfer(reduced(2 * BLOCK + OUT + 4), H, H)],
    "streaming": [Transfer((N - 1) * (8 + 4), 1, 2), Transfer((N - 1) * (8 + 4 + 2 + 4), 3, 4)],
    "eager": [Transfer(reduced(2 * BLOCK + OUT), 0, H)],
    "sparse": [Transfer((N - 1) * (2 * (2 + 2 + 16) + 1 + 1 + 16) + reduced(4), H, H)],
    "muon": [Transfer(reduced(2 * BLOCK + OUT + 4), H, H)],
    "gossip": [Transfer(2 * BLOCK + OUT, H, H)],
}


@pytest.mark.parametrize("name", METHODS)
def test_the_program_sends_the_bytes_of_the_formula_while_the_steps_of_the_formula_run(name):
    method = METHODS[name](loss, workers=mesh.make((N,), ("workers",)), steps=H)
    given = method.round, jax.eval_shape(method.init, PARAMS), batch(0, N), KEY
    assert overlap.transfers(*given) == SENT[name]
    if name != "gossip":  # whose partners are drawn in the program
        assert count.traced(*given).sent.max() == sum(one.bytes for one in SENT[name])


def test_data_parallel_training_waits_after_its_one_step():
    method = parallel.data_parallel(loss, PLAIN, workers=mesh.make((N,), ("workers",)))
    found = overlap.transfers(method.round, jax.eval_shape(method.init, PARAMS), batch(0, N), KEY)
    assert found == [Transfer(reduced(2 * BLOCK + OUT + 4), 1, 1)] and overlap.peak(found) == found[0].bytes


def timed(transfers, completed, seconds=1.0, **options):
    fleet = systems.devices(seconds=seconds, up=100.0)
    return systems.timeline(fleet, transfers, completed, steps=10, batch_size=1, **options)


def test_workers_wait_for_what_their_steps_do_not_hide():
    both = [[10, 10]] * 2
    assert timed([Transfer(300, 10, 10)], both, latency=0.5).seconds.tolist() == [13.5, 27]
    assert timed([Transfer(300, 3, 5), Transfer(100, 8, 10)], both).seconds.tolist() == [11, 22]
    assert timed([Transfer(900, 0, 10)], both).waited.sum() == 0


def test_steps_by_speed_end_the_waiting_for_a_slow_worker():
    seconds, nothing = [1.0, 1.0, 2.0], [Transfer(0, 10, 10)]
    equal = timed(nothing, [[10] * 3], seconds)
    assert equal.waited.tolist() == [[10, 10, 0]] and equal.slowest.tolist() == [[2, 2, -1]]
    paced = timed(nothing, [systems.steps_by_speed(systems.devices(seconds=seconds), 10)], seconds)
    assert paced.waited.sum() == 0 and paced.seconds.tolist() == [10]


def test_waiting_for_a_slow_link_is_charged_to_its_worker():
    fleet = systems.devices(seconds=1.0, up=[100.0, 100.0, 1.0])
    found = systems.timeline(fleet, [Transfer(300, 10, 10)], [[10] * 3], steps=10, batch_size=1)
    assert found.waited.tolist() == [[300] * 3] and found.slowest.tolist() == [[2] * 3]


def test_a_worker_that_returns_starts_with_its_partner():
    completed = [[10] * 4, [10, 10, 10, 0], [10] * 4]
    assert timed([Transfer(0, 10, 10)], completed, [1, 1, 5, 5], partners=[[1, 0, 3, 2]] * 3).waited.sum() == 0


def test_a_lost_worker_costs_all_a_timeout_once_and_in_pairs_its_partner_alone():
    completed, nothing = [[10] * 4, [10, 10, 10, 0], [10, 10, 10, 0], [10] * 4], [Transfer(0, 10, 10)]
    found = timed(nothing, completed, timeout=7.0)
    assert found.seconds.tolist() == [10, 27, 37, 47] and found.slowest[1].tolist() == [3, 3, 3, -1]
    assert timed(nothing, completed, timeout=7.0, partners=[[1, 0, 3, 2]] * 4).waited[1].tolist() == [0, 0, 7, 0]


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda **given: parallel.streaming_diloco(loss, inner=SGD, fragments=2, delay=3, **given), "too few"),
        (lambda **given: parallel.streaming_diloco(loss, inner=SGD, fragments=4, **given), r"fragments \[0, 1, 3\]"),
        (lambda **given: parallel.diloco(loss, inner=SGD, completed=[H, H], **given), "must be a function"),
        (lambda **given: parallel.diloco(loss, inner=SGD, completed=lambda t: [H], **given), "each of the 2 workers"),
        (lambda **given: parallel.muloco(loss, learning_rate=0.1, is_hidden=lambda path: False, **given), "no matrix"),
    ],
)
def test_mistakes_name_their_cure(make, words):
    with pytest.raises(ValueError, match=words):
        rounds(make(workers=2, steps=H))


@pytest.mark.parametrize("n", [8, pytest.param(3, marks=pytest.mark.slow)])
def test_the_default_of_eager_workers_finds_the_minimum_of_a_parabola(n):
    method = parallel.eager_diloco(lambda w, x, key: (w - x) ** 2 / 2, inner=optax.sgd(0.9), workers=n, steps=1)
    state, _ = jax.lax.scan(lambda state, _: method.round(state, jnp.ones(n), KEY), method.init(0.0), length=100)
    np.testing.assert_allclose(method.params(state), 1.0, atol=1e-3)
