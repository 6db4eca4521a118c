"""The six rules of federated LoRA, and methods whose clients train different ranks of a `models.lora`.

The parameters hold pairs `{"a": [m, r], "b": [r, n]}`, and perhaps other arrays, such as a head, which are averaged.
Client k trains and sends the first r_k <= r columns of A and rows of B. All scale their product by the same alpha / r.

| method | a client starts from | the server's next factors |
|---|---|---|
| `hetlora` | the first r_k ranks of A and B | means of A and B, padded with 0 and weighted by the norm of A_k B_k |
| `flexlora` | the best approximation of rank r_k | the best approximation of rank r to the mean product |
| `flora(ranks=)` | new factors | the mean product goes to `"added"`; A is drawn anew, B is 0 |
| `fedex_lora(ranks=)` | the whole model, with the other r - r_k frozen | means; what they lose goes to `"added"` |

`"added"` [m, n] is a further entry of each pair, which `models.lora` adds to the frozen matrix. All clients share it.

Clients run in arrays of rank r whose other columns stay fixed. `"traffic"` counts the r_k columns; with an `uplink` or
a `summed_as` it counts what these make of all r, and `jfed.deploy` sends all r.

Notation: r the rank of the parameters, r_k that of client k, N clients in the population.
"""

from typing import Any

import jax
import jax.numpy as jnp

from jfed import declare, tree
from jfed._base import _validate
from jfed.algorithms._work import equally_weighted
from jfed.algorithms.fine_tuning._lora_engine import Ranks, Rule, by_rule, caught_up
from jfed.algorithms.fine_tuning._pairs import Pair, columns, norm_of_product, plus, product
from jfed.core import Algorithm, ClientWork

__all__ = ["FEDEX", "FEDIT", "FFA", "FLEXLORA", "FLORA", "HETLORA", "Ranks", "Rule"]
__all__ += ["by_rule", "caught_up", "flexlora", "hetlora"]


@declare.method("HetLoRA", paper="Cho et al. 2024, arXiv:2401.06432")
def hetlora(work: ClientWork, *, ranks: Ranks, keep: float = 1.0, strength: float = 0.0, **options: Any) -> Algorithm:
    """HetLoRA: clients train the first columns of shared LoRA matrices (Cho et al. 2024, arXiv:2401.06432).

    Each pair of a client is weighted by the Frobenius norm of its product, and not by the client's examples. A column
    that no client of the round has keeps its value, since from zeros in both factors no gradient leads away. In a
    secure sum each number takes 64 bits, since the size of these weights is not known in advance. Under a privacy
    budget all clients weigh the same, and a column moves by the mean change of all of them.

    No code of the authors is known. The aggregation and the pruning penalty equal those of a third party's code; the
    lowering of a rank was not compared. Some implementations stop pruning at a least rank, and weight a client by one
    norm over all its pairs; here a rank may fall to 1.

    Args:
      work: `local.sgd(...)` or `local.full_batch(...)` for a model of `models.lora`.
      ranks: r_k of every client, [N], at most the model's LoRA rank; or one for all. A client without one is dropped.
      keep: gamma of rank self-pruning, in (0, 1]; 1 prunes nothing. A client's loss gains `strength` times the norm of
        A times that of B, over its columns from floor(gamma r_k) on. If training shrank that, it drops them for good.
      strength: lambda of that term.
      **options: those of `fedavg` except `normalise_by`.

    Returns:
      The method.
    """
    _validate.within("hetlora", "keep", keep, 1e-9, 1.0, "the paper uses 0.99, and 1.0 prunes nothing")
    _validate.at_least_zero(
        "hetlora", "strength", strength, "it is the weight of the penalty on the ranks to be pruned"
    )
    if _validate.is_concrete((keep, strength)) and keep == 1 and strength:
        raise ValueError(
            f"hetlora(strength={strength}): it penalises the ranks to be pruned, but keep=1.0 prunes none. Give "
            "keep=0.99, or leave out strength."
        )

    method = by_rule("hetlora", work, ranks, HETLORA, options, pruning=(keep, strength))
    return equally_weighted(method, once=False)


@declare.method("FlexLoRA", paper="Bai et al. 2024, arXiv:2402.11505")
def flexlora(work: ClientWork, *, ranks: Ranks, **options: Any) -> Algorithm:
    """FlexLoRA: the server splits the mean of the clients' products by an SVD (Bai et al. 2024, arXiv:2402.11505).

    A has the singular vectors, and B the singular values too. The server keeps the largest r, all that any client is
    sent.

    Differences from the authors' code in FederatedScope:
      * There client k scales its product by alpha / r_k, and here all by alpha / r. So an SGD step of B changes the
        product (r / r_k)^2 times less here, and with unequal ranks the same learning rate trains another model.
      * There ranks may also differ by layer, and each client draws its own first A. Here a client has one rank, and all
        start from the same A.

    Args:
      work: as in `hetlora`.
      ranks: the rank of each client, as in `hetlora`.
      **options: those of `fedavg` except `normalise_by`.

    Returns:
      The method.
    """
    return by_rule("flexlora", work, ranks, FLEXLORA, options)


def _product(a: jax.Array, b: jax.Array, has: jax.Array) -> Pair:
    return {"product": product(a, b)}


def _times_norm(a: jax.Array, b: jax.Array, has: jax.Array) -> Pair:
    norm = norm_of_product(a, b)
    return {"a": norm * a, "b": norm * b, "norms": norm * has}


def _means(now: Pair, mean: Pair, key: jax.Array) -> Pair:
    return mean


def _over_norms(now: Pair, mean: Pair, key: jax.Array) -> Pair:
    means = {name: tree.ratio(mean[name], mean["norms"][0]) for name in "ab"}
    return columns(mean["norms"] > 0, means, now)


def _by_svd(now: Pair, mean: Pair, key: jax.Array) -> Pair:
    r, matrix = now["a"].shape[1], tree.wide(mean["product"])
    u = jnp.linalg.svd(matrix, full_matrices=False)[0][:, :r]
    u *= jnp.sign(jnp.take_along_axis(u, jnp.argmax(jnp.abs(u), 0)[None], 0))  # else rounding may choose the signs
    a = jnp.pad(u, ((0, 0), (0, r - u.shape[1])))
    return {"a": a.astype(now["a"].dtype), "b": product(a.T, matrix).astype(now["b"].dtype)}


def _anew(now: Pair, mean: Pair, key: jax.Array) -> Pair:
    a = jax.random.uniform(key, (now["a"].size,), now["a"].dtype, -1, 1).reshape(now["a"].shape) / len(now["a"]) ** 0.5
    return {"a": a, "b": jnp.zeros_like(now["b"]), "added": plus(now["added"], mean["product"])}


def _exact(now: Pair, mean: Pair, key: jax.Array) -> Pair:
    lost = mean["product"] - product(mean["a"], mean["b"])
    return {"a": mean["a"], "b": mean["b"], "added": plus(now["added"], lost)}


FEDIT = Rule(lambda a, b, has: {"a": a, "b": b}, _means)
FFA = Rule(lambda a, b, has: {"b": b}, _means, trains=("b",))
FEDEX = Rule(lambda a, b, has: {"a": a, "b": b, "product": product(a, b)}, _exact, adds=True, whole_model=True)
FLORA = Rule(_product, _anew, adds=True)
HETLORA = Rule(_times_norm, _over_norms, by_norm=True)
FLEXLORA = Rule(_product, _by_svd)
