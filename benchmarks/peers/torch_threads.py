"""PyTorch with clients on several threads that share memory, one thread of PyTorch's own in each.

Variant "pool" is written by hand. Variant "blazefl" is BlazeFL (Azuma and Nishio 2026, arXiv:2604.03606): its
`ThreadPoolClientTrainer` starts the clients, and its functions copy models.
"""

import copy
import functools
import queue
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import torch
from protocol import Job, Peer, serve
from torch_models import Client, averaged, synchronize, total_loss


def build(job: Job) -> Peer:
    """Makes the peer: a model for each thread, and one for the server."""
    torch.set_num_threads(1)
    server = Client(job)
    free: queue.SimpleQueue[Client] = queue.SimpleQueue()
    for _ in range(job.cores):
        free.put(another(server))
    train_all = by_blazefl if job.variant == "blazefl" else by_hand
    one_round = train_all(job, server, free)
    return Peer(one_round, lambda: total_loss(job, server.model))


def another(client: Client) -> Client:
    """A client with its own model and the same examples."""
    other = copy.copy(client)
    other.model = copy.deepcopy(client.model)
    other.trained = [p for p in other.model.parameters() if p.requires_grad]
    return other


def by_hand(job: Job, server: Client, free: queue.SimpleQueue) -> Callable[[np.ndarray], None]:
    """Threads train the clients of a cohort, longest first, and add their models to a sum."""
    threads, lock = ThreadPoolExecutor(job.cores), threading.Lock()
    at_server = averaged(server.model)
    at_client = functools.cache(lambda client: averaged(client.model))

    def one_round(ids: np.ndarray) -> None:
        total = [torch.zeros_like(p) for p in at_server]
        whole = int(job.size[ids].sum())

        def train(i: int) -> None:
            client = free.get()
            with torch.no_grad():
                torch._foreach_copy_(at_client(client), at_server)
            client.train(i)
            with lock, torch.no_grad():
                torch._foreach_add_(total, at_client(client), alpha=int(job.size[i]) / whole)
            free.put(client)

        list(threads.map(train, ids[np.argsort(-job.size[ids], kind="stable")]))
        with torch.no_grad():
            torch._foreach_copy_(at_server, total)
        synchronize()

    return one_round


def by_blazefl(job: Job, server: Client, free: queue.SimpleQueue) -> Callable[[np.ndarray], None]:
    """The same with BlazeFL's client trainer, which keeps the models of all clients until the end of the round."""
    from blazefl.core import ThreadPoolClientTrainer, deserialize_model, serialize_model

    class Trainer(ThreadPoolClientTrainer):
        def __init__(self) -> None:
            self.num_parallels, self.device, self.device_count = job.cores, "cpu", 0
            self.cache: list[tuple[torch.Tensor, int]] = []
            self.stop_event = threading.Event()

        def worker(
            self, cid: int, device: str, payload: torch.Tensor, stop_event: threading.Event
        ) -> tuple[torch.Tensor, int]:
            client = free.get()
            deserialize_model(client.model, payload)
            client.train(cid)
            trained = serialize_model(client.model)
            free.put(client)
            return trained, int(job.size[cid])

    trainer = Trainer()

    def one_round(ids: np.ndarray) -> None:
        trainer.cache.clear()
        trainer.local_process(serialize_model(server.model), ids.tolist())
        whole = sum(size for _, size in trainer.cache)
        deserialize_model(server.model, sum(model * (size / whole) for model, size in trainer.cache))

    return one_round


if __name__ == "__main__":
    serve(build)
