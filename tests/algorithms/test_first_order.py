"""The first-order methods equal plain loops in numpy, and keep the bounds of their theorems.

Notation of the papers: N clients, D parameters, K of them sent, W for omega.
"""

import functools
from types import SimpleNamespace

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.float64 import enable_x64

from jfed import algorithms, clients, compress, core, local, messages, problems, run, sampling

N, D, K, ROUNDS, MU = 4, 6, 2, 50, 0.05
W = D / K - 1
SIZES = np.array([5, 9, 7, 3])
RANDOM = np.random.default_rng(0)
X, Y = RANDOM.normal(size=(24, D)), RANDOM.choice([-1.0, 1.0], 24)
PARTS = np.split(X * Y[:, None], SIZES.cumsum()[:-1])
LOGISTIC = problems.logistic(core.Population({"x": X, "y": Y}, SIZES.cumsum() - SIZES, SIZES), MU)
LINKS = dict.fromkeys(("compressed_gd", "diana", "adiana", "marina", "dasha"), {"uplink": "rand_k:2"})
LINKS |= {"ef21": {"uplink": "top_k:2"}, "ef21_p": {"uplink": "rand_k:2", "downlink": "top_k:2"}, "scaffnew": {}}
THETA = 1 - (1 - K / D) ** 0.5


@pytest.fixture(autouse=True)
def float64():
    with enable_x64(True):
        yield


def step_sizes(L, each, mu):
    most, rms, p = max(each), np.mean(np.square(each)) ** 0.5, K / D
    return {
        "compressed_gd": 1 / (L + 2 * most * W / N),
        "diana": 1 / ((1 + 6 * W / N) * most),
        "adiana": min(1 / (2 * most), N / (64 * W * 4 * most)),
        "marina": min(1 / (L + rms * (2 * (1 - p) * W / (p * N)) ** 0.5), p / (2 * mu)),
        "dasha": min(1 / (L + rms * (40 * W * (2 * W + 1) / N) ** 0.5), 1 / (2 * mu * (2 * W + 1))),
        "ef21": min(1 / (L + rms * (2 * (1 - p)) ** 0.5 / THETA), THETA / (2 * mu)),
        "ef21_p": min(N / (160 * W * most), (N * p / W) ** 0.5 / (20 * rms), p / (100 * L), 1 / ((W + 1) * mu)),
        "scaffnew": 1 / most,
    }


def trained(name, problem, rounds, key, cohort=None, **given):
    """The last model, and the log with the problem's metrics of each round."""
    n, work = len(problem.population.size), local.gradient(problem.loss, chunk_size=6)
    given = {"constants": problem.constants, "client_map": clients.vectorised()} | LINKS[name] | given
    method = getattr(algorithms, name)(work, num_clients=n, **given)

    def round_fn(state, cohort, key):
        state, metrics = method.round(state, cohort, key)
        return state, metrics | problem.evaluate(method.params(state))

    sampler = sampling.full(steps=work.steps) if cohort is None else sampling.uniform(cohort, steps=work.steps)
    first = method.init(problem.init())
    state, log = run.scan_rounds(
        method._replace(round=round_fn), sampler, problem.population, first, key, rounds=rounds
    )
    return method.params(state), log


@functools.cache
def draws():
    """For each round: Rand-k's factors [N, D] of the uplink and of two further messages, and the server's numbers."""

    def of_round(t):
        key = jax.random.split(jax.random.fold_in(jax.random.key(0), t))[1]
        server, uplink = jax.random.fold_in(key, 2**31 - 1), jax.random.fold_in(key, 2**31 - 2)
        keys = jnp.stack([uplink, *(jax.random.fold_in(uplink, 2**31 - 2 - m) for m in (1, 2))])

        def factors(key, i):
            return compress.decode(compress.rand_k(k=K).update(jnp.ones(D), (), key=jax.random.fold_in(key, i))[0])

        each = jax.vmap(jax.vmap(factors, (None, 0)), (0, None))(keys, jnp.arange(N))
        return each, jax.random.uniform(server), jax.random.exponential(server)

    found = zip(*jax.device_get(jax.jit(jax.vmap(of_round))(jnp.arange(ROUNDS))), strict=True)
    return [SimpleNamespace(uplink=c[0], first=c[1], second=c[2], coin=u, wait=e) for c, u, e in found]


def gradients(x):
    points = zip(PARTS, np.broadcast_to(x, (N, D)), strict=True)
    return np.array([MU * own - a.T @ (1 / (1 + np.exp(a @ own))) / len(a) for a, own in points])


def top(v):
    return np.where(np.abs(v) >= np.sort(np.abs(v))[..., [-K]], v, 0)


def plain_compressed_gd(x, h, gamma):
    for draw in draws():
        x = x - gamma * (draw.uplink * gradients(x)).mean(0)
    return x


def plain_ef21(x, g, gamma):
    for _ in range(ROUNDS):
        g = g + top(gradients(x) - g)
        x = x - gamma * g.mean(0)
    return x


def plain_diana(x, h, gamma, down=lambda change: change):
    w = x
    for draw in draws():
        m = draw.first * (gradients(w) - h)
        x, h = x - gamma * (h + m).mean(0), h + m / (1 + W)
        w = w + down(x - w)
    return x


plain_ef21_p = functools.partial(plain_diana, down=top)


def adiana_rates(eta, mu):
    p = 1 / (2 * (1 + W))
    theta = min(0.25, (eta * mu / p) ** 0.5)
    gamma = eta / (2 * (theta + eta * mu))
    return p, theta, gamma, 1 - gamma * mu


def plain_adiana(y, h, eta):
    (p, theta, gamma, beta), z, w = adiana_rates(eta, MU), y, y
    for draw in draws():
        x = theta * z + 0.5 * w + (1 - theta - 0.5) * y
        new = x - eta * (draw.first * (gradients(x) - h) + h).mean(0)
        h = h + draw.second * (gradients(w) - h) / (1 + W)
        z, w, y = beta * z + (1 - beta) * x + gamma / eta * (new - x), y if draw.coin < p else w, new
    return y


def plain_marina(x, h, gamma):
    g = gradients(x).mean(0)
    for draw in draws()[1:]:
        x, old = x - gamma * g, x
        g = (gradients(x) if draw.coin < K / D else g + draw.first * (gradients(x) - gradients(old))).mean(0)
    return x - gamma * g


def plain_dasha(x, h, gamma):
    g = draws()[0].first * gradients(x)
    for draw in draws()[1:]:
        x, old = x - gamma * g.mean(0), x
        g = g + draw.first * (gradients(x) - gradients(old) - (g - gradients(old)) / (2 * W + 1))
    return x - gamma * g.mean(0)


def coins(p):
    return [coin for draw in draws() for coin in [False] * int(draw.wait / -np.log(1 - p)) + [True]]


def plain_scaffnew(x, h, gamma):
    p = (gamma * MU) ** 0.5
    for communicates in coins(p):
        own = x - gamma * (gradients(x) - h)
        x = own.mean(0) if communicates else own
        h = h + p / gamma * (x - own)
    return x


@pytest.mark.parametrize(
    "name", cases("marina", "scaffnew", "adiana", further=sorted(LINKS.keys() - {"marina", "scaffnew", "adiana"}))
)
def test_a_method_equals_its_plain_loop_and_counts_its_bytes_and_gradients(name):
    hessians = np.array([a.T @ a / (4 * len(a)) + MU * np.eye(D) for a in PARTS])
    gamma = step_sizes(np.linalg.norm(hessians.mean(0), 2), np.linalg.norm(hessians, 2, (1, 2)), MU)[name]
    expected = globals()[f"plain_{name}"](np.zeros(D), np.zeros((N, D)), gamma)
    x, log = jax.device_get(trained(name, LOGISTIC, ROUNDS, jax.random.key(0)))
    print(f"{name}: differs by {np.abs(x - expected).max():.1e}")
    np.testing.assert_allclose(x, expected, atol=1e-13, rtol=0)

    whole = {"scaffnew": ROUNDS, "marina": 1 + sum(draw.coin < K / D for draw in draws()[1:])}.get(name, 0)
    twice = 2 if name == "adiana" else 1
    assert log["traffic"].up[:, 0].sum() == whole * 8 * D + (ROUNDS - whole) * 9 * K * twice
    assert log["traffic"].down[-1, 0] == (9 * K if name == "ef21_p" else 8 * D * twice)
    calls = len(coins((gamma * MU) ** 0.5)) if name == "scaffnew" else ROUNDS * twice
    assert log["steps"].sum() == calls * np.ceil(SIZES / 6).sum()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "inverse"),  # for L = 2, L_rms = 5 and L_max = 7
    [
        ("ef21", 2 + 5 * (1 - K / D) ** 0.5 / THETA),
        ("marina", 2 + 5 * ((D / K - 1) * W / N) ** 0.5),
        ("dasha", 2 + 5 * (16 * W * (2 * W + 1) / N) ** 0.5),
        ("diana", 10 * 7 * (1 + W / N) ** 0.5 * (2 + W)),
    ],
)
def test_a_non_convex_problem_gets_the_step_size_of_its_own_theorem(name, inverse):
    constants = problems.Constants(2.0, np.array([1.0, 7.0, 1.0, 7.0]), 0.0, convex=False)
    _, log = trained(name, LOGISTIC, 1, jax.random.key(0), constants=constants)
    assert log["server"]["step_size"][0] == pytest.approx(1 / inverse)


def over_seeds(name, problem, rounds, **given):
    keys = jax.random.split(jax.random.key(1), 20)
    return jax.device_get(jax.jit(jax.vmap(lambda key: trained(name, problem, rounds, key, **given)[1]))(keys))


@pytest.mark.slow
@pytest.mark.parametrize("name", LINKS)
def test_the_mean_of_twenty_seeds_keeps_the_bound_of_the_theorem_in_every_round(name):
    problem = problems.quadratics(1 / MU, num_clients=N, dimension=D)  # mean |grad f_i(x*)|^2 = 1, and |x*|^2 = D
    a, y = problem.population.examples["x"].reshape(N, D, D), problem.population.examples["y"].reshape(N, D, 1)
    gap, squares = np.mean(y**2) / 2 - problem.minimum, np.sum((a.mT @ y / D) ** 2) / N
    gamma = step_sizes(1, [1], MU)[name]
    p, theta, momentum, beta = adiana_rates(gamma, MU)
    of_gap = 2 * momentum * beta / theta
    of_adiana = (D + 8 * momentum * gamma * W * (1 + W) * squares / (theta * N)) / of_gap + gap * (
        1 + (1 + theta) / (2 * p)
    )
    metric, first, rate = {
        "compressed_gd": ("squared_distance", D, gamma * MU),
        "diana": ("squared_distance", D + 4 * W * (1 + W) / N * gamma**2, min(gamma * MU, 0.5 / (1 + W))),
        "adiana": ("suboptimality", of_adiana, min(p / 8, (gamma * MU * p) ** 0.5 / 4)),
        "marina": ("suboptimality", gap, gamma * MU),
        "dasha": ("suboptimality", gap + gamma * (12 * W + 2) * W / N * squares, gamma * MU),
        "ef21": ("suboptimality", gap + gamma / THETA * (1 - K / D) * squares, gamma * MU),
        "ef21_p": ("squared_distance", D + 2 * gamma * (gap + 8 * gamma * W * (W + 1) / N), gamma * MU / 2),
        "scaffnew": ("squared_distance", D + 1 / MU, MU),
    }[name]
    rounds = 60 if name == "scaffnew" else min(int(15 / rate), 20_000)
    log = over_seeds(name, problem, rounds)
    steps = log["steps"].cumsum(1) / N if name == "scaffnew" else np.arange(1, rounds + 1)
    bound = first * (1 - rate) ** steps + (name == "compressed_gd") * 2 * gamma * W / (N * MU)
    ratio = (log[metric] / bound).mean(0)
    print(f"{name}: {rounds} rounds, at most {ratio.max():.4f} of the bound, {ratio[-1]:.1e} at the end")
    assert ratio.max() <= 1


@pytest.mark.slow
def test_compressed_gradient_descent_stalls_in_proportion_to_its_step_size_and_diana_does_not():
    problem = problems.quadratics(1 / MU, num_clients=N, dimension=D)
    runs = ("compressed_gd", 1), ("compressed_gd", 0.25), ("diana", 1)
    ends = [over_seeds(name, problem, 3000, step_multiple=m)["squared_distance"][:, -500:].mean() for name, m in runs]
    print("squared distances", ends)
    assert ends[0] > 0.1 and 3.5 < ends[0] / ends[1] < 5.5 and ends[2] < 1e-25


@pytest.mark.slow
@pytest.mark.parametrize(("name", "exponent"), [("scaffnew", 0.5), ("compressed_gd", 1.0)])
def test_communications_grow_as_a_power_of_the_condition_number(name, exponent):
    conditions, needed = [100, 1000, 10_000], []
    for condition in conditions:
        problem = problems.quadratics(condition, num_clients=N, dimension=D)
        log = over_seeds(name, problem, int(15 * condition**exponent), uplink=None)
        needed.append(1 + np.mean((log["squared_distance"] < 1e-6).argmax(1)))
    slope = np.polyfit(np.log(conditions), np.log(needed), 1)[0]
    print(name, needed, slope)
    assert slope == pytest.approx(exponent, abs=0.05)


@pytest.mark.parametrize("name", cases("ef21", further=["diana", "dasha"]))
def test_with_sampled_clients_and_an_unbiased_compressor_a_method_reaches_the_optimum(name):
    x, _ = trained(name, LOGISTIC, 3000, jax.random.key(0), cohort=2, uplink="rand_k:2", step_size=0.1)
    np.testing.assert_allclose(x, LOGISTIC.optimum, atol=1e-8)


@pytest.mark.slow
def test_marina_with_perm_k_is_gradient_descent_if_all_hessians_are_equal():
    problem = problems.quadratics(3, num_clients=3, dimension=D, hessian_heterogeneity=0)
    x, _ = trained(
        "marina", problem._replace(constants=problem.constants._replace(mu=0)), 8, jax.random.key(0), uplink="perm_k"
    )
    np.testing.assert_allclose(x, trained("compressed_gd", problem, 8, jax.random.key(0), uplink=None)[0], atol=1e-7)


def test_the_server_keeps_the_mean_of_all_shifts_if_only_some_clients_report():
    work = local.gradient(LOGISTIC.loss)
    method = algorithms.diana(work, num_clients=N, step_size=0.1, client_map=clients.lanes(1))
    cohort = core.make_cohort(LOGISTIC.population, np.array([0, 2]), steps=work.steps)
    state, _ = method.round(method.init(LOGISTIC.init()), cohort, jax.random.key(0))
    np.testing.assert_allclose(state.server, gradients(np.zeros(D))[[0, 2]].sum(0) / N)


def test_a_further_gradient_has_the_same_batch_unless_it_is_drawn_anew():
    def up(x, gradient, context, client):
        return {"same": client.gradient(x) - gradient, "other": client.gradient(x, draw=1) - gradient}

    def update(mean, x, state, server):
        return x, state, jax.tree.map(jnp.linalg.norm, mean)

    work = local.stochastic_gradient(LOGISTIC.loss, batch_size=2)
    method = algorithms.build(work, gradients=3, up=up, update=update, client_map=clients.lanes(1))
    cohort = core.make_cohort(LOGISTIC.population, np.arange(N), steps=work.steps)
    found = method.round(method.init(LOGISTIC.init()), cohort, jax.random.key(0))[1]["server"]
    assert found["same"] < 1e-15 and found["other"] > 0.01


@pytest.mark.parametrize(
    ("name", "given", "words"),
    [
        ("diana", {"uplink": "top_k:2"}, "needs an unbiased compressor"),
        ("ef21", {"uplink": "top_k:2+error_feedback"}, "has a state"),
        ("ef21", {"uplink": "sign"}, "no known delta"),
        ("dasha", {"constants": None}, "needs the constants"),
        ("dasha", {"step_size": "2x"}, "step_size='theory' and step_multiple=2"),
        ("marina", {"probability": 0}, "probability must lie"),
        ("scaffnew", {"constants": LOGISTIC.constants._replace(mu=0)}, "needs mu > 0"),
    ],
)
def test_what_a_theorem_does_not_cover_is_refused(name, given, words):
    with pytest.raises(ValueError, match=words):
        trained(name, LOGISTIC, 1, jax.random.key(0), **given)


def test_a_work_that_takes_local_steps_is_refused():
    with pytest.raises(ValueError, match="needs gradients"):
        algorithms.diana(local.full_batch(LOGISTIC.loss, optax.sgd(0.1)), num_clients=N, step_size=0.1)


@pytest.mark.parametrize("name", cases("diana", "marina", further=sorted(LINKS.keys() - {"diana", "marina"})))
@pytest.mark.filterwarnings("error")
def test_a_round_warns_of_a_smaller_cohort_than_the_method_or_its_theorem_needs(name):
    work = local.gradient(LOGISTIC.loss)
    given = {"constants": LOGISTIC.constants, "client_map": clients.vectorised()} | LINKS[name]
    method = getattr(algorithms, name)(work, num_clients=N, **given)

    def trace(size):
        cohort = core.make_cohort(LOGISTIC.population, np.arange(size), steps=work.steps)
        jax.eval_shape(lambda: method.round(method.init(LOGISTIC.init()), cohort, jax.random.key(0)))

    trace(N)
    words = "needs all clients" if name in ("marina", "scaffnew") else f"theorem is for all {N} clients"
    with pytest.warns(messages.JfedWarning, match=words):
        trace(N - 1)
