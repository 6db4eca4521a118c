"""The record of a comparison's data, which every reader returns."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from jfed.availability._timeline import Timeline
from jfed.core import Population
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.text.windows import Text

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.table import Rules

_ROWS_OF_A_CLIENT = 50  # at least, by default, if a table names no clients


class Data(NamedTuple):
    """The examples of a comparison, and what is known about them."""

    train: Any
    test: Any
    name: str = ""
    kind: Literal["arrays", "images", "texts", "corpus", "classes", "regression"] = "arrays"  # the last two: tables
    note: str = ""  # a sentence for the caption, if the test part was held out here
    rules: "Rules | None" = None  # of a table, by which `data.read_table` reads the next one for its models
    own_test: Any = None  # the test part that the data have, also if `test` was given in its place
    data_set: str = ""  # the name by which the kit's data set was given
    classes: Sequence[str] = ()  # their names, if files have them
    clients: Sequence[str] = ()
    parts: Sequence[Any] = ()  # as in `data.Images`
    validation: Any = None  # the validation part of images, if it is used
    gap: int | None = None  # the rows between training and test, if they are split by time
    window: int | None = None  # the time steps of an input, if it is a window of a series
    features: Any = None  # of a problem: the sparse matrix whose rows the examples name under "row"
    words: Sequence[str] = ()  # the vocabulary of next-word prediction
    public: Any = None  # the examples from which moments may come; rules and vocabulary are theirs too
    vocabulary_of: str = ""  # as in `data.Words`
    shares_clients: bool = False  # whether the public examples were held out from the user's own clients
    is_renumbered: bool = False  # whether the labels of a table were numbers, as further arrays would have them
    ignores_zero: bool = False  # whether the value 0 of masks is no label, so that no class is the background
    has_name_of_kit: bool = False  # whether `name` is that of the kit's data set, and not one of the user's
    text: Text | None = None  # of a corpus
    sites: Any = None  # as in `Workload`
    are_read: bool = False  # whether arrays came from a reader, a user's file or a given partition
    feature_names: Sequence[str] = ()  # of a table, as in `data.Table`
    parties: Mapping[str, Sequence[str]] = {}  # the columns of each, if they have a file each
    has_test_sites: bool = False  # whether `test` is by the clients that a second table names
    has_site_files: bool = False  # whether each client has a table of its own, as the sites of a study do
    holder: str | None = None  # that of them with the labels
    declared_classes: Sequence[str] = ()  # by a table, a library or a kept model; each has a logit, even without rows
    timeline: Timeline | None = None  # of online learning
    unsplit: Any = None  # `train` as it was read, if the test part was held out from it here

    @property
    def is_split(self) -> bool:
        """Whether the test part was held out here."""
        return self.unsplit is not None

    @property
    def are_as_given(self) -> bool:
        """Whether the examples are arrays that the caller has in hand, and can pool and describe without help."""
        return self.kind == "arrays" and not self.are_read

    @property
    def usual(self) -> Values:
        """The values that differ from the defaults for such data."""
        if self.kind in ("arrays", "images", "texts", "corpus"):
            return {}
        scaling = {"standardise": self.timeline is None or self.timeline.history > 0}
        if isinstance(self.train, Population):
            return scaling
        return scaling | {"num_clients": min(100, max(2, len(self.train["y"]) // _ROWS_OF_A_CLIENT))}
