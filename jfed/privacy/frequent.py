"""Words that many users have, found without revealing rare ones.

This is TrieHH (Zhu et al. 2020, arXiv:1902.08534, Algorithm 1).

In round i some random users vote for the first i letters of their word, if the first i - 1 letters were found. Those
with enough votes are found. No noise is needed, since only counts above a threshold decide, and no one knows who voted.

Notation: n users, L rounds, m votes a round, theta votes needed.
"""

import math
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from jfed._base import _validate

_END = "\0"  # after the last letter of a word


class Votes(NamedTuple):
    """How many users vote in a round, and how many votes a prefix needs."""

    asked: int  # m
    needed: int  # theta


def votes(num_users: int, *, epsilon: float, delta: float, length: int = 10) -> Votes:
    """The votes that guarantee (epsilon, delta) to each user, over all rounds.

    Args:
      num_users: the number of users, n, each of whom has one word.
      epsilon: the privacy budget of all rounds together.
      delta: the delta of the guarantee, usually n^-2.
      length: the number of letters of the longest word, which is also the number of rounds.

    Returns:
      A `Votes` with the number of users who vote in a round, `asked`, and the threshold for a prefix, `needed`.

    >>> votes(30_918, epsilon=4.0, delta=30_918**-2)
    Votes(asked=784, needed=13)
    """
    _validate.at_least_one("votes", "num_users", num_users, "it is the number of users, each of whom has one word")
    _validate.positive("votes", "epsilon", epsilon, "1 to 8 are usual")
    if not 0 < delta < 1:
        raise ValueError(f"votes(delta={delta}): it must be between 0 and 1. A usual choice is 1 / num_users**2.")
    _validate.at_least_one("votes", "length", length, "it is the number of letters of the longest word")
    needed = 4
    while (needed - 3) / (needed - 2) * math.factorial(needed) < 1 / delta:
        needed += 1
    # The proof also wants at most n / (theta + 1) votes, which matters for a high epsilon.
    asked = min(num_users * -math.expm1(-epsilon / length) / needed, num_users / (needed + 1))
    return Votes(int(asked), needed)


def frequent_words(
    words: Sequence[str], *, epsilon: float, delta: float | None = None, length: int = 10, seed: int | None = None
) -> list[str]:
    """Finds frequent words under differential privacy for users, and returns them sorted.

    A word is found if its share of users is above about `needed / asked` of `votes`: 1.7 % for 30,918 users and an
    epsilon of 4.

    Args:
      words: one of each user; users with many draw one at random beforehand.
      epsilon: of the guarantee.
      delta: of the guarantee; by default n^-2.
      length: letters of the longest word that is looked for, and rounds, L; longer ones are cut off.
      seed: of the users who vote; by default drawn by the operating system. The guarantee needs it to be secret, so
        give one in simulations only. Each further call on the same words spends epsilon again.

    Returns:
      The heavy hitters that were found, without their counts.
    """
    asked, needed = votes(
        len(words), epsilon=epsilon, delta=max(len(words), 2) ** -2 if delta is None else delta, length=length
    )
    if asked < needed:
        other = ", or raise epsilon" if len(words) >= needed * (needed + 1) else ""  # else no epsilon is high enough
        raise ValueError(
            f"frequent_words({len(words)} words, epsilon={epsilon}): only {asked} users would vote in a round, but a "
            f"prefix needs {needed} votes, so no word could be found. Pass the words of more users{other}."
        )
    rng, ended = np.random.default_rng(seed), [(word + _END)[:length] for word in words]
    found, complete = {""}, []
    for size in range(1, length + 1):
        voters = rng.choice(len(words), asked, replace=False)
        counted = Counter(ended[i][:size] for i in voters if len(ended[i]) >= size and ended[i][: size - 1] in found)
        found = {prefix for prefix, count in counted.items() if count >= needed}
        complete += [prefix for prefix in found if prefix.endswith(_END) or size == length]
    return sorted(prefix.removesuffix(_END) for prefix in complete)
