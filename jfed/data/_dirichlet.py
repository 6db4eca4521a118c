"""Draws from Dirichlet distributions for `jfed.data.partition`, in logarithms, since small shares underflow.

Notation: N clients, E examples, K classes; `count`, [K], holds the rows of each class.
"""

import numpy as np

from jfed import messages

_MOST_DRAWS = 1000
_MOST_SHARES = 2 * 10**7  # of all draws together
_OVERHEAD = 500  # numpy takes as long to start on a class as to draw so many shares


def log_shares(rng: np.random.Generator, alpha: float, n: int) -> np.ndarray:
    """Draws the logarithm of a symmetric Dirichlet variable [n], up to a constant; its largest entry is about 0.

    A Gamma(alpha) variable is Gamma(alpha + 1) * U ** (1 / alpha) (Marsaglia and Tsang 2000, section 6).
    Logarithms do not underflow, and the differences are taken before the division by alpha, so that an
    overflow can only make an entry -inf, never NaN.
    """
    log_gamma = np.log(np.maximum(rng.standard_gamma(alpha + 1.0, n), np.finfo(float).tiny))
    log_u = -rng.standard_exponential(n)
    best = int(np.argmax(alpha * log_gamma + log_u)) if alpha < 1 else int(np.argmax(log_gamma + log_u / alpha))
    with np.errstate(over="ignore"):
        return log_gamma - log_gamma[best] + (log_u - log_u[best]) / alpha


def capped(rng: np.random.Generator, count: np.ndarray, num_clients: int, alpha: float, min_size: int) -> np.ndarray:
    """Returns owners [E] for rows sorted by class: the first draw without a client below `min_size`, or the last."""
    draws = np.clip(_MOST_SHARES // (count.size * (num_clients + _OVERHEAD)), 1, _MOST_DRAWS)
    for _ in range(draws):
        owner = _capped_once(rng, count, num_clients, alpha)
        if np.bincount(owner, minlength=num_clients).min() >= min_size:
            return owner
    messages.warn(
        messages.Notice,
        f"dirichlet_capped(alpha={alpha}, min_size={min_size}): in each of {draws} draws some client had fewer than "
        "min_size rows, so rows are moved from the largest clients to the small ones",
        "To avoid that, use a smaller min_size, fewer clients or a larger alpha",
    )
    return owner


def _capped_once(rng: np.random.Generator, count: np.ndarray, num_clients: int, alpha: float) -> np.ndarray:
    mean_size = count.sum() / num_clients
    size = np.zeros(num_clients, np.int64)
    owners = []
    for rows in count:
        # Renormalised shares of some clients are Dirichlet again, so the others need none.
        below = np.flatnonzero(size < mean_size)
        ends = np.cumsum(np.exp(log_shares(rng, alpha, below.size)))
        cuts = np.floor(ends / ends[-1] * rows).astype(np.int64)
        taken = np.diff(cuts, prepend=0)
        size[below] += taken
        owners.append(np.repeat(below, taken))
    return np.concatenate(owners)


def equal(rng: np.random.Generator, count: np.ndarray, num_clients: int, alpha: float) -> np.ndarray:
    """Returns owners [E] for rows sorted by class; in each turn a client takes a row of a class that it draws."""
    shares = [log_shares(rng, alpha, count.size) for _ in range(num_clients)]
    left, first_row = count.copy(), np.cumsum(count) - count
    ends = [_cumulative(rng, own, left, alpha) for own in shares]
    owner = np.empty(count.sum(), np.int32)
    for client in _turns(rng, owner.size, num_clients).tolist():
        label = ends[client].searchsorted(rng.random(), "right")
        if not left[label]:  # one draw among the classes that are left replaces any number of rejected draws
            ends[client] = _cumulative(rng, shares[client], left, alpha)
            label = ends[client].searchsorted(rng.random(), "right")
        left[label] -= 1
        owner[first_row[label] + left[label]] = client
    return owner


def _turns(rng: np.random.Generator, num_examples: int, num_clients: int) -> np.ndarray:
    """Draws the client of each turn, [E], uniformly among those that are not full.

    That is the order of the ticks of a Poisson clock for each client, which stops when the client is full.
    """
    most = -(-num_examples // num_clients)
    ticks = np.cumsum(rng.standard_exponential((most, num_clients)), axis=0)
    return np.argsort(ticks.ravel()[:num_examples]) % num_clients


def _cumulative(rng: np.random.Generator, shares: np.ndarray, left: np.ndarray, alpha: float) -> np.ndarray:
    """Returns the cumulative distribution [K] of a client's logarithmic `shares` over the classes with rows left."""
    has_rows = left > 0
    if np.isneginf(shares[has_rows]).all():  # even the logarithms overflowed, so their ratios are not drawn yet
        shares[has_rows] = log_shares(rng, alpha, int(has_rows.sum()))
    remaining = np.where(has_rows, shares, -np.inf)
    ends = np.cumsum(np.exp(remaining - remaining.max()))
    return ends / ends[-1]
