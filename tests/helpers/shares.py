"""Divides tests and planted faults into shares, so that successive runs take turns at what is too long for one."""

import hashlib
import re
from typing import NamedTuple


def checksum(name: str) -> int:
    """A number that depends on the name alone: not on the process, the machine or other names."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest())


class Share(NamedTuple):
    """One of `total` shares, numbered from 1. Every name lies in exactly one of them."""

    number: int
    total: int

    def holds(self, name: str) -> bool:
        """Whether the name lies in this share."""
        return checksum(name) % self.total == self.number - 1


def parse(text: str) -> Share:
    """Reads "K/N"."""
    numbers = re.fullmatch(r"(\d+)/(\d+)", text)
    if not numbers or not 1 <= int(numbers[1]) <= int(numbers[2]):
        raise ValueError(f"--share {text} names no share. Write K/N with K from 1 to N, such as 7/20.")
    return Share(int(numbers[1]), int(numbers[2]))
