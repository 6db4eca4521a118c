"""FedAvg in jfed, by `run.iterate` and with its defaults, for the model in flax or in PyTorch."""

import contextlib
import functools
import types
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from jfed import algorithms, clients, data, local, models, run, sampling, shuffle, statistics
from jfed._base import _sizes
from jfed._host import _machine
from jfed._training import _keys
from jfed.clients import _accelerators, _choice, _modelled_time
from jfed.core import ClientWork, Cohort, Population, Tree
from on_gpu import jobs, timing
from on_gpu.cell import Session
from on_gpu.jobs import Examples, Job, Weights

_SEED = 1
ENDLESS = 10**6  # rounds


class Converted(NamedTuple):
    """A user's model in jfed."""

    model: models.Model
    params: Tree
    x: np.ndarray  # all inputs, in the model's layout
    as_weights: Callable[[Tree], Weights]


class Training:
    """FedAvg in which all clients take part in every round; `rounds` trains them."""

    def __init__(self, work: ClientWork, params: Tree, population: Population, *, one_lane: bool = False):
        self._work, self._population, self._one_lane = work, population, one_lane
        self._method = algorithms.fedavg(work, **({"client_map": clients.lanes(1)} if one_lane else {}))
        self._sampler = sampling.uniform(len(population.size), steps=work.steps)
        self._state = self._method.init(params)
        self.rounds = self._rounds()

    def params(self) -> Tree:
        """The server's model now."""
        return self._method.params(self._state)

    def modelled(self) -> dict[str, Any]:
        """The schedule of these rounds on an accelerator, and its modelled milliseconds."""
        figures: dict[str, Any] = {}

        def client_map(work: ClientWork, shared: Tree, cohort: Cohort) -> tuple[Tree, Tree]:
            figures.update(_modelled(work, shared, cohort, one_lane=self._one_lane))
            raise _Seen

        def one_round(state: Tree, population: Population, key: jax.Array) -> Tree:
            return method.round(state, self._sampler(population, key, jax.numpy.int32(0)), key)

        method = algorithms.fedavg(self._work, client_map=client_map)
        with contextlib.suppress(_Seen), _sizes.using(_sizes.of_run(self._population)):
            jax.eval_shape(one_round, self._state, self._population, jax.random.key(_SEED))
        return figures

    def _rounds(self) -> Iterator[Any]:
        arguments = self._method, self._sampler, self._population, self._state, jax.random.key(_SEED)
        for moment in run.iterate(*arguments, rounds=ENDLESS):
            self._state = jax.block_until_ready(moment.state)
            yield moment.metrics.get("loss")


class _Seen(Exception):
    """Ends a trace at the client map."""


def _modelled(work: ClientWork, shared: Tree, cohort: Cohort, *, one_lane: bool) -> dict[str, Any]:
    """The only use of jfed's model of time."""
    schedule = _modelled_time.Schedule(1) if one_lane else _choice.schedules(work, shared, cohort)[0]
    at_once = _accelerators.at_once(cohort, schedule.width)
    seconds = _modelled_time.Round(work, shared, at_once, len(cohort.ids)).ranked(schedule.width)[schedule]
    return {"schedule": str(schedule), "modelled_ms": round(1e3 * float(seconds), 3)}


def unshuffled(examples: Examples) -> Examples:
    """Stores the examples so that jfed's shuffle of the first round gives the batches that the peers read."""
    owner = np.repeat(np.arange(len(examples.size)), examples.size)
    start = examples.start[owner]

    def position(client: jax.Array, place: jax.Array, size: jax.Array) -> jax.Array:
        shared: Any = types.SimpleNamespace(key=_keys.of_round(jax.random.key(_SEED), 0)[1])
        cohort: Any = types.SimpleNamespace(ids=client)
        return shuffle.position(shuffle.draw(_keys.of_client(shared, cohort)), place, size)

    read = start + np.asarray(jax.jit(jax.vmap(position))(owner, np.arange(len(owner)) - start, examples.size[owner]))
    source = np.argsort(read)
    return Examples(examples.x[source], examples.y[source], examples.size)


def _from_flax(job: Job, x: np.ndarray) -> Converted:
    from on_gpu import flax_nets

    model, variables = models.from_linen(flax_nets.module_of(job), x[:2]), flax_nets.first_variables(job, x[:2])
    if not job.has_batch_norm:
        return Converted(model, variables["params"], x, lambda params: flax_nets.as_weights(job, {"params": params}))

    def as_weights(params: Tree) -> Weights:
        return flax_nets.as_weights(job, params | {"batch_stats": params["batch_stats"].value})

    return Converted(model, variables | {"batch_stats": statistics.Running(variables["batch_stats"])}, x, as_weights)


def _from_torch(job: Job, x: np.ndarray) -> Converted:
    import torch

    from on_gpu import torch_nets

    module, x = torch_nets.module_of(job), torch_nets.channels_first(x)
    model = models.from_torch(module, torch.from_numpy(x[:2]), pretrained=True)

    def as_weights(params: Tree) -> Weights:
        state = models.to_state_dict(model, params)
        return {name: state[name].numpy() for name in torch_nets.averaged(module)}

    return Converted(model, models.from_state_dict(model, module.state_dict()), x, as_weights)


CONVERTERS = {"flax": _from_flax, "torch": _from_torch}


class FedAvg(Training):
    """The training of a job."""

    def __init__(self, job: Job, examples: Examples, *, library: str, one_lane: bool = False):
        model, params, x, self._as_weights = CONVERTERS[library](job, examples.x)
        work = local.sgd(models.cross_entropy(model), optax.sgd(jobs.LEARNING_RATE), batch_size=job.batch_size)
        super().__init__(work, params, data.population({"x": x, "y": examples.y}, examples.size), one_lane=one_lane)

    def weights(self) -> Weights:
        """The server's model now."""
        return self._as_weights(self.params())


def time_later_rounds(session: Session, training: Training) -> None:
    """Records the time, the memory and the kernels of a round, and what jfed's model of time says of it."""
    ms = timing.later_rounds(session, training.rounds)
    timing.memory_of_jax(session)
    timing.kernels_of_jax(session, functools.partial(next, training.rounds), ms)
    if _machine.on_accelerator():
        session.record(**training.modelled())


def measure(name: str, session: Session, *, library: str, one_lane: bool = False) -> None:
    """The cell of a job."""
    job = jobs.named(name, smoke=session.smoke)
    examples, began = unshuffled(jobs.examples_of(job)), session.clock()
    fedavg = FedAvg(job, examples, library=library, one_lane=one_lane)
    timing.first_round(session, fedavg.rounds, began)
    session.record(fingerprint=jobs.fingerprint(fedavg.weights()))
    time_later_rounds(session, fedavg)
