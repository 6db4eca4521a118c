"""Every operation of the table equals PyTorch's in value and gradient, for seeded random shapes and arguments.

A case is a function of a `Draw` that yields expressions. It runs in PyTorch first, which draws its inputs.
"""

import functools
import math
import random

import jax
import numpy as np
import pytest
import scipy.stats
import torch
from helpers.cases import cases
from torch.nn import functional as F

from jfed.models._from_torch import exporting, graph
from jfed.models._from_torch.operations import TABLE

aten = torch.ops.aten
pytestmark = pytest.mark.usefixtures("float64")


class Draw(random.Random):
    def __init__(self, seed):
        super().__init__(seed)
        self.numbers, self.made, self.given = np.random.default_rng(seed), [], None

    def tensor(self, values):
        if self.given is not None:
            return next(self.given)
        self.made.append(torch.tensor(values, requires_grad=np.asarray(values).dtype.kind == "f"))
        return self.made[-1]

    def __call__(self, *shape):
        return self.tensor(self.numbers.normal(size=shape))

    def unit(self, *shape):
        return self.tensor(self.numbers.uniform(0.1, 0.9, shape))

    def kinks(self, *shape):
        return self.tensor(self.numbers.choice([0.0, 0.0, 1.0, -1.0, 6.0, 0.3, -2.2, 800.0, -800.0], shape))

    def whole(self, low, high, *shape):
        return self.tensor(self.numbers.integers(low, high, shape))

    def sizes(self, n, low=2, high=5):
        return [self.randint(low, high) for _ in range(n)]

    def flag(self):
        return self.random() < 0.5


def functions(r):
    smooth = "acos asin asinh atan atanh cos cosh exp exp2 expm1 log log10 log1p log2 reciprocal sin sinh sqrt tan"
    for name in f"{smooth} rsqrt erf erfc lgamma digamma".split():
        yield getattr(torch, name)(r.unit(*r.sizes(r.randint(0, 3))))
    yield (1 + r.unit(3)).acosh(), r.whole(1, 9, 4).sqrt().round()
    for name in "ceil floor round sign trunc neg abs tanh sigmoid".split():
        yield getattr(torch, name)(r.kinks(20))
    for name in "relu relu6 silu mish selu hardsigmoid hardswish logsigmoid gelu softsign glu".split():
        yield getattr(F, name)(r.kinks(30))
    for function in (F.leaky_relu, F.elu, F.celu, F.softplus):
        yield function(r.kinks(30), r.uniform(0.1, 2))
    yield F.gelu(r(9), approximate="tanh"), F.hardtanh(r.kinks(30), 0, 6), F.prelu(r.kinks(2, 3, 4), r(3))
    yield r.kinks(30).clamp(0.1, 2), r(9).clamp(max=0.1), r(9).clamp(r(9)), r.kinks(30).clamp(0, 1)


def arithmetic(r):
    a, b = r.sizes(2)
    for name in "add sub mul div remainder fmod eq ne lt le gt ge".split():
        function = getattr(aten, name)
        yield function.Tensor(r(a, 1), r(b)), function.Scalar(r(a), r.uniform(-2, 2))
        yield function.Tensor(r.whole(-3, 4, 9), 2 ** r.whole(0, 3, 9))
    for name in "maximum minimum logaddexp logical_and logical_or logical_xor".split():
        yield getattr(torch, name)(r.kinks(a, 1), r.kinks(9))
    for function in (aten.bitwise_and, aten.bitwise_or, aten.bitwise_xor):
        yield function.Tensor(r(9) > 0, ~(r(9) > 0)), function.Scalar(r.whole(0, 9, 5), a)
    for mode in ("floor", "trunc"):
        yield r.whole(-9, 9, 9).div(a, rounding_mode=mode), r(9).div(0.3, rounding_mode=mode)
    yield r(a).add(r(a), alpha=b), r(a).sub(r(a), alpha=b), 1 - r(a), r(a).atan2(r(a)), (r(a) > 0) * r(a)
    yield r.unit(a) ** r(a), r(a) ** 3.0, r.unit(a) ** r.uniform(-2, 2), 2.5 ** r(a)
    logarithm = r.kinks(20).detach().log()
    yield logarithm.isnan(), logarithm.isinf().logical_not(), torch.where(r(a, 1) > 0, r(b), 2.0)


def shapes(r):
    shape, dim = r.sizes(3, 3, 6), r.randint(-3, 2)
    x = r(*shape)
    yield x.permute(r.sample(range(3), 3)).flatten(1), x.flip(dim), x.repeat(r.sizes(4, 1, 2)), aten.alias(x)
    yield x.diagonal(r.randint(-1, 1), 2, 0), x.roll(2), x.roll((1, -2), (0, 2)), x.unfold(dim, 2, r.randint(1, 2))
    yield *x.split(2, dim), *x.unbind(dim), x.unsqueeze(dim).squeeze(), x[:, None].expand(-1, 2, -1, -1), x.detach() * x
    yield torch.cat([x, torch.zeros(0), r(*shape)], dim), (3 * x).long(), x.tril(), x.clone().copy_(r(shape[-1]))
    yield torch.full(shape, 2), torch.ones_like(x), torch.arange(1, 9, r.randint(1, 3)), torch.eye(3)
    yield torch.empty(shape).copy_(x > 0), torch.empty_like(x).copy_(x), torch.empty_strided([2], [1]).fill_(3)
    yield F.pad(x, r.sizes(4, -1, 2), value=0.5), F.pixel_shuffle(r(1, 8, 2, 3), 2), F.unfold(x[None], 2, padding=1)
    for n in (1, 2, 3):
        for mode in ("reflect", "replicate", "circular"):
            yield F.pad(r(2, 2, *shape[:n]), r.sizes(2 * n, 0, 2), mode)


def indexing(r):
    shape, dim = r.sizes(3, 3, 6), r.randint(-3, 2)
    x, y = r(*shape), r(*shape) * 1
    yield x.select(dim, r.randint(-3, 2)), x[1:, :-1, ::2], x[:, 2:1], x.index_select(dim, r.whole(0, 3, 4))
    yield x[:, r.whole(-3, 3, 2, 2)], x[r.whole(0, 3, 4), :, r.whole(0, 3, 4)], x[r.whole(0, 3, 2)]
    index, distinct = r.whole(0, 3, 2, 3, 2), r(3, 3, 3).argsort(dim)
    yield x.gather(dim, index), x.scatter(dim, index, 2), x.scatter_add(dim, index, r(*shape))[:2].detach()
    yield x.scatter(dim, distinct, r(3, 3, 3)), x.scatter_add(dim, index, r(2, 3, 2)), F.one_hot(index, 3)
    view = y[0]
    y[:, -1] *= 2
    y[..., 1::2] = x[..., 1::2]
    y[:, 1:3] += 1
    y[y > 1] = 0
    y[:, r(shape[1]) > 1] = 3
    y[:, [2, 0]] = x[:, :2]
    yield y, view, x.index_put([r.whole(0, 3, 5)], r(5, 1, 1), accumulate=True)
    yield F.embedding(index, r(3, 4)), F.embedding(index, r(3, 4), padding_idx=r.randint(-2, 2))


def reductions(r):
    shape, dim, keep = r.sizes(3), r.randint(-3, 2), r.flag()
    a, b, c = shape
    for name in "sum mean prod amax amin argmax argmin any all logsumexp max min".split():
        yield getattr(torch, name)(r.whole(-1, 2, *shape) + (x := r(*shape)) - x.detach(), dim, keep)
    for name in "sum mean prod max min any argmax var std norm".split():
        yield getattr(torch, name)(r(*shape))
    yield (r(*shape) > 1).any((0, 2), keep), (r(*shape) > 0).sum((0, 2)), *r.kinks(*shape).max(dim), r.kinks(30).amax()
    for function in (torch.cumsum, torch.cumprod, torch.softmax, torch.log_softmax):
        yield function(r(*shape), dim)
    for function in (torch.var, torch.std, torch.var_mean):
        yield function(r(*shape), (0, 2), correction=r.randint(0, 2), keepdim=keep)
    for order in (0, 1, 2, 3, -1, math.inf):
        yield torch.linalg.vector_norm(r(*shape), order, dim, keep)
    yield r(9, 2).relu().norm(dim=1), r(9, 2).relu().std(1), F.normalize(r(a, b)), torch.cdist(r(a, b), r(c, b))
    yield *r(*shape).sort(dim, r.flag()), *r.kinks(*shape).sort(dim=dim, stable=True, descending=r.flag())
    yield r(*shape).median(), r.kinks(30).nanmedian(), *r(*shape).median(dim, keep), *r(*shape).nanmedian(dim)
    yield torch.pdist(r(4, b)), torch.pdist(r(3, b), 3)
    yield F.linear(r(a, c), r(b, c), r(b))
    yield r(*shape).topk(2, dim, r.flag())
    yield r(a, b).mm(r(b, c)), r(*shape) @ r(c), torch.einsum("abc,adc->dab", r(*shape), r(*shape))
    yield torch.addmm(r(c), r(a, b), r(b, c), beta=0.5, alpha=2), F.linear(r(*shape), r(a, c), r(a) if keep else None)


def convolutions(r):
    for n in (1, 2, 3):
        groups, inputs, outputs = r.sizes(3, 1, 3)
        window, stride, dilation, padding = r.sizes(n, 1, 3), r.sizes(n, 1, 3), r.sizes(n, 1, 2), r.sizes(n, 0, 2)
        x, bias = r(2, groups * inputs, *r.sizes(n, 5, 7)), r(groups * outputs) if r.flag() else None
        convolve, transposed = getattr(F, f"conv{n}d"), getattr(F, f"conv_transpose{n}d")
        yield convolve(x, r(groups * outputs, inputs, *window), bias, stride, padding, dilation, groups)
        yield convolve(x[0], r(2, groups * inputs, *[3] * n), padding="same")
        more = [r.randrange(s) for s in stride]
        yield transposed(x, r(groups * inputs, outputs, *window), bias, stride, padding, more, groups, dilation)


def pools(r):
    for n in (1, 2, 3):
        x = r(*r.sizes(r.randint(1, 2), 1, 2), *r.sizes(n, 5, 8)).clamp(max=0.5)  # with equal entries
        settings = r.sizes(n, 2, 3), r.sizes(n, 1, 3), r.sizes(n, 0, 1)
        largest, average = getattr(F, f"max_pool{n}d"), getattr(F, f"avg_pool{n}d")
        yield largest(x, 2), largest(x, *settings, ceil_mode=True), largest(x, *settings, 2)
        yield largest(x, *settings, r.sizes(n, 1, 2), ceil_mode=r.flag(), return_indices=True)
        yield average(x, *settings, True, True), average(x, *settings, r.flag(), False), average(x, 2)
        yield getattr(F, f"adaptive_max_pool{n}d")(x, r.sizes(n, 1, 9), return_indices=True)
        yield [getattr(F, f"adaptive_avg_pool{n}d")(x, sizes) for sizes in (1, r.sizes(n, 1, 9))]
    yield F.avg_pool2d(r(1, 2, 4, 4), 2, divisor_override=3)


def resizing(r):
    for n, modes in enumerate(("linear", "bilinear bicubic", "trilinear"), 1):
        x = r(2, 2, *r.sizes(n, 3, 6))
        for mode in f"nearest nearest-exact {modes}".split():
            corners = r.flag() if mode in modes else None
            yield F.interpolate(x, r.sizes(n, 1, 9), mode=mode, align_corners=corners)
            yield F.interpolate(x, scale_factor=r.choice([0.5, 1.5, 2.0]), mode=mode, align_corners=corners)
    for mode in ("bilinear", "bicubic"):
        yield F.interpolate(r(1, 2, 9, 8), r.sizes(2), mode=mode, antialias=True)


def norms(r):
    shape, eps = [3, 6, *r.sizes(r.randint(0, 3))], r.uniform(0.01, 0.1)
    for affine in ((None, None), (r(6), r(6))):
        running = r(6).detach() * 1, r.unit(6).detach() * 1
        yield F.batch_norm(r(*shape), *running, *affine, True, r.random(), eps), *running
        yield F.batch_norm(r(*shape), *running, *affine, eps=eps), F.batch_norm(r(*shape), None, None, *affine, True)
        yield F.group_norm(r(*shape), r.choice([1, 2, 3]), *affine, eps), F.layer_norm(r(*shape, 6), [6], *affine, eps)
        yield F.instance_norm(r(*shape, 3), None, None, *affine, eps=eps), F.rms_norm(r(2, 6), [6], affine[0], eps)
    yield F.layer_norm(r(*shape), shape[1:]), F.local_response_norm(r(2, 6, 3, 3), 3, alpha=1)


def sequences(r):
    for function, gates in ((torch.lstm, 4), (torch.gru, 3), (torch.rnn_tanh, 1), (torch.rnn_relu, 1)):
        depth, directions, biases, batch_first = *r.sizes(2, 1, 2), r.flag(), r.flag()
        width, weights = r.choice([2, 3]) if gates == 4 else 3, []
        for i in range(depth * directions):
            weights += r(3 * gates, 5 if i < directions else width * directions), r(3 * gates, width)
            weights += [r(3 * gates) for _ in range(2 * biases)] + [r(2, 3) for _ in range(3 - width)]
        x, h = r(2, 4, 5) if batch_first else r(4, 2, 5), r(depth * directions, 2, width)
        state = (h, r(depth * directions, 2, 3)) if gates == 4 else h
        yield function(x, state, weights, biases, depth, 0.5, False, directions == 2, batch_first)
    a, b, c = r.sizes(3)
    for options in ({}, {"is_causal": True}, {"attn_mask": r(2, 1, a, b) > 0.7}, {"attn_mask": r(a, b), "scale": 2.0}):
        yield F.scaled_dot_product_attention(r(2, 4, a, c), r(2, 2, b, c), r(2, 2, b, 3), enable_gqa=True, **options)


def losses(r):
    reduction, n = r.choice(["none", "mean", "sum"]), r.randint(3, 9)
    y, weights = r.unit(n).detach(), r.unit(n).detach()
    yield F.binary_cross_entropy(r.kinks(n).sigmoid(), y, weights, reduction=reduction)
    yield F.binary_cross_entropy(r.unit(n), r.unit(n))
    yield F.binary_cross_entropy_with_logits(r.kinks(n), y, pos_weight=weights, reduction=reduction)
    yield F.cross_entropy(r(4, n), r.whole(0, n, 4), weights, reduction=reduction, label_smoothing=0.2)
    yield [loss(r(n), r(n), reduction=reduction) for loss in (F.mse_loss, F.l1_loss, F.huber_loss, F.smooth_l1_loss)]


def draws(r):
    x, p = r(4000), r.uniform(0.2, 0.4)
    ones, size = x * 0 + 1, x.shape
    yield torch.rand(size), torch.rand_like(x), torch.empty(size).uniform_(p, 3), torch.empty(size).exponential_(p)
    yield torch.randn(size), torch.randn_like(x), torch.empty(size).normal_(1, p), torch.normal(1, p, size)
    yield torch.normal(ones, p), torch.normal(ones, ones * p), torch.normal(1, ones * p)
    yield torch.bernoulli(ones * p), torch.empty(size).bernoulli_(p), torch.empty(size).bernoulli_(ones * p)
    yield torch.randint(3, size), torch.randint(2, 5, size), torch.randperm(4000).diff()
    yield F.dropout(ones, p), F.dropout2d(ones.view(1, -1, 1, 1), p), torch.rand(size) - torch.rand(size)
    yield F.scaled_dot_product_attention(*[ones.view(-1, 1, 1, 1)] * 3, dropout_p=p)
    weights, state = [ones[:1, None]] * 4, ones.expand(2, -1)[..., None]
    yield torch.rnn_relu(state[:1], state, weights, False, 2, p, True, False, False)[0]


def experts(r):
    bins = r.choice([7, 41, 60])
    chosen = r.whole(-1, bins + 2, 300).double()
    yield chosen.histc(bins, 0, bins), chosen.histc(bins, 0, bins - 1), r.whole(2, 3, 4).double().histc(3)
    yield (r.whole(-99, 99, 5, 6).double() / 8).histc(4) * r(4)


EXACT = [
    experts,
    functions,
    arithmetic,
    shapes,
    indexing,
    reductions,
    convolutions,
    pools,
    resizing,
    norms,
    sequences,
    losses,
]


def results(case, draw):
    """Each tensor that a case yields, by its line and its place in it."""
    expressions = case(draw)
    return [
        (f"line {expressions.gi_frame.f_lineno}[{place}]", x)
        for found in expressions
        for place, x in enumerate([found] if torch.is_tensor(found) else found)
    ]


@functools.cache
def exported(case, seed):
    def again(module, *tensors):
        draw = Draw(seed)
        draw.given = iter(tensors)
        return [x for _, x in results(case, draw)]

    draw = Draw(seed)
    torch.manual_seed(seed)
    wanted = results(case, draw)
    return graph.Graph(exporting.Caller(None, again), [x.detach() for x in draw.made], TABLE), draw.made, wanted


@pytest.mark.parametrize("seed", cases(0, further=range(1, 6)))
@pytest.mark.parametrize("case", EXACT)
def test_values_and_gradients_are_those_of_pytorch(case, seed):
    converted, inputs, wanted = exported(case, seed)
    weights = [np.random.default_rng(i).normal(size=x.shape) for i, (_, x) in enumerate(wanted)]
    sum((x * torch.tensor(w)).sum() for (_, x), w in zip(wanted, weights, strict=True)).backward()

    def total(arrays, weights):
        outputs, _ = converted({}, arrays, None, None)
        return sum((x * w).sum() for x, w in zip(outputs, weights, strict=True)), outputs

    arrays = [x.detach().numpy() for x in inputs]
    gradients, outputs = jax.jit(jax.grad(total, has_aux=True, allow_int=True))(arrays, weights)
    for found, (place, x) in zip(outputs, wanted, strict=True):
        np.testing.assert_allclose(np.asarray(found), x.detach().numpy(), 1e-9, 1e-9, False, place, strict=True)
    for i, (found, x) in enumerate(zip(gradients, inputs, strict=True)):
        if x.requires_grad:
            np.testing.assert_allclose(found, 0 if x.grad is None else x.grad, 1e-7, 1e-8, False, f"input {i}")


def test_draws_have_the_distributions_of_pytorch_and_follow_the_key():
    converted, inputs, wanted = exported(draws, 0)
    drawn = jax.jit(lambda seed: converted({}, [x.detach().numpy() for x in inputs], jax.random.key(seed), None)[0])
    for one, other, (place, x) in zip(drawn(0), drawn(1), wanted, strict=True):
        samples = np.asarray(one).ravel().round(5), x.detach().numpy().ravel().round(5)
        assert scipy.stats.ks_2samp(*samples, method="asymp").pvalue > 1e-4 and (one != other).any(), place


def test_the_cases_reach_every_operation():
    reached = {exporting.name_of(node.target) for case in (*EXACT, draws) for node in exported(case, 0)[0]._nodes}
    reached |= {"_grouped_mm", "transformers.grouped_mm_fallback"}  # in test_experts.py, for lack of float64
    assert not " ".join(sorted(TABLE.keys() - reached))
