"""Every method, ready for the tests that hold for all of them. A new method joins by one row of METHODS."""

import functools
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import problem
from helpers import eager_methods
from problem import cohort_of

from jfed import (
    aggregate,
    algorithms,
    availability,
    compress,
    graphs,
    ledger,
    local,
    models,
    privacy,
    problems,
    tree,
    vertical,
)
from jfed._training._declaration import wrapped
from jfed.algorithms import (
    Kind,
    afl,
    apfl,
    compressed_downlink,
    ditto,
    fedadagrad,
    fedadam,
    fedasync,
    fedavg,
    fedavgm,
    fedbn,
    fedbuff,
    feddf,
    feddyn,
    fedema,
    federated,
    fedex_lora,
    fedit,
    fedkseed,
    fedmatch,
    fedmd,
    fednova,
    fedper,
    fedprox,
    fedrep,
    fedsgd,
    fedu,
    fedyogi,
    fetchsgd,
    ffa_lora,
    fine_tune,
    flexlora,
    flora,
    hetlora,
    ifca,
    lg_fedavg,
    local_only,
    mime,
    mimelite,
    perfedavg,
    perfedavg_fo,
    perfedavg_hf,
    pfedme,
    qfedavg,
    scaffold,
    semifl,
    splitfed_v1,
)
from jfed.core import Summation, Traffic
from jfed.models import submodels

SGD = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4, epochs=2)
WORK = local.full_batch(problem.loss, optax.sgd(0.2), epochs=2, chunk_size=5)  # compiles in half of the time
MOMENTUM = local.sgd(problem.loss, optax.sgd(0.1, momentum=0.9), batch_size=3, epochs=1)
KEEPING = local.sgd(problem.loss, optax.sgd(0.1, momentum=0.9), batch_size=3, keep_optimizer=True)
FULL = local.full_batch(problem.loss, optax.adam(0.05), epochs=2, chunk_size=5)
BYOL = local.full_batch(
    local.unlabelled.byol(
        lambda w, x: x @ w, lambda b, z: z + b[None], lambda key, x: x + 0.1 * jax.random.normal(key, x.shape)
    ),
    optax.sgd(0.2),
    epochs=2,
    chunk_size=5,
)
LORA = local.full_batch(problem.lora_loss, optax.sgd(0.2), epochs=2, chunk_size=5)
ON_NET = local.sgd(models.cross_entropy(problem.NET), optax.sgd(0.2), batch_size=4, epochs=2)
WITH_UNITS = submodels.declared(  # `with_units` would compile at import
    models.classifier(problem.NET.init, problem._features_and_logits, head="head"),
    {"body": (None, "hidden"), "head": ("hidden", None)},
)
TASKS, LEAVING = availability.Stages((1, 1)), availability.Stages((1, 1, 1), leaving=[11])
RANKS = [1, 2, 2] * 4
NOISY = local.full_batch(problem.loss, optax.noisy_sgd(0.2, eta=0.1, key=0), epochs=2, chunk_size=5)


def half_now_half_later():
    """An uplink with state: sends half, keeps the rest for next time."""

    def update_fn(updates, state, params=None):
        del params
        total = jax.tree.map(jnp.add, updates, state)
        half = jax.tree.map(lambda x: x / 2, total)
        return half, half

    return optax.GradientTransformation(lambda params: jax.tree.map(jnp.zeros_like, params), update_fn)


def largest_weight():
    """An aggregator that needs the stack: the message of the client that weighs most."""

    def update_fn(stack, state, params=None, *, weights, **extra_args):
        del params, extra_args
        return tree.take(stack, jnp.argmax(weights)), state

    return optax.GradientTransformationExtraArgs(lambda params: optax.EmptyState(), update_fn)


def seconds(key, cohort):
    """Simulated seconds away: by the client's steps, and by chance."""
    draws = jax.vmap(lambda i: jax.random.exponential(jax.random.fold_in(key, i)))(cohort.ids)
    return draws * (1.0 + cohort.steps)


def two_models(work, **options):
    """IFCA started from one model and the same shrunk."""
    algorithm = ifca(work, clusters=2, num_clients=12, **options)
    both = functools.partial(jax.tree.map, lambda p: jnp.stack([p, 0.5 * p]))
    return algorithm._replace(init=lambda params: algorithm.init(both(params)))


def one_kind(make, work, **options):
    """A method for clients of several kinds of model, with a single kind."""
    public = np.asarray(np.random.default_rng(5).normal(size=(8, problem.FEATURES)), np.float32)
    teach = {
        f"{'digest' if make is fedmd else 'distill'}{name}": v for name, v in (("", optax.sgd(0.1)), ("_batch", 4))
    }
    kinds = {"kind_of": [0] * 12, "public": public, "public_size": 8}
    algorithm = make([Kind(problem.logits, work)], **kinds, **teach, **options)
    return algorithm._replace(init=lambda params: algorithm.init((params,)))


def cut_in_two(work, **options):
    """The problem's linear model, its product at the clients and its bias at the server."""
    lower = models.from_pair(None, lambda w, x: x @ w)
    upper = models.from_pair(None, lambda b, x: x + b[None])
    net = vertical.split({"x": lower}, upper)
    algorithm = splitfed_v1(net, optax.sgd(0.2), batch_size=4, epochs=2, **options)
    return algorithm._replace(init=lambda params: algorithm.init({"parties": {"x": params["w"]}, "head": params["b"]}))


def few_labels(work, **options):
    """The server has the labels of the first client's examples."""
    return semifl(
        work,
        logits=problem.logits,
        augment=lambda key, x: x + 0.1 * jax.random.normal(key, x.shape),
        labelled=problem.examples_of(0),
        at_server=local.sgd(problem.loss, optax.sgd(0.1), batch_size=4),
        **options,
    )


def half_labelled(work):
    """The same work, to which the examples that lie on one side have no label."""

    def remake(change):
        def changed(gradient, optimizer):
            gradient, optimizer = change(gradient, optimizer)

            def gradient_fn(shared, client, params, batch):
                def some(ahead):
                    rows = batch(ahead)
                    y = jnp.where(rows.examples["x"][:, 0] > 0, -100, rows.examples["y"])
                    return rows._replace(examples=rows.examples | {"y": y})

                return gradient(shared, client, params, some)

            return gradient_fn, optimizer

        return work.remake(changed)

    return work._replace(remake=remake)


def some_labels(work, **options):
    """Clients without a label for half of their examples."""
    probes = jax.random.normal(jax.random.key(12), (3, problem.FEATURES))
    options |= {"logits": problem.logits, "augment": lambda key, x: 1.1 * x, "probes": probes, "every": 2}
    options = {"apart": 0.1, "confidence": 0.3, "agreement": 1.0} | options
    return fedmatch(half_labelled(work), num_clients=12, **options)


def without_labels(work, **options):
    """BYOL, whose target network stays on the client: `w` encodes, and `b` is added to predict."""
    algorithm = fedema(work, num_clients=12, **options)

    def params(state):
        online = algorithm.params(state)
        return {"w": online["encoder"], "b": online["predictor"]}

    return algorithm._replace(
        init=lambda params: algorithm.init(local.unlabelled.byol_params(params["w"], params["b"])), params=params
    )


def masked(tree, client):
    """A random integer for every number of a tree, a client's own."""
    leaves, structure = jax.tree.flatten(tree)
    key = jax.random.fold_in(jax.random.key(11), client.ids)
    drawn = [jax.random.bits(jax.random.fold_in(key, i), jnp.shape(x)) for i, x in enumerate(leaves)]
    return jax.tree.unflatten(structure, drawn)


def as_masked_integers():
    """Fixed point modulo 2^32 under a mask for each client; the server removes the masks of those that reported."""

    def encode(weighted, shared, client, row):
        whole = jax.tree.map(lambda x: jnp.round(x * 2**16).astype(jnp.int32).astype(jnp.uint32), weighted)
        return jax.tree.map(jnp.add, whole, masked(weighted, client))

    def decode(total, state, shared, clients, rows):
        masks = jax.vmap(lambda client: masked(total, client))(clients)
        masks = tree.select(clients.weight > 0, masks, jax.tree.map(jnp.zeros_like, masks))
        total = jax.tree.map(lambda x, m: (x - jnp.sum(m, 0, dtype=m.dtype)).astype(jnp.int32) / 2**16, total, masks)
        return total, state, {}

    return Summation(lambda message: (), lambda state, shared, clients: clients.ids, encode, decode)


@functools.cache
def cancelling(clip=0.5, noise=0.5):
    """Correlated noise, whose bands take seconds to optimise: not at import."""
    return privacy.correlated(clip=clip, noise=noise, clients=8, rounds=4, apart=2, bands=2)


def summed_when_made(work, summed_as, **options):
    return fedavg(work, summed_as=summed_as(), **options)


def both_ways(work, **options):
    """Compressed up, with error feedback, and down."""
    up = compress.error_feedback(optax.chain(compress.top_k(0.5), compress.quantize(4, rounding="nearest")))
    algorithm = federated(work, uplink=up, num_clients=12, **options)
    return compressed_downlink(algorithm, compress.scaled_sign(), num_clients=12)


def on_lora(make, **given):
    """A method whose parameters are factors of the problem's matrix, and its bias."""

    def made(work, **options):
        return problem.on_factors(make(work, **options))

    return LORA, functools.partial(made, **given)


def on_net(make, *model, **given):
    """A method of the classifier with a hidden layer."""

    def made(work, **options):
        return problem.on_net(make(work, *model, **options))

    return ON_NET, functools.partial(made, **given)


GCN = graphs.gcn(problem.FEATURES, problem.CLASSES, problem.FEATURES, dropout=0.0)
ON_GRAPH = local.sgd(models.cross_entropy(GCN), optax.sgd(0.2), batch_size=4, epochs=2)


@functools.cache
def nodes():
    """The problem's examples as a chain of nodes, which is cut between clients."""
    x, y = (np.asarray(problem.POPULATION.examples[name]) for name in "xy")
    ids = np.arange(len(y))
    graph = graphs.from_arrays(x, y, np.stack([ids[1:], ids[:-1]], 1), train=ids)
    return graphs.subgraphs(graph, np.repeat(np.arange(problem.CLIENTS), problem.SIZES)).train.examples["x"]


def on_graph(make, *model):
    """A method for nodes that takes the problem's parameters and examples; it knows a node by its first feature."""
    store, first = nodes().store, {"0": {"kernel": problem.BODY, "bias": problem.BODY[0]}}

    def head(params):
        return {"w": params["head"]["kernel"], "b": params["head"]["bias"]}

    def made(work, **options):
        method = make(work, *model, **options)

        def round_fn(state, cohort, key):
            ids = jnp.argmin(abs(cohort.examples["x"][:, :1] - store.graph.x[None, :, 0]), 1)
            return method.round(
                state, cohort._replace(examples=cohort.examples | {"x": graphs.InGraph(ids, store)}), key
            )

        return wrapped(
            method,
            init=lambda params: method.init({"layers": first, "head": {"kernel": params["w"], "bias": params["b"]}}),
            round=round_fn,
            params=lambda state: head(method.params(state)),
            personal=method.personal and (lambda state, i: head(method.personal(state, i))),
        )

    return ON_GRAPH, functools.partial(made, num_clients=12)


def on_any_cohort(make):
    """A method that needs all clients, without its round's warning: the laws also hold for the few in `IDS`."""

    @functools.wraps(make)
    def quiet(work, **options):
        method = make(work, **options)

        def round_fn(state, cohort, key):
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", ".* needs all clients")
                return method.round(state, cohort, key)

        return wrapped(method, round=round_fn)

    return quiet


def first_order(make, **given):
    return local.gradient(problem.loss, chunk_size=5), functools.partial(make, num_clients=12, step_size=0.1, **given)


def of_a_user(work, model, **options):
    """A method that the kit does not have: a penalty on features, a memory, and a server with a state."""

    def loss(batch, context):
        teacher, strength = context
        return batch.loss + strength * jnp.sum((batch.features - batch.evaluated(teacher).features) ** 2, 1)

    def update(mean, params, velocity, server):
        velocity = optax.tree.add_scale(mean, 0.5, velocity)
        return optax.tree.sub(params, velocity), velocity

    return algorithms.build(
        work,
        model,
        state=optax.tree.zeros_like,
        memory=lambda params: jnp.ones(()),
        begin=lambda got, client: (got, (got, client.memory)),
        loss=loss,
        up=lambda first, last, context, client: (optax.tree.sub(first, last), client.memory / 2),
        update=update,
        **options,
    )


def bias(path):
    return path == "b"


def kernel(path):
    return path != "b"


METHODS = {
    "fedavg": (SGD, fedavg),
    "fedavg, client momentum": (MOMENTUM, fedavg),
    "fedavg, kept optimizer": (KEEPING, functools.partial(fedavg, num_clients=12)),
    "fedavg, full batch": (FULL, fedavg),
    "fedavg, noise in the client optimizer": (NOISY, fedavg),
    "fedsgd": (
        local.gradient(problem.loss, chunk_size=5),
        functools.partial(fedsgd, learning_rate=0.3),
    ),
    "fedavgm": (WORK, fedavgm),
    "fedadam": (WORK, functools.partial(fedadam, learning_rate=0.05)),
    "fedyogi": (WORK, functools.partial(fedyogi, learning_rate=0.05)),
    "fedadagrad": (WORK, functools.partial(fedadagrad, learning_rate=0.05)),
    "fedprox": (WORK, functools.partial(fedprox, mu=0.5)),
    "qfedavg": (WORK, functools.partial(qfedavg, q=1.0, learning_rate=0.2)),
    "afl": (WORK, functools.partial(afl, learning_rate=0.1, num_clients=12)),
    "perfedavg": (SGD, functools.partial(perfedavg, alpha=0.1)),
    "perfedavg_fo": (WORK, functools.partial(perfedavg_fo, alpha=0.1)),
    "perfedavg_hf": (WORK, functools.partial(perfedavg_hf, alpha=0.1, delta=0.1)),
    "scaffold": (WORK, functools.partial(scaffold, num_clients=12)),
    "fednova": (MOMENTUM, fednova),
    "feddyn": (WORK, functools.partial(feddyn, alpha=0.3, num_clients=12)),
    "mime": (MOMENTUM, mime),
    "mimelite": (FULL, mimelite),
    "a method of a user's": on_net(of_a_user, problem.NET, num_clients=12),
    "moon": on_net(algorithms.moon, problem.NET, num_clients=12),
    "fedsam": (SGD, algorithms.fedsam),
    "fedlc": on_net(algorithms.fedlc, problem.NET),
    "fedrs": on_net(algorithms.fedrs, problem.NET),
    "fedntd": on_net(algorithms.fedntd, problem.NET),
    "fedgen": on_net(algorithms.fedgen, problem.NET, alpha=1.0, beta=1.0, generator_steps=2, generator_hidden=8),
    "feddecorr": on_net(algorithms.feddecorr, problem.NET),
    "task_finetune": on_net(algorithms.task_finetune, problem.NET, stages=TASKS),
    "fedlwf": on_net(algorithms.fedlwf, problem.NET, stages=TASKS),
    "fedreplay": on_net(algorithms.fedreplay, problem.NET, stages=TASKS),
    "fedewc": on_net(algorithms.fedewc, problem.NET, stages=TASKS, num_clients=12),
    "retrain": (WORK, functools.partial(algorithms.retrain, stages=LEAVING)),
    "gradient_ascent": (WORK, functools.partial(algorithms.gradient_ascent, stages=LEAVING)),
    "compressed_gd": first_order(algorithms.compressed_gd, uplink="top_k:2+error_feedback"),
    "diana": first_order(algorithms.diana, uplink="rand_k:2"),
    "adiana": first_order(algorithms.adiana, uplink="rand_k:2", constants=problems.Constants(1.0, np.ones(12), 0.1)),
    "marina": first_order(on_any_cohort(algorithms.marina), uplink="perm_k"),
    "dasha": first_order(algorithms.dasha, uplink="rand_k:0.9"),
    "ef21": first_order(algorithms.ef21, uplink="top_k:2"),
    "ef21_p": first_order(algorithms.ef21_p, uplink="rand_k:2", downlink="top_k:2"),
    "scaffnew": first_order(on_any_cohort(algorithms.scaffnew), probability=0.3),
    "fedosd": (WORK, functools.partial(algorithms.fedosd, stages=LEAVING)),
    "fedsr": on_net(algorithms.fedsr, problem.NET, num_clients=12),
    "fed_ga": on_net(algorithms.fed_ga, problem.NET, rounds=4, num_clients=12),
    "fpl": on_net(algorithms.fpl, problem.NET, temperature=0.5),
    "fedcm": (WORK, algorithms.fedcm),
    "fedacg": (WORK, algorithms.fedacg),
    "fedspeed": (SGD, functools.partial(algorithms.fedspeed, num_clients=12)),
    "feddc": (WORK, functools.partial(algorithms.feddc, num_clients=12)),
    "fedexp": (WORK, algorithms.fedexp),
    "fedvarp": (WORK, functools.partial(algorithms.fedvarp, num_clients=12)),
    "ccvr": (WORK, algorithms.ccvr),
    "hierarchical": (WORK, functools.partial(algorithms.hierarchical, edges=3, num_clients=12)),
    "heterofl": on_net(algorithms.heterofl, WITH_UNITS, rates="a-b-c", dynamic=True),
    "fedrolex": on_net(algorithms.fedrolex, WITH_UNITS, rates="b-c", masked_loss=False),
    "fedrolex, random units": on_net(algorithms.fedrolex, WITH_UNITS, rates=0.5, units="random", masked_loss=False),
    "fedgh": on_net(algorithms.fedgh, problem.NET, learning_rate=0.3, num_clients=12),
    "fedproto": on_net(algorithms.fedproto, problem.NET, num_clients=12),
    "fedbabu": on_net(algorithms.fedbabu, is_head=problem.NET.is_head),
    "fedrod": on_net(algorithms.fedrod, problem.NET, num_clients=12),
    "fedala": (WORK, functools.partial(algorithms.fedala, is_adaptive=kernel, batch_size=4, num_clients=12)),
    "fedpac": on_net(algorithms.fedpac, problem.NET, batch_size=4, num_clients=12),
    "fedpub": on_graph(algorithms.fedpub, GCN),
    "fedgta": on_graph(algorithms.fedgta, GCN),
    "fedgcn": on_graph(algorithms.fedgcn),
    "gcfl_plus": (
        WORK,
        functools.partial(algorithms.gcfl_plus, mean_below=9.0, warmup_rounds=1, length=1, num_clients=12),
    ),
    "fedamp": (WORK, functools.partial(algorithms.fedamp, num_clients=12)),
    "cfl": (WORK, functools.partial(algorithms.cfl, max_above=0.1, warmup_rounds=1, num_clients=12)),
    "fedper": (WORK, functools.partial(fedper, is_local=bias, num_clients=12)),
    "fedrep": (SGD, functools.partial(fedrep, is_local=bias, head_epochs=1, num_clients=12)),
    "lg_fedavg": (WORK, functools.partial(lg_fedavg, is_local=kernel, num_clients=12)),
    "fedbn": (WORK, functools.partial(fedbn, is_local=bias, num_clients=12)),
    "ditto": (MOMENTUM, functools.partial(ditto, strength=0.5, num_clients=12)),
    "apfl": (WORK, functools.partial(apfl, alpha=0.5, alpha_learning_rate=0.1, num_clients=12)),
    "pfedme": (
        WORK,
        functools.partial(pfedme, strength=2.0, personal_learning_rate=0.1, inner_steps=3, num_clients=12),
    ),
    "ifca": (WORK, two_models),
    "fedbuff": (WORK, functools.partial(fedbuff, concurrency=4, buffer=3, duration=seconds)),
    "fedasync": (WORK, functools.partial(fedasync, concurrency=4, mixing=0.6, duration=seconds)),
    "fedmd": (WORK, functools.partial(one_kind, fedmd)),
    "feddf": (WORK, functools.partial(one_kind, feddf)),
    "flora": (WORK, functools.partial(flora, rank=2, num_clients=12, count_missed=True)),
    "fedit": (WORK, functools.partial(fedit, rank=2)),
    "ffa_lora": (WORK, functools.partial(ffa_lora, rank=2)),
    "fedex_lora": (WORK, functools.partial(fedex_lora, rank=2, num_clients=12, count_missed=True)),
    "hetlora": on_lora(hetlora, ranks=RANKS, keep=0.9, strength=0.1),
    "flexlora": on_lora(flexlora, ranks=RANKS),
    "flora, by rank": on_lora(flora, ranks=RANKS, count_missed=True),
    "fedex_lora, by rank": on_lora(fedex_lora, ranks=RANKS),
    "fedavg on LoRA": on_lora(fedavg),
    "scaffold on LoRA": on_lora(scaffold, num_clients=12),
    "fedadam on LoRA": on_lora(fedadam, learning_rate=0.05),
    "top-k on LoRA": on_lora(fedavg, uplink=compress.error_feedback(compress.top_k(0.5)), num_clients=12),
    "noise on LoRA": on_lora(fedavg, summed_as=privacy.gaussian(clip=0.5, noise=0.5, clients=8)),
    "fedkseed": (SGD, functools.partial(fedkseed, seeds=16, epsilon=0.5)),
    "splitfed_v1": (WORK, cut_in_two),
    "fine_tune": (WORK, functools.partial(fine_tune, trains=bias)),
    "fedema": (WORK, functools.partial(fedema, num_clients=12)),
    "fedema of BYOL": (BYOL, without_labels),
    "fedu": (WORK, functools.partial(fedu, is_predictor=bias, threshold=0.01, num_clients=12)),
    "fedmatch": (local.sgd(problem.loss, optax.sgd(0.02), batch_size=4, epochs=2), some_labels),
    "semifl": (SGD, functools.partial(few_labels, threshold=0.4)),
    "semifl, a threshold for each client and class": (WORK, functools.partial(few_labels, threshold=None)),
    "fetchsgd": (WORK, functools.partial(fetchsgd, rows=3, columns=4, fraction=0.5, learning_rate=0.1)),
    "compressed both ways": (WORK, both_ways),
    "local_only": (WORK, functools.partial(local_only, num_clients=12)),
    "uplink with state": (WORK, functools.partial(federated, uplink=half_now_half_later(), num_clients=12)),
    "summed as masked integers": (WORK, functools.partial(fedavg, summed_as=as_masked_integers())),
    "clipped and noisy": (
        WORK,
        functools.partial(fedavg, summed_as=privacy.gaussian(clip=privacy.AdaptiveClip(), noise=0.5, clients=8)),
    ),
    "secure sum": (WORK, functools.partial(fedavg, summed_as=privacy.secure_sum())),
    "noise that cancels": (WORK, functools.partial(summed_when_made, summed_as=cancelling)),
    "private examples": (privacy.private_examples(SGD, clip=1.0, noise=0.5, batch_size=4), fedavg),
    "noise at clients": (
        WORK,
        functools.partial(fedavg, summed_as=privacy.discrete_gaussian(clip=0.5, noise=0.5, fewest=4, clients=8)),
    ),
    "aggregator of the stack": (WORK, functools.partial(federated, aggregator=largest_weight())),
}
IN_PYTHON = {  # which cannot be traced, and so have only some of the common tests
    "eager": (SGD, eager_methods.drawing),
    "eager, with an uplink": (
        SGD,
        functools.partial(eager_methods.drawing, uplink=half_now_half_later(), num_clients=12),
    ),
    "eager, secure sum": (SGD, functools.partial(eager_methods.drawing, summed_as=privacy.fixed_point())),
    "eager, own server": (SGD, functools.partial(eager_methods.under_own_server, aggregator=aggregate.median())),
}
ROWS = METHODS | IN_PYTHON
ON_FACTORS = {name for name, (work, _) in METHODS.items() if work is LORA}
ON_NODES = {name for name, (work, _) in METHODS.items() if work is ON_GRAPH}
IDS = [3, 0, 12, 5, 1, 12, 7, 11, 2]  # 12 is an empty slot
KEY = jax.random.key(1, impl="rbg")  # JAX itself draws from it differently under `vmap`


def make(method, client_map):
    """The method of a row."""
    work, maker = ROWS[method]
    return maker(work, client_map=client_map)


def two_rounds(one_round, method, state, ids=IDS, place=lambda tree: tree):
    """State and metrics after two rounds; in the second, clients stop early, do nothing or stay away.

    The traffic and the private steps of the second are those of each client of the population.
    """
    first = cohort_of(ids, ROWS[method][0])
    slot = {client: row for row, client in enumerate(ids)}
    steps, weight = np.array(first.steps), np.array(first.weight)
    steps[slot[3]], steps[slot[5]], weight[slot[0]] = min(steps[slot[3]], 2), 0, 0.0
    second = first._replace(steps=jnp.asarray(steps), weight=jnp.asarray(weight))
    state, _ = one_round(place(state), place(first), place(jax.random.fold_in(KEY, 0)))
    state, metrics = one_round(state, place(second), place(jax.random.fold_in(KEY, 1)))
    here = Traffic(*(x.addressable_data(0) if isinstance(x, jax.Array) else x for x in metrics["traffic"]))
    if "private_steps" in metrics:
        private = metrics["private_steps"]
        metrics = metrics | {"private_steps": jnp.zeros(problem.CLIENTS, int).at[private["ids"]].add(private["steps"])}
    return state, metrics | {"traffic": ledger.add(ledger.empty(problem.CLIENTS), here)}
