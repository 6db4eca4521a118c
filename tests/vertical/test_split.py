"""Networks cut between parties."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.float64 import enable_x64

from jfed import algorithms, compress, data, local, mesh, models, run, sampling, statistics, vertical
from jfed.clients import lanes

KEY = jax.random.key(0)
PARTIES = {"left": models.mlp(4, 8, 3), "right": models.mlp(3, 5)}
HEAD = models.mlp(8, 6, 2)
RNG = np.random.default_rng(0)
ROWS = {
    "left": RNG.normal(size=(48, 4)).astype(np.float32),
    "right": RNG.normal(size=(48, 3)).astype(np.float32),
    "y": RNG.integers(0, 2, 48).astype(np.int32),
}


@functools.cache
def first():
    """Parameters for any network of PARTIES and HEAD, drawn in numpy."""
    rng, shapes = np.random.default_rng(1), jax.eval_shape(vertical.split(PARTIES, HEAD).init, KEY)
    return jax.tree.map(lambda x: rng.standard_normal(x.shape, np.float32) / 2, shapes)


def trained(loss, params, method=algorithms.centralised, clients=1, rounds=3):
    work = local.sgd(loss, optax.sgd(0.05, momentum=0.5), batch_size=5)
    algorithm = method(work, client_map=lanes(1))
    population = data.population(ROWS, [48 // clients] * clients)
    state, _ = run.scan_rounds(
        algorithm, sampling.full(steps=work.steps), population, algorithm.init(params), KEY, rounds=rounds
    )
    return algorithm.params(state)


def whole(params, batch, key):
    """The same network without a border, written as one function."""
    left, right = (PARTIES[name].apply(params["parties"][name], batch[name]) for name in PARTIES)
    logits = HEAD.apply(params["head"], jnp.concatenate([left, right], 1))
    return optax.softmax_cross_entropy_with_integer_labels(logits, batch["y"])


def test_the_gradient_is_that_of_the_network_in_one_place():
    net = vertical.split(PARTIES, HEAD)
    params = first()
    one, other = (
        jax.jit(jax.grad(lambda params, loss=loss: jnp.sum(loss(params, ROWS, KEY))))(params)
        for loss in (net.loss, whole)
    )
    jax.tree.map(np.testing.assert_array_equal, one, other)


@pytest.mark.slow
@pytest.mark.parametrize("method", [algorithms.centralised, algorithms.fedavg])
def test_parties_train_the_network_that_one_place_does(method):
    net = vertical.split(PARTIES, HEAD)
    params = first()
    clients = 1 if method is algorithms.centralised else 4  # with many clients it is SplitFed V1
    one, other = (trained(loss, params, method, clients) for loss in (net.loss, whole))
    jax.tree.map(np.testing.assert_array_equal, one, other)


def test_codes_cross_in_both_directions_and_are_counted():
    rule = vertical.coded(compress.quantize(4))
    net = vertical.split(PARTIES, HEAD, crossing=vertical.Crossing(up=rule, down=rule))
    plain = vertical.split(PARTIES, HEAD)
    params = first()
    assert vertical.nbytes(plain, params, ROWS)["right"] == {"up": 4 * 48 * 5, "down": 4 * 48 * 5}
    assert vertical.nbytes(net, params, ROWS)["right"] == {"up": 48 * 5 // 2 + 8, "down": 48 * 5 // 2 + 8}


def test_what_cannot_work_is_refused_in_one_line():
    with pytest.raises(ValueError, match="no party may be named 'y'"):
        vertical.split({"y": HEAD}, HEAD)
    images = models.from_pair(lambda key: (), lambda params, x: x[:, None])
    net = vertical.split({"left": images}, HEAD)
    with pytest.raises(ValueError, match=r"split\('left'\): its network returns \[48, 1, 4\]; flatten"):
        jax.eval_shape(lambda: net.loss(net.init(KEY), ROWS, KEY))
    net = vertical.split(PARTIES, HEAD)
    with pytest.raises(ValueError, match="present=.'rigth'"):
        net.apply((), ROWS, None, {"rigth": False})
    for seconds, message in (
        ({"left": 1.0}, "no entry for right"),
        ({"left": 1, "right": 1, "head": 1}, "the parties are"),
    ):
        with pytest.raises(ValueError, match=message):
            vertical.vafl(net, optax.sgd(0.1), examples=ROWS, seconds=seconds).init(first())
    with pytest.raises(ValueError, match="a party cannot have this name"):
        vertical.matching.join_tables({"y": (["a"], np.ones((1, 2)))}, (["a"], np.zeros(1)))


@pytest.mark.slow
def test_running_statistics_are_replaced_and_not_descended():
    def apply(params, x, key=None):
        if key is None:
            return x - params["mean"].value[None]
        return statistics.measure(x - jnp.mean(x, 0, keepdims=True), params["mean"].value, jnp.mean(x, 0))

    network = models.Model(lambda key: {"mean": statistics.Running(jnp.zeros(3))}, apply)
    net = vertical.split({"right": network}, models.mlp(3, 2))
    mean = ROWS["right"].mean(0)
    for method in (
        vertical.fedbcd(net, optax.sgd(0.01), steps=2),
        vertical.vafl(net, optax.sgd(0.01), examples=ROWS, seconds={"right": 1.0}),
    ):
        state, _ = jax.jit(method.round)(method.init(net.init(KEY)), ROWS | {"row": np.arange(48)}, KEY)
        np.testing.assert_allclose(method.params(state)["parties"]["right"]["mean"].value, mean, atol=1e-5)


def test_training_in_half_precision_warns():
    net, sgd, seconds = vertical.split(PARTIES, HEAD), optax.sgd(0.1), {"right": 1.0, "left": 1.0}
    for method in (vertical.fedbcd(net, sgd), vertical.vafl(net, sgd, examples=ROWS, seconds=seconds)):
        state = jax.eval_shape(method.init, optax.tree.cast(first(), jnp.bfloat16))
        with pytest.warns(UserWarning, match="half precision"):
            jax.eval_shape(method.round, state, ROWS | {"row": np.arange(48)}, KEY)


def linear_parties(criterion):
    """Logistic regression over both parties' columns: each adds its part of the logits."""

    def part(columns):
        return models.from_pair(lambda key: jnp.zeros((columns, 2)), lambda w, x: x @ w)

    head = models.from_pair(lambda key: jnp.zeros(2), lambda b, x: x[:, :2] + x[:, 2:] + b[None])
    return vertical.split({"left": part(4), "right": part(3)}, head, criterion=criterion)


def test_the_loss_under_encryption_is_that_of_logistic_regression_near_0():
    y = jnp.array([0, 1])

    def at(criterion, z):
        return jnp.sum(criterion(jnp.stack([jnp.zeros(2), jnp.full(2, z)], 1), y) * jnp.array([1.0, 2.0]))

    @functools.partial(jax.jit, static_argnums=0)
    def derivatives(criterion):
        return jnp.stack([f(criterion, 0.0) for f in (at, jax.grad(at, 1), jax.grad(jax.grad(at, 1), 1))])

    exact = derivatives(optax.softmax_cross_entropy_with_integer_labels)
    np.testing.assert_allclose(derivatives(vertical.taylor), exact, rtol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("criterion", [optax.softmax_cross_entropy_with_integer_labels, vertical.taylor])
def test_linear_parties_are_a_regression_in_one_place(criterion):
    with enable_x64(True):
        rows = {name: jnp.asarray(x, float if name != "y" else int) for name, x in ROWS.items()}
        columns = jnp.concatenate([rows["left"], rows["right"]], axis=1)
        net = linear_parties(criterion)

        def one_place(params):
            return jnp.mean(criterion(columns @ params[0] + params[1][None], rows["y"]))

        def apart(params):
            return jnp.mean(net.loss(params, rows, KEY))

        def descended(loss, params):
            step = jax.jit(lambda p: jax.tree.map(lambda x, g: x - 0.5 * g, p, jax.grad(loss)(p)))
            for _ in range(300):
                params = step(params)
            return params

        whole = descended(one_place, (jnp.zeros((7, 2)), jnp.zeros(2)))
        found = descended(apart, net.init(KEY))
        joined = jnp.concatenate([found["parties"]["left"], found["parties"]["right"]])
        np.testing.assert_allclose(joined, whole[0], rtol=0, atol=1e-12)
        np.testing.assert_allclose(found["head"], whole[1], rtol=0, atol=1e-12)
        assert joined.dtype == np.float64 and float(jnp.max(jnp.abs(joined))) > 0.1


def exchanged(steps, rounds=1):
    """The loss before each exchange over all rows."""
    net = vertical.split(PARTIES, HEAD)
    method = vertical.fedbcd(net, optax.sgd(0.1), steps=steps)
    state, losses = method.init(net.init(KEY)), []
    for _ in range(rounds):
        state, metrics = jax.jit(method.round)(state, ROWS, KEY)
        losses.append(float(metrics["loss"]))
    return losses


def test_one_local_step_an_exchange_and_parties_that_take_the_same_time_train_plainly():
    inexact = vertical.Crossing(down=lambda g, *rest: g + 0.1)  # as codes, also of rows that a party lacks
    net, sgd = vertical.split(PARTIES, HEAD, crossing=inexact, absence=0.2), optax.sgd(0.1)
    rows, seconds = ROWS | {"present": {"right": np.arange(48) % 3 > 0}}, {"right": 1.0, "left": 1.0}
    params = first()
    gradient = jax.jit(jax.grad(lambda params: jnp.sum(net.loss(params, rows, KEY))))(params)
    expected = jax.tree.map(lambda p, g: p - 0.1 * np.asarray(g) / 48, params, gradient)
    for method in (vertical.fedbcd(net, sgd, steps=1), vertical.vafl(net, sgd, examples=ROWS, seconds=seconds)):
        state, _ = jax.jit(method.round)(jax.jit(method.init)(params), rows | {"row": np.arange(48)}, KEY)
        jax.tree.map(
            lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-6), method.params(state), expected
        )


def test_methods_for_split_networks_return_the_parameters_to_evaluate():
    net, free = vertical.split(PARTIES, HEAD), optax.contrib.schedule_free_sgd(0.1, b1=0.5)
    params, seconds = first(), {"right": 1.0, "left": 2.0}
    for method in (vertical.fedbcd(net, free), vertical.vafl(net, free, examples=ROWS, seconds=seconds)):
        moved = jax.tree.map(lambda y: y + 1, params)  # half way to them
        found = jax.jit(method.params)(jax.jit(method.init)(params)._replace(params=moved))
        jax.tree.map(lambda x, y: np.testing.assert_allclose(x, y + 2, atol=1e-5), found, params)


@pytest.mark.slow
def test_several_local_steps_need_fewer_exchanges():
    one, five = exchanged(1, rounds=60), exchanged(5, rounds=30)
    assert five[-1] < one[-1]


@pytest.mark.slow
def test_a_head_that_trained_without_a_party_now_and_then_does_without_it():
    rng = np.random.default_rng(1)
    rows = {name: rng.normal(size=(600, width)).astype(np.float32) for name, width in (("left", 4), ("right", 3))}
    rows["right"] += 2  # so that zeros in place of the party's values mean something
    rows["y"] = (rows["left"][:, 0] + rows["right"][:, 0] > 2).astype(np.int32)

    def accuracies(absence):
        """With both parties, and without the right one."""
        net = vertical.split(PARTIES, HEAD, absence=absence)
        work = local.sgd(net.loss, optax.adam(0.01), batch_size=30)
        method = algorithms.centralised(work, client_map=lanes(1))
        state, _ = run.scan_rounds(
            method,
            sampling.full(steps=work.steps),
            data.population(rows, [600]),
            method.init(net.init(KEY)),
            KEY,
            rounds=15,
        )
        found = [net.apply(method.params(state), rows, None, {"right": there}).argmax(1) for there in (True, False)]
        return [float(np.mean(one == rows["y"])) for one in found]

    usual, robust = accuracies(0.0), accuracies(0.3)
    assert min(usual[0], robust[0]) > 0.9 and robust[1] > usual[1] + 0.05


def test_the_label_holder_sends_itself_nothing():
    rule = vertical.Crossing(up=lambda x, key: 0 * x, down=lambda g, *rest: 0 * g)
    net = vertical.split(PARTIES, HEAD, holder="left", crossing=rule)
    params = first()
    gradient = jax.jit(jax.grad(lambda params: jnp.mean(net.loss(params, ROWS, KEY))))(params)["parties"]
    moved = {name: any(np.asarray(x).any() for x in jax.tree.leaves(own)) for name, own in gradient.items()}
    assert moved == {"left": True, "right": False} and list(vertical.nbytes(net, params, ROWS)) == ["right"]


def test_networks_are_told_which_rows_fill_a_batch():
    def apply(w, x, key=None, real=None):
        return x @ w if real is None else (x - jnp.mean(x, 0, where=real[:, None], keepdims=True)) @ w

    network = models.Model(lambda key: jnp.ones((3, 2)), apply)
    net = vertical.split({"right": network}, models.from_pair(lambda key: (), lambda params, x: x))
    real = np.arange(48) < 40
    loss = jax.jit(lambda right: net.loss(net.init(KEY), ROWS | {"right": right}, KEY, real))
    one, other = (np.asarray(loss(ROWS["right"] + np.float32(by) * ~real[:, None])) for by in (0, 100))
    np.testing.assert_allclose(one[:40], other[:40], rtol=1e-6)


def test_the_programs_of_the_parties_give_the_gradient_of_the_whole():
    noisy = vertical.Crossing(up=vertical.coded(compress.quantize(8)), down=vertical.isotropic(0.1))
    net = vertical.split(PARTIES, HEAD, holder="left", crossing=noisy, absence=0.2)
    params = first()

    @jax.jit
    def apart(params):
        message = net.send("right", params["parties"]["right"], ROWS["right"], KEY)
        own = {"head": params["head"], "parties": {"left": params["parties"]["left"]}}
        losses, gradient, back = net.answer(own, {"left": ROWS["left"], "y": ROWS["y"]}, {"right": message}, KEY)
        gradient["parties"]["right"] = net.learn("right", params["parties"]["right"], ROWS["right"], back["right"], KEY)
        return jnp.sum(losses), gradient

    expected = jax.jit(jax.value_and_grad(lambda params: jnp.sum(net.loss(params, ROWS, KEY))))(params)
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, rtol=1e-5, atol=1e-6), apart(params), expected)


@pytest.mark.parametrize("down", cases(vertical.coded(compress.quantize(4)), further=[vertical.isotropic(1.0)]))
def test_a_row_that_a_party_lacks_says_nothing_to_it(down):
    """Codes of 0 need not be 0."""
    net = vertical.split(PARTIES, HEAD, crossing=vertical.Crossing(down=down))
    params, there = first(), np.arange(48) % 3 > 0

    @jax.jit
    def gradient(right):
        rows = ROWS | {"present": {"right": there}, "right": right}
        return jax.grad(lambda params: jnp.sum(net.loss(params, rows, KEY)))(params)

    jax.tree.map(np.testing.assert_array_equal, gradient(ROWS["right"]), gradient(ROWS["right"] * there[:, None]))
    apply = jax.jit(lambda there: net.apply(params, ROWS, None, {"right": there}))
    np.testing.assert_array_equal(*(np.asarray(apply(flags))[~there] for flags in (there, np.zeros(48, bool))))


def test_tables_are_joined_by_person():
    ids = [f"p{i}" for i in range(48)]
    apart = {
        "left": (ids[:30][::-1], ROWS["left"][:30][::-1]),
        "right": (ids[20:], ROWS["right"][20:]),
    }
    table = vertical.matching.join_tables(apart, (ids, ROWS["y"]))
    for name, there in (("left", slice(30)), ("right", slice(20, None))):
        np.testing.assert_array_equal(table[name][there], ROWS[name][there])
        assert table["present"][name].sum() == len(apart[name][0]) and table["present"][name][there].all()
    with pytest.raises(ValueError, match="occurs twice"):
        vertical.matching.join_tables({"left": (["a", "a"], ROWS["left"][:2])}, (ids, ROWS["y"]))


def test_a_split_network_is_evaluated_like_any_other():
    same = models.from_pair(lambda key: (), lambda params, x: x)
    net = vertical.split(dict.fromkeys(PARTIES, same), models.from_pair(lambda key: (), lambda params, x: x[:, 3:5]))
    params, there = {"parties": dict.fromkeys(PARTIES, ()), "head": ()}, np.arange(48) % 3 > 0
    found = run.evaluate(models.metrics(net), params, ROWS | {"present": {"right": there}}, batch_size=20)
    guesses = ROWS["left"][:, 3] < ROWS["right"][:, 0] * there  # by one column of each party
    np.testing.assert_allclose(found["accuracy"], np.mean(guesses == ROWS["y"]), rtol=1e-6)


ALIKE_ROWS = {"x": RNG.normal(size=(48, 4, 3)).astype(np.float32), "y": ROWS["y"]}


@pytest.mark.parametrize("devices", cases(2, further=[0, 4]))
def test_alike_parties_equal_parties_by_name(devices):
    network, head = models.mlp(3, 6, 2), models.mlp(8, 2)
    place = mesh.make((devices,), ("party",)) if devices else None
    rules = vertical.Crossing(up=vertical.coded(compress.quantize(8)))
    net = vertical.same_shape_parties(network, head, parties=4, mesh=place, crossing=rules)
    apart = vertical.split({str(i): network for i in range(4)}, head, crossing=rules)
    params, others = net.init(KEY), apart.init(KEY)
    rows = {str(i): ALIKE_ROWS["x"][:, i] for i in range(4)} | {"y": ALIKE_ROWS["y"]}
    found = jax.jit(jax.grad(lambda p: jnp.sum(net.loss(p, ALIKE_ROWS, KEY))))(params)
    expected = jax.jit(jax.grad(lambda p: jnp.sum(apart.loss(p, rows, KEY))))(others)
    for i in range(4):
        one = jax.tree.map(lambda x, i=i: np.asarray(x)[i], found["parties"])
        jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), one, expected["parties"][str(i)])
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), found["head"], expected["head"])
    assert vertical.nbytes(net, params, ALIKE_ROWS) == vertical.nbytes(apart, others, rows)
    if devices:
        assert all(len(x.sharding.device_set) == devices for x in jax.tree.leaves(params["parties"]))


def exchanges(seconds, count=12):
    """A network that does not wait, after some exchanges, and what they said."""
    net = vertical.split(PARTIES, HEAD, holder="left")
    method = vertical.vafl(net, optax.adam(0.01), examples=ROWS, seconds=seconds)
    state, said = method.init(first()), []
    rows = jax.tree.map(jnp.asarray, ROWS | {"row": np.arange(48)})
    for t in range(count):
        batch = jax.tree.map(lambda x, t=t: x[t % 4 * 12 :][:12], rows)
        state, metrics = jax.jit(method.round)(state, batch, KEY)
        said.append({name: float(value) for name, value in metrics.items()})
    return state, said


@pytest.mark.slow
def test_parties_that_take_the_same_time_train_plainly():
    net, optimizer = vertical.split(PARTIES, HEAD, holder="left"), optax.adam(0.01)
    params = first()
    inner = optimizer.init(params)

    @jax.jit
    def step(params, inner, batch):
        gradient = jax.grad(lambda params: jnp.mean(net.loss(params, batch, KEY)))(params)
        updates, inner = optimizer.update(gradient, inner, params)
        return optax.apply_updates(params, updates), inner

    for t in range(12):
        params, inner = step(params, inner, jax.tree.map(lambda x, t=t: x[t % 4 * 12 :][:12], ROWS))
    state, said = exchanges({"right": 1.0, "left": 1.0})
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5), state.params, params)
    assert {row["parties"] for row in said} == {1.0}


def test_a_slow_party_is_not_waited_for():
    net = vertical.split(PARTIES, HEAD)
    shapes = jax.eval_shape(lambda: ROWS)
    method = vertical.vafl(net, optax.sgd(0.1), examples=shapes, seconds={"left": 1.0, "right": 2.5})
    rows = jax.tree.map(jnp.asarray, ROWS | {"row": np.arange(48)})
    states, said = [jax.jit(method.init)(first())], []
    for _ in range(7):
        state, metrics = jax.jit(method.round)(states[-1], rows, KEY)
        states.append(jax.device_get(state))
        said.append((float(metrics["seconds"]), int(metrics["parties"])))
    assert said == [(1.0, 1), (1.0, 1), (0.5, 1), (0.5, 1), (1.0, 1), (1.0, 2), (1.0, 1)]
    moved = [
        [bool(np.any(a["kernel"] != b["kernel"])) for a, b in zip(*both, strict=True)]
        for both in (
            [[state.params["parties"][name]["dense_0"] for name in ("left", "right")] for state in pair]
            for pair in zip(states[:-1], states[1:], strict=True)
        )
    ]
    assert moved == [[1, 0], [1, 0], [0, 1], [1, 0], [1, 0], [1, 1], [1, 0]]
    np.testing.assert_array_equal(states[2].last["right"], 0.0)  # nothing came from it yet
    np.testing.assert_array_equal(states[5].last["right"], states[3].last["right"])


def test_transfer_predicts_by_the_labels_that_the_other_party_has():
    """Equations 2 to 4 of the paper, of linear networks."""
    linear = models.from_pair(lambda key: jnp.ones((3, 2)) * jnp.array([[1.0, -0.5]]), lambda w, x: x @ w)
    net = vertical.transfer(linear, linear, gamma=0.1)
    rows, common = {"source": ROWS["left"][:, :3], "target": ROWS["right"], "y": ROWS["y"]}, np.arange(48) < 9
    losses, counts = jax.jit(net.loss)(net.init(KEY), rows | {"present": {"target": common}})
    w, sign = np.ones((3, 2)) * [[1.0, -0.5]], 2 * ROWS["y"] - 1
    u, v = rows["source"] @ w, rows["target"] @ w
    phi = (sign[:, None] * u).mean(0)
    expected = np.log1p(np.exp(-sign * (v @ phi))) + 0.1 * ((u - v) ** 2).sum(1)
    np.testing.assert_allclose(losses, np.where(common, expected, 0), rtol=1e-4)
    np.testing.assert_array_equal(counts, common)


@pytest.mark.slow
def test_a_party_without_labels_learns_from_people_in_common():
    rng = np.random.default_rng(2)
    hidden = rng.normal(size=(800, 2)).astype(np.float32)
    rows = {"source": hidden @ rng.normal(size=(2, 5)), "target": hidden @ rng.normal(size=(2, 4))}
    rows = {name: x.astype(np.float32) for name, x in rows.items()} | {"y": (hidden[:, 0] > 0).astype(np.int32)}
    common = np.arange(800) < 60
    net = vertical.transfer(models.mlp(5, 16, 4), models.mlp(4, 16, 4), gamma=0.01)
    work = local.full_batch(net.loss, optax.adam(0.02), chunk_size=400)
    method = algorithms.centralised(work, client_map=lanes(1))
    table = {name: x[:400] for name, x in rows.items()} | {"present": {"target": common[:400]}}
    state, _ = run.scan_rounds(
        method,
        sampling.full(steps=work.steps),
        data.population(table, [400]),
        method.init(net.init(KEY)),
        KEY,
        rounds=60,
    )
    params = method.params(state)
    phi = net.translator(params, table["source"], table["y"])
    guessed = net.apply(params, rows["target"][400:], phi).argmax(1)
    assert np.mean(guessed == rows["y"][400:]) > 0.85
