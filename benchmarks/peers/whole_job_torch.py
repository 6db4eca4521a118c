"""PyTorch: the comparison of whole_job.py as a plain loop over clients, without table or plot; it takes the rounds."""

import copy
import sys

import torch
import torchvision

CLIENTS, CLASSES, RATE, MU = 4, 4, 0.01, 0.01


def trained(method: str, seed: int, rounds: int, x: torch.Tensor, y: torch.Tensor) -> float:
    """The last accuracy of a run; `x` and `y` have a batch for each client, and one to test on."""
    torch.manual_seed(seed)
    server = torchvision.models.resnet18(num_classes=CLASSES)
    local = copy.deepcopy(server)
    variates = [
        [torch.zeros_like(w) for w in local.parameters()] for _ in range((CLIENTS + 1) * (method == "scaffold"))
    ]
    for _ in range(rounds):
        mean: dict[str, torch.Tensor] = {}
        for client in range(CLIENTS):
            local.load_state_dict(server.state_dict())
            local.zero_grad()
            torch.nn.functional.cross_entropy(local(x[client]), y[client]).backward()
            with torch.no_grad():
                for i, (w, start) in enumerate(zip(local.parameters(), server.parameters(), strict=True)):
                    if method == "fedprox":
                        w.grad += MU * (w - start)
                    if method == "scaffold":
                        w.grad += variates[-1][i] - variates[client][i]
                    w -= RATE * w.grad
                    if method == "scaffold":
                        variates[client][i] += (start - w) / RATE - variates[-1][i]
            mean = {name: mean.get(name, 0) + w / CLIENTS for name, w in local.state_dict().items()}
        server.load_state_dict(mean)
        if method == "scaffold":
            variates[-1] = [sum(each) / CLIENTS for each in zip(*variates[:-1], strict=True)]
        with torch.no_grad():
            accuracy = (server.eval()(x[-1]).argmax(1) == y[-1]).float().mean().item()
    return accuracy


if __name__ == "__main__":
    images, labels = torch.rand(CLIENTS + 1, 32, 3, 32, 32), torch.randint(CLASSES, (CLIENTS + 1, 32))
    for name in ("fedavg", "fedprox", "scaffold"):
        print(name, [trained(name, seed, int(sys.argv[1]), images, labels) for seed in range(2)])
