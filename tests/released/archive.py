"""Packs run folders that a released commit wrote: `python tests/released/archive.py FOLDER FILE.zip`."""

import hashlib
import json
import sys
import zipfile
from pathlib import Path

RECEIPT = "arrays/commit_success.txt"  # in which Orbax names the folder that it has written
WITHOUT_PATH = "Checkpoint commit was successful"


def sha256(text):
    return hashlib.sha256(text.encode()).hexdigest()


def with_new_receipt(manifest):
    """The manifest of a checkpoint with the checksum of a receipt without a path."""
    body = json.loads(manifest)["manifest"]
    body["files"][RECEIPT] = sha256(WITHOUT_PATH)
    return json.dumps({"manifest": body, "sha256": sha256(json.dumps(body, sort_keys=True))})


def pack(folder, path):
    """Writes the files of a folder to an archive, without plots and without the paths of a machine."""
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, compresslevel=9) as archive:
        for file in sorted(Path(folder).rglob("*")):
            name = file.relative_to(folder).as_posix()
            if file.name == "config.json":
                held = json.loads(file.read_text())
                held["environment"]["command"] = None
                archive.writestr(name, json.dumps(held, indent=2))
            elif file.name == "adapter_config.json":
                archive.writestr(name, file.read_text().replace(f"{Path(folder).resolve()}/", ""))
            elif name.endswith(RECEIPT):
                archive.writestr(name, WITHOUT_PATH)
            elif file.name == "jfed.json" and (file.parent / RECEIPT).exists():
                archive.writestr(name, with_new_receipt(file.read_text()))
            elif file.is_file() and file.suffix not in (".png", ".pdf", ".svg"):
                archive.write(file, name)


if __name__ == "__main__":
    pack(*sys.argv[1:])
