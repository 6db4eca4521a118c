"""Two rounds of FedAvg on a ResNet beside a plain PyTorch loop, in float64.

All cases are slow, and skip unless `pip install torch` was run. The PyTorch model is that of the benchmarks.
"""

from pathlib import Path

import jax
import numpy as np
import optax
import pytest
from helpers.float64 import enable_x64

from jfed import algorithms, data, local, models, run, sampling, tree

pytestmark = pytest.mark.slow
SIZES, EPOCHS, ROUNDS = (3, 6, 5), 2, 2  # each client has one batch, so that its order does not matter


@pytest.mark.parametrize("name", ["resnet20", "resnet20_bn", "resnet18", "resnet18_bn"])
def test_two_rounds_equal_those_of_pytorch(name, monkeypatch):
    torch = pytest.importorskip("torch")
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "benchmarks" / "peers")
    import torch_models

    net, rng = torch_models.RESNETS[name], np.random.default_rng(0)
    x, y, owner = rng.normal(size=(14, 32, 32, 3)), rng.integers(0, 10, 14), np.repeat(np.arange(3), SIZES)

    def in_torch(params):
        arrays = {path.removesuffix("/value"): torch.tensor(np.asarray(a)) for path, a in tree.by_path(params).items()}
        return torch_models.resnet(net, arrays).cpu()

    with enable_x64():
        model = models.resnet(net.depth, norm=net.norm)
        first = jax.tree.map(lambda a: a.astype(float), model.init(jax.random.key(0)))
        work = local.sgd(models.cross_entropy(model), optax.sgd(0.01, 0.9), batch_size=max(SIZES), epochs=EPOCHS)
        fedavg, clients = algorithms.fedavg(work), data.by_owner({"x": x, "y": y}, owner)
        sampler = sampling.full(steps=work.steps)
        state, _ = run.scan_rounds(fedavg, sampler, clients, fedavg.init(first), jax.random.key(1), rounds=ROUNDS)
        ours, theirs = in_torch(state.params), in_torch(first)

    start = {key: a.clone() for key, a in theirs.state_dict().items() if a.is_floating_point()}
    server = start
    for _ in range(ROUNDS):
        total = dict.fromkeys(server, 0)
        for client, size in enumerate(SIZES):
            theirs.load_state_dict(server, strict=False)
            optimizer = torch.optim.SGD(theirs.parameters(), lr=0.01, momentum=0.9)
            images, labels = torch.tensor(x[owner == client]).permute(0, 3, 1, 2), torch.tensor(y[owner == client])
            for _ in range(EPOCHS):
                optimizer.zero_grad()
                torch.nn.functional.cross_entropy(theirs(images), labels).backward()
                optimizer.step()
            total = {key: total[key] + size / sum(SIZES) * theirs.state_dict()[key] for key in total}
        server = total

    difference = max(float((ours.state_dict()[key] - a).abs().max()) for key, a in server.items())
    moved = max(float((start[key] - a).abs().max()) for key, a in server.items())
    print(f"{name}: the largest difference is {difference:.1e}, the largest change {moved:.1e}")
    assert difference < 1e-6 and moved > 1e-2
