"""Attention whose memory is linear in the length, for every model that jfed builds, loads or adapts.

A model brings its own formula for some queries and all keys, with its masks, biases and caps. `attend` decides how that
is computed:

    cudnn     in one fused kernel, if the formula is the standard one and a probe on the GPU agrees with it
    blocks    otherwise a block of queries at a time, in plain JAX
    at once   if the sequences are short

`standard` has the formula of the kernel, `limits` brings masks and padding into its form, and `primitives` calls it.
`of_jax` has the formula of `jax.nn.dot_product_attention`, and finds its calls in users' models.

cuDNN's kernel is taken on a GPU from 128 tokens, in 16 bits or under `mixed_precision`, on any mesh. Blocks are taken
above 512 tokens; on a CPU that is so for pretrained models, and for others from 2048 tokens without dropout. Both ways
have derivatives of every order; higher ones, and DP-SGD, take blocks. On a GPU a note says why blocks are taken.
"""

from jfed.models._attention.operation import attend
from jfed.models._attention.standard import Standard

__all__ = ["Standard", "attend"]
