"""A wrapper that changes nothing, changes nothing: for a function around a method or its round, and for `optax.chain`.

Most of these tests only trace. The checksum of a cell's program covers its first state, a round with its bytes and its
simulated time, and the evaluation of the model that it tests.
"""

import functools
import inspect
import warnings

import jax
import numpy as np
import optax
import pytest
import records
from helpers import eager_methods
from helpers.cases import cases
from helpers.small_comparisons import cells_of, compared, planned

from jfed import aggregate, algorithms, availability, compress, core, declare, gossip, messages, parallel, privacy
from jfed._jax.equality.digest import digest
from jfed.experiment import _by_name, registry
from jfed.experiment.cell import traffic_of_test
from jfed.experiment.plan import _ambiguities
from jfed.experiment.training import _checks
from jfed.report import _caveats, _columns
from jfed.run.rounds import sampled_round

SETUPS = {name.removeprefix("method: "): x for name, x in records.comparisons().items() if name.startswith("method: ")}
del SETUPS["decentralised"]  # which needs the functions that make it one of the other methods of peers
KINDS = ["ditto", "fedbabu", "ccvr", "perfedavg_fo", "fedrep", "centralised", "ef21", "dpsgd", "fedbuff", "dp_fedavg"]


def unchanged_round(method):
    return method._replace(round=lambda state, cohort, key: method.round(state, cohort, key))


def by_hand(method):
    return core.Algorithm(
        method.init, lambda state, cohort, key: method.round(state, cohort, key), method.params, method.personal
    )


def through_function(make, wrap=lambda method: method):
    """A function without a declaration that takes the values of a method, and passes them on."""
    named = _by_name.named(make)

    def mine(**values):
        return wrap(make(**{named[name].name if name in named else name: x for name, x in values.items()}))

    own = [one.replace(name=name, kind=one.KEYWORD_ONLY) for name, one in named.items()]
    options = [one for one in inspect.signature(make).parameters.values() if one.kind == one.VAR_KEYWORD]
    mine.__signature__ = inspect.Signature(own + options)
    return mine


def outcome(method, examples, **values):
    """What a comparison of one method would run and say, or its refusal."""
    values = {"rounds": 2} | examples | values
    with warnings.catch_warnings(), messages.collected() as doubts:
        warnings.simplefilter("ignore")
        try:
            cell = planned({"one": method}, None, values.pop("train", None), values)[1][0]
            _ambiguities.check(cell, {})
            traced = _checks.traced(cell, cell.workload.metric, 1)
        except ValueError as error:
            return {"refusal": str(error)}
        parts, (population, test) = cell.first().made(), cell.clients.of_seed(0)

        def one_run(key):
            state = parts.algorithm.init(cell.model.init(key))
            state, metrics = sampled_round(parts.algorithm, parts.sampler, state, population, key, 0)
            return state, metrics, parts.evaluation.means(state, test, population)

        program = jax.make_jaxpr(one_run)(jax.random.key(0))
    return {
        "program": digest(program),
        "tested": traced.tested,
        "protections": dict(traced.protections),
        "bytes of the test": jax.tree.map(np.ndarray.tolist, jax.device_get(traffic_of_test(cell, parts, population))),
        "warnings": doubts,
    }


def assert_same_in_every_way(name, **further):
    examples, given = SETUPS[name]
    make, examples = registry.functions("method")[name], examples()
    values = {key: x for key, x in given.items() if key != "methods"} | further
    if not isinstance(given["methods"][0], str):  # a function that makes the objects which the method needs
        make = declare.method("Whole")(through_function(given["methods"][0]))
    wanted = outcome(make, examples, **values)
    assert outcome(functools.partial(make), examples, **values) == wanted
    # The usual values of a function's own arguments are its own matter.
    usual = {key: x for key, x in declare.of(make).usual.items() if key in _by_name.named(make)}
    numbers = {key: x for key, x in usual.items() if isinstance(x, int | float)}
    declared = declare.method("Mine", usual=usual, at_server=())
    plain = through_function(make) if numbers == usual else declared(through_function(make))
    assert outcome(plain, examples, **numbers | values) == wanted
    assert outcome(declared(through_function(make, unchanged_round)), examples, **values) == wanted
    return wanted


@pytest.mark.parametrize("name", cases(*KINDS[:3], further=sorted(SETUPS.keys() - {*KINDS[:3]})))
def test_a_method_is_trained_timed_and_tested_alike_in_every_wrapper(name):
    assert "program" in assert_same_in_every_way(name, clock="per_step:0.01")


PROTECTIONS = {
    "central": {"privacy": "central:8,bands=1", "cohort": 2},
    "examples": {"privacy": "example:8"},
    "local": {"privacy": "local:8"},
    "secure": {"secure_sum": 2},
    "fleet": {"fleet": "phones", "deadline": 100.0},
}


@pytest.mark.slow
@pytest.mark.parametrize("protection", PROTECTIONS)
@pytest.mark.parametrize("name", [*KINDS, "scaffold", "hierarchical", "mime", "fedper", "local_only", "hetlora"])
def test_it_has_the_same_guarantees_and_refusals(name, protection):
    assert_same_in_every_way(name, **PROTECTIONS[protection])


@pytest.mark.parametrize("name", ["ditto", "fedbabu"])
def test_an_algorithm_that_is_made_by_hand_is_refused_and_its_fix_works(name):
    make, (examples, _) = registry.functions("method")[name], SETUPS[name]
    usual = {key: x for key, x in declare.of(make).usual.items() if key in _by_name.named(make)}
    declared, values = declare.method("Mine", usual=usual), {"test": 0.25, "cohort": 2}
    refusal = outcome(declared(through_function(make, by_hand)), examples(), **values)["refusal"]
    assert f"hides {name}" in refusal and "algorithms.wrapped(method" in refusal

    def by_wrapped(method):
        return algorithms.wrapped(method, round=by_hand(method).round)

    wanted = outcome(make, examples(), **values)
    assert outcome(declared(through_function(make, by_wrapped)), examples(), **values) == wanted


def test_fedavg_inside_an_algorithm_that_is_made_by_hand_needs_no_warning():
    wanted = outcome(algorithms.fedavg, records.arrays(), clock="per_step:0.01")
    assert outcome(through_function(algorithms.fedavg, by_hand), records.arrays(), clock="per_step:0.01") == wanted


def test_the_test_adapts_by_the_arguments_of_the_inner_call():
    wanted = outcome(algorithms.perfedavg_fo, records.arrays(), test=0.25, alpha=0.25)

    def halving(work, alpha):
        return algorithms.perfedavg_fo(work, alpha=alpha / 2)

    assert outcome(halving, records.arrays(), test=0.25, alpha=0.5) == wanted
    assert outcome(functools.partial(algorithms.perfedavg_fo, alpha=0.25), records.arrays(), test=0.25) == wanted
    assert outcome(algorithms.perfedavg_fo, records.arrays(), test=0.25, alpha=0.5) != wanted
    named = functools.update_wrapper(functools.partial(algorithms.perfedavg_fo, alpha=0.25), algorithms.perfedavg_fo)
    assert outcome(named, records.arrays(), test=0.25) == wanted


def with_fast_server(work, **options):
    return algorithms.federated(work, server=optax.sgd(3.0), **options)


@declare.strategy("Local")
def local_sgd(loss, optimizer, workers):
    return parallel.local_sgd(loss, optimizer, workers=workers, steps=2)


def fine_tuned(work, model, **options):
    return algorithms.fedbabu(work, is_head=model.is_head, **options)


def test_a_declaration_wins_and_a_silent_one_inherits_through_the_users_own_methods():
    silent = declare.method("Silent", usual={"fine_tune_epochs": 2})(through_function(fine_tuned))
    stated = declare.method("Stated", tested="global")(through_function(fine_tuned))
    methods = {"silent": silent, "on silent": through_function(silent), "on stated": through_function(stated)}
    cells = cells_of(methods, model="mlp:4", test=0.25)
    assert [cell.made().evaluation.tested for cell in cells] == ["adapted", "adapted", "global"]
    assert [cell.values.get("fine_tune_epochs") for cell in cells] == [2, 2, None]


def test_a_usual_value_that_needs_an_option_is_left_out_without_it():
    def with_own_stages(work, model):
        return algorithms.fedreplay(work, model, stages=availability.Stages((2, 2), classes=((0, 1), (2,))))

    (alone,), (on_tasks,) = cells_of([with_own_stages]), cells_of([with_own_stages], tasks=2)
    assert not alone.clients.have_test_sets
    assert on_tasks.clients.scenario.replay == 300
    with pytest.raises(ValueError, match="replay=.*Give tasks too"):
        cells_of([with_own_stages], replay=5)


def test_all_peers_take_part_unless_a_cohort_can_only_be_meant_for_them():
    def on_ring(work):
        return gossip.dpsgd(work, gossip.topology.ring(6))

    def cohorts(methods, **values):
        return [cell.values["cohort"] for cell in cells_of(methods, test=0.25, **values)]

    assert cohorts([on_ring], cohort=...) == [None]
    assert cohorts([on_ring, "fedavg"], cohort=3) == [None, 3]
    assert cohorts([on_ring], cohort=3) == [3]
    assert cohorts({"peers": {"method": on_ring, "cohort": 2}, "FedAvg": "fedavg"}, cohort=3) == [2, 3]


def test_a_wrapper_that_adds_personal_models_has_them_tested():
    def with_personal(method):
        return method._replace(personal=lambda state, i: method.params(state))

    (cell,) = cells_of([through_function(fine_tuned, with_personal)], model="mlp:4", test=0.25)
    assert cell.made().evaluation.tested == "personal"


def test_values_to_try_that_choose_methods_of_other_tests_are_refused():
    def either(work, is_calibrated):
        return algorithms.ccvr(work) if is_calibrated else algorithms.fedavg(work)

    refusal = outcome(either, records.arrays(), grid={"is_calibrated": [False, True]})["refusal"]
    assert "is_calibrated=True" in refusal and "`settings`" in refusal


def test_a_wrapper_that_drops_the_metrics_still_gives_untrained_clients_the_global_model(tmp_path):
    def silent(work, num_clients, **options):
        method = algorithms.ditto(work, strength=0.1, num_clients=num_clients, **options)
        return method._replace(round=lambda *given: (method.round(*given)[0], {}))

    result = compared(["ditto", silent], tmp_path, test=0.25, rounds=1, every=1, cohort=2)
    assert result["silent"]["accuracy"][0, -1] == result["ditto"]["accuracy"][0, -1]


def test_a_wrapped_round_in_python_trains_as_it_does_alone(tmp_path):
    def in_python(work, **options):
        return algorithms.in_python(
            lambda w, state, server: (server.mean(server.train_clients(w)), state), work, **options
        )

    methods = {"plain": in_python, "wrapped": through_function(in_python, unchanged_round)}
    result = compared(methods, tmp_path, rounds=2, clock="per_step:0.01")
    for column in ("loss", "bytes_up", "simulated_seconds"):
        np.testing.assert_array_equal(result["wrapped"][column], result["plain"][column])
    with pytest.raises(
        ValueError, match="hides in_python, whose round is Python. Build the wrapper with algorithms.wrapped"
    ):
        compared([through_function(in_python, by_hand)], tmp_path / "by hand")


@pytest.mark.slow
@pytest.mark.parametrize("make", [eager_methods.drawing, eager_methods.self_testing, eager_methods.under_own_server])
def test_clients_in_python_are_trained_timed_and_tested_alike_in_every_wrapper(make, tmp_path):
    def by_wrapped(method):
        return algorithms.wrapped(method, round=by_hand(method).round)

    methods = {"plain": make, "partial": functools.partial(make), "function": through_function(make)}
    methods |= {"replaced": through_function(make, unchanged_round), "wrapped": through_function(make, by_wrapped)}
    result = compared(methods, tmp_path, rounds=2, clock="per_step:0.01", uplink="top_k:0.5")
    for label in methods:
        np.testing.assert_equal(dict(result[label]) | {"seconds": 0}, dict(result["plain"]) | {"seconds": 0})
    assert len(set(_caveats.by_row(result, _columns.keys_of(result)))) == 1
    with pytest.raises(ValueError, match="hides .*, whose round is Python. Build the wrapper with algorithms.wrapped"):
        compared([through_function(make, by_hand)], tmp_path / "by hand")


CHAINS = {
    "chain": optax.chain,
    "nested": lambda link: optax.chain(optax.identity(), optax.named_chain(("link", link)), optax.identity()),
}
ATTACKED = {"attack": "alie", "attackers": 1}
CHAINED = {  # a method, the option that is chained, its part, and further values
    "mean under SCAFFOLD": ("scaffold", "aggregator", aggregate.mean, {}),
    "a filter under attack": (
        "fedavg",
        "aggregator",
        lambda: aggregate.multi_krum(1, keep=3),
        ATTACKED | {"num_clients": 8},
    ),
    "FoolsGold": ("fedavg", "aggregator", lambda: aggregate.foolsgold(num_clients=4), {}),
    "error feedback": ("fedavg", "uplink", lambda: compress.error_feedback(compress.top_k(0.5)), {}),
    "EF21": ("fedavg", "uplink", lambda: compress.ef21(compress.top_k(0.5)), {"privacy": "central:8,bands=1"}),
    "a grid": ("fedavg", "uplink", lambda: compress.quantize(6), {"secure_sum": 2}),
    "a sketch": ("fedavg", "uplink", lambda: compress.random_k(0.5), {"secure_sum": 2}),
    "local noise": ("scaffold", "uplink", lambda: privacy.local_gaussian(clip=1.0, noise=1.0), {}),
    "DIANA": ("diana", "uplink", lambda: compress.rand_k(0.5), {}),
    "MARINA": ("marina", "uplink", lambda: compress.perm_k(4), {}),
    "peers": ("choco", "compressor", lambda: compress.top_k(0.5), {}),
    "a downlink": ("fedavg", "downlink", lambda: compress.top_k(0.5), {}),
    "Adam under a budget": ("fedprox", "server", lambda: optax.adam(0.01), {"privacy": "central:8,bands=1"}),
    "schedule-free": ("fedprox", "server", lambda: optax.contrib.schedule_free_sgd(1.0), {}),
    "a buffer": ("fedbuff", "server", lambda: optax.sgd(0.5, momentum=0.9), {}),
}


@pytest.mark.parametrize(
    ("name", "chain"),
    cases(
        ("mean under SCAFFOLD", "nested"),
        ("a filter under attack", "chain"),
        further=[(name, chain) for name in list(CHAINED)[2:] for chain in CHAINS],
    ),
)
def test_a_chain_around_a_part_changes_nothing(name, chain):
    method, option, part, values = CHAINED[name]
    if option == "uplink" and method in ("diana", "marina"):
        values = values | {"problem": "logistic:0.1", "model": None, "test": None}
    examples = records.convex() if "problem" in values else records.arrays()
    wanted = outcome(method, examples, **values, **{option: part()})
    found = outcome(method, examples, **values, **{option: CHAINS[chain](part())})
    assert "program" in wanted and found == wanted


def test_a_chain_keeps_what_functions_around_an_aggregator_must_know():
    assert aggregate.is_filter(optax.chain(aggregate.krum(1), optax.scale(0.5)))
    assert not aggregate.is_filter(optax.chain(aggregate.median(), optax.scale(0.5)))
    with pytest.raises(ValueError, match="bucketing"):
        aggregate.bucketing(optax.chain(aggregate.foolsgold(num_clients=4)), 2)
    halved = optax.chain(aggregate.mean(), optax.scale(0.5))
    (doubt,) = outcome("scaffold", records.arrays(), aggregator=halved)["warnings"]
    assert "drift apart" in doubt.text
