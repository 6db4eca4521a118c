"""Stand-ins for cuDNN's two kernels of attention, behind JAX's own primitives, and a count of the kernels of a program.

They follow algorithms 1 and 2 of FlashAttention-2 (Dao 2023, arXiv:2307.08691) without tiles, so the backward kernel
is right only with the output and the log-sum-exp of the forward kernel. Rows of padding, and queries without a key, get
NaN, since nothing may rely on them.
"""

import dataclasses
import functools
import re

import jax
import jax.numpy as jnp
from jax._src.cudnn import fused_attention_stablehlo as of_jax
from jax._src.interpreters import mlir

from jfed import messages
from jfed.models._attention import blocks, cudnn, primitives


def within(lengths, x):
    """Which tokens are no padding, [B, tokens, 1, 1]; JAX passes an empty array for absent lengths."""
    is_real = jnp.arange(x.shape[1])[None] < lengths[:, None] if lengths.size else jnp.ones(x.shape[:2], bool)
    return is_real[:, :, None, None]


def scores_of(q, k, bias, q_lengths, k_lengths, *, scale, mask_type, sliding_window_length, variadic_args, **_):
    scores = scale * jnp.einsum("btnd,bsnd->bnts", q, k)
    back = (jnp.arange(q.shape[1])[:, None] - jnp.arange(k.shape[1])[None])[None, None]
    seen = within(q_lengths, q).transpose(0, 2, 1, 3) & within(k_lengths, k).transpose(0, 2, 3, 1)
    if "CAUSAL" in mask_type.name:
        seen &= back >= 0
    if sliding_window_length:
        seen &= back < sliding_window_length
    if variadic_args[0]:
        seen &= bias == 0
    return jnp.where(seen, scores, -jnp.inf)


def for_each_head(q, *kv):
    return jnp.float32(q), *(jnp.repeat(jnp.float32(x), q.shape[2] // x.shape[2], 2) for x in kv)


def forward(q, k, v, bias, q_lengths, k_lengths, *unused, **options):
    queries, keys, values = for_each_head(q, k, v)
    scores = scores_of(queries, keys, bias, q_lengths, k_lengths, **options)
    log_sum = jax.nn.logsumexp(scores, -1)
    return [jnp.einsum("bnts,bsnd->btnd", jnp.exp(scores - log_sum[..., None]), values).astype(q.dtype), log_sum]


def backward(q, k, v, bias, q_lengths, k_lengths, *others, **options):
    log_sum, output, cotangent = map(jnp.float32, others[4:])
    queries, keys, values = for_each_head(q, k, v)
    weights = jnp.exp(scores_of(queries, keys, bias, q_lengths, k_lengths, **options) - log_sum[..., None])
    mean = jnp.einsum("btnd,btnd->bnt", cotangent, output)[..., None]
    of_scores = options["scale"] * weights * (jnp.einsum("btnd,bsnd->bnts", cotangent, values) - mean)
    dq = jnp.einsum("bnts,bsnd->btnd", of_scores, keys)
    dk, dv = (
        jnp.einsum("bnts,btnd->bsnd", *pair).reshape(*k.shape[:3], -1, k.shape[3]).sum(3)
        for pair in ((of_scores, queries), (weights, cotangent))
    )
    pairs = zip((dq, dk, dv), (q_lengths, k_lengths, k_lengths), strict=True)
    gradients = [jnp.where(within(lengths, x), x, jnp.nan).astype(q.dtype) for x, lengths in pairs]
    return gradients + [jnp.zeros_like(bias)] * options["variadic_args"][1]


def install(monkeypatch, forward=forward, backward=backward):
    """Lets a CPU lower jfed's attention as a GPU does, down to these kernels, from 4 tokens and with a new probe."""
    on_cpu, on_cuda = (mlir._platform_specific_lowerings[name] for name in ("cpu", "cuda"))
    for primitive in (primitives.ATTENTION, primitives.GRADIENT):
        monkeypatch.setitem(on_cpu, primitive, on_cuda[primitive])
    kernels = {of_jax._dot_product_attention_fwd_p: forward, of_jax._dot_product_attention_bwd_p: backward}
    for primitive, kernel in kernels.items():
        monkeypatch.setitem(on_cpu, primitive, dataclasses.replace(on_cuda[primitive], rule=mlir.lower_fun(kernel)))
    monkeypatch.setattr(cudnn, "_SHORTEST", 4)
    monkeypatch.setattr(cudnn, "_agrees", functools.cache(cudnn._agrees.__wrapped__))
    monkeypatch.setattr(blocks, "_note_once", functools.cache(messages.note))


def calls(text, pattern, function="main"):
    """How often a pattern occurs in a function of a lowered program, and in those that it calls."""
    (body,) = (part for part in text.split("func.func")[1:] if re.match(rf" \w+ @{re.escape(function)}\(", part))
    called = re.findall(r"call @([^(]+)\(", body.replace("custom_call", ""))
    return len(re.findall(pattern, body)) + sum(calls(text, pattern, name) for name in called)


def counted(function, *operands):
    """The forward and backward kernels of a program that is lowered for CUDA, if XLA has no axis to split it over."""
    text = jax.jit(function).trace(*operands).lower(lowering_platforms=("cuda",)).as_text()
    return calls(text, r"cudnn\$fmha\w*Softmax\b"), calls(text, r"cudnn\$fmha\w*Backward")
