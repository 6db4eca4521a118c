"""Graph neural networks equal their formulas on dense matrices, whichever nodes or graphs a batch has."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen, nnx
from helpers.cases import cases
from helpers.small_graphs import (
    KEY,
    LAYERS,
    MOLECULES,
    SMALL,
    UNEQUAL,
    close,
    linear,
    matrix,
    some_params,
    two_layers,
    value_and_gradient,
)

from jfed import algorithms, clients, data, graphs, local, mesh, models, privacy, run, sampling, tree
from jfed._jax import bodies
from jfed.graphs import _batching

TRAIN = graphs.subgraphs(UNEQUAL).train
NODES = TRAIN.examples["x"]
GCN = graphs.gcn(5, 3, 8)


@pytest.mark.parametrize(
    ("name", "kernels"), cases(("gcn", "1"), ("gat", "1"), further=[("gcn", "0"), ("gin", "1"), ("graphsage", "1")])
)
def test_a_network_equals_its_dense_formula_for_one_client_and_for_several(name, kernels, monkeypatch):
    monkeypatch.setenv("JFED_KERNELS", kernels)
    model = getattr(graphs, name)(5, 3, 72, **({"heads": 3} if name == "gat" else {}))
    params, a = some_params(model), matrix(UNEQUAL, UNEQUAL.owner)
    ours = jax.jit(lambda w, x: value_and_gradient(lambda w: model.apply(w, x), w))
    plain = jax.jit(lambda w, ids: value_and_gradient(lambda w: two_layers(name, w, a, UNEQUAL.x)[ids], w))
    for rows in [*(first + np.arange(8) % 7 for first in TRAIN.start), np.linspace(0, len(NODES) - 1, 8, dtype=int)]:
        close(ours(params, NODES[rows]), plain(params, NODES.ids[rows]), 1e-4)


@pytest.mark.parametrize("pool", cases("sum", further=["mean"]))
def test_a_batch_of_whole_graphs_equals_each_by_itself(pool):
    model, ids = graphs.gin(5, 2, 8, depth=1, pool=pool), np.array([7, 0, 39, *[12] * 13])
    members = (MOLECULES.graph_of[None] == ids[:, None]).astype("f")
    members /= members.sum(1, keepdims=True) if pool == "mean" else 1

    def plain(w):
        h = jax.nn.relu(LAYERS["gin"](w["layers"]["0"], matrix(MOLECULES), linear(w["input"], MOLECULES.x)))
        return linear(w["head"], jax.nn.relu(linear(w["pooled"], members @ h)))

    x, params = graphs.examples(MOLECULES)["x"][ids], some_params(model)
    close(value_and_gradient(lambda w: model.apply(w, x), params), value_and_gradient(plain, params), 1e-4)


def test_the_published_architectures_have_their_numbers_of_parameters():
    made = graphs.gcn(1433, 7, 128, dense_head=True), graphs.gcn(1433, 7), graphs.gin(7, 2, depth=3, pool="sum")
    assert [tree.nbytes(jax.eval_shape(one.init, KEY)) // 4 for one in made] == [200_967, 92_231, 29_762]


def test_dropout_has_its_rate_and_scale_and_is_independent_between_nodes_and_channels():
    model = graphs.gcn(5, 3, 200, depth=1, dense_head=True, dropout=0.25)
    params = some_params(model) | {"layers": {"0": {"kernel": np.zeros((5, 200), "f"), "bias": np.full(200, 3, "f")}}}
    features = np.asarray(jax.jit(model.features_and_logits)(params, graphs.examples(UNEQUAL)["x"], KEY)[0])
    assert set(features.round(4).ravel()) == {0, 4} and abs(features.mean() - 3) < 0.02
    assert np.linalg.norm((features - 3) / np.sqrt(3), 2) < 1.05 * np.sqrt(features.shape).sum()  # Marchenko-Pastur


def size_of_block(x):
    return _batching.on_block(lambda block, *_: jnp.int32(block.num_nodes), x, (), ())


def test_a_small_client_takes_a_small_block_and_lanes_share_the_largest_of_theirs():
    graph = graphs.from_arrays(np.ones((2030, 1)), np.zeros(2030, int), [[0, 1]], train=np.arange(2030))
    x = graphs.subgraphs(graph, np.repeat([0, 1, 2], [30, 1000, 1000])).train.examples["x"]
    assert [jax.jit(size_of_block)(x[np.array(ids)]) for ids in ([0, 1], [30, 31], [0, 30])] == [30, 1000, 2000]
    assert jax.jit(jax.vmap(size_of_block))(x[np.array([[0, 1], [30, 31]])]).tolist() == [1000, 1000]


def test_in_training_the_nodes_of_several_clients_need_the_memory_of_one():
    model, nodes = graphs.gcn(5, 3, 8, dropout=0.0), np.arange(600)
    rows = np.random.default_rng(0).normal(size=(600, 5))
    graph = graphs.from_arrays(rows, nodes % 3, np.stack([nodes[:-1], nodes[1:]], 1), train=nodes)
    x = graphs.subgraphs(graph, nodes // 150).train.examples["x"][np.array([599, 0, 151, 1, 449])]

    def of(key):
        return lambda w: value_and_gradient(lambda w: model.apply(w, x, key), w)

    params = some_params(model)
    close(jax.jit(of(KEY))(params), jax.jit(of(None))(params), 1e-5)
    programs = [jax.make_jaxpr(of(key))(params).jaxpr for key in (KEY, None)]
    lengths = [
        {v.aval.shape[:1] for eqn in bodies.equations(one) for v in eqn.outvars if v.aval.shape[1:] == (8,)}
        for one in programs
    ]
    assert [max(one) for one in lengths] == [(150,), (600,)]
    pooled = algorithms.pooled(graphs.subgraphs(graph, nodes // 150).train).examples["x"][np.array([599, 0, 151, 449])]
    program = jax.make_jaxpr(lambda w: model.apply(w, pooled, KEY))(params).jaxpr
    assert any(v.aval.shape == (600, 8) for eqn in bodies.equations(program) for v in eqn.outvars)


def test_a_small_graph_with_many_edges_takes_a_block_that_holds_them():
    clique = np.stack(np.triu_indices(20, 1), 1)
    graph = graphs.from_arrays(np.ones((420, 1)), [0, 1], clique, graph_of=np.repeat([0, 1], [20, 400]))
    count = jax.jit(lambda x: _batching.on_block(lambda block, *_: jnp.sum(block.edges.receivers < 20), x, (), ()))
    assert count(graphs.examples(graph)["x"][:1]) == 380


@pytest.mark.slow
def test_a_round_with_dropout_does_not_depend_on_the_client_map():
    work, found = local.sgd(models.cross_entropy(GCN), optax.sgd(0.5), batch_size=200), []
    for client_map in (clients.lanes(1), clients.vectorised(), clients.sharded(mesh.make(), clients.lanes(1))):
        method = algorithms.fedavg(work, client_map=client_map)
        found.append(
            run.scan_rounds(
                method, sampling.full(steps=work.steps), TRAIN, method.init(some_params(GCN)), KEY, rounds=2
            )[0].params
        )
    close(found[1:], found[:1] * 2)


class Normed(linen.Module):
    @linen.compact
    def __call__(self, block, train):
        senders, receivers = block.edges
        h = jax.ops.segment_sum(block.x[senders], receivers, block.num_nodes) + 1
        return linen.Dense(3, name="out")(linen.BatchNorm(not train, momentum=0.0, name="norm")(h))


def test_batch_norm_in_a_flax_module_measures_the_nodes_of_the_client_without_padding():
    model = graphs.network(models.from_linen(Normed(), graphs.sample_block(5), head="out"))
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=32)
    trained = jax.jit(lambda: local.train(work, model.init(KEY), tree.take(TRAIN.examples, np.arange(4)), KEY))()
    expected = (matrix(UNEQUAL, UNEQUAL.owner) @ UNEQUAL.x + 1)[UNEQUAL.owner == 0].mean(0)
    close(trained["batch_stats"].value["norm"]["mean"], expected)


def test_batch_norm_after_pooling_measures_the_graphs_of_the_batch():
    class Pooled(linen.Module):
        @linen.compact
        def __call__(self, block, train):
            return linen.BatchNorm(not train)(block.pool(block.x))

    model = graphs.network(models.from_linen(Pooled(), graphs.sample_block(5)))
    found = jax.jit(model.apply)(model.init(KEY), graphs.examples(MOLECULES)["x"][np.array([4, 9, 2, 2, 2])], KEY)
    close(found[:3].mean(0), np.zeros(5))


def test_an_nnx_module_keeps_its_head():
    class Summed(nnx.Module):
        def __init__(self, rngs):
            self.out = nnx.Linear(5, 3, rngs=rngs)

        def __call__(self, block):
            return self.out(block.sum_neighbours(block.x))

    model = graphs.network(models.from_nnx(Summed, head="out"))
    features, _ = jax.jit(model.features_and_logits)(some_params(model), graphs.examples(SMALL)["x"])
    close(features, matrix(SMALL) @ SMALL.x)


def test_an_evaluation_computes_the_graph_once():
    program = jax.make_jaxpr(lambda w: run.evaluate(models.metrics(GCN), w, TRAIN.examples))(some_params(GCN))
    assert len(NODES) > 256
    assert [eqn.params["length"] for eqn in bodies.equations(program.jaxpr) if eqn.primitive.name == "scan"] == [1]


def test_dp_sgd_is_refused_for_nodes_and_not_for_whole_graphs():
    def traced(model, examples):
        work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=4)
        method = algorithms.fedavg(
            privacy.private_examples(work, clip=1.0, noise=1.0, batch_size=4), client_map=clients.lanes(1)
        )
        cohort = sampling.full(steps=work.steps)(data.population(examples, [len(examples["y"])]), KEY, 0)
        return jax.eval_shape(method.round, method.init(some_params(model)), cohort, KEY)

    with pytest.raises(ValueError, match="a node enters the gradients of its neighbours"):
        traced(GCN, TRAIN.examples)
    traced(graphs.gcn(5, 2, 4, depth=1, pool="sum"), graphs.examples(MOLECULES))


@pytest.mark.parametrize(
    ("model", "x", "words"),
    [
        (GCN, SMALL.x, "inputs without edges"),
        (GCN, graphs.examples(MOLECULES)["x"], "Give pool='sum'"),
        (graphs.gcn(6, 3), NODES, "Give num_features=5"),
        (graphs.gat(5, 3), graphs.with_neighbour_sums(NODES), "Use the model gcn"),
        (
            graphs.network(models.from_pair(lambda key: (), lambda w, block: block.x)),
            graphs.examples(MOLECULES)["x"],
            "block.pool",
        ),
    ],
)
def test_inputs_that_do_not_fit_a_network_are_refused(model, x, words):
    with pytest.raises(ValueError, match=words):
        jax.eval_shape(model.apply, some_params(model), x)
