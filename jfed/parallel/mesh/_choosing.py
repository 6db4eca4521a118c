"""Chooses the mesh and the microbatches of `on_mesh`: the fastest predicted among those that fit.

Tracing a plan takes seconds, so plans are traced in the order of a formula for their time. Each trace improves that
formula, and rules out the plans whose microbatches would need still more memory.

Notation: n devices, of which d lie along the axis "data", p along "pipe" and t along "tensor"; m microbatches.
"""

import functools
import inspect
import itertools
import math
import weakref
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import optax

from jfed import messages, tree
from jfed._host import _machine, _terminal
from jfed._host._hardware import Accelerator
from jfed._programs._buffers import Need
from jfed.core import Algorithm, Tree
from jfed.parallel.mesh._forecast import Forecast, Time, accelerator_for, bandwidth


class Choice(NamedTuple):
    """The values of the strategy `mesh`."""

    data: int
    pipe: int
    tensor: int
    fsdp: bool
    microbatches: int  # all of a step
    accumulate: int = 1  # the factor of these that the comparison adds

    def options(self) -> dict[str, Any]:
        """Its keyword arguments, without those that change nothing."""
        axes = {"data": self.data, "pipe": self.pipe, "tensor": self.tensor, "fsdp": self.fsdp}
        options = {name: x for name, x in axes.items() if x is True or x > 1}
        if self.microbatches > self.accumulate or self.pipe > 1:
            options["microbatches"] = self.microbatches // self.accumulate
        return options or {"data": 1}

    def __str__(self) -> str:
        """As a comparison names it."""
        return "mesh:" + ",".join(f"{name}={str(x).lower()}" for name, x in self.options().items())

    @property
    def sharing(self) -> int:
        """The devices among which one copy of the state is divided."""
        return self.pipe * self.tensor * (self.data if self.fsdp else 1)


class _Job(NamedTuple):
    """The sizes that the formulas read."""

    model: int  # bytes of its parameters
    state: int  # the same with the optimizer's state
    examples: int  # of a step
    devices: int
    accumulate: int  # as the comparison has it
    accelerator: Accelerator


class _Trial(NamedTuple):
    choice: Choice
    need: Need
    time: Time
    recomputes: bool


_chosen = weakref.WeakKeyDictionary[Callable, dict[Any, Choice | None]]()  # a comparison makes a method many times


def fastest(
    make: Callable[..., Algorithm],
    loss: Callable,
    optimizer: optax.GradientTransformation,
    model: Any,
    batch: Tree,
    *,
    devices: int,
    accumulate: int,
) -> Choice | None:
    """Searches the meshes of some devices, with and without FSDP, and the numbers of microbatches.

    Args:
      make: gets the options of a `Choice`, and returns the method of `on_mesh`.
      loss: that of these methods.
      optimizer: likewise.
      model: likewise.
      batch: the shapes for a step.
      devices: n.
      accumulate: the microbatches that `make` multiplies those of a choice by, as in `dealt_out`.

    Returns:
      The choice; None if no plan fits.
    """
    params = jax.eval_shape(model.init, jax.random.key(0))
    state = params, jax.eval_shape(optimizer.init, params)
    sizes = tree.nbytes(params), tree.nbytes(state), len(jax.tree.leaves(batch)[0])
    job = _Job(*sizes, devices, accumulate, accelerator_for(devices))
    known = _chosen.setdefault(loss, {}) if hasattr(loss, "__weakref__") or inspect.isfunction(loss) else {}
    key = job, tuple(x.shape for x in jax.tree.leaves(batch))
    if key not in known:
        known[key] = _searched(job, functools.partial(_tried, job, make, model, batch))
        if known[key] is not None:
            messages.note(f"by its predicted memory and step time, the fastest strategy that fits is {known[key]}")
    return known[key]


def dealt_out(accumulate: int, data: int, share: int) -> int:
    """The microbatches of a device with `share` examples; if d devices cannot share each, they are dealt out."""
    return accumulate // math.gcd(accumulate, data) if share % accumulate else accumulate


def fix(choice: Choice | None) -> str:
    """What to do about a strategy that does not fit."""
    if choice is None:
        return (
            "No mesh of these devices fits the model into memory, so use more devices, shorter sequences (length=), a "
            "smaller model, or LoRA (lora=8)"
        )
    return f"Use {choice}, which fits into memory"


def _searched(job: _Job, tried: Callable[[Choice], _Trial | None]) -> Choice | None:
    left, trials, fitting = list(_choices(job)), list[_Trial](), list[_Trial]()
    while left := [choice for choice in left if _may_fit(job, choice, trials)]:
        seconds = functools.partial(_least_seconds, job, trials=trials)
        choice = min(left, key=seconds)
        if fitting and seconds(choice) >= min(trial.time.total for trial in fitting):
            break
        trial = tried(choice)
        fits = trial is not None and trial.need.at_most <= job.accelerator.memory
        is_mesh_done = trial is None or (fits and not trial.recomputes)  # more microbatches may need none
        left = [other for other in left if other != choice and not (is_mesh_done and _is_same_mesh(other, choice))]
        if trial is not None:
            trials.append(trial)
            if fits:
                fitting.append(trial)
    return min(fitting, key=lambda trial: trial.time.total).choice if fitting else None


def _choices(job: _Job) -> Iterator[Choice]:
    """Tensor parallelism stays within a machine. Of equally fast plans the simplest comes first."""
    for tensor, pipe in itertools.product(_divisors(job.devices), repeat=2):
        data, rest = divmod(job.devices, tensor * pipe)
        if rest or tensor > job.accelerator.together or job.examples % data:
            continue
        share = job.examples // data
        accumulate = dealt_out(job.accumulate, data, share)
        numbers = [number for number in _divisors(share) if number % accumulate == 0]
        for fsdp, microbatches in itertools.product((False, True) if data > 1 else (False,), numbers):
            yield Choice(data, pipe, tensor, fsdp, microbatches, accumulate)


def _divisors(n: int) -> list[int]:
    return [size for size in range(1, n + 1) if n % size == 0]


def _is_same_mesh(one: Choice, other: Choice) -> bool:
    return one._replace(microbatches=1) == other._replace(microbatches=1)


def _tried(job: _Job, make: Callable[..., Algorithm], model: Any, batch: Tree, choice: Choice) -> _Trial | None:
    """None if the model cannot use this mesh, as one with fewer layers than stages."""
    try:
        with messages.unheard(), _machine.garbage_kept():
            forecast = Forecast(make(**choice.options()), model, batch)
            trial = _Trial(choice, forecast.step, forecast.time(job.accelerator), forecast.recomputes())
    except ValueError:
        if choice.pipe == choice.tensor == 1:  # which any model can use
            raise
        return None
    size, seconds = _terminal.human_bytes(trial.need.total), _terminal.human_number(trial.time.total)
    messages.note(f"the strategy {choice} would need {size} of memory per device, and {seconds} s per step")
    return trial


def _bytes_of_gradient(job: _Job, choice: Choice) -> float:
    """A pipeline under FSDP gathers the weights of a stage once a step, and holds their whole gradient too."""
    if choice.fsdp and choice.pipe > 1:
        return 2 * job.model / (choice.pipe * choice.tensor)
    return job.model / choice.sharing


def _may_fit(job: _Job, choice: Choice, trials: list[_Trial]) -> bool:
    """Activations grow with the examples of a device's microbatch, and at best shrink with the axis "tensor"."""

    def activations(trial: _Trial) -> float:
        known = trial.choice
        measured = max(trial.need.temporary - 2 * _bytes_of_gradient(job, known), 0)
        examples = known.data * known.microbatches / (choice.data * choice.microbatches)
        return measured * min(examples, 1) * min(known.tensor / choice.tensor, 1)

    alike = [trial for trial in trials if trial.choice.pipe == choice.pipe or trial.choice.pipe == 1]
    temporary = _bytes_of_gradient(job, choice) + max(map(activations, alike), default=0)
    return Need(job.state // choice.sharing, int(temporary)).at_most <= job.accelerator.memory


def _least_seconds(job: _Job, choice: Choice, trials: list[_Trial]) -> float:
    """The computation of the plans so far, an even pipeline's bubble, and the messages of the gradient and layers."""
    data, pipe, tensor, fsdp, microbatches, _ = choice
    # Recomputation adds about one forward pass, a third of the products.
    each = (trial.time.computing * (3 / 4 if trial.recomputes else 1) for trial in trials)
    computing = min(each, default=1e3)  # at first, so that bubbles count most
    passes = 2 * (microbatches if fsdp and pipe == 1 else 1)
    of_gradient = passes * (1 - 1 / data) * job.model / (pipe * tensor)
    seconds = computing * (1 + (pipe - 1) / microbatches)
    seconds += of_gradient / bandwidth(job.accelerator, data, inner=pipe * tensor)
    with_tensor = [trial for trial in trials if trial.choice.tensor > 1]
    of_layers = (trial.time.sending["tensor"] / (trial.choice.tensor - 1) for trial in with_tensor)
    return seconds + (tensor - 1) * min(of_layers, default=0.0)
