"""FedDF: ensemble distillation across clients whose models differ in structure.

The server averages what comes back within a kind, as FedAvg does, and then trains each kind's model to
agree with the mean of all clients' models on unlabelled examples (Lin et al. 2020, arXiv:2006.07242).

Notation: N clients, K kinds of model, P public examples, S of them used in a round.
"""

from collections.abc import Sequence
from functools import partial

import jax
import jax.numpy as jnp
import optax

from jfed import declare, tree
from jfed._distributed import _varying
from jfed._training import _keys, _optimizer
from jfed._training._declaration import wrapped
from jfed.algorithms._kinds import ByKind, Kind, by_kind, check, init_of, kind_of_client, public_rows, together, train
from jfed.algorithms._work import specialised
from jfed.core import Algorithm, Cohort, Tree


# The paper tests the server's model of each kind, which is what `personal` returns; `params` has only the first.
@declare.method("FedDF", paper="Lin et al. 2020, arXiv:2006.07242", tested="personal")
def feddf(
    kinds: Sequence[Kind],
    *,
    kind_of: Sequence[int],
    public: jax.Array,
    public_size: int,
    distill: optax.GradientTransformation,
    distill_epochs: int = 1,
    distill_batch: int = 64,
    **options,
) -> Algorithm:
    """FedDF: FedAvg within each model structure, then ensemble distillation across all on the server.

    The target is the softmax of the clients' mean scores (AVGLOGITS); the loss its Kullback-Leibler divergence. The
    mean is by weight, where the paper's is plain: `sampling.equally_weighted`, which also weighs models alike. With
    `distill_epochs=0` and one kind it is FedAvg.

    The authors' code clips the gradient to norm 5 and decays Adam's rate by a cosine, as a `distill` can. It also stops
    early by validation accuracy, and skips a kind without a client in the round; here every kind takes all steps.

    `init` takes a tuple of params, one for each kind. `params` is the model of the first kind;
    `personal(state, i)` that of client i's kind; with several kinds, i must be known outside a compiled program.

    `public` becomes a constant of the compiled program: some thousands of examples. All kinds must count the
    same local steps for a client.

    Args:
      kinds: the K kinds.
      kind_of: [N] kind of every client.
      public: [P, ...] inputs, unlabelled.
      public_size: S.
      distill: the optimizer on the server, anew each round; the paper's is Adam at 0.001.
      distill_epochs: passes over the S examples; 0 distils nothing.
      distill_batch: examples a step of it; must divide S.
      **options: `uplink`, `client_map` and `num_clients` of `federated`.
    """
    public = jnp.asarray(public)
    kind_of = check("feddf", kinds, kind_of, public, public_size, distill_epochs, distill_batch, phase="distill")
    distill = _optimizer.transform_of("feddf", "distill", distill)

    def own(kind: Kind) -> Algorithm:
        """FedAvg of one kind, whose server also keeps the clients' mean logits."""

        def decode(message, shared):
            model = jax.tree.map(jnp.subtract, shared.params, message)
            return {"model": message, "scores": kind.apply(model, public[public_rows(shared.key, public, public_size)])}

        def update_fn(mean, state, params=None, *, weight, **extra_args):
            return jax.tree.map(jnp.negative, mean["model"]), {"scores": mean["scores"], "weight": weight}

        def init_fn(params):
            return {"scores": jnp.zeros_like(kind.apply(params, public[:public_size])), "weight": jnp.zeros(())}

        server = optax.GradientTransformationExtraArgs(init_fn, update_fn)
        return specialised("feddf", kind.work, options, server=server, decode=decode, needs_mean=True)

    def divergence(kind: Kind, params: Tree, x: jax.Array, target: jax.Array) -> jax.Array:
        log_p = jax.nn.log_softmax(kind.apply(params, x))
        return jnp.mean(jnp.sum(jax.scipy.special.xlogy(target, target) - target * log_p, -1))

    inner = [own(kind) for kind in kinds]

    @_varying.on_any_types
    def round_fn(state: ByKind, cohort: Cohort, key: jax.Array) -> tuple[ByKind, dict]:
        parts = by_kind(cohort, kind_of)
        rounds = [a.round(s, part, key) for a, s, part in zip(inner, state.kinds, parts, strict=True)]
        # A kind without reports still holds what an earlier round left.
        weights = [jnp.where(m["reports"] > 0, s.server["weight"], 0.0) for s, m in rounds]
        total = sum(weights)
        logits = sum(w * tree.wide(s.server["scores"]) for w, (s, _) in zip(weights, rounds, strict=True))
        target = jax.nn.softmax(tree.ratio(logits, total))
        x = public[public_rows(key, public, public_size)]
        after = []
        for k, (kind, (s, _)) in enumerate(zip(kinds, rounds, strict=True)):
            loss, own_key = partial(divergence, kind), jax.random.fold_in(jax.random.fold_in(key, _keys.TEACH), k)
            taught = train(loss, distill, s.params, own_key, x, target, distill_epochs, distill_batch)
            after.append(s._replace(params=tree.select(total > 0, taught, s.params)))
        return ByKind(tuple(after)), together([m for _, m in rounds])

    return wrapped(
        inner[0],
        init=init_of(inner),
        round=round_fn,
        params=lambda state: state.kinds[0].params,
        personal=lambda state, i: state.kinds[kind_of_client("feddf", kind_of, i)].params,
    )
