"""Networks that are cut between parties: each party computes on its own columns, one of them holds the labels.

Party p sends h_p = f_p(x_p) for the examples of a batch. The label holder computes the head g(h_1 ... h_P) and the
loss, and sends each party the gradient of the loss by h_p (Vepakomma et al. 2018, arXiv:1812.00564). Only these values
and gradients cross between parties, so a rule for each, a `Crossing`, is all that a compressor or a defence needs.

Notation: P parties, B examples in a batch, H numbers that a party sends for an example.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from jfed import compress, tree
from jfed._base import _origins, _running, _validate
from jfed._base._validate import takes
from jfed._distributed import _explicit
from jfed._programs import _nan
from jfed._training import _keys, _labels, _optimizer
from jfed.compress._scheduled import check_no_schedule
from jfed.core import Tree
from jfed.mesh import devices_along, shard_map


def _unchanged(x: jax.Array, *_: Any) -> jax.Array:
    return x


class Crossing(NamedTuple):
    """Rules for the messages between parties: their values, and the label holder's gradients.

    A rule may return a message of `jfed.compress`, which is decoded on arrival.

    Attributes:
      up: (values [B, H], key) -> what the label holder is sent.
      down: (gradients [B, H], labels [B], real [B] bool, key) -> what the party is sent.
    """

    up: Callable = _unchanged
    down: Callable = _unchanged


@_origins.recorded
def coded(compressor: optax.GradientTransformation) -> Callable:
    """A rule for values or gradients out of a compressor of `jfed.compress` without state.

    Compressors that draw from the number of the round, such as `random_k`, draw anew for each message.

    >>> from jfed import tree
    >>> rule = coded(compress.quantize(8))
    >>> print(tree.nbytes(rule(jnp.ones((4, 100)), jax.random.key(0))))
    408
    """
    transform = _optimizer.transform_of("coded", "compressor", compressor)

    def rule(x: jax.Array, *rest: jax.Array) -> Tree:
        state = _keys.with_own_keys(transform.init(x), rest[-1])
        check_no_schedule("coded", state, "Give the compressor a fixed fraction instead of a schedule")
        return transform.update(x, state, x, key=rest[-1], round=jax.random.bits(rest[-1]))[0]

    return rule


def cross(rules: Crossing, values: jax.Array, y: jax.Array, real: jax.Array, key: jax.Array) -> jax.Array:
    """The values as the label holder receives them; their gradient is what it sends back.

    Args:
      rules: how activations and gradients are encoded between a party and the label holder.
      values: the party's activations at the cut layer, [B, H].
      y: the labels, [B], which `rules.down` may use.
      real: [B] bool, False for padding rows, whose gradient is 0.
      key: the random key for both rules.

    Returns:
      The decoded activations, [B, H].
    """

    @jax.custom_vjp
    def border(values: jax.Array, y: jax.Array, real: jax.Array, keys: jax.Array) -> jax.Array:
        return compress.decode(rules.up(values, keys[0]))

    def forward(values: jax.Array, y: jax.Array, real: jax.Array, keys: jax.Array) -> tuple[jax.Array, tuple]:
        return border(values, y, real, keys), (y, real, keys)

    def backward(held: tuple, gradient: jax.Array) -> tuple:
        y, real, keys = held
        received = compress.decode(rules.down(gradient, y, real, keys[1])).astype(gradient.dtype)
        return jnp.where(real[:, None], received, 0.0), None, None, None  # codes of 0 need not be 0

    border.defvjp(forward, backward)
    return border(values, y, real, jax.random.split(key))


Network = Any
"""A model as two pure functions `init(key)` and `apply(params, x, key)`, such as those of `jfed.models`."""


class Split(NamedTuple):
    """A network of several parties: as one function to simulate, and as the programs that the parties run apart.

    Attributes:
      init: (key) -> {"parties": {name: params}, "head": params}.
      apply: (params, {party: x [B, ...]}, key=None, present=None) -> predictions [B, ...]; nothing is coded.
      loss: (params, batch, key, real) -> [B], for `jfed.local`.
      sent: (params, batch, key) -> {party: {"up": message, "down": message}}, all that crosses in a step.
      send: a party's first: (party, its params, its x, key) -> message.
      answer: the holder's: (params, batch, {party: message}, key) -> (losses, gradient, {party: message}).
      learn: a party's second: (party, its params, its x, message, key, present=True) -> gradient.
      holder: the party with the labels, if it has columns.
    """

    init: Callable
    apply: Callable
    loss: Callable
    sent: Callable
    send: Callable
    answer: Callable
    learn: Callable
    holder: str | None


def cross_entropy(predictions: jax.Array, y: jax.Array) -> jax.Array:
    """The softmax cross-entropy of classes, [B]; labels are as in `models.cross_entropy`."""
    y, missing, wrong = _labels.read("split", y, predictions.shape[-1])
    losses = optax.softmax_cross_entropy_with_integer_labels(tree.wide(predictions), y)
    return jnp.where(missing, 0.0, losses * _nan.where(wrong, jnp.nan, 1.0))


@_origins.recorded
def split(
    parties: Mapping[str, Network],
    head: Network,
    *,
    holder: str | None = None,
    criterion: Callable = cross_entropy,
    crossing: Crossing | None = None,
    absence: float = 0.0,
) -> Split:
    """Cuts a network between parties that hold different columns of the same examples.

    Guarantees:
      * With the default rules it equals the same network in one place, to the bit.
      * A party's parameters depend on the others only through the gradients that it is sent.
      * `send`, `answer` and `learn` together give the gradient of the sum of `loss`, for networks whose examples do not
        influence each other. Each takes only what its party has, and the `key` of the step, which all parties share.
        A party that lacks some examples passes its flags of "present", [B] bool, as the last argument of `learn`.
        With running statistics, call `answer` and `learn` in a step that `statistics.updating` declares.

    Train it like any model: `local.sgd(net.loss, ...)` with `algorithms.centralised`, or with `algorithms.fedavg` if
    there are also many clients, each with examples of its own. Leaves of a batch are each party's columns, "y", and, if
    some parties do not know all examples, "present": `{party: [B] bool}`, as from `matching.join_tables`. To
    evaluate it, use `run.evaluate(models.metrics(net), params, examples)`.

    Args:
      parties: a network for each party, by the name of its leaf in a batch; each returns [B, H].
      head: the label holder's network; it takes the parties' outputs side by side, [B, sum of H], and zeros for a
        party that does not know an example.
      holder: the party that has the labels, to and from which nothing is sent; by default the label holder has no
        columns.
      criterion: `(predictions, y) -> [B]`; by default the loss of `models.cross_entropy`.
      crossing: rules for what parties send each other; by default they send values and gradients unchanged.
      absence: share of the examples that each other party does not know, in training. The head then learns to do
        without it: `net.apply(params, x, present={party: False})`, with any numbers as its columns.

    Returns:
      A `Split`, whose parameters have the entries `"parties"` and `"head"`.

    >>> from jfed import models
    >>> net = split({"left": models.mlp(3, 4), "right": models.mlp(2, 4)}, models.mlp(8, 2), holder="right")
    >>> batch = {"left": jnp.ones((5, 3)), "right": jnp.ones((5, 2)), "y": jnp.zeros(5, int)}
    >>> nbytes(net, jax.eval_shape(net.init, jax.random.key(0)), batch)
    {'left': {'down': 80, 'up': 80}}
    """
    if not parties:
        raise ValueError(
            "split(parties=[]): it needs at least one party. Pass a dict from each party's name to its network."
        )
    if not {"y", "present"}.isdisjoint(parties):
        raise ValueError(
            f"split(parties={list(parties)}): no party may be named 'y' or 'present', since a batch uses those keys "
            "for the labels and for which parties have each example. Rename the party."
        )
    if holder is not None and holder not in parties:
        raise ValueError(
            f"split(holder={holder!r}): the label holder must be one of the parties. Choose among {', '.join(parties)}."
        )
    _validate.within("split", "absence", absence, 0.0, 1.0, "0.3 is usual")
    rules = Crossing() if crossing is None else crossing
    places = {name: 3 * i for i, name in enumerate(parties)}

    def init_fn(key: jax.Array) -> dict:
        keys = jax.random.split(key, len(parties) + 1)
        own = {name: network.init(k) for (name, network), k in zip(parties.items(), keys[1:], strict=True)}
        return {"parties": own, "head": head.init(keys[0])}

    def lower(name: str, own: Tree, x: Tree, key: jax.Array | None, real: jax.Array | None = None) -> jax.Array:
        return flat_outputs(f"split({name!r})", run(parties[name], own, x, _folded(key, places[name] + 1), real))

    def border_key(name: str, key: jax.Array) -> jax.Array:
        return jax.random.fold_in(key, places[name] + 2)

    def upper(own: Tree, values: Mapping, key: jax.Array | None, real: jax.Array | None = None) -> jax.Array:
        return run(head, own, jnp.concatenate([values[name] for name in parties], axis=1), _folded(key, 0), real)

    def known(batch: Tree, key: jax.Array, real: jax.Array) -> dict[str, jax.Array]:
        """Which examples each party knows and is not taken to lack: [B] bool."""
        found = {}
        for name in parties:
            found[name] = real & jnp.asarray(batch.get("present", {}).get(name, True))
            if absence and name != holder:
                absence_key = jax.random.fold_in(key, places[name] + 3)
                found[name] &= jax.random.bernoulli(absence_key, 1.0 - absence, real.shape)
        return found

    def apply_fn(
        params: Tree, x: Tree, key: jax.Array | None = None, present: Mapping[str, Any] | None = None
    ) -> jax.Array:
        if odd := (present or {}).keys() - parties.keys():
            raise ValueError(
                f"apply(present={sorted(odd)}): these names are not parties of the network; the parties are "
                f"{', '.join(parties)}. Use those names as the keys of `present`."
            )
        values = {name: lower(name, params["parties"][name], x[name], key) for name in parties}
        return upper(params["head"], masked(values, present), key)

    def loss_fn(params: Tree, batch: Tree, key: jax.Array | None = None, real: jax.Array | None = None) -> jax.Array:
        if key is None:  # evaluation
            return criterion(apply_fn(params, batch, None, batch.get("present")), batch["y"])
        real = jnp.ones(batch["y"].shape[0], bool) if real is None else real
        knows = known(batch, key, real)
        values = {name: lower(name, params["parties"][name], batch[name], key, knows[name]) for name in parties}
        for name in values:
            if name != holder:
                values[name] = cross(rules, values[name], batch["y"], knows[name], border_key(name, key))
        return criterion(upper(params["head"], masked(values, knows), key, real), batch["y"])

    def send_fn(name: str, own: Tree, x: Tree, key: jax.Array) -> Tree:
        return rules.up(lower(name, own, x, key), jax.random.split(border_key(name, key))[0])

    def answer_fn(
        params: Tree, batch: Tree, messages: Mapping[str, Tree], key: jax.Array
    ) -> tuple[jax.Array, Tree, dict]:
        own = {"head": params["head"], "parties": {} if holder is None else {holder: params["parties"][holder]}}
        received = {name: compress.decode(message) for name, message in messages.items()}
        knows = known(batch, key, jnp.ones(batch["y"].shape[0], bool))

        def total(parts: tuple[Tree, dict[str, jax.Array]]) -> tuple[jax.Array, jax.Array, jax.Array]:
            own, received = parts
            values = received | {name: lower(name, part, batch[name], key) for name, part in own["parties"].items()}
            losses = criterion(upper(own["head"], masked(values, knows), key), batch["y"])
            return jnp.sum(losses, dtype=float), jnp.asarray(losses.size, float), losses

        (_, _, losses), (gradient, slopes) = tree._sum_and_gradient("answer", total)((own, received))
        slopes = jax.tree.map(lambda slope, x: slope.astype(x.dtype), slopes, received)
        down = {
            name: rules.down(slope, batch["y"], knows[name], jax.random.split(border_key(name, key))[1])
            for name, slope in slopes.items()
        }
        return losses, gradient, down

    def learn_fn(name: str, own: Tree, x: Tree, message: Tree, key: jax.Array, present: Any = True) -> Tree:
        slope = compress.decode(message)
        knows = known({"present": {name: present}}, key, jnp.ones(slope.shape[0], bool))[name]
        slope = jnp.where(knows[:, None], slope, 0.0)  # codes of 0 need not be 0

        def total(own: Tree) -> tuple[jax.Array, jax.Array]:
            return jnp.sum(tree.wide(lower(name, own, x, key)) * slope), jnp.asarray(slope.shape[0], float)

        return tree._sum_and_gradient("learn", total)(own)[1]

    def sent_fn(params: Tree, batch: Tree, key: jax.Array) -> dict:
        up = {name: send_fn(name, params["parties"][name], batch[name], key) for name in parties if name != holder}
        _, _, down = _running.as_step(answer_fn)(params, batch, up, key)
        return {name: {"up": up[name], "down": down[name]} for name in up}

    return Split(init_fn, apply_fn, loss_fn, sent_fn, send_fn, answer_fn, learn_fn, holder)


def run(network: Network, params: Tree, x: Tree, key: jax.Array | None, real: jax.Array | None) -> jax.Array:
    """A network's outputs; it is told which rows of a batch are real if it asks.

    Args:
      network: the network of a party, or the head.
      params: its parameters.
      x: its inputs, leaves [B, ...].
      key: the random key of a training step, or None in evaluation.
      real: [B] bool, False for padding rows; None if there are none.

    Returns:
      The result of `network.apply`.
    """
    if takes(network.apply, "real") and key is not None:
        rows = jax.tree.leaves(x)[0].shape[0]
        return network.apply(params, x, key, real=jnp.ones(rows, bool) if real is None else real)
    return network.apply(params, x, key)


def _folded(key: jax.Array | None, number: Any) -> Any:
    return None if key is None else jax.random.fold_in(key, number)


def flat_outputs(where: str, values: jax.Array) -> jax.Array:
    """The outputs of a party's network, which must be [B, H]."""
    if values.ndim != 2:
        raise ValueError(
            f"{where}: its network returns {list(values.shape)}; flatten the output to the shape [batch, features], as "
            "with x.reshape(len(x), -1)."
        )
    return values


def masked(values: Mapping[str, jax.Array], present: Mapping[str, Any] | None) -> dict[str, jax.Array]:
    """Zeros in place of the values of parties that do not know an example; True or False stand for all examples."""
    knows = {name: jnp.reshape(flags, (-1, 1)) for name, flags in (present or {}).items()}
    return {name: jnp.where(knows[name], x, 0.0) if name in knows else x for name, x in values.items()}


def taylor(predictions: jax.Array, y: jax.Array) -> jax.Array:
    """The logistic loss of two classes up to its second order, which needs sums and products only.

    Additively homomorphic encryption can compute its gradient (Hardy et al. 2017, arXiv:1711.10677, section 4).

    It is log 2 - z / 2 + z^2 / 8 for each example, with z the logit of the right class less that of the other.
    `predictions` [B, 2] are logits, and `y` [B] is 0 or 1, or -100 for no label, with loss 0.
    """
    y, missing = _labels.two("taylor", y)
    z = (2 * y - 1) * (predictions[:, 1] - predictions[:, 0])
    return jnp.where(missing, 0.0, jnp.log(2.0) - z / 2 + z**2 / 8)


def nbytes(net: Any, params: Tree, batch: Tree) -> dict[str, dict[str, int]]:
    """Bytes that cross in a training step, for each party: up to the label holder, and down to the party.

    Args:
      net: a network from `split` or `same_shape_parties`.
      params: its parameters.
      batch: the leaves that `net.loss` takes, as arrays or their shapes.

    Returns:
      A dict with the bytes `"up"` and `"down"` under the name of each party except the label holder.
    """
    shapes = jax.eval_shape(net.sent, params, batch, jax.random.key(0))
    return {name: {way: tree.nbytes(message) for way, message in ways.items()} for name, ways in shapes.items()}


class SameShapeParties(NamedTuple):
    """A network of parties with networks of the same shape; the batch is `{"x": [B, P, ...], "y": [B]}`."""

    init: Callable  # (key) -> {"parties": leaves [P, ...], "head": params}
    apply: Callable  # (params, x [B, P, ...], key=None) -> predictions [B, ...]; nothing is coded
    loss: Callable  # (params, batch, key, real) -> [B], for `jfed.local`
    sent: Callable  # (params, batch, key) -> {party: {"up": message, "down": message}}


@_explicit.takes_mesh
def same_shape_parties(
    network: Network,
    head: Network,
    *,
    parties: int,
    criterion: Callable = cross_entropy,
    crossing: Crossing | None = None,
    mesh: Mesh | None = None,
) -> SameShapeParties:
    """Cuts a network between parties that all run the same network, each with its own parameters and columns.

    It equals `split` with P such parties and a label holder without columns. All parties run as one batched program, or
    each on its own device; then only their outputs [B, P H] and gradients travel between devices.

    Args:
      network: the bottom model of each party, which returns [B, H].
      head: the label holder's top model, which takes the concatenated outputs, [B, P H].
      parties: the number of parties, P.
      criterion: `(predictions, y) -> [B]`; by default the loss of `models.cross_entropy`.
      crossing: rules for what parties send each other; by default they send activations and gradients unchanged.
      mesh: a mesh with an axis "party" whose length divides P. `init` then places each party's parameters on its
        device.

    Returns:
      A `SameShapeParties`, whose batches have the inputs `"x"`, [B, P, ...], and the labels `"y"`.

    >>> from jfed import models
    >>> net = same_shape_parties(models.mlp(3, 4), models.mlp(8, 2), parties=2)
    >>> jax.eval_shape(lambda key: net.apply(net.init(key), jnp.ones((5, 2, 3))), jax.random.key(0)).shape
    (5, 2)
    """
    _validate.at_least_one("same_shape_parties", "parties", parties, "it is the number of parties")
    if mesh is not None and parties % (devices := devices_along("same_shape_parties", mesh, "party")):
        raise ValueError(
            f"same_shape_parties(parties={parties}): the parties cannot be divided evenly among the {devices} devices "
            f"of the mesh. Use a multiple of {devices} parties, or a different mesh."
        )
    rules = Crossing() if crossing is None else crossing
    names = [str(i) for i in range(parties)]
    apart = split(dict.fromkeys(names, network), head, criterion=criterion, crossing=rules)

    def init_fn(key: jax.Array) -> dict:
        made = apart.init(key)
        own = jax.tree.map(lambda *leaves: jnp.stack(leaves), *(made["parties"][name] for name in names))
        if mesh is not None:
            own = jax.device_put(own, NamedSharding(_explicit.here(mesh), PartitionSpec("party")))
            made["head"] = jax.device_put(made["head"], NamedSharding(_explicit.here(mesh), PartitionSpec()))
        return {"parties": own, "head": made["head"]}

    def party(own: Tree, x: Tree, i: jax.Array, key: Any, y: Any, real: Any) -> jax.Array:
        """The outputs of party i; in training, which has labels `y`, as they cross."""
        values = run(network, own, x, _folded(key, 3 * i + 1), real)
        if y is None:
            return values
        return cross(rules, flat_outputs("same_shape_parties(network)", values), y, real, _folded(key, 3 * i + 2))

    def predict(params: Tree, x: Tree, key: Any, y: Any = None, real: Any = None) -> jax.Array:
        each = jax.vmap(party, in_axes=(0, 1, 0, None, None, None), out_axes=1)
        if mesh is not None:
            own, columns, all_ = PartitionSpec("party"), PartitionSpec(None, "party"), PartitionSpec()
            each = shard_map(mesh=mesh, in_specs=(own, columns, own, all_, all_, all_), out_specs=columns)(each)
        outputs = each(params["parties"], x, jnp.arange(parties), key, y, real)  # [B, P, H]
        return run(head, params["head"], outputs.reshape(outputs.shape[0], -1), _folded(key, 0), real)

    def loss_fn(params: Tree, batch: Tree, key: jax.Array | None = None, real: jax.Array | None = None) -> jax.Array:
        if key is None:  # evaluation
            return criterion(predict(params, batch["x"], None), batch["y"])
        real = jnp.ones(batch["y"].shape[0], bool) if real is None else real
        return criterion(predict(params, batch["x"], key, batch["y"], real), batch["y"])

    def sent_fn(params: Tree, batch: Tree, key: jax.Array) -> dict:
        own = {name: jax.tree.map(lambda x, i=i: x[i], params["parties"]) for i, name in enumerate(names)}
        columns = {name: jax.tree.map(lambda x, i=i: x[:, i], batch["x"]) for i, name in enumerate(names)}
        return apart.sent({"parties": own, "head": params["head"]}, columns | {"y": batch["y"]}, key)

    return SameShapeParties(init_fn, lambda params, x, key=None: predict(params, x, key), loss_fn, sent_fn)
