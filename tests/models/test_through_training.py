"""A gradient through rounds of users' models, with running statistics or recurrent cells, on each client map."""

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from helpers import through_training as job
from helpers.cases import cases
from helpers.derivatives import check_forward, check_reverse, differences, moved
from helpers.float64 import enable_x64
from helpers.steps import in_a_step

from jfed import _reverse, algorithms, clients, data, local, mesh, models, sampling

ROWS, IMAGES, TOKENS = job.examples_of((5,)), job.examples_of((8, 8, 3)), job.examples_of((4,), (4,))
WIDE = {"dtype": jnp.float64, "param_dtype": jnp.float64}


class Normalised(nn.Module):
    @nn.compact
    def __call__(self, x, train=False):
        h = nn.BatchNorm(not train, momentum=0.5, force_float32_reductions=False, **WIDE)(nn.Dense(4, **WIDE)(x))
        return nn.Dense(3, **WIDE)(jnp.tanh(h))


class Recurrent(nn.Module):
    @nn.compact
    def __call__(self, x):
        return nn.Dense(3, **WIDE)(nn.RNN(nn.OptimizedLSTMCell(4, **WIDE))(nn.Embed(3, 4, **WIDE)(x)))


class Convolutional(nnx.Module):
    def __init__(self, rngs):
        self.conv = nnx.Conv(3, 4, (3, 3), rngs=rngs, **WIDE)
        self.norm, self.drop = nnx.BatchNorm(4, momentum=0.5, rngs=rngs, **WIDE), nnx.Dropout(0.2, rngs=rngs)
        self.head = nnx.Linear(64, 3, rngs=rngs, **WIDE)

    def __call__(self, x):
        h = nnx.max_pool(jnp.tanh(self.norm(self.conv(x))), (2, 2), (2, 2))
        return self.head(self.drop(h.reshape(len(h), -1)))


def in_equinox():
    eqx = pytest.importorskip("equinox")

    def make(key):
        norm = eqx.nn.BatchNorm(4, "batch", momentum=0.5, mode="ema")
        return eqx.nn.Sequential([eqx.nn.Linear(5, 4, key=key), norm, eqx.nn.Linear(4, 3, key=key)])

    return models.from_equinox(make), ROWS


MODELS = {
    "Linen, BatchNorm": lambda: (models.from_linen(Normalised(), ROWS["x"][:2]), ROWS),
    "Linen, LSTM": lambda: (models.from_linen(Recurrent(), TOKENS["x"][:2]), TOKENS),
    "NNX, convolution and BatchNorm": lambda: (models.from_nnx(Convolutional), IMAGES),
    "Equinox, BatchNorm": in_equinox,
    "jfed's LSTM": lambda: (models.char_lstm(3, embedding=2, hidden=4), TOKENS),
    "jfed's ResNet, BatchNorm": lambda: (models.resnet(20, (8, 8, 3), 3, norm="batch"), IMAGES),
}
# Among 20 layers of ReLUs, one changes its sign within a step of 1e-6, and the trained model jumps there.
BETWEEN_KINKS = {"jfed's ResNet, BatchNorm": {"step": 1e-9, "tolerance": 1e-5}}
MAPS = {
    "on_cores": lambda: clients.on_cores(clients.lanes(1), 2),
    "lanes": lambda: clients.lanes(2),
    "sharded": lambda: clients.sharded(mesh.make((2,)), clients.lanes(1)),
    "a GPU's default": lambda: None,
}


@pytest.fixture(autouse=True)
def float64():
    with enable_x64(True):
        yield


def function_of(name, client_map, request, **options):
    if client_map == "a GPU's default":
        request.getfixturevalue("pretended_gpu")
    model, examples = MODELS[name]()
    if name.startswith("Equinox"):  # whose training reads the statistics, where its gradient is refused
        options = {"objective": job.in_evaluation} | options
    return functools.partial(job.after_training, model, job.first_of(model), examples, MAPS[client_map](), **options)


@pytest.mark.slow
@pytest.mark.parametrize("client_map", MAPS)
@pytest.mark.parametrize("name", MODELS)
def test_the_gradient_through_training_is_the_finite_difference(name, client_map, request):
    check_reverse(function_of(name, client_map, request), np.zeros(3), **BETWEEN_KINKS.get(name, {}))


@pytest.mark.slow
@pytest.mark.parametrize("name", MODELS)
def test_forward_mode_is_the_finite_difference(name, request):
    check_forward(function_of(name, "on_cores", request), np.zeros(3), **BETWEEN_KINKS.get(name, {}))


def plain_loop(first, changes):
    """FedAvg in flax alone, and the three losses of `job.all_three`."""
    of_rate, of_model, of_weights = changes
    first = moved(first, of_model / 10)
    variables, weights = first | {"batch_stats": first["batch_stats"].value}, job.weights_of(of_weights)

    def loss(params, stats, batch, train=True):
        logits, new = Normalised().apply({"params": params, "batch_stats": stats}, batch["x"], train, mutable=True)
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch["y"]).mean(), new["batch_stats"]

    def step(now, batch):
        gradient, stats = jax.grad(loss, has_aux=True)(now["params"], now["batch_stats"], batch)
        return {"params": optax.tree.add_scale(now["params"], -job.RATE - of_rate, gradient), "batch_stats": stats}, ()

    batches = jax.tree.map(lambda x: x.reshape(-1, job.BATCH, *x.shape[1:]), ROWS)
    ends = np.cumsum([0, *job.SIZES]) // job.BATCH
    for _ in range(2):
        own = [jax.tree.map(lambda x, i=i: x[ends[i] : ends[i + 1]], batches) for i in range(len(job.SIZES))]
        each = [jax.lax.scan(step, variables, one)[0] for one in own]
        variables = jax.tree.map(lambda *xs: jnp.tensordot(weights / weights.sum(), jnp.stack(xs), 1), *each)
    return sum(loss(variables["params"], variables["batch_stats"], ROWS, train)[0] for train in (True, False, False))


@pytest.mark.parametrize("client_map", cases("on_cores", further=list(MAPS)[1:]))
def test_the_gradient_with_batch_normalisation_is_that_of_a_plain_loop(client_map, request):
    found = jax.jit(jax.grad(function_of("Linen, BatchNorm", client_map, request)))(np.zeros(3))
    first = job.first_of(MODELS["Linen, BatchNorm"]()[0])
    np.testing.assert_allclose(found, jax.jit(jax.grad(plain_loop, 1))(first, np.zeros(3)), rtol=1e-6)


def in_own_loop(method, first, cohort):
    return jax.lax.scan(lambda state, t: method.round(state, cohort, job.KEY), first, jnp.arange(2))[0].params


def computed_with(method, first, cohort):
    return optax.tree.scale(0.9, jax.checkpoint(method.round)(first, cohort, job.KEY)[0].params)


@pytest.mark.parametrize("is_compiled_first", cases(False, further=[True]))
@pytest.mark.parametrize("trained", cases(in_own_loop, further=[computed_with]))
def test_the_derivative_is_true_after_a_loop_or_a_computation_of_ones_own(trained, is_compiled_first):
    model, examples = MODELS["Linen, BatchNorm"]()
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=job.BATCH)
    method = algorithms.fedavg(work, client_map=clients.lanes(1))
    cohort = sampling.full(steps=work.steps)(data.population(examples, job.SIZES), job.KEY, 0)

    def tested(changes):
        first = method.init(moved(job.first_of(model), changes[0]))
        return job.all_three(model, trained(method, first, cohort), examples)

    function = jax.jit(tested) if is_compiled_first else tested
    np.testing.assert_allclose(
        jax.jit(jax.grad(function))(np.zeros(1)), differences(jax.jit(tested), np.zeros(1)), 1e-6
    )


def in_torch():
    torch = pytest.importorskip("torch")
    layers = torch.nn.Linear(5, 4), torch.nn.BatchNorm1d(4, momentum=0.5), torch.nn.Linear(4, 3)
    return models.from_torch(torch.nn.Sequential(*layers).double(), ROWS["x"][:2]), ROWS


def in_transformations(loss, params):
    """The loss within each transformation; `loss` is jitted."""
    plain, stack = loss.__wrapped__, jax.tree.map(lambda x: x[None], params)
    return jnp.stack(
        [
            loss(params),
            jax.checkpoint(plain)(params),
            jax.vmap(plain)(stack)[0],
            jax.vmap(loss)(stack)[0],
            jax.lax.map(plain, stack)[0],
            jax.lax.cond(True, plain, lambda params: 0.0, params),
        ]
    )


@pytest.mark.parametrize(
    "name", cases("Linen, BatchNorm", further=[*(name for name in list(MODELS)[1:] if "BatchNorm" in name), "PyTorch"])
)
def test_the_derivative_is_true_for_a_loss_within_a_transformation(name):
    model, examples = (MODELS | {"PyTorch": in_torch})[name]()
    keys = [None] if name.startswith("Equinox") else [None, job.KEY]

    @jax.jit
    def loss(params):
        return sum(jnp.sin(model.apply(job.for_key(params, key), examples["x"], key)).sum() for key in keys)

    first = job.first_of(model)
    method = algorithms.fedavg(
        local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=job.BATCH), client_map=clients.lanes(1)
    )
    cohort = sampling.full(steps=lambda size: size // job.BATCH)(data.population(examples, job.SIZES), job.KEY, 0)

    def trained(change):
        changed = cohort._replace(weight=cohort.weight.at[0].mul(1 + change))
        return method.round(method.init(first), changed, job.KEY)[0].params

    for_optimizers = in_a_step(jax.grad(loss))(first)  # JAX keeps its programs
    found = jax.jit(jax.jacrev(lambda change: in_transformations(loss, trained(change))))(0.0)
    right = (loss(trained(1e-6)) - loss(trained(-1e-6))) / 2e-6
    np.testing.assert_allclose(found, np.full(6, right), rtol=1e-5)
    jax.tree.map(np.testing.assert_array_equal, in_a_step(jax.grad(loss))(first), for_optimizers)


def of_features(model, params, examples):
    features = [model.features_and_logits(job.for_key(params, key), examples["x"], key)[0] for key in (None, job.KEY)]
    return jnp.sin(jnp.stack(features)).sum()


WRAPPED = {
    "features": (lambda model: model, of_features),
    "rematerialised": (models.rematerialised, job.all_three),
    "features, rematerialised": (models.rematerialised, of_features),
    "mixed precision": (models.mixed_precision, job.all_three),  # which leaves float64 as it is
}


@pytest.mark.parametrize("name", cases(further=list(WRAPPED)))
def test_a_model_that_is_traced_by_a_wrapper_has_its_derivative_after_training(name):
    (model, examples), (wrapper, objective) = MODELS["Linen, BatchNorm"](), WRAPPED[name]
    function = functools.partial(job.after_training, wrapper(model), job.first_of(model), examples, clients.lanes(1))
    check_reverse(functools.partial(function, objective=objective), np.zeros(3))


@pytest.mark.slow
def test_disable_jit_changes_no_gradient():
    model, examples = MODELS["Linen, BatchNorm"]()

    def tested(rate):
        work = local.sgd(models.cross_entropy(model), optax.sgd(rate), batch_size=12)
        return job.all_three(model, local.train(work, job.first_of(model), examples, job.KEY), examples)

    with jax.disable_jit():
        found = jax.grad(tested)(0.1)
    np.testing.assert_allclose(found, jax.jit(jax.grad(tested))(0.1), rtol=1e-9)


def test_rates_are_mapped_over_a_convolution_on_each_device():
    images = np.random.default_rng(0).normal(size=(2, 2, 1, 3, 3))

    def kernel(rate):
        def gradient(x):
            return jax.grad(lambda w: jnp.sin(rate * jax.lax.conv(x, w, (1, 1), "VALID")).sum())(jnp.ones((1, 1, 2, 2)))

        return _reverse.call(lambda: jax.vmap(gradient)(images))

    rates, over = jnp.arange(4.0), {"mesh": mesh.make((2,), ("rates",)), "in_specs": jax.P("rates")}
    found = jax.jit(mesh.shard_map(**over, out_specs=jax.P("rates"))(jax.vmap(kernel)))(rates)
    np.testing.assert_allclose(found, jax.jit(jax.vmap(kernel))(rates))
