"""The builder: each of its functions acts where it says, and a method works with every option or refuses it."""

import functools
import re
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
import pytest
from helpers.cases import cases
from helpers.small_comparisons import cells_of, compared
from methods import KEY, ON_NET, WORK
from problem import NET, PARAMS, SIZES, cohort_of

from jfed import aggregate, algorithms, compress, data, deploy, local, models, privacy, statistics, tree
from jfed._jax.equality.digest import digest
from jfed.algorithms import Share
from jfed.clients import lanes
from jfed.core import ClientWork, make_cohort

build = functools.partial(algorithms.build, client_map=lanes(1))
START, IDS, MODEL_BYTES = NET.init(KEY), [3, 0, 12, 6], 60
sub = optax.tree.sub


def after(method, params=PARAMS, work=WORK, rounds=1, ids=IDS):
    state = method.init(params)
    for t in range(rounds):
        state, metrics = method.round(state, cohort_of(ids, work), jax.random.fold_in(KEY, t))
    return state, metrics


def traced(method, params=PARAMS, work=WORK):
    return jax.make_jaxpr(lambda: method.round(method.init(params), cohort_of(IDS, work), KEY))()


def keep(mean, params, state, server):
    """An update that only stores the mean."""
    return params, mean


def test_without_functions_it_is_the_program_of_fedavg():
    def of_round(method):
        program = jax.make_jaxpr(lambda *given: method.round(*given)[0])
        return digest(program(method.init(PARAMS), cohort_of(IDS, WORK), KEY))

    assert of_round(build(WORK)) == of_round(algorithms.fedavg(WORK, client_map=lanes(1)))


def with_penalty(batch, context):
    return batch.loss + 0.3 * jnp.sum(batch.features**2, 1)


@pytest.mark.slow
def test_features_and_a_loss_of_the_kit_share_one_pass_and_a_loss_of_ones_own_is_kept():
    def passes(method):
        return str(traced(method, START, ON_NET)).count("tanh")

    def own(params, batch, key):
        return 2 * models.cross_entropy(NET)(params, batch)

    def by_hand(params, batch, key):
        return own(params, batch, key) + 0.3 * jnp.sum(jnp.tanh(batch["x"] @ params["body"]) ** 2, 1)

    doubled, whole = (local.sgd(loss, optax.sgd(0.2), batch_size=4, epochs=2) for loss in (own, by_hand))
    assert passes(build(ON_NET, NET, loss=with_penalty)) == passes(build(ON_NET)) == 1
    found, expected = (after(one, START, ON_NET) for one in (build(doubled, NET, loss=with_penalty), build(whole)))
    problem.close(found, expected)


@pytest.mark.slow
def test_changed_logits_reach_a_loss_of_ones_own_and_a_mean_over_tokens_keeps_its_weights():
    def shifted(batch, context):
        return batch.loss_of(batch.logits * jnp.array([[1.0, 0.5, 2.0]]))

    own = local.sgd(lambda *given: models.cross_entropy(NET)(*given), optax.sgd(0.2), batch_size=4, epochs=2)
    problem.close(*(after(build(work, NET, loss=shifted), START, own) for work in (own, ON_NET)))

    def by_token(params, batch, key):
        count = 1.0 + batch["y"]
        return count * problem.loss(params, batch, key), count

    work = local.sgd(by_token, optax.sgd(0.2), batch_size=4)
    problem.close(after(build(work, loss=lambda batch, _: batch.loss), work=work), after(build(work), work=work))


def class_sums(first, last, context, client):
    means, counts = client.class_means(first)
    by_sum = client.sum(lambda batch: batch.loss, first)
    by_fold = client.fold(lambda n, batch: n + jnp.sum(batch.real), 0, batch_size=2, size=5)
    return {"means": Share(means, counts / client.size), "loss": by_sum / client.size, "seen": by_fold}


def test_a_share_is_averaged_over_the_clients_that_hold_it_and_only_their_rows_count_as_sent():
    state = {"means": Share(jnp.zeros((3, 4)), jnp.zeros(3)), "loss": 0.0, "seen": 0.0}
    ids = [1, 6, 0]
    found, metrics = after(
        build(ON_NET, NET, state=lambda _: state, up=class_sums, update=keep), START, ON_NET, ids=ids
    )
    each = [problem.examples_of(i) for i in ids]
    x, y = (np.concatenate([one[name] for one in each]) for name in "xy")
    features = np.tanh(x @ np.asarray(problem.BODY))
    problem.close(found.server["means"].value, np.stack([features[y == c].mean(0) for c in range(3)]))
    problem.close(found.server["means"].weight, np.bincount(y) / len(y))
    problem.close(found.server["loss"], problem.loss(PARAMS, {"x": features, "y": y}, None).mean())
    problem.close(found.server["seen"], np.average(np.minimum(SIZES[ids], 5), weights=SIZES[ids]))
    assert metrics["traffic"].up.tolist() == [16 * len(set(one["y"])) + 12 + 4 + 4 for one in each]


def by_parity(**options):
    """Even and odd clients have a model each; the server keeps a secret beside them."""

    def up(first, last, context, client):
        return Share(jax.tree.map(lambda x: x[None], sub(first, last)), jnp.arange(2) == client.id % 2)

    return algorithms.build(
        WORK,
        state=lambda params: (jax.tree.map(lambda x: jnp.stack([x, x]), params), jnp.full(7, 1234.5)),
        down=lambda params, state, i: tree.take(state[0], i % 2),
        up=up,
        update=lambda mean, params, state, server: (params, (sub(state[0], mean.value), state[1])),
        **{"client_map": lanes(1)} | options,
    )


@pytest.mark.slow
def test_a_node_is_sent_its_own_part_and_nothing_else_of_the_server():
    nodes, sent = deploy.here(by_parity, PARAMS, problem.POPULATION), []

    class Watched:
        rows = nodes.rows

        def exchange(self, requests, timeout):
            sent.extend(requests.values())
            return nodes.exchange(requests, timeout)

    state, metrics = after(by_parity(client_map=deploy.over(Watched())), rounds=2)
    problem.close(state, after(by_parity(), rounds=2)[0])
    for request in sent:
        assert sorted(x.shape for x in request.arrays if x.size > 2) == [(3,), (4, 3)]
    assert metrics["traffic"].down.tolist() == [MODEL_BYTES, MODEL_BYTES, 0, MODEL_BYTES]
    assert metrics["traffic"].up.tolist() == [MODEL_BYTES + 1, MODEL_BYTES + 1, 0, MODEL_BYTES + 1]


@pytest.mark.parametrize("option", cases("uplink", further=["summed_as"]))
@pytest.mark.slow
def test_shares_pass_through_an_uplink_with_state_and_a_secure_sum(option):
    coded = {"uplink": compress.error_feedback(compress.top_k(1.0)), "summed_as": privacy.secure_sum()}[option]
    state, metrics = after(by_parity(num_clients=12, **{option: coded}))
    problem.close(state.server, after(by_parity())[0].server, 1e-4)
    assert metrics["traffic"].up[0] > MODEL_BYTES + 1


def test_the_uplink_sees_only_the_entries_that_are_named():
    def up(first, last, context, client):
        return {"update": sub(first, last), "size": client.size}

    like = {"update": PARAMS, "size": 0.0}
    method = build(WORK, state=lambda _: like, up=up, update=keep, compressed=["update"], uplink=optax.scale(0.0))
    mean = after(method, ids=[3])[0].server
    assert mean["size"] == 12 and not np.any(mean["update"]["w"])


def test_a_stack_has_each_message_and_no_id_for_an_empty_slot():
    def update(stack, params, sizes, server):
        return params, tree.put(sizes, stack.ids, stack.messages)

    def up(first, last, context, client):
        return client.size

    method = build(WORK, state=lambda _: jnp.full(13, -1), up=up, update=update, stacked=True)
    assert after(method)[0].server.tolist() == [SIZES[i] if i in (3, 0, 6) else -1 for i in range(13)]


def measuring(params, x, key, real):
    old = params["seen"].value
    output = (x @ params["w"] - 1) ** 2
    return statistics.measure(output, old, old / 2 + jnp.mean(x, 0, where=real[:, None]) / 2)


@pytest.mark.parametrize("name", cases("fedacg", further=["fedcm", "feddc", "fedspeed", "fedvarp", "fedexp"]))
def test_running_statistics_become_the_mean_of_the_clients_whatever_the_server_does(name):
    x = np.array([[1.0, -2.0], [3.0, 6.0]], np.float32)
    work = local.sgd(measuring, optax.sgd(0.01), batch_size=1)
    method = getattr(algorithms, name)(work, num_clients=2, client_map=lanes(1))
    state = method.init({"w": jnp.array([0.3, 0.1]), "seen": statistics.Running(jnp.array([40.0, 80.0]))})
    expected = np.array([40.0, 80.0])
    for i in (0, 1, 0):
        state, _ = method.round(state, make_cohort(data.population(x, [1, 1]), jnp.array([i]), steps=work.steps), KEY)
        expected = (expected + x[i]) / 2
    problem.close(state.params["seen"].value, expected)


def descend(mean, params, state, server):
    return sub(params, mean), state


FROM_OWN_MODEL = {
    "memory": lambda params: params,
    "begin": lambda got, client: (client.memory, got),
    "up": lambda first, last, got, client: (sub(got, last), last),
    "update": descend,
}
TRIPLED = {"up": lambda first, last, context, client: optax.tree.scale(3.0, sub(first, last))}


@pytest.mark.parametrize("functions", [FROM_OWN_MODEL, TRIPLED], ids=["own start", "scaled message"])
def test_running_statistics_become_the_mean_of_the_clients_whatever_they_start_from_and_send(functions):
    work = local.sgd(measuring, optax.sgd(0.01), batch_size=1)
    method, population = build(work, num_clients=2, **functions), data.population(np.float32([[2], [6]]), [1, 1])
    state = method.init({"w": jnp.array([0.3]), "seen": statistics.Running(jnp.array([40.0]))})
    for i in (0, 1):
        state, _ = method.round(state, make_cohort(population, jnp.array([i]), steps=work.steps), KEY)
    start = 40 if functions is FROM_OWN_MODEL else (40 + 2) / 2
    assert state.params["seen"].value == (start + 6) / 2


def test_an_uplink_gets_the_global_model_as_its_params_also_beside_an_update():
    method = build(WORK, state=lambda params: params, update=keep, uplink=optax.stateless(lambda _, params: params))
    problem.close(after(method, ids=[1])[0].server, PARAMS)


def test_a_decode_of_the_caller_comes_before_the_update():
    method = build(WORK, state=lambda params: params, update=keep, decode=lambda message, shared: shared.params)
    problem.close(after(method, ids=[1])[0].server, PARAMS)


def test_up_sees_the_model_that_the_finish_of_a_work_stands_for():
    def halved(shared, client, carry):
        return optax.tree.scale(0.5, shared.params), WORK.finish(shared, client, carry)[1]

    method = build(WORK._replace(finish=halved), up=lambda first, last, context, client: sub(first, last))
    problem.close(after(method, ids=[1])[0].params, optax.tree.scale(0.5, PARAMS))


def test_a_compressed_downlink_counts_the_model_and_the_method_the_rest():
    method = algorithms.compressed_downlink(algorithms.fedcm(WORK), compress.scaled_sign(), num_clients=12)
    state = method.init(PARAMS)._replace(held=jnp.zeros(12, jnp.int32))
    down = jax.jit(lambda: method.round(state, cohort_of([3], WORK), KEY)[1]["traffic"].down)()
    assert down == MODEL_BYTES + (2 + 4) + (1 + 4)


NOISE = privacy.gaussian(clip=1.0, noise=1.0, clients=4)
PRIVATE = privacy.private_examples(ON_NET, clip=1.0, noise=1.0, batch_size=4)
IDLE = ClientWork(WORK.steps, WORK.start, lambda shared, client, carry, t: carry, WORK.finish)
REFUSED = {
    "robust aggregator compares whole messages": lambda: by_parity(aggregator=aggregate.median()),
    "noise can make 0 or negative": lambda: by_parity(summed_as=NOISE),
    "its own rule for the server's step": lambda: by_parity(server=optax.adam(0.1)),
    "not sent the global model": lambda: algorithms.compressed_downlink(
        algorithms.fedacg(WORK), compress.scaled_sign(), num_clients=12
    ),
    "needs each client's message": lambda: build(WORK, update=keep, stacked=True, summed_as=privacy.secure_sum()),
    "needs their mean": lambda: build(WORK, update=lambda *given: given[3].reports, summed_as=NOISE),
    r"nothing at 'b', where the model has shape \(3,\)": lambda: build(WORK, up=lambda *_: ()),
    "the message has no entry 'update'": lambda: build(WORK, update=descend, compressed="update"),
    "shapes of the state": lambda: build(WORK, update=keep),
    "return a pair .the message, the new memory": lambda: build(WORK, memory=dict, up=lambda *_: {}, num_clients=12),
    "Pass num_clients": lambda: build(WORK, memory=dict, up=lambda *_: {}),
    "only `update` could use it": lambda: build(WORK, state=dict),
    "no loss that a method can change": lambda: build(IDLE, loss=lambda batch, context: batch.loss),
    "different structure than the model's": lambda: build(
        WORK, begin=lambda got, client: ({"shared": got}, ()), loss=lambda batch, _: batch.loss, up=lambda *_: PARAMS
    ),
    "batch.features and batch.logits need one": lambda: build(WORK, loss=with_penalty),
    "does not end in one dense layer": lambda: build(
        WORK, models.from_pair(None, lambda params, x: (x[:, :, None] * params["w"][None]).sum(1)), loss=with_penalty
    ),
    "leave out the mean over the batch": lambda: build(WORK, loss=lambda batch, context: jnp.mean(batch.loss)),
    "leave out the sum over the batch": lambda: build(WORK, begin=lambda got, c: (got, c.sum(lambda b: b["y"].sum()))),
    "Pass path_length=True to `build`": lambda: build(WORK, up=lambda *given: given[3].path_length),
    "Use client.fold": lambda: build(
        WORK, up=lambda *given: given[3].sum(lambda batch: batch["x"]), update=keep, uplink=compress.top_k(0.5)
    ),
}


@pytest.mark.parametrize("reason", REFUSED)
def test_what_cannot_work_is_refused_with_the_reason(reason):
    with pytest.raises(ValueError, match=reason):
        traced(REFUSED[reason]())


def test_dp_sgd_refuses_a_term_that_compares_examples():
    def centred(batch, context):
        return batch.loss + jnp.sum((batch.features - jnp.mean(batch.features, 0, keepdims=True)) ** 2, 1)

    with pytest.raises(ValueError, match="examples of a batch influence each other"):
        traced(build(PRIVATE, NET, loss=centred), START, PRIVATE)


def test_training_outside_a_cohort_takes_the_first_examples_only():
    work = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(0.5), epochs=2)
    train = jax.jit(lambda size: local.train(work, 0.0, jnp.array([2.0, 6.0, 100.0]), KEY, size=size))
    assert [train(size) for size in (0, 2, 9)] == [0.0, 3.0, 27.0]


@functools.cache
def manual():
    """The functions of the pages "Compiled methods" and "At the client"."""
    docs, names = Path(__file__).parents[2] / "docs", {}
    pages = "".join((docs / f"{name}.md").read_text(encoding="utf-8") for name in ("compiled_methods", "at_the_client"))
    for block in re.findall(r"```python\n(.*?)```", pages, re.DOTALL):
        assert len(block.splitlines()) <= 20
        exec(block, names)
    return names


@pytest.mark.parametrize("name", cases("fedproto", further=["moon", "scaffold"]))
@pytest.mark.slow
def test_the_methods_of_the_manual_are_those_of_the_kit(name):
    given, options = (ON_NET,) if name == "scaffold" else (ON_NET, NET), {"num_clients": 12, "client_map": lanes(1)}
    own, kits = (make(*given, **options) for make in (manual()[name], getattr(algorithms, name)))
    own, kits = (after(method, START, ON_NET, rounds=2)[0] for method in (own, kits))
    problem.close(own.params, kits.params)
    problem.close(own.memory, kits.memory.params if name == "fedproto" else kits.memory)


@pytest.mark.slow
def test_the_manuals_variant_of_fedbabu_is_fedbabu_without_decay_and_lags_with_it(tmp_path):
    variant = manual()["averaged_fedbabu"]
    methods = {"fedbabu": "fedbabu", "same": functools.partial(variant, decay=0.0), "averaged": variant}
    result = compared(methods, tmp_path, model="mlp:4", test=0.25)
    plain, same, averaged = (result[label]["loss"][0, -1] for label in methods)
    assert same == pytest.approx(plain, rel=1e-5) and averaged != pytest.approx(plain, rel=1e-3)


def test_the_other_methods_of_the_manual_can_be_traced():
    assert traced(manual()["with_server_data"](WORK, problem.examples_of(0), client_map=lanes(1)))
    assert traced(algorithms.build(ON_NET, NET, loss=manual()["distilling"], client_map=lanes(1)), START, ON_NET)
    for name in ("moon", "anchored", "scaffold", "ensemble", "mifa", "head_first", "least_used"):
        given = (ON_NET, NET) if name in ("moon", "head_first") else (ON_NET,)
        assert traced(manual()[name](*given, num_clients=12, client_map=lanes(1)), START, ON_NET)


@pytest.mark.slow
def test_a_method_predicts_in_its_own_way_in_a_comparison(tmp_path):
    result = compared([manual()["ensemble"], "fedavg"], tmp_path, test=0.25, keep_models=True)
    own, plain = (result.final(name, metric="loss") for name in ("ensemble", "fedavg"))
    assert np.isfinite(own).all() and np.all(own != plain)


def test_a_regression_keeps_its_features_in_a_comparison_and_has_no_classes_to_count():
    numbers = {"x": np.ones((12, 4), np.float32), "y": np.linspace(0, 3, 12, dtype=np.float32)}

    def one_round(name):
        (cell,) = cells_of([name], model="mlp:4", train=numbers, test=numbers)
        made, (population, _) = cell.with_values({"client_map": lanes(1)}).made(), cell.clients.of_seed(0)
        state = made.algorithm.init(cell.model.init(KEY))
        return jax.eval_shape(lambda: made.algorithm.round(state, made.sampler(population, KEY, 0), KEY))

    assert one_round("moon")
    with pytest.raises(ValueError, match="fedlc.*classes"):
        one_round("fedlc")
