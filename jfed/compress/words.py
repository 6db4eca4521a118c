"""Compressors by name, as in "top_k:0.01+quantize:4+error_feedback"."""

import ast
import difflib
import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import optax

from jfed._base import _origins
from jfed._training import _optimizer
from jfed.compress.count_sketch import count_sketch
from jfed.compress.drawn import by_round_key, perm_k, rand_k
from jfed.compress.feedback import error_feedback, momentum_correction
from jfed.compress.floats import e3m0, low_precision, natural
from jfed.compress.message import over_tree
from jfed.compress.power_sgd import power_sgd
from jfed.compress.quantize import bin_means, qsgd, quantize, terngrad
from jfed.compress.rotate import drive, eden, rotate
from jfed.compress.sign import scaled_sign, sign
from jfed.compress.sparse import random_k, ternary, threshold, top_k


class Named(NamedTuple):
    """A compressor that has a name."""

    function: Callable
    usual: str = ""  # arguments with which it works
    constant: str = "no bound"  # for d numbers
    as_contraction: Mapping[str, str] = {}  # its defaults under error feedback
    shares: bool = False  # it draws by the number of the round, which is the same in all seeds

    @property
    def example(self) -> str:
        """A text that names it."""
        return f"{self.function.__name__}:{self.usual}".rstrip(":")


_ROWS = (
    Named(top_k, "0.01", "delta = k/d"),
    Named(rand_k, "0.01", "omega = d/k - 1", {"scale": "none"}),
    Named(perm_k, "", "omega = d/k - 1 with k = ceil(d/n)"),
    Named(random_k, "0.01", "omega = d/k - 1, also of the mean", {"scale": "none"}, shares=True),
    Named(threshold, "0.1,capacity=0.01"),
    Named(ternary, "0.01", "delta = 1/d"),
    Named(quantize, "4", "omega = d / (2 (2^b - 1)^2)", {"rounding": "nearest"}),
    Named(qsgd, "7", "omega = min(d/s^2, sqrt(d)/s)"),
    Named(terngrad, "", "omega = (sqrt(d) - 1)/2"),
    Named(natural, "", "omega = 1/8"),
    Named(bin_means, "2", "delta = 1/d"),
    Named(low_precision, "bfloat16", "delta = 1 - (unit roundoff)^2 - d (underflow)^2"),
    Named(e3m0, "", "delta = max(8/9 - d/128^2, 1/d)"),
    Named(sign),
    Named(scaled_sign, "", "delta = 1/d"),
    Named(rotate, "", "exact", shares=True),
    Named(drive, "", "omega tends to 0.571 in long blocks, but has no bound"),
    Named(eden, "2"),
    Named(power_sgd, "2"),
    Named(count_sketch, "3,100"),
)
LINKS = {row.function.__name__: row for row in _ROWS}
WRAPPERS: dict[str, Callable] = {one.__name__: one for one in (over_tree, error_feedback, momentum_correction)}
"""These stand around all links of a text, wherever it names them; the first is innermost."""

_ALIASES = {"topk": "top_k", "randk": "rand_k", "permk": "perm_k", "quantise": "quantize", "ef": "error_feedback"}


@_origins.recorded
def named(text: str, *, num_clients: int | None = None, contraction: bool = False) -> optax.GradientTransformation:
    """Makes the compressor that a text names; `jfed list compressors` shows the names.

    Arguments follow a colon, and + joins links in their order. `error_feedback`, `momentum_correction` and `over_tree`
    stand around all links. For `top_k`, `rand_k` and `random_k` a whole number is k, and one with a point is k / d.

    With `rand_k` each sender draws its own coordinates, with `perm_k` they share out a permutation, and with `random_k`
    all take the same. Only the first two lose variance in the mean.

    Args:
      text: such as "top_k:10+quantize:4+error_feedback", or "none".
      num_clients: the number of senders, for `perm_k`.
      contraction: whether sparsifiers do not scale and `quantize` rounds to the nearest level, unless the text says
        otherwise. Error feedback implies it.

    Returns:
      An optax transform.

    >>> import jax.numpy as jnp
    >>> from jfed import compress
    >>> link, x = named("top_k:1+error_feedback"), jnp.array([1.0, -3.0])
    >>> print(compress.decode(link.update(x, link.init(x))[0]))
    [ 0. -3.]
    """
    if text.strip().lower() == "none":
        return optax.with_extra_args_support(optax.identity())
    return chained(text, [text], num_clients=num_clients, contraction=contraction)


def chained(
    text: str, parts: Sequence[optax.GradientTransformation | str], *, num_clients: int | None, contraction: bool
) -> optax.GradientTransformation:
    """Like `named`, for a text of which some links are made already.

    Args:
      text: the whole, for errors.
      parts: words and transforms, in their order.
      num_clients: as in `named`.
      contraction: as in `named`.

    Returns:
      An optax transform.
    """
    words: list[_Word] = []
    for part in parts:
        if isinstance(part, str):
            words += [_parsed(text, word) for word in re.split(r"\+(?!\d)", part)]  # not at the + of 1e+3
        else:
            words.append(_Word("", [], {}, made=part))
    wrappers = [word for name in WRAPPERS for word in words if word.name == name]
    contraction = contraction or any(word.name != "over_tree" for word in wrappers)
    links = [word.made or _link(text, word, num_clients, contraction) for word in words if word.name not in WRAPPERS]
    if not links:
        raise ValueError(
            f"compressor {text!r}: it only wraps a compressor, and compresses nothing by itself. Add a compressor, as "
            f"in top_k:0.01+{text}"
        )
    whole = links[0] if len(links) == 1 else optax.chain(*links)
    for word in wrappers:
        whole = _called(text, word.name, WRAPPERS[word.name], [whole, *word.unnamed], word.named)
    return whole


def link_of(where: str, name: str, given: Any, **options: Any) -> optax.GradientTransformationExtraArgs:
    """Checks an argument that is a compressor or names one.

    Args:
      where: the function, for errors.
      name: of its argument.
      given: the value.
      **options: those of `named`.

    Returns:
      A transform that takes extra arguments.
    """
    return _optimizer.transform_of(where, name, named(given, **options) if isinstance(given, str) else given)


def is_name(name: str) -> bool:
    """Whether a compressor or a wrapper has this name."""
    return _usual(name) in LINKS.keys() | WRAPPERS.keys()


def _usual(name: str) -> str:
    name = name.strip().lower().replace("-", "_")
    return _ALIASES.get(name, name)


class _Word(NamedTuple):
    name: str
    unnamed: list[Any]
    named: dict[str, Any]
    made: optax.GradientTransformation | None = None


def _parsed(text: str, word: str) -> _Word:
    name, _, arguments = word.partition(":")
    name = _usual(name)
    if not is_name(name):
        close = difflib.get_close_matches(name, [*LINKS, *WRAPPERS], n=1)
        fix = f"Do you mean {close[0]}?" if close else "Run `jfed list compressors` to see all names."
        raise ValueError(f"compressor {text!r}: there is no compressor named {name!r}. {fix}")
    pairs = [part.rpartition("=") for part in arguments.split(",") if part.strip()]
    unnamed = [_literal(value) for key, _, value in pairs if not key]
    return _Word(name, unnamed, {key.strip(): _literal(value) for key, _, value in pairs if key})


def _literal(text: str) -> Any:
    text = text.strip()
    try:
        return ast.literal_eval(text.title() if text.lower() in ("true", "false") else text)
    except (ValueError, SyntaxError):
        return text


def _link(text: str, word: _Word, num_clients: int | None, contraction: bool) -> optax.GradientTransformation:
    row, unnamed = LINKS[word.name], list(word.unnamed)
    takes = inspect.signature(row.function).parameters
    defaults: dict[str, Any] = dict(row.as_contraction) if contraction else {}
    if "k" in takes and unnamed and isinstance(unnamed[0], int):
        defaults["k"] = unnamed.pop(0)
    if "num_clients" in takes:
        stated = unnamed.pop(0) if unnamed else word.named.get("num_clients", num_clients)
        if stated is None or stated != (num_clients or stated):
            raise ValueError(
                f"compressor {text!r}: perm_k needs the number of senders, which must equal the total number of "
                f"clients. For {num_clients or 20} clients, write perm_k:{num_clients or 20}."
            )
        defaults["num_clients"] = stated
    link = _called(text, row.example, row.function, unnamed, defaults | word.named)
    return by_round_key(link.update) if row.shares else link


def _called(text: str, example: str, function: Callable, unnamed: list, by_name: dict) -> Any:
    try:
        return function(*unnamed, **by_name)
    except TypeError as error:
        raise ValueError(
            f"compressor {text!r}: its arguments are missing or invalid ({error}). Write for example {example}."
        ) from error
