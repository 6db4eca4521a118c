"""What methods and metrics say about themselves, beside their code, for `run.compare` and `jfed list`.

A declaration is an attribute of the function. That of a method also goes with the `Algorithm` which the function
returns, so a function that builds on the method inherits it. A model declares its head with `models.classifier`, or
with `head=` in an adapter.
"""

import dataclasses
import inspect
from collections.abc import Callable, Mapping
from typing import Any, Literal, NamedTuple, TypeVar, cast, get_args

from jfed._base import _marks
from jfed._training import _calls

_Function = TypeVar("_Function", bound=Callable)

Clients = Literal["sampled", "all", "pooled"]
"""Who takes part in a round: a sampled cohort, all clients, or one client that holds the examples of all."""

Tested = Literal["global", "personal", "adapted", "peers"]
"""Which model is tested: the global one, each client's own, the global one after local steps, or that of each peer."""


class Derived(NamedTuple):
    """A usual value that is computed from others, which its function names as arguments.

    It may name any value of `run.compare`, and `is_head`, which tells whether a path belongs to the model's head.
    """

    function: Callable
    text: str  # describes the value in `jfed list`, such as "the head"


THE_HEAD = Derived(lambda is_head: is_head, "the head")
"""The usual value of an argument that selects the head of a model by the paths of its parameters."""


@dataclasses.dataclass(frozen=True)
class Method:
    """The declaration of a method; `method` describes its fields."""

    name: str
    paper: str = ""
    usual: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    at_server: tuple[str, ...] = ()
    clients: Clients = "sampled"
    tested: Tested | None = None
    global_model: bool = True
    adapt: Callable | None = None
    check: Callable | None = None
    before_test: Callable | None = None
    states_server: bool = True  # whether `at_server` was given
    gradients: bool = False
    test_examples: Callable | None = None
    is_strategy: bool = False  # whether `strategy` has made it
    steps: int | str | None = None
    at_chance: str = ""
    states_test: bool = False  # whether `tested`, `global_model` or `before_test` was given
    states_clients: bool = False
    basis: "Method | None" = None  # in a comparison, that of the method from which its function inherits


_SIZES_OF_STRATEGIES = {"batch_size": 64, "local_steps": 10}  # examples in a step; steps in a round


def method(
    name: str,
    *,
    paper: str = "",
    usual: Mapping[str, Any] | None = None,
    at_server: tuple[str, ...] | None = None,
    clients: Clients | None = None,
    tested: Tested | None = None,
    global_model: bool | None = None,
    adapt: Callable | None = None,
    check: Callable | None = None,
    before_test: Callable | None = None,
    gradients: bool = False,
    test_examples: Callable | None = None,
    at_chance: str = "",
) -> Callable[[_Function], _Function]:
    """Declares a function that returns an `Algorithm` as a method.

    `compare` refuses a declaration that leaves open whose rate it is. A function that returns another declared method,
    also with a wrapped round, inherits what it leaves out here, apart from `name`, `paper`, `at_server` and the usual
    values of that method's arguments. `tested`, `adapt`, `global_model` and `before_test` are inherited together,
    unless you give any of them. Your own stage `before_test` costs no bytes.

    Args:
      name: as papers write it, such as "FedProx".
      paper: authors, year and identifier, such as "Li et al. 2020, arXiv:1812.06127".
      usual: values that `run.compare` takes unless others are given. They are those of the function's arguments, or of
        the comparison, such as `epochs`, `work` or `sampler`. A `Derived` is computed from other values.
      at_server: which of the arguments `learning_rate` and `momentum` are the server's. A comparison calls these
        `server_rate` and `server_momentum`, and keeps the plain names for the clients. If you leave it out, they are
        the clients', and a default of the function for one of them is refused.
      clients: who takes part in a round; see `Clients`. By default they are "sampled".
      tested: which model the paper tests; see `Tested`. By default it is "personal" if the `Algorithm` has personal
        models, and else "global".
      global_model: whether `algorithm.params(state)` is a model that the method trains, as it is by default. If it
        is, and personal models are tested, a comparison also reports it, as `global_accuracy`.
      adapt: for `tested="adapted"`, a function that names the values it needs, and returns the `ClientWork` that
        adapts the global model to a client.
      check: a function that names values, and raises a `ValueError` if the method cannot learn with them.
      before_test: a function that names values, among them `params`, the global model, and `population`, the clients'
        training examples, and returns the model to test. It is for methods with a stage after training.
      gradients: whether its work only computes a gradient, as for `build(gradients=)`. By default all clients then take
        part, with full gradients; a `batch_size` makes these stochastic.
      test_examples: a function that names values, among them `examples`, and returns these as the method's clients see
        them in a test.
      at_chance: the usual cause if it learns nothing, and the fix, in a sentence or two for the note under a table.

    Returns:
      A decorator, whose result has the signature and the results of its function.

    >>> import optax
    >>> from jfed import algorithms
    >>> @method("FedSlow", usual={"server_rate": 0.5}, at_server=("learning_rate",))
    ... def fedslow(work, learning_rate, **options):
    ...     return algorithms.federated(work, server=optax.sgd(learning_rate), **options)
    >>> of(fedslow).usual
    {'server_rate': 0.5}
    """
    if not isinstance(name, str):
        raise ValueError(
            "declare.method: the decorator needs the method's name as its first argument. Write, for example, "
            '@declare.method("FedMine").'
        )
    if clients is not None and clients not in get_args(Clients):
        raise ValueError(f"declare.method(clients={clients!r}): clients must be one of {', '.join(get_args(Clients))}.")
    if tested is not None and tested not in get_args(Tested):
        raise ValueError(f"declare.method(tested={tested!r}): tested must be one of {', '.join(get_args(Tested))}.")
    if (tested == "adapted") != (adapt is not None):
        raise ValueError(
            f"declare.method(tested={tested!r}): an `adapt` function and tested='adapted' require each other. Pass "
            "both arguments, or neither."
        )
    if not set(at_server or ()) <= {"learning_rate", "momentum"}:
        raise ValueError(
            f"declare.method(at_server={at_server!r}): at_server must be a tuple that contains only 'learning_rate', "
            "'momentum' or both, such as ('learning_rate',)."
        )
    declared = Method(
        name=name,
        paper=paper,
        usual=dict(usual or {}),
        at_server=tuple(at_server or ()),
        clients=clients or "sampled",
        tested=tested,
        global_model=global_model is None or global_model,
        adapt=adapt,
        check=check,
        before_test=before_test,
        states_server=at_server is not None,
        gradients=gradients,
        test_examples=test_examples,
        at_chance=at_chance,
        states_test=any(value is not None for value in (tested, global_model, before_test)),
        states_clients=clients is not None,
    )

    def decorate(function: _Function) -> _Function:
        _marks.add(function, method=declared)
        return cast(_Function, _calls.noting_calls(function)) if inspect.isfunction(function) else function

    return decorate


def strategy(
    name: str, *, steps: int | str | None = None, paper: str = "", usual: Mapping[str, Any] | None = None
) -> Callable[[_Function], _Function]:
    """Declares a function that returns an `Algorithm` of `jfed.parallel`, or one like it, as a strategy.

    `run.compare` passes arguments by name. Besides its options these may be `model`, `loss`, `optimizer` with the
    comparison's schedule and clipping, `mesh` with all devices along the axis "data", their number `workers`, and
    `batch`, the shapes of the batch of one step. If it takes `clip` or `accumulate`, it applies that option itself.
    An `uplink`, `all_reduce` or `schedule` that is given by name arrives as the transform or the function.

    Args:
      name: as papers write it.
      steps: the optimizer steps in a call of its `round`, or the name of the value that holds them, such as
        "local_steps". The round then gets as many batches in one. By default it is 1, or that of `parallel.diloco`
        and its successors.
      paper: authors, year and identifier.
      usual: values that `run.compare` takes unless others are given.

    Returns:
      A decorator, which returns its function.

    >>> from jfed import parallel
    >>> @strategy("Averaging", steps="local_steps")
    ... def averaging(loss, optimizer, mesh, local_steps):
    ...     return parallel.local_sgd(loss, optimizer, workers=mesh, steps=local_steps)
    >>> of(averaging).usual["local_steps"]
    10
    """
    if not isinstance(name, str):
        raise ValueError(
            "declare.strategy: the decorator needs the strategy's name as its first argument. Write, for example, "
            '@declare.strategy("Mine").'
        )
    if not (steps is None or isinstance(steps, str) or (isinstance(steps, int) and steps > 0)):
        raise ValueError(
            f"declare.strategy(steps={steps!r}): steps is the number of optimizer steps per round. Pass a positive "
            "integer, or the name of the argument that sets this number, such as 'local_steps'."
        )
    values = {"devices": "all"} | _SIZES_OF_STRATEGIES | dict(usual or {})
    declared = Method(name, paper, values, clients="all", is_strategy=True, steps=steps)
    return lambda function: _marks.add(function, method=declared)


def of(function: Any) -> Method | None:
    """Returns the declaration of a method, also through `functools.partial`; None if it has none."""
    return _marks.of(function).method or _marks.of(_marks.behind_partial(function)).method


def metrics(**orders: Callable) -> Callable[[_Function], _Function]:
    """Declares for each result of a function whether less (`min`) or more (`max`) of it is better.

    It decorates the `metrics`, `evaluate` or `summarise` of a comparison.

    `compare` chooses by a metric only if a declaration, an `order` or a common name says which values are better.

    >>> @metrics(miss=min)
    ... def misses(params, batch):
    ...     return {"miss": (abs(batch["x"] @ params - batch["y"]), 1.0)}  # the total and the count of each example
    >>> orders_of(misses)
    {'miss': <built-in function min>}
    """
    for name, order in orders.items():
        if order not in (min, max):
            raise ValueError(
                f"declare.metrics({name}={order!r}): the value must be Python's built-in min or max. Pass min if "
                "lower values of the metric are better, and max if higher values are better."
            )
    return lambda function: _marks.add(function, orders=orders)


def orders_of(function: Any) -> dict[str, Callable]:
    """Returns `min` or `max` for each metric that a function has declared."""
    return dict(_marks.of(function).orders or _marks.of(_marks.behind_partial(function)).orders or {})
