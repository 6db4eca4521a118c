"""The models in PyTorch, and one client's training as one would write it by hand.

Notation: B batch size, T time steps.
"""

import functools
from collections import OrderedDict

import numpy as np
import torch
from protocol import RESNETS, Job, ResNet, load, mean_over
from torch import nn
from torch.nn import functional as F

DEVICE = torch.device("cuda" if torch.cuda.is_available() else "cpu")


class MLP(nn.Module):
    """Dense layers with ReLU between them; one layer is logistic regression."""

    def __init__(self, *sizes: int):
        super().__init__()
        self.layers = nn.ModuleList(nn.Linear(a, b) for a, b in zip(sizes[:-1], sizes[1:], strict=True))

    def forward(self, x):
        """[B, features] -> [B, classes]."""
        for layer in self.layers[:-1]:
            x = F.relu(layer(x))
        return self.layers[-1](x)


class CNN(nn.Module):
    """Two convolutions, one pooling, two dense layers."""

    def __init__(self, pooling: str):
        super().__init__()
        self.pooling = pooling
        self.convs = nn.ModuleList((nn.Conv2d(3, 32, 3), nn.Conv2d(32, 64, 3)))
        self.layers = nn.ModuleList((nn.Linear(14 * 14 * 64, 128), nn.Linear(128, 10)))

    def forward(self, x):
        """[B, 3, 32, 32] -> [B, 10]."""
        x = F.relu(self.convs[1](F.relu(self.convs[0](x))))
        if self.pooling == "reshape":
            x = x.unflatten(2, (-1, 2)).unflatten(4, (-1, 2)).amax((3, 5))
        else:
            x = F.max_pool2d(x, 2)
        return self.layers[1](F.relu(self.layers[0](x.flatten(1))))


class Recurrent(nn.Module):
    """Embedding, an LSTM or GRU, dense; PyTorch's second bias stays zero, so that parameters and steps match."""

    def __init__(self, cell: type, symbols: int, embedding: int, hidden: int):
        super().__init__()
        self.embed = nn.Embedding(symbols, embedding)
        self.rnn = cell(embedding, hidden, batch_first=True)
        self.rnn.bias_hh_l0.requires_grad_(False)
        self.out = nn.Linear(hidden, symbols)

    def forward(self, x):
        """[B, T] -> [B, T, symbols]."""
        return self.out(self.rnn(self.embed(x))[0])


class Block(nn.Module):
    """Two convolutions with their norms, and a shortcut."""

    def __init__(self, net: ResNet, inputs: int, outputs: int):
        super().__init__()
        stride = 1 if inputs == outputs else 2
        self.unit_0, self.unit_1 = unit(net, inputs, outputs, 3, stride), unit(net, outputs, outputs, 3, 1)
        self.shortcut = unit(net, inputs, outputs, 1, 2) if stride > 1 and not net.pads else None

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """[B, inputs, H, W] -> [B, outputs, H', W']."""
        y = self.unit_1(self.unit_0(x).relu_())
        if self.shortcut is not None:
            x = self.shortcut(x)
        elif x.shape != y.shape:
            x = F.pad(x[:, :, ::2, ::2], (0, 0, 0, 0, y.shape[1] // 4, y.shape[1] // 4))
        return y.add_(x).relu_()


def unit(net: ResNet, inputs: int, outputs: int, side: int, stride: int) -> nn.Module:
    """A convolution and its norm."""
    conv = nn.Conv2d(inputs, outputs, side, stride, side // 2, bias=False)
    norm = nn.BatchNorm2d(outputs) if net.norm == "batch" else nn.GroupNorm(2, outputs)
    return nn.Sequential(OrderedDict(conv=conv, norm=norm))


def resnet(net: ResNet, params: dict[str, torch.Tensor]) -> nn.Module:
    """A ResNet, channels last, with the given parameters and running statistics."""
    layers = OrderedDict(stem=unit(net, 3, net.widths[0], 3, 1), relu=nn.ReLU(inplace=True))
    for stage, width in enumerate(net.widths):
        inputs = [net.widths[max(stage - 1, 0)]] + [width] * (net.blocks - 1)
        blocks = OrderedDict((f"block_{i}", Block(net, given, width)) for i, given in enumerate(inputs))
        layers[f"stage_{stage}"] = nn.Sequential(blocks)
    layers |= {"mean": nn.AdaptiveAvgPool2d(1), "flat": nn.Flatten(), "head": nn.Linear(net.widths[-1], 10)}
    model = nn.Sequential(layers).to(params["head/bias"].dtype)
    names = {"kernel": "weight", "scale": "weight", "bias": "bias", "mean": "running_mean", "var": "running_var"}
    state = model.state_dict()
    for path, x in params.items():
        *layer, leaf = path.split("/")
        state[".".join([*layer, names[leaf]])].copy_(x.permute(3, 2, 0, 1) if x.ndim == 4 else x.t())
    return model.to(DEVICE, memory_format=torch.channels_last)


def averaged(model: nn.Module) -> list[torch.Tensor]:
    """The trained parameters and the running statistics."""
    return [p for p in model.parameters() if p.requires_grad] + [x for x in model.buffers() if x.is_floating_point()]


def model_of(job: Job) -> nn.Module:
    """The task's model with the job's initial parameters."""
    p = {name: torch.from_numpy(value) for name, value in job.params.items()}
    if job.task in RESNETS:
        return resnet(RESNETS[job.task], p)
    dense = sorted(name.split("/")[0] for name in p if name.startswith("dense") and name.endswith("kernel"))
    if job.task in ("lstm", "gru"):
        (symbols, embedding), hidden = p["embed/embedding"].shape, p["layer_0/recurrent"].shape[0]
        model = Recurrent(nn.LSTM if job.task == "lstm" else nn.GRU, symbols, embedding, hidden)
        pairs = [
            (model.embed.weight, p["embed/embedding"]),
            (model.rnn.weight_ih_l0, p["layer_0/input"].T),
            (model.rnn.weight_hh_l0, p["layer_0/recurrent"].T),
            (model.rnn.bias_ih_l0, p["layer_0/bias"]),
            (model.rnn.bias_hh_l0, torch.zeros_like(p["layer_0/bias"])),
            (model.out.weight, p["out/kernel"].T),
            (model.out.bias, p["out/bias"]),
        ]
    else:
        if job.task == "cnn":
            model = CNN(job.pooling)
            # Dense rows are ordered as a [height, width, channels] image is flattened; PyTorch's has channels first.
            kernel = p["dense_0/kernel"]
            p["dense_0/kernel"] = kernel.reshape(14, 14, 64, -1).permute(2, 0, 1, 3).reshape(kernel.shape)
        else:
            model = MLP(p["dense_0/kernel"].shape[0], *(p[f"{name}/kernel"].shape[1] for name in dense))
        pairs = []
        for name, layer in zip(dense, model.layers, strict=True):
            pairs += [(layer.weight, p[f"{name}/kernel"].T), (layer.bias, p[f"{name}/bias"])]
        for i, layer in enumerate(getattr(model, "convs", ())):
            pairs += [(layer.weight, p[f"conv_{i}/kernel"].permute(3, 2, 0, 1)), (layer.bias, p[f"conv_{i}/bias"])]
    with torch.no_grad():
        for mine, given in pairs:
            mine.copy_(given)
    return model.to(DEVICE)


def examples_of(job: Job) -> tuple[torch.Tensor, torch.Tensor]:
    """All examples in PyTorch's layout: channels first, labels int64. For ResNets, memory stays channels last."""
    x, y = torch.from_numpy(job.x), torch.from_numpy(job.y).long()
    if job.task in RESNETS:
        return x.permute(0, 3, 1, 2).to(DEVICE), y.to(DEVICE)
    x = x.permute(0, 3, 1, 2).contiguous() if x.ndim == 4 else x if x.is_floating_point() else x.long()
    return x.to(DEVICE), y.to(DEVICE)


def losses(logits: torch.Tensor, y: torch.Tensor) -> torch.Tensor:
    """Cross-entropy of each example, [B]; for a sequence, the mean over places where `y` is not -1."""
    if y.ndim == 1:
        return F.cross_entropy(logits, y, reduction="none")
    each = F.cross_entropy(logits.transpose(1, 2), y, reduction="none", ignore_index=-1)
    return each.sum(1) / (y >= 0).sum(1).clamp(min=1)


def total_loss(job: Job, model: nn.Module) -> float:
    """The mean loss over the evaluated examples."""

    @torch.no_grad()
    def of(x: np.ndarray, y: np.ndarray) -> np.ndarray:
        part = job._replace(x=x, y=y)
        x, y = examples_of(part)
        return losses(model(x), y).cpu().numpy()

    model.eval()
    loss = mean_over(job, of)
    model.train()
    return loss


class Client:
    """Trains one model on one client after another."""

    def __init__(self, job: Job):
        self.job, self.model = job, model_of(job)
        self.x, self.y = examples_of(job)
        self.trained = [p for p in self.model.parameters() if p.requires_grad]

    def train(self, i: int) -> None:
        """Trains the current model for one epoch of plain SGD on client `i`."""
        first, size = int(self.job.start[i]), int(self.job.size[i])
        order = first + torch.randperm(size, device=self.x.device)
        for rows in order.split(self.job.batch_size):
            loss = losses(self.model(self.x[rows]), self.y[rows]).mean()
            gradients = torch.autograd.grad(loss, self.trained)
            with torch.no_grad():
                torch._foreach_add_(self.trained, gradients, alpha=-self.job.learning_rate)


@functools.cache
def client_at(path: str) -> Client:
    """The client of the job in a JSON file, kept for as long as the process lives."""
    return Client(load(path))


def synchronize() -> None:
    """Waits for the device."""
    if DEVICE.type == "cuda":
        torch.cuda.synchronize()
