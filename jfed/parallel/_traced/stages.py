"""The gradient of a microbatch as one program, and its division into the phases of each stage.

The loss is differentiated as a whole, so custom derivatives and running statistics mean what they mean on one device.
Before that, each value that enters a stage gets a mark, whose derivative is a mark too. Marks name the *passes* in the
order in which they run: for p stages, pass s is stage s forward, and pass 2 p - 1 - s is that stage backward. An
operation belongs to the latest pass of its operands, and a stage receives whatever it needs of other stages.
"""

import itertools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.extend.core import ClosedJaxpr, Primitive
from jax.interpreters import ad, batching, mlir

from jfed import statistics
from jfed._base import _running
from jfed._jax import axes, operations
from jfed._jax.dataflow import Dataflow, last_uses, variables
from jfed.models._rewrites._segments import recomputed
from jfed.parallel._traced import tracing
from jfed.parallel._traced.cuts import Chain
from jfed.parallel._traced.rules import MARK
from jfed.parallel.pipeline._split_backward import Phases, Variables, split
from jfed.tree import _sum_and_gradient

_mark = Primitive(MARK)
operations.declare(_mark, operations.Row(operations.Kind.ELEMENTWISE, axes.elementwise))
_mark.def_impl(lambda x, **_: x)
_mark.def_abstract_eval(lambda x, **_: x)
mlir.register_lowering(_mark, lambda context, x, **_: [x])
ad.deflinear2(_mark, lambda dy, x, *, now, later, **others: [_mark.bind(dy, now=later, later=now, **others)])
batching.defvectorized(_mark)


class Gradient(NamedTuple):
    """A program `(*weights, *frozen, *batch, key) -> (loss, count, *gradients)`.

    A parameter that several stages read is an input for each of them, and has a gradient from each.
    """

    program: ClosedJaxpr
    weights: list[tuple[int, int | None]]  # for each input its place among the parameters, and its stage if it has one
    frozen: range  # the places of the frozen weights
    stages: int

    def places(self) -> list[int]:
        """Of the weights that its first inputs are."""
        return [*(i for i, _ in self.weights), *self.frozen]


class Stage(NamedTuple):
    """A stage, whose phases take `(weights, batch, key)` as their params."""

    phases: Phases
    reads: list[int]  # the places of its weights
    trains: list[int]  # likewise, of its gradients
    onward: list  # the types of what it sends forward; the last stage "sends" the loss and the count
    back: list
    are_learned: list[bool]  # for each array that it sends forward, whether that depends on weights


def gradient(
    forward: ClosedJaxpr,
    chain: Chain,
    cuts: Sequence[int],
    is_running: Sequence[bool],
    *,
    segments: bool,
    is_compressed: bool,
) -> Gradient:
    """Differentiates the loss of a microbatch.

    Args:
      forward: its program `(*weights, *batch, key) -> (loss, count)`, where a mean has no count.
      chain: the operations that compute activations.
      cuts: the first operation of each stage after the first.
      is_running: for each parameter, whether it is a running statistic; further weights are frozen.
      segments: whether the backward pass computes the activations again, one segment at a time.
      is_compressed: whether what crosses between stages is, so that it must not be a partial sum.

    Returns:
      The program, without calls.
    """
    inputs, count, stages = forward.jaxpr.invars, len(is_running), len(cuts) + 1
    frozen = range(count, chain.weights)
    spans = itertools.pairwise([0, *cuts, len(chain.eqns)])
    wanted: list[list] = [[v for eqn in chain.eqns[start:end] for v in eqn.outvars] for start, end in spans]
    wanted[-1] += forward.jaxpr.outvars
    earlier = [[], *itertools.accumulate(wanted[:-1])]
    reads = [set(chain.flow.needed(own, set(known).__contains__)) for own, known in zip(wanted, earlier, strict=True)]
    reads[0] |= set(inputs).difference(*reads)
    places = [i for i in range(count) if not is_running[i]]
    copies: list[tuple[int, int | None]] = [(i, s) for s in range(stages) for i in places if inputs[i] in reads[s]]
    shared: list[tuple[int, int | None]] = [(i, None) for i in range(count) if is_running[i]]

    last_use = last_uses(chain.eqns, forward.jaxpr.outvars)
    ends = [*cuts, len(chain.eqns)]
    leaving = [
        [v for v in own if not variables(v) or last_use.get(v, 0) >= end] for own, end in zip(wanted, ends, strict=True)
    ]

    def loss(params: tuple, others: Sequence[jax.Array], key: jax.Array) -> tuple:
        arrays = list(zip(copies + shared, jax.tree.leaves(params), strict=True))
        arrays += [((i, None), x) for i, x in zip(frozen, others, strict=False)]
        batch = dict(zip(inputs[frozen.stop : -1], others[len(frozen) :], strict=True))
        activations: dict[Any, Any] = {}
        for s, cut in enumerate([0, *cuts]):
            passes = {"now": s, "later": 2 * stages - s}
            activations |= {
                v: _mark.bind(activations[v], **passes, is_compressed=is_compressed) for v in chain.crossing(cut)
            }
            known = {inputs[i]: x for (i, stage), x in arrays if stage in (s, None)} | {inputs[-1]: key}
            known |= {v: _mark.bind(x, **passes) for v, x in batch.items()} | activations
            values = chain.flow.function((list(known),), leaving[s], chain.checkpoints)(list(known.values()))
            activations |= {v: x for v, x in zip(leaving[s], values, strict=True) if variables(v)}
        total, *counted = values[len(values) - len(forward.jaxpr.outvars) :]
        return _mark.bind(total, now=stages - 1, later=stages), next(iter(counted), None)

    def with_gradients(*arrays: jax.Array) -> list[jax.Array]:
        *others, key = arrays[len(copies) :]
        params = list(arrays[: len(copies)]), [statistics.Running(x) for x in others[: len(shared)]]
        differentiated = _running.as_step(_sum_and_gradient("on_mesh", recomputed(loss) if segments else loss))
        (total, counted), gradients = differentiated(params, others[len(shared) :], key)
        return [total, jnp.ones_like(total) if counted is None else counted, *jax.tree.leaves(gradients)]

    shapes = [*(inputs[i].aval for i, _ in copies + shared), *(v.aval for v in inputs[count:])]
    return Gradient(tracing.without_calls(tracing.traced(with_gradients, shapes)), copies + shared, frozen, stages)


def passes_of(program: ClosedJaxpr) -> dict[Any, int]:
    """The pass of each variable that has one. The others follow from the weights and the key alone."""
    passes: dict[Any, int] = {}
    for eqn in program.jaxpr.eqns:
        of_operands = [passes[v] for v in variables(eqn.invars) if v in passes]
        marked = [eqn.params["now"]] if eqn.primitive is _mark else []
        if marked or of_operands:
            passes |= dict.fromkeys(eqn.outvars, max(marked + of_operands))
    return passes


def stages_of_gradients(whole: Gradient) -> list[int]:
    """The stage that computes each gradient."""
    stage_of = _stages_of_variables(whole)
    pairs = zip(whole.weights, whole.program.jaxpr.outvars[2:], strict=True)
    return [stage if stage is not None else stage_of.get(v, 0) if variables(v) else 0 for (_, stage), v in pairs]


def divided(whole: Gradient, *, recompute: bool) -> list[Stage]:
    """Divides a gradient's program among its stages."""
    flow, jaxpr, stage_of = Dataflow.of(whole.program), whole.program.jaxpr, _stages_of_variables(whole)
    place_of = dict(zip(jaxpr.invars, whole.places(), strict=False))
    *batch, key = jaxpr.invars[len(place_of) :]
    trained = list(zip(stages_of_gradients(whole), whole.weights, jaxpr.outvars[2:], strict=True))
    gradients = [[v for stage, _, v in trained if stage == s] for s in range(whole.stages)]

    def needs(s: int, wanted: Any) -> list:
        return flow.needed(wanted, lambda v: stage_of.get(v, s) != s)

    back: list[list] = [[]]  # entry s enters stage s - 1
    for s in range(whole.stages):
        back.append([v for v in needs(s, (gradients[s], back[s])) if stage_of.get(v, s) > s])
    stages, onward, learned = [], list(jaxpr.outvars[:2]), flow.depending_on(place_of)
    for s in reversed(range(whole.stages)):
        results = onward, gradients[s], back[s]
        needed = needs(s, results)
        h, weights = [v for v in needed if stage_of.get(v, s) < s], [v for v in needed if v in place_of]
        own = Dataflow(flow.operations((h, back[s + 1]), results), flow.constants)
        ends = Variables((weights, batch, key), h, back[s + 1], *results)
        phases = split(own, ends, own.reached_from((weights, key)), recompute=recompute)
        trains = [i for stage, (i, _), _ in trained if stage == s]
        are_learned = [bool(variables(v) & learned) for v in onward]
        reads = [place_of[v] for v in weights]
        stages.append(Stage(phases, reads, trains, _types(onward), _types(back[s]), are_learned))
        onward = h
    return stages[::-1]


def _stages_of_variables(whole: Gradient) -> dict[Any, int]:
    return {v: min(now, 2 * whole.stages - 1 - now) for v, now in passes_of(whole.program).items()}


def _types(atoms: Sequence[Any]) -> list:
    return [v.aval for v in atoms]
