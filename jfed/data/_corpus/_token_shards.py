"""Several files of tokens as one sequence, which is read a window at a time.

If the files or a tokenizer state the vocabulary, a large corpus is not read before training: the ends of each shard
stand for it in the checksum, and each window is checked as it is read.
"""

import dataclasses
import functools
import hashlib
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from jfed.data._corpus import _token_files
from jfed.data._corpus._token_files import Scan
from jfed.data.download import with_progress

_IN_MEMORY = 2**24  # tokens
_SCANNED = 2**28  # tokens that are all read before training in any case
_END = 2**14  # tokens at each end of a shard that is not


class _Shard(NamedTuple):
    path: Path
    dtype: np.dtype
    offset: int  # in bytes, of its first token
    size: int


@dataclasses.dataclass(frozen=True, eq=False)
class Joined:
    """The tokens of some shards, end to end. It keeps no file open, of which a process may have only a thousand."""

    shards: Sequence[_Shard]
    vocabulary: int  # above all tokens
    dtype: np.dtype = np.dtype(np.int32)

    def __len__(self) -> int:
        return int(self._ends[-1])

    def windows(self, starts: np.ndarray, length: int) -> np.ndarray:
        """So many tokens from each start, [len(starts), length]; a window may run on into the next shard."""
        found = np.empty((len(starts), length), self.dtype)
        for row, start in zip(found, starts.tolist(), strict=True):
            filled = 0
            while filled < length:
                part = self._part(start + filled, length - filled)
                row[filled : filled + len(part)] = part
                filled += len(part)
        return found

    @functools.cached_property
    def _ends(self) -> np.ndarray:
        return np.cumsum([shard.size for shard in self.shards], dtype=np.int64)

    def _part(self, start: int, most: int) -> np.ndarray:
        number = int(np.searchsorted(self._ends, start, side="right"))
        shard, left = self.shards[number], int(self._ends[number]) - start
        count, offset = min(most, left), shard.offset + (shard.size - left) * shard.dtype.itemsize
        try:
            tokens = np.fromfile(shard.path, shard.dtype, count, offset=offset)
        except OSError as error:
            raise ValueError(
                f"{shard.path}: this shard cannot be read ({error.strerror}). Restore the file, and resume the run."
            ) from error
        if len(tokens) < count:
            raise ValueError(f"{shard.path}: this shard is truncated. Download it again, and resume the run.")
        if tokens.min() < 0 or tokens.max() >= self.vocabulary:
            raise ValueError(
                f"{shard.path}: this shard has a token outside the vocabulary of {self.vocabulary}, so it is damaged "
                "or comes from another tokenizer. Download or tokenise it again."
            )
        return tokens


def read(paths: Sequence[Path], token_dtype: str | None, vocabulary: int) -> tuple[np.ndarray | Joined, Scan]:
    """Returns the checked tokens of some files, and their scan; `vocabulary` is 0 if nothing states it."""
    shards = [_shard(path, token_dtype) for path in with_progress(paths, len(paths), "shards opened")]
    total = sum(shard.size for shard in shards)
    is_scanned = total <= _SCANNED or not vocabulary
    scans = [_scan(shard, whole=is_scanned) for shard in with_progress(shards, len(shards), "shards read")]
    for shard, scan in zip(shards, scans, strict=True):
        if not is_scanned and scan.largest >= vocabulary:
            raise ValueError(
                f"{shard.path}: it has the token {scan.largest}, outside the vocabulary of {vocabulary}. Give the "
                "tokenizer that produced this shard, or download the shard again if it is damaged."
            )
    largest = max(scan.largest for scan in scans) if is_scanned else vocabulary - 1
    joined = Joined(shards, largest + 1)
    if total <= _IN_MEMORY:
        tokens = joined.windows(np.zeros(1, np.int64), total)[0]
        return tokens, _token_files.scan(tokens)
    digest = hashlib.sha256(
        repr([(shard.size, scan.digest) for shard, scan in zip(shards, scans, strict=True)]).encode()
    )
    return joined, Scan(0, largest, digest.hexdigest())


def _shard(path: Path, token_dtype: str | None) -> _Shard:
    tokens = _token_files.mapped(path, token_dtype)
    return _Shard(path, tokens.dtype, tokens.offset, len(tokens))


def _scan(shard: _Shard, *, whole: bool) -> Scan:
    tokens = np.memmap(shard.path, shard.dtype, "r", shard.offset, (shard.size,))
    if whole:
        return _token_files.checked(shard.path, _token_files.scan_file(shard.path, tokens))
    return _token_files.checked(shard.path, _token_files.scan(np.concatenate([tokens[:_END], tokens[-_END:]])))
