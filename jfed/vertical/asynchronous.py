"""VAFL: the label holder does not wait for slow parties, but uses what they last sent (Chen et al. 2020).

Source: arXiv:2007.06081, Algorithm 1. Notation: P parties, B examples in a batch, E in all, H numbers that a
party sends for an example.
"""

import functools
from collections.abc import Callable, Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import compress, tree
from jfed._base import _running, _validate
from jfed._distributed import _varying
from jfed._training import _keys, _optimizer
from jfed._training._clock import next_to_finish
from jfed.core import Algorithm, Tree
from jfed.vertical.split import Split


class VAFLState(NamedTuple):
    """State of `vafl` between two exchanges."""

    params: Tree
    optimizer: Tree  # a state for each party and one for the head
    last: dict[str, jax.Array]  # [E, H], what each party last sent of each example; zeros before that
    due: jax.Array  # [P] float, seconds until each party finishes
    step: jax.Array  # [] int32, exchanges completed


def vafl(
    net: Split,
    optimizer: optax.GradientTransformation,
    *,
    examples: Tree,
    seconds: Mapping[str, float | Callable[[jax.Array], jax.Array]],
) -> Algorithm:
    """Trains a split network whose parties take different times, on a simulated clock.

    `round(state, batch, key)` moves the clock to the moment at which the next party finishes. It and all others that
    finish then exchange values and gradients over the batch. The label holder takes a step each time, with the last
    values of the other parties. If all take the same time, it is plain training.

    Leaves of the batch are those of `net.loss` and "row", [B] int32, the number of each example; `parallel.batches`
    draws batches. Metrics: `"loss"`, the mean over the batch; `"seconds"` since the last round; `"parties"`, how
    many exchanged something.

    Args:
      net: from `split`.
      optimizer: any optax optimizer; each party and the head have a state of their own.
      examples: all that are trained on, leaves [E, ...], or their shapes; only these matter.
      seconds: how long each party takes for a batch: a number, or a function of a key that draws it. The label holder
        may be left out; it then steps only when another party finishes. The first draws are the same in every run.

    Returns:
      An `Algorithm` whose state is a `VAFLState`.
    """
    for name, value in seconds.items():
        if not callable(value):
            _validate.positive("vafl", f"seconds[{name!r}]", value, "it is the time that this party takes for a batch")
    optimizer = _running.beside_statistics(_optimizer.transform_of("vafl", "optimizer", optimizer))

    senders = [name for name in seconds if name != net.holder]

    def durations(key: jax.Array) -> jax.Array:
        keys = jax.random.split(key, len(seconds))
        drawn = [value(k) if callable(value) else value for value, k in zip(seconds.values(), keys, strict=True)]
        return jnp.stack([jnp.asarray(x, float) for x in drawn])

    def parts(params: Tree) -> dict[str, Tree]:
        """Parameters, or their gradient, by who steps at the same time."""
        holder = {name: own for name, own in params["parties"].items() if name == net.holder}
        return {"head": {"head": params["head"], "parties": holder}} | {
            f"party {name}": params["parties"][name] for name in senders
        }

    def whole(parts: dict[str, Tree]) -> Tree:
        own = {name: parts[f"party {name}"] for name in senders}
        return {"head": parts["head"]["head"], "parties": parts["head"]["parties"] | own}

    @_varying.on_any_types
    @_running.as_step
    def round_fn(state: VAFLState, batch: Tree, key: jax.Array) -> tuple[VAFLState, dict]:
        _, elapsed = next_to_finish(state.due, jnp.ones(len(seconds), bool))
        done = state.due <= elapsed * (1 + 1e-5)  # remainders of equal times differ in their last bits
        finished = {name: done[i] for i, name in enumerate(seconds) if name in senders}
        up, last = {}, dict(state.last)
        for name in senders:
            message = net.send(name, state.params["parties"][name], batch[name], key)
            up[name] = jnp.where(finished[name], compress.decode(message), last[name][batch["row"]])
            last[name] = last[name].at[batch["row"]].set(up[name])
        losses, gradient, down = net.answer(state.params, batch, up, key)
        for name in senders:
            own, present = state.params["parties"][name], batch.get("present", {}).get(name, True)
            gradient["parties"][name] = net.learn(name, own, batch[name], down[name], key, present)

        gradients, params, inner = parts(gradient), parts(state.params), dict(state.optimizer)
        stepping = {"head": jnp.array(True)} | {f"party {name}": sends for name, sends in finished.items()}
        for name, steps in stepping.items():
            mean = jax.tree.map(lambda g, p: (g / losses.shape[0]).astype(p.dtype), gradients[name], params[name])
            updates, after = optimizer.update(mean, inner[name], params[name])
            moved = _optimizer.stepped(params[name], updates), after
            params[name], inner[name] = tree.select(steps, moved, (params[name], inner[name]))

        due = jnp.where(done, durations(jax.random.fold_in(key, 2**31 - 1)), state.due - elapsed)
        metrics = {"loss": jnp.mean(losses), "seconds": elapsed, "parties": jnp.sum(jnp.stack(list(finished.values())))}
        return VAFLState(whole(params), inner, last, due, state.step + 1), metrics

    def init_fn(params: Tree) -> VAFLState:
        params = jax.tree.map(jnp.asarray, params)
        if odd := seconds.keys() - params["parties"].keys():
            raise ValueError(
                f"vafl(seconds={sorted(odd)}): these names are not parties of the network; the parties are "
                f"{', '.join(params['parties'])}. Use those names as the keys of `seconds`."
            )
        if missing := params["parties"].keys() - seconds.keys() - {net.holder}:
            raise ValueError(
                f"vafl(seconds): it has no entry for {', '.join(sorted(missing))}. Give the seconds per batch of every "
                "party; only the label holder may be left out."
            )
        inner = _optimizer.strongly_typed({name: optimizer.init(part) for name, part in parts(params).items()})
        inner = _keys.with_own_keys(inner, jax.random.key(0))

        def output(name: str, x: Tree) -> jax.Array:
            return compress.decode(net.send(name, params["parties"][name], x, jax.random.key(0)))

        last = {name: tree.zeros(jax.eval_shape(functools.partial(output, name), examples[name])) for name in senders}
        return VAFLState(params, inner, last, durations(jax.random.key(0)), jnp.zeros((), jnp.int32))

    return Algorithm(init_fn, round_fn, lambda state: whole(_optimizer.evaluated(parts(state.params), state.optimizer)))
