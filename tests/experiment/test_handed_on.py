"""A method that names an option such as `uplink` gets its text or, if it cannot be built with that, its object."""

import optax
import pytest
from helpers.small_comparisons import cells_of, compared

from jfed import algorithms, compress, gossip


def hands_on(work, num_clients, uplink=None, aggregator=None, server=None):
    return algorithms.federated(work, uplink=uplink, aggregator=aggregator, server=server, num_clients=num_clients)


def with_options(work, **options):
    return algorithms.federated(work, **options)


def test_a_method_that_hands_its_options_on_has_the_curves_of_one_with_keywords(tmp_path):
    options = {"uplink": "quantize:4", "aggregator": "trimmed_mean", "byzantine": 1}
    options |= {"server": "sgd", "server_rate": 0.5, "attack": "sign_flip", "attackers": 1}
    own, usual = compared([hands_on, with_options], tmp_path, rounds=2, cohort=6, **options).cells
    assert own.curves.keys() == usual.curves.keys()
    for name in own.curves.keys() - {"seconds"}:
        assert own.curves[name].tolist() == usual.curves[name].tolist(), name


@pytest.mark.parametrize("name", ["uplink", "aggregator", "server"])
def test_the_word_none_arrives_as_none_also_from_a_list(name):
    text = {"uplink": "sign", "aggregator": "median", "server": "sgd:2"}[name]
    received = []

    def ours(work, uplink=None, aggregator=None, server=None):
        received.append({"uplink": uplink, "aggregator": aggregator, "server": server}[name])
        return hands_on(work, None, uplink, aggregator, server)

    [cell] = cells_of([ours], grid={name: ["none", text]})
    for value in cell.grid[name]:
        cell.with_values({name: value}).made()
    assert received[-2] is None and isinstance(received[-1], optax.GradientTransformation)


def test_a_text_that_a_method_chains_or_gives_to_peers_or_the_downlink_arrives_as_a_transform():
    def chained(work, uplink):
        return algorithms.fedavg(work, uplink=optax.chain(optax.scale(2.0), uplink))

    def peers(work, topology, compressor):
        return gossip.choco(work, topology, compressor=optax.chain(compressor), step_size=0.3)

    def sends_down(work, downlink):
        return algorithms.compressed_downlink(algorithms.fedavg(work), optax.chain(downlink), num_clients=6)

    for method, name in {chained: "uplink", peers: "compressor", sends_down: "downlink"}.items():
        [cell] = cells_of([method], cohort=..., **{name: "top_k:0.5"})
        assert cell.links == {name} and cell.made()


def test_a_method_keeps_the_text_that_it_reads_beside_one_that_it_hands_on():
    rates = []

    def ours(work, uplink=None, server=None):
        rates.append({"sgd": 0.5, "adam": 0.1}[server])
        return algorithms.federated(work, uplink=uplink, server=optax.sgd(rates[-1]))

    def reads(work, uplink=None, server=None):
        return algorithms.fedavg(work, uplink=compress.named(uplink.replace("4", "2")))

    mixed, reading = cells_of([ours, reads], uplink="quantize:4", server="adam")
    assert (mixed.links, reading.links) == ({"uplink"}, set())
    assert mixed.made() and reading.made() and rates[-1] == 0.1


def test_local_noise_comes_before_an_uplink_that_is_handed_on():
    def ours(work, uplink=None, **options):
        return algorithms.fedavg(work, uplink=uplink, **options)

    [cell] = cells_of([ours], uplink="quantize:4", privacy="local:8")
    assert isinstance(cell.protected_arguments()["uplink"], optax.GradientTransformation)


def test_a_mistake_in_a_text_that_is_handed_on_is_named(capsys):
    [cell] = cells_of([hands_on], uplink="quantize:4+eror_feedback")
    assert "error_feedback" in capsys.readouterr().err
    with pytest.raises(ValueError, match="uplink='quantize:4"):
        cell.made()
