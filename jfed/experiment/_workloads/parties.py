"""Tables whose columns belong to parties: the model of one party alone, and the network that is split between all.

The examples keep all features in "x", so that pooled training, metrics and kept models need nothing of this.

Notation: B examples in a batch, F features.
"""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np

from jfed import data, models, vertical
from jfed._base import _validate
from jfed.core import Tree
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.data.record import Data

OF_SPLIT = ("embedding", "holder")
"""The options of the method `vertical`."""

OPTIONS = ("parties", "party", *OF_SPLIT)

EMBEDDING = 16
_HIDDEN = 32  # units of the label holder's network


class Parties(NamedTuple):
    """Whose features a model reads."""

    features: dict[str, list[int]]  # the places in "x" of each party that takes part
    embedding: int | None = None  # the numbers that a party sends for an example; None if one trains alone
    holder: str | None = None  # the party with the labels, if they are with one that has features

    @property
    def bytes_of_example(self) -> int | None:
        """Of the embeddings in float32 that cross for one example."""
        return None if self.embedding is None else 4 * self.embedding * len(self.features.keys() - {self.holder})

    def caption(self) -> str:
        """Who has what, for the caption."""
        each = ", ".join(f"{party} ({_counted(len(places))})" for party, places in self.features.items())
        if self.embedding is None:
            return f"only {each}"
        labels = f"{self.holder}, which has the labels" if self.holder else "a label holder without features"
        return f"{each}, with embeddings of {self.embedding} numbers for {labels}"


def _counted(features: int) -> str:
    return "one feature" if features == 1 else f"{features} features"


def planned(options: Values, source: Data, shape: tuple[int, ...]) -> Parties | None:
    """The parties of a cell with these options and inputs of this shape; None if it pools all features."""
    party, embedding = options.get("party"), options.get("embedding")
    if party is None and embedding is None:
        if options.get("parties") is not None:
            features_of(options["parties"], source, shape)  # which refuses them also if this row comes first
        return None
    features = features_of(options.get("parties"), source, shape)
    if party is not None and embedding is not None:
        raise ValueError(
            f"compare(party={party!r}): the method vertical always trains all parties together. Write "
            f"centralised:party={party} as a method to train this party alone."
        )
    if party is not None:
        return Parties({str(party): features[_known("party", party, features)]})
    _validate.at_least_one(
        "compare", "embedding", embedding, f"give the size of each party's embedding, such as {EMBEDDING}"
    )
    holder = options.get("holder", _usual_holder(features, source))
    is_apart = holder is None or (str(holder).lower() == "none" and holder not in features)
    if len(features) == 1 and not is_apart:
        raise ValueError(
            f"compare(parties): {holder} has all columns and the labels, so nothing is split. Divide the columns among "
            "several parties, or give holder=none to put the labels at a separate party without columns."
        )
    return Parties(features, embedding, None if is_apart else _known("holder", holder, features))


def _usual_holder(features: Mapping[str, list[int]], source: Data) -> str | None:
    """The party whose file has the labels, unless it has nothing else; without such files, the last."""
    if source.holder in features:
        return source.holder
    return None if source.holder is not None and features.keys() == source.parties.keys() else list(features)[-1]


def model_of(parties: Parties, outputs: int, network_of: Callable[[int, int], Any]) -> models.Model:
    """The model on all features [B, F]; `network_of(features, outputs)` makes the network of a party."""
    places = {party: np.asarray(own) for party, own in parties.features.items()}
    networks = {party: network_of(len(own), parties.embedding or outputs) for party, own in places.items()}
    if any(_validate.takes(network.apply, "real") for network in networks.values()):
        raise ValueError(
            "compare(model): a party's network cannot use batch statistics, as BatchNorm does. Use a model without "
            "them, such as mlp:64."
        )
    if parties.embedding is None:
        [(own, network)] = zip(places.values(), networks.values(), strict=True)
        return models.Model(network.init, lambda params, x, key=None: network.apply(params, x[:, own], key))
    head = models.mlp(parties.embedding * len(networks), _HIDDEN, outputs)
    split = vertical.split(networks, head, holder=parties.holder)

    def apply_fn(params: Tree, x: jax.Array, key: jax.Array | None = None) -> jax.Array:
        return split.apply(params, {party: x[:, own] for party, own in places.items()}, key)

    return models.Model(split.init, apply_fn)


def _known(option: str, party: Any, features: Mapping[str, list[int]]) -> str:
    if str(party) not in features:
        raise ValueError(f"compare({option}={party!r}): there is no such party. Choose among {', '.join(features)}.")
    return str(party)


def features_of(given: Any, source: Data, shape: tuple[int, ...]) -> dict[str, list[int]]:
    """The places of each party's features, which together are all."""
    if len(shape) != 1:
        raise ValueError(
            f"compare(parties): parties divide the columns of a table, but each example has the shape {shape}. Give a "
            "table, or flatten each example into a vector of features."
        )
    names = list(source.feature_names) or [str(place) for place in range(shape[0])]
    if source.data_set == "adult":
        of_parties = data.adult()[2]
        names, given = [*of_parties["person"], *of_parties["work"]], given or of_parties
    given = given or source.parties
    if not given:
        raise ValueError(
            "compare(parties): vertical learning needs to know which party has which columns. List them as in "
            "--parties bank=age,income shop, where shop gets the remaining columns."
        )
    columns = _columns(given)
    owners = {column: party for party, own in columns.items() for column in own}
    listed = [column for own in columns.values() for column in own]
    if len(owners) < len(listed):
        raise ValueError(
            f"compare(parties): the column {max(listed, key=listed.count)!r} is listed twice. List each column once, "
            "since two parties cannot share a column."
        )
    if sum(not own for own in columns.values()) > 1:
        raise ValueError(
            "compare(parties): several parties are listed without columns, but only one party can get the remaining "
            "columns. List the columns of the others, as in bank=age,job."
        )
    of_features = [_column_of(name, owners) for name in names]
    if unknown := [column for column in owners if column not in of_features]:
        raise ValueError(
            f"compare(parties): the data have no feature {unknown[0]!r}. Choose among {_validate.shown(names)}."
        )
    rest = next((party for party, own in columns.items() if not own), None)
    if rest is None and None in of_features:
        raise ValueError(
            f"compare(parties): the feature {names[of_features.index(None)]!r} has no party. Add it to a party's "
            "columns, list a party without columns to get all remaining ones, or remove the feature from the data."
        )
    party_of = [rest if column is None else owners[column] for column in of_features]
    features = {party: [place for place, owner in enumerate(party_of) if owner == party] for party in columns}
    if empty := [party for party, places in features.items() if not places]:
        raise ValueError(
            f"compare(parties): the party {empty[0]} has no column. Give it a column, or remove it from `parties`; if "
            "it has only the labels, also give holder=none."
        )
    return features


def _columns(given: Any) -> dict[str, list[str]]:
    """The columns of each party, from a dict or from words such as "bank=age,income"; none stand for the rest."""
    if isinstance(given, Mapping):
        listed = {party: () if own is None else [own] if isinstance(own, str) else own for party, own in given.items()}
    else:
        pairs = [str(word).partition("=") for word in _validate.listed(given)]
        listed = {party: own.split(",") if own else () for party, _, own in pairs}
        if len(listed) < len(pairs):
            raise ValueError(
                "compare(parties): a party is named twice. Name each party once, with commas between its columns, as "
                "in bank=age,job."
            )
    return {str(party): [str(column).strip() for column in own] for party, own in listed.items()}


def _column_of(feature: str, columns: Mapping[str, str]) -> str | None:
    """The column from which `data.read_table` has made a feature such as "age", "job=clerk" or "age missing"."""
    fitting = [one for one in columns if feature in (one, f"{one} missing") or feature.startswith(f"{one}=")]
    return max(fitting, key=len, default=None)
