"""Hybrid parallelism for convolutional networks: convolutions data-parallel, dense layers model-parallel.

Convolutional layers have few parameters and many activations, so every worker has all of them and a share of the
examples, and gradients are summed. Dense layers have many parameters and few activations, so every worker has a share
of each layer's units and all examples, and activations are sent. In between, workers exchange the features of the last
convolution, by one of three schemes:

    assemble_all    all workers send all features at once: one turn of B examples
    in_turns        one worker after another sends its features to all: n turns of b
    in_parts        all workers send an n-th of their features, n times: n turns of b

The gradient equals that of one device. With several turns the compiler can send the features of the next turn while the
current one computes, and dense layers can be updated after each (`hybrid_variable_batch`).

Source: Krizhevsky 2014 (arXiv:1404.5997), section 4; the schemes are its (a), (b) and (c).

Notation: n workers, b examples of each, B = n b in a batch, F features of an example; a layer has I inputs, O units.
"""

from jfed.parallel.hybrid.models import (
    Dense,
    HybridModel,
    HybridParams,
    Scheme,
    Turns,
    alexnet,
    assemble_all,
    bytes_sent,
    dense_layers,
    in_parts,
    in_turns,
    whole,
)
from jfed.parallel.hybrid.training import HybridState, hybrid, hybrid_variable_batch

__all__ = [
    "Dense",
    "HybridModel",
    "HybridParams",
    "HybridState",
    "Scheme",
    "Turns",
    "alexnet",
    "assemble_all",
    "bytes_sent",
    "dense_layers",
    "hybrid",
    "hybrid_variable_batch",
    "in_parts",
    "in_turns",
    "whole",
]
