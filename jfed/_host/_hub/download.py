"""Finds the files of a pretrained model: in a folder, or by name on huggingface.co, through the user's cache."""

import contextlib
import functools
import os
import re
from collections.abc import Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from jfed import messages
from jfed._host import _machine
from jfed._host._hub.files import EXTRA, WEIGHTS
from jfed._storage import _files

_PATIENCE = 20  # seconds for the hub's first answer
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
    for module in ("constants", "errors"):  # which the package does not import by itself
        _machine.optional(f"huggingface_hub.{module}", EXTRA)
    try:
        return _snapshot(where, hub, name, files, revision)
    except Exception as error:  # its HTTP library has errors of its own
        raise ValueError(
            f"{where}({name!r}): there is no such folder, the cache {hub.constants.HF_HUB_CACHE} does not have all "
            f"files of this model, and {_cause(hub, error.__cause__ or error)}, or {fix}."
        ) from error


def _snapshot(where: str, hub: Any, name: str, files: Sequence[str], revision: str | None) -> Path:
    """The cache's folder of a revision. The cache lists the files of each commit, so a whole one needs no request."""
    cached = functools.partial(hub.snapshot_download, name, revision=revision, local_files_only=True)
    try:
        wanted = _wanted([file.path for file in hub.get_cached_repo_tree(name, revision=revision)], files)
    except hub.errors.CachedRepoTreeNotFoundError:
        return _first_snapshot(where, hub, name, files, revision)
    try:
        return Path(cached(allow_patterns=wanted))
    except hub.errors.LocalEntryNotFoundError:
        commit = hub.resolve_revision(name, revision=revision, local_files_only=True)  # that of the cached config
        return Path(hub.snapshot_download(name, revision=commit, allow_patterns=wanted, max_workers=1))


def _first_snapshot(where: str, hub: Any, name: str, files: Sequence[str], revision: str | None) -> Path:
    with contextlib.suppress(hub.errors.RevisionResolutionError):  # a copy without a list of files keeps its commit
        revision = hub.resolve_revision(name, revision=revision, local_files_only=True).resolved
    try:
        info = hub.model_info(name, revision=revision, timeout=min(_PATIENCE, hub.constants.HF_HUB_ETAG_TIMEOUT))
    except Exception as error:
        try:
            copy = Path(hub.snapshot_download(name, revision=revision, local_files_only=True))
        except hub.errors.LocalEntryNotFoundError:
            raise error from None
        messages.warn(
            messages.Notice,
            f"{where}({name!r}): huggingface.co did not list the model's files, so jfed uses the copy that another "
            "program left in the cache, which may be incomplete",
            f"Load the model once with network access, or pass the folder {copy} instead of the name",
        )
        return copy
    wanted = _wanted([file.rfilename for file in info.siblings], files)
    return Path(hub.snapshot_download(name, revision=revision, allow_patterns=wanted, max_workers=1))


def _cause(hub: Any, error: BaseException) -> str:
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


def _wanted(offered: Sequence[str], files: Sequence[str]) -> list[str]:
    """The offered files that match a pattern; shards are not read beside a single file of weights."""
    patterns = [file for file in files if _SINGLE not in offered or file not in (_INDEX, _SHARDS)]
    return [file for pattern in patterns for file in offered if fnmatch(file, pattern)]
