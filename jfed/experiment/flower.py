"""The two apps by which Flower runs a study; needs `pip install "jfed[flower]"`.

Name them in the `pyproject.toml` of a Flower app, with the study's file on the server's machine:

    [tool.flwr.app.components]
    serverapp = "jfed.experiment.flower:server"
    clientapp = "jfed.experiment.flower:client"

    [tool.flwr.app.config]
    config = "/path/of/study.yaml"

The `--node-config` of each SuperNode has the options of `jfed site`: `config` and `name`, and if needed `data`, `test`,
`out` and `private-scores`. So each site holds the terms of its own copy of the file, whatever app its SuperLink sends.
"""

from typing import Any

from jfed._host import _machine
from jfed.deploy import flower
from jfed.experiment._study import command
from jfed.experiment._study.site import Site
from jfed.experiment.command import _compare

_OF_SITE = ("config", "name", "data", "test", "out", "private-scores")


def __getattr__(name: str) -> Any:
    """Makes an app when Flower asks for it, so that this module can be imported without Flower.

    Flower looks for an assignment to the app's name in the source.
    """
    if name == "client":
        client = flower.client_app(_site)  # type: ignore[arg-type]
        return client
    if name == "server":
        server = _machine.optional("flwr.serverapp", "flower").ServerApp()
        server.main()(_serve)
        return server
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")


def _serve(grid: Any, context: Any) -> None:
    """Runs `jfed compare --config FILE` with Flower's nodes as the sites."""
    if not context.run_config.get("config"):
        raise ValueError(
            "flower: the app's run config has no `config` entry with the file of the study. Give --run-config "
            "'config=\"/path/of/study.yaml\"'."
        )
    config = str(context.run_config["config"])
    timeout = command.arguments_in(config).get("timeout", 600.0)
    _compare({"config": [config], "listen": flower.nodes(grid, timeout=timeout)})


def _site(context: Any) -> Site:
    options = {name.replace("-", "_"): x for name, x in context.node_config.items() if name in _OF_SITE}
    if not options.keys() >= {"config", "name"}:
        missing = " and ".join(f"`{name}`" for name in ("config", "name") if name not in options)
        raise ValueError(
            f"flower: this SuperNode's node config lacks {missing}. Give the file of the study and the name of the "
            'site, as in --node-config \'config="FILE" name="NAME"\'.'
        )
    return command.site_of(shares_scores=not options.pop("private_scores", False), **options)
