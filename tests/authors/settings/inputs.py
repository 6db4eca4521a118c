"""The inputs that jfed and the sources were given."""

import datetime
from typing import NamedTuple

import numpy as np

SEEDS = 200
SIZES = np.array([5, 10, 10, 20, 20, 40, 40, 80, 160, 320])  # of the clients that samplers draw from
BATCH, SIDE = 16, 32
DAY = 86400  # seconds


def labels(rows, classes=10):
    return np.arange(rows) % classes


def ramps():
    """An image [32, 32, 3] whose channels show the row and the column that a pixel came from, and whether it did."""
    rows, columns = (np.indices((SIDE, SIDE)) + 0.5) / SIDE
    return np.stack([rows, columns, np.ones_like(rows)], -1).astype(np.float32)


def colours(side=12):
    """An image [side, side, 3] of unrelated bytes, scaled to [0, 1]."""
    return (np.arange(side * side * 3).reshape(side, side, 3) ** 3 % 251 / 255).astype(np.float32)


def digit():
    """Bytes [28, 28] with a black margin, as MNIST has."""
    return np.pad(np.round(255 * colours(20)[..., 0]).astype(np.uint8), 4)


def communities(seed):
    """The edges [M, 2] among 400 nodes in 16 communities of random sizes."""
    rng = np.random.RandomState(seed)  # numpy never changes this stream
    community = np.sort(rng.choice(16, 400, p=rng.dirichlet(np.full(16, 3.0))))
    is_linked = rng.random_sample((400, 400)) < np.where(community[:, None] == community, 0.25, 0.002)
    return np.argwhere(np.triu(is_linked, 1))


def gradients():
    """Gradients [200, 8] and their labels; those of the rarer class 1 have another mean and a larger spread."""
    y = (np.arange(200) % 4 == 0).astype(np.int32)
    drawn = np.random.RandomState(0).standard_normal((200, 8))
    scale = 1e-3  # the bisection in Marvell's code does not end for large gradients
    return (scale * np.where(y[:, None], 1 + drawn, 0.5 * drawn)).astype(np.float32), y


class Clients(NamedTuple):
    """The clients that selections choose from, [N] each."""

    size: np.ndarray
    computing: np.ndarray  # seconds
    sending: np.ndarray  # seconds; receiving takes as long
    losses: np.ndarray  # [rounds, N]

    @property
    def seconds(self):
        return self.computing + 2 * self.sending


def clients(trend=1.0, seed=0):
    """100 clients over 60 rounds, whose losses are multiplied by `trend` in each."""
    size, computing, sending, loss = np.exp(0.7 * np.random.RandomState(seed).standard_normal((4, 100)))
    losses = loss * trend ** np.arange(60)[:, None]
    return Clients(np.ceil(50 * size).astype(int), 20 * computing, 3 * sending, losses)


def spans(stretch=1.0):
    """The seconds [8, 6, 2] at which eight phones begin and end to charge, within two days unless `stretch` is more."""
    moments = np.sort(np.random.RandomState(0).uniform(600, 2 * DAY - 600, (8, 12)))
    return np.round(stretch * moments).astype(int).reshape(8, 6, 2)


def fedscale_trace(stretch=1.0):
    return {
        phone: {"active": own[:, 0].tolist(), "inactive": own[:, 1].tolist(), "finish_time": 3 * DAY}
        for phone, own in enumerate(spans(stretch))
    }


def flash_trace(stretch=1.0):
    """Each span ends in one of three ways, and the next begins when that is undone."""
    causes = [("battery_charged_on", "battery_charged_off"), ("wifi", "4G"), ("screen_lock", "screen_unlock")]

    def messages(own):
        events = [(0, "wifi"), (1, "screen_lock"), (2, "screen_off"), (3, "80%")]
        for i, (begin, end) in enumerate(own.tolist()):
            events += [(begin, causes[i % 3][0]), (end, causes[(i + 1) % 3][1])]
        midnight = datetime.datetime(2020, 1, 31)
        return "\n".join(
            f"{midnight + datetime.timedelta(seconds=t)}\t{event}" for t, event in [*events, (3 * DAY, "5%")]
        )

    return {str(i): {"guid": str(i), "model": "", "messages": messages(own)} for i, own in enumerate(spans(stretch))}


def fedscale_devices():
    milliseconds, kilobits = np.random.RandomState(0).uniform([[20], [2000]], [[200], [30000]], (2, 8)).tolist()
    return {i: {"computation": milliseconds[i], "communication": kilobits[i]} for i in range(8)}
