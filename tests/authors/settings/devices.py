"""jfed's side of selections, invitations, fleets and traces; the factories are like those of `draws`."""

import functools
import json
import pickle
import tempfile
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import optax

from authors.settings import draws, inputs, summaries
from jfed import algorithms, clients, core, data, local, run, sampling, systems
from jfed.systems import _trips, traces


def power_of_choice(candidates):
    sampler = functools.partial(sampling.distinct_by_size, candidates)
    return _selected(systems.power_of_choice(10, _losses), inputs.clients(), sampler)


def tifl(*, trend=1.0, credits=60, every=10):
    """One client a round, since FLGo draws those of a tier with replacement."""
    return _selected(systems.tifl(1, _losses, num_clients=100, credits=credits, every=every), inputs.clients(trend))


def oort(**options):
    return _selected(systems.oort(10, _losses, num_clients=100, pacer=None, **options), inputs.clients(0.99))


def fedcs(deadline):
    """Which clients of each of 200 fleets are chosen, [200, 100]."""

    def chosen(computing, sending):
        offer = systems.Offer((), jnp.ones(100, bool), (), (), (), (), (sending, computing, sending))
        return systems.fedcs(deadline).choose((), offer)[0]

    fleets = [inputs.clients(seed=seed) for seed in range(inputs.SEEDS)]
    return jax.vmap(chosen)(np.stack([x.computing for x in fleets]), np.stack([x.sending for x in fleets]))


def inviting(**options):
    """The first three of ten clients are never available."""
    work = local.sgd(lambda w, x, key: (w[0] - x) ** 2, optax.sgd(0.1), batch_size=1)
    fedavg = algorithms.fedavg(work, client_map=clients.lanes(1))
    clocked = systems.clocked(fedavg, systems.devices(seconds=1.0), batch_size=1, available=lambda ids, now: ids >= 3)
    method = systems.inviting(clocked, 4, num_clients=10, **options)
    population, sampler = data.population(np.zeros(10, np.float32), np.ones(10, int)), sampling.full(steps=work.steps)

    @jax.jit
    def invited(key):
        _, metrics = run.scan_rounds(method, sampler, population, method.init(jnp.zeros(1)), key, rounds=draws.ROUNDS)
        return metrics["traffic"].ids

    return lambda seed: summaries.of_cohorts([ids[ids < 10] for ids in np.asarray(invited(jax.random.key(seed)))])


def rates():
    """Ten phones over 100 rounds."""

    @jax.jit
    def seconds(key):
        cohort = core.make_cohort(draws.CLIENTS, jnp.arange(10), steps=lambda size: size)
        keys, traffic = jax.random.split(key, 101), core.Traffic(cohort.ids, jnp.ones(10), jnp.ones(10))
        fleet = systems.phones(keys[0], 10)
        return jax.vmap(lambda key: _trips.trip_of(fleet, cohort, traffic, _trips.Load(1), key)[0])(keys[1:])

    return lambda seed: summaries.of_rates(seconds(jax.random.key(seed)))


def flash_trace(stretch):
    return _read(traces.read_flash, json.dumps(inputs.flash_trace(stretch)).encode())


def fedscale_trace(stretch):
    return _read(traces.read_fedscale, pickle.dumps(inputs.fedscale_trace(stretch)))


def fedscale_seconds(examples):
    """The seconds [2, 8] to train on so many examples, and to receive and send a megabyte."""
    fleet = _read(traces.read_fedscale_devices, pickle.dumps(inputs.fedscale_devices()))
    return np.stack([examples * fleet.seconds, 1e6 / fleet.down + 1e6 / fleet.up])


def _read(reader, content):
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "trace")
        path.write_bytes(content)
        return reader(path)


def _losses(params, cohort, key):
    """The "model" is the list of all clients' losses in its round."""
    return params[cohort.ids]


def _selected(selection, offered, sampler=sampling.full):
    @jax.jit
    def chosen(key):
        size = jnp.asarray(offered.size)
        population, sample = core.Population((), jnp.cumsum(size) - size, size), sampler(steps=lambda size: size)

        def one_round(memory, losses_and_keys):
            losses, keys = losses_and_keys
            cohort = sample(population, keys[0], 0)
            there, seconds = jnp.ones(cohort.ids.shape, bool), jnp.asarray(offered.seconds)[cohort.ids]
            taken, memory = selection.choose(memory, systems.Offer(cohort, there, seconds, losses, (), keys[1]))
            return memory, jnp.zeros(len(size), bool).at[cohort.ids].set(taken)

        keys = jax.random.split(key, (len(offered.losses), 2))
        return jax.lax.scan(one_round, selection.init(), (offered.losses, keys))[1]

    return lambda seed: summaries.of_selections(chosen(jax.random.key(seed)), offered)
