"""Which examples a local step of `local.sgd` reads: shuffled or stored epochs, whole batches only, or given batches.

Notation: T rounds, N clients, S local steps, B examples in a batch.
"""

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import shuffle
from jfed._base import _validate
from jfed.core import Cohort, Shared, Tree
from jfed.local.gradients import num_batches, places

_FORM = (
    "batches must be a list of rounds, each a dict from a client to its batches of example indices, as in "
    "[{0: [[4, 1], [3, 0]], 2: [[1, 0]]}]"
)


@dataclasses.dataclass(frozen=True, eq=False)
class Batching:
    """How a client's examples are cut into batches.

    Attributes:
      size: B.
      drop_last: whether an epoch leaves out the examples that fill no whole batch.
      shuffle: whether each epoch has a random order.
      given: [T, N, S, B] int32, from `table_of`; it replaces the order wherever it has batches.
    """

    size: int
    drop_last: bool = False
    shuffle: bool = True
    given: np.ndarray | None = None

    @property
    def is_plain(self) -> bool:
        """Whether each epoch visits all examples in a random order, as the accounting of DP-SGD assumes."""
        return self.shuffle and not self.drop_last and self.given is None

    def in_epoch(self, examples: jax.Array) -> jax.Array:
        """The batches of an epoch; at least 1, since it divides."""
        return jnp.maximum(examples // self.size, 1) if self.drop_last else num_batches(examples, self.size)

    def visits(self, examples: jax.Array) -> jax.Array:
        """The examples that an epoch reads."""
        if not self.drop_last:
            return examples
        return jnp.where(examples < self.size, examples, examples - examples % self.size)

    def steps(self, examples: jax.Array, epochs: int) -> jax.Array:
        """The local steps of so many epochs; with `drop_last`, a client of less than a batch takes none."""
        return epochs * (examples // self.size if self.drop_last else num_batches(examples, self.size))

    def places(
        self, shared: Shared, client: Cohort, words: Tree, t: jax.Array, batches: jax.Array, epoch: jax.Array
    ) -> tuple[jax.Array, jax.Array]:
        """The places [B] among the client's examples that step t reads, and which of them are real."""
        place, real = places(client.size, t % batches, self.size)
        if self.shuffle:
            place = shuffle.position(words, place, client.size, epoch=epoch)
        if self.given is None or shared.at_server is not None:
            return place, real
        own = jnp.asarray(self.given).at[shared.round, client.ids].get(mode="fill", fill_value=-1)
        count = jnp.sum(own[:, 0] >= 0)
        given = own[t % jnp.maximum(count, 1)]
        within = jnp.clip(given, 0, jnp.maximum(client.size - 1, 0))  # never the examples of another client
        return jnp.where(count > 0, within, place), jnp.where(count > 0, given >= 0, real)


def table_of(where: str, batches: Any, batch_size: int | None = None) -> np.ndarray:
    """Lays out given batches as one array [T, N, S, B], which -1 fills; such an array may be given too.

    Args:
      where: the function that has got them, for errors.
      batches: `batches[round][client][step]` has the places of a batch among the client's examples.
      batch_size: B; by default the length of the longest batch.

    Returns:
      The array.
    """
    try:
        listed = {place: batch for place, batch in _listed(batches) if batch.size}
    except (TypeError, ValueError):
        listed = {}
    if not listed:
        raise ValueError(f"{where}(batches={_validate.shown(batches)}): {_FORM}.")
    longest = max(map(len, listed.values()))
    if batch_size is not None and longest > batch_size:
        raise ValueError(
            f"{where}(batch_size={batch_size}): the longest batch in `batches` has {longest} examples, more than "
            f"batch_size. Use batch_size={longest}."
        )
    table = np.full((*np.max(list(listed), 0) + 1, batch_size or longest), -1, np.int32)
    for place, batch in listed.items():
        table[place][: len(batch)] = batch
    return table


def _listed(batches: Any) -> Iterator[tuple[tuple[int, int, int], np.ndarray]]:
    """Each batch with its round, client and step; JSON has made texts of the keys of a dict."""
    for round, clients in enumerate(batches):
        for client, steps in clients.items() if isinstance(clients, Mapping) else enumerate(clients):
            for step, batch in enumerate(() if steps is None else steps):
                batch = np.asarray(batch)
                if batch.ndim != 1 or (batch.size and batch.dtype.kind not in "iu") or int(client) < 0:
                    raise ValueError(_FORM)
                yield (round, int(client), step), batch[batch >= 0]
