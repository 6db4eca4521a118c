"""A client in plain Python equals the built-in methods, takes the way of any client, and resumes to the same bits."""

import functools
import random
import sys
import types

import jax
import numpy as np
import optax
import pytest
from helpers import small_comparisons
from helpers.cases import cases
from helpers.plain_net import PARAMS, RATE
from helpers.python_rounds import averaging
from problem import CLIENTS, NET, POPULATION, close, cohort_of

from jfed import (
    aggregate,
    algorithms,
    availability,
    clients,
    compress,
    experiment,
    local,
    models,
    poisoning,
    privacy,
    report,
    run,
    sampling,
    systems,
)
from jfed.experiment._protections import checks

KEY, MU, BATCH = jax.random.key(1), 0.3, 4
LOSS = models.cross_entropy(NET)
WORK = local.sgd(LOSS, optax.sgd(RATE), batch_size=BATCH, epochs=2, shuffle=False)
SAMPLER = availability.dropout(availability.partial_work(sampling.uniform(4, steps=WORK.steps), 0.5, 2), 0.3)
sub = optax.tree.sub
gradient_of = jax.jit(jax.value_and_grad(lambda params, x, y: LOSS(params, {"x": x, "y": y}).mean()))


def descended(weights, dataset, steps, term=lambda weights: optax.tree.zeros_like(weights)):
    losses, starts = [], range(0, len(dataset), BATCH)
    for t in range(steps):
        x, y = dataset[starts[t % len(starts)] :][0][:BATCH], dataset.y[starts[t % len(starts)] :][:BATCH]
        loss, gradient = gradient_of(weights, x, y)
        weights = jax.tree.map(lambda w, g, more: np.asarray(w - RATE * (g + more)), weights, gradient, term(weights))
        losses += [loss] * len(y)
    return weights, {"loss": np.mean(losses)}


def plain(weights, dataset, steps):
    trained, metrics = descended(weights, dataset, steps)
    return trained, None, metrics


def proximal(weights, dataset, steps):
    return descended(weights, dataset, steps, lambda now: optax.tree.scale(MU, sub(now, weights)))[0]


def with_control(weights, dataset, steps, context, state):
    own = state.get("control", optax.tree.zeros_like(weights))
    trained, _ = descended(weights, dataset, steps, lambda _: sub(context, own))
    change = sub(optax.tree.scale(1 / (steps * RATE), sub(weights, trained)), context)
    state["control"] = optax.tree.add(own, change)
    return trained, {"control": change}


def scaffold(work, num_clients, **options):
    def round(params, c, server):
        replies = server.train_clients(params, c, compressed=("weights", "control"))  # each with draws of its own
        mean = server.mean(replies, [1] * len(replies))
        return mean["weights"], optax.tree.add_scale(c, len(replies) / num_clients, mean["control"])

    return algorithms.in_python(round, work, state=optax.tree.zeros_like, client=with_control, **options)


PAIRS = {
    "fedavg": (functools.partial(algorithms.eager, plain), algorithms.fedavg),
    "fedprox": (functools.partial(algorithms.eager, proximal), functools.partial(algorithms.fedprox, mu=MU)),
    "scaffold": (scaffold, algorithms.scaffold),
}
BAD = poisoning.attackers(5)
FLIPPED = poisoning.Attack(
    batch=lambda batch, _: batch.examples | {"y": 2 - batch.examples["y"]},
    update=lambda change, _: optax.tree.scale(-2.0, change),
)
OPTIONS = {
    "nothing": (WORK, {}),
    "an uplink": (WORK, {"uplink": compress.error_feedback(compress.top_k(0.3))}),
    "a random uplink": (WORK, {"uplink": compress.rand_k(0.5)}),
    "attacks and a defence": (
        poisoning.malicious(WORK, BAD, FLIPPED),
        {"aggregator": aggregate.attacked(aggregate.norm_clipping(0.2), aggregate.ipm(2.0), poisoning.attackers(2))},
    ),
    "poisoning": (poisoning.malicious(WORK, BAD, FLIPPED), {}),
    "all three": (
        poisoning.malicious(WORK, BAD, FLIPPED),
        {"uplink": compress.top_k(0.5), "aggregator": aggregate.median()},
    ),
    "all three, on data and messages": (
        poisoning.malicious(WORK, BAD, FLIPPED._replace(update=None)),
        {
            "uplink": compress.error_feedback(compress.top_k(0.5)),
            "aggregator": aggregate.attacked(aggregate.median(), aggregate.ipm(2.0), poisoning.attackers(4)),
        },
    ),
    "a secure sum": (WORK, {"summed_as": privacy.fixed_point()}),
    "central DP": (WORK, {"summed_as": privacy.gaussian(clip=0.5, noise=0.1, clients=4)}),
    "local DP": (WORK, {"uplink": privacy.local_gaussian(clip=0.5, noise=0.1)}),
}


def trained(method, rounds=4, sampler=SAMPLER):
    return run.scan_rounds(method, sampler, POPULATION, method.init(PARAMS), KEY, rounds=rounds)


def by_client(traffic):
    return [np.bincount(np.minimum(traffic.ids, CLIENTS).ravel(), np.ravel(x), CLIENTS + 1) for x in traffic[1:3]]


def assert_equal_methods(own, built_in, **options):
    (state, log), (expected, of_built_in) = trained(own, **options), trained(built_in, **options)
    close(own.params(state), built_in.params(expected), 1e-5)
    np.testing.assert_array_equal(by_client(log["traffic"]), by_client(of_built_in["traffic"]))
    np.testing.assert_array_equal(log["reports"], of_built_in["reports"])
    return log, of_built_in


FURTHER = [("fedavg", name) for name in OPTIONS if name not in ("all three", "central DP")]
FURTHER += [("fedprox", "all three"), ("fedprox", "all three, on data and messages")]
FURTHER += [("scaffold", name) for name in ("nothing", "an uplink", "a random uplink")]
FURTHER += [("scaffold", "all three, on data and messages")]


@pytest.mark.filterwarnings("ignore:scaffold.*drift apart")
@pytest.mark.parametrize(
    ("method", "beside"), cases(("fedavg", "all three"), ("fedavg", "central DP"), further=FURTHER)
)
def test_it_equals_the_built_in_method_with_equal_bytes(method, beside):
    (own, built_in), (work, options) = PAIRS[method], OPTIONS[beside]
    options = options | {"num_clients": CLIENTS}
    sampler = availability.dropout(sampling.uniform(4, steps=WORK.steps), 0.3) if beside == "central DP" else SAMPLER
    methods = own(work, **options), built_in(work, client_map=clients.lanes(1), **options)
    log, expected = assert_equal_methods(*methods, sampler=sampler)
    if (method, beside) == ("fedavg", "nothing"):
        assert np.isfinite(log["loss"]).any() and np.array_equal(log["steps"], expected["steps"])


@pytest.mark.slow
def test_a_downlink_and_a_deadline_act_as_on_the_built_in_method():
    fleet = systems.phones(jax.random.key(0), CLIENTS)

    def wrapped(method):
        method = algorithms.compressed_downlink(method, compress.quantize(4), num_clients=CLIENTS)
        return systems.clocked(method, fleet, batch_size=BATCH, deadline=3.0)

    log, expected = assert_equal_methods(*(wrapped(make(WORK)) for make in PAIRS["fedavg"]))
    np.testing.assert_allclose(log["seconds"], expected["seconds"], rtol=1e-5)


class Counting:
    """Its attributes grow, and hold generators and objects."""

    def __init__(self, id, dataset):
        self.rng, self.seen, self.dataset, self.shift = np.random.default_rng(id), [], dataset, lambda x: x + id

    def fit(self, weights, state):
        self.seen.append(self.rng.choice(self.dataset.y, self.rng.integers(1, 5)))
        state["sum"] = state.get("sum", 0.0) + np.random.rand() + random.random()
        weights["head"]["b"] += 0.01 * self.shift(sum(map(sum, self.seen)) + state["sum"])
        return weights, None, {"seen": len(self.seen)}


def test_a_resumed_run_has_the_same_bits_and_each_client_its_own_attributes(tmp_path):
    def recorded(folder, rounds):
        method, opened = algorithms.eager(Counting, WORK), report.open_run(tmp_path / folder, {}, resume=True)
        given = method, sampling.full(steps=WORK.steps), POPULATION, PARAMS, KEY
        return list(experiment.record(opened, *given, rounds=rounds))[-1]

    recorded("parts", 2)
    (row, resumed), (_, whole) = recorded("parts", 4), recorded("whole", 4)
    np.testing.assert_equal(jax.device_get(resumed), jax.device_get(whole))
    assert row["train_seen"] == 4
    method = algorithms.eager(Counting, WORK, personal=lambda weights, _, state, id: state["seen"])
    rng, labels = np.random.default_rng(3), POPULATION.examples["y"][POPULATION.start[3] :][: POPULATION.size[3]]
    seen = method.personal(trained(method, 3, sampling.full(steps=WORK.steps))[0], 3)
    np.testing.assert_equal(seen, [rng.choice(labels, rng.integers(1, 5)) for _ in range(3)])


class Stale:
    def __init__(self, weights):
        self.weights = weights

    def fit(self):
        return self.weights


def one_round(client, work=WORK, key=KEY, **options):
    method = algorithms.eager(client, work, **options)
    return method.round(method.init(PARAMS), cohort_of([0, 3, 8], work), key)


def test_draws_differ_by_client_and_key_and_clients_without_a_state_leave_none():
    drawn = []

    def client(weights):
        drawn.append(np.random.rand())
        return weights

    states = [one_round(client, key=jax.random.key(seed))[0] for seed in (0, 0, 1)]
    assert drawn[:3] == drawn[3:6] and len({*drawn}) == 6
    assert not any(states[0].at_clients.value.values())


def test_a_client_whose_weights_are_not_finite_is_dropped_and_keeps_its_state():
    def client(weights, id, state):
        state["trained"] = True
        return jax.tree.map(lambda x: x + (np.nan if id == 3 else 1), weights)

    state, log = one_round(client)
    close(state.params, jax.tree.map(lambda x: x + 1, PARAMS))
    assert (log["dropped"], log["reports"]) == (1, 2)
    assert sorted(state.at_clients.value["states of clients"]) == [0, 8]


def test_an_exception_names_client_and_round_and_begins_in_the_users_code():
    def client(weights, id):
        return {0: weights}[id]

    with pytest.raises(RuntimeError, match="client 3 failed in round 1 with KeyError") as raised:
        one_round(client)
    assert raised.value.__cause__.__traceback__.tb_frame.f_code is client.__code__


@pytest.mark.parametrize(
    ("client", "work", "match"),
    [
        (plain, privacy.private_examples(WORK, clip=1, noise=1, batch_size=BATCH), "DP-SGD clips.*privacy=local:8"),
        (plain, poisoning.malicious(WORK, BAD, poisoning.Attack(gradient=lambda g, _: g)), "needs the gradients"),
        (Stale, WORK, "only its constructor takes `weights`.*a method `fit` with the argument `weights`"),
        (lambda model: model, WORK, "`model` is not a name .* among weights, dataset"),
        (lambda net: net, WORK, "`net` needs a model of models.from_torch"),
        (lambda weights: None, WORK, "client 0 is refused in round 1: it returns None. Return its weights"),
        (lambda weights: (weights, {"mean": 1.0}), WORK, "returns further arrays, which its server cannot average"),
        (lambda weights: [weights["head"]["b"]], WORK, "returns weights whose number, names or shapes differ"),
        (lambda weights, state: state.update(file=open) or weights, WORK, "`state`.'file'. is a builtin"),
    ],
)
def test_what_it_cannot_honour_is_refused_with_a_fix(client, work, match):
    with pytest.raises(ValueError, match=match):
        one_round(client, work)


def test_a_client_that_cannot_straggle_is_refused():
    with pytest.raises(ValueError, match="does not read that number. Add the argument `steps`"):
        trained(algorithms.eager(lambda weights: weights, WORK))


def with_labels(weights, dataset):
    return weights, {"labels": dataset.y.astype(np.float32)}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("budget", "make"),
    [
        ("central:8", lambda work, **_: algorithms.eager(plain, work, summed_as=privacy.fixed_point())),
        ("local:8", lambda work, **_: algorithms.eager(plain, work, uplink=compress.top_k(0.5))),
        ("local:8", lambda work, **options: algorithms.in_python(averaging, work, client=with_labels, **options)),
    ],
)
@pytest.mark.filterwarnings("ignore:.*hardly any signal")
def test_a_budget_refuses_other_noise_and_more_than_the_model(budget, make):
    options = {"num_clients": 2, "rounds": 1, "seeds": 1, "test": 0.25, "out": None, "privacy": budget}
    with pytest.raises(ValueError, match="does not cover the clients' weights|no noise covers"):
        run.compare({"ours": make}, NET, POPULATION.examples, **options)


def test_a_client_that_keeps_something_outside_its_state_is_refused():
    visits = {}

    def client(weights, id):
        visits[id] = visits.get(id, 0) + 1
        return optax.tree.scale(visits[id], weights)

    with pytest.raises(ValueError, match=r"eager\(client\): it changes and reads `visits.*Keep it in `state`"):
        one_round(client)


def test_its_noise_does_not_rest_on_sampling_since_clients_may_have_a_state():
    def ours(work, **options):
        return algorithms.eager(plain, work, **options)

    options = {"train": POPULATION.examples, "test": 0.25, "model": NET, "num_clients": 8, "cohort": 2}
    cells = small_comparisons.cells_of({"fedavg": "fedavg", "ours": ours}, None, **options)
    assert [checks.has_client_state(cell) for cell in cells] == [False, True]


def test_a_round_in_which_all_clients_report_no_examples_is_refused(monkeypatch):
    class Empty:
        def __init__(self, dataset):
            del dataset

        def fit(self, parameters, config):
            return parameters, 0, {}

    monkeypatch.setitem(sys.modules, "flwr.client", types.SimpleNamespace(NumPyClient=Empty))
    with pytest.raises(ValueError, match="all clients of a round report 0 examples"):
        one_round(Empty)
