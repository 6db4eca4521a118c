"""Chooses how many clients train at once: by the caches of a CPU, or by the modelled time of an accelerator."""

import jax

from jfed import tree
from jfed._base import _validate
from jfed._host import _machine
from jfed._training import _choices
from jfed.clients import _accelerators, _modelled_time, _shared_weights
from jfed.clients._modelled_time import Schedule
from jfed.core import ClientWork, Cohort, Shared, Tree

WIDTHS = (1, 4, 16, 64)
TURNS = 6  # clients a lane trains at least, so that few lanes wait for the last client
_CLEARLY = 0.85  # of the modelled time; runs in a `vmap` take longer to compile
_SMALL = 250_000  # bytes of training state of a whole cohort that one core trains as fast as several
_CACHE = 200_000  # bytes of training state in all lanes of a core; more do not stay in its cache


def suitable(work: ClientWork, shared: Tree, clients: Cohort, cores: int) -> tuple[int, int]:
    """The number of CPU cores, at most `cores`, and of lanes on each that suit a cohort; only shapes matter.

    Tiny models take 1 and 16. Accelerators take no core, and the width of the first of `schedules`.
    """
    if _machine.on_accelerator():
        return 0, schedules(work, shared, clients)[0].width
    count, held = clients.ids.shape[0], _held(work, shared, clients)
    if held * count < _SMALL:
        return 1, 16
    return cores, max(w for w in WIDTHS if w == 1 or (w * held <= _CACHE and w * cores * TURNS <= count))


def schedules(work: ClientWork, shared: Tree, clients: Cohort) -> list[Schedule]:
    """The client maps that fit an accelerator, by their modelled time; a winner of `jfed check` comes first.

    Args:
      work: of one client.
      shared: the inputs that all clients share, or their shapes.
      clients: the cohort; its shapes and `drawn` decide.

    Returns:
      At least one schedule; the first is the default. A cohort whose steps are not traced gets a single wave if that
      fits, whose loop then has a known length.
    """
    if any(isinstance(x, jax.ShapeDtypeStruct) for x in jax.tree.leaves(shared)):
        found: list[Schedule] = []
        jax.eval_shape(lambda *traced: found.extend(schedules(work, *traced)), shared, clients)
        return found
    choice, count = _choices.of_job(work, shared), _accelerators.usual_count(clients)
    most = _accelerators.width_for(work, shared, clients, _held(work, shared, clients))
    if most == 1 or (most == clients.ids.shape[0] and _validate.is_concrete(clients.steps)):
        return [Schedule(most)]
    at_most = _accelerators.at_once(clients, most)
    ranked = list(_modelled_time.Round(work, shared, at_most, count).ranked(most))
    if _shared_weights.planned(work, shared, at_most, _modelled_time.evened(count, most)) is not None:
        ranked.insert(0, Schedule(_modelled_time.evened(count, most)))
    is_chosen = choice.replaces(ranked[0].width) or (choice.replaces(most) and not choice.in_lanes)
    if choice.width is not None and choice.width <= most and is_chosen:
        ranked.insert(0, Schedule(choice.width, choice.in_lanes))
    return list(dict.fromkeys(ranked))


def wave_for_runs(work: ClientWork, shared: Tree, clients: Cohort, runs: int) -> int | None:
    """Chooses the width of waves for several runs that share a `vmap`.

    Args:
      work: of one client.
      shared: the inputs that all clients of one run share.
      clients: the cohort of one run.
      runs: their number.

    Returns:
      The width; None unless the runs fit and take clearly less modelled time than one after another, and None if
      `jfed check` has timed another width as faster than the default.
    """
    if _choices.of_job(work, shared).width is not None:
        return None
    count, held = _accelerators.usual_count(clients), _held(work, shared, clients)
    most = _accelerators.width_for(work, shared, clients, held, runs)
    at_most = _accelerators.at_once(clients, most)
    if runs * most * held > _machine.device_memory() / 8:  # they may not have room even for a client each
        return None
    if _shared_weights.planned(work, shared, at_most, _modelled_time.evened(count, most)) is not None:
        return None
    model = _modelled_time.Round(work, shared, at_most, count)
    alone = min(model.ranked(most).values())
    schedule, together = next(iter(model.ranked(most, runs).items()))
    return schedule.width if together < _CLEARLY * runs * alone else None


def _held(work: ClientWork, shared: Tree, clients: Cohort) -> int:
    """The bytes of a client's training state."""
    one = jax.eval_shape(lambda c: jax.tree.map(lambda x: x[0], c), clients)
    # A work that only computes a gradient carries nothing, but reads the model.
    model = shared.params if isinstance(shared, Shared) else ()
    carry = jax.eval_shape(work.start, shared, one)
    return max(tree.nbytes(x) for x in (carry, model, one.state))
