"""A cell of a comparison, one method in one setting: its values, clients, algorithm and evaluation."""

import contextlib
import functools
import inspect
import zlib
from collections.abc import Callable, Mapping, Sequence, Set
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import _validate, algorithms, data, local, models, sampling
from jfed.core import Algorithm, ClientWork, Population, Sampler, Tree
from jfed.experiment import _by_name, _recipe
from jfed.experiment._by_name import Values
from jfed.models.inputs import normalises_itself
from jfed.run.evaluation import evaluate, evaluate_clients

_PARTITION, _TEST = 2, 3  # streams of a seed's key; 0 and 1 draw the model and the rounds
GRIDS = ("tune", "grid")  # the values that hold lists of others
_STRUCTURE = {"method", "model", "train", "test", "rounds", "every", "target", "validation", "pick", "summarise"}
_STRUCTURE |= {"stop", *GRIDS}
_HOOKS = ("work", "sampler", "evaluate")


def _sgd(loss: Callable, learning_rate: Any, batch_size: int, epochs: int, momentum: Any = None) -> ClientWork:
    return local.sgd(loss, optax.sgd(learning_rate, momentum), batch_size=batch_size, epochs=epochs)


def _uniform(work: ClientWork, cohort: int | None, num_clients: int = 1) -> Sampler:
    if cohort is None or cohort == num_clients:
        return sampling.full(steps=work.steps)
    return sampling.uniform(cohort, steps=work.steps)


def evaluate_model(algorithm: Algorithm, state: Tree, examples: Tree, metrics: Callable) -> dict[str, jax.Array]:
    """Evaluates the model, or on the clients' own examples their personal models, weighted by examples."""
    if not isinstance(examples, Population):
        return evaluate(metrics, algorithm.params(state), examples)
    if algorithm.personal is None:
        return evaluate(metrics, algorithm.params(state), examples.examples)
    each = evaluate_clients(metrics, state, examples, personal=algorithm.personal)
    size = jnp.asarray(examples.size)
    return {name: jnp.sum(jnp.where(size > 0, size * x, 0.0)) / jnp.sum(size) for name, x in each.items()}


_DEFAULTS = {"work": _sgd, "sampler": _uniform, "evaluate": evaluate_model, "learning_rate": 0.05, "batch_size": 10}
_DEFAULTS |= {"epochs": 1, "partition": "iid", "num_clients": 100}


class Made(NamedTuple):
    """What a cell runs."""

    algorithm: Algorithm  # whose `params` returns the whole state, for `evaluate`
    sampler: Sampler
    evaluate: Callable[..., dict[str, jax.Array]]  # (state, examples) -> means
    params: Callable[[Tree], Tree]  # state -> the global model
    summarise: Callable[..., dict[str, Any]]  # (state, examples, population) -> results of a run's end


def completed(given: Values, recipe: Set[str] = frozenset(), *, of_images: bool = False) -> Values:
    """The values of a cell with all defaults, and a model for its name.

    `recipe` names the values that are meant for the recipe, and `of_images` is whether the data are a `data.Images`.
    """
    train = given["train"]
    if isinstance(train, data.Images):
        raise ValueError("compare(settings): only the shared `train` may be a data.Images; give its .train and .test.")
    if callable(train) and not isinstance(train := train(0), Population):
        raise ValueError(f"compare(train): its function returned a {type(train).__name__}; return a Population.")
    model: Any = _by_name.model(given["model"], train, given["test"], of_images=of_images)
    if not hasattr(model, "init"):
        raise ValueError(
            f"compare(model): a {type(model).__name__} is no model of jfed; give a name such as 'two_nn', or wrap it "
            "with models.from_nnx, from_linen or from_pair."
        )
    usual = _by_name.usual(given["method"], model)
    values: Values = dict(_DEFAULTS)
    values[_recipe.TAKEN] = recipe & {*_recipe.OF_MODEL}
    if recipe & {*_recipe.OF_WORK} and _recipe.has_default_work(usual | given):
        values |= {"work": _recipe.work(recipe), _recipe.TAKEN: recipe}
    if _recipe.standardises(values | given):
        model = _recipe.standardised(model, train, given)
    elif of_images and isinstance(given["model"], str) and not normalises_itself(model):
        model = models.standardised(model, 0.0, 1.0)  # not all models divide bytes by 255
    if isinstance(train, Population):
        if given.get("num_clients", len(train.size)) != len(train.size) or "partition" in given:
            raise ValueError(
                f"compare(train): it has its {len(train.size)} clients already; leave out partition and num_clients, "
                "or give plain examples."
            )
        values |= {"num_clients": len(train.size), "partition": None}
    count: Any = given.get("num_clients", values["num_clients"])
    _validate.at_least_one("compare", "num_clients", count, "100 is usual")
    values |= {"cohort": min(count, max(10, count // 10)), "every": max(1, given["rounds"] // 20)}
    values |= {"loss": models.cross_entropy(model), "metrics": models.metrics(model)}
    values |= usual | given | {"model": model}
    if _takes_all(values):  # also beside methods that sample
        values["cohort"] = None
    for kind in GRIDS:
        values[kind] = {name: list(x) for name, x in values.get(kind, {}).items() if name in tunable(values)}
    if values["grid"] and "every" not in given:  # runs side by side have no shorter last part
        values["every"] = max(n for n in range(1, values["every"] + 1) if given["rounds"] % n == 0)
    return values


def first(values: Values) -> Values:
    """The values of a cell with the first of each list to try."""
    return values | {name: grid[0] for kind in GRIDS for name, grid in values[kind].items()}


def has_accuracy_by_client(values: Values) -> bool:
    """Whether a cell is evaluated by the kit's own metrics."""
    return values["evaluate"] is evaluate_model and values["metrics"] == models.metrics(values["model"])


def read_by(values: Values) -> set[str]:
    """The names of the values that have an effect on a cell."""
    results = _by_name.takes(values["evaluate"]) | _by_name.takes(values.get("summarise"))
    return _STRUCTURE | {*_HOOKS, "partition", "num_clients"} | tunable(values) | results | values[_recipe.TAKEN]


def tunable(values: Values) -> set[str]:
    """The names of the values that change a cell's training, and not its clients, model or length."""
    named = set().union(*(_by_name.takes(values[name]) for name in ("method", "work", "sampler")))
    return named - _STRUCTURE - {"num_clients", "partition"} - ({"cohort"} if _takes_all(values) else set())


def _takes_all(values: Values) -> bool:
    return "topology" in _by_name.takes(values["method"]) or values["method"] is algorithms.centralised


def clients_of(values: Values, seed: int) -> tuple[Population, Tree]:
    """The clients of a seed, and the examples to test on."""
    key, population, test = jax.random.key(seed), values["train"], values["test"]
    if callable(population):
        population = population(seed)
    elif not isinstance(population, Population):
        count = values["num_clients"]
        owner = _by_name.owners(values["partition"], jax.random.fold_in(key, _PARTITION), population, count)
        population = data.by_owner(population, owner, num_clients=count)
    if isinstance(test, float):
        if not 0 < test < 1:
            raise ValueError(f"compare(test={test}): a share of each client's examples lies in (0, 1); 0.2 is usual.")
        population, test = data.split(population, 1 - test, key=jax.random.fold_in(key, _TEST))
    if values["method"] is algorithms.centralised:
        population = algorithms.pooled(population)
    return jax.tree.map(jnp.asarray, (population, test))


def made(values: Values) -> Made:
    """Makes work, algorithm and sampler, each by a function that names the values it needs."""
    known = {name: value for name, value in values.items() if name not in (*_HOOKS, "test", "every")}
    if "topology" in known:
        known["topology"] = _by_name.topology(known["topology"], known["num_clients"])
    if values["method"] is algorithms.centralised:
        del known["num_clients"]
    work = values["work"]
    known["work"] = work if isinstance(work, ClientWork) else _by_name.call(work, known)
    algorithm = _by_name.call(values["method"], known)
    if not isinstance(algorithm, Algorithm):
        raise ValueError(
            f"compare(methods): a function returned a {type(algorithm).__name__}; return an Algorithm, such as "
            "algorithms.federated(work, ...)."
        )
    by_client = isinstance(values["test"], float | Population)
    if (
        algorithm.personal is not None
        and not by_client
        and "topology" not in known
        and values["evaluate"] is evaluate_model
    ):
        raise ValueError(
            "compare(test): a method has personal models, which need each client's own test examples; give test=0.2, "
            "to hold out that share of them."
        )

    def evaluate_fn(state: Tree, examples: Tree) -> dict[str, jax.Array]:
        return _by_name.call(values["evaluate"], known | {"algorithm": algorithm, "state": state, "examples": examples})

    def summarise_fn(state: Tree, examples: Tree, population: Population) -> dict[str, Any]:
        given = {"algorithm": algorithm, "state": state, "examples": examples, "population": population}
        return _by_name.call(values["summarise"], known | given) if values.get("summarise") else {}

    sampler = _by_name.call(values["sampler"], known)
    return Made(algorithm._replace(params=_whole), sampler, evaluate_fn, algorithm.params, summarise_fn)


def _whole(state: Tree) -> Tree:
    return state


def accuracy_by_client(values: Values, made: Made, state: Tree, population: Population, test: Tree) -> jax.Array:
    """The accuracy [N] on each client's test examples if it has any, else on those that it trains on."""
    examples, personal = (test, made.algorithm.personal) if isinstance(test, Population) else (population, None)
    model = made.params(state) if personal is None else state
    return evaluate_clients(values["metrics"], model, examples, personal=personal)["accuracy"]


def described(value: Any, seen: set[int] | None = None) -> Any:
    """A value as JSON, by which a resumed run notices a change; arrays, functions and their tuples have a checksum."""
    if value is None or isinstance(value, str | bool | int | float):
        return value
    if isinstance(value, jax.Array | np.ndarray | np.generic):
        is_key = jnp.issubdtype(value.dtype, jax.dtypes.extended)
        array = np.asarray(jax.random.key_data(jnp.asarray(value)) if is_key else value)
        return array.item() if array.size == 1 else f"{list(array.shape)} {zlib.crc32(array.tobytes()):08x}"
    value = getattr(value, "computes_as", value)  # of a wrapper that changes only the speed
    name = getattr(value, "__name__", type(value).__name__)
    if id(value) in (seen := seen or set()):  # a function that calls itself
        return name
    seen = seen | {id(value)}
    if isinstance(value, Mapping):
        return {key: described(x, seen) for key, x in value.items() if isinstance(key, str)}
    if type(value) in (list, tuple):
        return [described(x, seen) for x in value]
    parts = [described(x, seen) for x in _parts(value)]
    return f"{name} {zlib.crc32(repr(parts).encode()):08x}" if parts else name


def _sample(params: Tree) -> list[np.ndarray]:
    """Some numbers of each array of a large model."""
    return [np.asarray(x).ravel()[:: np.size(x) // 1000 + 1] for x in jax.tree.leaves(params)]


def _parts(value: Any) -> Sequence[Any]:
    """The values that a tuple or a function holds, and the source of a user's function."""
    if isinstance(value, models.Model):
        return [*value, str(jax.eval_shape(value.init, jax.random.key(0)))]
    if isinstance(value, models.Part):
        return value.model, value.into, _sample(value.frozen), str(jax.eval_shape(value.init, jax.random.key(0)))
    if isinstance(value, models.Pretrained):
        return value.name, value.architecture, _sample(value.params)
    if isinstance(value, tuple):
        return value
    if isinstance(value, functools.partial):
        return value.func, value.args, value.keywords
    if value is local.sgd:  # folders hold its checksum without `augment`, whose default changes nothing
        return [{name: x for name, x in (value.__kwdefaults__ or {}).items() if name != "augment"}]
    if not inspect.isfunction(value):
        return [value.__wrapped__] if hasattr(value, "__wrapped__") else ()  # of `jax.jit`
    parts: list[Any] = [x for x in (value.__defaults__, value.__kwdefaults__) if x]
    for cell in value.__closure__ or ():
        with contextlib.suppress(ValueError):  # not yet assigned
            parts.append(cell.cell_contents)
    if str(value.__module__).partition(".")[0] not in ("jfed", "jax", "optax", "flax"):
        with contextlib.suppress(OSError):  # typed at a prompt
            parts.append(inspect.getsource(value))
    return parts
