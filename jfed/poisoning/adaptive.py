"""Adaptive attacks: malicious clients that share a state from round to round, such as a trigger that they optimise.

Notation: C clients in a cohort.
"""

import contextlib
import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from jfed import tree
from jfed._base import _tracing, _validate
from jfed._cpu import _cores
from jfed._gpu import compiler
from jfed._training import _declaration, _exchanges, _influence, _keys
from jfed._training._optimizer import nodes
from jfed.aggregate._rows import malicious_among
from jfed.core import Algorithm, ClientWork, Cohort, Shared, Tree
from jfed.poisoning import wrapper
from jfed.poisoning.attacks import with_success
from jfed.poisoning.wrapper import Attack, Attacker


@dataclasses.dataclass(frozen=True)
class AdaptiveAttack:
    """An attack with a state that all attackers share, and that outlasts the round.

    Attributes:
      init: `(params) -> state`, arrays whose shapes stay.
      learn: `(state, attacker) -> state`. Each malicious client of a round calls it in turn, before anyone trains.
        `attacker.params` is the global model, and `attacker.sample(key, n)` draws from the client's own examples.
      attack: `(state) -> Attack`, what they then do, such as `backdoor(trigger=lambda x: x + state)`.
    """

    init: Callable[[Tree], Tree]
    learn: Callable[[Tree, Attacker], Tree]
    attack: Callable[[Tree], Attack]


class AttackedState(NamedTuple):
    """The state of a method under an adaptive attack."""

    method: Tree
    attack: Tree  # what `learn` has returned last
    round: jax.Array  # [] int32, rounds completed


def under_attack(
    method: Callable[[ClientWork], Algorithm],
    work: ClientWork,
    is_malicious: Callable[..., jax.Array],
    attack: AdaptiveAttack,
) -> Algorithm:
    """A method whose malicious clients follow an adaptive attack; `compare` takes such an attack as it is.

    The attack's state is part of the method's, so a checkpoint has it. Attackers learn if the sampler has drawn them,
    also if a simulated fleet then does not invite them. All else is as in `malicious`.

    Args:
      method: `work -> Algorithm`, such as `algorithms.fedavg`.
      work: the honest training, from `jfed.local`.
      is_malicious: `(ids) -> bool` or `(ids, round) -> bool`, elementwise, such as `attackers(2, end=30)`.
      attack: its three functions.

    Returns:
      The method. Its state has the fields `method` and `attack`; `with_success(metrics, attack.attack(state.attack))`
      measures the success of the attack as it is then.

    >>> import optax
    >>> from jfed import algorithms, core, local, poisoning
    >>> honest = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(1.0))
    >>> bolder = AdaptiveAttack(
    ...     init=lambda params: 0.0,
    ...     learn=lambda scale, attacker: scale + 3,
    ...     attack=lambda scale: Attack(update=lambda update, attacker: -scale * update),
    ... )
    >>> fedavg = under_attack(algorithms.fedavg, honest, poisoning.attackers([1]), bolder)
    >>> population = core.Population(jnp.array([2.0, 2.0]), jnp.array([0, 1]), jnp.array([1, 1]))
    >>> cohort = core.make_cohort(population, jnp.arange(2), steps=honest.steps)
    >>> state, _ = fedavg.round(fedavg.init(0.0), cohort, jax.random.key(0))
    >>> print(fedavg.params(state), state.attack)
    -2.0 3.0
    """
    _validate.parts("under_attack", work=work)
    if not isinstance(attack, AdaptiveAttack):
        raise ValueError(
            f"under_attack(attack={_validate.shown(attack)}): it must be a poisoning.AdaptiveAttack. For a "
            "poisoning.Attack, which has no state, use poisoning.malicious instead."
        )
    if isinstance(method, Algorithm) or not callable(method):
        raise ValueError(
            "under_attack(method): it must be a function from the work to the method. Pass, for example, "
            "algorithms.fedavg rather than algorithms.fedavg(work)."
        )
    return learning(method(following(work, is_malicious, attack)), work, is_malicious, attack)


class _OnHost(NamedTuple):
    """Says why a client in plain Python cannot follow an adaptive attack."""

    needs: str = "compiled local training for its attackers to learn from"


def following(work: ClientWork, is_malicious: Callable[..., jax.Array], attack: AdaptiveAttack) -> ClientWork:
    """The work whose attackers follow the state that `learning` has set for the round.

    Args:
      work: the honest training.
      is_malicious: as in `under_attack`.
      attack: what the attackers do.

    Returns:
      That work. Outside a round, where a work is traced only for its sizes, it is the honest one.
    """

    def by_state(name: str) -> Callable:
        def function(shared: Shared, *arguments: Any) -> Any:
            # A round in Python keeps its programs, so it gives them the state as an argument.
            is_given = isinstance(shared.tampering, _exchanges.Collusion)
            collusion: Any = shared.tampering if is_given else _exchanges.around().collusion
            if collusion is None:
                return getattr(work, name)(shared, *arguments)
            attacked = wrapper.malicious(work, is_malicious, _attack_of(attack, collusion.state))
            return getattr(attacked, name)(shared, *arguments)

        return function

    def remake_fn(change: Callable) -> ClientWork:
        assert work.remake is not None
        return following(work.remake(change), is_malicious, attack)

    return work._replace(
        start=by_state("start"),
        step=by_state("step"),
        finish=by_state("finish"),
        poisons=_OnHost(),
        whole=None if work.whole is None else by_state("whole"),
        remake=None if work.remake is None else remake_fn,
    )


def learning(
    algorithm: Algorithm, work: ClientWork, is_malicious: Callable[..., jax.Array], attack: AdaptiveAttack
) -> Algorithm:
    """Lets the attackers learn before each round.

    Args:
      algorithm: a method that trains with `following(work, is_malicious, attack)`.
      work: the honest training.
      is_malicious: as in `under_attack`.
      attack: what the attackers learn.

    Returns:
      The method with an `AttackedState`.
    """

    def learnt(state: Tree, shared: Shared, clients: Cohort) -> Tree:
        attacks = malicious_among(is_malicious, clients.ids, shared.round) & (clients.steps > 0)
        attackers_first = jnp.argsort(~attacks, stable=True)

        def turn(place: jax.Array, state: Tree) -> Tree:
            client = tree.take(clients, attackers_first[place])
            return _like(attack.learn(state, wrapper.attacker_before_training(work, shared, client)), state)

        return jax.lax.fori_loop(0, jnp.sum(attacks), turn, state)

    in_python, learn = _declaration.of(algorithm).in_python, compiler.jit(learnt)

    def init_fn(params: Tree) -> AttackedState:
        first = jax.tree.map(jnp.array, attack.init(tree.trained(params)))
        first = _like(first, first)  # without weak types, which would change after the first round
        with _exchanges.under(collusion=_exchanges.Collusion(first)):
            return AttackedState(algorithm.init(params), first, jnp.zeros((), jnp.int32))

    def round_fn(state: AttackedState, cohort: Cohort, key: jax.Array) -> tuple[AttackedState, dict]:
        if _exchanges.around().collusion is not None:
            raise ValueError(
                "under_attack(method): the method is already under an adaptive attack, and two cannot be nested. Call "
                "under_attack once, and join both attacks in one AdaptiveAttack."
            )
        shared = Shared(algorithm.params(state.method), cohort.examples, _keys.portable(key), state.round)
        clients = Cohort(cohort.ids, cohort.start, cohort.size, cohort.steps, cohort.weight)
        # Attackers read only the global model and their own examples, so honest clients keep their guarantee of DP.
        after = _influence.with_noise(learn(state.attack, shared, clients))
        # A compiled round closes over the state, so no `jit` within it may take an earlier trace.
        anew = contextlib.nullcontext() if in_python else _tracing.changed(anew=object())
        with anew, _exchanges.under(collusion=_exchanges.Collusion(after)):
            method, metrics = algorithm.round(state.method, cohort, key)
        return AttackedState(method, after, state.round + 1), metrics

    personal = algorithm.personal
    return _declaration.wrapped(
        algorithm,
        init=init_fn,
        round=round_fn if in_python else _cores.jit_round(round_fn),
        params=lambda state: algorithm.params(state.method),
        personal=personal and (lambda state, i: personal(state.method, i)),
    )


def with_present_success(metrics: Callable, attack: AdaptiveAttack) -> Callable:
    """As `with_success`, for the state that `evaluated` has set; the same metrics if the attack has no goal."""

    def both(params: Tree, batch: Tree, **given: jax.Array) -> dict[str, tuple[jax.Array, jax.Array]]:
        collusion = _exchanges.around().collusion
        present = Attack() if collusion is None else _attack_of(attack, collusion.state)
        return (metrics if present.goal is None else with_success(metrics, present))(params, batch, **given)

    if _validate.takes(metrics, "real"):
        return lambda params, batch, real: both(params, batch, real=real)
    return lambda params, batch: both(params, batch)


def evaluated(evaluate: Callable, state: Tree, *arguments: Any) -> Any:
    """Calls an evaluation whose metrics come from `with_present_success`.

    Args:
      evaluate: `(state, *arguments) -> results`.
      state: holds an `AttackedState`.
      *arguments: passed on.

    Returns:
      Its results, for the attack as it is in that state.
    """
    [attacked] = nodes(state, AttackedState)
    with _exchanges.under(collusion=_exchanges.Collusion(attacked.attack)):
        return evaluate(state, *arguments)


def _attack_of(attack: AdaptiveAttack, state: Tree) -> Attack:
    present = attack.attack(state)
    if not isinstance(present, Attack):
        raise ValueError(
            f"AdaptiveAttack(attack): the function `attack` returned {_validate.shown(present)}. Make it return a "
            "poisoning.Attack, such as poisoning.backdoor(trigger=...)."
        )
    return present


def _like(learnt: Tree, state: Tree) -> Tree:
    """What `learn` has returned, in the dtypes of the state."""
    if jax.tree.map(jnp.shape, learnt) != jax.tree.map(jnp.shape, state):
        raise ValueError(
            "AdaptiveAttack(learn): its result has different shapes than the attack's state. Return a tree with the "
            "same structure and shapes as the result of `init`."
        )
    return jax.tree.map(lambda x, like: jnp.asarray(x, like.dtype), learnt, state)
