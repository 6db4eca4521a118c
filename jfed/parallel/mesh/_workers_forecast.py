"""Predicts the memory and the time of the DiLoCo family, if each worker has several devices.

Notation: n workers, k of them on each group of devices, H local steps a round.
"""

from typing import Any

import jax
from jax.extend.core import ClosedJaxpr

from jfed import tree
from jfed._host._hardware import Accelerator
from jfed._jax import bodies
from jfed._programs import _buffers
from jfed._programs._buffers import Need
from jfed._training import _declaration
from jfed.analysis import count
from jfed.core import Algorithm, Tree
from jfed.parallel._traced.workers import WORKERS
from jfed.parallel.mesh import _forecast
from jfed.parallel.mesh._forecast import Forecast, Time


class WorkersForecast(Forecast):
    """The needs of a round that is several programs: the local step, and what the workers exchange."""

    def __init__(self, method: Algorithm, model: Any, batch: Tree, *, beside: int = 0):
        """Traces each of them, for a round whose batch has these shapes; `beside` is as in `Forecast`."""
        self._beside = beside
        pieces = _declaration.of(method).local_round
        self._local, team, key = pieces.local, pieces.local.team, jax.eval_shape(jax.random.key, 0)
        own_batch = jax.tree.map(
            lambda x: x.update(shape=(len(x) // team.count // pieces.local.steps, *x.shape[1:])), batch
        )
        self._worker = Forecast(team.planned.of_one, model, own_batch)
        self.method, self.batch, self.devices = method, batch, team.mesh.size
        self.state = jax.eval_shape(method.init, jax.eval_shape(model.init, key))
        self._between = pieces.without_steps(self.state)

        now = pieces.midround_like(self.state, key)
        packed = [one for one in (now.model, now.inner) if not one.layout.of_worker.is_plain]
        self._unpacked = _on_a_device([one.shapes() for one in packed])  # for a checkpoint or an exchange
        self._model = _on_a_device(team.planned.training.plan.layout.spread())
        trained = _on_a_device((now.model, now.inner))
        held = self._worker.step.held - trained // team.sharing + _on_a_device(now)
        in_step = self._worker.step.temporary + (trained if team.sharing > 1 else 0)  # the results of a loop over k
        in_exchange = max(_temporary(one.body) for one in bodies.find(self._between, bodies.ShardMap))
        self.step = Need(held, max(in_step, self._unpacked + in_exchange))

    def _copies(self) -> tuple[int, int]:
        return self._model, self._unpacked

    def time(self, accelerator: Accelerator) -> Time:
        """Of the k H steps of a group of devices, and of the messages between the groups."""
        team, step = self._local.team, self._worker.time(accelerator)
        steps, groups = team.sharing * self._local.steps, team.mesh.shape[WORKERS]
        sent = float(count._with_busiest_branches(self._between).sent.max(initial=0))
        sending = {axis: steps * seconds for axis, seconds in step.sending.items()}
        sending[WORKERS] = sent / _forecast.bandwidth(accelerator, groups, inner=self._worker.devices)
        return Time(steps * step.computing, steps * step.idle, sending, steps * (step.sent or 0) + sent)


def _on_a_device(shapes: Tree) -> int:
    shards = [x.update(shape=x.sharding.shard_shape(x.shape), sharding=None) for x in jax.tree.leaves(shapes)]
    return tree.nbytes(shards)


def _temporary(program: ClosedJaxpr) -> int:
    return _buffers.temporary_bytes(program, _forecast._are_in_place(program))
