# Written by `python tests/stubs.py`; do not edit.
from typing import Any, TypedDict

class DeviceOptions(TypedDict, total=False):
    watts: Any
    receiving: Any
    sending: Any
    battery: Any
    varies: Any
