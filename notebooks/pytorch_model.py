# %% [markdown]
# # Your PyTorch model
#
# A `torch.nn.Module` trains in jfed as it is. This notebook converts a small CNN, its data sets and its loss, trains 20
# non-IID clients with FedAvg, and loads the result back into PyTorch. Colab has PyTorch; elsewhere, install it first.

# %%
# In Colab, fill in the address: this cell then installs jfed, and a flax that fits Colab's JAX.
# Where jfed is installed, it does nothing.
import importlib.util
import subprocess
import sys

URL = ""  # this repository's address
if importlib.util.find_spec("jfed") is None:
    assert URL, "jfed is not installed; set URL to the address of its repository."
    subprocess.run([sys.executable, "-m", "pip", "install", "-q", f"git+{URL}", "flax>=0.12.10"], check=True)

# %% [markdown]
# ## What you have
#
# A module with BatchNorm and dropout, and a `Dataset` for each client.

# %%
import jax
import numpy as np
import optax
import torch
from torch import nn
from torch.utils.data import Subset, TensorDataset

from jfed import algorithms, data, local, models, run, sampling


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Conv2d(1, 16, 5), nn.BatchNorm2d(16), nn.ReLU(), nn.MaxPool2d(3), nn.Dropout(0.1))
        self.fc = nn.Linear(16 * 8 * 8, 10)

    def forward(self, x):
        return self.fc(self.body(x).flatten(1))


def dataset_of(examples):
    images = torch.tensor(np.array(examples["x"])).reshape(-1, 1, 28, 28)
    return TensorDataset(images / images.max(), torch.tensor(np.array(examples["y"])))


train, test = map(dataset_of, data.fashion_small())
owner = data.partition.dirichlet(jax.random.key(0), train.tensors[1].numpy(), num_clients=20, alpha=0.5)
datasets = [Subset(train, np.flatnonzero(owner == client)) for client in range(20)]

# %% [markdown]
# ## Convert and train
#
# The parameters keep their names and shapes. All rounds are one compiled program, in which PyTorch no longer runs.

# %%
clients = data.from_torch(datasets)
model = models.from_torch(Net, torch.zeros(10, 1, 28, 28))
loss = models.torch_loss(model, nn.CrossEntropyLoss(label_smoothing=0.1))
params = model.init(jax.random.key(1))
print("fc.weight:", params["fc"]["weight"].shape)

work = local.sgd(loss, optax.sgd(0.02), batch_size=10)
fedavg, sampler = algorithms.fedavg(work), sampling.uniform(10, steps=work.steps)
state, history = run.scan_rounds(fedavg, sampler, clients, fedavg.init(params), jax.random.key(2), rounds=10)
in_jfed = run.evaluate(models.metrics(model), fedavg.params(state), data.from_torch(test))["accuracy"]

# %% [markdown]
# ## And back
#
# The `state_dict` has the averaged running statistics too, so PyTorch finds the same accuracy.

# %%
net = Net().eval()
net.load_state_dict(models.to_state_dict(model, fedavg.params(state)), strict=True)
images, labels = test.tensors
with torch.no_grad():
    in_pytorch = (net(images).argmax(1) == labels).float().mean()
print(f"test accuracy: {in_jfed:.1%} in jfed, {in_pytorch:.1%} in PyTorch")
