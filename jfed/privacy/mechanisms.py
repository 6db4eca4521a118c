"""Calibrates noise to a budget, and makes the parts of a method for which its guarantee holds.

Two populations are neighbours if, with Poisson sampling of clients, one has a client more. Without it, one client sends
zeros in place of its messages, or under local DP any others, and it is public who takes part when (Kairouz et al. 2021,
arXiv:2103.00039). For DP-SGD one example is replaced by an empty one, and the sizes of clients are public.

Notation: N clients, C of them in a round, T rounds, k rounds of one client at most; z noise multiplier; n examples of a
client, B batch size.
"""

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jfed import sampling, shuffle
from jfed._base import _marks, _validate
from jfed._training._declaration import Covered, Guarantee
from jfed._training._influence import OwnNoise, label_of_noise
from jfed._training._summands import Protection, protection_of
from jfed.core import ClientWork, Cohort, Population, Sampler, Summation, Tree, make_cohort
from jfed.local.poisson import poisson_batches
from jfed.privacy import _by_size, _norms, summing, users
from jfed.privacy._norms import excess_of_noise as excess_of_noise  # for benchmarks
from jfed.privacy._whole import whole_messages
from jfed.privacy.accounting import Releases
from jfed.privacy.budgets import _LOCAL_NORM, Budget, _without_default_norm, default_delta
from jfed.privacy.by_example import private_examples
from jfed.privacy.discrete import discrete_gaussian

_DEVIATIONS = 6  # of a Poisson cohort's size above its mean; a round that is full costs privacy
_REPORTING = 0.8  # the share of clients whose noise must suffice under distributed DP


class Mechanism(NamedTuple):
    """The parts to give to a method, and what they guarantee.

    Attributes:
      work: the local training.
      sampler: draws the clients, with equal weights if the unit is a client.
      summed_as: the method's option.
      uplink: the first link of the method's uplink, if it needs one.
      guarantee: has `epsilon`, `delta`, and `spent(rounds, size)`, the epsilon after so many rounds.
      noise: z; for DP-FTRL that of the whole run, and for DP-SGD that of the smallest client.
      words: the mechanism, for a caption.
    """

    work: ClientWork
    sampler: Sampler
    summed_as: Summation | None
    uplink: optax.GradientTransformation | None
    guarantee: Guarantee
    noise: float
    words: str


class Run(NamedTuple):
    """What is known of a run before it trains; `mechanism` describes most fields."""

    rounds: int
    num_clients: int
    cohort: int
    has_state: bool
    secure: Summation | None
    rest: int | None  # the argument `apart`; without it, clients take part in one order that repeats
    counted: int | None
    server: optax.GradientTransformation | None = None
    exchanges: int = 1  # of a client in each of its rounds, if these are in Python

    @property
    def apart(self) -> int:
        """The least distance of two rounds of a client."""
        return self.rest or self.num_clients // self.cohort

    @property
    def divisor(self) -> int:
        """That of the sum."""
        return self.counted or self.cohort

    def turns(self, completed: int) -> int:
        """k, the times that a client has trained or sent a message after so many rounds."""
        return self.exchanges * self.rounds_of_client(completed)

    def rounds_of_client(self, completed: int) -> int:
        """The most in which one has taken part."""
        return -(-completed * self.cohort // self.num_clients) if self.rest is None else -(-completed // self.rest)


class Calibrated(NamedTuple):
    """A mechanism, and for user-level DP the noise in the sum of all rounds' means, for the clipping norm 1."""

    mechanism: Mechanism
    drift: float = 0.0


def mechanism(
    budget: Budget,
    work: ClientWork,
    size: np.ndarray,
    *,
    rounds: int,
    cohort: int | None = None,
    has_state: bool = True,
    secure: Summation | None = None,
    apart: int | None = None,
    counted: int | None = None,
    server: optax.GradientTransformation | None = None,
) -> Mechanism:
    """Calibrates the noise of a budget for a run.

    It checks no method: `run.compare` also refuses those that read examples outside their messages.

    Args:
      budget: such as `central_dp(8.0)`.
      work: the local training. For DP-SGD, one of `local.sgd` gets Poisson batches.
      size: [N], the examples of each client.
      rounds: T.
      cohort: C; None takes all.
      has_state: whether clients remember anything, for the method or the uplink. False allows amplification.
      secure: a `secure_aggregation` around the messages, if any.
      apart: the rounds between two of a client, if `systems.inviting` ensures them. By default clients take turns.
      counted: the clients that are expected to report, by which the sum is divided; by default C.
      server: the method's server optimizer, if it is not SGD with rate 1. The default clipping norm allows for how far
        its rate and momentum carry the noise.

    Returns:
      The parts of a private method.

    >>> from jfed import algorithms, local, privacy
    >>> work = local.sgd(lambda w, x, key: (w - x) ** 2, optax.sgd(0.1), batch_size=10)
    >>> private = mechanism(privacy.central_dp(4.0, bands=1), work, np.full(1000, 50), rounds=40, cohort=100)
    >>> scaffold = algorithms.scaffold(private.work, num_clients=1000, summed_as=private.summed_as)
    >>> print(private.words)
    Gaussian noise at the server, each client in at most 4 rounds
    """
    run = Run(rounds, len(size), cohort or len(size), has_state, secure, apart, counted, server)
    made = calibrated(budget, work, size, run).mechanism
    if made.work.by_example:  # so that a node finds its budget in its method
        _marks.add(made.work.step, mechanism=made)
    elif made.uplink is not None:
        _marks.add(made.uplink.update, mechanism=made)
    elif made.summed_as is not None:
        _marks.add(made.summed_as.encode, mechanism=made)
    return made


def calibrated(budget: Budget, work: ClientWork, size: np.ndarray, run: Run) -> Calibrated:
    """Calibrates the noise of a budget.

    Args:
      budget: the guarantee that is asked for.
      work: the local training.
      size: [N], the examples of each client.
      run: who takes part how often.

    Returns:
      The mechanism, and the noise that it leaves in the model.
    """
    num_clients, cohort = run.num_clients, run.cohort
    _validate.within(
        "mechanism", "cohort", cohort, 1, num_clients, "a round cannot have more clients than the population"
    )
    units = int(np.sum(size)) if budget.kind == "example" else num_clients
    budget = _without_default_norm(budget)._replace(delta=budget.delta or default_delta(units))
    sampler = sampling.full(steps=work.steps) if cohort == num_clients else _cyclic(cohort, work.steps)
    if budget.kind == "example":
        return Calibrated(_for_examples(budget, work, size, run, sampler))
    if budget.sampling and not run.has_state and run.secure is None and run.rest is None and cohort < num_clients:
        made, drift = _sampled(budget, work, run)
    else:
        made, drift = _in_turns(budget, work, run, sampler)
    return Calibrated(made._replace(sampler=sampling.equally_weighted(made.sampler)), drift)


def poisson_sampler(cohort: int, num_clients: int, steps: Callable) -> Sampler:
    """Poisson sampling of C clients on average, with room for nearly every round.

    Args:
      cohort: C.
      num_clients: N.
      steps: those of the work.

    Returns:
      The sampler.
    """
    capacity = min(num_clients, math.ceil(cohort + _DEVIATIONS * math.sqrt(cohort)))
    return sampling.poisson(cohort / num_clients, capacity=capacity, steps=steps)


def _cyclic(cohort: int, steps: Callable) -> Sampler:
    """As `sampling.in_turns`, but the order goes on after its end, so that no round is short of clients."""

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Cohort:
        clients = len(population.size)
        places = (t % clients * cohort + jnp.arange(cohort)) % clients
        ids = shuffle.position(shuffle.draw(jax.random.key(0)), places, jnp.int32(clients), epoch=0)
        drawn = make_cohort(population, ids, steps=steps)
        return drawn._replace(drawn=dataclasses.replace(drawn.drawn, apart=clients // cohort))

    return sample


def _clip(budget: Budget, run: Run, drift: float) -> Any:
    """The clipping norm of a user-level budget, or the rule for it."""
    if budget.clip is not None:
        return budget.clip
    return _norms.ByNoise(drift * _norms.gain(run.server, run.rounds))


def _local(clip: float | _norms.ByNoise, noise: float) -> optax.GradientTransformation:
    """`local_gaussian`, whose default norm depends on the size of an update. Votes would drown in its noise."""
    if not isinstance(clip, _norms.ByNoise):
        return users.local_gaussian(clip=clip, noise=noise)
    update_fn = functools.partial(_with_default_norm, clip, noise)
    return optax.GradientTransformationExtraArgs(lambda params: OwnNoise(), update_fn)


def _with_default_norm(
    clip: _norms.ByNoise, noise: float, /, updates: Tree, state: Tree, params: Tree = None, **extra: Any
) -> tuple[Tree, Tree]:
    norm: Any = jnp.minimum(clip.bearable(optax.tree.size(updates)), _LOCAL_NORM)
    return users.local_gaussian(clip=norm, noise=noise).update(updates, state, params, **extra)


def _sampled(budget: Budget, work: ClientWork, run: Run) -> Calibrated:
    assert budget.delta is not None
    sampler: Any = poisson_sampler(run.cohort, run.num_clients, work.steps)
    releases = Releases(run.rounds, budget.delta, budget.epsilon, sampler.rate, run.num_clients, sampler.capacity)
    noise = releases.noise()
    drift = noise * math.sqrt(run.rounds) / run.divisor
    summed_as = summing.chain(
        whole_messages(clip=_clip(budget, run, drift), noise=noise, clients=run.divisor, protection=Protection()),
        users.gaussian(clip=1.0, noise=noise, clients=run.divisor),
    )

    def spent(completed: int, size: np.ndarray) -> float:
        return releases._replace(rounds=completed).epsilon(noise)

    covered = Covered(label_of_noise("gaussian", noise), rounds_sampled=run.rounds)
    guarantee = Guarantee(budget.epsilon, budget.delta, spent, covered=covered)
    words = "Gaussian noise at the server, Poisson sampling"
    return Calibrated(Mechanism(work, sampler, summed_as, None, guarantee, noise, words), drift)


def _in_turns(budget: Budget, work: ClientWork, run: Run, sampler: Sampler) -> Calibrated:
    """The whole run is one Gaussian release, whose sensitivity grows with a client's rounds."""
    assert budget.delta is not None
    delta, bands = budget.delta, min(budget.bands, run.apart, run.rounds)

    def sensitivity(completed: int) -> float:
        if bands > 1:
            return users.sensitivity(run.rounds, run.apart, bands, min(completed, run.rounds))
        return math.sqrt(run.turns(completed)) * (2 if budget.kind == "local" else 1)

    release = Releases(1, delta, budget.epsilon)
    whole = release.noise()
    noise, uplink, protection = whole * sensitivity(run.rounds), None, Protection(public_participation=True)
    drift, secure = noise * _accumulated(run, bands) / run.divisor, run.secure
    if budget.kind == "local":
        drift *= math.sqrt(run.divisor)
        words, summed_as, uplink = "noise on each update", secure, _local(_clip(budget, run, drift), noise)
        label = label_of_noise("local", noise)
    else:
        if budget.kind == "distributed":
            fewest = protection_of(secure).fewest or max(math.floor(_REPORTING * run.divisor), 1)
            words, protection = (
                f"discrete Gaussian noise in a secure sum of at least {fewest}",
                protection._replace(fewest=fewest),
            )
            noisy = discrete_gaussian(clip=1.0, noise=noise, fewest=fewest, clients=run.divisor, packed=True)
            label = label_of_noise("discrete", fewest, noise)
            drift, secure = drift * math.sqrt(run.divisor / fewest), None
        elif bands > 1:
            words = f"DP-FTRL with {bands} bands"
            noisy = users.correlated(
                clip=1.0, noise=whole, clients=run.divisor, rounds=run.rounds, apart=run.apart, bands=bands
            )
            label = label_of_noise("correlated", sensitivity(run.rounds), whole)
        else:
            words, noisy = "Gaussian noise at the server", users.gaussian(clip=1.0, noise=noise, clients=run.divisor)
            label = label_of_noise("gaussian", noise)
        scaled = whole_messages(clip=_clip(budget, run, drift), noise=noise, clients=run.divisor, protection=protection)
        summed_as = summing.chain(scaled, noisy, *([secure] if secure else []))

    def spent(completed: int, size: np.ndarray) -> float:
        if bands > 1 and completed > run.rounds:
            return math.inf
        return release.epsilon(noise / sensitivity(completed))

    words += f", each client in at most {_rounds(run)}"
    guarantee = Guarantee(budget.epsilon, delta, spent, covered=Covered(label, run.turns(run.rounds)))
    made = Mechanism(work, sampler, summed_as, uplink, guarantee, whole if bands > 1 else noise, words)
    return Calibrated(made, drift)


def _accumulated(run: Run, bands: int) -> float:
    """The noise in the sum of all rounds over that which is drawn in one; DP-FTRL's cancels in part."""
    if bands == 1:
        return math.sqrt(run.rounds)
    from scipy import signal

    coefficients = users._coefficients(run.rounds, run.apart, bands)
    return float(np.linalg.norm(signal.lfilter([1.0], coefficients, np.ones(run.rounds))))


def _for_examples(budget: Budget, work: ClientWork, size: np.ndarray, run: Run, sampler: Sampler) -> Mechanism:
    assert budget.delta is not None and budget.clip is not None
    delta, marks = budget.delta, _marks.of(work.steps).local_steps
    if marks.batch_size is None or work.remake is None:
        raise ValueError(
            "privacy=example: DP-SGD needs local steps on mini-batches, which this work does not take. Make the work "
            "with local.sgd."
        )
    if marks.batching is not None:
        raise ValueError("privacy=example: DP-SGD draws its own batches. Leave out drop_last, shuffle and batches.")
    batch_size, is_poisson = marks.batch_size, budget.sampling and marks.shuffles
    batches = -(-np.asarray(size[size > 0]) // batch_size)
    if is_poisson:  # smaller clients, as of another seed, keep the rate of the smallest here
        work = poisson_batches(work, largest_rate=1 / int(batches.min()))
    else:  # a client of one example has most epochs
        batches = np.append(batches, np.int64(1))
    accounts = _by_size.Accounts(
        epsilon=budget.epsilon,
        delta=delta,
        rounds=run.rounds,
        turns=run.turns,
        steps=work.steps,
        batch_size=batch_size,
        fewest_batches=_by_size.classes_of(batches, _by_size.CLASSES),
        is_poisson=is_poisson,
    )
    noise = accounts.noise_of if len({*accounts.noises}) > 1 else accounts.noises[0]
    private = private_examples(work, clip=budget.clip, noise=noise, batch_size=batch_size)
    words = f"DP-SGD with {'Poisson' if is_poisson else 'shuffled'} batches"
    words += f", each client in at most {_rounds(run)}"

    def spent(completed: int, size: np.ndarray) -> float:
        return accounts.spent(completed, np.asarray(size))

    covered = Covered(label_of_noise("examples", noise), run.turns(run.rounds))
    guarantee = Guarantee(budget.epsilon, delta, spent, accounts, covered)
    return Mechanism(private, sampler, run.secure, None, guarantee, accounts.noises[0], words)


def _rounds(run: Run) -> str:
    count = run.rounds_of_client(run.rounds)
    return (f"{count} rounds" if count > 1 else "one round") + f" of {run.exchanges} exchanges" * (run.exchanges > 1)
