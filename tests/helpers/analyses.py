"""Every analysis of programs, as a function of a design and a spelling. A new one joins by a row of ANALYSES."""

import functools
from pathlib import Path

import jax
import jax.numpy as jnp
import optax
import pytest

from helpers import spellings
from helpers.spellings import DESIGNS, SPELLINGS, B, Y, model_of, params_of
from jfed import mesh, models, parallel
from jfed._jax import bodies
from jfed._programs import _dependence, _frozen, _head, _inventory, _nan, _rows, _tables
from jfed.parallel._traced import plan, training
from jfed.privacy import _clipping


class Stopped(Exception):
    """An analysis says that it has not seen through some constructs."""


def with_block(design, place, block):
    return design._replace(blocks=[*design.blocks[:place], block, *design.blocks[place:]])


def traced(design, spelling):
    return jax.make_jaxpr(model_of(design, spelling).apply)(params_of(design), design.x)


def head(design, spelling):
    return sorted(filter(_head.head_of(model_of(design, spelling), design.x), design.shapes))


def examples_apart(design, spelling):
    centred = with_block(design, 2, lambda layers, params, x: x - x.mean(0, keepdims=True))
    batch = range(len(design.shapes), len(design.shapes) + 1)
    return [_rows.are_apart(traced(one, spelling), batch) for one in (design, centred)]


def dependence(design, spelling):
    design = design._replace(shapes=design.shapes | {"unused": (3, 3)})
    program, names = traced(design, spelling).jaxpr, [*sorted(design.shapes), "x"]
    return [name for name in names if not _dependence.dependent(program, [one == name for one in names], {})[0]]


def frozen_weights(design, spelling):
    frozen = jax.tree.map(jnp.asarray, params_of(design))
    program = jax.make_jaxpr(functools.partial(model_of(design, spelling).apply, frozen))(design.x)
    found = {id(x) for _, x in _frozen.of(program, [True], {}).arrays}
    return sorted(name for name, x in frozen.items() if id(x) in found)


def tables(design, spelling):
    blocks = [lambda params, id: id[None], lambda params, id: params["table"][id[0]]]
    if "lax.cond" in spelling.constructs:  # what may be an id or a constant is no id, as with `where`
        blocks = [spellings.chained(blocks)]
    program = jax.make_jaxpr(spelling.wrap(blocks))({"table": jnp.zeros((7, 2))}, jnp.int32(0))
    with pytest.raises(ValueError, match="personal models of") as refusal:
        _tables.check_clients("evaluate", program, 8)
    return str(refusal.value)


def multiplications(design, spelling):
    return sum(map(_inventory.multiplications_within, traced(design, spelling).eqns))


def products_in_16_bits(design, spelling):
    model = models.mixed_precision(model_of(design, spelling), "float16")
    eqns = bodies.equations(jax.make_jaxpr(model.apply)(params_of(design), design.x).jaxpr)
    return [eqn.params["product"].dtype for eqn in eqns if _inventory.multiplications(eqn)]


def dp_sgd(design, spelling):
    model = model_of(design, spelling)
    loss, params = models.cross_entropy(model), model.init(jax.random.key(0))

    def one(example, place):
        return jax.grad(lambda params: loss(params, jax.tree.map(lambda x: x[None], example))[0])(params), ()

    _, weights, _ = _clipping._traced(one, {"x": design.x, "y": Y})
    if constructs := {weight.hidden_by for weight in weights} - {None}:
        raise Stopped(*constructs)
    return dict(zip(sorted(params), (weight.way for weight in weights), strict=True))


def places_on(axis, design, spelling):
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(training, "algorithm", plan.of)  # which traces no gradient
        planned = parallel.on_mesh(
            model_of(design, spelling), optax.sgd(0.1), mesh=mesh.make((2,), (axis,)), batch={"x": design.x, "y": Y}
        )
    return planned, dict(zip(planned.names, planned.places, strict=True))


def stages(design, spelling):
    try:
        planned, places = places_on("pipe", design, spelling)
    except ValueError as refusal:
        raise Stopped(*(name for name in spellings.WRAPPERS if name in str(refusal))) from refusal
    if planned.traced.chain.uncut():
        raise Stopped(*planned.traced.chain.uncut())
    return {name: place.device for name, place in places.items()}


def tensor_splits(design, spelling):
    return {name: place.tensor for name, place in places_on("tensor", design, spelling)[1].items()}


def not_a_number(layers, params, x):
    return jnp.log(x - 9)


def origin_of_nan(design, spelling):
    model = model_of(with_block(design, 2, not_a_number), spelling)
    return _nan.place_of(_nan.origin_in(lambda params: model.apply(params, design.x), params=params_of(design)))


def line_of_nan(design, spelling):
    place = origin_of_nan(design, spelling)
    return place.partition("`")[2].partition("`")[0], place.partition(", by ")[2]


LINE = f"the operation log at {Path(__file__).name}:{not_a_number.__code__.co_firstlineno + 1}"
MATRICES = {name: sorted(x for x, shape in one.shapes.items() if len(shape) > 1) for name, one in DESIGNS.items()}
ANALYSES = {  # each with its answers for plain models, worked out by hand
    head: dict.fromkeys(DESIGNS, ["out_bias", "out_kernel"]),
    examples_apart: dict.fromkeys(DESIGNS, [True, False]),
    dependence: dict.fromkeys(DESIGNS, ["unused"]),
    frozen_weights: MATRICES,
    tables: {},
    multiplications: {"mlp": B * (32 * 96 + 96 * 24 + 24 * 32 + 32 * 6)},
    products_in_16_bits: {"mlp": ["float16"] * 4, "cnn": ["float16"] * 4},
    dp_sgd: {"mlp": {name: "formed" if "bias" in name else "by factors" for name in DESIGNS["mlp"].shapes}},
    stages: {"mlp": {name: int(name[0] != "a") for name in DESIGNS["mlp"].shapes}},
    tensor_splits: {},
    line_of_nan: dict.fromkeys(DESIGNS, ("not_a_number", LINE)),
}
MAY_STOP = {dp_sgd: {"lax.cond", "lax.scan"}, stages: {"lax.cond", "lax.scan", "jax.custom_vjp"}}


@functools.cache
def plain_answer(analysis, name):
    answer = analysis(DESIGNS[name], SPELLINGS["plain"])
    assert answer == ANALYSES[analysis].get(name, answer), (analysis.__name__, answer)
    return answer


def differences(name, spelling):
    """For each analysis that breaks the law, what it gives."""
    found = {}
    for analysis in ANALYSES:
        try:
            answer = analysis(DESIGNS[name], spelling)
        except Stopped as stopped:
            if not stopped.args or not set(stopped.args) <= spelling.constructs & MAY_STOP[analysis]:
                found[analysis.__name__] = stopped.__cause__ or stopped
        else:
            if answer != plain_answer(analysis, name):
                found[analysis.__name__] = answer, plain_answer(analysis, name)
    return found
