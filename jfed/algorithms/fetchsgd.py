"""FetchSGD: clients send sketches, and the server keeps momentum and error in the sketch."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, local, tree
from jfed._base import _validate
from jfed._user_code._values import has_value
from jfed.algorithms._work import specialised
from jfed.compress import count_sketch, fetch_sgd, over_tree, undecoded
from jfed.core import Algorithm, ClientWork

_ROWS = 5


def _columns(model: Any, rows: int = _ROWS) -> int:
    """The columns of a sketch that is a third as large as the model."""
    parameters = sum(x.size for x in jax.tree.leaves(jax.eval_shape(model.init, jax.random.key(0))))
    return max(1, parameters // (3 * rows))


@declare.method(
    "FetchSGD",
    paper="Rothchild et al. 2020, arXiv:2007.07682",
    # The defaults of the authors' code are 5 x 500,000 buckets and k = 50,000, for 6.5 million parameters.
    usual={"columns": declare.Derived(_columns, "parameters/(3 rows)"), "fraction": 0.01},
    at_server=("learning_rate", "momentum"),
)
def fetchsgd(
    work: ClientWork,
    *,
    rows: int = _ROWS,
    columns: int,
    fraction: float,
    learning_rate: float = 1.0,
    momentum: float = 0.9,
    seed: int = 0,
    server_decay: float | Callable[[jax.Array], jax.Array] | None = None,
    **options,
) -> Algorithm:
    """FetchSGD: clients without state send count sketches (Rothchild et al. 2020, arXiv:2007.07682).

    A message has 4 r c bytes. The server is `compress.fetch_sgd`, whose steps are those of the authors' code. It sends
    the whole model; around this method, `compressed_downlink` with `over_tree(top_k(fraction))` sends only the numbers
    that changed, as in the paper.

    The authors' code applies a schedule of the learning rate after the top k are extracted, as `server_decay` does.
    The option `decay`, like any schedule of the work, scales what clients send, so momentum and error keep old rates.
    With a constant rate the two ways agree.

    Args:
      work: see `jfed.local`; one gradient, `local.gradient`, in the paper.
      rows: r of the sketch.
      columns: c of the sketch; r c must be below the number of parameters.
      fraction: of the parameters that change in a round, in (0, 1].
      learning_rate: 1 applies what clients trained.
      momentum: in [0, 1].
      seed: of the sketch.
      server_decay: round t, from 0, multiplies the extracted step by `server_decay^t`, or by `server_decay(t)`.
      **options: of `federated`, except `uplink`, `server` and `aggregator`.
    """
    sketch = over_tree(count_sketch(rows, columns, seed=seed))
    has_value("fetchsgd", "fraction", fraction, "Give a number, such as 0.01")
    server = fetch_sgd(sketch, learning_rate=learning_rate, fraction=fraction, momentum=momentum)
    if callable(server_decay):
        server = optax.chain(server, local.scale_by_round(server_decay))
    elif server_decay is not None:
        _validate.within("fetchsgd", "server_decay", server_decay, 0.0, 1.0, "1 means no decay")
        server = optax.chain(server, local.scale_by_round(lambda t: jnp.asarray(server_decay, float) ** t))
    inner = specialised(
        "fetchsgd",
        work,
        options,
        uplink=optax.chain(sketch, undecoded()),
        server=server,
        aggregator=None,
    )

    def init_fn(params):
        numbers = sum(jnp.size(x) for x in jax.tree.leaves(params))
        if rows * columns >= numbers:
            raise ValueError(
                f"fetchsgd(rows={rows}, columns={columns}): the sketch has {rows * columns} entries and the model only "
                f"{numbers} parameters, so nothing is compressed. Lower columns or rows."
            )
        if tree.has_running(params):
            raise ValueError(
                "fetchsgd: this model keeps running statistics (BatchNorm), which the sketch would mix with the "
                "weights. Use a model with GroupNorm or LayerNorm."
            )
        return inner.init(params)

    return inner._replace(init=init_fn)
