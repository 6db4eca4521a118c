"""Random models with odd sizes train on random meshes as on one device, and send what their plans say."""

import functools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn
from helpers.own_models import assert_trains_as_one_device
from jax import lax

from jfed import analysis, collectives, models, parallel
from jfed._jax import bodies, dataflow, programs
from jfed.experiment._workloads.distributed import costs
from jfed.local import regularisers
from jfed.parallel import schedules

pytestmark = pytest.mark.filterwarnings("ignore::jfed.messages.SlowOrLarge")
KEY = jax.random.key(0)
SIZES = [(d, p, t) for d in (1, 2, 3, 4) for p in (1, 2, 3, 4) for t in (1, 2, 3, 4) if 1 < d * p * t <= 8]
ALL_REDUCES = [
    lax.psum,
    collectives.ring_all_reduce,
    collectives.one_shot_all_reduce,
    collectives.parameter_server_all_reduce,
    collectives.sharded_servers_all_reduce,
]
OPTIMIZERS = [
    optax.sgd(0.1, 0.9),
    optax.chain(optax.clip_by_global_norm(0.1), optax.adamw(1e-3, eps=1e-3, weight_decay=1)),
    optax.chain(regularisers.clip_gradient(0.1), optax.sgd(0.1)),
    optax.lamb(1e-3, eps=1e-3),
]


class Block(nn.Module):
    heads: int
    hidden: int
    experts: int
    train: bool

    @nn.compact
    def __call__(self, h, _):
        width = h.shape[-1]
        fused = nn.Dense(3 * 4 * self.heads, use_bias=False)(nn.LayerNorm()(h))
        qkv = [x.reshape(*h.shape[:2], self.heads, 4) for x in jnp.split(fused, 3, -1)]
        h = h + nn.Dense(width)(jax.nn.dot_product_attention(*qkv, is_causal=True).reshape(*h.shape[:2], -1))
        if not self.experts:
            hidden = nn.Dropout(0.1, deterministic=not self.train)(nn.gelu(nn.Dense(self.hidden)(h)))
            return h + nn.Dense(width)(hidden), None
        tokens = h.reshape(-1, width)
        gates = nn.softmax(nn.Dense(self.experts)(tokens))
        order, sizes = jnp.argsort(gates.argmax(1)), jnp.bincount(gates.argmax(1), length=self.experts)
        up = self.param("up", nn.initializers.normal(0.2), (self.experts, width, self.hidden))
        down = self.param("down", nn.initializers.normal(0.2), (self.experts, self.hidden, width))
        routed = lax.ragged_dot(nn.gelu(lax.ragged_dot(tokens[order], up, sizes)), down, sizes)
        return h + (gates.max(1, keepdims=True) * routed[jnp.argsort(order)]).reshape(h.shape), None


class Net(nn.Module):
    seed: int
    vocabulary: int

    @nn.compact
    def __call__(self, x, train=False):
        choose = chooser(self.seed + 1000)
        table = nn.Embed(self.vocabulary, choose([16, 23, 24]))
        h, block = table(x), choose([Block, nn.remat(Block)])
        sizes = choose([2, 3, 4]), choose([31, 48, 67]), choose([0, 0, 3]), train
        for length in choose([[0, 0], [5], [8], [3, 2]]):
            stacked = {"variable_axes": {"params": choose([0, 1])}, "split_rngs": {"params": True, "dropout": True}}
            layer = nn.scan(block, length=length, reverse=choose([False, True]), **stacked) if length else block
            h, _ = layer(*sizes)(h, None)
        return choose([table.attend, nn.Dense(self.vocabulary)])(nn.LayerNorm()(h))


def chooser(seed):
    draw = np.random.default_rng(seed)
    return lambda options: options[draw.integers(len(options))]


def bytes_executed(method, *arguments):
    """What each device sends over each axis, as the collectives of a step report it while they run."""
    program = dataflow.without_unused(jax.make_jaxpr(method.round)(*arguments))
    sizes, reports = dict(bodies.find(program.jaxpr, bodies.ShardMap)[0].mesh.shape), []

    def report(eqn):
        axes = tuple(np.atleast_1d(eqn.params.get("axis_name", eqn.params.get("axes"))).tolist())
        n, size = math.prod(map(sizes.get, axes)), sum(v.aval.size * v.aval.dtype.itemsize for v in eqn.invars)
        share = {"all_gather": n - 1, "reduce_scatter": 1 - 1 / n, "all_to_all": 1 - 1 / n}
        each = np.full(n, share.get(eqn.primitive.name, 2 - 2 / n))
        if eqn.primitive.name == "ppermute":
            each = np.isin(np.arange(n), [a for a, b in eqn.params["perm"] if a != b])

        def note(device, rank):
            reports.append((axes[0], int(device), size * each[int(rank)]))

        jax.debug.callback(note, lax.axis_index(tuple(sizes)), lax.axis_index(axes))

    def rule(eqn, operands):
        holder = bodies.of(eqn)
        if eqn.primitive.name in ("psum", "pmax", "pmin", "all_gather", "reduce_scatter", "all_to_all", "ppermute"):
            report(eqn)
        runs = [functools.partial(programs.run, body, rule=rule) for body in (holder.bodies if holder else ())]
        if isinstance(holder, bodies.ShardMap):
            return holder.around(runs[0])(*operands)
        if isinstance(holder, bodies.Once):
            return runs[0](*operands)
        if holder is not None:
            traces = [jax.make_jaxpr(run)(*body.in_avals) for run, body in zip(runs, holder.bodies, strict=True)]
            eqn = bodies.with_bodies(eqn, traces)
        return programs.bound(eqn, operands)

    jax.block_until_ready(jax.jit(functools.partial(programs.run, program, rule=rule))(*jax.tree.leaves(arguments)))
    jax.effects_barrier()
    sent = {axis: np.zeros(math.prod(sizes.values())) for axis in sizes}
    for axis, device, size in reports:
        sent[axis][device] += size
    return sent


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(50))
def test_a_random_plan_equals_one_device_and_counts_its_bytes(seed):
    choose = chooser(seed)
    sizes = {axis: n for axis, n in zip(("data", "pipe", "tensor"), choose(SIZES), strict=True) if n > 1}
    vocabulary, stages, is_sharded = choose([37, 64, 101]), sizes.get("pipe", 1), choose([False, True])
    options = {"microbatches": stages * choose([1, 2]), "all_reduce": choose(ALL_REDUCES), "fill": np.nan}
    options |= {"fully_sharded": is_sharded, "gather_once": choose([False, is_sharded])}
    options |= {"recompute": choose([False, True])}
    if stages > 1:
        interleaved = [functools.partial(schedules.interleaved, chunks=2)] * (stages < 4)
        options["schedule"] = choose([schedules.gpipe, schedules.one_f_one_b, schedules.zb_h1, *interleaved])
    tokens = np.random.default_rng(seed).integers(
        0, vocabulary, (2 * sizes.get("data", 1) * options["microbatches"], 6)
    )
    batch = {"x": tokens[:, :-1], "y": tokens[:, 1:]}
    model = models.from_linen(Net(seed, vocabulary), batch["x"])
    options["tolerance"] = 2e-5  # on some processors, the rounding of one plan exceeds 1e-5
    method, state = assert_trains_as_one_device(model, batch, sizes, choose(OPTIMIZERS), **options)

    executed = bytes_executed(method, state, batch, KEY)
    in_table = costs.traffic_of(method, math.prod(sizes.values()), state, batch).sent
    assert parallel.explain(method).sent == pytest.approx({axis: x.max() for axis, x in executed.items()}, rel=0.05)
    assert in_table == pytest.approx(sum(executed.values()).max(), rel=0.05)
    if stages == 1:  # the branches that a stage takes do not show in the compiled text
        compiled = analysis.count.compiled(jax.jit(method.round).lower(state, batch, KEY).compile().as_text())
        assert in_table == pytest.approx(compiled.sent.max(), rel=0.05)
