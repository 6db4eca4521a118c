"""Mixing held to products of matrices, and what it sends between devices to what a graph's edges say."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import problem
import pytest
from jax.sharding import NamedSharding, PartitionSpec

from jfed import compress, mesh, tree
from jfed.analysis import count
from jfed.gossip import mix, topology
from jfed.gossip.mix.devices import blocks_of

N = 16
ALL_PEERS = np.ones(N, bool)
GRAPHS = {
    "ring": topology.ring(N),
    "star": topology.star(N),
    "complete": topology.complete(N),
    "exponential": topology.exponential(N),
    "one peer": topology.one_peer_exponential(N),
    "base": topology.base_graph(N, 2),
    "random, directed": topology.from_graph(
        np.random.default_rng(0).random((N, N)) < 0.3, weights=topology.uniform, name="random"
    ),
}
GRAPHS["changing"] = topology.sequence(GRAPHS["random, directed"], GRAPHS["ring"])
graphs = pytest.mark.parametrize(
    "name", [pytest.param(name, marks=[] if name == "changing" else [pytest.mark.slow]) for name in GRAPHS]
)
X = {
    "a": jnp.asarray(np.random.default_rng(1).normal(size=(N, 3, 2)), jnp.float32),
    "b": jnp.asarray(np.random.default_rng(2).normal(size=N), jnp.float32),
}


def weights(graph, t=0, *, present=ALL_PEERS, lost=mix.own_instead, **options):
    return mix.weights_of(graph, jnp.int32(t), present=jnp.asarray(present), lost=lost, **options)


def by_matrix(matrix):
    return jax.tree.map(lambda x: np.tensordot(matrix, np.asarray(x, np.float64), 1), X)


def test_flags_may_be_numpy_arrays_in_a_compiled_program():
    graph, peers, pairs = GRAPHS["changing"], np.arange(N) != 3, np.tri(N, k=2, dtype=bool)

    def of(t, peers=peers, pairs=pairs):
        now = mix.weights_of(graph, t, present=peers, arrives=pairs, links=pairs.T, lost=mix.own_instead)
        return mix.only_of(graph, now, peers)

    assert jax.eval_shape(of, 1) == jax.eval_shape(of, 1, peers, pairs)


@graphs
def test_every_mixer_is_a_product_with_the_matrix_of_the_round_and_a_slot_brings_each_peer_its_source(name):
    graph = GRAPHS[name]
    mixers = {"dense": mix.dense(), "sparse": mix.sparse(), "mesh": mix.on_mesh(mesh.make((4,), ("peers",)))}
    slot = 1 % graph.source.shape[1]

    @jax.jit
    def of_round(x, t):
        w, twice = weights(graph, t), jax.tree.map(lambda x: 2 * x, x)
        made = {how: mixing(graph) for how, mixing in mixers.items()}
        return {
            how: (mixer.combine(x, x, w, None), mixer.combine(x, twice, w, None), mixer.receive(x, slot, t))
            for how, mixer in made.items()
        }

    for t in (0, 5):
        w = topology.matrices(graph)[t % topology.period(graph)]
        source = graph.source[t % topology.period(graph), slot]
        for how, (mixed, of_others, received) in of_round(X, t).items():
            problem.close(mixed, by_matrix(w))
            problem.close(of_others, by_matrix(2 * w - np.diag(np.diag(w))))
            np.testing.assert_array_equal(received["a"], np.asarray(X["a"])[source], err_msg=how)


def test_peers_that_agree_keep_their_models_to_the_last_bit():
    x = np.broadcast_to(np.random.default_rng(0).normal(size=3).astype(np.float32), (N, 3))

    @jax.jit
    def mixed(x):
        made = [how(GRAPHS[name]) for name in ("ring", "star") for how in (mix.sparse(), mix.dense())]
        return [mixer.combine(x, x, weights(mixer.topology), None) for mixer in made]

    for found in mixed(x):
        np.testing.assert_array_equal(found, x)


def test_messages_travel_packed_and_are_decoded_by_their_receivers():
    graph, link = topology.ring(8), compress.quantize(4, rounding="nearest")
    x = jnp.asarray(np.random.default_rng(4).normal(size=(8, 1000)), jnp.float32)
    message = jax.jit(jax.vmap(lambda x: link.update(x, link.init(x))[0]))(x)
    w = jax.jit(lambda: weights(graph, present=ALL_PEERS[:8]))()
    on_mesh, sparse = mix.on_mesh(mesh.make((8,), ("peers",)))(graph), mix.sparse()(graph)
    sent = count.traced(lambda x, m, w: on_mesh.combine(x, m, w, None), x, message, w).sent
    np.testing.assert_array_equal(sent, [2 * tree.nbytes(message) // 8] * 8)
    assert sent[0] < 1100
    mixed, decoded = jax.jit(lambda x, m, w: (sparse.combine(x, m, w, None), mix.decoded(m)))(x, message, w)
    matrix = topology.matrices(graph)[0]
    problem.close(
        mixed, np.diag(np.diag(matrix)) @ np.asarray(x) + (matrix - np.diag(np.diag(matrix))) @ np.asarray(decoded)
    )


# --- messages that do not arrive -------------------------------------------------------------------------------------

PRESENT = ~np.isin(np.arange(N), [2, 9])
ARRIVES = np.random.default_rng(3).random((N, N)) < 0.7
RULES = {
    "own": mix.own_instead,
    "nothing": mix.nothing_instead,
    "renormalised": mix.renormalised,
    "mass": mix.mass_returned,
    "changes": mix.nothing,
}


def expected(graph, lost):
    """The mixing matrix of a rough round, made entry by entry."""
    w = topology.matrices(graph)[0]
    out = np.diag(np.diag(w)).copy()
    for i, j in np.argwhere(w * ~np.eye(N, dtype=bool)):
        linked = PRESENT[i] & PRESENT[j]
        if linked and ARRIVES[i, j]:
            out[i, j] = w[i, j]
        elif lost == "own" or (lost == "nothing" and not linked):
            out[i, i] += w[i, j]
        elif lost == "mass" and not linked:
            out[j, j] += w[i, j]
    if lost == "renormalised":
        out *= (w.sum(1) / out.sum(1))[:, None]
    out[~PRESENT] = np.eye(N)[~PRESENT]
    return out


@functools.cache
def rough(name, arrives=True, links=False):
    """The weights of a rough round by each rule."""
    given = {"arrives": ARRIVES} if arrives else {"links": ARRIVES} if links else {"arrives": ARRIVES & ARRIVES.T}
    given = {key: jnp.asarray(flags) for key, flags in given.items()}
    program = jax.jit(
        lambda: {lost: weights(GRAPHS[name], present=PRESENT, lost=rule, **given) for lost, rule in RULES.items()}
    )
    return jax.device_get(program())


def matrix_of(graph, weights):
    matrix = np.diag(weights.own).astype(float)
    np.add.at(matrix, (np.arange(N), graph.source[0]), weights.heard)
    return matrix


@pytest.mark.parametrize("name", ["random, directed", pytest.param("complete", marks=pytest.mark.slow)])
def test_each_rule_replaces_the_weight_of_a_missing_message_as_it_says(name):
    for lost, found in rough(name).items():
        np.testing.assert_allclose(matrix_of(GRAPHS[name], found), expected(GRAPHS[name], lost), atol=1e-6)
        if lost in ("own", "renormalised"):
            np.testing.assert_allclose(found.own + found.heard.sum(0), 1, atol=1e-6)


def test_the_matrix_stays_symmetric_where_links_fail_both_ways():
    matrix = matrix_of(GRAPHS["ring"], rough("ring", arrives=False)["own"])
    np.testing.assert_allclose(matrix, matrix.T, atol=1e-6)


def test_links_that_are_not_used_send_nothing_and_lost_messages_were_sent():
    used, lossy = rough("ring", arrives=False, links=True)["own"], rough("ring")["own"]
    assert int(used.sent.sum()) == int(used.came.sum()) > 0
    assert int(lossy.sent.sum()) == 2 * N - 8 > int(lossy.came.sum())


# --- between devices -------------------------------------------------------------------------------------------------


def on_mesh(graph, devices, x=X):
    """The mixing as a function, and its arguments on so many devices."""
    devices = mesh.make((devices,), ("peers",))
    mixer = mix.on_mesh(devices)(graph)
    x = jax.tree.map(lambda leaf: jax.device_put(leaf, NamedSharding(devices, PartitionSpec("peers"))), x)
    present = np.ones(topology.peers(graph), bool)
    return lambda x, w: mixer.combine(x, x, w, None), x, jax.eval_shape(lambda: weights(graph, present=present))


def test_a_ring_on_a_mesh_is_two_collective_permutes_and_nothing_else():
    f, x, w = on_mesh(GRAPHS["ring"], 4)
    text = jax.jit(f).lower(x, w).compile().as_text()
    others = ("all-reduce", "all-gather", "all-to-all", "reduce-scatter", "collective-broadcast")
    assert not [name for name in others if f"{name}(" in text or f"{name}-start(" in text]
    counted = count.compiled(text)
    assert counted.permutes == 2 and counted.opaque == 0


@pytest.mark.slow
def test_a_peer_a_device_sends_its_model_to_each_receiver():
    graph = topology.from_graph(np.random.default_rng(5).random((8, 8)) < 0.4, weights=topology.uniform)
    f, x, w = on_mesh(graph, 8, tree.take(X, jnp.arange(8)))
    receivers = np.bincount([j for _, j, _, _ in topology.edges(graph)], minlength=8)
    np.testing.assert_array_equal(count.traced(f, x, w).sent, 7 * 4 * receivers)


def test_a_block_of_peers_sends_each_row_once():
    f, x, w = on_mesh(GRAPHS["ring"], 4)
    np.testing.assert_array_equal(count.traced(f, x, w).sent, [2 * 7 * 4] * 4)  # its first and its last row
    assert [len(t.rows[0]) for t in blocks_of(GRAPHS["ring"].source[0], 4).transfers] == [1, 1]


def test_blocks_find_every_row_that_is_received():
    source = topology.from_graph(np.random.default_rng(0).random((24, 24)) < 0.2, weights=topology.uniform).source[0]
    for devices in (2, 3, 8, 24):
        b, blocks = 24 // devices, blocks_of(source, devices)
        for d in range(devices):
            table = [d * b + i for i in range(b)]
            for transfer in blocks.transfers:
                sender = {to: a for a, to in transfer.pairs}.get(d)
                rows = transfer.rows[d if sender is None else sender]
                table += [-1 if sender is None else sender * b + row for row in rows]
            np.testing.assert_array_equal(np.array(table)[blocks.place[d]], source[:, d * b : (d + 1) * b])


def test_peers_that_devices_do_not_divide_are_refused():
    with pytest.raises(ValueError, match="such as 20"):
        mix.on_mesh(mesh.make((4,), ("peers",)))(topology.ring(17))
    with pytest.raises(ValueError, match="axis"):
        mix.on_mesh(mesh.make((4,), ("clients",)))


def test_peers_of_few_neighbours_are_gathered_and_those_of_many_multiplied():
    def dots(graph):
        mixer = mix.automatic()(graph)
        program = jax.make_jaxpr(lambda x: mixer.combine(x, x, weights(graph), None))(X["b"])
        return "dot_general" in str(program)

    assert dots(GRAPHS["complete"]) and not dots(GRAPHS["one peer"])
