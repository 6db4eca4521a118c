"""The check of sizes that are not arguments of a call, such as the tokens of a batch; `divides` checks arguments."""


def check_split(where: str, length: int, what: str, *, axis: str, devices: int, fix: str) -> None:
    """Raises a `ValueError` unless `length` of `what`, such as "units of layer_0", split evenly along an axis."""
    if length % devices or not length:
        raise ValueError(
            f"{where}: the {length} {what} cannot be split evenly over the {devices} devices of the axis {axis!r}. "
            f"{fix}."
        )
