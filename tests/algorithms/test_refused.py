"""Invalid input raises an error of one line before anything compiles."""

import jax
import jax.numpy as jnp
import methods
import numpy as np
import optax
import problem
import pytest
from problem import PARAMS

from jfed import aggregate, algorithms, compress, data, local, models, vertical
from jfed.algorithms import Kind
from jfed.clients import lanes

WORK = local.sgd(problem.loss, optax.sgd(0.2), batch_size=4)
ALL = {"num_clients": 12}
AT_ONCE = {"duration": lambda key, cohort: jnp.zeros(cohort.ids.shape)}
KINDS = [Kind(problem.logits, WORK)] * 2
PUBLIC = {"kind_of": np.arange(12) % 2, "public": np.zeros((16, problem.FEATURES)), "public_size": 8}
NET = vertical.split({"a": models.mlp(4, 3)}, models.mlp(3, 2))

BAD = [
    ("fedsgd", {"learning_rate": 0.0}, r"fedsgd\(learning_rate=0.0\)"),
    ("fedavgm", {"momentum": 1.5}, r"fedavgm\(momentum=1.5\): momentum must lie in \[0.0, 1.0\]"),
    ("fedadagrad", {"learning_rate": 0.1, "tau": 0.0}, r"fedadagrad\(tau=0.0\)"),
    ("fedadam", {"learning_rate": -1.0}, r"fedadam\(learning_rate=-1.0\)"),
    ("fedyogi", {"learning_rate": 0.1, "b2": 2.0}, r"fedyogi\(b2=2.0\)"),
    ("fedprox", {"mu": -1.0}, r"proximal\(mu=-1.0\): mu must be a finite number of at least 0"),
    ("feddyn", {"alpha": 0.0, **ALL}, r"feddyn\(alpha=0.0\)"),
    ("afl", {"learning_rate": 0.0, **ALL}, r"afl\(learning_rate=0.0\)"),
    ("qfedavg", {"q": -1.0, "learning_rate": 0.1}, r"qfedavg\(q=-1.0\)"),
    ("qfedavg", {"q": 1.0, "learning_rate": 0.0}, r"qfedavg\(learning_rate=0.0\)"),
    ("perfedavg", {"alpha": 0.0}, r"perfedavg\(alpha=0.0\)"),
    ("perfedavg_hf", {"alpha": 0.1, "delta": 0.0}, r"perfedavg_hf\(delta=0.0\)"),
    ("ditto", {"strength": -1.0, **ALL}, r"ditto\(strength=-1.0\)"),
    ("apfl", {"alpha": 1.5, **ALL}, r"apfl\(alpha=1.5\)"),
    ("apfl", {"alpha": 0.5, "alpha_learning_rate": -0.1, **ALL}, r"apfl\(alpha_learning_rate=-0.1\)"),
    ("pfedme", {"strength": 0.0, "personal_learning_rate": 0.1, **ALL}, r"pfedme\(strength=0.0\)"),
    (
        "pfedme",
        {"strength": 1.0, "personal_learning_rate": 0.1, "inner_steps": 0, **ALL},
        r"pfedme\(inner_steps=0\)",
    ),
    ("ifca", {"clusters": 0, **ALL}, r"ifca\(clusters=0\)"),
    ("fedbuff", {"concurrency": 2, "buffer": 3, **AT_ONCE}, r"fedbuff\(buffer=3\): no more than"),
    ("fedbuff", {"concurrency": 0, "buffer": 1, **AT_ONCE}, r"fedbuff\(concurrency=0\)"),
    ("fedasync", {"concurrency": 2, "mixing": 0.0, **AT_ONCE}, r"fedasync\(mixing=0.0\)"),
    ("fedasync", {"concurrency": 2, "mixing": 1.5, **AT_ONCE}, r"fedasync\(mixing=1.5\)"),
    ("fedavg", {"normalise_by": 0.0}, "normalise_by=0.*above 0"),
    *(
        ("fedavg", {"aggregator": aggregate.mean(), **option}, f"federated.aggregator=...*leave out {min(option)},")
        for option in ({"summed_as": methods.as_masked_integers()}, {"normalise_by": 3.0})
    ),
]


def traced(method):
    """Traces a round without running it."""
    return jax.eval_shape(method.round, method.init(PARAMS), problem.cohort_of([3], WORK), methods.KEY)


@pytest.mark.parametrize(("method", "options", "message"), BAD)
def test_a_number_out_of_range_is_named(method, options, message):
    with pytest.raises(ValueError, match=message):
        getattr(algorithms, method)(WORK, **options)


@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("qfedavg", {"q": 1.0, "learning_rate": 0.1, "server": optax.sgd(1.0)}),
        ("fedavg", {"server": optax.sgd(1.0)}),
        ("fedadam", {"learning_rate": 0.1, "server": optax.sgd(1.0)}),
        ("mime", {"server": optax.sgd(1.0)}),
        ("mime", {"aggregator": optax.identity()}),
        ("fedasync", {"concurrency": 2, "mixing": 0.5, "duration": None, "server": optax.sgd(1.0)}),
        ("fedper", {"is_local": str, **ALL, "memory": tuple}),
        ("local_only", {**ALL, "uplink": optax.identity()}),
        ("ifca", {"clusters": 2, **ALL, "aggregator": optax.identity()}),
        *(
            (name, {**options, "normalise_by": 3.0})
            for name, options in {
                "ifca": {"clusters": 2, **ALL},
                "scaffold": ALL,
                "feddyn": {"alpha": 0.1, **ALL},
                "fednova": {},
                "qfedavg": {"q": 1.0, "learning_rate": 0.1},
                "afl": {"learning_rate": 0.1, **ALL},
                "mime": {},
            }.items()
        ),
        ("mime", {"summed_as": methods.as_masked_integers()}),
        ("fedbuff", {"concurrency": 2, "buffer": 1, "duration": None, "summed_as": methods.as_masked_integers()}),
    ],
)
def test_an_option_that_a_method_sets_itself_is_refused(method, options):
    with pytest.raises(ValueError, match=rf"{method}\({list(options)[-1]}=...\): .* leave it out"):
        getattr(algorithms, method)(WORK, **options)


OTHERS = {
    "work that cannot be remade": (
        lambda: algorithms.fedprox(local.gradient(problem.loss), mu=0.1),
        r"fedprox\(work\).*give yours a `remake`",
    ),
    "work without a loss over all examples": (
        lambda: algorithms.qfedavg(WORK._replace(whole=None), q=1.0, learning_rate=0.1),
        r"qfedavg\(work\).*`whole`",
    ),
    "no optimizer": (
        lambda: algorithms.federated(WORK, server=optax.adam),
        r"federated\(server=<function adam>\): this is not an optax transform; give an optax optimizer",
    ),
    "states of unknown clients": (
        lambda: algorithms.federated(WORK, uplink=optax.trace(0.9)).init(PARAMS),
        "pass num_clients",
    ),
    "all leaves local": (
        lambda: algorithms.fedper(WORK, is_local=lambda path: True, **ALL).init(PARAMS),
        r"fedper\(is_local\): it selects all of \['b', 'w'\]",
    ),
    "no leaf local": (
        lambda: algorithms.fedper(WORK, is_local=lambda path: False, **ALL).init(PARAMS),
        r"fedper\(is_local\): it selects none of \['b', 'w'\]",
    ),
    "no norms": (lambda: algorithms.fedbn(WORK, **ALL).init(PARAMS), "needs a model with normalisation layers"),
    "nothing but a predictor": (
        lambda: traced(algorithms.fedu(WORK, is_predictor=lambda path: True, threshold=0.0, **ALL)),
        "is_predictor",
    ),
    "no matrix to adapt": (
        lambda: algorithms.flora(WORK, adapts=lambda path: path == "b").init(PARAMS),
        "flora.adapts.*no matrix among",
    ),
    "no leaf to train": (
        lambda: algorithms.fine_tune(WORK, trains=lambda path: path == "c").init(PARAMS),
        "selects none of",
    ),
    "a kind that does not exist": (
        lambda: algorithms.feddf(KINDS, distill=optax.sgd(0.1), **PUBLIC | {"kind_of": [0, 2]}),
        r"feddf\(kind_of=\[0 2\]\): .* an integer from 0 to 1",
    ),
    "more public examples than there are": (
        lambda: algorithms.feddf(KINDS, distill=optax.sgd(0.1), **PUBLIC | {"public_size": 17, "distill_batch": 17}),
        r"feddf\(public_size=17\): it must be at most the 16",
    ),
    "a batch that does not divide them": (
        lambda: algorithms.fedmd(KINDS, digest=optax.sgd(0.1), digest_batch=3, **PUBLIC),
        r"fedmd\(public_size=8\).*multiple of the batch size, 3",
    ),
    "more clusters of a client than in all": (
        lambda: algorithms.kfed(
            data.population({"x": np.ones((4, 1))}, [4]), methods.KEY, clusters=2, own=3, client_map=lanes(1)
        ),
        "own=3, clusters=2",
    ),
    "changes of a method without one model": (
        lambda: algorithms.compressed_downlink(
            algorithms.fedbuff(WORK, concurrency=4, buffer=2, **AT_ONCE), compress.scaled_sign(), **ALL
        ).init(PARAMS),
        "AsynchronousState",
    ),
    "a server with columns": (
        lambda: algorithms.splitfed_v1(
            vertical.split({"a": models.mlp(4, 3)}, models.mlp(3, 2), holder="a"), optax.sgd(0.1), batch_size=6
        ),
        "has no columns",
    ),
    "clients that add up batches in turn": (
        lambda: algorithms.splitfed_v2(NET, optax.MultiSteps(optax.sgd(0.1), 2), batch_size=6),
        "clients take turns",
    ),
}


@pytest.mark.parametrize("name", OTHERS)
def test_an_error_says_what_to_do(name):
    make, message = OTHERS[name]
    with pytest.raises(ValueError, match=message):
        make()
