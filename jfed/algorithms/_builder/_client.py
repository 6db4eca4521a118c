"""The client that `begin` and `up` of a method of `build` see, and the batches that it makes for them.

Notation: B examples in a batch, D features, K classes.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import compress, models, shuffle, tree
from jfed._base import _marks, _noise, _validate
from jfed._training import _keys, _labels, _linked, _secrets
from jfed._training._influence import OwnNoise, check_examples
from jfed.algorithms._builder._forward import Forward, Setting, masked
from jfed.algorithms._builder._phases import Phase, Trains, steps_of
from jfed.algorithms._builder._shares import Share
from jfed.algorithms._work import SENDS_MORE
from jfed.compress._scheduled import check_no_schedule
from jfed.compress.drawn import sender_for
from jfed.compress.words import link_of
from jfed.core import ClientWork, Cohort, Shared, Tree
from jfed.local import _keeping, _terms
from jfed.local.gradients import Batch, client_rows, num_batches, places

_CHUNK = 32  # examples of a pass that `Client.sum` computes at once
_OWN = 2**31 - 3  # the stream of a client's key that a method draws from; local steps fold in their numbers
_PHASES = 2**31 - 1  # the stream of that one from which further phases of training draw


class _WithoutExamples(Forward):
    """Zeros in the shapes of a classifier's results, for `init`, which sees no examples."""

    def __getitem__(self, name: Any) -> Tree:
        if name != "y":
            raise ValueError(
                f"{self._setting.where}(...): the function in client.sum reads batch[{name!r}], whose shape is unknown "
                "before the first round, but an uplink, aggregator, summation or keep_optimizer needs the shapes then. "
                "Use client.fold instead of client.sum."
            )
        return jnp.zeros(self.real.shape, jnp.int32)

    @property
    def indices(self) -> jax.Array:
        return jnp.zeros(self.real.shape, jnp.int32)

    @functools.cached_property
    def loss(self) -> jax.Array:
        return jnp.zeros(self.real.shape)

    @functools.cached_property
    def _pass(self) -> tuple[Any, jax.Array, None]:
        head = models.dense_head(self._setting.needed_model(), self.params)
        features = jnp.zeros((len(self.real), len(head.kernel)), head.kernel.dtype)
        return features, head(features), None


class _Hidden(Forward):
    """A batch of DP-SGD outside the clipping, of which only `params` and `step` may be read."""

    def __init__(self, setting: Setting, work: ClientWork, params: Tree):
        self._setting, self._work, self.params = setting, work, params

    def __getattr__(self, name: str) -> Any:
        if name in ("examples", "real", "key", "_indices"):
            check_examples(self._setting.where, self._work, "`after_step` reads the examples of its batch")
        raise AttributeError(name)


def of_step(
    setting: Setting, work: ClientWork, shared: Shared, client: Cohort, params: Tree, batch: Batch | None
) -> Forward:
    """The batch of a local step as `after_step` sees it; `batch` is None under DP-SGD."""
    if batch is None:
        return _Hidden(setting, work, params)
    return Forward(dataclasses.replace(setting, loss=_loss_of(setting.where, work, shared, client)), params, *batch)


class Client:
    """One client in one round, as `begin` and `up` see it.

    Its methods read all its examples, and only `train` augments them. DP-SGD does not cover that, so they refuse a work
    of `privacy.private_examples`.

    Attributes:
      id: [] int32, its row in the population.
      round: [] int32, rounds completed before this one.
      size: [] int32, the number of its examples.
      steps: [] int32, the local steps that it completes.
      key: for whatever the method draws; `begin` and `up` get the same.
      memory: what it remembers from its last round.
    """

    def __init__(
        self,
        setting: Setting,
        work: ClientWork,
        shared: Shared,
        client: Cohort,
        path_length: Tree = None,
        train: Callable | None = None,
    ):
        """Is called by `build`; `shared.examples` are None if only shapes are wanted.

        Args:
          setting: the model and the loss, which all batches of a method share.
          work: the local training routine.
          shared: what all clients of the round share, such as the global model.
          client: this client's row of the cohort.
          path_length: the value of `client.path_length`; None if it was not measured.
          train: `(shared, client, params, context, phase) -> (params, terms)`, the method's local training.
        """
        self._setting, self._work, self._shared, self._client = setting, work, shared, client
        self._path_length, self._train, self._phases = path_length, train, 0
        self._messages = 0
        self._log = _terms.Log()
        self.id, self.round, self.size, self.steps = client.ids, shared.round, client.size, client.steps
        self.key, self.memory = jax.random.fold_in(_keys.of_client(shared, client), _OWN), client.state

    @property
    def path_length(self) -> Tree:
        """In `up`, a number for each array of the model: how far a constant gradient of 1 would have moved it.

        For plain SGD this is the learning rate times the local steps; with momentum it is more.
        """
        if self._path_length is None:
            raise ValueError(
                f"{self._setting.where}: client.path_length is not available here. Pass path_length=True to `build` "
                "or server.train_clients, and read client.path_length only in `up`."
            )
        return self._path_length

    @property
    def common_key(self) -> jax.Array:
        """The `server.key` of this round, for coins that the server and all clients flip alike."""
        return _keys.common(_secrets.public(self._shared))

    def gradient(self, params: Tree, *, draw: jax.Array | int | None = None, context: Tree = ()) -> Tree:
        """Computes the gradient at another point, in a method of `build(gradients=)`.

        Args:
          params: the point.
          draw: by default a stochastic gradient has the batch of the round's first; each number draws another.
          context: what the method's `loss` gets.

        Returns:
          The mean gradient.
        """
        assert self._train is not None
        if self._work.remake is not None:
            raise ValueError(
                f"{self._setting.where}: client.gradient works only in a method made by build(local.gradient(loss), "
                "gradients=2). In a method with local steps, call jax.grad within client.fold instead."
            )
        check_examples(self._setting.where, self._work, "client.gradient reads the examples once more")
        if self._shared.examples is None:
            return params
        key = self._shared.key if draw is None else jax.random.fold_in(jax.random.fold_in(self.key, _PHASES), draw)
        return self._train(self._shared._replace(key=key), self._client, params, context, Phase())[0]

    def compress(self, compressor: optax.GradientTransformation | str | None, value: Tree) -> tuple[Tree, Tree]:
        """Returns the message of a value for `up` to send, and what the server will decode from it.

        The compressor has no state, and may be a name or None. Each call in `up` draws anew.
        """
        where = self._setting.where
        link = link_of(where, "uplink", "none" if compressor is None else compressor)
        state = link.init(value)
        OwnNoise.refuse_in(state, where, *SENDS_MORE)
        if jax.tree.leaves(state):
            raise ValueError(
                f"{where}(uplink=...): this compressor has a state, as error feedback does, but {where} needs a "
                "stateless one. Pass the compressor without error feedback, or use the method compressed_gd."
            )
        check_no_schedule(where, state, "Give the compressor a fixed fraction instead of a schedule")
        self._messages += 1
        key = jax.random.fold_in(_secrets.public(self._shared), _keys.UPLINK)
        key = jax.random.fold_in(key, _keys.UPLINK - self._messages)
        draws = {"key": jax.random.fold_in(key, self.id), "round": _noise.words(key)[0]}  # which differ by seed
        message, _ = link.update(value, state, self._shared.params, **draws, **sender_for(state, self.id))
        return message, compress.decode(message)

    def sum(self, function: Callable[[Forward], Tree], params: Tree = None) -> Tree:
        """Adds up `function(batch)`, leaves [B, ...], over the client's examples; `params` are in evaluation mode."""

        def of_batch(batch: Forward) -> Tree:
            rows = tree.wide(function(batch))
            if any(x.shape[:1] != batch.real.shape for x in jax.tree.leaves(rows)):
                raise ValueError(
                    f"{self._setting.where}: client.sum adds up the examples itself, so its function must return "
                    "arrays with one row for each example. In that function, leave out the sum over the batch."
                )
            return tree.total(tree.select(batch.real, rows, tree.zeros(rows)))

        return self._added(of_batch, params)

    def fold(
        self,
        function: Callable[[Tree, Forward], Tree],
        first: Tree,
        params: Tree = None,
        *,
        batch_size: int = _CHUNK,
        size: jax.Array | int | None = None,
        training: bool = False,
    ) -> Tree:
        """Passes a value through the client's batches, in the order of its first epoch.

        Args:
          function: `(value, batch) -> value`; it must leave out the rows where `batch.real` is False.
          first: the value before the first batch.
          params: the model of each batch.
          batch_size: examples in a batch, B.
          size: stops after so many examples; by default it takes all.
          training: whether batches are in training mode, with dropout and batch statistics.

        Returns:
          The value after the last batch.
        """
        self._check()
        if self._shared.examples is None:
            return first
        setting, client = self._with_loss(), self._client
        size = client.size if size is None else jnp.minimum(size, client.size)
        order = shuffle.draw(_keys.of_client(self._shared, client))

        def step(t: jax.Array, value: Tree) -> Tree:
            place, real = places(size, t, batch_size)
            examples = tree.take(self._shared.examples, client.start + shuffle.position(order, place, client.size))
            key = jax.random.fold_in(self.key, t) if training else None
            return function(value, Forward(setting, params, examples, real, key))

        return jax.lax.fori_loop(0, -(-size // batch_size), step, first)

    def of_nodes(self, function: Callable[[Forward], Tree], params: Tree) -> Tree:
        """Computes `function(batch)` for one batch of all the client's training nodes, in evaluation mode.

        The result has no shapes before the first round, so leave it out of `build(compressed=)`.
        """
        self._check()
        examples = self._shared.examples
        if examples is None:
            return ()
        if not _linked.are_nodes(examples):
            raise ValueError(
                f"{self._setting.where}: this method needs examples that are the nodes of a graph. Use a graph data "
                "set, such as cora, or a method for other data, such as fedamp."
            )
        row, real = client_rows(self._client, jnp.int32(0), _linked.at_once(examples, _CHUNK))
        return function(Forward(self._with_loss(), params, tree.take(examples, row), real, None))

    def train(
        self,
        params: Tree,
        context: Tree = (),
        *,
        steps: jax.Array | int | None = None,
        epochs: int | None = None,
        loss: Callable[[Forward, Tree], Any] | None = None,
        optimizer: optax.GradientTransformation | None = None,
        trains: Trains | None = None,
    ) -> Tree:
        """Runs another phase of local training, with a new state of its optimizer.

        It has the work's batch size and augmentation, and each call draws another order of the examples. The metrics
        `"loss"` and `"steps"` of a round, and simulated clocks, do not count it. Nor does the default message
        `first - last` hold it, so give an `up` if the server should get its change.

        Running statistics also move in frozen layers, as in PyTorch. A phase within a `lax.cond` or a loop of JAX logs
        no terms.

        Args:
          params: the parameters to start from; with a `loss` they may be any tree.
          context: what `loss`, `gradient_term` and `after_step` get in this phase.
          steps: the number of local steps; by default `client.steps`.
          epochs: passes over the client's examples, in place of `steps`.
          loss: `(batch, context) -> [B]`, in place of the method's `loss`, `gradient_term`, `after_step` and `trains`.
          optimizer: in place of the work's, with its clipping and weight decay.
          trains: `path -> bool`, whether a parameter is trained, such as `model.is_head`.

        Returns:
          The trained parameters.
        """
        assert self._train is not None
        where = self._setting.where
        check_examples(where, self._work, "client.train takes steps beyond the work's epochs")
        _keeping.refuse("a method that calls client.train", self._work)
        if self._shared.examples is None:
            return params
        self._phases += 1
        key = jax.random.fold_in(jax.random.fold_in(self.key, _PHASES), self._phases)
        steps = steps_of(f"{where}: client.train", self._work, self.size, steps, epochs)
        client = self._client if steps is None else self._client._replace(steps=steps)
        last, terms = self._train(
            self._shared._replace(key=key), client, params, context, Phase(loss, optimizer, trains)
        )
        self._log.add(terms)
        return last

    def label_counts(self, params: Tree) -> jax.Array:
        """Counts the client's examples of each class, [K] float; `params` only tell the number of classes."""
        return self._added(lambda batch: jnp.sum(_one_hot(batch), 0), params)

    def class_means(self, params: Tree) -> Share:
        """Computes the mean features [K, D] of each class under a model, with the counts [K] as their weights."""

        def of_batch(batch: Forward) -> tuple[jax.Array, jax.Array]:
            labels = _one_hot(batch)
            features = tree.wide(batch.features).reshape(len(labels), -1)
            return jnp.matmul(labels.T, features, precision="highest"), jnp.sum(labels, 0)

        total, counts = self._added(of_batch, params)
        return Share(tree.ratio(total, counts[:, None]), counts)

    def _added(self, of_batch: Callable[[Forward], Tree], params: Tree) -> Tree:
        """Adds up the results of batches in stored order."""
        self._check()
        if self._shared.examples is None:
            return of_batch(_WithoutExamples(self._setting, params, None, jnp.ones(_CHUNK, bool), None))
        setting, size = self._with_loss(), _linked.at_once(self._shared.examples, _CHUNK)

        def chunk(t: jax.Array) -> Tree:
            row, real = client_rows(self._client, t, size)
            return of_batch(Forward(setting, params, tree.take(self._shared.examples, row), real, None))

        nothing = tree.zeros(jax.eval_shape(chunk, jnp.int32(0)))
        chunks = num_batches(self.size, size)
        return jax.lax.fori_loop(0, chunks, lambda t, sums: jax.tree.map(jnp.add, sums, chunk(t)), nothing)

    def _check(self) -> None:
        check_examples(self._setting.where, self._work, "this method uses all examples of a client at once")

    def _with_loss(self) -> Setting:
        loss = loss_in(self._setting.where, self._work, self._shared, self._client)
        return Setting(self._setting.where, self._setting.model, loss)


def loss_in(where: str, work: ClientWork, shared: Shared, client: Cohort) -> Callable:
    """The loss of a work, which is found when it is first called, by a trace for these examples and parameters."""

    @functools.cache
    def found() -> Callable:
        return _loss_of(where, work, shared, client)

    def loss(params: Tree, examples: Tree, key: jax.Array | None, real: jax.Array) -> Any:
        told = {"real": real} if _validate.takes(found(), "real") else {}
        return found()(params, examples, key, **told)

    return _marks.add(loss, made_of=_marks.Loss(masks=lambda logits, examples: masked(found(), logits, examples)))


def _one_hot(batch: Forward) -> jax.Array:
    """A row [K] for each label of a batch; it is 0 for rows that are not real, and where there is no label."""
    _labels.check_classes(batch._setting.where, batch.logits, batch["y"])
    labels = jax.nn.one_hot(batch["y"], batch.logits.shape[-1])
    return tree.select(batch.real, labels, jnp.zeros_like(labels)).reshape(-1, labels.shape[-1])


def _loss_of(where: str, work: ClientWork, shared: Shared, client: Cohort) -> Callable:
    """The loss of a work, which it hands to an objective."""
    found = []

    def objective(loss: Callable, shared: Shared, params: Tree, batch: Batch) -> jax.Array:
        found.append(loss)
        return jnp.zeros(batch.real.shape)

    if work.whole is not None:
        floats = jax.tree.map(lambda x: x if jnp.issubdtype(jnp.result_type(x), jnp.inexact) else None, shared.params)
        seen = shared._replace(params=floats, objective=jax.tree_util.Partial(objective))
        jax.eval_shape(work.whole, seen, client, floats)  # a question may get whole numbers, which have no gradient
    if not found:
        raise ValueError(no_loss(where))
    return found[0]


def no_loss(where: str) -> str:
    """The error for a work that does not hand its loss to an objective."""
    return (
        f"{where}(work): this work has no loss that a method can change. Make the work with local.sgd or "
        "local.full_batch."
    )
