"""PyTorch: FedAvg on an architecture of `users`, with a client on each core, and channels last in 2-D and 3-D."""

import queue
import statistics

import torch
import users
from protocol import Job, Peer, serve
from torch import nn
from torch_models import Client
from torch_threads import another, by_hand
from users import in_torch

CHANNELS_LAST = {4: torch.channels_last, 5: torch.channels_last_3d}  # by the number of axes


class UsersClient(Client):
    """Trains one of the architectures on one client after another."""

    def __init__(self, job: Job):
        self.job = job
        self.model = in_torch.MODULES[job.task]()
        self.x = torch.from_numpy(job.x)
        self.y = torch.from_numpy(job.y).long()
        if users.TASKS[job.task].layout == "channels last":
            self.x = self.x.movedim(-1, 1)
        self.memory_format = CHANNELS_LAST.get(self.x.ndim, torch.contiguous_format)
        self.x = self.x.contiguous(memory_format=self.memory_format)
        if self.x.ndim in CHANNELS_LAST:
            self.model.to(memory_format=self.memory_format)
        self.trained = list(self.model.parameters())
        self.losses: dict[int, float] = {}  # the latest of each client; copies share it

    def train(self, i: int) -> None:
        """Trains the current model for one epoch of plain SGD on client `i`."""
        torch.set_num_threads(1)  # a setting of each thread
        order = int(self.job.start[i]) + torch.randperm(int(self.job.size[i]))
        optimizer = torch.optim.SGD(self.trained, lr=self.job.learning_rate)
        losses = []
        for rows in order.split(self.job.batch_size):
            logits = self.model(self.x[rows].contiguous(memory_format=self.memory_format))
            labels = self.y[rows].flatten() if logits.ndim == 2 else self.y[rows]
            loss = nn.functional.cross_entropy(logits, labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
        self.losses[i] = statistics.mean(losses)


def count_parameters(model: nn.Module) -> int:
    """The number of parameters, without those recurrent biases that are only ever added to another bias."""
    count = sum(parameter.numel() for parameter in model.parameters())
    for layer in model.modules():
        if isinstance(layer, nn.LSTM):
            count -= 4 * layer.hidden_size
        if isinstance(layer, nn.GRU):
            count -= 2 * layer.hidden_size  # the reset gate scales the third
    return count


def build(job: Job) -> Peer:
    """Makes the peer; its loss is the training loss of the last round."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    server = UsersClient(job)
    free: queue.SimpleQueue[Client] = queue.SimpleQueue()
    for _ in range(job.cores):
        free.put(another(server))
    return Peer(
        round=by_hand(job, server, free),
        loss=lambda: statistics.mean(server.losses.values()),
        report=lambda: {"parameters": count_parameters(server.model)},
    )


if __name__ == "__main__":
    serve(build)
