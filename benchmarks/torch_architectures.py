"""Agreement of converted PyTorch modules with PyTorch, for architectures as their authors wrote them.

Claim: `models.from_torch` either computes PyTorch's outputs, gradients and running statistics, or refuses the module.

Command: python benchmarks/torch_architectures.py --pfllib CHECKOUT --fl-bench CHECKOUT  # the checkouts are optional

It needs `pip install torchvision timm transformers omegaconf`, and downloads nothing. An error is the largest
difference over the largest entry, in the worse of both modes. Dropout is off, and noise is added to the weights.

Expected: see docs/results/speed.md.
"""

import argparse
import copy
import functools
import importlib
import runpy
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
import torch

from jfed import models, report, statistics, tree

ROWS = 4
SMALL = {"num_hidden_layers": 2, "num_attention_heads": 2, "hidden_size": 32, "intermediate_size": 64}
TEXT = {"vocab_size": 50, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 2}
Results = dict[str, np.ndarray]  # by mode and quantity


class Architecture(NamedTuple):
    """A module, the shape of one input, which has one axis for tokens, and the output to compare."""

    make: Callable[[], torch.nn.Module]
    shape: tuple[int, ...]
    output: str | None = None


def of_torchvision(name: str, side: int = 64, output: str | None = None, **options: Any) -> Architecture:
    """A model of torchvision."""
    make = importlib.import_module("torchvision.models").get_model
    return Architecture(functools.partial(make, name, num_classes=10, **options), (3, side, side), output)


def of_timm(name: str, **options: Any) -> Architecture:
    """A model of timm."""
    make = importlib.import_module("timm").create_model
    return Architecture(functools.partial(make, name, num_classes=10, **options), (3, 64, 64))


def of_transformers(name: str, shape: tuple[int, ...], **settings: Any) -> Architecture:
    """A class of transformers, with two narrow layers."""
    kind = getattr(importlib.import_module("transformers"), name)
    return Architecture(lambda: kind(kind.config_class(**SMALL | settings)), shape, "logits")


def from_libraries() -> dict[str, Architecture]:
    """Eighteen architectures."""
    convolutional = ("resnet18", "mobilenet_v3_small", "shufflenet_v2_x0_5", "squeezenet1_1", "efficientnet_b0")
    texts = ("BertForSequenceClassification", "DistilBertForMaskedLM", "GPT2LMHeadModel", "LlamaForCausalLM")
    return {
        **{f"torchvision {name}": of_torchvision(name) for name in convolutional},
        "torchvision swin_t": of_torchvision("swin_t"),
        "torchvision lraspp": of_torchvision("lraspp_mobilenet_v3_large", output="out", weights_backbone=None),
        **{f"timm {name}": of_timm(name) for name in ("convnext_atto", "regnety_002", "mobilevit_xxs", "test_nfnet")},
        "timm vit_tiny": of_timm("vit_tiny_patch16_224", img_size=64),
        "timm gmlp_ti16": of_timm("gmlp_ti16_224", img_size=64),
        **{name: of_transformers(name, (12,), **TEXT) for name in texts},
        "ViTForImageClassification": of_transformers("ViTForImageClassification", (3, 32, 32), image_size=32),
    }


def from_pfllib(checkout: Path) -> dict[str, Architecture]:
    """Nine architectures."""

    def one(file: str, name: str, shape: tuple[int, ...], **options: Any) -> tuple[str, Architecture]:
        make = runpy.run_path(str(checkout / "system" / "flcore" / "trainmodel" / f"{file}.py"))[name]
        return f"PFLlib {name}", Architecture(functools.partial(make, **options), shape)

    sizes = {"ntoken": 50, "d_model": 16, "nhead": 2, "nlayers": 2, "num_classes": 4, "max_len": 12}
    return dict(
        [
            *(one("models", name, (1, 28, 28)) for name in ("FedAvgCNN", "Mclr_Logistic")),
            one("models", "LeNet", (1, 28, 28), iswn="wn"),
            one("models", "HARCNN", (9, 1, 128)),
            *(one("models", name, (200,), hidden_dim=16, vocab_size=50) for name in ("TextCNN", "fastText", "LSTMNet")),
            one("resnet", "resnet8", (3, 32, 32), num_classes=10),
            one("transformer", "TransformerModel", (12,), **sizes),
        ]
    )


def from_fl_bench(checkout: Path) -> dict[str, Architecture]:
    """Three architectures."""
    sys.path.append(str(checkout))
    makers = importlib.import_module("src.utils.models").MODELS
    return {
        f"FL-bench {name}": Architecture(
            functools.partial(makers[name], dataset="cifar10", pretrained=False), (3, 32, 32)
        )
        for name in ("lenet5", "2nn", "mobile2")
    }


def prepared(architecture: Architecture) -> tuple[torch.nn.Module, torch.Tensor]:
    """A module without dropout and without weights of 0, and a batch."""
    torch.manual_seed(0)
    module, shape = architecture.make(), (ROWS, *architecture.shape)
    for layer in module.modules():
        for name in {"p", "dropout", "drop_prob"} & vars(layer).keys():
            setattr(layer, name, 0.0)
    for x in module.parameters():
        x.data += 0.1 * torch.randn_like(x) * (x.ndim == 1 or x.numel() ** -0.5)
    return module, torch.randint(1, 50, shape) if len(shape) == 2 else torch.randn(shape)


def joined(arrays: dict[str, Any]) -> np.ndarray:
    """All entries, in the order of the names."""
    return np.concatenate([np.zeros(1), *(np.asarray(arrays[name]).ravel() for name in sorted(arrays))])


def in_torch(module: torch.nn.Module, x: torch.Tensor, output: str | None) -> Results:
    """Computes both modes; the module stays as it is."""
    found: Results = {}
    before = copy.deepcopy(module.state_dict())
    for mode in ("eval", "train"):
        module.train(mode == "train").zero_grad()
        y = module(x) if output is None else module(x)[output]
        y.sin().sum().backward()
        trained = {name: w for name, w in module.named_parameters() if w.requires_grad}
        gradients = {name: torch.zeros_like(w) if w.grad is None else w.grad for name, w in trained.items()}
        found |= {f"{mode} outputs": y.detach().numpy(), f"{mode} gradients": joined(gradients)}
    changed = {n: b for n, b in module.state_dict().items() if b.is_floating_point() and not b.equal(before[n])}
    found["statistics"] = joined(changed)
    module.load_state_dict(before)
    return found


def in_jax(module: torch.nn.Module, x: torch.Tensor, output: str | None) -> Results:
    """Computes the same as a round would."""
    model = models.from_torch(module, x, output=output, pretrained=True)
    found: Results = {}
    params = model.init(jax.random.key(0))

    def loss(params: Any, x: jax.Array, key: jax.Array | None) -> tuple[jax.Array, jax.Array]:
        y = model.apply(params, x, key)
        return jax.numpy.sin(y).sum(), y

    optimizer = statistics.with_running_statistics(optax.sgd(1.0))

    @statistics.updating
    def descent(params: Any, x: Any, key: Any) -> tuple:
        _, pull, y = statistics.vjp(lambda params: loss(params, x, key), params, has_aux=True)
        return optimizer.update(pull(1.0)[0], optimizer.init(params))[0], y

    def by_name(arrays: Any) -> dict[str, Any]:
        return {path.replace("/", "."): x for path, x in tree.by_path(arrays, statistics.is_running).items()}

    for mode, key in (("eval", None), ("train", jax.random.key(0))):
        updates, y = jax.jit(models.with_cpu_kernels(descent))(params, x.numpy(), key)
        gradients = jax.tree.map(np.negative, updates)
        found |= {f"{mode} outputs": np.asarray(y), f"{mode} gradients": joined(by_name(tree.trained(gradients)))}
    return found | {"statistics": joined(by_name(tree.untrained(jax.tree.map(np.subtract, params, gradients))))}


def error(found: Results, wanted: Results, quantity: str = "") -> str:
    """The largest one among the results whose names end so."""
    names = [name for name in wanted if name.endswith(quantity)]
    return f"{np.max([np.abs(found[n] - wanted[n]).max() / (np.abs(wanted[n]).max() or 1) for n in names]):.0e}"


def row_of(architecture: Architecture) -> dict[str, str]:
    """The errors in float32, that of PyTorch's own float32 against its float64, and the largest in float64."""
    module, x = prepared(architecture)
    results = []
    for dtype in (torch.float32, torch.float64):
        jax.config.update("jax_enable_x64", dtype == torch.float64)
        given = module.to(dtype), x.to(dtype) if x.is_floating_point() else x, architecture.output
        try:
            results.append((in_jax(*given), in_torch(*given)))
        except ValueError as refusal:
            return {"refused": str(refusal)}
    single, double = results
    row = {quantity: error(*single, quantity) for quantity in ("outputs", "gradients", "statistics")}
    return row | {"PyTorch's rounding": error(single[1], double[1]), "float64": error(*double)}


def main() -> None:
    """Prints a row for each architecture."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--pfllib", type=Path, help="a checkout of github.com/TsingZ0/PFLlib")
    parser.add_argument("--fl-bench", type=Path, help="a checkout of github.com/KarhouTam/FL-bench")
    parser.add_argument("--only", nargs="+", default=[""], help="parts of the names of architectures")
    parser.add_argument("--smoke", action="store_const", const=["GPT2"], dest="only", help="one small model")
    options = parser.parse_args()
    torch.set_num_threads(1)
    architectures = from_pfllib(options.pfllib) if options.pfllib else {}
    architectures |= (from_fl_bench(options.fl_bench) if options.fl_bench else {}) | from_libraries()
    rows: list[Any] = []
    for name in filter(lambda name: any(part in name for part in options.only), architectures):
        rows.append({"architecture": name} | row_of(architectures[name]))
        print(*rows[-1].values(), file=sys.stderr)
        jax.clear_caches()
    print(report.table("Relative errors against PyTorch", rows))


if __name__ == "__main__":
    main()
