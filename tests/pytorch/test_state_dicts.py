"""A round in Python works with state_dicts, and keeps PyTorch's modules and optimizers in its state."""

import copy
import functools

import jax
import numpy as np
import optax
import pytest
import torch
from helpers.small_comparisons import compared
from problem import POPULATION, close
from pytorch import nets
from torch import nn

from jfed import algorithms, checkpoint, clients, local, models, run, sampling
from jfed._storage import _snapshots

KEY, ONE = jax.random.key(0), clients.lanes(1)


def network():
    net = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4), nn.Linear(4, 4), nn.Linear(4, 3))
    net[0].bias.requires_grad_(False)
    net[3].weight = net[2].weight
    return net


MODEL = models.from_torch(network, torch.zeros(2, 4))
WORK = local.sgd(models.cross_entropy(MODEL), optax.sgd(0.1), batch_size=4)
SAMPLER = sampling.uniform(3, steps=WORK.steps)


def trained(method, state=None, **options):
    state = method.init(MODEL.init(KEY)) if state is None else state
    return run.scan_rounds(method, SAMPLER, POPULATION, state, KEY, **{"rounds": 2} | options)[0]


def in_python(round, model=MODEL, work=WORK, **arguments):
    return algorithms.in_python(round, work, model, state_dicts=True, client_map=ONE, **arguments)


def test_fedavg_as_papers_write_it_equals_the_built_in_one():
    net = network()

    def round(w_global, state, server):
        net.load_state_dict(w_global)
        replies = server.train_clients(net)
        total = sum(reply.size for reply in replies)
        w = copy.deepcopy(replies[0].message)
        assert list(w) == list(net.state_dict())
        for name in w:
            w[name] = sum(reply.message[name] * reply.size / total for reply in replies)
        close(*(jax.tree.map(np.asarray, dict(x)) for x in (server.mean(replies), w)))
        return w, state

    close(trained(in_python(round)).params, trained(algorithms.fedavg(WORK, client_map=ONE)).params, 1e-6)


def test_a_gradient_has_no_frozen_tensors_and_changing_one_of_these_is_refused():
    def round(w, state, server):
        reply = server.ask_clients(lambda got, client: got, w)[0]
        assert set(w) - set(reply.message) == {"0.bias", "1.num_batches_tracked", "3.weight"}
        w["0.bias"] += 1
        return w, state

    with pytest.raises(ValueError, match=r"it has changed 0.bias, which is frozen"):
        trained(in_python(round))


def learning_at_server():
    def state(w):
        net, scale = nn.Sequential(nn.Linear(2, 3), nn.Dropout()), torch.ones((), requires_grad=True)
        optimizer = torch.optim.Adam([*net.parameters(), scale], 0.1)
        return net, scale, optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)

    def round(w, state, server):
        net, scale, optimizer, schedule = state
        (scale * net(torch.randn(5, 2)) - 1).square().sum().backward()
        optimizer.step()
        schedule.step()
        net.train(not net.training)
        w["4.bias"] = net[0].bias * scale
        return w, state

    return in_python(round, state=state)


def test_modules_and_optimizers_of_the_state_resume_in_a_new_method(tmp_path):
    method = learning_at_server()
    early = trained(method, rounds=3)
    whole = trained(method, early, start=3)
    checkpoint.save(tmp_path, 3, early)
    _, restored = checkpoint.restore(tmp_path, method.init(MODEL.init(KEY)))
    close(trained(learning_at_server(), restored, start=3).params, whole.params, 0)
    assert whole.server[2]["state"][0]["step"] == 5 and whole.server[2]["param_groups"][0]["lr"] == 0.1 / 32


def test_a_module_that_a_round_makes_is_refused():
    with pytest.raises(ValueError, match=r"state\['net'\] is a Linear that the function `state` has not made"):
        trained(in_python(lambda w, state, server: (w, {"net": nn.Linear(1, 1)})))


def test_each_architecture_has_its_own_state_dict():
    makers = network, lambda: nn.Sequential(nn.Linear(4, 3))
    model = models.one_of(MODEL, models.from_torch(makers[1], torch.zeros(2, 4)))

    def round(w, nets, server):
        for reply in server.train_clients(lambda i: nets[i % 2], clients=[0, 1]):
            nets[reply.id].load_state_dict(reply.message)
        return w, nets

    work = local.sgd(models.cross_entropy(model), optax.sgd(0.1), batch_size=4)
    method = in_python(round, model, work, state=lambda w: [make() for make in makers])
    first = trained(method, method.init(model.init(KEY)), rounds=1)
    assert not torch.equal(first.server[1]["0.bias"], trained(method, first, start=1).server[1]["0.bias"])


@pytest.mark.parametrize("value", [{torch.tensor(1): 0}, {(0, torch.tensor(1))}])
def test_a_tensor_as_a_key_is_refused_since_each_would_be_a_new_one(value):
    with pytest.raises(_snapshots.NotStorable, match="has a tensor as a key"):
        _snapshots.encoded(value)


def test_a_server_may_send_a_part_of_a_state_dict_that_clients_join_with_their_own(tmp_path):
    def part(weights, *, is_head):
        return {name: x for name, x in weights.items() if name.startswith("fc") == is_head}

    def ours(work, model, **options):
        def round(params, state, server):
            replies = server.train_clients(
                part(params, is_head=False),
                begin=lambda body, client: (body | client.memory, None),
                up=lambda first, last, context, client: (part(last, is_head=False), part(last, is_head=True)),
            )
            return params | server.mean(replies), state

        def personal(params, state, memory, id):
            return params | memory

        functions = {"memory": lambda params: part(params, is_head=True), "personal": personal}
        return algorithms.in_python(round, work, model, state_dicts=True, **functions, **options)

    values = {"train": nets.ROWS, "test": 0.25, "num_clients": 3, "rounds": 2, "metric": "loss"}
    model = functools.partial(nets.Net, norm=lambda channels: nn.Identity())
    result = compared([ours, "fedper"], tmp_path, model=model, **values)
    np.testing.assert_allclose(result.final("ours"), result.final("fedper"), rtol=1e-4)
