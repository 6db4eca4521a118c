"""FedBCD: parties take several steps on what they were last sent (Liu et al. 2019, arXiv:1912.11187).

Notation of the paper: Q local steps for each exchange.
"""

from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed._base import _running, _validate
from jfed._distributed import _varying
from jfed._training import _optimizer
from jfed.core import Algorithm, Tree
from jfed.vertical.split import Split


class FedBCDState(NamedTuple):
    """State of `fedbcd` between two exchanges."""

    params: Tree
    optimizer: Tree  # its state
    step: jax.Array  # [] int32, exchanges completed


def fedbcd(net: Split, optimizer: optax.GradientTransformation, *, steps: int = 5) -> Algorithm:
    """Trains a split network with Q local steps for each exchange; with Q = 1 it is plain training.

    `round(state, batch, key)` is an exchange over a batch, whose leaves are those of `net.loss`; `parallel.batches`
    draws batches. Each party repeats the gradient that it was sent, through its own changing network. The label holder
    repeats the values that it was sent, through its own changing head. Metrics: `"loss"`, the mean over the batch.

    Args:
      net: a network from `split`.
      optimizer: any optax optimizer.
      steps: the number of local steps, Q. 3 to 10 save communication; with many more, training may not converge.

    Returns:
      An `Algorithm` whose state is a `FedBCDState`.
    """
    _validate.at_least_one("fedbcd", "steps", steps, "5 is usual")
    optimizer = _running.beside_statistics(_optimizer.transform_of("fedbcd", "optimizer", optimizer))

    @_varying.on_any_types
    @_running.as_step
    def round_fn(state: FedBCDState, batch: Tree, key: jax.Array) -> tuple[FedBCDState, dict]:
        sent = net.sent(state.params, batch, key)
        up = {name: messages["up"] for name, messages in sent.items()}

        def step(carry: tuple, _: None) -> tuple[tuple, jax.Array]:
            params, inner = carry
            losses, gradient, _ = net.answer(params, batch, up, key)
            for name, messages in sent.items():
                own, present = params["parties"][name], batch.get("present", {}).get(name, True)
                gradient["parties"][name] = net.learn(name, own, batch[name], messages["down"], key, present)
            mean = jax.tree.map(lambda g, p: (g / losses.shape[0]).astype(p.dtype), gradient, params)
            updates, inner = optimizer.update(mean, inner, params)
            return (_optimizer.stepped(params, updates), inner), jnp.mean(losses)

        (params, inner), losses = jax.lax.scan(step, (state.params, state.optimizer), length=steps)
        return FedBCDState(params, inner, state.step + 1), {"loss": losses[0]}

    def init_fn(params: Tree) -> FedBCDState:
        params = jax.tree.map(jnp.asarray, params)
        return FedBCDState(params, _optimizer.strongly_typed(optimizer.init(params)), jnp.zeros((), jnp.int32))

    return Algorithm(init_fn, round_fn, lambda state: _optimizer.evaluated(state.params, state.optimizer))
