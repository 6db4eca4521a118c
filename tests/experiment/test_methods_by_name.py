"""Every method runs by its name with its usual values, and trains what its paper trains; or it says what it needs.

A new method joins these tests by its declaration. It needs a row in a table only if it is an exception.
"""

import functools
import inspect
import re
import runpy
import warnings
from pathlib import Path
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers.small_comparisons import MODEL, TEST, cells_of, compared

from jfed import algorithms, clients, data, declare, gossip, models, tree
from jfed.core import Algorithm
from jfed.experiment import registry
from jfed.experiment.cell import initial
from jfed.experiment.training import _checks

ROUNDS, CLIENTS = 30, 6
BODY, NORM, HEAD = {"body/kernel", "body/bias"}, {"norm/scale", "norm/bias"}, {"head/kernel", "head/bias"}
ALL = BODY | NORM | HEAD
NO_MATRICES = ALL - {"body/kernel", "head/kernel"}

FROZEN = {"fine_tune": BODY | NORM} | dict.fromkeys(("fedit", "ffa_lora", "fedex_lora", "flora"), NO_MATRICES)
FROZEN |= {"fedbabu": HEAD}
"""The parameters that a paper does not train."""

LOCAL = {"fedper": HEAD, "fedrep": HEAD, "partially_local": HEAD, "lg_fedavg": BODY | NORM, "fedbn": NORM}
LOCAL |= {"fedproto": BODY | NORM, "fedgh": BODY | NORM, "fedpac": HEAD, "fedrod": HEAD, "fedala": HEAD}
"""The parameters in which clients differ, if they have models of their own that share some."""

ALSO_GLOBAL = {"fedrod", "fedala"}
"""Methods that train a global version of the local parameters too."""

GIVEN = {"cfl": {"max_above": 0.1}, "scaffnew": {"step_size": 0.1, "probability": 0.5, "cohort": None}}
GIVEN |= {"gcfl_plus": {"mean_below": 0.4}}
GIVEN |= dict.fromkeys(
    ("compressed_gd", "diana", "marina", "dasha", "ef21", "ef21_p"), {"step_size": 0.2, "cohort": None}
)
"""Values that depend on the model: step sizes, and thresholds that one as small as NET would never reach."""

NEEDS = {
    "feddf": "public",
    "fedmd": "public",
    "fedmatch": "logits, augment, probes",
    "semifl": "labelled",
    "fedu": "is_predictor",
    "hetlora": "ranks",
    "flexlora": "ranks",
    "heterofl": "units",
    "fedrolex": "units",
    "splitfed_v1": "net, optimizer",
    "splitfed_v2": "net, optimizer",
    "decentralised": "step",
    **dict.fromkeys(("task_finetune", "fedlwf", "fedewc", "fedreplay"), "tasks=5"),
    **dict.fromkeys(("retrain", "gradient_ascent", "fedosd"), "forget=0"),
    "adiana": "strongly convex problem",
}
"""Methods that need objects of the user's, with words of their error."""

ON_NODES = ("fedpub", "fedgta", "fedgcn")
QUICK = ("fedrep", "perfedavg_fo", "epidemic")
RUNNING = [
    pytest.param(name, marks=() if name in QUICK else pytest.mark.slow)
    for name in registry.spellings("method")
    if name not in (*NEEDS, *ON_NODES)
]


def _init(key):
    body, head = jax.random.split(key)
    return {
        "body": {"kernel": jax.random.normal(body, (4, 16)) / 2, "bias": jnp.zeros(16)},
        "norm": {"scale": jnp.ones(16), "bias": jnp.zeros(16)},
        "head": {"kernel": jax.random.normal(head, (16, 3)) / 4, "bias": jnp.zeros(3)},
    }


def _features_and_logits(params, x, key):
    hidden = jax.nn.standardize(x @ params["body"]["kernel"] + params["body"]["bias"][None])
    features = jnp.tanh(hidden * params["norm"]["scale"][None] + params["norm"]["bias"][None])
    return features, features @ params["head"]["kernel"] + params["head"]["bias"][None]


NET = models.classifier(_init, _features_and_logits, head="head")


def losses(params, examples):
    """The loss of each example under NET, in numpy."""
    p, x, y = jax.tree.map(np.asarray, (params, examples["x"], examples["y"]))
    hidden = x @ p["body"]["kernel"] + p["body"]["bias"]
    hidden = (hidden - hidden.mean(1, keepdims=True)) / np.sqrt(hidden.var(1, keepdims=True) + 1e-5)
    logits = np.tanh(hidden * p["norm"]["scale"] + p["norm"]["bias"]) @ p["head"]["kernel"] + p["head"]["bias"]
    return np.log(np.exp(logits).sum(1)) - logits[np.arange(len(y)), y]


def cell_of(name, **values):
    """The cell of a method with its usual values; peers share the test examples, and clients have their own."""
    declared = declare.of(registry.functions("method")[name])
    given = {
        "model": NET,
        "rounds": ROUNDS,
        "partition": "classes:2",
        "test": TEST if declared.tested == "peers" else 0.25,
    }
    (cell,) = cells_of([name], **given | {"cohort": 4 if declared.clients == "sampled" else ...} | values)
    return cell


class Trained(NamedTuple):
    declared: declare.Method
    tested: str  # by the evaluation
    first: dict  # the initial model
    params: dict
    personal: list[dict] | None  # of each client
    before: dict  # the evaluation of the initial state
    after: dict
    test: object


@functools.cache
def trained(name, **values):
    cell = cell_of(name, **GIVEN.get(name, {}) | values)
    _checks._check_declared(cell)
    made = cell.with_values({"client_map": clients.lanes(1)}).made()
    algorithm, (population, test), (first, key) = made.algorithm, cell.clients.of_seed(0), initial(cell, 0)

    @jax.jit
    def one_round(state, t):
        sampling_key, round_key = jax.random.split(jax.random.fold_in(key, t))
        return algorithm.round(state, made.sampler(population, sampling_key, t), round_key)[0]

    evaluate = jax.jit(lambda state: made.evaluation.means(state, test, population))
    start = jax.jit(algorithm.init)(first)
    state = functools.reduce(one_round, range(ROUNDS), start)
    personal = None if algorithm.personal is None else [algorithm.personal(state, i) for i in range(CLIENTS)]
    means = evaluate(start), evaluate(state)
    return Trained(cell.declared, made.evaluation.tested, first, algorithm.params(state), personal, *means, test)


def differing(one, other):
    """The paths at which two models differ by more than rounding."""
    other = tree.by_path(other)
    return {
        path for path, x in tree.by_path(one).items() if np.abs(np.asarray(x) - np.asarray(other[path])).max() > 1e-5
    }


def not_shared(personal):
    return set().union(*(differing(personal[0], model) for model in personal))


@pytest.mark.parametrize("name", RUNNING)
@pytest.mark.slow
def test_every_parameter_moves_unless_the_paper_freezes_it_and_the_loss_falls(name):
    run = trained(name)
    for model in run.personal or [run.params]:
        assert differing(model, run.first) == ALL - FROZEN.get(name, set())
    assert run.after["loss"] < 0.9 * run.before["loss"]


@pytest.mark.parametrize("name", RUNNING)
def test_clients_differ_in_their_local_parameters_and_in_no_others(name):
    run = trained(name)
    assert (run.personal is not None) == (run.declared.tested in ("personal", "peers"))
    assert run.personal is None or not_shared(run.personal) == LOCAL.get(name, ALL)


@pytest.mark.parametrize("name", RUNNING)
def test_the_declared_model_is_the_one_that_is_tested(name):
    run = trained(name)
    assert run.tested == (run.declared.tested or "global")
    if run.tested == "peers":
        assert run.after["loss"] == pytest.approx(np.mean([losses(model, TEST) for model in run.personal]), rel=1e-3)
        return
    of_global = pytest.approx(losses(run.params, run.test.examples).mean(), rel=1e-3)
    if run.declared.before_test is not None:  # the method's own tests show which model its last stage makes
        assert run.after["loss"] != of_global
        return
    if run.tested == "personal":
        each = [losses(model, data.client(run.test, i)) for i, model in enumerate(run.personal)]
        assert run.after["loss"] == pytest.approx(np.concatenate(each).mean(), rel=1e-3)
    assert (run.after["loss"] == of_global) == (run.tested == "global")
    stands_beside = run.tested != "global" and run.declared.global_model
    assert run.after.get("global_loss") == (of_global if stands_beside else None)
    assert not (name in LOCAL.keys() - ALSO_GLOBAL and run.declared.global_model), (
        "nothing trains the mean of local parts"
    )


@pytest.mark.slow
def test_peers_that_all_average_with_each_other_differ_only_in_their_heads():
    assert not_shared(trained("personalised", topology="complete").personal) == HEAD


@pytest.mark.parametrize("name", NEEDS)
def test_a_method_that_needs_objects_of_the_users_names_them(name):
    with pytest.raises(ValueError, match=f"{name} [^;]*needs [^;]*{NEEDS[name]}"):
        cell_of(name).made()


@pytest.mark.parametrize("name", ON_NODES)
def test_a_method_for_nodes_refuses_other_examples(name):
    with pytest.raises(ValueError, match=f"{name}.*(nodes of a graph|not a graph neural network)"):
        _checks.traced(cell_of(name), "accuracy", 1)


def test_every_function_that_makes_an_algorithm_of_a_work_is_declared():
    public = {name: getattr(module, name) for module in (algorithms, gossip) for name in module.__all__}
    signatures = {name: inspect.signature(x) for name, x in public.items() if inspect.isfunction(x)}
    makers = {
        name for name, one in signatures.items() if one.return_annotation is Algorithm and "work" in one.parameters
    } - {"build", "eager", "in_python"}
    assert len(makers) > 50 and makers | {*FROZEN, *LOCAL, *NEEDS, *QUICK} <= registry.spellings("method").keys()


def test_the_page_of_methods_has_the_current_declarations():
    script = runpy.run_path(str(Path(__file__).parents[2] / "docs" / "method_tables.py"))
    text = script["PAGE"].read_text(encoding="utf-8")
    assert text == script["page"](), "python docs/method_tables.py"
    assert script["PAPERS"].read_text(encoding="utf-8") == script["papers"](), "python docs/method_tables.py"
    assert script["CHECKED"].read_text(encoding="utf-8") == script["checked"](), "python docs/method_tables.py"
    count = re.search(r"federated methods \| (\d+ of \d+)", script["counts"]())[1]
    assert count in (script["PAGE"].parents[1] / "README.md").read_text(encoding="utf-8")
    assert "| FedProx | `fedprox` | [Li et al. 2020](https://arxiv.org/abs/1812.06127) | global | mu=0.01 |" in text


def test_usual_values_follow_the_size_of_the_model_and_of_the_population():
    assert cell_of("fetchsgd").by_name()["columns"] == 10  # of 163 parameters
    assert cell_of("fetchsgd", rows=1).by_name()["columns"] == 54
    assert [cell_of("epidemic", num_clients=n).by_name()["fanout"] for n in (2, 6, 96)] == [1, 3, 7]


def test_all_clients_of_cfl_take_part_unless_a_cohort_is_given():
    assert [cell_of("cfl", num_clients=20, cohort=given).values["cohort"] for given in (..., 4)] == [None, 4]


def test_fedbuff_warns_if_no_update_can_be_stale():
    with pytest.warns(UserWarning, match="this is FedAvg. Write fedbuff:concurrency=20"):
        _checks._check_declared(cell_of("fedbuff", num_clients=20, cohort=...))
    with warnings.catch_warnings(action="error"):
        _checks._check_declared(cell_of("fedbuff", num_clients=20, cohort=..., concurrency=20))


def test_ifca_draws_no_models_if_it_is_given_all():
    stacked = MODEL._replace(init=lambda key: jax.vmap(MODEL.init)(jax.random.split(key, 3)))
    assert cell_of("ifca", model=stacked, clusters=3).by_name()["draw"] is None
    assert cell_of("ifca", model=MODEL, clusters=4).by_name()["draw"] is MODEL.init


@pytest.mark.slow
def test_ifca_keeps_the_given_model_and_draws_the_others_once_from_the_first_key():
    cell = cell_of("ifca", clusters=3, learning_rate=0.0, client_map=clients.lanes(1))
    made, (first, key) = cell.made(), initial(cell, 0)
    cohort, one_round = made.sampler(cell.clients.of_seed(0)[0], key, 0), jax.jit(made.algorithm.round)
    one, other = (one_round(made.algorithm.init(first), cohort, jax.random.key(seed))[0] for seed in (1, 2))
    assert not differing(tree.take(one.params, 0), first)
    kernels = np.concatenate([one.params["head"]["kernel"], other.params["head"]["kernel"][1:]])
    assert len(np.unique(kernels, axis=0)) == 5
    assert not differing(one_round(one, cohort, key)[0].params, one.params)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["choco", "epidemic", "fetchsgd", "fine_tune", "ifca"])
def test_a_comparison_with_derived_values_runs_on_all_devices_and_resumes(name, tmp_path):
    given = {"model": NET, "test": 0.25, "cohort": ..., "client_map": ..., "resume": True}
    first, again = (compared([name], tmp_path, **given).final(name) for _ in range(2))
    assert np.isfinite(first).all() and np.array_equal(first, again)
