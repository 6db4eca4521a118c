"""Packs run folders that a released commit wrote: `python tests/released/archive.py FOLDER FILE.zip`."""

import json
import sys
import zipfile
from pathlib import Path


def pack(folder, path):
    """Writes the files of a folder to an archive, without plots and the commands, which name paths of a machine."""
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, compresslevel=9) as archive:
        for file in sorted(Path(folder).rglob("*")):
            name = file.relative_to(folder).as_posix()
            if file.name == "config.json":
                held = json.loads(file.read_text())
                held["environment"]["command"] = None
                archive.writestr(name, json.dumps(held, indent=2))
            elif file.is_file() and file.suffix not in (".png", ".pdf", ".svg"):
                archive.write(file, name)


if __name__ == "__main__":
    pack(*sys.argv[1:])
