"""A corpus as examples: windows of T tokens that do not overlap, each with the T tokens that follow its own.

The last windows of each client are held out. What is left of a client after its last whole window is not used.
"""

import dataclasses
import functools
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed.core import Population, Tree
from jfed.data._corpus._token_shards import Joined
from jfed.data.source import Source, _WithRows


@dataclasses.dataclass(frozen=True, eq=False)
class Windows:
    """The windows of N clients, which stay where the tokens are."""

    tokens: np.ndarray | Joined
    length: int  # T
    start: np.ndarray  # [N] int64, the first token of each client
    size: np.ndarray  # [N] int64, its number of windows

    @classmethod
    def of(cls, tokens: np.ndarray | Joined, bounds: np.ndarray, length: int) -> "Windows":
        """All windows of the clients between some bounds."""
        return cls(tokens, length, bounds[:-1], np.maximum(np.diff(bounds) - 1, 0) // length)

    def __len__(self) -> int:
        return int(self.size.sum())

    def of_clients(self, chosen: np.ndarray) -> "Windows":
        """Those of some clients."""
        return dataclasses.replace(self, start=self.start[chosen], size=self.size[chosen])

    def split(self, count: int) -> tuple["Windows", "Windows"]:
        """Holds out about so many windows, by the clients' sizes; each client keeps at least one."""
        spare = np.maximum(self.size - 1, 0)
        held = np.diff(np.cumsum(spare) * min(count, spare.sum()) // max(spare.sum(), 1), prepend=0)
        kept = dataclasses.replace(self, size=self.size - held)
        return kept, dataclasses.replace(self, start=self.start + kept.size * self.length, size=held)

    def divided(self, clients: int) -> "Windows":
        """The windows of a single client as consecutive parts for several."""
        bounds = np.arange(clients + 1, dtype=np.int64) * len(self) // clients
        return dataclasses.replace(self, start=self.start[0] + bounds[:-1] * self.length, size=np.diff(bounds))

    def first(self, count: int) -> "Windows":
        """At most so many of each client."""
        return dataclasses.replace(self, size=np.minimum(self.size, count))

    def population(self, most: int | None = None) -> Population:
        """Reads all windows, or at `most` so many at even distances."""
        count = min(len(self), most or len(self))
        rows = np.arange(count, dtype=np.int64) * len(self) // max(count, 1)
        size: Any = np.diff(np.searchsorted(rows, self._ends), prepend=0).astype(np.int32)
        examples = {name: x.astype(np.int32) for name, x in self.read(rows).items()}
        return Population(examples, size.cumsum(dtype=np.int32) - size, size)

    def read(self, rows: np.ndarray) -> dict[str, np.ndarray]:
        """The windows of some numbers, which count through all clients, in the dtype of the tokens."""
        owner = np.searchsorted(self._ends, rows, side="right")
        starts = self.start[owner] + (rows - self._ends[owner] + self.size[owner]) * self.length
        if isinstance(self.tokens, Joined):
            tokens = self.tokens.windows(starts, self.length + 1)
        else:
            tokens = np.lib.stride_tricks.sliding_window_view(self.tokens, self.length + 1)[starts]
        return {"x": tokens[:, :-1], "y": tokens[:, 1:]}

    @functools.cached_property
    def _ends(self) -> np.ndarray:
        return np.cumsum(self.size)

    def source(self) -> Source:
        """The windows as views of the tokens, in their dtype."""

        def load(client: int) -> Tree:
            if isinstance(self.tokens, Joined):
                return self.read(np.arange(self._ends[client] - self.size[client], self._ends[client]))
            own = self.tokens[self.start[client] :][: self.size[client] * self.length + 1]
            return {"x": own[:-1].reshape(-1, self.length), "y": own[1:].reshape(-1, self.length)}

        row = dict.fromkeys("xy", jax.ShapeDtypeStruct((self.length,), self.tokens.dtype))
        return Source(self.size.astype(np.int32), row, _WithRows(load, self.read))


class Text(NamedTuple):
    """What a comparison knows about a corpus."""

    train: Windows
    has_clients: bool
    is_in_memory: bool  # otherwise the training examples of the `Data` are only the first windows
    tested: int  # the most windows that an evaluation reads
    vocabulary: int
    largest: int  # token
    checksum: str
    tokenizer: str  # its name; "" for a file of tokens without one
    characters: str  # those of the tokenizer "characters"
    stated: int = 0  # the vocabulary that its files name, if they do
    validation: Windows | None = None  # a split beside those for training and testing
    shards: int = 0  # for training, if the names in a folder have told them from others
