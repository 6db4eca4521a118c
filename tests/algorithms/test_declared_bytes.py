"""The bytes that a method declares are those of the arrays that cross between its clients and its server.

A client map of the test's own watches them. Where a simulation holds more than has to travel, as in masked sub-models,
a rule in numpy says which entries do.
"""

import collections
import types

import jax
import jax.numpy as jnp
import methods
import numpy as np
import problem
import pytest
from helpers.cases import cases
from problem import PARAMS, POPULATION, SIZES

from jfed import algorithms, compress, declare, ledger, statistics
from jfed._training import _declaration
from jfed.algorithms._builder import _down, _shares
from jfed.algorithms._round import client as client_side
from jfed.algorithms.non_iid import ccvr
from jfed.algorithms.sub_models import static_norm
from jfed.clients import vectorised


def spying(visits):
    """A client map that notes what each client is given and returns, by its id, as a deployment sends it."""

    def note(t, common, clients, returned):
        for slot, i in enumerate(np.asarray(clients.ids).tolist()):
            client, (sent, added) = jax.tree.map(lambda x, slot=slot: np.asarray(x)[slot], (clients, returned))
            state = client.state if isinstance(client.state, dict) else {}
            visit = types.SimpleNamespace(
                client=client, round=int(t), sent=sent, added=added, reports=client.weight != 0
            )
            visit.got = jax.tree.map(np.asarray, (*common, state.get("got")))
            if client.size > 0:
                visits[i].append(visit)

    def map_fn(work, shared, clients):
        at_node, common, own = _down.delivered(work, shared, clients)

        def alone(client):
            first = at_node.start(common, client)
            carry = jax.lax.fori_loop(0, client.steps, lambda t, c: at_node.step(common, client, c, t), first)
            return at_node.send and at_node.send(common, client, carry), at_node.finish(common, client, carry)[1]

        numbers = own._replace(state=jax.tree.map(_without_keys, own.state))
        returned = jax.lax.map(alone, own)
        jax.debug.callback(note, shared.round, (common.params, common.extra), numbers, returned, ordered=True)
        return vectorised()(work, shared, clients)

    return map_fn


def _without_keys(x):
    return jax.random.key_data(x) if jnp.issubdtype(x.dtype, jax.dtypes.prng_key) else x


def size_of(message):
    """Of all arrays; a share has only the rows with a weight, and its flags take a bit each."""
    total = 0
    for node in jax.tree.leaves(_shares.joined(message), is_leaf=_shares.is_share):
        if _shares.is_share(node):
            total += sum(x[node.weight > 0].nbytes for x in jax.tree.leaves(node.value))
            total += np.packbits(node.weight).nbytes if node.weight.dtype == bool else node.weight.nbytes
        else:
            total += np.asarray(node).nbytes
    return total


# A rule turns the visits of one client, in their order, into the bytes that it has sent and received.


def up(visits, size=lambda visit: size_of(visit.sent.message)):
    return sum(size(visit) for visit in visits if visit.reports)


def down(visits):
    return sum(size_of(visit.got) for visit in visits)


def whole_arrays(visits):
    return up(visits), down(visits)


def codes_of_the_sum(visits):
    return up(visits, lambda visit: size_of(visit.added["message"])), down(visits)


def changing_arrays(visits, drawn=()):
    """Clients have the frozen arrays from the start, and make the arrays `drawn` themselves."""
    first, second = (jax.tree.leaves_with_path(visit.got) for visit in visits)
    changed = [(jax.tree_util.keystr(p), x) for (p, x), (_, y) in zip(first, second, strict=True) if np.any(x != y)]
    return up(visits), 2 * size_of([x for path, x in changed if not any(name in path for name in drawn)])


def first_columns(pair, rank):
    return size_of((pair["a"][:, :rank], pair["b"][:rank]))


def own_columns(visit):
    change, rank = visit.sent.message["change"], int(visit.sent.message["rank"])
    assert not change["w"]["a"][:, rank:].any() and not change["w"]["b"][rank:].any()
    return first_columns(change["w"], rank) + change["b"].nbytes


def own_rank(visits):
    """A client starts from the rank that it has sent last."""
    ranks = methods.RANKS[visits[0].client.ids], int(visits[0].sent.message["rank"])
    got = [visit.got[0] for visit in visits]
    return up(visits, own_columns), sum(
        first_columns(m["w"], r) + m["b"].nbytes for m, r in zip(got, ranks, strict=True)
    )


def sub_model(visits):
    def size(visit):
        units = _shares.joined(visit.sent.message).weight["body"].any(0)
        params = visit.got[2] or visit.got[0]
        return size_of((params["body"][:, units], params["head"]["w"][units], params["head"]["b"]))

    return up(visits, size), sum(map(size, visits))


def compressed_changes(compressor):
    """The whole model in a client's first round, and a message of the compressor in its next."""

    def rule(visits):
        link = compress.named(compressor) if isinstance(compressor, str) else compressor
        message, _ = link.update(PARAMS, link.init(PARAMS), PARAMS, key=jax.random.key(0))
        return up(visits), size_of(visits[0].got) + size_of(message)

    return rule


def mime(visits):
    """The model of the first visit is still there in the second. Losses and weights are never counted."""
    gradients, updates = visits[::2], visits[1::2]
    return up(gradients, lambda visit: size_of(visit.added[0][0])) + up(updates), down(updates)


def fedmd(visits):
    targets = [visit.got[1] for visit in visits[1::2]]
    return up(visits[::2], lambda visit: size_of(visit.added[0])), size_of([(x["rows"], x["scores"]) for x in targets])


def marina(visits):
    """With this key the second round is a compressed one; the simulation sends its message decoded."""
    link = compress.named("perm_k", num_clients=problem.CLIENTS)
    message, _ = link.update(PARAMS, link.init(PARAMS), PARAMS, key=jax.random.key(0), round=0, sender=0)
    assert sum(map(np.count_nonzero, jax.tree.leaves(visits[1].sent.message))) <= 2
    return up(visits[:1]) + up(visits[1:], lambda visit: size_of(message)), down(visits)


def fedkseed(visits):
    """A number and a coefficient for each step, or else all coefficients."""
    assert all(np.count_nonzero(visit.sent.message) <= visit.client.steps for visit in visits)
    sums = visits[0].sent.message.nbytes
    return up(visits, lambda visit: min(8 * visit.client.steps, sums)), 2 * sums


def splitfed(visits):
    """Each example sends its outputs of the lower part and its label, and gets their gradient."""
    examples = sum(int(visit.sent.trained["examples"]) for visit in visits)
    outputs, lower = problem.examples_of(1)["x"] @ np.asarray(PARAMS["w"]), size_of(visits[0].got[0]["parties"])
    sent = examples * size_of((outputs, problem.examples_of(1)["y"]))
    return up(visits, lambda visit: lower) + sent, 2 * lower + examples * outputs.nbytes


def fedgcn(visits):
    """The nodes are a chain, so a client has one neighbour at each end that is not an end of the chain."""
    i, (sent, got) = visits[0].client.ids, whole_arrays(visits)
    rows = (SIZES[i] + int(i > 0) + int(i < problem.CLIENTS - 1)) * problem.examples_of(1)["x"].nbytes
    return sent + rows, got + rows


def fedmatch(visits):
    held = [visit.client.state["memory"] for visit in visits if visit.client.steps]
    helpers = [x[memory["there"]] for memory in held for x in jax.tree.leaves(memory["helpers"])]
    return up(visits), down(visits) + size_of(helpers)


RULES = {
    "secure sum": codes_of_the_sum,
    "noise at clients": codes_of_the_sum,
    **dict.fromkeys(("fine_tune", "fedbabu", "fedit", "ffa_lora", "fedex_lora"), changing_arrays),
    "flora": lambda visits: changing_arrays(visits, drawn=[".a["]),
    "flora, by rank": lambda visits: (
        up(visits, own_columns),
        changing_arrays(visits, drawn=["['a']", "['w']['b']"])[1],
    ),
    "fedex_lora, by rank": lambda visits: (up(visits, own_columns), down(visits)),
    **dict.fromkeys(("hetlora", "flexlora"), own_rank),
    **dict.fromkeys(("heterofl", "fedrolex", "fedrolex, random units"), sub_model),
    "hierarchical": lambda visits: (up(visits, lambda v: size_of(v.sent.message.values)), down(visits)),
    "compressed both ways": compressed_changes(compress.scaled_sign()),
    "ef21_p": compressed_changes("top_k:2"),
    "local_only": lambda visits: (up(visits), 0),  # its clients start from their own models
    "mime": mime,
    "fedmd": fedmd,
    "marina": marina,
    "fedkseed": fedkseed,
    "splitfed_v1": splitfed,
    "fedgcn": fedgcn,
    "fedmatch": fedmatch,
}
KINDS = ["fedproto", "mime", "fedgcn", "compressed both ways"]  # shares; a second message; set-up; a wrapper's own


@pytest.mark.parametrize("name", cases(*KINDS, further=[name for name in methods.METHODS if name not in KINDS]))
def test_the_declared_bytes_are_those_of_the_arrays_that_cross(name, monkeypatch):
    monkeypatch.setattr(client_side, "ReadByServer", type("Unused", (), {}))  # else a work does not say what it sends
    visits, counted = collections.defaultdict(list), []
    method = methods.make(name, spying(visits))
    program = jax.jit(method.round)

    def one_round(*given):
        state, metrics = program(*given)
        counted.append(metrics["traffic"])
        return state, metrics

    methods.two_rounds(one_round, name, method.init(PARAMS))
    jax.effects_barrier()
    declared = ledger.add(ledger.add(ledger.empty(problem.CLIENTS), counted[0]), counted[1])
    crossed = [RULES.get(name, whole_arrays)(visits[i]) if i in visits else (0, 0) for i in range(problem.CLIENTS)]
    assert visits and list(zip(*declared, strict=True)) == crossed


WITH_STATISTICS = problem.NET.init(None) | {"mean": statistics.Running(jnp.zeros(problem.FEATURES))}
STAGES = {
    "ccvr": (ccvr, lambda model, params: algorithms.calibrate_head(model, params, POPULATION, jax.random.key(0))),
    **dict.fromkeys(
        ("heterofl", "fedrolex"), (static_norm, lambda *given: algorithms.measure_statistics(*given, POPULATION))
    ),
}


@pytest.mark.parametrize("params", [problem.NET.init(None), WITH_STATISTICS], ids=["plain", "running statistics"])
@pytest.mark.parametrize("name", STAGES)
def test_a_stage_after_training_declares_the_model_and_the_sums_of_each_client(name, params, monkeypatch):
    (module, stage), sums = STAGES[name], []
    pooled_sum = module.pooled_sum
    monkeypatch.setattr(module, "pooled_sum", lambda *a, **k: sums.append(pooled_sum(*a, **k)) or sums[-1])
    jax.eval_shape(lambda params: stage(problem.NET, params), params)
    if sums and module is static_norm:  # the places of weights hold a number that is not read
        sums = [sums[0][0]["mean"], sums[0][1]]
    sent = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(sums))
    clients = POPULATION._replace(size=POPULATION.size.at[4].set(0))
    traffic = _declaration.traffic_of_test(methods.make(name, None), problem.NET, params, clients)
    np.testing.assert_array_equal(traffic.up, sent * (clients.size > 0))
    np.testing.assert_array_equal(traffic.down, size_of(jax.tree.leaves(params)) * bool(sent) * (clients.size > 0))


def test_no_other_method_has_a_stage_after_training():
    found = {name: declare.of(getattr(algorithms, name)) for name in algorithms.__all__}
    assert {name for name, method in found.items() if method and method.before_test} == set(STAGES)
