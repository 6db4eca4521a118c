"""What a class, a missing label, a gap and an id are: every function that takes some asks here.

`jfed.models.cross_entropy` has the table of labels. A label that is no class raises an error if labels have values, and
gives NaN inside a compiled program, which cannot raise one; a run or an evaluation refuses it when it compiles.

Notation: E examples, K classes.
"""

import numbers
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from decimal import Decimal
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed import tree
from jfed._base._validate import BATCH, EXAMPLES, is_concrete, takes
from jfed._programs import _nan

PADDING = -1
NO_LABEL = -100


def unlabelled(y: Any, num_classes: int = 2) -> Any:
    """Where there is no label, bool of the shape of `y`; signed integers, or any numpy array.

    An example's -1 may be a class if there are two classes, or if their number is not known.
    """
    missing = y == NO_LABEL
    return missing if y.ndim < 2 and num_classes == 2 else missing | (y == PADDING)


def read(where: str, y: Any, num_classes: int) -> tuple[Any, Any, Any]:
    """Returns labels as int32, where there is none, and where one is no class, each of the shape of `y`.

    >>> y, missing, wrong = jax.jit(lambda y: read("f", y, 3))(jnp.array([2, 3, -100]))
    >>> print(y, missing, wrong)
    [   2    3 -100] [False False  True] [False  True False]
    """
    if not jnp.issubdtype(y.dtype, jnp.integer):
        regression = " For regression, use squared_error." if where in ("cross_entropy", "metrics") else ""
        raise ValueError(
            f"{where}(y of dtype {y.dtype}): labels must be integers in [0, {num_classes}). Convert whole numbers "
            f"with y.astype('int32'), and class names with np.unique(y, return_inverse=True)[1].{regression}"
        )
    if num_classes == 1:
        raise ValueError(
            f"{where}(predictions of one class): the model has only one logit, so its softmax is always 1 and nothing "
            "is learned. For binary classification, build the model with 2 outputs, one logit per class."
        )
    kind, whole = jnp.iinfo(y.dtype), y
    if kind.max > 2**31 - 1:  # a cast alone would wrap: 2**32 would become a class, the largest uint32 padding
        whole = y.clip(max(kind.min, -(2**31)), 2**31 - 1)
    whole = whole.astype(np.int32)
    missing = (whole == NO_LABEL) | (whole == PADDING)
    wrong = ~missing & ((whole < 0) | (whole >= num_classes))
    refuse(f"{where}(y)", y, wrong, num_classes)
    _refuse_signs(where, y, num_classes)
    _refuse_before_compiling(where, y, num_classes)
    return whole, missing, wrong


def check_classes(where: str, logits: jax.Array, y: jax.Array) -> None:
    """Raises a `ValueError` unless a method that works class by class has a logit for each class, and integer labels.

    Args:
      where: the method's name.
      logits: [..., K].
      y: their labels, [...].
    """
    if jnp.issubdtype(y.dtype, jnp.integer) and logits.shape[:-1] == y.shape and logits.shape[-1] > 1:
        return
    raise ValueError(
        f"{where}(y of dtype {y.dtype} and shape {y.shape}, predictions of shape {logits.shape}): this method needs "
        "an integer label for each prediction, and a logit for each class (so two logits for two classes). Convert "
        "one-hot labels with y.argmax(-1). For regression, use another method, such as fedavg."
    )


def refuse_negative_tokens(tokens: Any) -> None:
    """Refuses logits that are asked for, or trained, at a token of -1, which an embedding reads as its last token."""
    examples = EXAMPLES.get()
    if is_concrete(tokens):
        x, y = tokens, np.zeros(np.shape(tokens))
    elif isinstance(examples, Mapping) and {"x", "y"} <= examples.keys():
        x, y = examples["x"], examples["y"]
    else:
        return
    is_here = is_concrete((x, y)) and all(getattr(one, "is_fully_addressable", True) for one in (x, y))
    are_tokens = is_here and getattr(x, "dtype", None) == tokens.dtype and x.shape == getattr(y, "shape", None)
    if are_tokens and np.any((np.asarray(x) < 0) & (np.asarray(y) >= 0)):
        raise ValueError(
            "The inputs contain a token of -1 or below at a labelled position, which the model would read as "
            "another token. Give unknown characters their own token id, and pad inputs with 0 and labels with -1."
        )


def _are_signs(y: np.ndarray, num_classes: int) -> bool:
    """Whether labels [E] of two classes are -1 and 1, without any 0, so that -1 is probably a class."""
    return num_classes == 2 and y.ndim < 2 and bool(np.any(y == PADDING) and np.any(y == 1) and not np.any(y == 0))


def _refuse_signs(where: str, y: Any, num_classes: int) -> None:
    if is_concrete(y) and getattr(y, "is_fully_addressable", True) and _are_signs(np.asarray(y), num_classes):
        raise ValueError(
            f"{where}(y): the labels are -1 and 1, so -1 may be a class or mean no label. Number the classes from "
            f"0 with np.unique(y, return_inverse=True)[1], or mark a missing label with {NO_LABEL}."
        )


def _refuse_before_compiling(where: str, y: Any, num_classes: int) -> None:
    """Refuses traced labels `y` that are a batch of examples with values, if one of their labels is no class."""
    batch, examples = BATCH.get(), EXAMPLES.get()
    if not (isinstance(batch, Mapping) and batch.get("y") is y and isinstance(examples, Mapping)):
        return  # labels that a loss has changed may all be classes
    labels = examples.get("y")
    if not hasattr(labels, "dtype") or not is_concrete(labels) or not getattr(labels, "is_fully_addressable", True):
        return
    _refuse_signs(where, labels, num_classes)
    if (largest := np.asarray(labels).max(initial=0)) >= num_classes:
        raise ValueError(
            f"{where}(model of {num_classes} outputs): labels go up to {largest}, which is beyond the model's "
            f"outputs. Give the model {int(largest) + 1} outputs, or count classes from 0."
        )
    EXAMPLES.set(None)  # a loss is traced several times


def two(where: str, y: Any) -> tuple[jax.Array, Any]:
    """Returns two classes [E] as 0.0 and 1.0, NaN for any other label, and where there is none, with 0.0.

    >>> print(*jax.jit(lambda y: two("f", y))(jnp.array([1, 0, -1, -100])))
    [ 1.  0. nan  0.] [False False False  True]
    """
    y = y if isinstance(y, jax.Array) else np.asarray(y)
    if y.dtype.kind in "OSU":
        raise ValueError(
            f"{where}(y of dtype {y.dtype}): the labels must be the numbers 0 and 1. Convert class names with "
            "np.unique(y, return_inverse=True)[1]."
        )
    value = y.astype(np.float32)
    missing = unlabelled(value)
    wrong = ~missing & (value != 0) & (value != 1)
    refuse(f"{where}(y)", y, wrong, 2, is_binary=True)
    return _nan.where(wrong, jnp.nan, jnp.where(missing, 0.0, value)), missing


def refuse(what: str, y: Any, wrong: Any, num_classes: int, rows: Any = None, *, is_binary: bool = False) -> None:
    """Raises a `ValueError` for the first `wrong` label, if it has a value; `rows` [E] gives the rows' numbers."""
    if not is_concrete(wrong) or not getattr(wrong, "is_fully_addressable", True) or not np.any(wrong):
        return
    place = tuple(np.argwhere(wrong)[0])
    aside = " (-1 aside, which marks padding)" if y.ndim >= 2 else ""
    more_classes = "" if y[place] < 0 else " either raise the number of classes, or"
    problem = f"is outside [0, {num_classes}){aside};{more_classes}"
    if is_binary:
        problem = "is neither 0 nor 1, and only binary labels are supported here. Keep two classes, and"
    raise ValueError(
        f"{what}: label {y[place]} at row {place[0] if rows is None else rows[place[0]]} {problem} count classes from "
        f"0 with np.unique(y, return_inverse=True)[1]. Mark a missing label with {NO_LABEL}."
    )


def is_gap(value: Any) -> bool:
    """Whether a value is missing: None, NaN, NaT, `pandas.NA` or blank text.

    >>> is_gap(float("nan")), is_gap(" "), is_gap(0)
    (True, True, False)
    """
    if isinstance(value, str | bytes):
        return not value.strip()
    try:
        return value is None or bool(value != value)
    except TypeError:  # pandas.NA is neither equal to itself nor different
        return True


def gaps(values: Any) -> np.ndarray:
    """Where an array has no value, bool of its shape: a gap as in `is_gap`, or a masked entry."""
    array = np.asarray(values)
    if array.dtype.kind in "OSU":
        found = np.array([is_gap(one) for one in array.ravel()], bool).reshape(array.shape)
    else:
        found = array != array
    return found | np.ma.getmaskarray(values)


def ids(where: str, values: Iterable[Hashable], rows: Sequence[int] | None = None) -> list[Hashable]:
    """Returns one spelling of each id: 101, 101.0 and "101" are the same.

    A missing id is an error, whose message takes the row's number from `rows`.

    >>> ids("f", [101.0, b"ann", (1, "a")])
    ['101', 'ann', (1, 'a')]
    """
    values = np.asanyarray(values).tolist() if hasattr(values, "__array__") else list(values)
    for i, one in enumerate(values):
        if is_gap(one):
            raise ValueError(
                f"{where}: row {i if rows is None else rows[i]} has no id (its value is {one!r}; rows count from 0). "
                "Fill in the id, or remove the row."
            )
    return [spelt(one) for one in values]


def spelt(one: Hashable) -> Hashable:
    """Returns the one spelling of an id; see `ids`."""
    if isinstance(one, bytes):
        return one.decode(errors="backslashreplace")
    if isinstance(one, numbers.Real | Decimal):
        return str(int(one)) if one % 1 == 0 else str(float(one))
    return one


def predict(apply: Callable, params: Any, batch: Any) -> jax.Array:
    """Predicts a batch; a network of several parties has an argument `present`, and no single leaf "x"."""
    if not takes(apply, "present"):
        return apply(params, batch["x"])
    x = batch["x"] if isinstance(batch.get("x"), Mapping) else batch
    return apply(params, x, present=batch.get("present"))


def sum_of_real(x: Any, real: jax.Array) -> jax.Array:
    """Sums [B, ...], or one number per example, over the rows of a batch that are no padding, [B] bool."""
    x = tree.wide(x)
    if x.size == 1 and x.shape[:1] != real.shape:
        x = x.reshape(())
    mask = real.reshape(real.shape + (1,) * (x.ndim - 1)) if x.ndim else real
    return jnp.sum(jnp.where(mask, x, 0.0))
