"""First-order methods with compression: twelve rounds of logistic regression with 20 features and an L2 penalty.

All four clients, of 9 to 29 examples, take part and compute full gradients. The model after each round is compared. The
sources got jfed's draws: the coordinates of Rand-k, the coins, and the numbers of local steps.
"""

import jax
import jax.numpy as jnp
import numpy as np

from authors.checks import TOLERANCE, Check, Source, stored, with_stored_seeds
from jfed import algorithms, compress, core, data, local
from jfed.algorithms.first_order.ef21 import ef21_step_size
from jfed.problems import Constants

FL_PYTORCH = Source("burlachenkok/flpytorch", "23a201b", is_authors=False)
DASHA = Source("mysteryresearcher/dasha", "2fd42b7", is_authors=True)
DASHA_AS_LIBRARY = Source(DASHA.name, DASHA.version, is_authors=False)
CLIENTS, ROUNDS, STEP, MU = 4, 12, 0.2, 0.1
RAND_K = compress.rand_k(k=5)


def l2(w):
    return MU / 2 * jnp.sum(w**2)


def non_convex(w):
    return 0.1 * jnp.sum(w**2 / (1 + w**2))


def descended(name, options_of, *, penalty=l2, equal_sizes=False, whole_first=None):
    """The run of the method that a file is named after.

    Args:
      name: of the file, with the models after the last rounds.
      options_of: `(factor, stored arrays) -> options` of the method.
      penalty: added to the logistic loss.
      equal_sizes: whether the examples are dealt to the clients in equal parts instead.
      whole_first: `(stored arrays) -> options` that replace some in the first round, which is then not compressed.
    """

    @with_stored_seeds
    def gap(factor=1.0):
        inputs, theirs = stored("convex.inputs"), stored(name)
        owner = np.arange(72) // 18 if equal_sizes else inputs["owner"]
        work = local.gradient(lambda w, batch, key: jax.nn.softplus(-batch["y"] * (batch["x"] @ w)) + penalty(w))
        clients = data.by_owner({"x": inputs["x"], "y": inputs["y"]}, owner)
        cohort = core.make_cohort(clients, jnp.arange(CLIENTS), steps=work.steps)

        factory, options = getattr(algorithms, name.split(".")[0]), {"step_size": STEP} | options_of(factor, theirs)
        method = first = factory(work, num_clients=CLIENTS, **options)
        if whole_first:
            first = factory(work, num_clients=CLIENTS, **options | whole_first(theirs))
        state, points = first.init(jnp.asarray(inputs["init"])), []
        for t in range(ROUNDS):
            state, _ = (method if t else first).round(state, cohort, jax.random.key(t))
            points.append(np.array(method.params(state)))
        assert np.abs(theirs["points"][-1] - inputs["init"]).max() > 100 * TOLERANCE
        return float(np.abs(np.stack(points[-len(theirs["points"]) :]) - theirs["points"]).max())

    return gap


def top_k(factor, theirs):
    return {"uplink": compress.top_k(0.25 * factor)}


def rand_k(factor, theirs):
    return {"uplink": RAND_K}


def by_theorem(theirs, mu=0.0):
    """The options for the step size of the theorem, with the smoothness constants that the source had."""
    smoothness = float(theirs.get("L", theirs["L_i"].mean()))
    return {"step_size": "theory", "constants": Constants(smoothness, theirs["L_i"], mu)}


def first_step_of_ef21(theirs):
    step = ef21_step_size(by_theorem(theirs)["constants"], delta=0.25)
    return {"uplink": None, "step_size": step}


def adiana(k):
    """The factor scales mu, from which the weights of the acceleration follow."""
    return descended(
        f"adiana.rand_{k}",
        lambda factor, theirs: by_theorem(theirs, MU * factor) | {"uplink": compress.rand_k(k=k)},
        equal_sizes=True,
    )


def both_ways(**options):
    return lambda factor, theirs: {"uplink": RAND_K, "downlink": compress.top_k(0.25 * factor), **options}


CHECKS = [
    Check(
        name="compressed_gd",
        source=FL_PYTORCH,
        runs={"top_k": descended("compressed_gd.top_k", top_k), "rand_k": descended("compressed_gd.rand_k", rand_k)},
    ),
    Check(
        name="diana",
        source=FL_PYTORCH,
        runs={
            "given rate": descended("diana.rand_k", lambda factor, _: {"uplink": RAND_K, "shift_rate": 0.25 * factor}),
            "default rate": descended("diana.rand_k", rand_k),
        },
        differs="Its theoretical step size for convex problems has 4 omega / n, where jfed's has 6 omega / n.",
    ),
    Check(
        name="ef21",
        source=Source("IgorSokoloff/ef21_experiments_source_code", "805c9d7", is_authors=True),
        runs={
            "theory": descended(
                "ef21.theory",
                lambda factor, theirs: top_k(factor, theirs) | by_theorem(theirs) | {"step_multiple": 2.0},
                penalty=non_convex,
                whole_first=first_step_of_ef21,
            )
        },
        differs="Its estimates start from the whole gradients and jfed's from zero, so jfed's first round was not "
        "compressed.",
    ),
    Check(name="ef21", source=DASHA_AS_LIBRARY, runs={"from zero": descended("ef21.from_zero", top_k)}),
    Check(
        name="marina",
        source=DASHA_AS_LIBRARY,
        runs={
            "rand_k": descended("marina.rand_k", rand_k),
            "theory": descended("marina.theory", lambda factor, theirs: by_theorem(theirs) | {"uplink": RAND_K}),
        },
        planted="authors: MARINA's change of the gradient is scaled",
    ),
    Check(
        name="dasha",
        source=DASHA,
        runs={
            "given rate": descended(
                "dasha.rand_k", lambda factor, _: {"uplink": RAND_K, "correction_rate": factor / 7}
            ),
            "default rate": descended("dasha.rand_k", rand_k),
        },
        changed="Its clients' last gradients started from zero.",
        differs="Its last gradients start from the first gradients, and its theoretical step size is larger.",
    ),
    Check(
        name="adiana",
        source=Source("Rustem-Islamov/FedNL-Public", "ac72ee9", is_authors=False),
        runs={"16 of 20": adiana(16), "5 of 20": adiana(5)},
    ),
    Check(
        name="ef21_p",
        source=Source("k3nfalt/optimal-decentralized-optimization", "253d2d4", is_authors=True),
        runs={
            "diana": descended("ef21_p.diana", both_ways(), whole_first=lambda theirs: {"uplink": None}),
            "no shift": descended("ef21_p.no_shift", both_ways(shift_rate=0.0)),
        },
        differs="Its shifts start from the whole gradients and jfed's from zero, so jfed's first round with DIANA was "
        "not compressed.",
    ),
    Check(
        name="scaffnew",
        source=FL_PYTORCH,
        runs={"plain": descended("scaffnew.plain", lambda factor, theirs: {"probability": 0.3})},
        planted="authors: Scaffnew's control variate is scaled",
    ),
]

UNCHECKED: dict[str, str] = {}
