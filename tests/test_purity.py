"""Traced functions that draw on the host, keep state in Python or need values are refused; harmless ones are not."""

import collections
import functools
import itertools
import random
import types
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx

from jfed import algorithms, core, local, models, run, sampling
from jfed._user_code import _purity

CALLS = 0
POPULATION = core.Population(jnp.array([4.0, 2.0]), jnp.arange(2), jnp.ones(2, int))
KEY = jax.random.key(0)


def squares(w, x, key):
    return (w - x) ** 2


WORK = local.full_batch(squares, optax.sgd(0.5))


def trace(function):
    """Twice within one check, as a round traces most functions."""
    with _purity.tracing(function):
        for _ in range(2):
            jax.eval_shape(lambda x: function(x), 1.0)


def noise_of(generator):
    return generator.normal()


class Noisy:
    def __init__(self):
        self.rng = np.random.RandomState(0)

    def __call__(self, x):
        return x + self.rng.randn()


def noise_or_fresh(rng=None):
    if rng is None:
        rng = np.random.default_rng()
    return rng.normal()


def draws():
    rng, own, draw = np.random.default_rng(0), random.Random(0), np.random.default_rng(1).normal

    def shuffled(x):
        order = np.arange(3)
        np.random.shuffle(order)
        return x * order

    def in_a_branch(x):
        if random.random() < 2:
            return x
        return -x

    def in_a_tree(x):
        def noisy(leaf):
            return leaf + rng.normal()

        return jax.tree.map(noisy, x)

    def unseeded(x):
        fresh = np.random.default_rng()
        return x + fresh.normal()

    def of_scipy(x):
        from scipy import stats

        return x + stats.norm.rvs()

    return {
        "numpy": lambda x: x + np.random.normal(),
        "python": lambda x: x + random.gauss(0, 1),
        "unseeded of python": lambda x: x + random.Random().random(),
        "fallback": lambda x: x + noise_or_fresh(),
        "seed of None": lambda x, seed=None: x + np.random.default_rng(seed).normal(),
        "closure": lambda x: x + own.random(),
        "bound": lambda x: x + draw(),
        "helper": lambda x: x + noise_of(rng),
        "partial": functools.partial(lambda given, x: x + given.normal(), rng),
        "attribute": Noisy(),
        "jitted": jax.jit(lambda x: x + rng.normal()),
    } | {f.__name__: f for f in (shuffled, in_a_branch, in_a_tree, unseeded, of_scipy)}


class Decay:
    def __init__(self):
        self.t = 0

    def tick(self):
        self.t += 1

    def apply(self, x):
        self.tick()
        return x / self.t


def states():
    count, is_first, last, key, rate = 0, True, None, KEY, 1.0
    history, window, table, total = [], collections.deque(maxlen=3), {}, np.zeros(1)
    counter, cycle, rates = itertools.count(1), itertools.cycle([1, 2, 3]), (0.9**t for t in range(99))

    def warm_up(x):
        nonlocal count
        count += 1
        if count > 10:
            x = x / 2
        return x

    def by_global(x):
        global CALLS
        CALLS = CALLS + 1
        return x / CALLS

    def flag(x):
        nonlocal is_first
        if is_first:
            is_first = False
            return 0 * x
        return x

    def previous(x):
        nonlocal last
        change = x if last is None else x - last
        last = x
        return change

    def split(x):
        nonlocal key
        key, own = jax.random.split(key)
        return x + jax.random.normal(own)

    def decayed(x):
        nonlocal rate
        rate = max(rate * 0.9, 0.1)
        return rate * x

    def listed(x):
        history.append(1)
        return x / len(history)

    def windowed(x):
        window.append(x)
        return sum(window)

    def in_a_dict(x):
        table["t"] = table.get("t", 0) + 1
        return x / table["t"]

    def anchored(x):
        if "first" not in table:
            table["first"] = x
        return x - table["first"]

    def in_place(x):
        total[0] += 1
        return x / total

    named = warm_up, by_global, flag, previous, split, decayed, listed, windowed, in_a_dict, anchored, in_place
    return {f.__name__: f for f in named} | {
        "attribute": Decay().apply,
        "count": lambda x: x / next(counter),
        "cycle": lambda x: x * next(cycle),
        "generator": lambda x: x * next(rates),
    }


def allowed():
    count, matrix, is_ready, has_warned = 0, None, False, False
    calls, cache, stats, rng = [], {}, {"calls": 0, "rate": 0.1}, np.random.default_rng(0)
    held, buffer = types.SimpleNamespace(), np.zeros(2)

    def counted(x):
        nonlocal count
        count += 1
        calls.append(x.shape)
        stats["calls"] += 1
        print(count, len(calls), random.random())
        return x * stats["rate"]

    def logged(log, x):
        log.append(x)
        return x

    def memo(x):
        if x.shape in cache:
            return x * cache[x.shape]
        cache[x.shape] = value = rng.normal()
        return x * value

    def memo_by_error(x):
        try:
            value = cache[x.shape]
        except KeyError:
            value = cache[x.shape] = jax.device_get(rng.normal())
        return x * value

    def lazy(x):
        nonlocal matrix
        if matrix is None:
            matrix = rng.normal(size=2)
        return x * matrix

    def lazy_by_flag(x):
        nonlocal matrix, is_ready
        if is_ready:
            return x * matrix
        matrix, is_ready = np.ones(2), True
        return x * matrix

    def warns_once(x):
        nonlocal has_warned
        if not has_warned:
            has_warned = True
            print("traced")
        return x

    def reseeded(x):
        np.random.seed(0)
        return x * np.random.normal()

    def scratch(x):
        held.twice, buffer[:] = 2 * x, 1.0
        buffer[0] += 1
        calls.append(x)
        return held.twice * buffer + calls[-1]

    def on_host(x):
        random.random()  # as another thread may
        return jax.pure_callback(lambda x: x + np.float32(random.random()), jax.ShapeDtypeStruct((), "float32"), x)

    def shows_once(x):
        nonlocal has_warned
        if has_warned:
            return x
        has_warned = True
        return x

    def emptied(x):
        del calls[:]
        calls.append(x * x)
        return sum(calls)

    def recurrence(x):
        for i in range(4):
            if i not in powers:
                powers[i] = powers[i - 1] * 0.9
        return x * powers[3]

    cached, powers = functools.cache(lambda: rng.normal()), {0: 1.0}
    named = counted, memo, memo_by_error, lazy, lazy_by_flag, warns_once, reseeded, scratch, on_host
    named += shows_once, emptied, recurrence
    return {f.__name__: f for f in named} | {
        "seeded": lambda x: x * np.random.default_rng(0).normal() * np.random.RandomState(0).randn(),
        "helper": lambda x: logged(calls, x),
        "inline": lambda x: calls.append(1) or x,
        "cached": lambda x: x * cached(),
    }


@pytest.mark.parametrize("name", draws())
def test_a_draw_of_the_host_is_refused(name):
    with pytest.raises(ValueError, match=r"at test_purity.py:\d+ draws from a generator .* jax.random"):
        trace(draws()[name])


@pytest.mark.parametrize("name", states())
def test_state_in_python_is_refused(name):
    with pytest.raises(ValueError, match=r"at test_purity.py:\d+ reads `.+`, a Python variable .* `state=`"):
        trace(states()[name])


@pytest.mark.parametrize("name", allowed())
def test_what_changes_no_result_is_allowed(name):
    trace(allowed()[name])


def from_numpy(key, shape, dtype="float32"):
    return jnp.asarray(np.random.randn(*shape), dtype)


class Layer(linen.Module):
    initializer: Any = from_numpy

    @linen.compact
    def __call__(self, x):
        return x @ self.param("w", self.initializer, (1, 1))


class Wrapping(linen.Module):
    kernel_init: Any = from_numpy

    @linen.compact
    def __call__(self, x):
        def halved(key):
            return self.kernel_init(key, (1, 1)) / 2

        first = self.kernel_init(None, ())
        x = x * self.param("scale", lambda key: first)
        return (
            x @ self.param("w", halved) * self.variable("batch_stats", "s", jnp.asarray, self.kernel_init(0, ())).value
        )


class NoisyLayer(linen.Module):
    noise_init: Any

    def __call__(self, x):
        return x + self.noise_init(None, ())


class WithSetup(linen.Module):
    def setup(self):
        self.w = self.param("w", from_numpy, (1, 1))

    def __call__(self, x):
        return x @ self.w


def compact(forward):
    """The Linen module of a function `(module, x) -> y`."""

    class Net(linen.Module):
        @linen.compact
        def __call__(self, x):
            return forward(self, x)

    return Net()


def with_initialisers():
    """Models that draw on the host only for their initial parameters."""
    rng, seeds, dense = (
        np.random.default_rng(0),
        itertools.count(),
        functools.partial(linen.Dense, kernel_init=from_numpy),
    )

    def drawn_before(module, x):
        first = jnp.asarray(rng.normal(size=1))
        return x * module.param("w", lambda key: first)

    def with_statistics(module, x):
        mean = module.variable("batch_stats", "mean", from_numpy, None, (1,))
        return (x - mean.value) * module.param("w", from_numpy, (1,))

    def init(key):
        return {"w": from_numpy(key, (1,))}

    forwards = {
        "numpy": lambda module, x: x * module.param("w", lambda key: jnp.asarray(np.random.randn(1))),
        "python": lambda module, x: x * module.param("w", lambda key: jnp.full(1, random.random())),
        "unseeded": lambda module, x: x * module.param("w", lambda key: jnp.full(1, np.random.default_rng().normal())),
        "counted seeds": lambda module, x: x * module.param("w", lambda key: jnp.full(1, 1.0 * next(seeds))),
        "drawn before": drawn_before,
        "statistics": with_statistics,
        "keyword": lambda module, x: linen.Dense(1, kernel_init=from_numpy)(x),
        "constant": lambda module, x: linen.Dense(1, bias_init=linen.initializers.constant(rng.normal()))(x),
        "partial": lambda module, x: dense(1)(x),
        "local partial": lambda module, x: functools.partial(linen.Dense, kernel_init=from_numpy)(1)(x),
        "partial of a partial": lambda module, x: functools.partial(
            linen.Dense, kernel_init=functools.partial(from_numpy)
        )(1)(x),
        "wrapped field": lambda module, x: Wrapping(kernel_init=from_numpy)(x),
        "own layer": lambda module, x: Layer(initializer=from_numpy)(x),
    }
    modules = {name: compact(forward) for name, forward in forwards.items()}
    modules |= {"field": linen.Dense(1, kernel_init=from_numpy), "own field": Layer(), "setup": WithSetup()}
    return {
        **{name: functools.partial(models.from_linen, module, jnp.ones((1, 1))) for name, module in modules.items()},
        "own init": lambda: models.from_pair(init, lambda w, x: x * w["w"]),
        "apply of linen": lambda: models.from_pair(lambda key: Layer().init(key, jnp.ones((1, 1))), Layer().apply),
        "nnx": lambda: models.from_nnx(lambda rngs: nnx.Linear(1, 1, kernel_init=from_numpy, rngs=rngs)),
    }


def trace_training(model):
    work = local.full_batch(lambda w, x, key, real: model.apply(w, x[:, None], key)[:, 0], optax.sgd(0.5))
    method, sampler = algorithms.fedavg(work), sampling.full(steps=work.steps)
    state = jax.eval_shape(lambda: method.init(model.init(KEY)))
    jax.eval_shape(lambda state: run.scan_rounds(method, sampler, POPULATION, state, KEY, rounds=2), state)


@pytest.mark.parametrize("name", with_initialisers())
def test_an_initialiser_may_draw_on_the_host(name):
    with jax.numpy_rank_promotion("allow"):
        trace_training(with_initialisers()[name]())


@pytest.mark.parametrize(
    "forward",
    [
        lambda module, x: x * module.param("w", from_numpy, (1,)) + np.random.normal(),
        lambda module, x: linen.Dense(1, kernel_init=from_numpy)(x + np.random.normal()),
        lambda module, x: linen.Sequential([Layer(), lambda x: x + np.random.normal()])(x),
        lambda module, x: linen.RNN(linen.GRUCell(1, carry_init=from_numpy))(x[:, None])[:, 0],
        lambda module, x: jax.lax.scan(lambda c, _: (c, c), init=np.random.normal(), length=1)[0] * Layer()(x),
        lambda module, x: NoisyLayer(noise_init=from_numpy)(Layer()(x)),
    ],
    ids=["output", "input", "layer", "carry", "scan", "called field"],
)
def test_a_draw_beside_an_initialiser_is_refused(forward):
    with pytest.raises(ValueError, match="draws from a generator"), jax.numpy_rank_promotion("allow"):
        trace_training(models.from_linen(compact(forward), jnp.ones((1, 1))))


class Noise(NamedTuple):
    z_init: Any


class Shifted(linen.Module):
    z_init: Any

    def __call__(self, x):
        return x + self.z_init


LIKE_INITIALISERS = {
    "default": lambda x: x + {"x": x}.get("noise", np.random.normal()),
    "field": lambda x: x + Noise(z_init=np.random.normal()).z_init,
    "function in a field": lambda x: x + Noise(z_init=lambda: np.random.normal()).z_init(),
    "field of a layer": lambda x: Shifted(z_init=np.random.normal()).apply({}, x),
    "shape": lambda x: x / jnp.ones(3)[: np.random.randint(1, 3)].shape[0],
    "size": lambda x: x * np.flatnonzero(np.random.rand(20) < 0.5).size,
    "ones": lambda x: x * jnp.ones_like(np.flatnonzero(np.random.rand(20) < 0.5)).sum(),
}


@pytest.mark.parametrize("name", LIKE_INITIALISERS)
def test_a_draw_that_reaches_a_result_by_a_default_a_field_or_a_shape_is_refused(name):
    with pytest.raises(ValueError, match="draws from a generator"):
        trace(LIKE_INITIALISERS[name])


def made_and_initialised(x):
    layer, ones = linen.Dense(1, kernel_init=from_numpy, use_bias=False), jnp.ones((1, 1))
    return x * layer.apply(layer.init(KEY, ones), ones)


def perturbed(x, noise_init):
    return x + noise_init(None, ())


LAYER, ONES = Layer(), np.ones((1, 1), "float32")
INITIALISED = {
    "init": lambda x: x * LAYER.init(KEY, ONES)["params"]["w"],
    "init_with_output": lambda x: x * LAYER.init_with_output(KEY, ONES)[0],
    "named layer": made_and_initialised,
    "nnx": lambda x: x * nnx.Linear(1, 1, kernel_init=from_numpy, rngs=nnx.Rngs(0))(ONES),
    "partial": lambda x: functools.partial(perturbed, noise_init=from_numpy)(x),
}


@pytest.mark.parametrize("name", INITIALISED)
def test_an_initialiser_that_runs_in_each_round_is_refused(name):
    with pytest.raises(ValueError, match="draws from a generator"), jax.numpy_rank_promotion("allow"):
        trace(INITIALISED[name])


@pytest.mark.parametrize(
    "function",
    [
        lambda x: x + noise_or_fresh(np.random.default_rng(0)),
        lambda x, seed=0: x + (np.random.default_rng() if seed is None else np.random.default_rng(seed)).normal(),
        lambda x: x + (lambda rng: rng or np.random.default_rng())(np.random.default_rng(0)).normal(),
    ],
    ids=["statement", "expression", "or"],
)
def test_a_generator_without_a_seed_that_is_only_a_fallback_is_allowed(function):
    with _purity.tracing(function):
        assert jax.jit(function)(0.0) == pytest.approx(np.random.default_rng(0).normal())


def test_a_function_may_read_what_its_caller_has_stored():
    held = types.SimpleNamespace(key=None)

    def apply(x):
        held.key, own = jax.random.split(held.key)
        return x + jax.random.normal(own)

    def loss(x):
        held.key = jax.random.key(0)
        return apply(x)

    with _purity.tracing(apply, loss):
        jax.eval_shape(loss, 1.0)


@pytest.mark.parametrize(
    "function", [np.median, float, lambda x: x.item(), lambda x: 1 if x > 0 else 0, lambda x: x[None][x[None] > 0]]
)
def test_the_need_of_a_value_is_explained_in_one_line(function):
    def median(mean, params, state, server):
        return function(mean), state

    with pytest.raises(jax.errors.JAXTypeError, match=r"^`.+` .*test_purity.py:\d+ needs the value .*in_python") as e:
        trace_run(algorithms.build(WORK, update=median))
    assert "`update`" in str(e.value)
    assert "\n" not in str(e.value)


def trace_run(method, sampler=None):
    sampler, state = sampler or sampling.full(steps=WORK.steps), method.init(jnp.zeros(()))
    jax.eval_shape(lambda: run.scan_rounds(method, sampler, POPULATION, state, KEY, rounds=2))


def places(f):
    """Runs with a function of one array in each place."""
    transform = optax.GradientTransformation(lambda params: (), lambda g, state, params=None: (f(g), state))
    fedavg, full = algorithms.fedavg(WORK), sampling.full(steps=WORK.steps)

    def update(mean, params, state, server):
        return f(params), state

    return {
        "loss": lambda: trace_run(algorithms.fedavg(local.full_batch(lambda w, x, key: f(w - x), optax.sgd(0.5)))),
        "optimizer": lambda: trace_run(algorithms.fedavg(local.full_batch(squares, optax.chain(transform)))),
        "server": lambda: trace_run(algorithms.federated(WORK, server=transform)),
        "down": lambda: trace_run(algorithms.build(WORK, down=lambda params, state, i: f(params))),
        "update": lambda: trace_run(algorithms.build(WORK, state=lambda params: 0, update=update)),
        "sampler": lambda: trace_run(fedavg, lambda *given: full(*given)._replace(weight=f(jnp.ones(2)))),
        "round": lambda: trace_run(core.Algorithm(lambda w: w, lambda w, cohort, key: (f(w), {}), lambda w: w)),
        "exchange": lambda: rounds_of(lambda w, state, server: server.ask_clients(lambda got, client: f(got), w)),
        "metrics": lambda: run.evaluate(lambda w, x: {"x": (f(x), jnp.ones(x.shape))}, 0.0, jnp.ones(2)),
    }


@pytest.mark.parametrize("place", places(None))
@pytest.mark.parametrize(("cases", "name"), [(draws, "numpy"), (states, "flag")])
def test_the_rule_holds_for_each_function_of_a_run(place, cases, name):
    with pytest.raises(ValueError, match=r"test_purity.py:\d+ (draws|reads)"):
        places(cases()[name])[place]()


def rounds_in_python(function):
    rounds_of(lambda params, state, server: (function(params), state))


def rounds_of(round):
    method = algorithms.in_python(round, WORK)
    state, cohort = method.init(0.0), core.make_cohort(POPULATION, jnp.arange(2), steps=WORK.steps)
    for _ in range(2):
        state, _ = method.round(state, cohort, KEY)


@pytest.mark.parametrize(
    ("cases", "name", "words"),
    [(states, "listed", "`history`.*`state`"), (states, "previous", "`last`"), (draws, "bound", "`draw`.*server.rng")],
)
def test_a_round_in_python_may_keep_nothing_outside_its_state(cases, name, words):
    with pytest.raises(ValueError, match=words):
        rounds_in_python(cases()[name])


@pytest.mark.parametrize(("cases", "name"), [(draws, "numpy"), (allowed, "counted"), (allowed, "memo")])
def test_a_round_in_python_may_draw_log_and_cache(cases, name):
    rounds_in_python(cases()[name])


def test_pytorch_may_be_scratch_space_but_neither_draw_nor_keep_momentum():
    torch = pytest.importorskip("torch")
    net = torch.nn.Linear(1, 1, bias=False)
    kept = torch.optim.SGD(net.parameters(), 0.1, momentum=0.9)

    def trained(w):
        net.load_state_dict({"weight": torch.full((1, 1), float(w))})
        net(torch.ones(1)).sum().backward()
        torch.optim.SGD(net.parameters(), 0.1).step()
        return net.weight.item()

    def with_momentum(w):
        trained(w)
        kept.step()
        return net.weight.item()

    def never_loaded(w):
        net(torch.ones(1)).sum().backward()
        torch.optim.SGD(net.parameters(), 0.1).step()
        return w

    rounds_in_python(trained)
    for function, name in ((with_momentum, "`kept`"), (never_loaded, "`net`")):
        with pytest.raises(ValueError, match=name):
            rounds_in_python(function)
    with pytest.raises(ValueError, match="draws from a generator"):
        trace(lambda x: x + torch.randn(1).numpy())
    weights, normal = functools.cache(lambda: torch.randn(1).numpy()), jax.random.normal
    trace(lambda x: x * weights() + normal(KEY, (1,)))
