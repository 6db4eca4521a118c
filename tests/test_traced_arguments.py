"""Each float of each public constructor may be a tracer, or is refused in one line that names it."""

import functools
import inspect

import jax
import jax.numpy as jnp
import methods
import numpy as np
import optax
import peer_methods
import problem
import pytest
from helpers import diloco_methods, every_part
from helpers.cases import cases
from helpers.every_part import EIGHT, KEY, STEPS

from jfed import (
    aggregate,
    algorithms,
    availability,
    clients,
    data,
    gossip,
    local,
    mesh,
    models,
    parallel,
    poisoning,
    run,
    sampling,
)
from jfed.gossip import conditions, masks, mix, robust, topology

PACKAGES = aggregate, algorithms, availability, gossip, conditions, masks, robust, topology, local, local.unlabelled
PACKAGES += parallel, poisoning, sampling
WORK, RING, SGD = methods.WORK, topology.ring(12), optax.sgd(0.1)
PIXELS = np.zeros((4, 16, 16, 3), np.float32)

NOT_CONSTRUCTORS = {"run_server", "run_worker", "serve", "work", "mixing_time"}
SHAPES = {
    "coordinates": "dnc",
    "probability": "erdos_renyi",
    "radius": "geometric geometric_positions",
    "rewire": "small_world",
    "rates": "fedgh fedrolex heterofl",
    "fraction": "fetchsgd sparseloco",
    "memory": "on_mesh",
    "width": "alexnet",
    "capacity_factor": "mixture_of_experts",
}
"""The floats that decide a shape, with their constructors."""

NOT_ANNOTATED = {
    "bernoulli": ["probability"],
    "diurnal": ["low", "high", "phase"],
    "periodic": ["share", "phase"],
    "exponential": ["mean"],
    "half_normal": ["scale"],
    "lognormal": ["median"],
    "per_step": ["seconds"],
    "growing": ["per_round"],
    "sliding": ["per_round"],
}
"""The arguments of `availability` that take a float or an array."""


def floats_of(function):
    parameters = inspect.signature(function).parameters.values()
    names = [one.name for one in parameters if "float" in str(one.annotation) and "Callable" not in str(one.annotation)]
    return names + (NOT_ANNOTATED.get(function.__name__, []) if "availability" in function.__module__ else [])


def public(package):
    own = [name for name, x in vars(package).items() if getattr(x, "__module__", "") == package.__name__]
    found = [getattr(package, name) for name in getattr(package, "__all__", own) if not name.startswith("_")]
    return [one for one in found if inspect.isfunction(one) and one.__name__ not in NOT_CONSTRUCTORS]


ARGUMENTS = {
    f"{function.__module__.split('.')[1]}.{function.__name__}({name})": (function, name)
    for package in PACKAGES
    for function in public(package)
    for name in floats_of(function)
}

# One use of each kind of part.


def as_method(method, sampler=None, params=problem.PARAMS, population=problem.POPULATION):
    sampler = sampling.full(steps=STEPS) if sampler is None else sampler
    return run.scan_rounds(method, sampler, population, method.init(params), KEY, rounds=1)[0]


def as_work(work, **options):
    return as_method(algorithms.fedavg(work, client_map=clients.lanes(1)), **options)


def as_aggregator(aggregator):
    return as_method(algorithms.fedavg(WORK, aggregator=aggregator, client_map=clients.lanes(1)))


def as_attack(attack):
    return as_aggregator(aggregate.attacked(aggregate.mean(), attack, lambda ids: ids < 2))


def as_sampler(sampler):
    return sampler(problem.POPULATION, KEY, 3)


def as_condition(condition):
    return as_sampler(availability.available(4, condition, steps=STEPS))


def as_duration(duration):
    return as_method(algorithms.fedbuff(WORK, concurrency=4, buffer=2, duration=duration))


def as_view(view):
    return as_sampler(availability.over_time(EIGHT, view))


def as_mixing(mixing):
    return as_method(gossip.averaging(RING, mixing=mixing))


def as_rule(rule):
    return as_mixing(robust.robust(mix.sparse(), rule))


def as_attack_on_peers(attack):
    return as_mixing(robust.robust(mix.sparse(), robust.clipped(1.0), byzantine=[1], attack=attack))


def as_poison(attack):
    model = models.logistic_regression(16 * 16 * 3, 3)
    work = local.sgd(models.cross_entropy(model), SGD, batch_size=4)
    method = algorithms.fedavg(poisoning.malicious(work, poisoning.attackers([0]), attack))
    images = data.population({"x": PIXELS, "y": np.arange(4) % 3}, [2, 2])
    return as_method(method, sampling.full(steps=work.steps), model.init(KEY), images)


def as_trigger(trigger):
    return [one(PIXELS) for one in (trigger if isinstance(trigger, list) else [trigger])]


def as_loss(loss, params=problem.PARAMS["w"]):
    return as_work(local.full_batch(loss, SGD), params=params)


def as_strategy(method):
    batch = jax.tree.map(lambda x: x[:16], diloco_methods.ROWS)
    return method.round(method.init(diloco_methods.PARAMS), batch, KEY)[0]


def as_correction(correction):
    arrivals = parallel.simulated(availability.per_step([1.0, 2.0]))
    given = {"workers": 2, "arrivals": arrivals, "batch": parallel.random_batch(4), "correction": correction}
    return as_strategy(parallel.asynchronous(diloco_methods.loss, SGD, **given))


def as_step_on_mesh(method):
    return method.round(method.init(MLP.init(KEY)), every_part.ROWS, KEY)[0]


def as_experts(layer):
    return layer.apply(layer.init(KEY, 5), jnp.ones((2, 8, 5)), parallel.Axes())


def as_hybrid(model):
    return model.init(KEY)


def as_it_is(result):
    return result


MLP = models.mlp(12, 8, 3)
USES = {
    as_aggregator: "centred_clipping dnc flame foolsgold geometric_median norm_clipping rlr trimmed_mean",
    as_attack: "alie ipm sign_flip",
    as_method: "choco choco_gossip quasi_global",
    as_sampler: "poisson drop dropout partial_work lost_messages failed_links",
    as_condition: "bernoulli diurnal periodic",
    as_duration: "exponential half_normal lognormal per_step",
    as_view: "growing sliding",
    as_mixing: "masked",
    as_rule: "clipped clipped_adaptive",
    as_attack_on_peers: "dissensus gaussian",
    lambda net: as_method(gossip.dpsgd(WORK, net)): "lazy erdos_renyi geometric small_world",
    as_poison: "backdoor dba model_replacement neurotoxin",
    as_trigger: "pixels square dba_parts",
    as_work: "sam poisson_batches",
    lambda link: as_work(local.full_batch(problem.loss, optax.chain(link, SGD))): "proximal",
    as_loss: "simclr",
    functools.partial(as_loss, params=local.unlabelled.byol_params(jnp.ones((4, 3)), 1.0)): "byol",
    as_strategy: "muloco sparseloco streaming_diloco zero1 zero2",
    as_correction: "delay_compensation adaptive_delay_compensation",
    as_step_on_mesh: "on_mesh",
    as_experts: "mixture_of_experts",
    as_hybrid: "alexnet",
    as_it_is: "choco_step_size geometric_positions masked_messages calibrate_head",
}
USE_OF = {name: use for use, names in USES.items() for name in names.split()}

NEEDED = {
    **dict.fromkeys("radius threshold rate fraction learning_rate strength step_size boost".split(), 0.4),
    **dict.fromkeys("share low high median sigma per_round".split(), 0.5),
    **dict.fromkeys("byzantine period epochs first window neighbours workers steps fragments".split(), 2),
    "work": methods.SGD,
    "topology": RING,
    "compressor": peer_methods.TOP,
    "mixing": mix.sparse(),
    "sampler": sampling.full(steps=STEPS),
    "capacity": 12,
    "n": 12,
    "seed": 0,
    "key": KEY,
    "places": [(0, 0)],
    "encode": lambda w, x: x @ w,
    "predict": lambda b, z: z + b,
    "augment": lambda key, x: 1.1 * x,
    "loss": diloco_methods.loss,
    "inner": SGD,
    "optimizer": SGD,
    "num_experts": 4,
    "population": problem.POPULATION,
}
"""For the arguments that have no default."""

FURTHER = {
    "foolsgold": {"num_clients": 12},
    "poisson": {"steps": STEPS},
    "masked_messages": {"params": jnp.ones((12, 2))},
    "muloco": {"workers": 2, "steps": 2},
    "sparseloco": {"workers": 2, "steps": 2, "inner": SGD},
    "streaming_diloco": {"delay": 1},
    "on_mesh": {"model": MLP, "mesh": mesh.make((2,), ("pipe",)), "batch": every_part.ROWS},
    "calibrate_head": {"model": problem.NET, "params": problem.NET.init(KEY)},
    "fedpac": {"batch_size": 4},
}


def used(function, name, value):
    """The result of one use of what a constructor makes with this value."""
    if function.__name__ in methods.METHODS:
        work, make = methods.METHODS[function.__name__]
        return as_method(make(work, client_map=clients.lanes(1), **{name: value}))
    if function is algorithms.federated:
        return as_method(function(WORK, **{name: value}))
    parameters = inspect.signature(function).parameters.values()
    given = {one.name: NEEDED[one.name] for one in parameters if one.default is one.empty and one.name in NEEDED}
    return USE_OF[function.__name__](function(**given | FURTHER.get(function.__name__, {}) | {name: value}))


QUICK = "aggregate.dnc(coordinates)", "algorithms.fedadam(tau)", "gossip.lazy(share)"


@pytest.mark.parametrize("argument", cases(*QUICK, further=[one for one in ARGUMENTS if one not in QUICK]))
def test_a_float_may_be_traced_or_is_refused_by_its_name(argument):
    function, name = ARGUMENTS[argument]
    sweep = functools.partial(jax.eval_shape, jax.vmap(functools.partial(used, function, name)), jnp.ones(2))
    if function.__name__ not in SHAPES.get(name, "").split():
        sweep()
        return
    with pytest.raises(ValueError, match=rf"^\w+\({name}=<traced>\): [^\n]*\.($|\n\(?For simplicity|\n-)"):
        sweep()


SIZES, OWNER, LABELS = [3, 1, 2], np.array([2, 0, -1, 0, 1, 2]), np.array([0, 1, 2, 0, 1, 2])
X = np.linspace(-1, 1, 12, dtype=np.float32).reshape(6, 2)
OF_EXAMPLES = {
    "population": lambda rows: data.population(rows, SIZES, num_classes=3),
    "by_owner": lambda rows: data.by_owner(rows, OWNER, num_classes=3),
    "from_clients": lambda rows: data.from_clients(
        [{"x": rows["x"][:4], "y": LABELS[:4]}, {"x": X[4:], "y": LABELS[4:]}]
    ),
    "split": lambda rows: data.split(data.population(rows, SIZES), 0.5, key=KEY),
    "client": lambda rows: data.client(data.population(rows, SIZES), 2),
    "align": lambda rows: data.align((data.population(rows, SIZES), "abc"), (data.population(rows, [2, 4]), "ca"))[:2],
    "few_of_each": lambda rows: data.few_of_each(KEY, rows, each=1),
}


@pytest.mark.parametrize("build", OF_EXAMPLES.values(), ids=OF_EXAMPLES)
def test_traced_examples_give_the_same_clients_and_a_derivative_by_each_row(build):
    def of_inputs(x):
        return build({"x": x, "y": LABELS, "weight": np.ones(6)})

    def size(x):
        return sum(jnp.sum(jnp.sin(leaf)) for leaf in jax.tree.leaves(of_inputs(x)))

    problem.close(jax.jit(of_inputs)(X), of_inputs(X), tolerance=0)
    steps = 1e-2 * np.eye(X.size, dtype=np.float32).reshape(-1, *X.shape)
    expected = np.reshape([(size(X + step) - size(X - step)) / 2e-2 for step in steps], X.shape)
    np.testing.assert_allclose(jax.grad(size)(X), expected, atol=1e-3)


def test_traced_labels_are_checked_for_their_dtype_only():
    build = jax.jit(lambda y: data.population({"y": y}, SIZES, num_classes=2))
    np.testing.assert_array_equal(build(LABELS).examples["y"], LABELS)
    with pytest.raises(ValueError, match="labels must be integers"):
        build(LABELS * 1.0)


@pytest.mark.parametrize(
    ("name", "build", "value"),
    [
        ("size", lambda size: data.population(X, size), np.array(SIZES)),
        ("owner", lambda owner: data.by_owner(X, owner), OWNER),
        ("fraction", lambda fraction: data.split(data.population(X, SIZES), fraction, key=KEY), 0.5),
        ("matrix", topology.from_matrix, np.eye(2)),
    ],
)
def test_what_decides_the_rows_of_clients_or_the_edges_of_a_graph_is_refused_by_its_name(name, build, value):
    with pytest.raises(ValueError, match=rf"^\w+\({name}=<traced>\)"):
        jax.eval_shape(build, value)


@pytest.mark.parametrize(("keep", "strength"), [(0.6, 0.1), (1.0, 0.0)])
@pytest.mark.slow
def test_hetlora_computes_the_same_if_its_pruning_is_traced(keep, strength):
    def trained(keep, strength):
        work, make = methods.METHODS["hetlora"]
        method = make(work, keep=keep, strength=strength)
        return method.params(as_method(method))

    problem.close(jax.jit(trained)(keep, strength), trained(keep, strength))
