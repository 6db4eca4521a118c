"""Federated LoRA: clients train a low-rank update of every matrix, and the base model stays frozen.

A matrix W [m, n] becomes W + A B with A [m, r] and B [r, n] (Hu et al. 2021, arXiv:2106.09685). Clients send A_k and
B_k, which are far smaller than W. The mean of their products is not the product of their means, so methods differ in
what the server makes of them:

| method | W | A | B | equals the mean of the clients' matrices | a client is sent |
|---|---|---|---|---|---|
| `fedit` | stays | mean | mean | no | A and B |
| `ffa_lora` | stays | stays | mean | yes | B |
| `fedex_lora` | plus what the means lose | mean | mean | yes | A, B, and changes of W of rank (K - 1) r |
| `flora` | plus the mean product | drawn anew | 0 | yes | changes of W of rank K r |

Given the parameters of `models.lora` or `models.load_adapter`, that is, layers with matrices "a" [m, r] and "b" [r, n],
these methods train those matrices, and average any other arrays, such as a head. Changes of W go to "added", see
`ranks`.

Given a whole model, they make its LoRA matrices, and each client that trains at once has a copy of the model. The first
A is then the same in every run. `flora` draws the next ones from the run's key. With `whole_model=True` any parameters
count as a whole model, also those with such layers. Give `whole_model=False` for LoRA matrices of your own making.

Clients have W from the start and add the changes to it, which travel as factors, or as whole matrices where those are
fewer bytes. A client that was absent also needs the changes that it missed. Its `"traffic"` includes them with
`count_missed=True`; otherwise all clients count as having been sent every earlier change.

Notation: r rank, K clients of a round, k one of them.
"""

import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import declare, tree
from jfed._base import _validate
from jfed._training import _declaration, _keys
from jfed._training._declaration import wrapped
from jfed.algorithms._declaring import declared
from jfed.algorithms._work import chosen, remade
from jfed.algorithms.federated import FederatedState
from jfed.algorithms.fine_tuning._pairs import Layout, Pair, is_pair, plus, product
from jfed.algorithms.fine_tuning.ranks import FEDEX, FEDIT, FFA, FLORA, Ranks, Rule, by_rule
from jfed.core import Algorithm, ClientWork, Cohort, Shared, Tree
from jfed.local.gradients import Gradient, Sums, inside_clipping
from jfed.models import parts

_USUAL_RANK = 8


class Adapted(NamedTuple):
    """A model and its LoRA matrices; leaves without them have None."""

    model: Tree
    a: Tree  # [m, r]
    b: Tree  # [r, n]


@declare.method("FedIT", paper="Zhang et al. 2023, arXiv:2305.05644")
def fedit(
    work: ClientWork,
    *,
    rank: int | None = None,
    adapts: Callable[[str], bool] | None = None,
    whole_model: bool | None = None,
    **options: Any,
) -> Algorithm:
    """Averages the LoRA matrices A and B separately (FedIT, Zhang et al. 2023, arXiv:2305.05644).

    Args:
      work: `local.sgd(...)` or `local.full_batch(...)`, for a whole model or one of `models.lora`.
      rank: r, by default 8 for a whole model. A model of `models.lora` has its own, and another one is refused.
      adapts: `(path) -> bool` selects the matrices of a whole model, by paths such as `"dense_0/kernel"`; by default
        all. An array of more axes is adapted as the matrix with the fewest rows and columns.
      whole_model: True makes new LoRA matrices in any case; False declares matrices "a" and "b" as those of LoRA.
      **options: those of `fedavg` except `normalise_by`.

    Returns:
      The method.
    """
    return _lora("fedit", work, FEDIT, rank, adapts, whole_model, options)


@declare.method("FFA-LoRA", paper="Sun et al. 2024, arXiv:2403.12313")
def ffa_lora(
    work: ClientWork,
    *,
    rank: int | None = None,
    adapts: Callable[[str], bool] | None = None,
    whole_model: bool | None = None,
    **options: Any,
) -> Algorithm:
    """Trains and sends B alone, with an A that all clients share (FFA-LoRA, Sun et al. 2024, arXiv:2403.12313).

    Args:
      work: `local.sgd(...)` or `local.full_batch(...)`, for a whole model or one of `models.lora`.
      rank: r, by default 8 for a whole model. A model of `models.lora` has its own, and another one is refused.
      adapts: `(path) -> bool` selects the matrices of a whole model, by paths such as `"dense_0/kernel"`; by default
        all. An array of more axes is adapted as the matrix with the fewest rows and columns.
      whole_model: True makes new LoRA matrices in any case; False declares matrices "a" and "b" as those of LoRA.
      **options: those of `fedavg` except `normalise_by`.

    Returns:
      The method.
    """
    return _lora("ffa_lora", work, FFA, rank, adapts, whole_model, options)


@declare.method("FedEx-LoRA", paper="Singhal et al. 2024, arXiv:2410.09432")
def fedex_lora(
    work: ClientWork,
    *,
    rank: int | None = None,
    adapts: Callable[[str], bool] | None = None,
    count_missed: bool = False,
    ranks: Ranks | None = None,
    whole_model: bool | None = None,
    **options: Any,
) -> Algorithm:
    """Averages A and B, and adds the residual to the base model (FedEx-LoRA, Singhal et al. 2024, arXiv:2410.09432).

    Args:
      work: `local.sgd(...)` or `local.full_batch(...)`, for a whole model or one of `models.lora`.
      rank: r, by default 8 for a whole model. A model of `models.lora` has its own, and another one is refused.
      adapts: `(path) -> bool` selects the matrices of a whole model, by paths such as `"dense_0/kernel"`; by default
        all. An array of more axes is adapted as the matrix with the fewest rows and columns.
      count_missed: whether `"traffic"` includes the changes that a client missed while absent; needs `num_clients`.
      ranks: for a model of `models.lora`, the rank of each client, or one for all; by default the model's.
      whole_model: True makes new LoRA matrices in any case; False declares matrices "a" and "b" as those of LoRA.
      **options: those of `fedavg` except `normalise_by`.

    Returns:
      The method.
    """
    return _lora("fedex_lora", work, FEDEX, rank, adapts, whole_model, options, ranks, count_missed)


@declare.method("FLoRA", paper="Wang et al. 2024, arXiv:2409.05976")
def flora(
    work: ClientWork,
    *,
    rank: int | None = None,
    adapts: Callable[[str], bool] | None = None,
    count_missed: bool = False,
    ranks: Ranks | None = None,
    whole_model: bool | None = None,
    **options: Any,
) -> Algorithm:
    """Merges the mean LoRA update into the model, and resets A and B (FLoRA, Wang et al. 2024, arXiv:2409.05976).

    Args:
      work: `local.sgd(...)` or `local.full_batch(...)`, for a whole model or one of `models.lora`.
      rank: r, by default 8 for a whole model. A model of `models.lora` has its own, and another one is refused.
      adapts: `(path) -> bool` selects the matrices of a whole model, by paths such as `"dense_0/kernel"`; by default
        all. An array of more axes is adapted as the matrix with the fewest rows and columns.
      count_missed: whether `"traffic"` includes the changes that a client missed while absent; needs `num_clients`.
      ranks: for a model of `models.lora`, the rank of each client, or one for all; by default the model's.
      whole_model: True makes new LoRA matrices in any case; False declares matrices "a" and "b" as those of LoRA.
      **options: those of `fedavg` except `normalise_by`.

    Returns:
      The method.
    """
    return _lora("flora", work, FLORA, rank, adapts, whole_model, options, ranks, count_missed)


def _lora(
    where: str,
    work: ClientWork,
    rule: Rule,
    rank: int | None,
    adapts: Callable[[str], bool] | None,
    whole_model: bool | None,
    options: dict[str, Any],
    ranks: Ranks | None = None,
    count_missed: bool = False,
) -> Algorithm:
    """The method of a rule, for the LoRA matrices that the parameters have, or else for new ones."""
    if rank is not None:
        _validate.at_least_one(where, "rank", rank, f"{_USUAL_RANK} is usual")
    if whole_model and ranks is not None:
        raise ValueError(
            f"{where}(whole_model=True): `ranks` works only with a model made by models.lora. With whole_model=True, "
            "pass a single `rank` instead of `ranks`."
        )
    chosen_twice = (
        f"{where}: the model already has LoRA matrices, as from models.lora, which fix the rank and the adapted "
        "layers; leave out rank and adapts"
    )
    of_part = by_rule(where, work, ranks, rule, options, count_missed=count_missed)

    def init_part(params: Tree, other_fix: str = "") -> FederatedState:
        has_other_rank = any(rank not in (None, len(pair["b"])) for pair in _own_pairs(params, None).values())
        if adapts is not None or has_other_rank:
            raise ValueError(f"{chosen_twice}{other_fix}.")
        return of_part.init(params)

    if ranks is not None:
        return of_part._replace(init=init_part)
    layout = Layout(_map_adapted, functools.partial(_stored, rule))
    of_whole = by_rule(
        where, _of_pairs(where, work, rule), None, rule, options, count_missed=count_missed, layout=layout
    )

    def init_fn(params: Tree) -> FederatedState:
        pairs = {} if whole_model else _own_pairs(params, adapts)
        if not pairs or (whole_model is None and not _are_lora(where, pairs)):
            return of_whole.init(_adapted(where, jax.tree.map(jnp.asarray, params), rule, rank or _USUAL_RANK, adapts))
        return init_part(params, ", or give whole_model=True to make new LoRA matrices")

    def is_whole(state: FederatedState) -> bool:
        return isinstance(getattr(state, "params", None), Adapted)

    def round_fn(state: FederatedState, cohort: Cohort, key: jax.Array) -> tuple[FederatedState, dict]:
        return (of_whole if is_whole(state) else of_part).round(state, cohort, key)

    def params_fn(state: FederatedState) -> Tree:
        return _merged(state.params) if is_whole(state) else state.params

    def changing(params: Tree) -> Tree:
        of_layout = _declaration.of(of_whole if isinstance(params, Adapted) else of_part).changing
        assert of_layout is not None
        return of_layout(params)

    return declared(wrapped(of_part, init=init_fn, round=round_fn, params=params_fn), changing=changing)


def _own_pairs(params: Tree, adapts: Callable[[str], bool] | None) -> dict[str, Pair]:
    """The LoRA matrices that the layers of a model have already, as far as `adapts` selects them."""
    layers = {
        path: node for path, node in tree.by_path(params, is_pair).items() if is_pair(node) and node is not params
    }
    return {path: pair for path, pair in layers.items() if adapts is None or adapts(f"{path}/a") or adapts(f"{path}/b")}


def _are_lora(where: str, pairs: dict[str, Pair]) -> bool:
    """Whether `models.lora` has made these matrices; others are refused, since they may be either."""
    shapes = {f"{path}/{name}": jnp.shape(pair[name]) for path, pair in pairs.items() for name in "ab"}
    if parts.are_trained(shapes):
        return True
    raise ValueError(
        f'{where}: it is unclear what the matrices "a" and "b" of {min(pairs)!r} are. Give whole_model=False if they '
        "are LoRA matrices, and whole_model=True if they are ordinary weights."
    )


def _adapted(where: str, params: Tree, rule: Rule, rank: int, adapts: Callable[[str], bool] | None) -> Adapted:
    """A whole model with its first LoRA matrices."""
    if tree.has_running(params):
        raise ValueError(
            f"{where}: the model has running statistics (BatchNorm), which LoRA would never update. Use a model with "
            "LayerNorm or GroupNorm."
        )
    if rule.adds and any(x.dtype.itemsize < 4 for x in jax.tree.leaves(params)):
        raise ValueError(
            f"{where}: this method adds small updates to the pretrained weights, and in half precision they would be "
            "rounded away. Convert the parameters to float32."
        )
    matrices = chosen(jax.tree.map(lambda x: x if x.ndim >= 2 else None, params), adapts or (lambda path: True))
    a = jax.tree.map(lambda x: jnp.zeros((_as_matrix(x.shape)[0], rank), x.dtype), matrices)
    b = jax.tree.map(lambda x: jnp.zeros((rank, _as_matrix(x.shape)[1]), x.dtype), matrices)
    if not jax.tree.leaves(a):
        raise ValueError(
            f"{where}(adapts): it selects no matrix among the parameters {list(tree.by_path(params))}. Make it return "
            "True for the path of at least one weight matrix."
        )
    return Adapted(params, _drawn(a, jax.random.key(0)), b)


def _of_pairs(where: str, work: ClientWork, rule: Rule) -> ClientWork:
    """The work of a whole model as that of its LoRA matrices."""

    @inside_clipping
    def gradient_fn(gradient: Gradient, shared: Shared, client: Cohort, params: dict, batch: Callable) -> Sums:
        """With G the gradient by W + A B, that by A is G B', and that by B is A' G."""
        now = shared.extra._replace(a=params["a"], b=params["b"])
        sums = gradient(shared, client, _merged(now), batch)
        by_w = jax.tree.map(lambda a, g: g.reshape(a.shape[0], -1), now.a, _with_factors(now, sums.gradient))
        found = {"b": jax.tree.map(lambda a, g: jnp.matmul(a.T, g, precision="highest"), now.a, by_w)}
        if "a" in rule.trains:
            found["a"] = jax.tree.map(lambda b, g: jnp.matmul(g, b.T, precision="highest"), now.b, by_w)
        return sums._replace(gradient=found)

    return remade(where, work, gradient=gradient_fn)


def _map_adapted(of_pairs: Callable, now: Adapted, *rest: dict, others: Callable | None = None) -> dict:
    """`Layout.map` of a whole model, whose trees are `{"a": tree, "b": tree, ...}`; "added" is W itself."""
    del others  # no other array is trained
    structure = jax.tree.structure(now.a)

    def listed(trees: dict) -> list[dict]:
        by_matrix = zip(*map(jax.tree.leaves, trees.values()), strict=True)
        return [dict(zip(trees, arrays, strict=True)) for arrays in by_matrix]

    pairs = listed({"a": now.a, "b": now.b, "added": _with_factors(now, now.model)})
    results = list(map(of_pairs, pairs, *map(listed, rest)))
    return {name: jax.tree.unflatten(structure, [result[name] for result in results]) for name in results[0]}


def _stored(rule: Rule, now: Adapted, pairs: dict, key: jax.Array) -> Adapted:
    """`Layout.stored` of a whole model, which draws a new A as it drew the first."""
    a = _drawn(now.a, key) if rule is FLORA else pairs["a"]
    return Adapted(tree.merged(pairs["added"], now.model), a, pairs["b"])


def _with_factors(now: Adapted, like_model: Tree) -> Tree:
    """The leaves that have factors, with None for the others."""
    return jax.tree.map(lambda x, a: None if a is None else x, like_model, now.a)


def _merged(now: Adapted) -> Tree:
    """The model that an adapted one stands for."""
    return jax.tree.map(lambda x, a, b: x if a is None else plus(x, product(a, b)), *now)


def _as_matrix(shape: tuple[int, ...]) -> tuple[int, int]:
    """The sides of an array as a matrix, cut between two axes where it has the fewest rows and columns.

    For attention whose heads have an axis of their own, and for most convolutions, this is between inputs and outputs.

    >>> _as_matrix((64, 4, 16)), _as_matrix((4, 16, 64)), _as_matrix((5, 5, 32, 64))
    ((64, 64), (64, 64), (800, 64))
    """
    cuts = [(math.prod(shape[:i]), math.prod(shape[i:])) for i in range(1, len(shape))]
    return min(cuts, key=sum)


def _drawn(a: Tree, key: jax.Array) -> Tree:
    """Random first factors, of variance 1 / m."""
    leaves, structure = jax.tree.flatten(a)
    key = jax.random.fold_in(key, _keys.ADAPTERS)
    drawn = [
        jax.random.normal(jax.random.fold_in(key, i), x.shape, x.dtype) / x.shape[0] ** 0.5
        for i, x in enumerate(leaves)
    ]
    return jax.tree.unflatten(structure, drawn)
