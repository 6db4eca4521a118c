"""Compiles jfed's programs for a T4, an A100 and a TPU v5e, in float32 and bfloat16, without a device.

    python tests/accelerators.py                  # a program of every kind
    python tests/accelerators.py --every-case     # every row of the common tests
    python tests/accelerators.py scaffold --targets t4 --dtypes bfloat16

benchmarks/gpus.py says how to install the compiler for GPUs; that for TPUs is `libtpu`. Without one, programs are
only lowered for its platform, which finds missing operations but not what a compiler refuses. The last lines say which.
"""

import argparse
import collections
import functools
import gc
import importlib.util
import os
import runpy
import sys
import time
import warnings
from pathlib import Path

HERE = Path(__file__).parent
os.environ |= {"JAX_PLATFORMS": "cpu", "JAX_NUM_CPU_DEVICES": "8", "TPU_SKIP_MDS_QUERY": "1"}
os.environ |= {"JAX_SKIP_CUDA_CONSTRAINTS_CHECK": "1"}
sys.path.append(str(HERE.parent / "benchmarks"))

# ruff: noqa: E402
import gpus
import jax
import jax.numpy as jnp
import meshes
import methods
import numpy as np
import optax
import peer_methods
import problem
import reduces
import unequal_clients
from helpers import diloco_methods, own_models, small_graphs, tiny_models
from jax.experimental import topologies

from jfed import (
    algorithms,
    clients,
    collectives,
    compress,
    data,
    graphs,
    local,
    mesh,
    models,
    parallel,
    run,
    sampling,
    vertical,
)
from jfed._base import _sizes
from jfed._jax import bodies
from jfed.run._together import rounds_of_all

KEY = jax.random.key(0)
PLATFORMS = {"t4": "cuda", "a100": "cuda", "v5e": "tpu"}
COMPILERS = {"cuda": "jax_cuda12_plugin", "tpu": "libtpu"}
COMPRESSORS = runpy.run_path(str(HERE / "compress" / "test_common.py"))["COMPRESSORS"]
AGGREGATORS = runpy.run_path(str(HERE / "aggregate" / "test_common.py"))["AGGREGATORS"]
UNEQUAL = {str(job): job for job in unequal_clients.SIX} | {
    "shared weights": unequal_clients.Job("2NN", 1000, 0.1, 1000, 1, 10),
    "seeds": unequal_clients.README,
}

CALLS_HOST = {"method: secure sum"}
"""Programs with host callbacks, which need a real device to be lowered."""

ONLY_FLOAT32 = {"method: fedkseed", "method: flora", "method: fedex_lora", "float16 and remat: lenet_gn"}
"""Methods that refuse parameters in half precision, and a program that has another one."""


def cast(tree, dtype):
    return jax.tree.map(lambda x: x.astype(dtype) if jnp.issubdtype(x.dtype, jnp.floating) else x, tree)


def round_of(method, params, given, dtype):
    """A round whose parameters and examples have this dtype."""
    given = given._replace(examples=cast(given.examples, dtype)) if hasattr(given, "examples") else cast(given, dtype)
    return method.round, jax.eval_shape(method.init, cast(params, dtype)), given, KEY


# Each of the following returns a function and its arguments; `on(**axes)` makes the mesh that it runs on.


def federated(name, dtype, on, client_map=None):
    cohort = problem.cohort_of(methods.IDS, methods.METHODS[name][0])
    return round_of(methods.make(name, client_map), problem.PARAMS, cohort, dtype)


def sharded(name, dtype, on):
    return federated(name, dtype, on, clients.sharded(on(clients=8), clients.lanes("auto")))


def unequal(name, dtype, on):
    """Two rounds of a job by the default client map, or of three seeds in one program."""
    job = UNEQUAL[name]
    model, work, population = job.parts()
    method = algorithms.fedavg(work, client_map=clients.waves(job.cohort) if name == "seeds" else None)
    sampler, spread = sampling.uniform(job.cohort, steps=work.steps), _sizes.of_run(population)

    def rounds(*given):
        with _sizes.using(spread):
            if name == "seeds":
                return rounds_of_all(method, sampler, 2, [(*given, 0)] * 3)
            return run.scan_rounds(method, sampler, *given, rounds=2)

    state = jax.eval_shape(lambda: method.init(cast(model.init(KEY), dtype)))
    return rounds, population._replace(examples=cast(population.examples, dtype)), state, KEY


def offloaded(name, dtype, on):
    method, sampler = methods.make(name, None), sampling.uniform(4, steps=methods.METHODS[name][0].steps)
    state = run.init(method, cast(problem.PARAMS, dtype), client_state="host")
    function, arguments = run.client_state.on_device(method, sampler, problem.POPULATION, state)
    return function, *arguments


def peers(name, dtype, on):
    how = peer_methods.on(on(peers=8)) if name in peer_methods.MIXES else {}
    method = peer_methods.make(name, **how)
    return round_of(method, problem.PARAMS, peer_methods.sampler(0), dtype)


def on_mesh(name, dtype, on):
    model, axes, options = meshes.CASES[name]
    method = parallel.on_mesh(meshes.MODELS[model], meshes.SGD, mesh=on(**axes), **options)
    return round_of(method, meshes.params(model), meshes.BATCH, dtype)


def own_model(name, dtype, on):
    (model, batch), (axes, options) = own_models.model_of(name), own_models.MESHES["2x2x2"]
    model = models.mixed_precision(model, dtype)
    method = parallel.on_mesh(model, own_models.ADAM, mesh=on(**axes), batch=batch, microbatches=2, **options)
    return method.round, jax.eval_shape(lambda: method.init(model.init(KEY))), *jax.eval_shape(lambda: (batch, KEY))


def diloco(name, dtype, on):
    method = diloco_methods.METHODS[name](diloco_methods.loss, workers=on(data=8), steps=diloco_methods.H)
    return round_of(method, diloco_methods.PARAMS, jax.tree.map(lambda x: x[:64], diloco_methods.ROWS), dtype)


def all_reduces(name, dtype, on):
    @mesh.shard_map(mesh=on(devices=8), in_specs=jax.P("devices"), out_specs=jax.P("devices"))
    def sums(x):
        return [reduces.options_for(one, 8)(x, "devices") for one in reduces.ALL]

    return sums, jnp.ones((8, 100), dtype)


def compressor(name, dtype, on):
    def there_and_back(x, key, t):
        transform = optax.with_extra_args_support(COMPRESSORS[name].make())
        return compress.decode(transform.update(x, transform.init(x), x, key=key, round=t)[0])

    return there_and_back, jnp.ones((16, 32), dtype), KEY, jnp.int32(0)


def aggregator(name, dtype, on):
    def aggregate(stack, weights, ids, key):
        rule, one = AGGREGATORS[name](), jax.tree.map(lambda x: x[0], stack)
        return rule.update(stack, rule.init(one), one, weights=weights, ids=ids, key=key, round=jnp.int32(0))

    return aggregate, {"w": jnp.ones((9, 16, 32), dtype)}, jnp.ones(9), jnp.arange(9), KEY


def split_network(name, dtype, on):
    net = vertical.split({"a": models.mlp(6, 4), "b": models.mlp(5, 4)}, models.mlp(8, 2))
    rows = {"a": jnp.ones((16, 6)), "b": jnp.ones((16, 5)), "y": jnp.zeros(16, int)}
    return round_of(vertical.fedbcd(net, optax.sgd(0.1), steps=2), net.init(KEY), rows, dtype)


def fedavg_of(model, examples):
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=4)
    method, cohort = algorithms.fedavg(work), sampling.full(steps=work.steps)(data.population(examples, [4, 4]), KEY, 0)
    return method.round, jax.eval_shape(lambda: method.init(model.init(KEY))), cohort, KEY


def resnet(name, dtype, on):
    depth, norm = name.split()
    model = models.resnet(int(depth), norm=norm)
    model = model if dtype == "float32" else models.mixed_precision(model, dtype)
    return fedavg_of(model, {"x": np.ones((8, 32, 32, 3), np.float32), "y": np.arange(8)})


def on_graph(name, dtype, on):
    model, nodes = getattr(graphs, name)(5, 3), graphs.subgraphs(small_graphs.UNEQUAL).train.examples
    return fedavg_of(models.mixed_precision(model, dtype), jax.tree.map(lambda x: x[:8], nodes))


def in_float16(name, dtype, on):
    model = models.rematerialised(models.mixed_precision(getattr(models, name)(), "float16"))
    return fedavg_of(model, {"x": np.ones((8, 28, 28, 1), dtype), "y": np.arange(8)})


def long_attention(name, dtype, on):
    model = models.transformer(32, width=64, layers=1, heads=2, context=1030)
    model = model if dtype == "float32" else models.mixed_precision(model, dtype)
    return fedavg_of(model, dict.fromkeys("xy", np.full((8, 1030), 5)))


def in_buckets(name, dtype, on):
    ring = collectives.ring_all_reduce if name == "exact" else collectives.compressed.ring(name)
    model, batch = models.mlp(4096, 4096, 4096, 2), {"x": np.ones((4, 4096), dtype), "y": np.zeros(4, np.int32)}
    method = parallel.data_parallel(models.cross_entropy(model), optax.sgd(0.1), workers=on(data=4), all_reduce=ring)
    return method.round, jax.eval_shape(lambda: method.init(cast(model.init(KEY), dtype))), batch, KEY


def pretrained(name, dtype, on):
    family, _, bits = name.partition(" ")
    model = models.lora(*tiny_models.load(family, dtype=dtype, bits=int(bits) if bits else None), rank=2)
    return fedavg_of(model, dict.fromkeys("xy", np.full((8, 8), 5)))


# For each kind of program: what makes it, all its rows, and those that are compiled by default.
KINDS = {
    "method": (
        federated,
        methods.METHODS,
        ["moon", "heterofl", "fedbuff", "flexlora", "clipped and noisy", "private examples", "secure sum"],
    ),
    "clients on 8 devices": (sharded, ["ditto"], ["scaffold"]),
    "unequal clients": (unequal, UNEQUAL, ["shared weights", "seeds"]),
    "states on the host": (offloaded, ["scaffold"], ["fedper"]),
    "peers": (peers, peer_methods.METHODS, ["choco"]),
    "mesh": (on_mesh, meshes.CASES, ["pipe_data_tensor", "expert_sequence_tensor"]),
    "own model": (own_model, ["U-Net", "transformer", "LSTM"], ["small"]),
    "DiLoCo": (diloco, diloco_methods.METHODS, ["streaming"]),
    "all-reduces": (all_reduces, [], ["all"]),
    "ring in buckets": (in_buckets, ["exact"], ["quantize:8"]),
    "long attention": (long_attention, [], ["transformer"]),
    "compressor": (
        compressor,
        COMPRESSORS,
        ["top_k, quantized", "rotate, scaled_sign", "float8_e4m3fn", "power_sgd", "count_sketch"],
    ),
    "aggregator": (aggregator, AGGREGATORS, ["bulyan"]),
    "vertical": (split_network, [], ["fedbcd"]),
    "ResNet": (resnet, ["20 group", "18 batch", "50 group"], ["10 batch", "18 group"]),
    "graph": (on_graph, ["gat", "gin", "graphsage"], ["gcn"]),
    "float16 and remat": (in_float16, [], ["lenet_gn"]),
    "pretrained": (pretrained, ["gpt2", "gemma2", "phi3", "qwen3", "llama 8", "llama 4"], ["llama"]),
}


def has_compiler(target):
    return importlib.util.find_spec(COMPILERS[PLATFORMS[target]]) is not None


@functools.cache
def devices_of(target):
    """Descriptions of eight devices, or CPU devices for a program that is only lowered."""
    if not has_compiler(target):
        return jax.devices()
    if target == "v5e":
        return topologies.get_topology_desc(platform="tpu", topology_name="v5e:2x4").devices
    return gpus.devices(target, 8)


def outcome(title, make, target, dtype):
    """Compiles or lowers one program, and says which."""
    made = []

    def on(**axes):
        shape = tuple(axes.values())
        made.append(jax.sharding.Mesh(np.reshape(devices_of(target)[: np.prod(shape)], shape), tuple(axes)))
        return made[-1]

    with gpus.tracing_for(target):
        function, *arguments = make(dtype, on)
        place = jax.NamedSharding(made[-1] if made else on(one=1), jax.P())
        shapes = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=place), arguments)
        traced = jax.jit(function).trace(*shapes)
    calls_host = bool(bodies.primitives(traced.jaxpr.jaxpr) & {"pure_callback", "io_callback"})
    assert calls_host == (title in CALLS_HOST), "CALLS_HOST must list the programs with host callbacks"
    if calls_host:
        return f"left out for host callbacks ({title})"
    if not has_compiler(target):
        traced.lower(lowering_platforms=(PLATFORMS[target],))
        return f"ONLY LOWERED, since {COMPILERS[PLATFORMS[target]]} is not installed"
    traced.lower().compile()
    return "compiled"


def summarise(outcomes):
    """Prints how often each outcome occurred for each target, and returns the exit code."""
    counts = collections.defaultdict(collections.Counter)
    for (_, target, _), found in outcomes.items():
        counts[target][found] += 1
    print()
    for target, counted in counts.items():
        print(f"programs for {target}: {'; '.join(f'{count} {found}' for found, count in counted.items())}", flush=True)
    return int(not outcomes or "FAILED" in outcomes.values())


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("words", nargs="*", help="only the programs whose names hold one of these")
    parser.add_argument("--every-case", action="store_true")
    parser.add_argument("--targets", nargs="+", choices=list(PLATFORMS), default=list(PLATFORMS))
    parser.add_argument("--dtypes", nargs="+", choices=["float32", "bfloat16"], default=["float32", "bfloat16"])
    options = parser.parse_args()
    programs = {
        f"{kind}: {name}": functools.partial(make, name)
        for kind, (make, rows, usual) in KINDS.items()
        for name in [*usual, *(rows if options.every_case or options.words else ())]
        if not options.words or any(word in f"{kind}: {name}" for word in options.words)
    }
    gc.set_threshold(100_000, 20, 100)  # tracing makes many objects
    warnings.filterwarnings("ignore", "training in half precision")
    cases = [
        (title, target, dtype)
        for target in options.targets
        for title in programs
        for dtype in options.dtypes
        if dtype == "float32" or title not in ONLY_FLOAT32
    ]
    outcomes = {}
    for title, target, dtype in cases:
        print(f"{title}, {target}, {dtype}: ", end="", flush=True)
        began, cause = time.process_time(), ""
        try:
            found = outcome(title, programs[title], target, dtype)
        except Exception as error:
            found, cause = "FAILED", f"\n  {type(error).__name__}: {str(error)[:500]}"
        outcomes[title, target, dtype] = found
        print(f"{found}, {time.process_time() - began:.1f} s{cause}", flush=True)
    return summarise(outcomes)


if __name__ == "__main__":
    sys.exit(main())
