"""Reads `gradient_accumulation_steps` as nanoGPT and transformers mean it: it multiplies the batch."""

from jfed._base import _validate
from jfed.experiment import _by_name
from jfed.experiment._by_name import Values
from jfed.experiment.plan._design import Design

NAME = "gradient_accumulation_steps"


def to_repeat(design: Design) -> Values:
    """The shared values, with the batch as the user has given it."""
    if design.as_written is None:
        return design.shared
    others = {name: x for name, x in design.shared.items() if name != "accumulate"}
    return others | {name: design.as_written[name] for name in (NAME, "batch_size")}


def in_own_terms(design: Design) -> Design:
    """The design with the whole batch as `batch_size`, which `accumulate` divides; unless a function takes the name."""
    given = [level for level in design.levels if NAME in level]
    if not given or any(NAME in _by_name.taken_by(level) for level in design.levels):
        return design
    shared = dict(design.shared)
    steps, size = (_by_name.meant(name, shared.pop(name, None)) for name in (NAME, "batch_size"))
    others = [level for level in design.levels if level is not design.shared]
    lists = [level.get(kind, {}) for level in design.levels for kind in ("tune", "grid")]
    is_elsewhere = any(level.keys() & {NAME, "batch_size", "accumulate"} for level in (*others, *lists))
    if is_elsewhere or size is None or shared.get("accumulate") is not None:
        if is_elsewhere:
            fault = (
                "this option works only if it and batch_size are the same for all runs, and no run sets `accumulate`. "
                "Instead, give the whole batch as batch_size and the number of microbatches as `accumulate`"
            )
        elif shared.get("accumulate") is not None:
            fault = "`accumulate` also sets the number of microbatches in a step. Give only one of the two options"
        else:
            fault = (
                "this option multiplies batch_size, which you have not given. Give the microbatch size as batch_size"
            )
        raise ValueError(f"compare({NAME}=...): {fault}.")
    _validate.at_least_one(
        "compare",
        NAME,
        steps,
        "it is the number of microbatches whose gradients are accumulated in one step",
    )
    _validate.at_least_one(
        "compare",
        "batch_size",
        size,
        "beside gradient_accumulation_steps, it is the number of examples in a microbatch",
    )
    return design._replace(shared=shared | {"batch_size": size * steps, "accumulate": steps}, as_written=design.shared)
