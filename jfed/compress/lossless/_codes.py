"""Codes of numbers on the host: Golomb and Elias codes, and codes of up to 8 bits in the fewest bytes.

Code words are written and read by whole-array operations. Only the starts of Elias words are found one after another,
since each word determines where the next begins.

Codes of up to 8 bits are packed, entropy-coded, or written as exceptions from one code.
The entropy coder is rANS (Duda 2013, arXiv:1311.2540), with many states in parallel for numpy. For 200,000 codes of
`qsgd(7)`, nearly all of them 0, it takes 1.4 % more bytes than the entropy. Of Python's own libraries zlib takes 45 %
more, bz2 24 %, lzma 60 %, and zlib's Huffman coder alone 370 %.

Notation: d numbers, k of them kept, p = k / d, b the bits of a Golomb code's remainder.
"""

import io
import math
from typing import Any

import numpy as np

from jfed.compress import _groups


def golomb(positions: Any, d: int) -> bytes:
    """Encodes ascending positions in [0, d) by Golomb codes of the gaps between them; `golomb_decode` needs k and d.

    This is the code of sparse ternary compression (Sattler et al. 2019, arXiv:1903.02891): a gap's quotient by 2^b in
    unary, its remainder in b bits. Here all quotients precede all remainders. A position takes
    b + 1 / (1 - (1-p)^(2^b)) bits on average if all sets of k positions are equally likely.

    >>> coded = golomb([3, 40, 41], 64)
    >>> len(coded), golomb_decode(coded, 3, 64).tolist()
    (3, [3, 40, 41])
    """
    positions = np.asarray(positions, np.int64)
    gaps = np.diff(positions, prepend=-1) - 1
    if positions.size and (gaps.min() < 0 or positions[-1] >= d):
        raise ValueError(
            f"golomb(positions, d={d}): positions must be strictly increasing and lie in [0, {d}). Sort them, remove "
            "duplicates, and give a d above the largest position."
        )
    b = int(golomb_parameter(positions.size / max(d, 1)))
    ends = np.cumsum((gaps >> b) + 1)
    unary = np.zeros(ends[-1] if ends.size else 0, np.uint8)
    unary[ends - 1] = 1
    return np.packbits(np.concatenate([unary, _bits(gaps & (2**b - 1), b)])).tobytes()


def golomb_decode(data: bytes, count: int, d: int) -> np.ndarray:
    """Decodes the bytes of `golomb` to [count] int64 positions; truncated data raise a `ValueError`.

    Args:
      data: the bytes that `golomb` returned.
      count: the number of encoded positions, k.
      d: the length of the vector, as it was given to `golomb`.

    Returns:
      The positions in [0, d), in ascending order.
    """
    return read_golomb(io.BytesIO(data), count, d)


def read_golomb(stream: io.BytesIO, count: int, d: int) -> np.ndarray:
    """Reads positions as `golomb_decode`."""
    b = int(golomb_parameter(count / max(d, 1)))
    data = stream.read(((max(d - count, 0) >> b) + count * (b + 1) + 7) // 8)  # as many as the longest codes take
    bits = np.unpackbits(np.frombuffer(data, np.uint8))
    ends = np.flatnonzero(bits)[:count]
    begin = int(ends[-1]) + 1 if ends.size else 0
    if ends.size < count or bits.size < begin + count * b:
        raise _short("golomb_decode", data)
    gaps = ((np.diff(ends, prepend=-1) - 1) << b) + _numbers(bits[begin : begin + count * b], b, count)
    stream.seek((begin + count * b + 7) // 8 - len(data), io.SEEK_CUR)
    return np.cumsum(gaps + 1) - 1


def golomb_parameter(p: Any, xp: Any = np) -> Any:
    """Returns the b of the shortest codes, max(0, 1 + floor(log2(log(phi - 1) / log(1 - p)))); phi is the golden ratio.

    >>> [int(golomb_parameter(p)) for p in (0.1, 0.01, 0.001)]
    [3, 6, 9]
    """
    p = xp.clip(p, 1e-10, 0.999)
    return xp.maximum(1 + xp.floor(xp.log2(math.log((math.sqrt(5) - 1) / 2) / xp.log1p(-p))), 0)


def elias_gamma(values: Any) -> bytes:
    """Encodes numbers in [1, 2^32) in Elias' gamma code: n - 1 zeros, then the n bits of the number (Elias 1975).

    >>> elias_gamma([1, 2, 5])[0]  # 1, 010 and the first four bits of 00101
    162
    """
    values = _positive("elias_gamma", values)
    return _joined(values.astype(np.uint64), 2 * _log2(values) + 1)


def elias_gamma_decode(data: bytes, count: int) -> np.ndarray:
    """Decodes the bytes of `elias_gamma` to [count] int64; truncated data raise a `ValueError`."""
    return read_elias_gamma(data, count)[0]


def read_elias_gamma(data: bytes | memoryview, count: int) -> tuple[np.ndarray, int]:
    """Decodes as `elias_gamma_decode`, and returns the number of bytes read as well."""
    bits, window = _windows(data)
    place = np.where(bits == 1, np.arange(bits.size), bits.size)
    first = np.minimum.accumulate(place[::-1])[::-1]  # the next 1 from each bit on
    zeros = first - np.arange(bits.size)
    begins, end = _words("elias_gamma_decode", data, zeros * 2 + 1, count)
    return _read(window, first[begins], zeros[begins] + 1), (end + 7) // 8


def elias_omega(values: Any) -> bytes:
    """Encodes numbers in [1, 2^32) in Elias' omega code: recursively, a number's length before its bits (Elias 1975).

    QSGD uses it (Alistarh et al. 2017, arXiv:1610.02132).

    >>> elias_omega([1, 2, 5])[0]  # 0, 100 and the first four bits of 101010
    74
    """
    left = _positive("elias_omega", values)
    codes, lengths = np.zeros(left.shape, np.uint64), np.ones(left.shape, np.int64)
    while np.any(more := left > 1):
        size = _log2(left)
        codes = np.where(more, codes | (left.astype(np.uint64) << lengths.astype(np.uint64)), codes)
        lengths = np.where(more, lengths + size + 1, lengths)
        left = np.where(more, size, left)
    return _joined(codes, lengths)


def elias_omega_decode(data: bytes | memoryview, count: int) -> np.ndarray:
    """Decodes the bytes of `elias_omega` to [count] int64; truncated data raise a `ValueError`."""
    bits, window = _windows(data)
    # Decodes a word from every bit on; the bits where words really begin are found afterwards.
    value, end = np.ones(bits.size, np.int64), np.arange(bits.size)
    going = np.flatnonzero(bits)
    while going.size:
        size = np.minimum(value[going] + 1, 33)  # longer ones cannot be code words
        value[going] = _read(window, end[going], size)
        end[going] = end[going] + size
        going = going[end[going] < bits.size]
        going = going[bits[end[going]] == 1]
    begins, _ = _words("elias_omega_decode", data, end + 1 - np.arange(bits.size), count)
    return value[begins]


def _bits(values: np.ndarray, width: int) -> np.ndarray:
    """Returns the bits [n width] of numbers [n], the highest bit first."""
    return ((values[:, None] >> np.arange(width - 1, -1, -1)) & 1).astype(np.uint8).reshape(-1)


def _numbers(bits: np.ndarray, width: int, count: int) -> np.ndarray:
    return bits.reshape(count, width) @ (1 << np.arange(width - 1, -1, -1, dtype=np.int64))


def _joined(codes: np.ndarray, lengths: np.ndarray) -> bytes:
    """Concatenates code words of different lengths."""
    ends = np.cumsum(lengths)
    left = np.repeat(ends, lengths) - 1 - np.arange(ends[-1] if ends.size else 0)  # bits of the word still to come
    return np.packbits((np.repeat(codes, lengths) >> left.astype(np.uint64)) & np.uint64(1) == 1).tobytes()


def _windows(data: bytes | memoryview) -> tuple[np.ndarray, np.ndarray]:
    """Returns the bits [8 n], and the 64 bits that begin at each byte [n + 8], with zeros after the end."""
    raw = np.frombuffer(data, np.uint8)
    window = np.lib.stride_tricks.sliding_window_view(np.pad(raw, (0, 15)), 8).copy().view(">u8")[:, 0]
    return np.unpackbits(raw), window.astype(np.uint64)


def _read(window: np.ndarray, at: np.ndarray, size: np.ndarray) -> np.ndarray:
    """Reads numbers of `size` bits, at most 57, that begin at bit `at`."""
    word = window[np.minimum(at >> 3, window.size - 1)] << (at & 7).astype(np.uint64)
    return (word >> (64 - np.minimum(size, 57)).astype(np.uint64)).astype(np.int64)


def _words(where: str, data: bytes | memoryview, lengths: np.ndarray, count: int) -> tuple[np.ndarray, int]:
    """Returns where each of `count` words begins, and the last ends, given the length of a word at every bit."""
    steps, begins, at = lengths.tolist(), [], 0
    for _ in range(count):
        if at >= len(steps):
            raise _short(where, data)
        begins.append(at)
        at += steps[at]
    if at > len(steps):
        raise _short(where, data)
    return np.asarray(begins, np.int64), at


def _log2(values: np.ndarray) -> np.ndarray:
    """Returns the logarithm rounded down."""
    return np.frexp(values.astype(np.float64))[1].astype(np.int64) - 1


def _positive(where: str, values: Any) -> np.ndarray:
    values = np.asarray(values, np.int64).reshape(-1)
    if values.size and (values.min() < 1 or values.max() >= 2**32):
        raise ValueError(
            f"{where}(values): this code can only encode values from 1 to 2^32 - 1. Shift the values into that range "
            "(add 1 if there are zeros)."
        )
    return values


def _short(where: str, data: bytes | memoryview) -> ValueError:
    return ValueError(
        f"{where}(data of {len(data)} bytes): the data end before all values are decoded. Pass all the bytes that the "
        "encoder returned, and the same number of values."
    )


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
        head = bytes([_SPLIT, usual]) + varint(others.size) + golomb(others, n)
        return min(head + shorten(codes[others], width, split=False), raw, key=len)
    if entropy_nbytes(counts) + 1 > len(raw):
        return raw
    return min(bytes([_ENTROPY]) + _entropy(codes, counts), raw, key=len)


def shorten_levels(codes: np.ndarray, levels: int) -> bytes:
    """Writes codes of -levels to levels as QSGD: signs of the nonzeros, then their gaps and levels in omega codes."""
    signed = codes.astype(np.int64) - levels
    places = np.flatnonzero(signed)
    words = np.stack([np.diff(places, prepend=-1), np.abs(signed[places])], 1).reshape(-1)
    signs, coded = np.packbits(signed[places] < 0).tobytes(), elias_omega(words)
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
        others = read_golomb(stream, read_varint(stream), count)
        codes[others] = lengthen(stream, others.size, width)
        return codes
    k, size = read_varint(stream), read_varint(stream)
    negative = np.unpackbits(take(stream, (k + 7) // 8), count=k)
    words = elias_omega_decode(stream.read(size), 2 * k)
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
    head = varint(lanes) + elias_gamma(frequency + 1)
    return head + x.astype("<u4").tobytes() + words[shed].astype("<u2").tobytes()


def _read_entropy(stream: io.BytesIO, count: int, width: int) -> np.ndarray:
    lanes = read_varint(stream)
    data = memoryview(stream.getvalue())[stream.tell() :]
    table, at = read_elias_gamma(data[: 4 * 2**width], 2**width)
    frequency = table - 1
    symbol = np.repeat(np.arange(2**width, dtype=np.uint8), frequency)
    if symbol.size != 2**_SCALE:
        raise ValueError(
            "decode(data): the data are damaged, since the frequency table of their entropy code is invalid. Encode "
            "and send the message again."
        )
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
