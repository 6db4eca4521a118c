"""Images in a comparison: a folder or a file of them, or one of PFLlib's sets."""

from pathlib import Path
from typing import TYPE_CHECKING, Any

from jfed import data
from jfed.experiment._by_name import Values
from jfed.experiment._workloads.data.record import Data
from jfed.experiment.options import OPTIONS

if TYPE_CHECKING:  # the readers load on first use
    from jfed.data.images import Images


def read(path: Path, test: Any, options: Values) -> tuple["Images | Data", Any]:
    """Reads images, or PFLlib's other sets; a `test` that is no share and no examples names their test part."""
    from jfed.data import pfllib

    own: Values = {name: str(x) if OPTIONS[name].kind == "text" else x for name, x in options.items() if x is not None}
    own |= {"train": own.pop("train_part")} if "train_part" in own else {}
    if isinstance(test, str | int):
        return data.read_images(path, test=str(test), **own), None
    try:
        return data.read_images(path, **own), test
    except pfllib.NoPixelsError:
        if own:
            raise
    train, own_test = data.read_pfllib(path)
    return Data(train, own_test, own_test=own_test, are_read=True), test


def as_data(images: "Images", test: Any) -> Data:
    """The data of images that have been read; any `test` replaces their own test part."""
    if isinstance(test, data.Images):
        raise ValueError(
            "compare(test): test images that are read separately may number their classes differently from the "
            "training images. Read one folder that contains both train/ and test/, and give test=None."
        )
    test = images.test if test is None else test
    whole = Data(images.train, test, kind="images", classes=images.classes, clients=images.clients)
    return whole._replace(ignores_zero=images._ignores_zero)
