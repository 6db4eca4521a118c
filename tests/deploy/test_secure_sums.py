"""Secure sums between a server and eight nodes in one process."""

import functools

import jax
import methods
import numpy as np
import optax
import problem
import pytest
from deploy.linear import CLIENTS, KEY, PARAMS, ROWS, SAMPLER, SIZES, UPDATES, WORK, Watched, fedavg, trained

from jfed import algorithms, compress, deploy, privacy, run, sampling, systems
from jfed._training._summands import OnGrid
from jfed.clients import vectorised
from jfed.deploy import _words, _works

pytest.importorskip("cryptography")
SECURE = privacy.secure_aggregation(fewest=3)


@functools.cache
def deployed(**terms):
    nodes = Watched(deploy.here(fedavg(summed_as=SECURE), PARAMS, CLIENTS, **terms))
    return nodes, fedavg(summed_as=SECURE)(client_map=deploy.over(nodes, timeout=0.2))


def check_sum(method, counted, **options):
    if not counted:
        with pytest.raises(ValueError, match="round 1 could not train"):
            trained(method, **options)
        return {"answered": []}
    model, log = trained(method, **options)
    np.testing.assert_allclose(model, UPDATES[counted].mean(0), rtol=1e-6)
    assert (log["reports"], log["too_few"]) == (len(counted), False)
    np.testing.assert_array_equal(log["loss"], 3.0)
    return log


@pytest.mark.parametrize(
    ("lost", "counted"),
    [
        ({}, range(8)),
        ({"train": [0], "share": [1], "mask": [2]}, range(3, 8)),
        ({"mask": [7], "unmask": [0, 1]}, range(7)),
        ({"train": range(5)}, range(5, 8)),
        ({"train": range(6)}, []),
        *(({phase: range(4)}, []) for phase in ("share", "mask", "unmask")),
    ],
)
def test_the_sum_is_that_of_the_nodes_whose_words_arrived_and_too_few_give_none(lost, counted):
    nodes, method = deployed()
    nodes.reset(**lost)
    assert np.flatnonzero(check_sum(method, list(counted))["answered"]).tolist() == list(counted)


def test_all_that_the_server_receives_is_new_in_a_round_that_is_repeated():
    (nodes, method), received = deployed(), []
    for _ in range(2):
        nodes.reset()
        trained(method)
        received.append(jax.tree.leaves(nodes.answers))
    assert [x.tolist() for x, y in zip(*received, strict=True) if x.size and np.mean(x == y) > 0.2] == [3] * 8


@pytest.mark.parametrize(
    ("phase", "flaw", "counted", "words"),
    [
        ("train", lambda x: x[None], range(1, 8), "node 0 answered with an array of shape"),
        ("mask", lambda x: np.full(x.shape, "a"), range(1, 8), "node 0 answered with an array of <U1"),
        ("train", lambda x: x * (np.ndim(x) == 0), range(1, 8), "node 0 answered with an invalid public key"),
        ("share", np.invert, [], "a secret share cannot be decrypted"),
        ("unmask", np.invert, [], "its masks do not cancel"),
    ],
)
def test_a_malformed_answer_gives_no_wrong_sum(phase, flaw, counted, words, capfd):
    nodes, method = deployed()
    nodes.reset(lambda now, answers: answers | {0: list(map(flaw, answers[0]))} if now == phase else answers)
    check_sum(method, list(counted))
    assert words in capfd.readouterr().err


@pytest.mark.parametrize(
    ("phase", "change", "words"),
    [
        (
            "share",
            lambda ids, keys, threshold: [ids[:2], keys[:2], 1],
            "a sum of 2 updates, but this node demands at least 3",
        ),
        ("share", lambda ids, keys, threshold: [ids - 1, keys, threshold], "a node that cannot exist"),
        ("share", lambda ids, keys, threshold: [ids, keys[:, 1:], threshold], "have the shape"),
        ("mask", lambda ids, shares: [ids[:1], shares[:1]], "it sends nothing"),
        ("mask", lambda ids, shares: [ids], "malformed"),
        ("unmask", lambda ids: [ids[:2]], "a sum of 2 updates, but this node demands at least 3"),
        ("unmask", lambda ids: [ids[1:]], "a sum that lacks this node"),
        ("unmask", lambda ids: [ids[:4]], "too few updates to protect the other nodes"),
    ],
)
def test_a_node_refuses_too_few_partners_and_malformed_requests(phase, change, words, capfd):
    nodes, method = deployed()
    nodes.reset()
    trained(method)
    for now, requests in list(nodes.requests.items()):
        request = requests[0]._replace(arrays=change(*requests[0].arrays)) if now == phase else requests[0]
        answer = nodes.exchange({0: request}, 1)[0]
        assert bool(answer) == (now != phase)
        if not answer:
            break
    assert words in capfd.readouterr().err


@pytest.mark.slow
def test_the_terms_of_one_node_hold_among_nodes_that_demand_less(capfd):
    (nodes, method), strict = deployed(), deploy.Node(fedavg(summed_as=SECURE), PARAMS, ROWS[0], client=0, fewest=7)
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(nodes.nodes._nodes, 0, strict)
        for lost, counted in (({"mask": [7]}, range(7)), ({"train": [6, 7]}, range(1, 6)), ({"mask": [6, 7]}, [])):
            nodes.reset(**lost)
            check_sum(method, list(counted))
        nodes.reset(lambda phase, answers: answers | {0: [3, answers[0][1]]} if phase == "train" else answers)
        check_sum(method, list(range(1, 8)))  # a server that overlooks the demand
    assert "node 0 refuses round 1: the server could decrypt a sum of 5" in capfd.readouterr().err


@pytest.mark.slow
def test_a_node_with_a_secure_sum_refuses_a_server_without():
    nodes, _ = deployed()
    nodes.reset()
    with pytest.raises(ValueError, match="only this node has a secure sum"):
        trained(fedavg()(client_map=deploy.over(nodes)))


@pytest.mark.slow
def test_a_node_that_is_not_finite_is_dropped_and_one_that_is_drawn_twice_counts_twice():
    rows = np.where(np.arange(8)[:, None, None] == 0, np.nan, ROWS).reshape(16, -1)
    make = fedavg(summed_as=SECURE)
    method = make(client_map=deploy.over(deploy.here(make, PARAMS, CLIENTS._replace(examples=rows))))
    sampler = sampling.schedule([[5, 0, 1, -1, 5, 2]], steps=WORK.steps)
    assert check_sum(method, [1, 2, 5, 5], sampler=sampler)["dropped"] == 1


@pytest.mark.slow
def test_a_discarded_round_changes_no_memory_of_a_node_also_if_the_server_starts_again():
    make = fedavg(uplink=optax.trace(1.0), num_clients=8, summed_as=SECURE)
    nodes = Watched(deploy.here(make, PARAMS, CLIENTS))
    first, second = (make(client_map=deploy.over(nodes)) for _ in range(2))
    state, _ = run.scan_rounds(first, SAMPLER, CLIENTS, first.init(PARAMS), KEY, rounds=1)
    nodes.reset(unmask=range(8))
    with pytest.raises(ValueError, match="round 2 could not train, since its secure sum was discarded 3 times"):
        run.scan_rounds(first, SAMPLER, CLIENTS, state, KEY, rounds=1)
    nodes.reset()
    state = state._replace(round=state.round + 1)  # as if the round had been left out
    for method in (second, first):
        after, _ = run.scan_rounds(method, SAMPLER, CLIENTS, state, KEY, rounds=1)
        np.testing.assert_allclose(after.params, (1 + 2) * UPDATES.mean(0))


@pytest.mark.slow
def test_nodes_join_no_sum_that_would_lack_a_share_of_their_noise():
    make = fedavg(summed_as=privacy.discrete_gaussian(clip=1.0, noise=0.01, fewest=7, clients=8))
    nodes = Watched(deploy.here(make, PARAMS, CLIENTS))
    nodes.reset(train=[0, 1])
    with pytest.raises(ValueError, match="it needs answers from 7 of its nodes, and nodes 0, 1 did not answer"):
        trained(make(client_map=deploy.over(nodes, timeout=0.1)))
    assert list(nodes.answers) == ["train"]


def test_a_node_that_is_drawn_twice_with_two_weights_is_refused():
    def sampler(*given):
        return sampling.schedule([[0, 1, 2, 3, 4, 5, 6, 0]], steps=WORK.steps)(*given)._replace(
            weight=np.arange(1.0, 9)
        )

    with pytest.raises(ValueError, match="twice with different weights"):
        trained(deployed()[1], sampler=sampler)


@pytest.mark.slow
@pytest.mark.parametrize("first", [None, 4])
def test_four_bits_travel_in_the_bytes_that_a_simulation_counts(first):
    def make(client_map=None):
        method = algorithms.fedavg(WORK, uplink=compress.quantize(4), summed_as=SECURE, client_map=client_map)
        return systems.clocked(method, systems.devices(up=1.0), batch_size=2, first=first) if first else method

    nodes = Watched(deploy.here(make, PARAMS, CLIENTS))
    (found, _), (expected, log) = trained(make(deploy.over(nodes)), 3), trained(make(), 3)
    np.testing.assert_allclose(found, expected, atol=1e-8)
    for answer in nodes.answers["mask"].values():
        assert sum(x.nbytes for x in answer) == pytest.approx(int(log["traffic"].up.max()), rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["central", "distributed"])
def test_secret_noise_leaves_the_signal_of_a_private_secure_sum(kind):
    budget = getattr(privacy, f"{kind}_dp")(2000.0, clip=0.2)
    private = privacy.mechanism(budget, WORK, SIZES, rounds=1, secure=SECURE)
    make = fedavg(summed_as=private.summed_as, uplink=compress.quantize(8) if kind == "central" else None)
    nodes = Watched(deploy.here(make, PARAMS, CLIENTS))
    model, log = trained(make(client_map=deploy.over(nodes)), sampler=private.sampler)
    assert np.corrcoef(model, UPDATES.mean(0))[0, 1] > 0.7
    assert sum(x.nbytes for x in nodes.answers["mask"][0]) == pytest.approx(int(log["traffic"].up[0, 0]), rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("protection", ["secure", "central", "both"])
@pytest.mark.parametrize("name", ["scaffold", "fednova", "fedper"])
def test_methods_with_further_messages_or_states_train_as_in_a_simulation(name, protection):
    (work, maker), summed_as = methods.METHODS[name], None if protection == "central" else SECURE
    if protection != "secure":
        budget = privacy.central_dp(50.0)
        summed_as = privacy.mechanism(budget, work, np.asarray(problem.SIZES), rounds=2, secure=summed_as).summed_as
    make, models = functools.partial(maker, work, summed_as=summed_as), []
    nodes = deploy.here(make, problem.PARAMS, problem.POPULATION)
    for client_map in (vectorised(), deploy.over(nodes, simulated_noise=True)):
        method = make(client_map=client_map)
        models.append(methods.two_rounds(method.round, name, method.init(problem.PARAMS))[0].params)
    problem.close(*models, 1e-5)


@pytest.mark.slow
def test_sums_that_nodes_cannot_hide_say_so():
    with pytest.raises(ValueError, match="without masks"):
        algorithms.fedbuff(
            WORK,
            buffer=3,
            concurrency=4,
            duration=lambda cohort, key: cohort.steps,
            summed_as=SECURE,
            client_map=deploy.over(None),
        )
    noisy = privacy.chain(privacy.gaussian(clip=1.0, noise=1.0, clients=4), privacy.secure_sum())
    method, poisson = (
        fedavg(summed_as=noisy)(client_map=deploy.over(None)),
        sampling.poisson(0.5, capacity=8, steps=WORK.steps),
    )
    with pytest.raises(ValueError, match="an epsilon for Poisson sampling would not hold"):
        jax.eval_shape(method.round, method.init(PARAMS), poisson(CLIENTS._replace(examples=ROWS[0, :0]), KEY, 0), KEY)
    with pytest.raises(ValueError, match="client map is wrapped in a function that hides it"):
        trained(fedavg(summed_as=SECURE)(client_map=lambda *given: deploy.over(None)(*given)))
    with pytest.raises(ValueError, match="corrupt and dropout below 0.5"):
        trained(fedavg(summed_as=privacy.secure_sum(corrupt=0.6))(client_map=deploy.over(None)))
    work, ifca = methods.METHODS["ifca"]
    with pytest.raises(ValueError, match="reads the state of each client"):
        deploy.here(functools.partial(ifca, work, summed_as=SECURE), problem.PARAMS, problem.POPULATION)


@pytest.mark.parametrize("bits", [1, 7, 8, 9, 20, 32])
def test_packed_words_add_up_modulo_their_bits_and_losses_as_numbers(bits):
    codes = np.random.default_rng(0).integers(2**32, size=(3, 5, 7), dtype=np.uint32)
    losses = np.float32([[-1.5, 1e9, np.inf], [0.25, 3e9, 0], [-4, 0, 1]])
    layout = _words.Layout(_works.Summand(True, OnGrid(codes[0], bits), losses[0]))
    total, loss = layout.arrays(layout.total([layout.packed(layout.words(x)) for x in zip(codes, losses, strict=True)]))
    np.testing.assert_array_equal(total, codes.sum(0, np.uint64) % 2**bits)
    np.testing.assert_array_equal(loss, [-5.25, 4e9, np.nan])
