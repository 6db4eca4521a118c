"""The rows of operations against Jacobians, and what one row is enough for."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from helpers import analyses, spellings
from helpers.spellings import DESIGNS, SPELLINGS
from jax import lax
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from jfed import models
from jfed._jax import axes, bodies, kernels, operations, passes, programs
from jfed._jax.operations import Kind
from jfed._programs import _dependence, _frozen, _head, _inventory, _tables
from jfed.models import dense
from jfed.models._attention import Standard, primitives

ROWS, PAIRS = np.array([2, 0]), np.array([[1, 0], [2, 2]])


def gradient_of(function, place):
    return lambda *given: jax.grad(lambda *x: jnp.sum(function(*x) ** 2), place)(*given)


def pool(start, combine):
    return lambda x: lax.reduce_window(x, start, combine, (1, 2, 1), (1, 1, 1), "VALID")


def convolution(**options):
    return lambda x, kernel: lax.conv_general_dilated(x, kernel, (1,), "SAME", **options)


def attention(*qkv):
    return primitives.ATTENTION.bind(*qkv, standard=Standard(1.0, causal=True))[0]


FUNCTIONS = {  # each with the shapes of its operands
    "elementwise": (lambda x, y: jnp.where(x > 0, jnp.tanh(x * y), lax.stop_gradient(x) + y), (2, 3), (1, 3)),
    "views": (lambda x: jnp.broadcast_to(x.transpose(2, 0, 1), (2, 3, 2, 2))[..., None].squeeze(4), (2, 1, 3)),
    "concatenate": (lambda x, y: jnp.concatenate([x, y], 1), (2, 2), (2, 3)),
    "split": (lambda x: jnp.split(x, [1], 1), (2, 3)),
    "stack": (lambda x, y: jnp.unstack(jnp.stack([x, y], 1), axis=2), (2, 3), (2, 3)),
    "tile": (lambda x: jnp.tile(x, (1, 2)), (2, 3)),
    "slice": (lambda x: lax.slice(x, (0, 1, 0), (2, 3, 4), (1, 1, 2)), (2, 3, 4)),
    "pad": (lambda x: lax.pad(x, 0.0, [(0, 0, 0), (1, -1, 0), (0, 0, 1)]), (2, 3, 2)),
    "rev": (lambda x: x[:, ::-1], (2, 3)),
    "dynamic_slice": (lambda x: lax.dynamic_slice(x, (1, 1), (2, 2)), (2, 3)),
    "dynamic_update_slice": (lambda x, y: lax.dynamic_update_slice(x, y, (1, 1)), (2, 3), (2, 2)),
    "reductions": (lambda x: (x.sum(0), x.max(1), x.min(2), x.prod(1)), (2, 3, 2)),
    "cumulative": (lambda x: [f(x, 1) for f in (lax.cumsum, lax.cumprod, lax.cummax, lax.cummin)], (2, 3)),
    "cumlogsumexp": (lambda x: lax.cumlogsumexp(x, 0), (2, 3)),
    "sort": (lambda x: (lax.sort(x, 0), lax.top_k(x, 2)[0]), (3, 3)),
    "pools": (lambda x: [pool(0.0, lax.add)(x), pool(-np.inf, lax.max)(x), pool(np.inf, lax.min)(x)], (2, 3, 2)),
    "gradient of a pool": (gradient_of(pool(-np.inf, lax.max), 0), (2, 3, 2)),
    "product": (functools.partial(jnp.einsum, "ibk,jkb->bij"), (2, 3, 2), (4, 2, 3)),
    "ragged product": (gradient_of(lambda x, w: lax.ragged_dot(x, w, np.int32([1, 2])), (0, 1)), (3, 2), (2, 2, 4)),
    "convolution": (convolution(), (2, 2, 3), (3, 2, 2)),
    "grouped convolution": (convolution(feature_group_count=2), (2, 4, 3), (2, 2, 2)),
    "convolution in groups of examples": (convolution(batch_group_count=2), (4, 2, 3), (2, 2, 2)),
    "gather": (lambda x: (x[PAIRS], jnp.take_along_axis(x, PAIRS.T % 2, 0)), (3, 2)),
    "batched gather": (lambda x: jax.vmap(lambda row, i: row[i])(x, PAIRS), (2, 3)),
    "scatter": (lambda x, y: [getattr(x.at[ROWS], how)(y) for how in ("add", "set", "max", "min")], (3, 2), (2, 2)),
    "jfed's dense layer": (gradient_of(dense.linear, (0, 1)), (2, 3), (3, 4)),
    "jfed's dense layers of clients": (jax.vmap(gradient_of(dense.linear, (0, 1))), (2, 2, 3), (2, 3, 2)),
    "jfed's convolution": (gradient_of(models.conv2d, (0, 1)), (2, 2, 2, 2), (2, 2, 2, 3)),
    "attention": (gradient_of(attention, (0, 1, 2)), *[(2, 3, 2, 2)] * 3),
    "tangent of attention": (lambda *qkv: jax.jvp(attention, qkv, qkv), *[(2, 3, 2, 2)] * 3),
    "16 bits": (models.mixed_precision(models.from_pair(None, jnp.matmul), "bfloat16").apply, (2, 3), (3, 4)),
}


def drawn(shapes):
    draw = np.random.default_rng(0)
    return [jnp.asarray(draw.normal(size=shape), jnp.float32) for shape in shapes]


def is_float(x):
    return jnp.issubdtype(jnp.result_type(x), jnp.floating)


def by_columns(function):
    """`jax.jacfwd` for an operation of one result that JAX cannot `vmap`."""

    def one(some, place):
        x, of_one = some[place], lambda x: function(some | {place: x})[0]
        columns = lax.map(lambda dx: jax.jvp(of_one, (x,), (dx.reshape(x.shape),))[1], jnp.eye(x.size))
        return jnp.moveaxis(columns, 0, -1).reshape(*columns.shape[1:], *x.shape)

    return lambda some: [{place: one(some, place) for place in some}]


def jacobians(eqn, operands):
    """For each floating operand and result, their places and the indices of the Jacobian's nonzeros."""
    places = [i for i, x in enumerate(operands) if is_float(x) and np.ndim(x)]

    def function(some):
        return programs.bound(eqn, [some.get(i, x) for i, x in enumerate(operands)])

    differentiated = by_columns if eqn.primitive.name == operations.RAGGED_PRODUCT else jax.jacfwd
    for result, of_each in enumerate(jax.jit(differentiated(function))({i: operands[i] for i in places})):
        for place, jacobian in of_each.items() if is_float(eqn.outvars[result].aval) else ():
            yield place, len(operands) + result, np.nonzero(np.asarray(jacobian))


@pytest.mark.parametrize("name", FUNCTIONS)
def test_dimensions_with_one_label_have_the_same_index_in_all_nonzeros_of_the_jacobian(name):
    function, *shapes = FUNCTIONS[name]
    checked = []

    def rule(eqn, operands):
        labels, results = operations.labels(operations.of(eqn)), programs.bound(eqn, operands)
        if labels is None or not any(map(np.ndim, filter(is_float, operands))) or not any(map(is_float, results)):
            return results
        for operand, result, nonzeros in jacobians(eqn, operands):
            by_label = dict(zip(labels[result], nonzeros, strict=False))
            for label, indices in zip(labels[operand], nonzeros[len(labels[result]) :], strict=True):
                if axes.keeps_places(label) and label in by_label:
                    assert np.array_equal(indices, by_label[label]), (eqn, label)
                    checked.append(len(indices))
        return results

    operands = drawn(shapes)
    programs.run(passes.flat(function, *operands, keep=(bodies.PlainForm,)), *operands, rule=rule)
    assert sum(checked) or name == "convolution in groups of examples"


def test_each_row_with_axes_of_its_own_is_held_against_a_jacobian():
    traces = (jax.make_jaxpr(function)(*drawn(shapes)) for function, *shapes in FUNCTIONS.values())
    used = set().union(*(bodies.primitives(program.jaxpr) for program in traces))
    rules = {operations.ROWS[name].axes for name in used if name in operations.ROWS}
    others = {name for name, row in operations.ROWS.items() if row.axes not in rules and not row.kind & Kind.COLLECTIVE}
    others -= kernels.NAMES  # which have no Jacobians here; see parallel/test_kernels.py
    assert others <= {"stack", "unstack", "tile"} - used  # which older versions of JAX write as other operations


def drawn_program(draw, depth):
    """A function from four numbers to four, of nested loops, branches and calls."""
    if not depth:
        sources = draw.integers(4, size=(4, 2))
        return lambda xs: [jnp.sin(xs[a]) if a % 2 else xs[a] * xs[b] for a, b in sources]
    first, second = drawn_program(draw, depth - 1), drawn_program(draw, 0)
    ways = [
        jax.jit(first),
        jax.checkpoint(first),
        lambda xs: lax.cond(True, first, second, xs),
        lambda xs: lax.cond(False, first, second, xs),
        lambda xs: lax.scan(lambda xs, _: (first(xs), None), xs, length=3)[0],
        lambda xs: [x.sum() for x in lax.scan(lambda xs, _: (second(xs), first(xs)), xs, length=3)[1]],
        lambda xs: lax.while_loop(lambda s: s[0] < 3, lambda s: (s[0] + 1, first(s[1])), (0, xs))[1],
    ]
    return ways[draw.integers(len(ways))]


def test_a_dependence_that_a_jacobian_shows_is_never_denied():
    start, denied = list(jnp.array([0.9, 1.1, 1.2, 0.8])), 0
    for seed in range(30):
        function = drawn_program(np.random.default_rng(seed), 1 + seed % 2)
        program, shown = jax.make_jaxpr(function)(start).jaxpr, np.array(jax.jit(jax.jacfwd(function))(start)) != 0
        found = np.array([_dependence.dependent(program, list(one), {}) for one in np.eye(4, dtype=bool)]).T
        assert np.all(found >= shown), seed
        denied += np.sum(~found)
    assert denied > 100


@pytest.mark.parametrize(
    "function",
    [
        lambda x, y: lax.cond(x > 0, jnp.sin, jnp.cos, y),
        lambda x, y: lax.while_loop(lambda y: y < x, lambda y: y + 1, y),
    ],
)
def test_a_result_depends_on_the_predicate_that_has_chosen_it(function):
    assert _dependence.dependent(jax.make_jaxpr(function)(1.0, 1.0).jaxpr, [True, False], {}) == [True]


def primitive_of(name, plain):
    primitive = Primitive(name)
    primitive.def_impl(plain)
    primitive.def_abstract_eval(lambda *avals: jax.make_jaxpr(plain)(*avals).out_avals[0])
    mlir.register_lowering(primitive, mlir.lower_fun(plain, multiple_results=False))
    return primitive


@pytest.fixture
def transposed_product(monkeypatch):
    """A product of `x` [B, I] and a kernel [O, I], which JAX can differentiate and jfed does not know."""

    def plain(x, kernel):
        return x @ kernel.T

    product = primitive_of("transposed_product", plain)
    ad.defbilinear(product, lambda dy, x, k: product.bind(dy, k.T), lambda dy, x, k: product.bind(dy.T, x.T))
    batching.primitive_batchers[product] = lambda operands, dims: (jax.vmap(plain, dims)(*operands), 0)
    monkeypatch.setattr(operations, "ROWS", dict(operations.ROWS))
    return product


def test_a_new_product_is_understood_by_every_analysis_after_one_row(transposed_product):
    layers = spellings.OF_JAX._replace(product=lambda x, kernel: transposed_product.bind(x, kernel.T))
    spelling = SPELLINGS["plain"]._replace(layers=layers)
    for analysis in (analyses.frozen_weights, analyses.dp_sgd):
        assert analysis(DESIGNS["mlp"], spelling) != analyses.ANALYSES[analysis]["mlp"]
    with pytest.raises(ValueError, match="no weight matrix"):
        analyses.tensor_splits(DESIGNS["mlp"], spelling)

    row = operations.Row(Kind.MATRIX_PRODUCT, axes.by_letters("bi oi bo"), transposed_product.impl)
    operations.declare(transposed_product, row)
    assert not analyses.differences("mlp", spelling)


def test_an_unknown_operation_depends_on_all_operands_and_may_hide_the_head():
    fused = primitive_of("two_layers", lambda x, up, down: jnp.tanh(x @ up) @ down)
    params = {"first": np.ones((3, 3)), "up": np.ones((3, 5)), "down": np.ones((5, 3))}

    def head_of(apply):
        return list(filter(_head.head_of(models.from_pair(lambda key: params, apply), np.ones((2, 3))), params))

    assert head_of(lambda p, x: fused.bind(x, p["up"], p["down"]) @ p["first"]) == ["first"]
    with pytest.raises(ValueError, match="is inside the operation two_layers.*is_local"):
        head_of(lambda p, x: fused.bind(x @ p["first"], p["up"], p["down"]))
    program = jax.make_jaxpr(fused.bind)(np.ones((2, 3)), params["up"], params["down"])
    assert _dependence.dependent(program.jaxpr, [False, True, False], {}) == [True]


def test_the_multiplications_of_a_product_under_vmap_are_those_of_all_its_elements():
    half = models.mixed_precision(models.from_pair(None, jnp.matmul), "float16").apply
    for function in (jnp.matmul, dense.linear, half):
        program = jax.make_jaxpr(jax.vmap(function))(*drawn([(5, 2, 3), (5, 3, 4)]))
        assert sum(map(_inventory.multiplications_within, program.eqns)) == math.prod([5, 2, 3, 4])


def test_a_loop_whose_steps_share_an_array_has_no_known_head_and_a_solver_is_one_layer():
    params = {"body": np.ones((3, 3)), "last": np.ones((3, 3, 3)), "scale": np.ones((1, 3))}

    def head_of(apply):
        return list(filter(_head.head_of(models.from_pair(lambda key: params, apply), np.ones((2, 3))), params))

    def stack(p, x):
        return lax.scan(lambda h, w: (h @ w, None), x @ p["body"], p["last"])[0]

    with pytest.raises(ValueError, match="lax.scan"):
        head_of(stack)
    with pytest.raises(ValueError, match="lax.scan"):
        head_of(lambda p, x: stack(p, x) * p["scale"])
    assert head_of(lambda p, x: jnp.linalg.solve(p["last"][0], (x @ p["body"]).T).T) == ["last"]


def test_the_table_of_a_group_is_not_taken_for_one_of_clients():
    def personal(params, client):
        rows = jnp.array([client, client % 3])
        return params["own"][client] + params["own"][rows[0]] + params["group"][rows[1]]

    program = jax.make_jaxpr(personal)({"own": np.ones((6, 2)), "group": np.ones((3, 2))}, 0)
    _tables.check_clients("evaluate", program, 6)
    with pytest.raises(ValueError, match="personal models of 6"):
        _tables.check_clients("evaluate", program, 3)


def test_frozen_weights_are_found_in_an_unknown_operation_whose_body_has_a_product():
    matrix = jnp.eye(40)

    def solved(x, scale):
        return lax.custom_linear_solve(lambda y: scale * (matrix @ y), x, lambda _, y: y)

    program = jax.make_jaxpr(solved)(np.ones(40), 2.0)
    assert [x is matrix for _, x in _frozen.of(program, [True, False], {}).arrays] == [True]


@pytest.mark.parametrize("around", [lambda function: function, jax.checkpoint])
def test_what_is_read_from_a_ref_may_depend_on_anything(around):
    def through_a_ref(x, y):
        ref = jax.new_ref(y)
        ref[...] = x
        return ref[...], 2 * y

    program = jax.make_jaxpr(around(through_a_ref))(1.0, 1.0)
    assert _dependence.dependent(program.jaxpr, [True, False], {}) == [True, False]
