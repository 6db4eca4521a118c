"""What one client has sent in an exchange of a round in Python."""

import dataclasses
from typing import Any

import numpy as np

from jfed.algorithms._python import _on_device


@dataclasses.dataclass
class Reply:
    """What one client has sent in an exchange.

    Attributes:
      id: its row in the population.
      message: what `up` or the function has returned; by default the trained model.
      size: the number of its examples.
      weight: in `server.mean`; its size, unless the sampler or a protocol says otherwise.
      steps: the local steps that it has completed.
      round: the number of the round in which it was asked, so `server.round - reply.round` is its staleness.
      seconds: the simulated time from when it was asked until it arrived; None if the run has no clock.
    """

    id: int
    message: Any = dataclasses.field(repr=False)
    size: int
    weight: float
    steps: int
    _loss: float = dataclasses.field(repr=False)
    _has_noise: bool = dataclasses.field(repr=False)
    _are_trained: list[bool] = dataclasses.field(repr=False)  # for each array of the message
    _starts: list[np.ndarray | None] = dataclasses.field(repr=False)  # what was sent in place of these
    round: int = 0
    seconds: float | None = None
    _metrics: dict[str, float] | None = dataclasses.field(default=None, repr=False)

    @property
    def loss(self) -> float:
        """The mean over its local steps; NaN without any."""
        self._check_covered("loss")
        return self._loss

    @property
    def metrics(self) -> dict[str, float]:
        """The numbers that a client in plain Python has returned beside its message."""
        self._check_covered("metrics")
        return self._metrics or {}

    def _check_covered(self, name: str) -> None:
        if self._has_noise:
            raise ValueError(
                f"reply.{name}: the noise of differential privacy does not cover this value. Read only reply.message "
                "in the round, or train without the noise (in compare, with privacy=none)."
            )

    def __getattribute__(self, name: str) -> Any:
        # A message comes to the host when it is read, also with all attributes, as for a copy or a stored state.
        attributes = super().__getattribute__("__dict__")
        if name in ("message", "__dict__", "__reduce_ex__") and isinstance(
            attributes.get("message"), _on_device.Unread
        ):
            attributes["message"] = attributes["message"].message
        return super().__getattribute__(name)


def without_reading(reply: Reply) -> Any:
    """The message of a reply, or the `Unread` that stands for it."""
    return object.__getattribute__(reply, "message")
