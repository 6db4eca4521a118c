"""The rule for a program that jfed cannot read: it runs as it is, and a warning says what is lost."""

import contextlib
from collections.abc import Iterator

import jax

from jfed import messages

_failures: list[type] = []


def failures() -> int:
    """How often this process has failed to read or rewrite a program."""
    return len(_failures)


def warn(error: Exception, consequence: str) -> None:
    """Says that a program could not be read or rewritten, and what follows from that."""
    _failures.append(type(error))
    cause = str(error).partition("\n")[0][:120]
    what = f"jfed cannot examine this program with JAX {jax.__version__} ({type(error).__name__}: {cause})"
    messages.warn(messages.ProgramNotRead, what, consequence)


@contextlib.contextmanager
def reading(consequence: str) -> Iterator[None]:
    """Applies the rule to a block which only reads a program."""
    try:
        yield
    except Exception as error:
        warn(error, consequence)
