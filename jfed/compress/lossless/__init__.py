"""Encodes messages losslessly in fewer bytes, on the host, for files and sockets.

Positions become Golomb codes, codes of up to 8 bits are entropy-coded if that is shorter, and empty slots of
`threshold` are omitted; floats are written unchanged. `estimated_nbytes` predicts the size inside a compiled program,
to within 0.3 % for messages of more than 3 kB.

The receiver decodes with a message of the same structure, so neither shapes nor settings are sent.

Sources: Golomb codes of Sattler et al. 2019 (arXiv:1903.02891); Elias codes of Alistarh et al. 2017
(arXiv:1610.02132); the entropy coder of Duda 2013 (arXiv:1311.2540).
"""

import io
import zlib
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from jfed.compress.lossless import _format
from jfed.compress.lossless._codes import (
    elias_gamma,
    elias_gamma_decode,
    elias_omega,
    elias_omega_decode,
    golomb,
    golomb_decode,
)
from jfed.compress.message import nodes
from jfed.core import Tree

__all__ = [
    "decode",
    "elias_gamma",
    "elias_gamma_decode",
    "elias_omega",
    "elias_omega_decode",
    "encode",
    "estimated_nbytes",
    "golomb",
    "golomb_decode",
]


def encode(message: Tree, *, levels: Literal["entropy", "elias"] = "entropy") -> bytes:
    """Encodes a message to bytes, which `decode` turns back into the same message, bit for bit.

    `message` is a compressor's message of one update, with or without `Encoded` nodes. The bytes are a checksum of 4
    bytes; Golomb codes of positions; packed codes, entropy-coded if that is shorter; codes of 8 and 16 bits the same
    way, byte by byte; all other arrays unchanged. If `vmap` batched the message, positions and packed codes are
    unchanged too.

    `levels` is the code for the levels of `qsgd` and `terngrad`. `"elias"` is QSGD's own: the gaps between nonzeros,
    their signs, and their levels in Elias' omega code. `"entropy"` is shorter from some dozens of bytes on.

    >>> from jfed import compress
    >>> largest = compress.ternary(0.01)
    >>> x = jax.random.normal(jax.random.key(0), (20_000,))
    >>> message, _ = largest.update(x, largest.init(x))
    >>> data = encode(message)
    >>> compress.nbytes(message), len(data)
    (404, 238)
    >>> bool(jnp.all(compress.decode(decode(data, message)) == compress.decode(message)))
    True
    """
    if levels not in ("entropy", "elias"):
        raise ValueError(f"encode(levels={levels!r}): it must be 'entropy' or 'elias'.")
    out: list[bytes] = []
    _format.through(message, _format.writer(out, levels == "elias"))
    body = b"".join(out)
    return zlib.crc32(body, _fingerprint(message)).to_bytes(4, "little") + body


def decode(data: bytes, like: Tree) -> Tree:
    """Decodes the bytes of `encode` to the message, with jax arrays, or numpy arrays if jax has no such dtype.

    `like` is a message of the same compressor for the same model; its arrays may be shapes from `jax.eval_shape`.

    Raises:
      ValueError: if the checksum is wrong: the data are damaged or truncated, or `like` has another structure.
    """
    body = bytes(data[4:])
    if zlib.crc32(body, _fingerprint(like)).to_bytes(4, "little") != data[:4]:
        raise ValueError(
            f"decode(data of {len(data)} bytes): the checksum is wrong, so the data are damaged or truncated, or "
            "`like` does not match them. Pass all bytes that encode returned, and as `like` a message of the same "
            "compressor and model."
        )
    return _format.through(like, _format.reader(io.BytesIO(body)))


def estimated_nbytes(message: Tree) -> jax.Array:
    """Predicts `len(encode(message))`, [] float32, inside a compiled program and under `vmap`.

    Golomb codes are counted exactly. Entropy-coded arrays are estimated by the entropy of their histogram and the
    coder's overhead. The error is at most 0.3 % for messages of more than 3 kB, and a dozen bytes for smaller ones with
    few arrays.

    >>> from jfed import compress
    >>> levels = compress.qsgd(7)
    >>> x = jax.random.normal(jax.random.key(0), (20_000,))
    >>> message, _ = levels.update(x, levels.init(x), key=jax.random.key(1))
    >>> abs(float(jax.jit(estimated_nbytes)(message)) / len(encode(message)) - 1) < 0.003
    True
    """
    sizes: list[Any] = [4]
    _format.through(message, _format.estimator(sizes))
    return sum((jnp.asarray(size, jnp.float32) for size in sizes), start=jnp.zeros((), jnp.float32))


def _fingerprint(message: Tree) -> int:
    """Returns a checksum of a message's structure, equal in all processes."""
    leaves = jax.tree_util.tree_leaves_with_path(message)
    parts = [f"{jax.tree_util.keystr(path)} {tuple(x.shape)} {np.dtype(x.dtype)}" for path, x in leaves]
    parts += [f"{node.decoder.name} {_plainly(node.decoder.settings)}" for node in nodes(message)]
    return zlib.crc32("; ".join(parts).encode())


def _plainly(setting: Any) -> str:
    """Returns a setting as text, without parts that differ between processes, such as a float's last digits."""
    if isinstance(setting, tuple):
        return f"({', '.join(_plainly(s) for s in setting)})"
    if isinstance(setting, float):
        return f"{setting:.5g}"
    return repr(setting) if setting is None or isinstance(setting, str | int) else type(setting).__name__
