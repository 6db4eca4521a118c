"""The pretrained language models that a comparison names as Hugging Face does, or by their folder."""

import os
from typing import Any

from jfed import _hub, models
from jfed._storage import _files
from jfed.experiment import _by_name, _spelling, registry

_OPTIONS = ("dtype", "dropout", "recompute", "revision", "bits")


def is_name(model: Any) -> bool:
    """Whether a model is given as "owner/name" or as a folder; values may follow a colon."""
    if not isinstance(model, str | os.PathLike) or _spelling.has_own(str(model)):
        return False
    source = source_of(model)
    if source.lower().replace("-", "_") in {*registry.spellings("model"), *registry.KINDS["model"].aliases}:
        return False
    return ("/" in source and not source.endswith(".py")) or _hub.has_config(_files.located(source))


def source_of(name: str | os.PathLike) -> str:
    """The name without its values."""
    text = os.fspath(name)
    return text if os.path.isdir(text) else text.partition(":")[0]


def loaded(name: str) -> models.Pretrained:
    """Loads a model that continues texts."""
    source = source_of(name)
    options = {key: _by_name.literal(value) for key, value in _spelling.arguments_of(name[len(source) + 1 :])}
    if odd := options.keys() - {*_OPTIONS}:
        raise ValueError(
            f"compare(model={name!r}): it has no {min(odd) or 'unnamed value'}; {_by_name.hint(min(odd), _OPTIONS)}"
        )
    model, _ = models.pretrained(source, **{key: _by_name.meant(key, value) for key, value in options.items()})
    if getattr(model, "before_logits", None) is None or not model.architecture.causal:
        raise ValueError(
            f"compare(model={name!r}): it does not predict the next token. Name one such as distilbert/distilgpt2."
        )
    return model
