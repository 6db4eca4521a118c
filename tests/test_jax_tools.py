"""JAX's tools for debugging report nothing of jfed on a healthy round, and a method can be sent to another process."""

import dataclasses
import dis
import functools
import gc
import importlib
import pkgutil
import subprocess
import sys
import traceback
import types
from pathlib import Path

import chex
import cloudpickle
import jax
import jax.numpy as jnp
import joblib
import methods
import numpy as np
import optax
import problem
import pytest
from helpers import every_part
from helpers.cases import cases
from helpers.every_part import KEY, TRAININGS

import jfed
from jfed import algorithms, local, models, run, sampling
from jfed._base import _marks
from jfed._training import _declaration, _traffic

pytestmark = pytest.mark.filterwarnings("ignore:.* needs all clients")

ON_MESHES = {f"parallel: {name}" for name in ("data_parallel on a ring", "zero1", "data and tensor", "pipeline")}
IN_THE_TESTS = ("LoRA", "lora", "fedpub", "fedgta", "fedgcn", "ifca", "fedema of BYOL")
"""Words of the methods whose rows compute something around `init` or `round`."""


def over(*default, without=()):
    further = [name for name in TRAININGS if name not in {*default, *without}]
    return pytest.mark.parametrize("name", cases(*default, further=further))


def two_rounds(training, state):
    return run.scan_rounds(training.method, training.sampler, training.population, state, KEY, rounds=2)


@pytest.fixture
def checking_leaks():
    gc.freeze()  # JAX searches all other objects for what holds a leak
    with jax.checking_leaks():
        yield


@over("method: fedavg", "method: fedewc", "gossip: dpsgd", "parallel: zero2")
def test_no_tracer_leaks_from_a_run(name, checking_leaks):
    training = TRAININGS[name]()
    jax.eval_shape(lambda params: two_rounds(training, training.method.init(params)), training.params)


@pytest.mark.parametrize("name", cases("method: fedavg", further=["method: mime", "model: CNN", "gossip: choco"]))
def test_no_tracer_leaks_from_a_gradient_through_a_run(name, checking_leaks):
    training = TRAININGS[name]()

    def size(params):
        state, _ = two_rounds(training, training.method.init(params))
        return optax.tree.norm(training.method.params(state))

    jax.eval_shape(jax.grad(size), training.params)


def test_a_leak_of_the_user_is_reported(checking_leaks):
    kept = []

    def loss(params, batch, key):
        kept.append(params["b"])
        return problem.loss(params, batch, key)

    training = every_part.fedavg(local.full_batch(loss, optax.sgd(0.1)))
    with pytest.raises(Exception, match="Leaked trace"):
        training.method.round(training.method.init(training.params), training.cohort(), KEY)


@over("method: scaffold", "gossip: dpsgd")
def test_a_round_and_a_run_transfer_nothing(name):
    training = TRAININGS[name]()
    (init, one_round, *_), cohort = training.method, training.cohort()
    if name.startswith(("parallel", "gossip: ad_psgd")) or any(word in name for word in IN_THE_TESTS):
        init, one_round = jax.jit(init), jax.jit(one_round)
    # A mesh takes its inputs from one device.
    guard = jax.transfer_guard_host_to_device if name in ON_MESHES else jax.transfer_guard
    with guard("disallow"):
        state = init(training.params)
        one_round(state, cohort, KEY)
        two_rounds(training, state)


@pytest.mark.parametrize("name", ["method: fedavg", "method: scaffold"])
def test_a_transfer_of_the_user_is_reported(name):
    training = TRAININGS[name]()
    state, cohort = training.method.init(training.params), jax.tree.map(np.asarray, training.cohort())
    with jax.transfer_guard("disallow"), pytest.raises(Exception, match="Disallowed host-to-device"):
        training.method.round(state, cohort, KEY)


@over("model: mlp", without=["model: ResNet with batch norm"])  # which takes minutes
def test_no_nan_is_reported_in_a_healthy_round(name):
    training = TRAININGS[name]()
    with jax.disable_jit(), jax.debug_nans(True):
        cohort = training.sampler(training.population, KEY, 0)
        state, _ = training.method.round(training.method.init(training.params), cohort, KEY)
        training.method.params(state)


def all_tools(function, *arguments):
    """Calls a function under each tool, and compares the results with those of a plain call."""
    expected = jax.jit(function)(*arguments)
    with jax.checking_leaks():
        chex.assert_trees_all_close(function(*arguments), expected, atol=1e-5)
    with jax.disable_jit(), jax.debug_nans(True):
        chex.assert_trees_all_close(function(*arguments), expected, atol=1e-5)


def test_local_training_is_silent_under_each_tool():
    examples = problem.POPULATION.examples
    train = functools.partial(local.train, methods.WORK)
    all_tools(train, problem.PARAMS, examples, KEY)
    with jax.transfer_guard("disallow"):
        train(problem.PARAMS, examples, KEY)


@pytest.mark.parametrize(
    ("metrics", "examples"), [(models.metrics, every_part.ROWS), (models.binary_metrics, every_part.BITS)]
)
def test_evaluation_is_silent_under_each_tool(metrics, examples):
    model = models.mlp(12, 3)
    all_tools(functools.partial(run.evaluate, metrics(model)), model.init(KEY), jax.device_put(examples))


def test_the_nan_of_a_client_is_found_at_its_line_and_without_disable_jit_it_is_dropped():
    def loss_with_log(params, batch, key):
        return problem.loss(params, batch, key) * jnp.log(batch["x"][:, 0] + 2)

    training = every_part.fedavg(
        local.full_batch(loss_with_log, optax.sgd(0.1)), sampling.full(steps=methods.WORK.steps)
    )
    given = training.method.init(training.params), training.cohort(), KEY
    with jax.debug_nans(True):
        assert training.method.round(*given)[1]["dropped"] > 0
        with jax.disable_jit(), pytest.raises(FloatingPointError, match="log") as caught:
            training.method.round(*given)
    assert "loss_with_log" in [frame.name for frame in traceback.extract_tb(caught.tb)]


ON_ONE_DEVICE = """
import jax, jax.numpy as jnp, optax
from jfed import algorithms, clients, data, local, models, run, sampling

model, key = models.two_nn(), jax.random.key(0)
work, params = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=10), model.init(key)
population = data.population({"x": jax.random.uniform(key, (60, 784)), "y": jnp.arange(60) % 10}, [25, 10, 20, 5])
sampler = sampling.uniform(3, steps=work.steps)
cohort = sampler(population, key, 0)

def everything():
    method = algorithms.fedavg(work, client_map=clients.on_cores(clients.lanes(1), 2))
    state, _ = method.round(method.init(params), cohort, key)
    state, _ = run.scan_rounds(method, sampler, population, state, key, rounds=2)
    *_, last = run.iterate(method, sampler, population, state, key, rounds=2)
    by_default = algorithms.fedavg(work)
    by_default.round(last.state, cohort, key)
    return method.round.is_cut(), local.train(work, last.state.params, population.examples, key)

with jax.transfer_guard("disallow"):
    assert everything()[0]
with jax.checking_leaks():
    assert everything()[0]
with jax.debug_nans(True):
    everything()
    with jax.disable_jit():
        everything()
"""


@pytest.mark.slow
def test_the_2nn_on_the_cores_and_kernels_of_one_cpu_is_silent_under_each_tool(monkeypatch):
    monkeypatch.delenv("XLA_FLAGS")
    subprocess.run([sys.executable, "-W", "error", "-c", ON_ONE_DEVICE], check=True, timeout=600)


def declared(method):
    """What a method says about itself, with the names of its functions."""
    declaration = _declaration.of(method)
    fields = {field.name: getattr(declaration, field.name) for field in dataclasses.fields(declaration)}
    plain = {name: x for name, x in fields.items() if isinstance(x, str | int | None)}
    work = declaration.parts.work
    return plain | {
        "messages": [(one.name, one.when, one.summed, one.up is _traffic.UPDATE.up) for one in declaration.messages],
        "calls": [call.function.__name__ for call in declaration.calls],
        "parts": [type(part).__name__ for part in declaration.parts],
        "steps": None if work is None else _marks.of(work.steps).local_steps[:3],
        "marks": _marks.of(method.round).facts is not None,
    }


def result_of(training):
    training = cloudpickle.loads(training) if isinstance(training, bytes) else training
    state, _ = two_rounds(training, training.method.init(training.params))
    state, _ = training.method.round(state, training.cohort(), KEY)
    return jax.device_get(jax.tree.leaves(training.method.params(state))), declared(training.method)


@over("method: scaffold", without=ON_MESHES)
def test_a_method_computes_and_declares_the_same_in_a_worker_of_joblib_before_and_after_it_has_run(name):
    training = TRAININGS[name]()
    before = cloudpickle.dumps(training)
    params, declaration = result_of(training)
    for found in joblib.Parallel(n_jobs=2)(joblib.delayed(result_of)(one) for one in (before, training)):
        chex.assert_trees_all_equal(found[0], params)
        assert found[1] == declaration


def test_a_wrapper_of_a_round_can_be_pickled():
    fedavg = algorithms.fedavg(methods.WORK)

    @functools.wraps(fedavg.round)
    def logged(*arguments):
        return fedavg.round(*arguments)

    copy = cloudpickle.loads(cloudpickle.dumps(fedavg._replace(round=logged)))
    assert _declaration.of(copy).round_by == "wrapper"


NOT_IN_A_METHOD = {
    "_storage._offload.window": "program",
    "_base._origins": "recorded",  # whose results are found by their names
    "data.codecs": "token_codec",
    "experiment.script": "cli",
    "models._from_flax._flax": "linen_layers_told",
}


def inner_functions(code):
    for inner in filter(lambda x: isinstance(x, types.CodeType), code.co_consts):
        yield from [inner] if "<locals>" in inner.co_qualname and "<genexpr>" not in inner.co_qualname else []
        yield from inner_functions(inner)


def is_picklable(value):
    try:
        cloudpickle.dumps(value)
    except (TypeError, AttributeError):
        return False
    return True


def test_no_inner_function_that_a_method_may_hold_names_a_lock_or_a_context_variable_of_its_module():
    """cloudpickle copies an inner function with the variables that it names; call a function of the module instead."""
    found = {}
    for name in (one.name for one in pkgutil.walk_packages(jfed.__path__, "jfed.")):
        if any(word in name for word in ("__main__", "torch", "flower", "jfed.experiments.")):
            continue
        module = importlib.import_module(name)
        for code in inner_functions(compile(Path(module.__file__).read_text(encoding="utf-8"), name, "exec")):
            names = {one.argval for one in dis.get_instructions(code) if one.opname == "LOAD_GLOBAL"}
            if not all(is_picklable(vars(module).get(one)) for one in names):
                found[name.removeprefix("jfed.")] = code.co_qualname.partition(".")[0]
    assert found == NOT_IN_A_METHOD
