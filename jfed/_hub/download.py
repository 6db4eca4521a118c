"""Finds the files of a pretrained model: in a folder, or by name on huggingface.co, through the user's cache.

The cache of huggingface_hub has a snapshot, a folder, for each commit. It does not say whether a snapshot is complete,
so jfed keeps the hub's list of the commit's files beside it. With that list, a cached model needs no request.
"""

import contextlib
import json
import os
import re
from collections.abc import Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from jfed import _machine, messages
from jfed._hub.files import ADAPTER, EXTRA, SMALL_FILES, WEIGHTS, is_broken_link, settings, text
from jfed._storage import _files

# The most seconds to wait for an answer; HF_HUB_ETAG_TIMEOUT, 10 by default, may lower them.
_WAIT_WITH_CACHE = 5
_WAIT_FOR_LIST = 20
_WAIT_FOR_FILE = 600  # a mirror may fetch a whole file before it answers

_TOKEN_VARIABLES = ("HF_TOKEN", "HUGGING_FACE_HUB_TOKEN")  # these override a login
_NAME = re.compile(r"\w[\w.-]*(/\w[\w.-]*)?")
_SINGLE, _INDEX, _SHARDS = WEIGHTS


def folder(where: str, name: str | os.PathLike, files: Sequence[str], revision: str | None) -> Path:
    """Returns the folder that `name` is, or that of the cache after downloading what it lacks.

    Args:
      where: the calling function, for errors.
      name: a folder, or the name of a model on the hub.
      files: names or patterns, of which the model need not have all.
      revision: a branch, tag or commit on the hub.

    Returns:
      A folder with those of `files` that the model has.

    Raises:
      ValueError: if it is neither a folder nor a model that is cached or can be downloaded.
    """
    path = _files.located(name)
    if path.is_dir():
        if revision is not None:
            raise ValueError(
                f"{where}(revision={revision!r}): {path} is a local folder, and only models on huggingface.co have "
                "revisions. Remove revision=."
            )
        return path
    fix = f'give a folder with config.json and the other files of the model, as in {where}("path/to/folder")'
    if not isinstance(name, str) or path.exists() or not _NAME.fullmatch(name) or re.search(r"--|\.\.|[.-]$", name):
        raise ValueError(
            f"{where}({str(name)!r}): this is neither a folder nor a valid Hugging Face model name. Give a name of the "
            f"form 'owner/model', or {fix}."
        )
    hub = _machine.optional("huggingface_hub", EXTRA)
    _machine.optional("huggingface_hub.constants", EXTRA)  # which the package does not import by itself
    snapshot = _snapshot(hub, name, revision)
    missing, unknown = _gaps(hub, name, snapshot, files) if snapshot else ([], [])
    usable = None if missing else snapshot
    if usable and not unknown:
        return usable
    info = None
    try:
        info = hub.model_info(
            name, revision=revision, timeout=_wait(hub, _WAIT_WITH_CACHE if usable else _WAIT_FOR_LIST)
        )
        return _download(hub, name, revision, info, files)
    except Exception as error:  # its HTTP library has errors of its own
        if usable and info is None:
            messages.warn(
                messages.Notice,
                f"{where}({name!r}): huggingface.co did not list the model's files, so jfed uses the copy that another "
                "program left in the cache, which may be incomplete",
                f"Load the model once with network access, or pass the folder {usable} instead of the name",
            )
            return usable
        state = _state_of_cache(hub, name, missing)
        raise ValueError(f"{where}({name!r}): {state}, and {_cause(hub, error)}, or {fix}.") from error


def _repository(hub: Any, name: str) -> Path:
    """The cache's folder for all revisions of a model."""
    return Path(hub.constants.HF_HUB_CACHE) / f"models--{name.replace('/', '--')}"


def _state_of_cache(hub: Any, name: str, missing: list[str]) -> str:
    """Why the cache does not serve a model."""
    files = sorted(_repository(hub, name).glob("snapshots/*/*"))
    if broken := next(filter(is_broken_link, files), None):
        return f"{broken} in the cache is a broken link"
    if missing:
        return f"the cache lacks {missing[0]}"
    if files:
        return f"the cache lacks this revision (it has files of revision={files[0].parent.name!r})"
    return f"there is no such folder, the cache {hub.constants.HF_HUB_CACHE} does not have this model"


def _wait(hub: Any, most: float) -> float:
    return min(most, hub.constants.HF_HUB_ETAG_TIMEOUT)


def _cause(hub: Any, error: Exception) -> str:
    """Why a download failed, with the fix."""
    response: Any = getattr(error, "response", None)
    status = getattr(response, "status_code", None)
    variable = next(filter(os.environ.get, _TOKEN_VARIABLES), None)
    login = f"renew or unset {variable}" if variable else "run `hf auth login`"
    if status == 401 and "authorization" in response.request.headers:
        fix = login if variable else "run `hf auth logout` and log in again"
        return f"huggingface.co rejects your access token, which may have expired; {fix}"
    if status in (401, 403, 404):
        return f"huggingface.co does not have this model or denies you access. Check the name and the revision, {login}"
    if hub.constants.HF_HUB_OFFLINE:
        return "HF_HUB_OFFLINE forbids downloads from huggingface.co. Unset this environment variable"
    if isinstance(error, OSError) and error.errno and not isinstance(error, ConnectionError | TimeoutError):
        return f"the cache cannot be written ({error.strerror}). Set HF_HUB_CACHE to another folder"
    return f"the download from huggingface.co failed ({type(error).__name__}); check the network"


def _snapshot(hub: Any, name: str, revision: str | None) -> Path | None:
    """The cache's folder of a revision, if it has any file of settings."""
    reference = _repository(hub, name) / "refs" / (revision or "main")
    if reference.is_file():
        revision = text(reference).strip()  # huggingface_hub misses a commit that an editor has ended with a line break
    for file in SMALL_FILES:
        cached = hub.try_to_load_from_cache(name, file, revision=revision)
        if isinstance(cached, str):
            return Path(cached).parents[file.count("/")]
    return None


def _gaps(hub: Any, name: str, snapshot: Path, files: Sequence[str]) -> tuple[list[str], list[str]]:
    """Of the files that a snapshot lacks: those that the model has or needs, and those that only the hub can tell."""
    if offered := _listed(snapshot):
        return _absent(snapshot, _wanted(offered, files)), []
    needed = [file for file in ADAPTER if file in files]
    if _SINGLE in files and _absent(snapshot, [_SINGLE]):
        needed += sorted(set(settings(snapshot / _INDEX).get("weight_map", {}).values())) or [_SINGLE]
    small = [file for file in files if file not in (*WEIGHTS, *ADAPTER)]
    unknown = [file for file in small if hub.try_to_load_from_cache(name, file, revision=snapshot.name) is None]
    if "config.json" in unknown and _absent(snapshot, ["adapter_config.json"]):
        needed.append("config.json")
    return _absent(snapshot, needed), unknown


def _absent(snapshot: Path, files: Sequence[str]) -> list[str]:
    return [file for file in files if not (snapshot / file).is_file()]


def _wanted(offered: Sequence[str], files: Sequence[str]) -> list[str]:
    """The offered files that match a pattern; shards are not read beside a single file of weights."""
    patterns = [file for file in files if _SINGLE not in offered or file not in (_INDEX, _SHARDS)]
    return [file for pattern in patterns for file in offered if fnmatch(file, pattern)]


def _download(hub: Any, name: str, revision: str | None, info: Any, files: Sequence[str]) -> Path:
    """Completes the snapshot of a revision, of which the hub gave `info`, and returns it."""
    snapshot, offered = _snapshot(hub, name, revision), [file.rfilename for file in info.siblings]
    if snapshot and snapshot.name != info.sha and _listed(snapshot):  # weights must be of their config's commit
        revision, offered = snapshot.name, _listed(snapshot)

    def fetch(file: str) -> Path:
        # hf_hub_download lets the environment lift its time limit, and retries a silent hub for minutes.
        hub.get_hf_file_metadata(hub.hf_hub_url(name, file, revision=revision), timeout=_wait(hub, _WAIT_FOR_FILE))
        return Path(hub.hf_hub_download(name, file, revision=revision))

    if snapshot is None or snapshot.name not in (info.sha, revision):
        first = next(iter(_wanted(offered, SMALL_FILES)), "config.json")
        snapshot = fetch(first).parents[first.count("/")]
    with contextlib.suppress(OSError):  # a shared cache may be read-only
        _files.write(_list_path(snapshot), json.dumps({"files": offered}))
    for file in _absent(snapshot, _wanted(offered, files)):
        fetch(file)
    return snapshot


def _list_path(snapshot: Path) -> Path:
    return snapshot.parents[1] / f"jfed-{snapshot.name}.json"


def _listed(snapshot: Path) -> list[str]:
    """The files of a snapshot's commit on the hub; none if jfed has no readable list of them."""
    try:
        return settings(_list_path(snapshot)).get("files", [])
    except (OSError, ValueError):
        return []
