"""Seeded chains of jfed's and optax's links, each beside a twin in which no link on arrays ever meets a message.

python tests/helpers/random_chains.py FIRST LAST    # prints the outcome of these seeds
"""

import collections
import random
import sys
import traceback
import warnings
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import aggregate, algorithms, compress, core, local, messages, privacy, run, sampling

CONTRACTIONS = {
    "top_k": lambda: compress.top_k(0.3),
    "top_k(k=2)": lambda: compress.top_k(k=2),
    "scaled_sign": compress.scaled_sign,
    "bfloat16": lambda: compress.low_precision("bfloat16"),
    "natural": compress.natural,
    "power_sgd": lambda: compress.power_sgd(1),
    "over_tree(top_k)": lambda: compress.over_tree(compress.top_k(0.3)),
}
COMPRESSORS = CONTRACTIONS | {
    "quantize": lambda: compress.quantize(4),
    "sign": compress.sign,
    "terngrad": compress.terngrad,
    "random_k": lambda: compress.random_k(0.5),
    "rand_k": lambda: compress.rand_k(0.5),
    "rotate": compress.rotate,
    "count_sketch": lambda: compress.count_sketch(3, 4),
}
ON_ARRAYS = {
    "scale": lambda: optax.scale(0.5),
    "scale(-1)": lambda: optax.scale(-1),
    "sgd": lambda: optax.sgd(0.1),
    "adam": lambda: optax.adam(0.1),
    "trace": lambda: optax.trace(0.9),
    "ema": lambda: optax.ema(0.9),
    "clip": lambda: optax.clip(0.5),
    "clip_by_global_norm": lambda: optax.clip_by_global_norm(1.0),
    "add_decayed_weights": lambda: optax.add_decayed_weights(0.1),
    "add_noise": lambda: optax.add_noise(0.1, 0.0, key=0),
    "zero_nans": optax.zero_nans,
    "set_to_zero": optax.set_to_zero,
    "decoded": compress.decoded,
    "prune": lambda: compress.prune(0.5),
    "frozen_zeros": compress.frozen_zeros,
    "post_compression_momentum": compress.post_compression_momentum,
    "local_gaussian": lambda: privacy.local_gaussian(clip=1.0, noise=0.1),
}
FEEDBACK = {"error_feedback": compress.error_feedback, "momentum_correction": compress.momentum_correction}
RULES = {
    "mean": aggregate.mean,
    "median": aggregate.median,
    "norm_clipping": lambda: aggregate.norm_clipping(1.0, noise=0.1),
    "centred_clipping": lambda: aggregate.centred_clipping(1.0),
    "bucketing": lambda: aggregate.bucketing(aggregate.median(), size=2),
}
SHAPES = [(), (0,), (1,), (7,), (5, 6), (2, 3, 4)]
PLACES = "loop", "uplink", "server", "aggregator", "optimizer"
CLIENTS = 3


class Drawn(NamedTuple):
    text: str
    transform: optax.GradientTransformation
    twin: optax.GradientTransformation


def after_decoding(transform):
    return optax.chain(compress.decoded(), transform)


def decoding(transform):
    return optax.chain(transform, compress.decoded())


def chained(*parts):
    texts, transforms, twins = zip(*parts, strict=True)
    return Drawn(f"chain({', '.join(texts)})", optax.chain(*transforms), optax.chain(*twins))


def one_of(rng, table, twin=lambda transform: transform):
    name = rng.choice(list(table))
    return Drawn(name, table[name](), twin(table[name]()))


def feedback(rng):
    name, inner = rng.choice(list(FEEDBACK)), one_of(rng, CONTRACTIONS)
    transform = FEEDBACK[name](inner.transform)
    return Drawn(f"{name}({inner.text})", transform, after_decoding(transform))


def in_groups(rng, names, draw):
    """`optax.masked` or `optax.partition` of what `draw` makes."""
    labels = {name: rng.choice("ab") for name in names} | {"w": "a"}
    a, b = draw(), draw()
    if rng.random() < 0.5:
        mask = {name: label == "a" for name, label in labels.items()}
        return Drawn(f"masked({a.text}, {labels})", optax.masked(a.transform, mask), optax.masked(a.twin, mask))
    both = (optax.partition({"a": a[i], "b": b[i]}, labels) for i in (1, 2))
    return Drawn(f"partition({a.text}, {b.text}, {labels})", *both)


def conditional(rng, inner):
    """A wrapper that may return zeros. A link on arrays follows, since only the twin has decoded them."""
    wrappers = {
        "MultiSteps": lambda inner: optax.MultiSteps(inner, 2).gradient_transformation(),
        "apply_if_finite": lambda inner: optax.apply_if_finite(inner, 3),
    }
    name = rng.choice(list(wrappers))
    twin = after_decoding(wrappers[name](decoding(inner.twin)))
    return chained(Drawn(f"{name}({inner.text})", wrappers[name](inner.transform), twin), DECODED)


DECODED = Drawn("decoded", compress.decoded(), compress.decoded())


def link(rng, names, depth):
    kind = rng.choices(["compressor", "arrays", "feedback", "groups", "conditional"], [4, 4, 1, 2 * depth, depth])[0]
    if kind == "compressor":
        compressor = one_of(rng, COMPRESSORS)
        return chained(compressor, DECODED) if rng.random() < 0.5 else compressor
    if kind == "arrays":
        return one_of(rng, ON_ARRAYS, after_decoding)
    if kind == "feedback":
        return feedback(rng)
    if kind == "groups":
        return in_groups(rng, names, lambda: links(rng, names, 0, most=2))
    return conditional(rng, links(rng, names, 0, most=2))


def links(rng, names, depth, most):
    return chained(*(link(rng, names, depth) for _ in range(rng.randint(1, most))))


def draw(seed):
    """A place, a model, and a chain for both."""
    rng, numbers = random.Random(seed), np.random.default_rng(seed)
    place = rng.choice(PLACES)
    shapes = {"w": (6, 8)} | {name: rng.choice(SHAPES) for name in "xy"[: rng.randint(0, 2)]}
    dtypes = {name: jnp.bfloat16 if name == "y" and place == "loop" else jnp.float32 for name in shapes}
    params = {name: jnp.asarray(numbers.normal(size=shape), dtypes[name]) for name, shape in shapes.items()}
    chain = links(rng, list(params), 1, most=3)
    if place == "aggregator":
        rule = one_of(rng, RULES, after_decoding)
        if rng.random() < 0.3:
            rule = in_groups(rng, list(params), lambda: one_of(rng, RULES, after_decoding))
        chain = chained(rule, chain) if rng.random() < 0.7 else chained(chain, rule)
    if place == "optimizer":
        chain = Drawn(f"seeded({chain.text})", compress.seeded(chain.transform), compress.seeded(chain.twin))
    return place, params, chain


def loss(params, x, key):
    return sum(jnp.sum(jnp.sin(leaf[None].reshape(1, -1) * x[:, None]), 1) for leaf in jax.tree.leaves(params))


def trained(place, transform, params):
    """The model after two steps or rounds."""
    x, keys = jnp.linspace(0.5, 2.0, CLIENTS), jax.random.split(jax.random.key(0))
    if place == "loop":
        state = transform.init(params)
        for t, key in enumerate(keys):
            gradient = jax.grad(lambda params: loss(params, x, None).sum())(params)
            updates, state = transform.update(gradient, state, params, key=key, round=t)
            params = optax.apply_updates(params, compress.decode(updates))
        return params
    work = local.full_batch(loss, transform if place == "optimizer" else optax.sgd(0.1))
    method = algorithms.federated(work, num_clients=CLIENTS, **({} if place == "optimizer" else {place: transform}))
    population = core.Population(x, jnp.arange(CLIENTS), jnp.ones(CLIENTS, int))
    state, _ = run.scan_rounds(
        method, sampling.full(steps=work.steps), population, method.init(params), keys[0], rounds=2
    )
    return state.params


def is_refusal(error):
    """Whether jfed has raised an error itself."""
    last = traceback.extract_tb(error.__traceback__)[-1]
    return isinstance(error, ValueError | TypeError) and "/jfed/" in last.filename and last.line.startswith("raise")


def outcome(seed, computes=True):
    """Returns "right", "refused", "raw" or "wrong", and a description."""
    place, params, chain = draw(seed)
    text = f"{place}: {chain.text} on {jax.tree.map(jnp.shape, params)}"

    def result(transform):
        program = jax.jit(lambda params: trained(place, transform, params))
        with warnings.catch_warnings(), jax.numpy_rank_promotion("allow"):
            warnings.simplefilter("ignore", messages.ResultInDoubt)
            return program(params) if computes else program.eval_shape(params)

    try:
        found = result(chain.transform)
    except Exception as error:
        return "refused" if is_refusal(error) else "raw", f"{text}: {type(error).__name__}: {str(error)[:200]}"
    if jax.tree.map(jnp.shape, found) != jax.tree.map(jnp.shape, params):
        return "wrong", f"{text}: the shapes have changed"
    if not computes:
        return "right", text
    pairs = zip(jax.tree.leaves(found), jax.tree.leaves(result(decoding(chain.twin))), strict=True)
    is_equal = all(np.allclose(np.float32(x), np.float32(y), 1e-2 if x.itemsize < 4 else 1e-4, 1e-5) for x, y in pairs)
    return "right" if is_equal else "wrong", text


if __name__ == "__main__":
    counts = collections.Counter()
    for seed in range(*map(int, sys.argv[1:3])):
        kind, text = outcome(seed, computes="--traced" not in sys.argv)
        counts[kind] += 1
        print(seed, kind, text, flush=True)
        jax.clear_caches() if seed % 50 == 49 else None
    print(dict(counts))
