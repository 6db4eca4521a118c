"""A node is told by name which of the server's values or columns differs, whatever their versions are."""

import contextlib
import functools
import re
import types

import jax
import numpy as np
import optax
import pytest

from jfed import algorithms, compress, data, deploy, experiment, local, messages, models, privacy, report, run, sampling
from jfed._training import _declaration
from jfed.deploy import _agreement, _declared, _notes, _works

KEY, PARAMS, SIZES = jax.random.key(0), np.zeros(3, np.float32), np.array([20, 50])
CLIENTS = data.population(np.ones((70, 3), np.float32), SIZES)


def squares(w, x, key):
    return ((w[None] - x) ** 2).sum(1)


def sgd(optimizer=None, loss=squares, **options):
    return local.sgd(loss, optimizer or optax.sgd(0.1), **{"batch_size": 10} | options)


def dp_sgd(clip=1.0, noise=1.0, **options):
    return privacy.private_examples(sgd(**options), clip=clip, noise=noise, batch_size=options.get("batch_size", 10))


def fedavg(work=None, **options):
    return functools.partial(algorithms.fedavg, work or sgd(), **options)


def local_dp(epsilon):
    return fedavg(uplink=privacy.mechanism(privacy.local_dp(epsilon), sgd(), SIZES, rounds=2).uplink)


def declared(make):
    return _declared.of(_declaration.of(make(client_map=deploy.over(None))).nodes.made)


def work_on_another_version(at_server, at_node):
    """What a node does with the offer of a server whose work has the same shapes, and another version."""
    server = declared(at_server)
    own = _works.Asked(None, (), (), (), "shapesnold123456", declared=declared(at_node))
    offer = _notes.Offer(server.parts, server.values, float(server.noise_at(np.int32(50))), 50)
    return _agreement.own_work({own.name: own}, "shapesnnew654321", _notes.offer_in(offer.text()), "", check_model=True)


def with_model(model):
    return fedavg(sgd(loss=models.cross_entropy(model)))


DIFFERENCES = {
    "learning rate (0.3 there and 0.1 here)": lambda: (fedavg(sgd(optax.sgd(0.3))), fedavg()),
    "batch size (5 there and 10 here)": lambda: (fedavg(sgd(batch_size=5)), fedavg()),
    "number of local epochs (2 there and 1 here)": lambda: (fedavg(sgd(epochs=2)), fedavg()),
    "momentum (0.9 there and 0.5 here)": lambda: [fedavg(sgd(optax.sgd(0.1, x))) for x in (0.9, 0.5)],
    "local training (optax.scale_by_adam there and no": lambda: (fedavg(sgd(optax.adam(0.1))), fedavg()),
    "method (fedprox there and fedavg here)": lambda: (functools.partial(algorithms.fedprox, sgd(), mu=1), fedavg()),
    "fedprox(mu) (0.1 there and 1 here)": lambda: [
        functools.partial(algorithms.fedprox, sgd(), mu=x) for x in (0.1, 1)
    ],
    "clipping norm (2 there and 1 here)": lambda: (fedavg(dp_sgd(clip=2.0)), fedavg(dp_sgd())),
    "noise multiplier for its 50 rows (5 there and 1 here)": lambda: (
        fedavg(dp_sgd(noise=lambda size: size / 10).remake(lambda *same: same)),
        fedavg(dp_sgd()),
    ),
    "noise multiplier (": lambda: (local_dp(1.0), local_dp(8.0)),
    "compress.quantize(bits) (4 there and 8 here)": lambda: [
        fedavg(uplink=optax.chain(compress.top_k(0.5), compress.quantize(x))) for x in (4, 8)
    ],
    "privacy.secure_aggregation(largest) (5 there and 10 here)": lambda: [
        fedavg(summed_as=privacy.secure_aggregation(largest=x)) for x in (5.0, 10.0)
    ],
    "[3, 4, 2] there and [3, 5, 2] here": lambda: [with_model(models.mlp(3, x, 2)) for x in (4, 5)],
}


@pytest.mark.parametrize("words", DIFFERENCES)
def test_a_value_that_differs_is_named_and_equal_ones_are_accepted(words):
    at_server, at_node = DIFFERENCES[words]()
    assert work_on_another_version(at_server, DIFFERENCES[words]()[0]).name == "shapesnold123456"
    with pytest.raises(ValueError, match=re.escape(words)):
        work_on_another_version(at_server, at_node)


def test_a_node_may_have_its_own_loss_and_demand_a_larger_sum():
    own = sgd(loss=lambda w, x, key: squares(w, x, key))
    at_server, at_node = (privacy.secure_aggregation(fewest=x) for x in (2, 3))
    assert work_on_another_version(fedavg(summed_as=at_server), fedavg(own, summed_as=at_node))


def trained(make, nodes, clients=CLIENTS):
    method = make(client_map=deploy.over(nodes))
    return run.scan_rounds(method, sampling.full(steps=sgd().steps), clients, method.init(PARAMS), KEY, rounds=1)[1]


def test_the_noise_for_each_size_is_compared_and_a_transport_that_drops_the_offer_is_refused():
    strong, weak = (fedavg(dp_sgd(noise=lambda size, x=x: jax.numpy.array([3.0, x])[size // 50])) for x in (2.0, 1.0))
    nodes = deploy.here(weak, PARAMS, CLIENTS)
    with pytest.raises(ValueError, match=r"node 1: .* for its 50 rows \(2 there and 1 here\)"):
        trained(strong, nodes)

    def exchange(requests, timeout):
        return nodes.exchange({i: one._replace(offer="") for i, one in requests.items()}, timeout)

    with pytest.raises(ValueError, match="node 0 has not compared its noise"):
        trained(strong, types.SimpleNamespace(exchange=exchange))


@functools.cache
def mechanism():
    return privacy.mechanism(privacy.example_dp(8.0), sgd(), SIZES[:1], rounds=2)


@pytest.mark.parametrize(
    ("work", "words"),
    [
        (lambda z: dp_sgd(noise=0.9 * z), "has the noise multiplier"),
        pytest.param(lambda z: dp_sgd(noise=z, epochs=2), "takes more local steps", marks=pytest.mark.slow),
        pytest.param(lambda z: dp_sgd(noise=z), "a different batch sampling", marks=pytest.mark.slow),
    ],
)
def test_a_budget_refuses_a_method_that_would_spend_more(work, words):
    with pytest.raises(ValueError, match=words):
        deploy.Node(fedavg(work(mechanism().noise)), PARAMS, data.client(CLIENTS, 0), client=0, budget=mechanism())


def table(columns="abc", classes=("no", "yes")):
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame(np.random.default_rng(0).normal(size=(20, 3)), columns=list(columns))
    return data.read_table(frame.assign(ill=10 * classes), label="ill").examples


ON_TABLES = fedavg(sgd(loss=lambda w, rows, key: squares(w, rows["x"], key)))


@functools.cache
def first_site():
    return deploy.Node(ON_TABLES, PARAMS, table(), client=0, name="bern")


@pytest.mark.parametrize("server_knows", [False, True])
@pytest.mark.parametrize(
    ("other", "words"),
    [({"columns": "acb"}, "column 2 is 'b' .* and 'c' "), ({"classes": ("no", "maybe")}, "class 0 is 'label, with")],
)
def test_other_columns_or_classes_are_refused_by_name(other, words, server_knows):
    sites = [first_site().alike(table(**given), client=i, name="oslo") for i, given in enumerate([{}, other])]
    nodes, examples = deploy.Here(sites), table()
    with pytest.raises(ValueError, match=f"{'node oslo: the server' if server_knows else 'the nodes'} ha.*{words}"):
        trained(
            ON_TABLES, nodes, deploy.population(nodes, examples if server_knows else jax.tree.map(np.copy, examples))
        )


def test_no_category_or_class_of_a_table_travels_in_either_direction():
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"a": range(4), "patient": 2 * ["Zebulon", "Quirina"], "ill": 2 * ["kuru", "noma"]})
    examples, sent = data.read_table(frame, label="ill").examples, []
    nodes = deploy.Here([deploy.Node(ON_TABLES, PARAMS, examples, client=0)])

    def exchange(requests, timeout):
        answers = nodes.exchange(requests, timeout)
        sent.extend([requests[0].offer.encode(), *(x.tobytes() for x in answers[0])])
        return answers

    for at_server in (examples, jax.tree.map(np.copy, examples)):
        trained(ON_TABLES, types.SimpleNamespace(exchange=exchange), deploy.population(nodes, at_server))
    assert sum(b"patient" in one for one in sent) == 2 and not re.search(b"Zebulon|Quirina|kuru|noma", b"".join(sent))


@pytest.mark.parametrize("noise", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_the_server_learns_the_kind_of_what_a_node_warns_of_and_under_noise_nothing(noise, tmp_path):
    @messages.passes_doubts_on
    def read():
        messages.warn(messages.DoubtfulData, "The last row holds 1234")
        return np.ones((20, 3), np.float32)

    make = fedavg(dp_sgd() if noise else None)
    with pytest.warns(messages.DoubtfulData):
        nodes = deploy.Here([deploy.Node(make, PARAMS, read(), client=0)])
    nodes.names = ["bern"]
    given = (
        make(client_map=deploy.over(nodes)),
        sampling.full(steps=sgd().steps),
        deploy.population(nodes, PARAMS[None]),
    )
    with contextlib.nullcontext() if noise else pytest.warns(messages.DoubtfulData):
        list(experiment.record(report.open_run(tmp_path / "run", {}), *given, PARAMS, KEY, rounds=2))
    doubts = [doubt for doubt in report.warnings_of(tmp_path / "run") if doubt.text.startswith("node bern: ")]
    assert [(doubt.category, "1234" in doubt.text) for doubt in doubts] == [("DoubtfulData", False)] * (not noise)
