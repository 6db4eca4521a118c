"""Gives the further sets of a cell, to test and to validate on, the columns of its training examples."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from jfed.experiment._by_name import Values
from jfed.experiment._workloads.data import alignment, encoding, frames, labels
from jfed.experiment._workloads.request import Request

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.table import Rules


def aligned(request: Request, kept: "Rules | None", form: Values) -> tuple[Request, "Rules | None"]:
    """The request with the same features in all its examples, and the rules of these if they have names.

    Training inputs that are a frame get the features of `kept`, the rules of a model to start from. Files are
    written as `form` says.
    """
    options, source = dict(request.options), request.data
    train = options["train"]
    has_table = source.rules is not None and labels.leaf(train) is labels.leaf(source.train)
    rules = source.rules if has_table else None

    def once(where: str, part: Any, wanted: "Rules | None", *, has_table: bool) -> Any:
        """Cells share the result, and so their workload; a part that needs no change stays the object that it is."""

        def changed() -> Any:
            if wanted is None:
                result = alignment.like_arrays(where, part, train)
            else:
                result = alignment.further(where, part, wanted, has_table=has_table, **form)
            return None if result is part else result

        result = request.memo.once((where, part, repr(wanted) if wanted else train, has_table), changed)
        return part if result is None else result

    if frames.columns(train):
        options["train"] = train if kept is None else once(alignment.OF_START, train, kept, has_table=False)
        is_by_name = options["train"] is not train or (kept and encoding.features_of(kept) == frames.columns(train))
        rules = kept if is_by_name else alignment.rules_of_frame(train)
    wanted = rules or source.rules

    def of(option: str, part: Any) -> Any:
        return once(f"compare({option})", part, wanted, has_table=has_table and source.window is None)

    if wanted is None and not alignment.remembered(train, "x"):
        return request, None
    options |= {name: of(name, options[name]) for name in ("test", "validation") if name in options}
    if isinstance(options.get("tests"), Mapping):
        options["tests"] = {name: of(f"tests[{name!r}]", part) for name, part in options["tests"].items()}
    source = source._replace(public=of("public_data", source.public))
    if wanted and options["train"] is not train and train is source.train:
        source = source._replace(train=options["train"], feature_names=encoding.features_of(wanted))
    return request._replace(options=options, data=source), rules
