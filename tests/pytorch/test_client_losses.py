"""A client's loss in PyTorch trains as it does in PyTorch, also on a client's short last batch."""

import copy

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import torch
from helpers.small_comparisons import compared
from pytorch.nets import ROWS, Net, X, Y
from torch import nn
from torch.nn import functional

from jfed import algorithms, clients, data, local, models, run, sampling

KEY, SIZES = jax.random.key(0), [16, 9, 12, 11]


class Split(nn.Module):
    """A body and a head, as PFLlib's models have."""

    def __init__(self):
        super().__init__()
        self.base, self.head = Net(8), nn.Linear(8, 3)

    def forward(self, x):
        return self.head(self.base(x))


def moon(model, global_model, batch, previous):
    x, y = batch
    z = model.base(x)
    similarities = [functional.cosine_similarity(z, other.base(x)) for other in (global_model, previous)]
    positives = torch.zeros(x.size(0)).long()
    return functional.cross_entropy(model.head(z), y) + functional.cross_entropy(
        torch.stack(similarities, 1) / 0.5, positives
    )


def not_true_distillation(model, global_model, batch, context):
    x, y = batch
    logits = model(x)
    with torch.no_grad():
        teacher = global_model(x)
    others = torch.arange(2) + (torch.arange(2) >= y[:, None])
    own, wanted = (functional.log_softmax(one.gather(1, others) / 3, 1) for one in (logits, teacher))
    divergence = functional.kl_div(own, wanted.exp(), reduction="batchmean")
    return functional.cross_entropy(logits, y) + 9 * divergence, {"kl": divergence}


def remembering(work, model, loss, **options):
    def up(first, last, context, client):
        return optax.tree.sub(first, last), last

    parts = {"memory": lambda params: params, "begin": lambda got, client: (got, client.memory), "up": up}
    return algorithms.build(work, model, num_clients=4, loss=loss, **parts, **options)


def trained(model, make, batch_size=5):
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1, 0.9), batch_size=batch_size, epochs=2)
    method = make(work, client_map=clients.lanes(2))
    given = sampling.uniform(4, steps=work.steps), data.population(ROWS, SIZES), method.init(model.init(KEY)), KEY
    state, metrics = run.scan_rounds(method, *given, rounds=3)
    return method.params(state), metrics


def assert_close(found, wanted, tolerance=1e-5):
    jax.tree.map(lambda a, b: np.testing.assert_allclose(a, b, atol=tolerance), found, wanted)


def test_moon_in_pytorch_is_the_built_in_method():
    model = models.from_torch(Split, X[:2])
    wanted, _ = trained(model, lambda work, **options: algorithms.moon(work, model, num_clients=4, **options), 7)
    loss = algorithms.torch_loss(moon)
    assert_close(trained(model, lambda work, **options: remembering(work, model, loss, **options), 7)[0], wanted)


def test_fedntd_in_pytorch_is_the_built_in_method_and_logs_its_term():
    model = models.from_torch(Split, X[:2])
    wanted, _ = trained(model, lambda work, **options: algorithms.fedntd(work, model, temperature=3, **options), 7)
    loss = algorithms.torch_loss(not_true_distillation)
    found, metrics = trained(model, lambda work, **options: algorithms.build(work, model, loss=loss, **options), 7)
    assert_close(found, wanted)
    assert np.all(metrics["terms"]["kl"] > 0)


def supervised_contrast(z, y):
    z = functional.normalize(torch.cat([z, z.tanh()]), dim=1)
    y, others = y.repeat(2), 1 - torch.eye(len(z))
    logits = z @ z.T / 0.5
    logits = logits - logits.max(1, keepdim=True).values.detach()
    log_p = logits - (logits.exp() * others).sum(1, keepdim=True).log()
    same = (y[:, None] == y) * others
    return -((same * log_p).sum(1) / same.sum(1)).mean()


def decorrelation(z, y):
    z = (z - z.mean(0, keepdim=True)) / torch.sqrt(1e-8 + z.var(0, keepdim=True))
    return (z.T @ z).pow(2).mean() / z.shape[0]


def class_means(z, y):
    totals = torch.zeros(3, z.shape[1]).index_add(0, y, z)
    return (totals / functional.one_hot(y, 3).sum(0).clamp(min=1)[:, None]).pow(2).sum()


TERMS = {
    "contrast": supervised_contrast,
    "decorrelation": decorrelation,
    "class means": class_means,
    "pairs": lambda z, y: (z[:, None] - z).pow(2).sum(2).add(torch.eye(len(z))).sqrt().sum() / (len(z) * (len(z) - 1)),
    "softmax over rows": lambda z, y: z.softmax(0).pow(2).sum() + z.logsumexp(0).sum() + z.std(0).sum(),
    "hardest": lambda z, y: z.norm(dim=1).topk(2).values.sum() + z.amin(0).sum() + z.flatten().norm(),
    "weighted": lambda z, y: functional.cross_entropy(z[:, :3], y, torch.tensor([1.0, 2, 5]), label_smoothing=0.1),
    "flattened": lambda z, y: z.reshape(-1, 2).pow(2).sum(1).mean() + z.T.reshape(-1).exp().mean(),
    "root of the size": lambda z, y: z.pow(2).sum() / len(z) ** 0.5,
    "uniformity": lambda z, y: (-(d := torch.pdist(z).pow(2)) / d.where(d != 0, torch.nan).nanmedian()).exp().mean(),
    "medians": lambda z, y: z.median(0).values.sum() + (z @ z.T).flatten().median(),
    "summed": lambda z, y: functional.mse_loss(z, torch.ones_like(z), reduction="sum") / 10,
}


def stepped(module, function, size, *, drop_last=False, **parts):
    """The state after one step of a client that has `size` examples, in a batch of 8."""
    model = models.from_torch(module, X[:2], pretrained=True)
    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=8, drop_last=drop_last)
    method = algorithms.build(work, model, loss=algorithms.torch_loss(function), **parts)
    population = data.population({"x": X[:size], "y": Y[:size]}, [size])
    given = sampling.uniform(1, steps=work.steps), population, method.init(model.init(KEY)), KEY
    return models.to_state_dict(model, method.params(run.scan_rounds(method, *given, rounds=1)[0]))


def stepped_in_pytorch(module, loss_of, size):
    module = copy.deepcopy(module).train()
    optimizer = torch.optim.SGD(module.parameters(), 0.1)
    loss_of(module, (torch.tensor(X[:size]), torch.tensor(Y[:size]).long())).backward()
    optimizer.step()
    return module.state_dict()


def assert_same_state(found, wanted):
    for name in wanted.keys() - {name for name in wanted if name.endswith("num_batches_tracked")}:
        np.testing.assert_allclose(found[name], wanted[name], atol=2e-5, err_msg=name)


@pytest.mark.parametrize("term", TERMS)
def test_a_term_over_the_examples_of_a_short_batch_has_pytorchs_gradient(term):
    def loss(model, global_model, batch, context):
        x, y = batch
        return TERMS[term](model.base(x), y)

    module = Split()
    wanted = stepped_in_pytorch(module, lambda model, batch: loss(model, None, batch, None), 5)
    assert_same_state(stepped(module, loss, 5), wanted)


def test_two_views_in_one_batch_have_the_statistics_of_the_real_rows():
    def loss(model, global_model, batch, context):
        x, y = batch
        return functional.cross_entropy(model(torch.cat([x, x.flip(3)])), torch.cat([y, y]))

    module = Split()
    wanted = stepped_in_pytorch(module, lambda model, batch: loss(model, None, batch, None), 5)
    assert_same_state(stepped(module, loss, 5), wanted)


@pytest.mark.parametrize("reduced", [lambda x: x.topk(len(x) // 2).values.mean(), lambda x: x.cumsum(0)[-1]])
def test_a_loss_that_counts_the_padding_is_refused(reduced):
    def loss(model, global_model, batch, context):
        x, y = batch
        distances = (model.head(x.flatten(1)[:, :8]) - global_model.head(x.flatten(1)[:, :8])).pow(2).sum(1)
        return functional.cross_entropy(model(x), y) + reduced(distances)

    with pytest.raises(ValueError, match="copies of one example, which would count in this loss"):
        stepped(Split(), loss, 5)
    module = Split()
    wanted = stepped_in_pytorch(
        module, lambda model, batch: loss(model, copy.deepcopy(module).requires_grad_(False), batch, None), 8
    )
    assert_same_state(stepped(module, loss, 8, drop_last=True), wanted)


def test_the_global_model_is_the_one_that_was_sent_and_the_context_has_tensors_and_modules():
    def begin(got, client):
        return jax.tree.map(lambda x: 2 * x, got), {"mu": 0.5, "weights": jax.tree.map(jnp.abs, got)}

    def loss(model, global_model, batch, context):
        three = zip(model.parameters(), global_model.parameters(), context["weights"].parameters(), strict=True)
        return context["mu"] * sum((weight * (own - sent) ** 2).sum() for own, sent, weight in three)

    module = nn.Sequential(nn.Flatten(), nn.Linear(72, 3))
    found = stepped(module, loss, 8, begin=begin)
    for name, x in module.state_dict().items():
        np.testing.assert_allclose(found[name], x - 0.1 * x.abs() * x, atol=1e-6)


def test_a_client_may_train_two_modules():
    def loss(pair, global_model, batch, context):
        x, y = batch
        return functional.cross_entropy(pair["shared"](x) + pair["private"](x), y)

    def in_pytorch(model, batch):
        return loss({"shared": model, "private": copy.deepcopy(model)}, None, batch, None)

    module = Split()
    parts = {"begin": lambda got, client: ({"shared": got, "private": got}, ())}
    parts["up"] = lambda first, last, *_: optax.tree.sub(first["shared"], last["shared"])
    found, wanted = stepped(module, loss, 5, **parts), stepped_in_pytorch(module, in_pytorch, 5)
    assert_same_state(found, {name: x for name, x in wanted.items() if "running" not in name})


def test_the_batch_has_its_indices_and_its_step():
    def loss(model, global_model, batch, targets):
        return (1 + batch.step) * functional.mse_loss(model(batch["x"]), targets[batch.indices])

    module, targets = Split(), np.arange(15, dtype=np.float32).reshape(5, 3)
    wanted = stepped_in_pytorch(module, lambda model, xy: functional.mse_loss(model(xy[0]), torch.tensor(targets)), 5)
    assert_same_state(stepped(module, loss, 5, begin=lambda got, client: (got, targets)), wanted)


@pytest.mark.parametrize("index", [lambda y: y > 0, lambda y: torch.where(y > 0)[0]], ids=["mask", "where"])
def test_a_shape_that_depends_on_labels_is_refused_with_its_fix_and_its_line(index):
    def loss(model, global_model, batch, context):
        x, y = batch
        return functional.cross_entropy(model(x)[index(y)], y[index(y)])

    with pytest.raises(
        ValueError, match=r"depends on .*torch.where.* See .*test_client_losses.py:\d+: .*(index\(y\)|where\(y)"
    ):
        stepped(Split(), loss, 8)


def test_the_self_check_refuses_a_loss_whose_graph_differs_from_pytorch():
    def loss(model, global_model, batch, context):
        return functional.cross_entropy(model(batch["x"]) * (1 if torch.compiler.is_exporting() else 2), batch["y"])

    with pytest.raises(ValueError, match="would differ from PyTorch's"):
        stepped(Split(), loss, 8)


def test_a_model_in_jax_and_a_criterion_are_refused():
    with pytest.raises(ValueError, match=r"must take \(model, global_model, batch, context\)"):
        algorithms.torch_loss(lambda logits, y: logits)
    model, loss = models.mlp(72, 3), algorithms.torch_loss(moon)
    with pytest.raises(ValueError, match="the model is not a PyTorch module"):
        trained(model, lambda work, **options: algorithms.build(work, model, loss=loss, **options))


def test_a_comparison_tunes_a_weight_that_the_loss_reads_in_a_round_in_python_or_a_compiled_one(tmp_path):
    def distilling(beta):
        def loss(model, global_model, batch, context):
            x, y = batch
            logits = model(x)
            return functional.cross_entropy(logits, y) + beta * functional.mse_loss(logits, global_model(x))

        return algorithms.torch_loss(loss)

    def compiled(work, model, beta=1.0, **options):
        return algorithms.build(work, model, loss=distilling(beta), **options)

    def in_python(work, model, beta=1.0, **options):
        def round(params, state, server):
            return server.mean(server.train_clients(params, loss=distilling(beta))), state

        return algorithms.in_python(round, work, model, **options)

    values = {"train": ROWS, "test": ROWS, "num_clients": 4, "cohort": 4, "standardise": False, "batch_size": 8}
    result = compared([compiled, in_python], tmp_path, model=Split, grid={"beta": [0.0, 5.0]}, **values)
    losses = [result.grid(label).curves["loss"][:, 0, -1] for label in ("compiled", "in_python")]
    np.testing.assert_allclose(*losses, rtol=1e-4)
    assert abs(losses[0][0] - losses[0][1]) > 1e-3
