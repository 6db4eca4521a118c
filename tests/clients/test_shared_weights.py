"""Clients without a copy of their dense layers train as those with one, and take that way only where it is proved."""

import functools

import jax
import jax.numpy as jnp
import methods
import numpy as np
import optax
import problem
import pytest
from flax import linen as nn
from helpers.cases import cases

from jfed import aggregate, algorithms, clients, compress, core, data, local, mesh, models, privacy, sampling
from jfed._jax import bodies, dataflow, passes
from jfed.clients import _shared_weights
from jfed.clients._shared_weights import planning

KEY = jax.random.key(3)
RNG = np.random.default_rng(0)
SIZES = [9, 1, 12, 25, 4, 13, 7, 17, 16]  # with batches of 4, the first stage ends the clients of at most 12
X, Y = RNG.normal(size=(sum(SIZES), 6)).astype(np.float32), RNG.integers(0, 3, sum(SIZES))
POPULATION = data.population({"x": X, "y": Y}, SIZES)
MLP = models.mlp(6, 7, 3)
SGD = optax.sgd(0.2)


@pytest.fixture(autouse=True)
def plans(pretended_gpu, monkeypatch):
    """Returns the list of what `waves` has planned."""
    made = []
    monkeypatch.setattr(_shared_weights, "planned", lambda *given: made.append(planning.planned(*given)) or made[-1])
    return made


@pytest.fixture
def at_any_cost(monkeypatch):
    monkeypatch.setattr(planning, "_pays", lambda *sizes: True)
    monkeypatch.setattr(planning, "_LEAST_SHARE", 0)
    monkeypatch.setattr(planning, "_LEAST_WAVE", 0)


def round_of(client_map, model=MLP, optimizer=SGD, population=POPULATION, **options):
    """A round and its arguments."""
    work = local.sgd(models.cross_entropy(model), optimizer, batch_size=4)
    method = algorithms.fedavg(work, client_map=client_map, num_clients=len(SIZES), **options)
    cohort = sampling.full(steps=work.steps)(population, KEY, 0)
    return functools.partial(method.round, method.init(model.init(KEY)), cohort, KEY)


def check_equal_to_a_model_each(**options):
    result = round_of(clients.waves(9), **options)()
    problem.close(result, round_of(clients.vectorised(max_steps=7), **options)())
    return result


@pytest.mark.parametrize("width", cases(4, further=[12]))
def test_momentum_weight_decay_and_a_proximal_term_equal_a_plain_loop(at_any_cost, plans, width):
    rate, momentum, decay, mu = 0.2, 0.8, 0.1, 0.3
    first = {name: np.asarray(x, float) for name, x in problem.PARAMS.items()}
    expected = dict.fromkeys(first, 0.0)
    for i, size in enumerate(problem.SIZES):
        examples, w, velocity = problem.examples_of(i), dict(first), dict.fromkeys(first, 0.0)
        for epoch in range(2):
            for rows in np.split(problem.order_of(KEY, i, epoch), range(2, size, 2)):
                for name, g in problem.numpy_gradient(w, examples["x"][rows], examples["y"][rows]).items():
                    velocity[name] = momentum * velocity[name] + g + decay * w[name] + mu * (w[name] - first[name])
                    w[name] = w[name] - rate * velocity[name]
        expected = {name: expected[name] + size / problem.SIZES.sum() * w[name] for name in w}

    optimizer = optax.chain(optax.add_decayed_weights(decay), optax.sgd(rate, momentum))
    work = local.sgd(problem.loss, optimizer, batch_size=2, epochs=2)
    method, cohort = (
        algorithms.fedprox(work, mu=mu, client_map=clients.waves(width)),
        problem.cohort_of(range(12), work),
    )
    problem.close(method.round(method.init(problem.PARAMS), cohort, KEY)[0].params, expected)
    assert cohort.steps.min() < plans[-1].stages[0].steps < cohort.steps.max() and not plans[-1].formed


@pytest.mark.parametrize("width", cases(9, further=[4]))
def test_clients_go_on_through_narrower_stages_and_then_with_a_model_each(at_any_cost, monkeypatch, width):
    stages = [planning.Stage(steps=1, left=3), planning.Stage(steps=3, left=2)]
    monkeypatch.setattr(planning, "_stages", lambda *given: (width, stages))
    options = {"optimizer": optax.sgd(0.2, 0.5), "uplink": optax.trace(0.5)}  # whose state is kept for each client
    check_equal_to_a_model_each(**options)


class Mixed(nn.Module):
    """Has a convolution, a sequence, dropout, running statistics, and a square kernel that is also used transposed."""

    @nn.compact
    def __call__(self, x, train=False):
        h = nn.Dense(5)(nn.Conv(2, (3,))(x[..., None]))
        tied = self.param("tied", nn.initializers.lecun_normal(), (5, 5))
        h = nn.Dropout(0.2, deterministic=not train)(jnp.tanh(h @ tied)).mean(1)
        return nn.Dense(3)(nn.BatchNorm(not train, epsilon=1.0)(jnp.tanh(tied @ h.T).T))


MODELS = {  # with the number of layers that qualify
    "mixed": (lambda: models.from_linen(Mixed(), X[:2]), 3),
    "checkpoint": (lambda: models.from_pair(MLP.init, jax.checkpoint(lambda params, x: MLP.apply(params, x))), 2),
    "mixed precision": (lambda: models.mixed_precision(MLP), 0),
}


@pytest.mark.parametrize("name", cases("mixed", further=list(MODELS)[1:]))
def test_other_layers_train_in_the_same_step(at_any_cost, plans, name):
    make, layers = MODELS[name]
    check_equal_to_a_model_each(model=make())
    assert len(getattr(plans[-1], "layers", ())) == layers


OPTIMIZERS = {
    "nesterov and a schedule": (optax.sgd(optax.linear_schedule(0.2, 0.0, 9), 0.9, nesterov=True), 2),
    "an average": (optax.chain(optax.ema(0.5), SGD), 2),
    "adam": (optax.adam(0.01, eps=0.01), 0),
    "clipping": (optax.chain(optax.clip_by_global_norm(0.5), SGD), 0),
    "a clipped head": (optax.chain(optax.masked(optax.clip(0.1), {"dense_0": False, "dense_1": True}), SGD), 1),
    "a frozen head": (optax.chain(SGD, optax.masked(optax.set_to_zero(), {"dense_0": False, "dense_1": True})), 2),
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_a_layer_qualifies_if_its_optimizer_is_linear(at_any_cost, plans, name):
    optimizer, layers = OPTIMIZERS[name]
    jax.eval_shape(round_of(clients.waves(9), optimizer=optimizer))
    assert len(getattr(plans[-1], "layers", ())) == layers


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name, (_, layers) in OPTIMIZERS.items() if layers])
def test_such_optimizers_give_the_same_model(at_any_cost, name):
    check_equal_to_a_model_each(optimizer=OPTIMIZERS[name][0])


ENDS = {  # with the number of matrices that are formed before the message is made
    "clipped": (lambda: {"summed_as": privacy.gaussian(clip=0.1, noise=0.0, clients=9)}, 2),
    "compressed": (lambda: {"uplink": compress.error_feedback(compress.scaled_sign())}, 2),
    "median": (lambda: {"aggregator": aggregate.median()}, 0),
}


@pytest.mark.parametrize("name", cases("clipped", further=list(ENDS)[1:]))
def test_what_reads_the_entries_of_an_update_gets_it_formed(at_any_cost, plans, name):
    options, formed = ENDS[name]
    smooth = models.from_linen(nn.Sequential([nn.Dense(7), jnp.tanh, nn.Dense(3)]), X[:2])
    check_equal_to_a_model_each(model=smooth, **options())
    assert len(plans[-1].formed) == formed


def test_a_client_whose_update_is_not_finite_is_dropped_and_spoils_no_other(at_any_cost, plans):
    x = X.copy()
    x[9, 2] = np.nan  # the only example of a client
    model = models.from_linen(nn.Dense(3, use_bias=False), X[:2])  # so that only the factors can tell
    state, metrics = check_equal_to_a_model_each(model=model, population=POPULATION._replace(examples={"x": x, "y": Y}))
    assert plans[-1] and metrics["dropped"] == 1 and np.isfinite(optax.tree.norm(state.params))


def test_a_batch_that_is_split_over_explicit_axes_keeps_a_model_for_each_client(at_any_cost, plans):
    def apply(w, x):
        return jax.sharding.reshard(jax.sharding.reshard(x, jax.P("rows")) @ w, jax.P())

    with jax.set_mesh(jax.make_mesh((2,), ("rows",), (jax.sharding.AxisType.Explicit,))):
        jax.eval_shape(round_of(clients.waves(9), models.from_pair(lambda key: jnp.ones((6, 3)), apply)))
    assert plans == [None]


@pytest.mark.slow
def test_devices_train_their_clients_on_shared_weights(at_any_cost, plans):
    on_two = round_of(clients.sharded(mesh.make((2,)), clients.lanes("auto")))()
    assert len(plans[-1].layers) == 2 and not plans[-1].formed
    problem.close(*jax.device_get([on_two, round_of(clients.vectorised())()]))


@pytest.mark.slow
@pytest.mark.parametrize("name", methods.METHODS)
def test_every_method_gives_the_same_state_and_metrics(at_any_cost, plans, name):
    def after(client_map):
        method = methods.make(name, client_map)
        return methods.two_rounds(jax.jit(method.round), name, method.init(problem.PARAMS))

    method, cohort = methods.make(name, clients.waves(9)), problem.cohort_of(methods.IDS, methods.METHODS[name][0])
    jax.eval_shape(method.round, method.init(problem.PARAMS), cohort, KEY)
    if not any(plans):
        pytest.skip("its clients keep a model each")
    problem.close(after(clients.waves(9)), after(clients.vectorised()))


def traced_2nn(cohort, steps, sharding=None):
    model, sizes = models.two_nn(), jax.ShapeDtypeStruct((cohort,), np.int32)
    work, rows = local.sgd(models.cross_entropy(model), SGD, batch_size=10), cohort * steps * 10
    examples = {"x": jax.ShapeDtypeStruct((rows, 784), np.float32), "y": jax.ShapeDtypeStruct((rows,), np.int32)}
    method = algorithms.fedavg(work, client_map=clients.waves(cohort))
    drawn = jax.eval_shape(sampling.full(steps=work.steps), core.Population(examples, sizes, sizes), KEY, 0)
    given = jax.eval_shape(lambda: method.init(model.init(KEY))), drawn, KEY
    placed = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), given)
    return dataflow.without_unused(passes.inline(jax.jit(method.round).trace(*placed).jaxpr).program)


@pytest.mark.parametrize("is_on_a_mesh", [False, True])
def test_a_thousand_clients_of_the_2nn_have_no_kernel_each(is_on_a_mesh):
    program = traced_2nn(1000, 5, jax.NamedSharding(mesh.make((1,)), jax.P()) if is_on_a_mesh else None)
    assert max(v.aval.size for eqn in bodies.equations(program.jaxpr) for v in eqn.outvars) < 1000 * 784 * 200 / 3


@pytest.mark.parametrize(("cohort", "steps", "layers"), [(1000, 5, 2), (1000, 12, 1), (1000, 20, 0), (100, 5, 0)])
def test_many_steps_and_few_clients_do_not_pay(plans, cohort, steps, layers):
    traced_2nn(cohort, steps)
    assert len(getattr(plans[-1], "layers", ())) == layers


@pytest.mark.slow
@pytest.mark.parametrize("width", [9, 4])
def test_a_gradient_through_the_round_is_that_with_a_model_each(at_any_cost, plans, monkeypatch, width):
    """By the rate, the examples and their weights, with running statistics and an uplink that rounds."""
    stages = [planning.Stage(steps=1, left=3), planning.Stage(steps=3, left=2)]
    monkeypatch.setattr(planning, "_stages", lambda *given: (width, stages))
    model = models.from_linen(Mixed(), X[:2])
    first, cohort = model.init(KEY), round_of(None).args[1]

    def weighted(params, batch, key, real):
        return batch["weight"] * models.cross_entropy(model)(params, batch, key, real), batch["weight"]

    def after(client_map, rate, x, weight):
        work = local.sgd(weighted, optax.sgd(rate, 0.5), batch_size=4)
        method = algorithms.fedavg(work, client_map=client_map, uplink=compress.low_precision("bfloat16"))
        state, _ = method.round(method.init(first), cohort._replace(examples={"x": x, "y": Y, "weight": weight}), KEY)
        return sum(jnp.sum(jnp.sin(leaf)) for leaf in jax.tree.leaves(state.params))

    gradient = jax.jit(jax.grad(after, (1, 2, 3)), static_argnums=0)
    found, expected = (gradient(one, 0.2, X, np.ones(len(Y))) for one in (clients.waves(9), clients.lanes(1)))
    assert plans[0] is not None and all(np.abs(x).max() > 1e-3 for x in expected)
    problem.close(found, expected, 1e-4)
