"""Writes codes of up to 8 bits in the fewest bytes, on the host: packed, entropy-coded, or as exceptions from one code.

The entropy coder is rANS (Duda 2013, arXiv:1311.2540), with many states in parallel for numpy. For 200,000 codes of
`qsgd(7)`, nearly all of them 0, it takes 1.4 % more bytes than the entropy. Of Python's own libraries zlib takes 45 %
more, bz2 24 %, lzma 60 %, and zlib's Huffman coder alone 370 %.
"""

import io
from typing import Any

import numpy as np

from jfed.compress import _groups
from jfed.compress.lossless import _codes

_PER_STATE = 600  # bytes written for each state of the entropy coder, whose overhead is 3 bytes
_CHUNK = 256  # steps whose frequencies are looked up together
_SCALE = 14  # bits of a symbol's frequency
_LOW = 2**16  # a state lies in [_LOW, 2^32)
_RAW, _ENTROPY, _SPLIT, _ELIAS = range(4)  # first byte: the form in which codes are written


def shorten(codes: np.ndarray, width: int, *, split: bool = True) -> bytes:
    """Writes codes [n] uint8 below 2^width in the shortest of several forms, after a byte for the form.

    Codes are packed or entropy-coded. If more than 15 of 16 are equal, only the others are written, with their
    positions.
    """
    n, raw = codes.size, bytes([_RAW]) + _groups.pack(codes, width, np).tobytes()
    if not n:
        return raw
    counts = np.bincount(codes, minlength=2**width)
    usual = int(np.argmax(counts))
    if split and 16 * counts[usual] > 15 * n:
        others = np.flatnonzero(codes != usual)
        head = bytes([_SPLIT, usual]) + varint(others.size) + _codes.golomb(others, n)
        return min(head + shorten(codes[others], width, split=False), raw, key=len)
    if entropy_nbytes(counts) + 1 > len(raw):
        return raw
    return min(bytes([_ENTROPY]) + _entropy(codes, counts), raw, key=len)


def shorten_levels(codes: np.ndarray, levels: int) -> bytes:
    """Writes codes of -levels to levels as QSGD: signs of the nonzeros, then their gaps and levels in omega codes."""
    signed = codes.astype(np.int64) - levels
    places = np.flatnonzero(signed)
    words = np.stack([np.diff(places, prepend=-1), np.abs(signed[places])], 1).reshape(-1)
    signs, coded = np.packbits(signed[places] < 0).tobytes(), _codes.elias_omega(words)
    return bytes([_ELIAS]) + varint(places.size) + varint(len(coded)) + signs + coded


def lengthen(stream: io.BytesIO, count: int, width: int, levels: int = 0) -> np.ndarray:
    """Inverts `shorten` and `shorten_levels`: reads codes [count] uint8."""
    (kind,) = stream.read(1)
    if kind == _RAW:
        return _groups.unpack(take(stream, _groups.nbytes(count, width)), width, np)[:count]
    if kind == _ENTROPY:
        return _read_entropy(stream, count, width)
    if kind == _SPLIT:
        codes = np.repeat(take(stream, 1), count)
        others = _codes.read_golomb(stream, read_varint(stream), count)
        codes[others] = lengthen(stream, others.size, width)
        return codes
    k, size = read_varint(stream), read_varint(stream)
    negative = np.unpackbits(take(stream, (k + 7) // 8), count=k)
    words = _codes.elias_omega_decode(stream.read(size), 2 * k)
    signed = np.zeros(count, np.int64)
    signed[np.cumsum(words[::2]) - 1] = np.where(negative, -words[1::2], words[1::2])
    return (signed + levels).astype(np.uint8)


def take(stream: io.BytesIO, size: int) -> np.ndarray:
    """Reads bytes, [size] uint8."""
    return np.frombuffer(stream.read(size), np.uint8)


def entropy_nbytes(counts: Any, xp: Any = np) -> Any:
    """Estimates the bytes of the entropy coder for symbols with counts [2^width]; `xp` is numpy or jax.numpy."""
    n = xp.maximum(xp.sum(counts), 1)
    share = counts * (2**_SCALE / n)
    frequency = xp.where(counts > 0, xp.maximum(xp.round(share), 1), 0)
    bits = xp.sum(counts * xp.log2(xp.maximum(xp.sum(frequency), 1) / xp.maximum(frequency, 1)))
    table = xp.sum(2 * xp.floor(xp.log2(frequency + 1)) + 1)
    states = xp.maximum(1, xp.round(bits / 8 / _PER_STATE))
    return 1 + xp.ceil(table / 8) + bits / 8 + 3 * states  # a state takes 4 bytes, which hold 8 of the bits


def varint(n: int) -> bytes:
    """Writes a whole number in bytes of 7 bits, the lowest first."""
    return bytes([n]) if n < 128 else bytes([n & 127 | 128]) + varint(n >> 7)


def read_varint(stream: io.BytesIO) -> int:
    """Inverts `varint`."""
    (byte,) = stream.read(1)
    return byte if byte < 128 else byte & 127 | read_varint(stream) << 7


def _entropy(symbols: np.ndarray, counts: np.ndarray) -> bytes:
    """Returns the number of states, the table of frequencies, the final states, and the words that states emitted."""
    frequency = _frequencies(counts)
    f = frequency.astype(np.uint64)
    full, rest = f << np.uint64(32 - _SCALE), np.uint64(2**_SCALE) - f
    begin = np.cumsum(f) - f
    lanes = max(1, round(float(entropy_nbytes(counts)) / _PER_STATE))
    rows = np.full((-(-symbols.size // lanes), lanes), np.argmax(frequency), np.uint8)
    rows.reshape(-1)[: symbols.size] = symbols
    shed, words = np.empty(rows.shape, bool), np.empty(rows.shape, np.uint16)
    x = np.full(lanes, _LOW, np.uint64)
    for last in range(len(rows), 0, -_CHUNK):  # backwards, since the decoder reads the last symbol first
        first = max(0, last - _CHUNK)
        s = rows[first:last]
        steps = zip(full[s], f[s], rest[s], begin[s], shed[first:last], words[first:last], strict=True)
        for full_t, f_t, rest_t, begin_t, shed_t, words_t in reversed(list(steps)):
            np.greater_equal(x, full_t, out=shed_t)
            words_t[:] = x  # the lowest bits
            x >>= shed_t.astype(np.uint64) << np.uint64(4)
            x += x // f_t * rest_t + begin_t  # = x // f 2^scale + x % f + begin
    head = varint(lanes) + _codes.elias_gamma(frequency + 1)
    return head + x.astype("<u4").tobytes() + words[shed].astype("<u2").tobytes()


def _read_entropy(stream: io.BytesIO, count: int, width: int) -> np.ndarray:
    lanes = read_varint(stream)
    data = memoryview(stream.getvalue())[stream.tell() :]
    table, at = _codes.read_elias_gamma(data[: 4 * 2**width], 2**width)
    frequency = table - 1
    symbol = np.repeat(np.arange(2**width, dtype=np.uint8), frequency)
    if symbol.size != 2**_SCALE:
        raise ValueError("decode(data): frequencies do not add up; the data are damaged, send them again.")
    f = frequency[symbol].astype(np.uint64)
    place = (np.arange(2**_SCALE) - (np.cumsum(frequency) - frequency)[symbol]).astype(np.uint64)
    rows = np.empty((-(-count // lanes), lanes), np.uint8)
    x = np.frombuffer(data[at : at + 4 * lanes], "<u4").astype(np.uint64)
    at += 4 * lanes
    words = np.frombuffer(data[at : at + (len(data) - at) // 2 * 2], "<u2").astype(np.uint64)
    taken = 0
    for t in range(len(rows)):
        slot = x & np.uint64(2**_SCALE - 1)
        rows[t] = symbol[slot]
        x = f[slot] * (x >> np.uint64(_SCALE)) + place[slot]
        low = np.flatnonzero(x < _LOW)
        if low.size:
            x[low] = (x[low] << np.uint64(16)) | words[taken : taken + low.size]
            taken += low.size
    stream.seek(at + 2 * taken, io.SEEK_CUR)
    return rows.reshape(-1)[:count]


def _frequencies(counts: np.ndarray) -> np.ndarray:
    """Scales counts to frequencies that add up to 2^_SCALE; no count above 0 becomes 0."""
    share = counts * (2**_SCALE / counts.sum())
    frequency = np.where(counts > 0, np.maximum(np.floor(share), 1), 0).astype(np.int64)
    short = 2**_SCALE - frequency.sum()
    if short > 0:
        frequency[np.argsort(frequency - share, kind="stable")[:short]] += 1
    for _ in range(-short):
        frequency[np.argmax(frequency)] -= 1
    return frequency
