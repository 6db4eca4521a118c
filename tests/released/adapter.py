"""`python tests/released/adapter.py FOLDER`, with a released commit on the path, wrote what `archive.py` packed."""

import os
import sys
from pathlib import Path

import numpy as np
from helpers import tiny_models

from jfed import models

TOKENS = np.arange(3, 11, dtype=np.int32)[None]

if __name__ == "__main__":
    part = models.lora(*tiny_models.load("gpt2"), rank=2, alpha=6)
    params = tiny_models.trained(part)
    folder = Path(models.save_adapter(sys.argv[1], part, params))
    np.save(folder / "logits.npy", part.apply(params, TOKENS))
    config = folder / "adapter_config.json"
    config.write_text(config.read_text().replace(f"{tiny_models.FOLDER}{os.sep}", ""))
