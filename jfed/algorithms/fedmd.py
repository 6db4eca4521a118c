"""FedMD: clients with different models exchange predictions on public examples.

Models of different shapes cannot be averaged, but their scores on the same examples can: each client
learns from the mean of all clients before it returns to its own data (Li and Wang 2019, arXiv:1910.03581,
Algorithm 1).

Notation: N clients, K kinds of model, P public examples, S of them used in a round.
"""

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._distributed import _varying
from jfed._training import _keys, _optimizer
from jfed._training._declaration import wrapped
from jfed._training._traffic import MODEL, UPDATE
from jfed.algorithms._declaring import declared, from_clients, to_clients
from jfed.algorithms._kinds import ByKind, Kind, by_kind, check, init_of, kind_of_client, public_rows, together, train
from jfed.algorithms._round.client import ReadByServer
from jfed.algorithms._work import NO_MESSAGE, same, specialised, weighted_sum
from jfed.clients.cores import by_default
from jfed.core import Algorithm, Cohort, Shared, Tree


@declare.method("FedMD", paper="Li and Wang 2019, arXiv:1910.03581", tested="personal", global_model=False)
def fedmd(
    kinds: Sequence[Kind],
    *,
    kind_of: Sequence[int],
    public: jax.Array,
    public_size: int,
    digest: optax.GradientTransformation,
    digest_epochs: int = 1,
    digest_batch: int = 64,
    smoothing: float = 1e-2,
    **options,
) -> Algorithm:
    """FedMD: every client trains its own model towards the mean prediction on public examples.

    A round: S public examples are drawn; each client's scores on them are averaged; each client trains its
    model towards the mean by its distance in the first norm, smoothed near 0 (digest), then on its own
    examples (revisit).
    The mean is by weight, where the paper's is plain: `sampling.equally_weighted`.
    The paper trains every client to convergence beforehand: start from such models, or let a few rounds
    of `local_only` pass.

    The distance is the sum over classes of sqrt(d^2 + `smoothing`), where d is the difference of two scores. The
    authors' code takes the mean of |d|: give `smoothing=1e-20`, and divide SGD's rate by the number of classes. It also
    keeps Adam's state from round to round, where `digest` starts anew.

    `params` is the mean model of the first kind, and `personal(state, i)` client i's model. `init`, the limits and the
    arguments are those of `feddf`, with `digest` for `distill`; the only other option is `client_map`.
    """
    public = jnp.asarray(public)
    kind_of = check("fedmd", kinds, kind_of, public, public_size, digest_epochs, digest_batch, phase="digest")
    _validate.positive(
        "fedmd",
        "smoothing",
        smoothing,
        "0.01 is the default, and 1e-20 gives nearly the L1 distance of the authors' code",
    )
    if options.get("num_clients") == len(kind_of):  # as a comparison gives it
        del options["num_clients"]
    digest = _optimizer.transform_of("fedmd", "digest", digest)
    client_map = options["client_map"] = options.get("client_map") or by_default()

    def own(kind: Kind) -> Algorithm:
        """Clients of one kind; the server's state is the target of this round's digest."""

        def distance(params: Tree, x: jax.Array, target: jax.Array) -> jax.Array:
            # Smooth within a tenth: where all predict the same, the slope of |.| would be that of rounding errors.
            return jnp.mean(jnp.sum(jnp.sqrt((kind.apply(params, x) - target) ** 2 + smoothing), -1))

        def start_fn(shared, client):
            key = jax.random.fold_in(jax.random.fold_in(shared.key, _keys.TEACH), client.ids)
            x, target = public[shared.extra["rows"]], shared.extra["scores"]
            params = train(distance, digest, client.state, key, x, target, digest_epochs, digest_batch)
            params = tree.select(shared.extra["scored"], params, client.state)  # without scores there is no target
            return kind.work.start(shared._replace(params=params), client)

        def finish_fn(shared, client, carry):
            return ((), carry.params), kind.work.finish(shared, client, carry)[1]

        def update_fn(mean, state, params):
            return jax.tree.map(jnp.zeros_like, params), state

        method = specialised(
            "fedmd",
            kind.work._replace(start=start_fn, finish=finish_fn),
            options,
            server=optax.GradientTransformation(lambda params: (), update_fn),
            num_clients=len(kind_of),
            memory=ReadByServer(same),
            broadcast=lambda state, shared, clients: state,
            **NO_MESSAGE,
        )
        return declared(
            method,
            MODEL._replace(down=lambda now: to_clients([now.before.server[x] for x in ("rows", "scores")], now.cohort)),
            UPDATE._replace(up=lambda now: from_clients(now.before.server["scores"], now.cohort)),
            further_examples=lambda size: jnp.full_like(size, digest_epochs * public_size),
        )

    def scores(kind: Kind, memory: Tree, cohort: Cohort, rows: jax.Array) -> tuple[jax.Array, jax.Array]:
        """Weighted sum of the clients' scores on the public examples `rows`, and of their weights."""
        clients = cohort._replace(examples=(), state=tree.take(memory, cohort.ids))
        shared = Shared((), cohort.examples, jax.random.key(0), jnp.int32(0), rows)
        return weighted_sum(client_map, lambda s, c: tree.wide(kind.apply(c.state, public[s.extra])), shared, clients)

    inner = [own(kind) for kind in kinds]

    @_varying.on_any_types
    def round_fn(state: ByKind, cohort: Cohort, key: jax.Array) -> tuple[ByKind, dict]:
        rows = public_rows(key, public, public_size)
        parts = by_kind(cohort, kind_of)
        asked = [scores(kind, s.memory, part, rows) for kind, s, part in zip(kinds, state.kinds, parts, strict=True)]
        total, weight = jax.tree.map(lambda *x: sum(x), *asked)
        taught = {"rows": rows, "scores": tree.ratio(total, weight), "scored": weight > 0}
        rounds = [a.round(s._replace(server=taught), p, key) for a, s, p in zip(inner, state.kinds, parts, strict=True)]
        after = ByKind(tuple(s._replace(server=()) for s, _ in rounds))
        return after, together([m for _, m in rounds])

    def personal(state: ByKind, i: int) -> Tree:
        return tree.take(state.kinds[kind_of_client("fedmd", kind_of, i)].memory, i)

    def params_fn(state: ByKind) -> Tree:
        first = np.flatnonzero(kind_of == 0)
        return jax.tree.map(lambda x: jnp.mean(x[first], 0), state.kinds[0].memory)

    return wrapped(inner[0], init=init_of(inner), round=round_fn, params=params_fn, personal=personal)
