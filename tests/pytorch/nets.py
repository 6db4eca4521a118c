"""Small modules and their data; commands load this file too."""

import numpy as np
import torch
from torch import nn

X = np.random.default_rng(0).normal(size=(48, 2, 6, 6)).astype(np.float32)
Y = X[:, 0, :3].sum(-1).argmax(1).astype(np.int32)
ROWS = {"x": X, "y": Y}


class Net(nn.Module):
    def __init__(self, num_classes=3, norm=nn.BatchNorm2d, dropout=0.0):
        super().__init__()
        self.conv, self.bn = nn.Conv2d(2, 4, 3), norm(4)
        self.hidden, self.drop, self.fc = nn.Linear(16, 8), nn.Dropout(dropout), nn.Linear(8, num_classes)

    def forward(self, x):
        x = nn.functional.max_pool2d(self.bn(self.conv(x)).relu_(), 2)
        return self.fc(self.drop(self.hidden(x.view(x.size(0), -1)).tanh()))


class Calling(nn.Module):
    """Computes `function(self, x)`; it has a dense layer, a float buffer and any further layers."""

    def __init__(self, function, **layers):
        super().__init__()
        self.function, self.fc = function, nn.Linear(3, 3)
        self.register_buffer("kept", torch.zeros(3))
        for name, layer in layers.items():
            setattr(self, name, layer)

    def forward(self, x):
        return self.function(self, x)


def datasets():
    return [torch.utils.data.TensorDataset(torch.tensor(X), torch.tensor(Y).long())] * 2
