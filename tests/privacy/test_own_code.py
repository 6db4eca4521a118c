"""A user's code that could void an epsilon is refused, or its rows have none; harmless code keeps its epsilon."""

import functools
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from helpers.cases import cases
from helpers.small_comparisons import MODEL, TEST, TRAIN, cells_of, compared

from jfed import (
    algorithms,
    availability,
    clients,
    core,
    data,
    experiment,
    gossip,
    local,
    models,
    privacy,
    report,
    sampling,
    systems,
    tree,
)
from jfed.algorithms._python._eager.datasets import Dataset
from jfed.experiment._protections import checks, unchecked

KEY = jax.random.key(0)
SAMPLED, IN_TURNS = "central:4,bands=1", "central:4,bands=1,sampling=false"
POPULATION = data.population(TRAIN, [40] * 6)
WORK = local.sgd(models.cross_entropy(MODEL), optax.sgd(0.1), batch_size=10)
POISSON = sampling.poisson(0.5, capacity=6, steps=WORK.steps)
NOISE = {"summed_as": privacy.gaussian(clip=1.0, noise=4.0, clients=3), "client_map": clients.lanes(1)}


def reason(method, **values):
    """Why a comparison refuses a method; "" if it does not."""
    (cell,) = cells_of([method], **values)
    try:
        checks.check_program(cell, cell.clients.of_seed(0)[0])
    except ValueError as error:
        return str(error)
    return ""


def says(found, words):
    return words in found and bool(found) == bool(words)


def in_python(shift):
    """A round in Python that adds `shift()` to the model."""

    def round(params, state, server):
        return jax.tree.map(lambda w: w + shift(), server.mean(server.train_clients(params))), state

    return lambda work, model, **options: algorithms.in_python(round, work, model, **options)


def mean_of(held):
    return lambda: np.mean(held[0].dataset.inputs)


PARTS = [types.SimpleNamespace(dataset=types.SimpleNamespace(inputs=TRAIN["x"][:20].astype(np.float64)))]


@pytest.mark.parametrize(
    ("shift", "words"),
    [
        (lambda: TRAIN["x"].mean(), "from `TRAIN.x`"),
        (lambda: np.bincount(TRAIN["y"])[0], "from `TRAIN.y`"),
        (mean_of(PARTS), "from `held`"),
        (functools.partial(lambda rows: rows.mean(), rows=TRAIN["x"]), "from `rows`"),
        (lambda: TEST["x"].mean(), ""),
        (lambda: TRAIN["x"].shape[1] / len(TRAIN["y"]), ""),
    ],
)
def test_a_round_in_python_may_read_other_examples_and_sizes_but_not_those_of_clients(shift, words):
    assert says(reason(in_python(shift), privacy="local:4"), words)


def test_a_client_may_have_given_its_own_data_set_to_a_library_in_an_earlier_run():
    library = types.SimpleNamespace()

    def client(weights, dataset):
        library.read = lambda: dataset.examples
        return jax.tree.map(lambda w: w + library.read()["x"].mean(), weights)

    client({}, Dataset(tree.take(TRAIN, np.arange(40))))
    assert not reason(lambda work, **options: algorithms.eager(client, work, **options), privacy="local:4")


def test_a_model_may_take_its_shapes_from_the_examples():
    model = models.Model(lambda key: jnp.zeros((TRAIN["x"][:1].size, 3)), lambda w, x, key=None: x @ w)
    assert not reason(in_python(lambda: 0), model=model, privacy="local:4")


def test_a_wrapper_around_a_round_in_python_is_refused_under_a_budget():
    def method(work, model, **options):
        inner = in_python(lambda: 0)(work, model, **options)
        return with_cohort(inner, lambda cohort, key: cohort)

    assert "wraps a round in Python" in reason(method, privacy="local:4") and not reason(method)


def test_a_loss_that_closes_over_the_examples_is_refused():
    def loss(params, batch, key):
        centre = jax.jit(lambda: jnp.mean(TRAIN["x"]))()
        return models.cross_entropy(MODEL)(params, batch | {"x": batch["x"] - centre}, key)

    assert "closes over the clients' examples" in reason("fedavg", loss=loss, privacy=SAMPLED)


def with_cohort(method, change):
    return method._replace(round=lambda state, cohort, key: method.round(state, change(cohort, key), key))


def first_clients(cohort, key):
    ids = jnp.arange(len(cohort.ids))
    return cohort._replace(ids=ids, start=40 * ids)


def rolled(cohort, key):
    return cohort._replace(ids=jnp.roll(cohort.ids, 1))


def longer(cohort, key):
    return cohort._replace(size=2 * cohort.size)


def centred(cohort, key):
    x = cohort.examples["x"]
    return cohort._replace(examples=cohort.examples | {"x": x - x.mean(0, keepdims=True)})


def scaled(cohort, key):
    x = cohort.examples["x"]
    return cohort._replace(examples=cohort.examples | {"x": x / jnp.linalg.norm(x, axis=1, keepdims=True)})


def by_labels(cohort, key):
    return cohort._replace(weight=cohort.weight * (cohort.examples["y"][cohort.start] > 0))


def first_two(cohort, key):
    return cohort._replace(weight=jnp.where(jnp.arange(len(cohort.ids)) < 2, cohort.weight, 0.0))


def lowest_id(cohort, key):
    return cohort._replace(weight=cohort.weight * (cohort.ids == cohort.ids.min()))


def each_alone(cohort, key):
    stays = jax.vmap(lambda i: jax.random.bernoulli(jax.random.fold_in(key, i)))(cohort.ids)
    factors = jnp.linspace(0.5, 1.0, 6)
    weight = jnp.where(stays, cohort.weight * factors[cohort.ids], 0.0)
    return cohort._replace(weight=weight, size=jnp.where(stays, cohort.size, 0), steps=cohort.steps // 2)


@pytest.mark.parametrize(
    ("change", "budget", "words"),
    cases(
        (first_clients, SAMPLED, "replaces or reorders"),
        (centred, IN_TURNS, "examples from other examples"),
        (first_two, SAMPLED, "sampling=false"),
        (first_two, IN_TURNS, ""),
        (each_alone, SAMPLED, ""),
        further=[
            (rolled, "example:4", "replaces or reorders"),
            (longer, "local:4", "replaces or reorders"),
            (scaled, SAMPLED, ""),
            (by_labels, IN_TURNS, "reads the"),
            (lowest_id, SAMPLED, "sampling=false"),
        ],
    ),
)
def test_a_wrapper_must_hand_on_the_sampled_clients_and_keep_them_apart(change, budget, words):
    def method(work, **options):
        return with_cohort(algorithms.fedavg(work, **options), change)

    assert says(reason(method, privacy=budget), words)


@pytest.mark.parametrize(("change", "words"), cases((rolled, "replaces or reorders"), further=[(scaled, "")]))
def test_so_must_a_wrapper_of_peers(change, words):
    def peers(work, topology):
        return with_cohort(gossip.dpsgd(work, topology=topology), change)

    assert says(reason(peers, privacy="example:4", cohort=...), words)


def test_a_wrapper_that_raises_the_steps_of_dp_sgd_must_report_them():
    def method(work, reports, **options):
        fedavg = algorithms.fedavg(work, **options)

        def round_fn(state, cohort, key):
            state, metrics = fedavg.round(state, cohort._replace(steps=2 * cohort.steps), key)
            return state, metrics if reports else {}

        return fedavg._replace(round=round_fn)

    assert "drops the metric" in reason(method, reports=False, privacy="example:4")
    assert not reason(method, reports=True, privacy="example:4")


def two_steps(work):
    def step(shared, client, carry, t):
        return work.step(shared, client, work.step(shared, client, carry, 2 * t), 2 * t + 1)

    return work._replace(step=step)


def by_hand(work):
    return core.ClientWork(*two_steps(work)[:4])


def last_step(work):
    def finish(shared, client, carry):
        return work.finish(shared, client, work.step(shared, client, carry, client.steps))

    return work._replace(finish=finish)


def halved(work):
    def finish(shared, client, carry):
        update, sums = work.finish(shared, client, carry)
        return optax.tree.scale(0.5, update), sums

    return work._replace(finish=finish)


def with_whole(work):
    return work._replace(whole=WORK.whole)


def compiled(change):
    return lambda work, **options: algorithms.federated(change(work), **options)


def built(change):
    return lambda work, **options: algorithms.build(change(work), **options)


def as_peers(change):
    return lambda work, topology: gossip.dpsgd(change(work), topology=topology)


@pytest.mark.parametrize(
    ("kind", "change", "words"),
    cases(
        (built, two_steps, "a `step` of your own"),
        (compiled, last_step, "outside the steps of DP-SGD"),
        (compiled, halved, ""),
        further=[
            (compiled, by_hand, "a `step` of your own"),
            (as_peers, last_step, "outside the steps of DP-SGD"),
            (built, with_whole, ""),
        ],
    ),
)
def test_a_replaced_part_of_a_work_takes_no_uncounted_step_of_dp_sgd(kind, change, words):
    values = {"cohort": ...} if kind is as_peers else {}
    assert says(reason(kind(change), privacy="example:4", **values), words)


def test_nor_does_it_in_a_round_in_python(tmp_path):
    def method(work, model, **options):
        return in_python(lambda: 0)(last_step(work), model, **options)

    with pytest.raises(ValueError, match="that no noise covers"):
        compared([method], tmp_path, privacy="example:1000", rounds=2)


def test_a_client_state_that_has_read_examples_must_not_enter_dp_sgd():
    def method(work, num_clients, **options):
        def change(gradient, optimizer):
            def on_shifted(shared, client, params, batch):
                shifted = batch(0).examples | {"x": batch(0).examples["x"] + client.state}
                return gradient(shared, client, params, lambda ahead: batch(0)._replace(examples=shifted))

            return on_shifted, optimizer

        inner = work.remake(change)

        def finish(shared, client, carry):
            update, sums = inner.finish(shared, client, carry)
            return (update, sums["loss"]), sums

        remembering = inner._replace(finish=finish)
        return algorithms.federated(remembering, memory=lambda _: jnp.zeros(()), num_clients=num_clients, **options)

    assert "without the DP noise" in reason(method, privacy="example:4")


def test_a_change_that_replaces_the_key_of_a_batch_leaves_the_noise_new_in_each_round():
    def change(gradient, optimizer):
        def with_one_key(shared, client, params, batch):
            return gradient(shared, client, params, lambda ahead: batch(ahead)._replace(key=KEY))

        return with_one_key, optimizer

    plain = local.sgd(lambda w, x, key: 0 * w * x, optax.sgd(1.0), batch_size=2)
    private = privacy.private_examples(plain, clip=1.0, noise=1.0, batch_size=2)
    cohort = core.make_cohort(data.population(np.ones(2, np.float32), [2]), jnp.arange(1), steps=plain.steps)

    def noise(work, seed):
        method = algorithms.fedavg(work, client_map=clients.lanes(1))
        return method.round(method.init(jnp.zeros(())), cohort, jax.random.key(seed))[0].params

    assert noise(private.remake(change), 1) == noise(private, 1) != 0


@pytest.mark.parametrize(("change", "has_epsilon"), [(scaled, True), (first_clients, False)])
def test_a_recorded_run_has_no_epsilon_if_a_wrapper_replaces_its_clients(change, has_epsilon, tmp_path):
    method = with_cohort(algorithms.fedavg(WORK, **NOISE), change)
    rows = experiment.record(report.open_run(tmp_path, {}), method, POISSON, POPULATION, MODEL.init(KEY), KEY, rounds=1)
    assert ("epsilon" in list(rows)[0][0]) == has_epsilon


@pytest.mark.slow
def test_nor_has_its_table_or_its_caption(tmp_path):
    def method(work, **options):
        return with_cohort(algorithms.fedavg(work, **options | NOISE), first_clients)

    result = compared({"mine": method}, tmp_path, sampler=lambda: POISSON, cohort=..., rounds=2)
    assert "epsilon" not in result["mine"] and "column epsilon" not in str(result)


def test_own_noise_has_an_epsilon_only_with_a_sampler_and_functions_that_jfed_can_check():
    def why(method, sampler=POISSON):
        return unchecked.reason(method, sampler, POPULATION, MODEL.init(KEY))

    @functools.wraps(POISSON)
    def same_clients(population, key, t):
        return POISSON(population, KEY, t)

    def update(mean, params, state, server):
        return tree.select(jax.jit(lambda: jnp.mean(TRAIN["x"]) > 0)(), params, mean), state

    def client(weights):
        return jax.tree.map(lambda w: w + TRAIN["x"].mean(), weights)

    fedavg = algorithms.fedavg(WORK, **NOISE)
    assert not why(fedavg) and not why(fedavg, availability.dropout(POISSON, 0.1))
    assert "only copied the `rate`" in why(fedavg, same_clients)
    assert "from `TRAIN.x`" in why(algorithms.build(WORK, update=update, **NOISE))
    assert "from `TRAIN.x`" in why(algorithms.eager(client, WORK, summed_as=NOISE["summed_as"]))


def test_what_jfeds_own_wrappers_do_to_a_cohort_is_not_held_against_those_of_the_user():
    method = with_cohort(algorithms.build(WORK, equal_weights=True, **NOISE), scaled)
    clocked = systems.clocked(method, systems.phones(KEY, 6), batch_size=10, deadline=100.0)
    assert not unchecked.reason(clocked, POISSON, POPULATION, MODEL.init(KEY))
