"""SplitFed: many clients train the lower part of a network, and a server the upper part, which is too large for them.

Each client sends the server the activations and labels of its batches, and receives gradients. Version 1 is FedAvg of
the whole network, at other costs; in version 2 the server has a single upper part, which learns from the clients'
batches in turn. The authors' code weighs clients equally, and its server makes a new Adam for each batch.

Source: Thapa et al. 2020 (arXiv:2004.12088), Algorithms 1 to 3. Notation: C clients of a round, B batch size.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jfed import declare, local, shuffle, tree
from jfed._distributed import _varying
from jfed._programs import _nan
from jfed._training import _keys, _optimizer
from jfed._training._declaration import wrapped
from jfed._training._traffic import UPDATE, Message, Round
from jfed.algorithms._declaring import declared, model_of
from jfed.algorithms._work import side_by_side
from jfed.algorithms.fedavg import fedavg
from jfed.core import Algorithm, Cohort, Shared, Tree
from jfed.vertical.split import Split


class SplitFedState(NamedTuple):
    """State of `splitfed_v2` between rounds."""

    params: Tree  # of the split network
    round: jax.Array  # [] int32, rounds completed


@declare.method("SplitFed V1", paper="Thapa et al. 2020, arXiv:2004.12088")
def splitfed_v1(
    net: Split, optimizer: optax.GradientTransformation, *, batch_size: int, epochs: int = 1, **options: Any
) -> Algorithm:
    """SplitFed version 1: the server keeps an upper part for each client and averages them, as FedAvg does.

    Args:
      net: a network from `vertical.split`, with a single party and a label holder without columns.
      optimizer: trains both the client-side and the server-side model; its state is reset in each round.
      batch_size: the number of examples in a local step.
      epochs: the number of passes over a client's examples in a round.
      **options: those of `fedavg`, except `uplink`.

    Returns:
      The method. Its metric `"traffic"` includes the activations and their gradients.
    """
    _check("splitfed_v1", net)
    if options.get("uplink") is not None:
        raise ValueError(
            "splitfed_v1(uplink=...): this method does not support an uplink, since clients send activations in every "
            "step. Leave out the uplink, and compress the activations with vertical.split(crossing=...)."
        )
    method = fedavg(local.sgd(net.loss, optimizer, batch_size=batch_size, epochs=epochs), **options)
    return declared(method, *_messages("splitfed_v1", net, batch_size), name="splitfed_v1")


@declare.method("SplitFed V2", paper="Thapa et al. 2020, arXiv:2004.12088")
def splitfed_v2(net: Split, optimizer: optax.GradientTransformation, *, batch_size: int, epochs: int = 1) -> Algorithm:
    """SplitFed version 2: the server trains one upper part on the clients' batches in turn, in random order.

    A turn is one batch, as in the paper's text; in the authors' code it is all batches of a client. Lower parts are
    averaged as in FedAvg. Clients of weight 0 do not take part. With a single client it is version 1.
    Clients train one after another, so a round takes longer to simulate. A client with an update that is not finite is
    dropped from then on, and counted.

    Args:
      net: a network from `vertical.split`, with a single party and a label holder without columns.
      optimizer: trains both the client-side and the server-side model; its state is reset in each round.
        `optax.MultiSteps` is refused.
      batch_size: the number of examples in a local step.
      epochs: the number of passes over a client's examples in a round.

    Returns:
      The method, whose state is a `SplitFedState`.
    """
    _check("splitfed_v2", net)
    if isinstance(getattr(getattr(optimizer, "update", None), "__self__", None), optax.MultiSteps):
        raise ValueError(
            "splitfed_v2(optimizer=optax.MultiSteps(...)): clients take turns with the server's model, so gradients "
            "would accumulate across clients. Remove optax.MultiSteps, and use a larger batch size."
        )
    optimizer = _optimizer.transform_of("splitfed_v2", "optimizer", optimizer)
    both = side_by_side(parties=optimizer, head=optimizer)
    work = local.sgd(net.loss, both, batch_size=batch_size, epochs=epochs)

    @_varying.on_any_types
    def train_all(state: SplitFedState, cohort: Cohort, key: jax.Array) -> tuple[SplitFedState, dict]:
        shared = Shared(state.params, cohort.examples, _keys.portable(key), state.round)
        drawn = _keys.of_each(jax.random.bits, jax.random.fold_in(shared.key, _keys.SERVER), cohort.ids)
        clients = tree.take(cohort._replace(examples=(), state=()), jnp.argsort(drawn))
        carries = jax.vmap(work.start, in_axes=(None, 0))(shared, clients)
        upper = state.params["head"], jax.tree.map(lambda x: x[0], carries.optimizer["head"])

        def step(t: jax.Array, loop: tuple) -> tuple:
            def turn(upper: tuple, own: tuple) -> tuple[tuple, tuple]:
                """A client's batch trains its lower part and the server's upper one."""
                client, carry, dropped = own

                def train(upper: tuple, carry: Tree) -> tuple:
                    before = carry._replace(
                        params=carry.params | {"head": upper[0]}, optimizer=carry.optimizer | {"head": upper[1]}
                    )
                    after = work.step(shared, client, before, t)
                    sound = tree.all_finite(after.params)
                    after = tree.select(sound, after, before)
                    return (after.params["head"], after.optimizer["head"]), after, ~sound

                active = (t < client.steps) & ~dropped
                upper, carry, dropped = jax.lax.cond(active, train, lambda *same: (*same, dropped), upper, carry)
                return upper, (carry, dropped)

            upper, carries, dropped = loop
            upper, (carries, dropped) = jax.lax.scan(turn, upper, (clients, carries, dropped))
            return upper, carries, dropped

        none = jnp.zeros(clients.ids.shape, bool)
        (head, _), carries, dropped = jax.lax.fori_loop(0, jnp.max(clients.steps), step, (upper, carries, none))
        weight = jnp.where(dropped, 0.0, clients.weight)
        share = tree.ratio(weight, jnp.sum(weight))
        lower = jax.tree.map(
            lambda old, new: old + jnp.tensordot(share, new - old[None], 1, precision="highest").astype(old.dtype),
            state.params["parties"],
            carries.params["parties"],
        )
        loss, examples = (jnp.sum(jnp.where(weight > 0, x, 0.0)) for x in (carries.loss, carries.examples))
        metrics = {
            "loss": _nan.where(examples > 0, tree.ratio(loss, examples), jnp.nan),
            "reports": jnp.sum(weight > 0),
            "dropped": jnp.sum(dropped),
            "steps": jnp.sum(clients.steps),
        }
        return SplitFedState({"parties": lower, "head": head}, state.round + 1), metrics

    method = Algorithm(
        lambda params: SplitFedState(jax.tree.map(jnp.asarray, params), jnp.zeros((), jnp.int32)),
        train_all,
        lambda state: state.params,
    )
    method = declared(method, *_messages("splitfed_v2", net, batch_size), name="splitfed_v2", round_by="jfed")

    def round_fn(state: SplitFedState, cohort: Cohort, key: jax.Array) -> tuple[SplitFedState, dict]:
        return method.round(state, cohort._replace(steps=jnp.where(cohort.weight != 0, cohort.steps, 0)), key)

    return wrapped(method, round=round_fn)


def _check(where: str, net: Split) -> None:
    if net.holder is not None:
        raise ValueError(
            f"{where}(net with holder={net.holder!r}): in SplitFed the server has no columns of input features, so no "
            "party can be the holder. Leave out `holder` in vertical.split."
        )


def _messages(where: str, net: Split, batch_size: int) -> tuple[Message, Message, Message]:
    """The lower part down and up, and the activations, labels and gradients of all local steps."""

    def lower_part(now: Round, whom: jax.Array) -> jax.Array:
        return jnp.where(whom, float(tree.nbytes(now.before.params["parties"])), 0.0)

    def of_steps(now: Round) -> list[jax.Array]:
        return _bytes_of_steps(where, net, now.before.params, now.cohort, batch_size)

    return (
        model_of(lambda now: lower_part(now, now.cohort.size > 0)),
        UPDATE._replace(up=lambda now: lower_part(now, now.cohort.weight != 0)),
        Message("activations and labels", up=lambda now: of_steps(now)[0], down=lambda now: of_steps(now)[1]),
    )


def _bytes_of_steps(where: str, net: Split, params: Tree, cohort: Cohort, batch_size: int) -> list[jax.Array]:
    """The bytes that each client sends in its local steps, and those that it receives, [C] each."""
    (name, *others) = params["parties"]
    if others:
        raise ValueError(
            f"{where}(net): it has the parties {name}, {', '.join(others)}, but in SplitFed all clients share one "
            "client-side network. Pass a single party to vertical.split."
        )

    def message_bytes(examples: int) -> tuple[int, int]:
        rows = jax.tree.map(lambda x: jax.ShapeDtypeStruct((examples, *x.shape[1:]), x.dtype), cohort.examples)
        ways = jax.eval_shape(net.sent, params, rows, jax.random.key(0))[name]
        return tree.nbytes((ways["up"], rows["y"])), tree.nbytes(ways["down"])

    # A message has a part that grows with its examples, and codes have one that does not.
    few, many = message_bytes(8), message_bytes(16)
    examples = shuffle.visited(cohort.size, cohort.steps, batch_size)

    def total(way: int) -> jax.Array:
        each = (many[way] - few[way]) / 8
        sent = examples * each + cohort.steps * (few[way] - 8 * each)
        return jnp.where(cohort.size > 0, sent, 0.0)

    return [total(0), total(1)]
