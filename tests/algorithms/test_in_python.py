"""A round in Python equals the built-in methods and plain loops, compiles once, and refuses what it cannot honour."""

import functools
import random

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers import plain_net
from helpers.plain_net import FIRST, MODEL_BYTES, PARAMS, RATE, WORK, check_close, vector
from helpers.python_rounds import averaging, fedavg, scaffold
from problem import CLIENTS, NET, POPULATION, SIZES, close, cohort_of, examples_of

from jfed import (
    aggregate,
    algorithms,
    availability,
    clients,
    compress,
    data,
    local,
    mesh,
    messages,
    models,
    poisoning,
    privacy,
    run,
    sampling,
    systems,
    tree,
)
from jfed._host import _machine
from jfed.algorithms._python import _aggregation, _clients

KEY = jax.random.key(1)
ONE = {"client_map": clients.lanes(1)}
in_python = functools.partial(algorithms.in_python, **ONE)
sub = optax.tree.sub
SAMPLER = sampling.uniform(4, steps=WORK.steps)
STRAGGLERS = availability.dropout(availability.partial_work(SAMPLER, 0.5, 2), 0.3)


def trained(method, sampler=STRAGGLERS, rounds=4, key=KEY, population=POPULATION):
    return run.scan_rounds(method, sampler, population, method.init(PARAMS), key, rounds=rounds)


def one_round(round, ids=(0, 3, 8), work=WORK, **options):
    method = in_python(round, work, NET, **options)
    return method.round(method.init(PARAMS), cohort_of(list(ids), work), KEY)


def by_client(traffic):
    return [np.bincount(np.minimum(traffic.ids, CLIENTS).ravel(), np.ravel(x), CLIENTS + 1) for x in traffic[1:3]]


KEEPING = local.sgd(models.cross_entropy(NET), optax.sgd(RATE, 0.5), batch_size=4, epochs=2, keep_optimizer=True)
FLIPPED = poisoning.malicious(
    WORK, poisoning.attackers(4), poisoning.Attack(update=lambda change, _: sub(change, PARAMS))
)
ATTACKED = aggregate.attacked(aggregate.norm_clipping(0.2), aggregate.ipm(2.0), poisoning.attackers(4))
CASES = {
    "fedavg": (fedavg, WORK, {}),
    "scaffold": (scaffold, WORK, {}),
    "uplink and kept optimizer": (fedavg, KEEPING, {"uplink": compress.error_feedback(compress.top_k(0.3))}),
    "attacks and a defence": (fedavg, FLIPPED, {"aggregator": ATTACKED}),
}


@pytest.mark.parametrize("name", CASES)
def test_it_equals_the_built_in_method_with_stragglers(name):
    own, work, options = CASES[name]
    pair = (make(work, num_clients=CLIENTS, **ONE, **options) for make in (own, getattr(algorithms, own.__name__)))
    (state, log), (expected, expected_log) = map(trained, pair)
    close(state.params, expected.params, 1e-6)
    for metric in ("loss", "reports", "dropped", "steps"):
        np.testing.assert_allclose(log[metric], expected_log[metric], rtol=1e-5)
    np.testing.assert_array_equal(by_client(log["traffic"]), by_client(expected_log["traffic"]))


@pytest.mark.slow
@pytest.mark.parametrize("own", [fedavg, scaffold])
def test_it_equals_the_built_in_method_on_eight_devices(own):
    devices = mesh.make((8,))
    method = own(WORK, num_clients=CLIENTS, client_map=clients.sharded(devices, clients.lanes(1)))
    key, population = mesh.replicate((KEY, POPULATION), devices)
    sampler = sampling.uniform(10, steps=WORK.steps)
    expected, _ = trained(getattr(algorithms, own.__name__)(WORK, num_clients=CLIENTS, **ONE), sampler)
    close(jax.device_get(trained(method, sampler, key=key, population=population)[0].params), expected.params, 1e-6)


def test_any_client_trains_from_its_own_model_and_context_and_again_on_other_batches():
    def round(params, state, server):
        def scaled(i):
            return jax.tree.map(lambda x: x * (1 + i / 10), params)

        given = {"clients": np.array([9, 0, 5]), "loss": lambda batch, factor: factor * batch.loss}
        first, again = (server.train_clients(scaled, lambda i: i / 4 + 1, **given) for _ in range(2))
        return params, {"first": first, "again": again}

    state, log = trained(in_python(round, WORK), sampling.uniform(2, steps=WORK.steps), rounds=1)
    key = jax.random.split(jax.random.fold_in(KEY, 0))[1]
    assert [reply.id for reply in state.server["first"]] == [9, 0, 5]
    for reply, again in zip(*state.server.values(), strict=True):
        i, direction = reply.id, lambda *given, i=reply.id: (i / 4 + 1) * plain_net.gradient(*given)
        check_close(vector(reply.message), plain_net.trained(FIRST * (1 + i / 10), key, i, direction))
        assert 1e-4 < np.abs(vector(again.message) - vector(reply.message)).max() < 1
        assert (reply.size, reply.weight, reply.steps) == (SIZES[i], SIZES[i], 2 * -(-SIZES[i] // 4))
    up, down = by_client(log["traffic"])
    assert list(np.flatnonzero(up)) == [0, 5, 9]
    assert (up[9], down[9]) == (2 * MODEL_BYTES, 2 * MODEL_BYTES + 8)


def test_clients_answer_questions_remember_and_are_left_out_if_they_are_not_finite():
    def question(params, client):
        total = client.sum(lambda batch: batch.loss, params)
        return jnp.where(client.id == 3, jnp.nan, total + client.memory), client.memory + 100

    def round(params, state, server):
        for _ in range(2):
            state[len(state)] = {r.id: r.message for r in server.ask_clients(question, params, new_memory=True)}
        return params, state, {"asked": len(server.sampled)}

    state, metrics = one_round(round, memory=lambda params, id: 1000.0 * id)
    losses = {i: SIZES[i] * plain_net.loss(FIRST, **examples_of(i)) + 1000 * i for i in (0, 8)}
    assert state.server == {0: pytest.approx(losses), 1: pytest.approx({i: x + 100 for i, x in losses.items()})}
    assert (metrics["reports"], metrics["dropped"], metrics["steps"], metrics["server"]) == (2, 2, 0, {"asked": 3})


def test_a_straggler_completes_its_share_of_other_steps_and_phases_have_their_own_parts():
    def round(params, state, server):
        replies = server.train_clients(params, epochs=4, optimizer=optax.sgd(0.1), trains=NET.is_head)
        return replies[0].message, [reply.steps for reply in replies]

    method, cohort = in_python(round, WORK), cohort_of([8, 3], WORK)
    state, _ = method.round(method.init(PARAMS), cohort._replace(steps=jnp.array([2, 3])), KEY)
    w = FIRST
    for _ in range(4):
        w = w - 0.1 * plain_net.gradient(w, **examples_of(8)) * plain_net.IN_HEAD
    check_close(vector(state.params), w)
    assert state.server == [4, 6]


def test_other_numbers_of_clients_and_examples_and_new_lambdas_compile_nothing(caplog):
    def round(params, state, server):
        given = {"loss": lambda batch, context: 2 * batch.loss, "optimizer": optax.adam(0.1)}
        replies = server.train_clients(params, clients=range(2 + 3 * server.round), **given)
        some = jax.tree.map(lambda x: np.asarray(x)[: 8 - server.round], POPULATION.examples)
        return server.train(server.mean(replies), some, **given), state

    method = in_python(round, WORK)
    with jax.log_compiles():
        state, _ = trained(method, SAMPLER, rounds=1)
        assert "Compiling" in caplog.text
        caplog.clear()
        run.scan_rounds(method, SAMPLER, POPULATION, state, KEY, rounds=3, start=1)
    assert "Compiling" not in caplog.text


def test_a_variable_that_changes_is_read_anew_and_a_warning_names_it():
    def round(params, state, server):
        number = server.round
        state[number] = server.ask_clients(lambda got, client: number, clients=[0])[0].message
        return params, state

    with pytest.warns(messages.SlowOrLarge, match="read `number`, which changes. Send that value as the context"):
        assert trained(in_python(round, WORK), rounds=6, sampler=SAMPLER)[0].server == {i: i for i in range(6)}


def test_clients_run_in_parts_of_bounded_memory_and_too_many_replies_are_refused(monkeypatch):
    slots = []

    def counting(work, shared, cohort):
        slots.append(len(cohort.ids))
        return ONE["client_map"](work, shared, cohort)

    monkeypatch.setattr(_clients, "_AT_ONCE", 1)
    monkeypatch.setattr(_machine, "usable_cores", lambda: 1)
    state, _ = one_round(averaging, range(CLIENTS), client_map=counting)
    each = [plain_net.trained(FIRST, KEY, i) for i in range(CLIENTS)]
    check_close(vector(state.params), np.average(each, 0, SIZES))
    assert slots == [jax.device_count()]
    monkeypatch.setattr(_machine, "host_memory", lambda: 20 * MODEL_BYTES)
    with pytest.raises(ValueError, match=r"12 replies to server.train_clients\(\) would take .* Ask fewer clients"):
        one_round(averaging, range(CLIENTS), client_map=None)


def test_draws_are_new_in_each_round_fixed_by_the_seed_and_leave_the_global_generators_alone():
    def round(params, state, server):
        draws = [np.random.random(), random.random(), server.rng.random(), float(jax.random.uniform(server.key))]
        return params, state + draws

    method, before = in_python(round, WORK, state=lambda params: [np.random.random()]), random.getstate()
    first, again, other = (trained(method, SAMPLER, 2, jax.random.key(seed))[0].server for seed in (0, 0, 1))
    assert first == again
    assert len({*first, *other}) == 17
    assert random.getstate() == before


def test_a_round_may_change_all_that_it_gets_in_place_and_earlier_states_stay():
    def round(params, state, server):
        first, second = server.train_clients(params, up=lambda first, last, context, client: (last, last))[0].message
        first["body"] *= 0
        params["body"] += second["body"]
        state["count"] += 1
        return params, state

    method = in_python(round, WORK, state=lambda params: {"count": np.zeros(2)})
    first, _ = method.round(method.init(PARAMS), cohort_of([8], WORK), KEY)
    second, _ = method.round(first, cohort_of([8], WORK), KEY)
    assert (list(first.server["count"]), list(second.server["count"])) == ([1, 1], [2, 2])
    check_close(np.ravel(first.params["body"]), (FIRST + plain_net.trained(FIRST, KEY, 8))[:16])


def test_a_client_outside_the_cohort_has_the_rows_that_the_sampler_sees():
    def round(params, state, server):
        state[server.round] = [reply.size for reply in server.ask_clients(lambda *_: (), clients=[3, 11])]
        return params, state

    growing = availability.drop(availability.over_time(SAMPLER, availability.growing(2, 1)), 0.0)
    assert trained(in_python(round, WORK), growing, 2)[0].server == {0: [2, 2], 1: [3, 3]}
    with pytest.raises(ValueError, match=r"only the clients in server.sampled are available"):
        trained(in_python(round, WORK), lambda *given: growing(*given), 2)


def test_a_streamed_run_equals_one_on_the_device():
    method = fedavg(WORK, **ONE)
    source = data.on_host(jax.device_get(POPULATION.examples), SIZES)
    *_, last = run.stream(method, SAMPLER, source, method.init(PARAMS), KEY, rounds=2, every=2)
    close(last.state.params, trained(method, SAMPLER, 2)[0].params)


def twice(params, state, server):
    server.ask_clients(lambda got, client: jnp.zeros(100), params)
    return averaging(params, state, server)


def test_each_exchange_takes_simulated_time():
    _, log = trained(
        availability.timed(in_python(twice, WORK), availability.per_step(0.5)), sampling.full(steps=WORK.steps), 1
    )
    assert log["seconds"] == 0.5 * 3 + 0.5 * 6


def test_a_clock_with_a_deadline_treats_an_exchange_as_a_round():
    fleet = systems.phones(jax.random.key(0), CLIENTS)
    clocked = functools.partial(systems.clocked, fleet=fleet, batch_size=4, first=2)
    (state, log), (expected, expected_log) = (trained(clocked(x(WORK, **ONE))) for x in (fedavg, algorithms.fedavg))
    close(state.method.params, expected.method.params)
    for name in ("seconds", "late", "reports"):
        np.testing.assert_allclose(log[name], expected_log[name], rtol=1e-5)
    close(*(jax.device_get(systems.energy.total(x["joules"])) for x in (log, expected_log)))
    assert log["late"].any()


def calling(**arguments):
    return lambda params, state, server: (server.mean(server.train_clients(params, **arguments)), state)


@pytest.mark.parametrize(
    ("round", "options", "words"),
    [
        (averaging, {"summed_as": privacy.gaussian(clip=1.0, noise=1.0, clients=4)}, "it needs the sum of messages"),
        (averaging, {"server": optax.adam(0.1)}, "takes the server's step itself"),
        (averaging, {"loss": len}, "Give it to server.train_clients"),
        (averaging, {"state": {}}, "must be a function"),
        (averaging, {"state_dicts": True}, "needs a whole PyTorch model"),
        (lambda params, state, server: params, {}, "must return a pair"),
        (lambda params, state, server: (params["head"], state), {}, "return a tree in the shapes of the model"),
        (lambda params, state, server: (params, state, {"a": np.ones(2)}), {}, "one number for each name"),
        (lambda params, state, server: (params, {"a": [0, {"b": len}]}), {}, r"state\['a'\]\[1\]\['b'\] is a builtin"),
        (lambda params, state, server: (server.mean([params]), state), {}, "takes the replies themselves"),
        (lambda params, state, server: server.train_clients(params, "text"), {}, "context is a str"),
        (calling(clients=[]), {}, "server.mean got an empty list"),
        (calling(clients=3), {}, "Give a list of ids"),
        (calling(clients=[5]), {}, "only the clients in server.sampled"),
        (calling(steps=1.5), {}, "steps must be a whole number"),
        (calling(compressed=["update"]), {}, "has no entry 'update'"),
        (
            calling(up=lambda *given: given[3].class_means(given[1])),
            {"aggregator": aggregate.median()},
            "contain a Share",
        ),
    ],
)
def test_a_slip_is_named(round, options, words):
    with pytest.raises((ValueError, TypeError), match=words):
        one_round(round, **options)


NOISY = {"uplink": privacy.local_gaussian(clip=1.0, noise=1.0)}


def test_a_round_that_changes_the_model_without_its_aggregator_is_refused():
    def waiting(params, state, server):
        server.train_clients(params)
        return params, state

    one_round(waiting, aggregator=aggregate.median())
    with pytest.raises(ValueError, match="has changed the model without calling it"):
        one_round(lambda *given: (jax.tree.map(lambda x: x + 1, waiting(*given)[0]), ()), aggregator=aggregate.median())


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda w, server: server.train_clients(w)[0].loss, "reply.loss: the noise"),
        (lambda w, server: server.train_clients(w) + server.train_clients(w), "several messages in a round"),
    ],
)
def test_a_round_that_bypasses_its_noise_is_refused(call, words):
    with pytest.raises(ValueError, match=words):
        one_round(lambda params, state, server: (params, call(params, server)), **NOISY)


def test_a_program_that_is_traced_again_reads_the_present_variables():
    def round(params, state, server):
        ids = [0] if server.round else [0, 3, 8]
        for scale in (np.float32(0.101), np.float32(0.104)):
            state[server.round, scale] = server.ask_clients(lambda *_: scale, clients=ids)[0].message  # noqa: B023
        return params, state

    found = trained(in_python(round, WORK), SAMPLER, 2)[0].server
    assert list(found.values()) == [scale for _, scale in found]


def test_each_training_of_a_round_has_its_own_residual():
    def round(params, state, server):
        return params, [server.train_clients(params)[0].message for _ in range(2)]

    work = local.full_batch(models.cross_entropy(NET), optax.sgd(RATE))
    state, _ = one_round(round, [8], work, uplink=compress.error_feedback(compress.top_k(0.3)))
    close(*state.server, 1e-6)


def test_what_needs_one_compiled_program_says_so():
    method = fedavg(WORK)
    with pytest.raises(ValueError, match="runs in plain Python, so it cannot run inside jax.jit"):
        jax.jit(method.round)(method.init(PARAMS), cohort_of([0], WORK), KEY)


@pytest.mark.parametrize("ids", [[CLIENTS], [3, 8]], ids=["nobody is sampled", "all are dropped"])
def test_without_a_reply_the_mean_ends_the_round_and_only_the_state_changes(ids):
    def round(params, state, server):
        state["asked"] = len(server.ask_clients(lambda *_: ()))
        params["body"] *= np.nan
        server.mean(server.train_clients(params))
        return params, {"ended": False}

    state, _ = one_round(round, ids)
    close(state.params, PARAMS, 0)
    assert (state.round, state.server) == (1, {"asked": np.less(ids, CLIENTS).sum()})


def test_a_function_may_fill_one_array_for_each_client_in_turn_beside_whole_numbers():
    def round(params, state, server):
        factor = np.zeros((), np.float32)

        def own(i):
            factor[()] = i
            return params, factor, np.int32(2)

        def question(got, client):
            return got[1] * got[2] * client.sum(lambda batch: batch.loss, got[0]) / client.size

        return params, [reply.message for reply in server.ask_clients(question, own)]

    check_close(one_round(round)[0].server, [2 * i * plain_net.loss(FIRST, **examples_of(i)) for i in (0, 3, 8)])


def test_the_terms_of_training_at_the_server_are_its_metrics():
    def round(params, state, server):
        return server.train(params, examples_of(8), steps=3, loss=lambda batch, _: (batch.loss, {"t": batch.step})), {}

    assert one_round(round)[1]["server"] == {"t": 1}


def test_large_arrays_have_their_weighted_mean_and_equal_entries_keep_their_bits():
    rng = np.random.default_rng(0)
    rows, weights = rng.normal(size=(CLIENTS, 2**15)).astype(np.float32), rng.random(CLIENTS)
    rows[:, :100] = rows[0, :100]
    mean = _aggregation.mean(list(rows), weights)
    check_close(mean, np.average(rows, 0, weights))
    np.testing.assert_array_equal(mean[:100], rows[0, :100])


def test_a_share_is_averaged_over_the_clients_that_have_its_rows():
    def round(params, state, server):
        replies = server.ask_clients(lambda params, client: client.class_means(params), params)
        return params, server.mean(replies, [1, 1, 1])

    state, _ = one_round(round, [1, 6, 8], aggregator=aggregate.mean())
    x, y = (np.concatenate([examples_of(i)[name] for i in (1, 6, 8)]) for name in "xy")
    check_close(state.server.value, tree.ratio(np.eye(3)[y].T @ plain_net.features(FIRST, x), np.bincount(y)[:, None]))
