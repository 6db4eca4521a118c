"""Why the result is right beside each warning of deployments, studies and the parameter server."""

REASONS = {
    "jfed/deploy/_asking.py::give_up": [
        "The sampled nodes were unavailable, as devices may be. The round leaves the model as it is, its `reports` is "
        "0, and other nodes train in later rounds; a study ends with an error instead."
    ],
    "jfed/deploy/_notes.py::warn_again": [
        "It only names the category of a warning that a node has raised, and each of those has its own reason."
    ],
    "jfed/experiment/_study/server.py::deliver": [
        "All training and testing is done and the server keeps the model; the same commands deliver it later."
    ],
    "jfed/experiment/_study/server.py::_check_scores": [
        "The site has declared --private-scores. It trains as any other, and the caption says whose scores count."
    ],
    "jfed/experiment/training/_deployment.py::_warn_of_strangers": [
        "The run trains on exactly the population that it was given; a node that joins later is no part of it."
    ],
    "jfed/parallel/server/parameter_server.py::_lose": [
        "The server still applies the number of gradients that was asked for, the trace replays them exactly, and the "
        "result lists the lost workers."
    ],
    "jfed/parallel/server/parameter_server.py::_listen": [
        "A process that was turned away has no part in the run, which begins only with all its workers."
    ],
    "jfed/parallel/server/parameter_server.py::_gather": [
        "Training has not begun, and begins only once that worker has joined again."
    ],
}
