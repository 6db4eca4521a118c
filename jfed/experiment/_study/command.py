"""The command `jfed site`, and the reading of a study's file."""

import dataclasses
import os
import shlex
from collections.abc import Sequence
from typing import Annotated

from jfed import report
from jfed._storage import _files
from jfed.deploy import processes
from jfed.experiment import _parser, script
from jfed.experiment._by_name import Values
from jfed.experiment._study import connection, terms
from jfed.experiment._study.site import Site
from jfed.experiment.command import _is_option, _option
from jfed.experiment.folder import _config, _repeat
from jfed.experiment.options import OPTIONS


@dataclasses.dataclass(frozen=True)
class Options:
    """Takes part in a study with this machine's table, which never leaves it.

      jfed site --config study.yaml --name cleveland --server example.org:5005 --credentials keys

    The server runs `jfed compare --config study.yaml --listen`. The site refuses any run that its own copy of the file
    does not describe. It keeps its scores and the final model, for `jfed predict`.
    """

    config: Annotated[str, _option("FILE")]
    """The study, as the server has it."""
    name: Annotated[str, _option("NAME")]
    """Of this site, among those under `data`."""
    server: Annotated[str, _option("HOST:PORT")]
    """Where the server listens."""
    credentials: Annotated[str, _option("FOLDER")] = ""
    """Has authority.pem, NAME.pem and NAME.key; without it, JFED_KEY holds a key that all machines share."""
    data: Annotated[str, _option("FILE")] = ""
    """This site's table, if it is not where the study says."""
    test: Annotated[str, _option("FILE")] = ""
    """The same for its test file."""
    out: Annotated[str, _option("FOLDER")] = ""
    """For its model, scores, client state and spent budget; by default runs/site_NAME. A restart needs it."""
    private_scores: bool = False
    """Keep the scores on its test rows from the server."""
    timeout: Annotated[float, _option("SECONDS")] = OPTIONS["timeout"].default
    """To wait for a server that starts or restarts; by default 600."""


def main(words: Sequence[str]) -> None:
    """Answers the server until the study ends, and prints this site's results."""
    options = _parser.parsed(Options, words, "jfed site")

    def run() -> None:
        own = {"data": options.data, "test": options.test, "out": options.out}
        site = site_of(options.config, options.name, **own, shares_scores=not options.private_scores)
        with processes.alone_with(site.folder / "site", f"site {site.name!r}"):
            connection.take_part(site, options.server, options.credentials or None, options.timeout)
        _show(site)

    script.as_script(run)


def arguments_in(config: str | os.PathLike) -> Values:
    """The arguments of `compare` in the file of a study."""
    documents = _config.read(config, _is_option)
    if len(documents) > 1 or "experiments" in documents[0] or not documents[0].get("methods"):
        raise ValueError(
            f"--config {config}: the file of a study must describe exactly one comparison. Give a file with one list "
            "of `methods` and no `experiments`."
        )
    return _repeat.arguments({name: x for name, x in documents[0].items() if name not in terms.OF_TABLE})


def site_of(
    config: str | os.PathLike, name: str, *, data: str = "", test: str = "", out: str = "", shares_scores: bool = True
) -> Site:
    """The site of a name; the other arguments are those of `jfed site`."""
    arguments = arguments_in(config)
    if test and not isinstance(arguments.get("test"), dict):
        raise ValueError(
            f"site(--test {test}): --test replaces this site's test file, but the study's configuration lists no test "
            "files. List a file for each site under `test` on all machines, or leave out --test."
        )
    for option, file in (("train", data), ("test", test)):
        if file:
            files = terms.files_of(arguments[option])
            arguments[option] = files | {name: file} if name in files else files
    return Site(name, arguments, _files.located(out or f"runs/site_{name}"), shares_scores=shares_scores)


def _show(site: Site) -> None:
    """Prints the site's last scores, and how to predict with its model."""
    if site.scores:
        rows = [{"run": title} | scores for title, scores in site.scores.items()]
        print(report.table(f"The test rows of {site.name}", rows))  # type: ignore[arg-type]
    for title, folder in site.models.items():
        print(f"{title}: jfed predict {shlex.quote(str(folder))} NEW_ROWS.csv")
