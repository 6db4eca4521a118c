"""Each layer equals PyTorch Geometric's in value and gradient, with isolated nodes and padding."""

import jax
import numpy as np
import pytest
from helpers.small_graphs import SMALL, UNEQUAL, matrix, some_params, value_and_gradient

from jfed import graphs, models, tree

nn = pytest.importorskip("torch_geometric.nn")
torch = pytest.importorskip("torch")


def of_pyg(name, w):
    """The module, and its parameters in terms of jfed's."""
    kernel, bias = w["kernel"].T, w["bias"]
    if name == "gcn":
        return nn.GCNConv(5, 6), {"lin.weight": kernel, "bias": bias}
    if name == "graphsage":
        return nn.SAGEConv(5, 6), {"lin_r.weight": kernel[:, :5], "lin_l.weight": kernel[:, 5:], "lin_l.bias": bias}
    if name == "gat":
        attention = {"att_src": w["sender"][None], "att_dst": w["receiver"][None]}
        return nn.GATConv(5, 2, heads=3), {"lin.weight": kernel, "bias": bias} | attention
    mlp = torch.nn.Sequential(torch.nn.Linear(5, 6), torch.nn.ReLU(), torch.nn.Linear(6, 6))
    inner = {"nn.0.weight": w["inner"]["kernel"].T, "nn.0.bias": w["inner"]["bias"]}
    return nn.GINConv(mlp), inner | {"nn.2.weight": kernel, "nn.2.bias": bias}


@pytest.mark.parametrize("graph", [SMALL, UNEQUAL], ids=["dense input with its gradient", "sparse features"])
@pytest.mark.parametrize("name", ["gcn", "graphsage", "gat", "gin"])
def test_a_layer_equals_pygs(name, graph):
    layer = some_params(getattr(graphs, name)(5, 3, 6, **({"heads": 3} if name == "gat" else {})))["layers"]["0"]
    params = layer | ({"before": np.eye(5, dtype="f") + 0.1} if graph is SMALL else {})
    nodes, a = graphs.subgraphs(graph).train.examples["x"], matrix(graph, graph.owner)
    nodes = nodes[graph.owner[nodes.ids] != 1]  # whose room is then padding
    assert (a[nodes.ids].sum(1) == 0).any()

    def of_block(w, block):
        return getattr(graphs.layers, name)(w, block, block.x @ w["before"] if "before" in w else None)

    model = graphs.network(models.from_pair(lambda key: params, of_block))
    found = value_and_gradient(lambda w: model.apply(w, nodes), params)

    w, x = jax.tree.map(lambda x: torch.tensor(x, requires_grad=True), params), torch.tensor(graph.x)
    inputs = x @ w["before"] if "before" in w else x, torch.tensor(np.argwhere(a).T)
    value = torch.func.functional_call(*of_pyg(name, w), inputs)[np.array(nodes.ids)]
    value.sin().mean().backward()
    expected = value.detach().numpy(), jax.tree.map(lambda x: x.grad.numpy(), w)
    errors = tree.by_path(jax.tree.map(lambda a, b: float(np.abs(a - b).max()), found, expected))
    print(f"{name}: {max(errors.values()):.1e}")
    assert all(error < 1e-5 for error in errors.values()), errors
