"""Whether an epsilon holds for a method whose noise is its own, such as `privacy.gaussian` or that of `dp_fedavg`."""

import inspect

import jax

from jfed._training import _declaration
from jfed._user_code import _variables
from jfed.core import Algorithm, Population, Sampler, Tree
from jfed.experiment._protections import cohorts, flows, own_code


def reason(algorithm: Algorithm, sampler: Sampler, population: Population, params: Tree) -> str:
    """Checks the user's code around such noise.

    Args:
      algorithm: the method.
      sampler: that of its run.
      population: the clients.
      params: the initial model, or its shapes.

    Returns:
      Why jfed cannot give an epsilon, and after a full stop the fix; "" if it can.
    """
    declaration = _declaration.of(algorithm)
    if _has_copied_rate(sampler):
        return (
            "the sampler is a function of yours that has only copied the `rate` of another. Use that other sampler, "
            "or set `rate` and `capacity` yourself, without functools.wraps, if yours draws each client independently"
        )
    if declaration.in_python and declaration.round_by != "jfed":
        return (
            "it wraps a round in Python in another function, which gets the examples and the loss without noise. Leave "
            "out the wrapper"
        )
    functions = declaration.untraced if declaration.in_python else [algorithm.round]
    name = own_code.variable_with_examples(functions, [population])
    reads_examples = (
        f"one of its functions reads the clients' examples without noise{f', from `{name}`' * bool(name)}. Use only "
        "the examples that jfed gives to a client, and at the server only public ones"
    )
    if declaration.in_python or (declaration.round_by == "jfed" and not name):
        return reads_examples * bool(name)
    algorithm = traceable(algorithm, params)
    traced = flows.traced(algorithm, sampler, population, params)
    if flows.holds_examples(traced, population):
        return reads_examples
    if declaration.round_by == "jfed":
        return ""
    if traced.reveal_examples(hides_sizes=False):
        return f"{flows.LEAK}. Make the wrapper's round use only the model and the state of the inner method's round"
    return cohorts.fault(algorithm, sampler, population, params)


def traceable(algorithm: Algorithm, params: Tree) -> Algorithm:
    """The same method, with its first state at hand if its `init` reads the values of the model."""
    try:
        jax.eval_shape(algorithm.init, params)
    except jax.errors.JAXTypeError:
        state = algorithm.init(params)
        return algorithm._replace(init=lambda _: state)
    return algorithm


def _has_copied_rate(sampler: Sampler) -> bool:
    """Whether a user's function has the attributes of a sampler within it, whose clients it may replace."""
    while (inner := getattr(sampler, "__wrapped__", None)) is not None:
        if inspect.isfunction(sampler) and _variables.is_users(sampler):
            return hasattr(inner, "rate")
        sampler = inner
    return False
