"""PyTorch: a layer of `shapes` in a Python loop, on one thread."""

import torch
from shapes import in_torch, layer_of
from shapes.timing import Loop, serve


def build(name: str, batch_size: int | None) -> Loop:
    """Makes the loop of a layer, which computes its output and the gradients of its parameters and input."""
    torch.set_num_threads(1)
    apply, params, x = in_torch.call_of(layer_of(name, batch_size))
    differentiated = [*params, x.requires_grad_()] if x.is_floating_point() else params
    cotangent = torch.randn_like(apply(x))  # in the output's memory format

    def run(passes: int) -> None:
        for _ in range(passes):
            torch.autograd.grad(apply(x), differentiated, cotangent)

    return Loop(run, cotangent.numel())


if __name__ == "__main__":
    serve(build)
