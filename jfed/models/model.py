"""Adapters that make a `Model` (`jfed.models.interface`) of a flax module, NNX or Linen."""

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import _cpu, _reverse
from jfed._base import _marks, _origins
from jfed._programs import _head
from jfed.core import Tree
from jfed.models import _buffers
from jfed.models._attention import of_jax
from jfed.models._from_flax import _fixed_arrays, _flax, _flax_head, _flax_layers, _flax_losses
from jfed.models._from_flax._flax import begin_trace, counting, linen_layers_told, tell_nnx_layers
from jfed.models._from_flax._initial import without_compiling
from jfed.models._inner import labels, methods
from jfed.models.interface import Model, chain, from_pair, with_head
from jfed.models.substitute import use_linear
from jfed.statistics import Running, is_running, measure
from jfed.tree import has_running

__all__ = ["Model", "chain", "from_linen", "from_nnx", "from_pair", "plain_params"]


@_origins.recorded
def from_nnx(
    make: Callable[[Any], Any],
    *,
    head: str | None = None,
    output: int | str | Callable | None = None,
    losses: str | type | Sequence[str | type] | None = None,
) -> Model:
    """Makes a model of a flax NNX module.

    `params` is a plain nested dict of the module's `nnx.Param` leaves (keys are strings), and of its running statistics
    (`nnx.BatchStat`, as in BatchNorm), each in a `jfed.statistics.Running` node. Every `apply` rebuilds the random
    streams from its key. With a key the module runs in `train()` mode, without one in `eval()` mode; an argument
    `train`, `training`, `is_training` or `deterministic` of its `__call__` is set too. Other arrays and
    variables, such as a table of positions, are constants: those that `make(nnx.Rngs(0))` has. Flags and counters
    among the statistics are floats in `params`, and the module gets them rounded.

    In a round a CPU computes all but small models by jfed's kernels, equal up to rounding; `with_cpu_kernels`
    does that for a loop of your own. Elsewhere XLA computes, and can export the model and count its operations.

    Args:
      make: `(rngs: nnx.Rngs) -> nnx.Module`, a function and not a module, so that `init` is pure and
        can be vmapped over keys. If the module's `__call__` needs several inputs, `x` is a tuple or dict of them.
      head: of a classifier, the submodule that takes the features as input, such as "fc" or "top/layers/2".
      output: which of several outputs is the prediction: its place, its name such as "logits", or a function of all.
        By default the model returns all of them.
      losses: where the module sows auxiliary losses, whose sum the losses of `jfed.models` add in training: a type of
        variable, a collection, "intermediates/balance" for `sow(nnx.Intermediate, "balance", ...)`, or a list of these.
        By default the collection "losses", if there is one.

    Returns:
      A `Model`. If there are running statistics, `apply(params, x, key=None, real=None)` measures them over the rows
      that `real`, a [B] bool, marks; its gradient at the old statistics is old - new (see `jfed.statistics`).

    Raises:
      ImportError: if the installed flax does not work with the installed jax.

    >>> from flax import nnx
    >>> model = from_nnx(lambda rngs: nnx.Linear(3, 2, rngs=rngs))
    >>> params = model.init(jax.random.key(0))
    >>> print(params["kernel"].shape, model.apply(params, jnp.ones((5, 3))).shape)
    (3, 2) (5, 2)
    """
    nnx = _flax.package("nnx")
    if not callable(make) or isinstance(make, nnx.Module):
        raise TypeError(
            f"from_nnx(make={type(make).__name__} object): make must be a function of nnx.Rngs that builds the "
            "module; write from_nnx(lambda rngs: MyModule(rngs=rngs))."
        )
    sources = _flax_losses.sources_of("from_nnx", losses, takes_types=True)
    fixed = _fixed_arrays.FixedArrays(make)
    module = fixed.abstract_module()
    use_linear(module)
    tell_nnx_layers(module)
    graphdef, state = nnx.split(module)
    leaves = tuple(nnx.to_flat_state(state))
    has_fixed = any(_fixed_arrays.is_fixed(leaf) for _, leaf in leaves)

    def init_fn(key: jax.Array) -> Tree:
        return _with_float_statistics(plain_params(nnx.state(make(nnx.Rngs(key)), nnx.Any(nnx.Param, nnx.BatchStat))))

    def run(
        params: Tree, x: Tree, key: jax.Array | None, head: str | None, request: methods.Request | None = None
    ) -> _Pass:
        stream_key = jax.random.key(0) if key is None else key
        state: dict = {}
        constants = fixed.values() if has_fixed else {}
        for i, (path, leaf) in enumerate(leaves):
            value: Any
            if isinstance(leaf, nnx.RngKey):
                value = jax.random.fold_in(stream_key, i)
            elif isinstance(leaf, nnx.RngCount):
                value = jnp.zeros((), jnp.uint32)
            elif path in constants:
                value = constants[path]
            else:
                value = functools.reduce(lambda tree, name: tree[str(name)], path, params)
            if is_running(value):
                value = _reverse.read_statistics(value.value)
                value = _buffers.rounded_like(value, _fixed_arrays.value_of(leaf))
            _insert(state, path, value)
        module = nnx.merge(graphdef, state, copy=True)
        module.eval() if key is None else module.train()
        begin_trace(module)
        if request is not None:
            out = _flax_layers.call_nnx(module, request, training=key is not None)
            return _Pass(None, out, plain_params(nnx.state(module, nnx.BatchStat)))
        _flax_layers.label_nnx(module)
        watched = head and _flax_head.watch_nnx(module, head)
        args, named = _flax.inputs(module, x)
        forward = functools.partial(module, *args, **named, **_flax.mode(module, training=key is not None))
        with labels.within(params):
            out = labels.labelled(
                "", "output", _flax_losses.call_nnx(sources, module, forward, training=key is not None)
            )
        if has_fixed:
            fixed.check_call(module, constants, lambda copy: copy(*args, **forward.keywords))
        out = methods.prediction("from_nnx", out, output)
        features = _flax_head.kept_in_nnx(watched, head) if head else None
        return _Pass(features, out, plain_params(nnx.state(module, nnx.BatchStat)))

    shapes = plain_params(nnx.state(module, nnx.Param))
    model, run_fn = _adapted(init_fn, run, shapes, any(isinstance(leaf, nnx.BatchStat) for _, leaf in leaves))
    if head is None:
        return model
    head = _flax_head.checked("from_nnx", head, shapes)
    return with_head(model, functools.partial(_measured, run_fn, head), head)


@_origins.recorded
def from_linen(
    module: Any,
    sample: Tree,
    *,
    head: str | None = None,
    output: int | str | Callable | None = None,
    losses: str | Sequence[str] | None = None,
) -> Model:
    """Makes a model of a flax Linen module.

    With a key the module trains: the stream `"dropout"` gets the key, and other streams get keys made from it. Without
    a key it evaluates. An argument of the module's `__call__`, or a boolean field, named `train`, `training`,
    `is_training`, `deterministic` or `use_running_average` is set accordingly. Other collections of variables than
    "params" and "batch_stats" are constants: those that `jax.random.key(0)` initialises. Flags and counters among the
    statistics are floats in `params`, and the module gets them rounded.

    In a round a CPU computes all but small models by jfed's kernels, equal up to rounding; `with_cpu_kernels`
    does that for a loop of your own. Elsewhere XLA computes, and can export the model and count its operations.

    Args:
      module: a `flax.linen.Module`.
      sample: an input [B, ...] for the initialisation; only its shape and dtype matter. If the module's `__call__`
        needs several inputs, a tuple or dict of them.
      head: of a classifier, the submodule that takes the features as input, such as "Dense_1".
      output: which of several outputs is the prediction: its place, its name such as "logits", or a function of all.
        By default the model returns all of them.
      losses: where the module sows auxiliary losses, whose sum the losses of `jfed.models` add in training: a
        collection, one name in it such as "intermediates/balance", or a list of these. By default the collection
        "losses", if there is one.

    Returns:
      A `Model` whose params are the collection `"params"`. If the module keeps running statistics, as BatchNorm does,
      they are `{"params": ..., "batch_stats": Running(...)}` (`jfed.statistics.Running`), and
      `apply(params, x, key=None, real=None)` measures them over the rows that `real`, a [B] bool, marks; its gradient
      at the old statistics is old - new.

    Raises:
      ImportError: if the installed flax does not work with the installed jax.

    >>> from flax import linen
    >>> model = from_linen(linen.Dense(2), jnp.ones((1, 3)))
    >>> print(model.apply(model.init(jax.random.key(0)), jnp.ones((5, 3))).shape)
    (5, 2)
    """
    linen = _flax.package("linen")
    if not isinstance(module, linen.Module):
        raise TypeError(
            f"from_linen(module={type(module).__name__}): module must be a flax.linen.Module instance; "
            "use from_nnx for NNX modules and from_pair for functions."
        )
    trained, evaluated = (_flax.set_fields(module, training) for training in (True, False))

    def variables_from(key: jax.Array) -> dict[str, Tree]:
        args, named = _flax.inputs(module, sample)
        return dict(evaluated.init(key, *args, **named, **_flax.mode(evaluated, training=False)))

    try:
        collections = jax.eval_shape(lambda: variables_from(jax.random.key(0)))
    except Exception:
        _flax.check_linen()
        raise
    if losses is None and "losses" in collections:
        losses = "losses"
    sources = _flax_losses.sources_of("from_linen", losses, takes_types=False)
    others = collections.keys() - {"params", "batch_stats", *(source.collection for source in sources)}
    if "_overwrite_with_gradient" in others:
        raise ValueError(
            f"from_linen({type(module).__name__}): the module has fp8 layers, whose scales are updated through their "
            "gradients, and jfed does not support that. Use ordinary layers, with models.mixed_precision if you want "
            "16-bit computation."
        )
    if sown := [name for name in sorted(others) if not _needs_collection(trained, sample, collections, name)]:
        raise ValueError(
            f"from_linen({type(module).__name__}): the module creates the collections {sown}, which would be lost, "
            "since they are neither parameters nor running statistics. If they contain auxiliary losses, pass "
            f"losses={sown[0]!r}. Otherwise sow into 'intermediates'."
        )
    fixed = _fixed_arrays.FixedCollections(variables_from, {name: collections[name] for name in others})
    has_statistics = "batch_stats" in collections

    def init_fn(key: jax.Array) -> Tree:
        variables = variables_from(key)
        params = variables.get("params", {})
        if not has_statistics:
            return params
        return {"params": params, "batch_stats": Running(_buffers.as_floats(variables["batch_stats"]))}

    def run(
        params: Tree, x: Tree, key: jax.Array | None, head: str | None, request: methods.Request | None = None
    ) -> _Pass:
        has_losses = key is not None and request is None
        if has_losses:
            _flax_losses.announce(sources)
        variables = {"params": params}
        if has_statistics:
            old = _reverse.read_statistics(params["batch_stats"].value)
            old = _buffers.rounded_like(old, collections["batch_stats"])
            variables = {"params": params["params"], "batch_stats": old}
        called = evaluated if key is None else trained
        if request is None:
            args, named = _flax.inputs(module, x)
            named = named | _flax.mode(called, training=key is not None)
        else:
            forward = functools.partial(run, params, sample, key, None)
            args, named = (), {"method": _flax_layers.linen_method(request, key is not None, forward)}
        named = named | {"mutable": [_flax_head.COLLECTION, *(source.collection for source in sources), *others]}
        if key is not None:  # flax draws from "params" for all other streams
            named |= {"rngs": {"dropout": key, "params": jax.random.fold_in(key, 0)}}
            named["mutable"].append("batch_stats")
        measures, constants = has_statistics and key is not None, fixed.collections()
        with linen_layers_told() if measures else contextlib.nullcontext():
            with _flax_head.watched_in_linen(head), _flax_layers.labelled_in_linen(), labels.within(params):
                out, changed = called.apply(variables | constants, *args, **named)
                out = labels.labelled("", "output", out)
        if others and has_losses:
            fixed.check_call(constants, changed, lambda own: called.apply(variables | own, *args, **named)[1])
        if has_losses:
            _flax_losses.report_linen(sources, changed)
        out = methods.prediction("from_linen", out, None if request else output)
        features = _flax_head.kept_in_linen(changed, head) if head else None
        return _Pass(features, out, {"batch_stats": Running(changed["batch_stats"])} if measures else None)

    shapes = collections.get("params", {})
    model, run_fn = _adapted(init_fn, run, shapes, has_statistics)
    if head is None:
        return _head.with_inputs(model, sample)
    head = _flax_head.checked("from_linen", head, shapes)
    return with_head(model, functools.partial(_measured, run_fn, head), f"params/{head}" if has_statistics else head)


def _needs_collection(module: Any, sample: Tree, shapes: dict[str, Tree], name: str) -> bool:
    """Whether a Linen module has variables in a collection; it runs without one into which it only sows."""
    errors = _flax.package("errors")
    args, named = _flax.inputs(module, sample)
    others = {other: variables for other, variables in shapes.items() if other != name}

    def forward(variables: dict[str, Tree]) -> None:
        rngs = {"dropout": jax.random.key(0), "params": jax.random.key(0)}
        module.apply(variables, *args, **named, **_flax.mode(module, training=True), rngs=rngs, mutable=list(others))

    try:
        jax.eval_shape(forward, others)
    except (errors.ScopeCollectionNotFound, errors.ScopeVariableNotFoundError):
        return True
    return False


def _with_float_statistics(params: Tree) -> Tree:
    return jax.tree.map(lambda x: _buffers.as_floats(x) if is_running(x) else x, params, is_leaf=is_running)


class _Pass(NamedTuple):
    """What a flax module computes: `run(params, x, key, head)` returns it."""

    features: jax.Array | None  # the input of `head`, if that was named
    predictions: Tree
    statistics: Tree  # the `Running` nodes of params after this batch


def _adapted(init: Callable, run: Callable, shapes: Tree, has_statistics: bool) -> tuple[Model, Callable]:
    """Makes the model of a flax module whose parameters have these shapes; also returns `run` as the model calls it."""
    init, run = without_compiling(init), _marks.in_place_of(run, functools.partial(of_jax.recognising, run))
    if any(len(x.shape) > 2 for x in jax.tree.leaves(shapes)):  # it may have convolutions
        run = _cpu.without_slow_ways(run)

    def apply_fn(params: Tree, x: Tree, key: jax.Array | None = None) -> Tree:
        return run(params, x, key, None).predictions

    def apply_and_measure_fn(
        params: Tree, x: Tree, key: jax.Array | None = None, real: jax.Array | None = None
    ) -> Tree:
        return _measured(run, None, params, x, key, real)[1]

    def call_fn(params: Tree, request: methods.Request, key: jax.Array | None, real: jax.Array | None) -> Tree:
        return _measured(lambda *given: run(*given, request), None, params, None, key, real)[1]

    return Model(init, apply_and_measure_fn if has_statistics else apply_fn, methods=call_fn), run


def _measured(
    run: Callable, head: str | None, params: Tree, x: Tree, key: jax.Array | None, real: jax.Array | None = None
) -> tuple[jax.Array | None, Tree]:
    """Returns features and predictions; in training their gradient updates the running statistics."""
    if key is None or not has_running(params):
        return run(params, x, key, head)[:2]
    with counting(real):
        features, out, new = run(params, x, key, head)
    old, new = ([n.value for n in jax.tree.leaves(t, is_leaf=is_running) if is_running(n)] for t in (params, new))
    new = _buffers.following(jax.tree.unflatten(jax.tree.structure(old), jax.tree.leaves(new)), old)
    labels.statistics(old, new)
    return measure((features, out), old, new)


def plain_params(state: Any) -> Tree:
    """Converts an NNX state to a plain nested dict of arrays, with running statistics in their nodes."""
    nnx, params = _flax.package("nnx"), {}
    for path, leaf in nnx.to_flat_state(state):
        value = _fixed_arrays.value_of(leaf)
        _insert(params, [str(name) for name in path], Running(value) if isinstance(leaf, nnx.BatchStat) else value)
    return params


def _insert(tree: dict, path: Any, value: Any) -> None:
    *parents, last = path
    for name in parents:
        tree = tree.setdefault(name, {})
    tree[last] = value
