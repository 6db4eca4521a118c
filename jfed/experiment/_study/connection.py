"""Connects the server of a study and its sites: by TLS, with a certificate for each or a key that all share."""

import contextlib
import hashlib
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from jfed import deploy, messages
from jfed._base import _validate
from jfed._storage import _files
from jfed.deploy.processes import SERVER
from jfed.experiment._by_name import Values
from jfed.experiment._study import first_exchange, terms
from jfed.experiment._study.server import Sites
from jfed.experiment.folder import _folder
from jfed.experiment.folder._target import Target
from jfed.experiment.options import OPTIONS
from jfed.experiment.plan._design import Design

KEY = "JFED_KEY"
_AUTHORITY = "authority"  # the name of its file among the credentials
_SHORTEST_KEY = 16


@contextlib.contextmanager
def serving(design: Design, options: Values, target: Target) -> Iterator[Any]:
    """Yields the sites of a comparison that has the option `listen`; they end with the block, unless it fails."""
    listen, timeout = options["listen"], options.get("timeout", OPTIONS["timeout"].default)
    terms.check_options(design, options)
    if hasattr(listen, "planned"):  # a site plans its own cells
        yield listen
        return
    _validate.positive("compare", "timeout", timeout, "give the seconds to wait for the sites, such as 600")
    if target.folder is None:
        raise ValueError(
            "compare(listen=..., out=None): a deployed study needs a folder, so that the server can resume after a "
            "restart. Give a folder as `out`."
        )
    cells = [_folder.read_cell(plan.folder) for plan in _folder.read_index(target.folder)[0]]
    if any(cell is not None and "sites" not in cell.config for cell in cells):
        raise ValueError(
            f"compare(listen=..., out={target.folder}): a deployed study cannot continue in this folder, since it "
            "holds a simulation. Give another folder as `out`."
        )
    names, declared = list(terms.files_of(options["train"])), first_exchange.declared_by(design, options)
    if declared is None and terms.is_private(design):
        raise ValueError(
            "compare(listen=..., privacy=...): to encode the columns, the sites would send their categories, means and "
            "variances without DP noise. Give public_data=FILE, a public table with the same columns."
        )
    if hasattr(listen, "exchange"):
        yield Sites(listen, names, target.folder, timeout, declared)
        return
    address, credentials = address_of("compare(listen", listen), options.get("credentials")
    keys: Values = {"authkey": _key(credentials)}
    if credentials is not None:
        keys |= {"tls": _files_of(credentials, SERVER), "authority": _file(credentials, f"{_AUTHORITY}.pem")}
    messages.note(f"listening at {listen} for {', '.join(names)}")
    with deploy.listen(address, nodes=1, timeout=timeout, names=names, **keys) as nodes:
        yield Sites(nodes, names, target.folder, timeout, declared)


def take_part(site: Any, server: str, credentials: str | None, timeout: float) -> None:
    """Lets a `Site` answer the server at `host:port` until the study ends."""
    keys: Values = {"authkey": _key(credentials)}
    if credentials is not None:
        keys |= {"tls": _file(credentials, f"{_AUTHORITY}.pem"), "credential": _files_of(credentials, site.name)}
        keys |= {"server_name": SERVER}
    deploy.run_node(site, address_of("site(--server", server), timeout=timeout, **keys)


def address_of(where: str, text: Any) -> tuple[str, int]:
    """Reads `host:port`."""
    host, _, port = str(text).rpartition(":")
    if not (host and port.isdecimal() and 0 < int(port) < 2**16):
        raise ValueError(
            f"{where}={text!r}): this is not a valid address. Give a host and a port, as in 127.0.0.1:5005."
        )
    return host.strip("[]"), int(port)


def _key(credentials: str | os.PathLike | None) -> bytes:
    """The key that both sides prove. Beside certificates, which prove who each side is, it is no secret."""
    if credentials is not None:
        return hashlib.sha256(b"jfed study").digest()
    key = os.environ.get(KEY, "").encode()
    if len(key) < _SHORTEST_KEY:
        raise ValueError(
            "the server and the sites of a study must authenticate each other. Give --credentials FOLDER with TLS "
            f"certificates, or set {KEY} to the same secret of at least {_SHORTEST_KEY} characters on all machines."
        )
    messages.note(
        f"TLS rests on {KEY}, so whoever has this key can pose as the server or a site. For a certificate on each "
        "machine, give --credentials FOLDER."
    )
    return key


def _files_of(credentials: str | os.PathLike, name: str) -> tuple[Path, Path]:
    return _file(credentials, f"{name}.pem"), _file(credentials, f"{name}.key")


def _file(credentials: str | os.PathLike, name: str) -> Path:
    path = _files.located(credentials) / name
    if not path.is_file():
        raise ValueError(
            f"--credentials {credentials}: this folder has no file {name}. Copy the file there, or create it with the "
            "openssl commands in docs/deployment.md."
        )
    return path
