"""One network in several libraries, and its training with compressed links in plain numpy."""

import functools
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from jax import P, lax

from jfed import collectives, compress, mesh, models, parallel
from jfed.parallel import Functions, Layered, Parts, conjugate, pipeline, schedules

WIDTH, LAYERS, EXAMPLES, RATE, STEPS = 8, 6, 16, 0.5, 3
NAMES = [f"l{i}" for i in range(LAYERS)]
RNG = np.random.default_rng(0)
BATCH = {"x": RNG.normal(size=(EXAMPLES, WIDTH)).astype("f"), "y": RNG.integers(0, WIDTH, EXAMPLES).astype("i")}
FIRST = [(RNG.normal(size=(WIDTH, WIDTH)).astype("f") / 2, RNG.normal(size=WIDTH).astype("f") / 4) for _ in NAMES]


def _largest(x):
    return x * (np.abs(x) >= np.sort(np.abs(x), None)[-(x.size // 2)])


def _shrunk(x, library=np):
    """Not linear, and continuous, so that no rounding decides between two results."""
    return x - library.clip(x, -0.02, 0.02) / 2


def _sent(payload, rest):
    return payload["x"]


DECODER = compress.Decoder("shrunk", _sent, (), True, False)
SHRINKING = compress.operator(
    "shrunk",
    lambda x, source: compress.Encoded({"x": _shrunk(x, jnp)}, {}, DECODER),
)
# For each: the transform, what it does to one array, and whether it keeps the error.
LINKS = {
    "none": (None, lambda x: x, False),
    "shrunk": (SHRINKING, _shrunk, False),
    "top-k": (compress.top_k(0.5), _largest, False),
    "chain": (optax.chain(optax.scale(0.9), SHRINKING), lambda x: _shrunk(0.9 * x), False),
    "top-k with feedback": (compress.error_feedback(compress.top_k(0.5)), _largest, True),
    "sign with feedback": (
        compress.error_feedback(compress.scaled_sign()),
        lambda x: np.abs(x).mean() * np.where(x < 0, -1, 1),
        True,
    ),
}
SCHEDULES = {
    "gpipe": schedules.gpipe,
    "1f1b": schedules.one_f_one_b,
    "zb_h1": schedules.zb_h1,
    "interleaved": functools.partial(schedules.interleaved, chunks=2),
}
ALL_REDUCES = [
    None,
    lax.psum,
    collectives.ring_all_reduce,
    collectives.one_shot_all_reduce,
    collectives.tree_all_reduce,
]


class Draw(NamedTuple):
    library: str
    sizes: dict
    schedule: str = "1f1b"
    fully_sharded: bool = False
    all_reduce: object = None
    uplink: str = "none"
    onward: str = "none"
    back: str = "none"
    microbatches: int = 2

    @property
    def stages(self):
        return self.sizes.get("pipe", 1) * (2 if self.schedule == "interleaved" else 1)

    @property
    def cuts(self):
        """The layers that begin a stage."""
        return [1 + s * (LAYERS - 2) // self.stages for s in range(1, self.stages)]


def drawn(seed, libraries=("linen", "nnx", "equinox", "layered", "own")):
    rng = np.random.default_rng(seed)

    def one(choices):
        return choices[rng.integers(len(choices))]

    sizes = one([(2, 1, 1), (4, 1, 1), (2, 2, 1), (4, 2, 1), (2, 4, 1), (2, 1, 2), (2, 2, 2), (2, 2, 2), (1, 2, 2)])
    sizes = dict(zip(("data", "pipe", "tensor"), sizes, strict=True))
    sizes = {str(name): sizes[name] for name in rng.permutation(list(sizes))}
    schedule = one(list(SCHEDULES)[: 4 if sizes["pipe"] == 2 else 3])
    of_stages = ["none"] if sizes["pipe"] == 1 else ["none", "shrunk", "chain", *["top-k"] * (sizes["tensor"] == 1)]
    library, links = one(libraries), (one(list(LINKS)), one(of_stages), one(of_stages))
    return Draw(
        library, sizes, schedule, one([False, library != "own"]), one(ALL_REDUCES), *links, max(sizes["pipe"], 2)
    )


def by_numpy(draw, shards, scale):
    """The layers after some steps; `shards(layer, array)` is the dimension that "tensor" splits, or None."""
    layers, workers = [[x.astype(float) for x in layer] for layer in FIRST], draw.sizes.get("data", 1)
    (_, uplink, keeps), (_, onward, _), (_, back, _) = (LINKS[name] for name in (draw.uplink, draw.onward, draw.back))
    residuals = [[[0 * x for x in layer] for layer in layers] for _ in range(workers)]

    def gradient(x, y):
        inputs, outputs = [], []
        for i, (w, b) in enumerate(layers):
            inputs.append(onward(x) if i in draw.cuts else x)
            outputs.append(x := np.tanh(inputs[-1] @ w + b))
        dy, found = np.exp(x) / np.exp(x).sum(1, keepdims=True) - np.eye(WIDTH)[y], []
        for i, (w, _) in reversed(list(enumerate(layers))):
            dz = dy * (1 - outputs[i] ** 2)
            found.insert(0, [inputs[i].T @ dz, dz.sum(0)])
            dy = back(scale * dz @ w.T) / scale if i in draw.cuts else dz @ w.T
        return found

    for _ in range(STEPS):
        rows, steps = np.arange(EXAMPLES).reshape(draw.microbatches, workers, -1), [[0, 0] for _ in layers]
        if draw.library == "layered":  # which gives each device neighbouring examples
            rows = np.arange(EXAMPLES).reshape(workers, draw.microbatches, -1).swapaxes(0, 1)
        for worker, left in enumerate(residuals):
            each = [gradient(BATCH["x"][own], BATCH["y"][own]) for own in rows[:, worker]]
            for i, j in np.ndindex(LAYERS, 2):
                whole, dim = sum(one[i][j] for one in each) * workers / EXAMPLES + left[i][j], shards(i, j)
                parts = [whole] if dim is None else np.split(whole, draw.sizes["tensor"], dim)
                sent = np.concatenate(list(map(uplink, parts)), dim or 0)
                left[i][j], steps[i][j] = (whole - sent) * keeps, steps[i][j] + sent / workers
        layers = [[x - RATE * step for x, step in zip(*pair, strict=True)] for pair in zip(layers, steps, strict=True)]
    return layers


class InLinen(linen.Module):
    @linen.compact
    def __call__(self, x):
        for name in NAMES:
            x = jnp.tanh(linen.Dense(WIDTH, name=name)(x))
        return x


class InNNX(nnx.Module):
    def __init__(self, rngs):
        for name in NAMES:
            setattr(self, name, nnx.Linear(WIDTH, WIDTH, rngs=rngs))

    def __call__(self, x):
        for name in NAMES:
            x = jnp.tanh(getattr(self, name)(x))
        return x


def in_equinox():
    eqx = pytest.importorskip("equinox")

    def apply(params, x):
        for name in NAMES:
            x = jnp.tanh(jax.vmap(params[name])(x))
        return x

    return models.from_pair(lambda key: {name: eqx.nn.Linear(WIDTH, WIDTH, key=key) for name in NAMES}, apply)


def in_torch():
    nn = pytest.importorskip("torch").nn
    module = nn.Sequential()
    for name in NAMES:
        module.add_module(name, nn.Linear(WIDTH, WIDTH))
        module.add_module(f"after_{name}", nn.Tanh())
    return models.from_torch(module, BATCH["x"][:2])


MODELS = {
    "linen": lambda: models.from_linen(InLinen(), BATCH["x"]),
    "nnx": lambda: models.from_nnx(InNNX),
    "equinox": in_equinox,
    "torch": in_torch,
}


def functions_of(tensor):
    def dense(layer, h):
        return jnp.tanh(h @ layer[0] + layer[1][None])

    def block(layer, h):
        return conjugate.assembled(dense(layer, conjugate.copied(h, tensor)), tensor, 1)

    def leave(layer, h, batch):
        return optax.softmax_cross_entropy_with_integer_labels(dense(layer, h), batch["y"])

    return Functions(lambda layer, batch: dense(layer, batch["x"]), block, leave)


SPECS = Parts((P(), P()), (P(None, "tensor"), P("tensor")), (P(), P()))


def stacked(layers):
    return Parts(layers[0], jax.tree.map(lambda *x: jnp.stack(x), *layers[1:-1]), layers[-1])


def in_layers(parts):
    return [parts.enter, *(tuple(x[i] for x in parts.blocks) for i in range(LAYERS - 2)), parts.leave]


def layered():
    return Layered(
        lambda key: FIRST,
        stacked,
        in_layers,
        SPECS,
        lambda axes: functions_of(axes.tensor),
        lambda sizes: None,
        LAYERS - 2,
        ("tensor",),
    )


def method_of(draw, model, **options):
    devices = mesh.make(tuple(draw.sizes.values()), tuple(draw.sizes))
    options |= {"schedule": SCHEDULES[draw.schedule]} if "pipe" in draw.sizes else {}
    if draw.library != "layered":
        options |= {"batch": BATCH} | ({"cuts": [NAMES[i] for i in draw.cuts]} if draw.cuts else {})
    links = zip(("uplink", "activations", "activation_gradients"), (draw.uplink, draw.onward, draw.back), strict=True)
    options = {name: LINKS[link][0] for name, link in links} | {"all_reduce": draw.all_reduce, "fill": np.nan} | options
    return parallel.on_mesh(
        model,
        optax.sgd(RATE),
        mesh=devices,
        microbatches=draw.microbatches,
        fully_sharded=draw.fully_sharded,
        **options,
    )


def trained(method, params):
    state, step = method.init(params), jax.jit(method.round)
    for t in range(STEPS):
        state, _ = step(state, BATCH, jax.random.key(t))
    assert step._cache_size() == 1
    return state


def in_own_map(draw):
    """The layers after some steps in a plain `shard_map`, with a `scan` over the steps."""
    devices, chunks = jax.make_mesh(tuple(draw.sizes.values()), tuple(draw.sizes)), draw.stages // draw.sizes["pipe"]
    table = SCHEDULES[draw.schedule](draw.sizes["pipe"], draw.microbatches)
    links = {"activations": LINKS[draw.onward][0], "activation_gradients": LINKS[draw.back][0]}
    program = pipeline.run(
        functions_of("tensor"), table, pipeline.accumulated(), axis_name="pipe", recompute=False, **links
    )
    total = collectives.replicated(draw.all_reduce or lax.psum)
    mean = collectives.all_reduced(LINKS[draw.uplink][0] or optax.identity(), "data", total)
    specs = SPECS._replace(blocks=tuple(P(None, "pipe", *spec) for spec in SPECS.blocks))

    def apart(parts):
        places = np.ndindex(parts.blocks[0].shape[:2])
        return parts._replace(blocks=[tuple(x[place] for x in parts.blocks) for place in places])

    @jax.jit
    @jax.shard_map(mesh=devices, in_specs=(specs, P(None, "data")), out_specs=specs)
    def train(parts, batch):
        def step(carry, _):
            parts, state = carry
            _, gradient = program(parts, batch, 1 / EXAMPLES)
            enter, leave = lax.psum((gradient.enter, gradient.leave), "pipe")
            own = optax.tree.scale(lax.axis_size("data"), apart(Parts(enter, gradient.blocks, leave)))
            found, state = mean.update(own, state)
            blocks = jax.tree.map(lambda x, *each: jnp.stack(each).reshape(x.shape), parts.blocks, *found.blocks)
            return (jax.tree.map(lambda x, g: x - RATE * g, parts, found._replace(blocks=blocks)), state), None

        return lax.scan(step, (parts, mean.init(apart(parts))), length=STEPS)[0][0]

    parts = stacked(FIRST)
    parts = parts._replace(blocks=tuple(x.reshape(chunks, -1, *x.shape[1:]) for x in parts.blocks))
    batch = jax.tree.map(lambda x: x.reshape(draw.microbatches, -1, *x.shape[1:]), BATCH)
    with jax.set_mesh(devices):
        parts = jax.device_get(train(*jax.device_put((parts, batch), (specs, P(None, "data")))))
    return in_layers(parts._replace(blocks=tuple(x.reshape(-1, *x.shape[2:]) for x in parts.blocks)))


def assert_equals_numpy(draw):
    if draw.library in ("layered", "own"):
        method = method_of(draw, layered()) if draw.library == "layered" else None
        found = in_own_map(draw) if method is None else method.params(trained(method, FIRST))
        is_split = draw.sizes.get("tensor", 1) > 1
        right = by_numpy(draw, lambda i, j: 1 - j if is_split and 0 < i < LAYERS - 1 else None, 1 / EXAMPLES)
    else:
        model, is_turned = MODELS[draw.library](), draw.library in ("equinox", "torch")
        method, (shapes, structure) = (
            method_of(draw, model),
            jax.tree.flatten(jax.eval_shape(model.init, jax.random.key(0))),
        )
        places = [(k // 2, 2 - x.ndim) for k, x in enumerate(shapes)]  # the layer, and 0 for its matrix
        first = structure.unflatten([FIRST[i][j].T if is_turned else FIRST[i][j] for i, j in places])
        leaves = dict(zip(places, jax.tree.leaves(method.params(trained(method, first))), strict=True))
        found = [[np.transpose(leaves[i, 0]) if is_turned else leaves[i, 0], leaves[i, 1]] for i in range(LAYERS)]
        dims = dict(zip(places, (row["tensor"] for row in parallel.explain(method).parameters), strict=True))
        dims = {(i, j): 1 - dim if is_turned and not j and dim is not None else dim for (i, j), dim in dims.items()}
        right = by_numpy(draw, lambda i, j: dims[i, j], draw.microbatches / EXAMPLES)
    for x, y in zip(jax.tree.leaves(found), jax.tree.leaves(right), strict=True):
        np.testing.assert_allclose(x, y, rtol=0, atol=1e-5, err_msg=str(draw))
