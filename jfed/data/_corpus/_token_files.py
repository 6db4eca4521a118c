"""Maps and checks files of tokens: nanoGPT's raw integers, those with the header of llm.c, and NumPy's .npy."""

import codecs
import contextlib
import hashlib
import itertools
import json
import pickletools
import re
import tokenize
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from jfed import messages
from jfed._storage import _cache, _files
from jfed.data.download import with_progress

SMALL = 2**23  # bytes of a file, or characters, that stay in memory and leave nothing in the cache
_LFS_POINTER = b"version https://git-lfs"

_DTYPES = ("uint8", "uint16", "uint32", "int32", "int64")
_LARGEST = 2**21  # far above the vocabularies in use; two narrow tokens that are read as one exceed it
_BLOCK = 1_000_000  # tokens; checksums depend on it
_SAMPLE = 2**20  # bytes from which the integer type is judged
_HEADER = 1024  # bytes of llm.c, which start with three int32: a magic number, a version, and the number of tokens
_WIDTHS = {20240520: (2, 4), 20240801: (4,)}  # by magic numbers; forks write uint32 under that of GPT-2
_TOKENIZERS = {20240520: ("GPT-2's", 50257, 2), 20240801: ("Llama 3's", 128256, 4)}  # with their sizes and widths
_SAVE = "save the tokens with np.save('tokens.npy', tokens)"
_OTHER_FILES = {
    b"PK\3\4": f"a ZIP archive, as torch.save writes it; load it yourself, and {_SAVE}",
    b"\x80\x02\x8a\x0a": f"a pickle of torch.save; load it yourself, and {_SAVE}",
    b"\x80\x04\x95": f"a pickle; load it yourself, and {_SAVE}",
    b"\x80\x05\x95": f"a pickle; load it yourself, and {_SAVE}",
    b"\x1f\x8b\x08": "compressed by gzip; unpack it",
}


class Scan(NamedTuple):
    """The result of one pass over all tokens."""

    smallest: int
    largest: int
    digest: str

    def checksum(self, bounds: np.ndarray) -> str:
        """The checksum of the tokens together with the bounds of their clients."""
        return hashlib.sha256(self.digest.encode() + bounds.astype("<i8").tobytes()).hexdigest()


class Stated(NamedTuple):
    """The vocabulary that a file of tokens is said to have."""

    size: int
    evidence: str
    is_certain: bool  # forks of llm.c write the tokens of other vocabularies under its headers


def holds_tokens(path: Path) -> bool:
    """Whether a path is a .bin, a .npy of integers with one axis, or nanoGPT's folder with train.bin."""
    if path.is_dir():
        return (path / "train.bin").is_file()
    if path.suffix.lower() != ".npy":
        return path.suffix.lower() == ".bin"
    try:
        map_npy(path)
    except (OSError, ValueError):
        return False
    return True


def validation_file(path: Path) -> Path | None:
    """The val.bin in nanoGPT's folder or beside a train.bin, if there is one."""
    folder = path.parent if path.name == "train.bin" else path
    return folder / "val.bin" if (folder / "val.bin").is_file() else None


def read(path: Path, token_dtype: str | None) -> tuple[np.ndarray, Scan]:
    """Returns the checked tokens [N] of a path that `holds_tokens`, and their scan."""
    path = path / "train.bin" if path.is_dir() else path
    tokens: np.ndarray = mapped(path, token_dtype)
    if tokens.nbytes <= SMALL:
        tokens = np.array(tokens, tokens.dtype.newbyteorder("="))
    elif not tokens.dtype.isnative:
        raise ValueError(
            f"{path}: the tokens are stored in a byte order that differs from this machine's. Load them with np.load, "
            "and save them again with np.save(path, tokens.astype('uint32'))."
        )
    return tokens, checked(path, scan_file(path, tokens))


def mapped(path: Path, token_dtype: str | None) -> np.memmap:
    """Maps a file of at least one token."""
    if token_dtype is not None and token_dtype not in _DTYPES:
        raise ValueError(f"token_dtype={token_dtype!r}: token_dtype must be one of {', '.join(_DTYPES)}.")
    tokens: Any = _map(path, token_dtype)
    if not len(tokens):
        raise ValueError(f"{path}: it has no tokens; download the file again, or tokenise the corpus again.")
    return tokens


def checked(path: Path, result: Scan) -> Scan:
    """The scan of a file, unless it shows numbers that are no tokens."""
    if result.smallest < 0:
        raise ValueError(
            f"{path}: it has the negative token {result.smallest}, but token ids start at 0; save the tokens without "
            "padding or label masks."
        )
    if result.largest > _LARGEST:
        raise ValueError(
            f"{path}: it has the token id {result.largest}, above the limit of {_LARGEST}, so the file is probably "
            "damaged or read with the wrong dtype. Correct token_dtype, or tokenise the corpus again."
        )
    return result


def has_header(path: Path) -> bool:
    """Whether a file begins as those of llm.c do."""
    return path.is_file() and int.from_bytes(_files.part(path, 0, 4), "little") in _WIDTHS


def stated_vocabulary(path: Path) -> Stated | None:
    """What the header of llm.c, or nanoGPT's meta.pkl beside the file, says about the tokenizer that wrote it."""
    path = path / "train.bin" if path.is_dir() else path
    if has_header(path):
        magic, _, count = np.frombuffer(_files.part(path, 0, 12).ljust(12, b"\0"), "<i4").tolist()
        name, size, width = _TOKENIZERS[magic]
        return (
            Stated(size, f"its header indicates {name} tokenizer", False)
            if path.stat().st_size == _HEADER + count * width
            else None
        )
    meta = path.with_name("meta.pkl")
    if path.name not in ("train.bin", "val.bin") or not meta.is_file():
        return None
    with contextlib.suppress(ValueError):  # its operations are only listed, since loading would run them
        values = (value for code, value, _ in pickletools.genops(_files.part(meta, 0, 256)) if "PUT" not in code.name)
        after = itertools.dropwhile(lambda value: value != "vocab_size", values)
        size = next((value for value in after if isinstance(value, int)), 0)
        return Stated(size, f"according to the {meta.name} beside it", True) if size else None
    return None


def scan(tokens: np.ndarray) -> Scan:
    """Finds the range of the tokens, and a digest that does not depend on their integer type."""
    smallest = largest = int(tokens[0])
    digest = hashlib.sha256()
    starts = range(0, len(tokens), _BLOCK)
    for start in with_progress(starts, len(starts), "million tokens checked"):
        block = tokens[start : start + _BLOCK]
        smallest, largest = min(smallest, int(block.min())), max(largest, int(block.max()))
        narrow = block.astype("<u2" if largest < 2**16 else "<u4", copy=False)
        digest.update(zlib.crc32(narrow.data).to_bytes(4))  # SHA-256 of the tokens is several times slower
    return Scan(smallest, largest, digest.hexdigest())


def scan_file(path: Path, tokens: np.ndarray) -> Scan:
    """Scans the tokens of a file, unless that was done before."""
    return Scan(*remembered(path, f"scan of {tokens.dtype}", lambda: scan(tokens)))


def remembered(path: Path, what: str, compute: Callable[[], Any]) -> Any:
    """Computes a JSON value of a large file once, and again when the file has changed."""
    status = path.stat()
    if status.st_size <= SMALL:
        return compute()
    # Shards have one size, and `cp -p` may keep the mtime too; it cannot keep the ctime.
    identity = (what, str(path.resolve()), status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    key = hashlib.sha256(json.dumps(identity).encode()).hexdigest()
    if stored := _cache.read(key):
        return json.loads(stored)
    value = compute()
    _cache.write(key, json.dumps(value).encode())
    return value


def refuse_pointer(path: Path) -> None:
    """Raises a `ValueError` for the file that Git leaves in place of a large one."""
    if _files.part(path, 0, len(_LFS_POINTER)) == _LFS_POINTER:
        raise ValueError(f"{path}: this is a Git LFS pointer, not the data; download the file with `git lfs pull`.")


def map_npy(path: Path) -> np.ndarray:
    """Maps a .npy of integers with one axis, and raises a `ValueError` for any other."""
    try:
        tokens = np.lib.format.open_memmap(path, "r")
    except (ValueError, SyntaxError, tokenize.TokenError) as error:  # NumPy parses the header as Python
        raise ValueError(
            f"{path}: the file is cut short or is not an array of numbers; download it again, or {_SAVE}."
        ) from error
    if tokens.ndim != 1 or tokens.dtype.kind not in "iu":
        raise ValueError(
            f"{path}: it contains an array {tokens.dtype}{list(tokens.shape)}, but tokens must be integers with one "
            "axis; save a flat array of token ids."
        )
    return tokens


def _map(path: Path, token_dtype: str | None) -> np.ndarray:
    refuse_pointer(path)
    start, size = _files.part(path, 0, _SAMPLE), path.stat().st_size
    if not start:
        return np.empty(0, np.uint16)
    if start.startswith(np.lib.format.MAGIC_PREFIX):
        return map_npy(path)
    if widths := _WIDTHS.get(int.from_bytes(start[:4], "little")):
        count = int.from_bytes(start[8:12], "little")
        for width in widths:
            if size == _HEADER + count * width:
                return np.memmap(path, f"<u{width}", "r", _HEADER)
        raise ValueError(
            f"{path}: its header announces {count} tokens, which does not match its size of {size} bytes; the file is "
            "damaged, so download it again."
        )
    if token_dtype not in ("uint8", "uint16"):  # of these, any bytes may be tokens
        _refuse_other_file(path, start)
    return np.memmap(path, _checked_dtype(path, start, size, token_dtype), "r")


def _refuse_other_file(path: Path, start: bytes) -> None:
    for mark, what in _OTHER_FILES.items():
        if start.startswith(mark):
            raise ValueError(f"{path}: the file is {what}. If it does contain raw tokens, give token_dtype=uint16.")
    is_printable = not re.search(rb"[\x00-\x08\x0e-\x19]", start) and (start.isascii() or len(start) >= 128)
    if is_printable or start.startswith(codecs.BOM_UTF16_LE):
        raise ValueError(
            f"{path}: it holds text, not tokens; rename the file to .txt, or give token_dtype=uint8 to use its bytes "
            "as tokens."
        )


def _checked_dtype(path: Path, start: bytes, size: int, token_dtype: str | None) -> np.dtype:
    """The type of a file without a header. A declared one is refused only if it gives impossible tokens."""
    dtype, likely = np.dtype(token_dtype or "uint16").newbyteorder("<"), np.dtype(_likely_dtype(start))
    if size % dtype.itemsize:
        fitting = "uint8" if size % likely.itemsize else likely
        raise ValueError(
            f"{path}: its {size} bytes are not a whole number of {dtype.name} tokens; download the file again if it is "
            f"truncated, or give the right dtype, such as token_dtype={fitting}."
        )
    if likely.itemsize == dtype.itemsize:
        return dtype
    doubt = f"{path}: its tokens look like {likely}, not {dtype.name}"
    if token_dtype is None:
        raise ValueError(
            f"{doubt}; give token_dtype={likely}, or token_dtype=uint16 if you are sure that they are uint16."
        )
    if np.abs(np.frombuffer(start, dtype).astype(np.float64)).max() > _LARGEST:
        raise ValueError(f"{doubt}; give token_dtype={likely}.")
    if dtype.itemsize > 1:  # any bytes are tokens
        messages.note(f"{doubt}. They are still read as {dtype.name}, because token_dtype says so.")
    return dtype


def _likely_dtype(start: bytes) -> str:
    """Judges the type by the upper halves of wide integers, which are nearly zero, or -1 in negative ones."""
    halves = np.frombuffer(start, "<i2", len(start) // 8 * 4).astype(np.int32)
    if len(halves) < 8 or not halves.any():
        return "uint16"
    lower, upper = np.abs(halves[::2]).max(), np.abs(halves[1::2]).max()
    if upper <= _LARGEST >> 16 and lower > 64 * upper:
        if np.isin(halves[2::4], (0, -1)).all():
            return "int64"
        return "int32" if halves[1::2].min() < 0 else "uint32"
    # In a vocabulary of more than 256, about half of the lower bytes exceed 127.
    if start.isascii() and len(set(start)) > 2 and len(start) >= 1024 and np.mean(halves > 255) > 0.5:
        return "uint8"
    return "uint16"
