"""Makes the attack and the defence that a cell names, and puts them into its work, aggregator and metrics.

FLTrust's server takes as many steps as an average client. Model replacement scales the update by m divided by the mean
number of attackers, which suits a server learning rate of 1.

`compare` refuses an RLR whose threshold exceeds the number of updates, as after bucketing, since it then reverses
every coordinate. ALIE takes its paper's z, which can be 0 or negative with one or two attackers per round; `compare`
then warns, and "alie:z=1.5" sets it. It also warns if attackers would rarely be drawn, or a trigger would not show.

Notation: m clients in a round, f of them attackers.
"""

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import optax

from jfed import aggregate, poisoning
from jfed._base import _validate
from jfed.core import Algorithm
from jfed.data import _classes
from jfed.experiment import _by_name, _spelling, options, registry
from jfed.experiment._attacks.threat_model import Numbers, Threat, is_none, numbers_of, rounds_of, rules_in
from jfed.experiment._by_name import Values
from jfed.poisoning import adaptive

_BUCKET = 2  # clients in a bucket
_IN_TRAINING = poisoning.Attack | poisoning.AdaptiveAttack
_OWN = {  # what a user's function returns
    "attack": "a poisoning.Attack, or an attack like aggregate.sign_flip()",
    "aggregator": "an optax transform like aggregate.median()",
}


class Armed(NamedTuple):
    """The values of a cell that its attack and its defence replace."""

    training: Values  # for the method
    testing: Values  # for the evaluation, whose work is honest
    counts: tuple[str, ...] = ()  # the shares of `aggregate.shares_left_out` that it has
    learning: Callable[[Algorithm], Algorithm] | None = None  # wraps the method under an adaptive attack


def armed(label: str, threat: Threat, values: Values, method: Callable, *, has_own_work: bool, seen: Callable) -> Armed:
    """Puts the attack into the work or before the aggregator, and its success into the metrics.

    Args:
      label: of the method, for errors.
      threat: of the cell.
      values: all that its functions may take, with the work made.
      method: its function.
      has_own_work: whether the work is another than the default SGD.
      seen: `(name, part) -> part`, which may report the use of the attack and of the aggregator.

    Returns:
      The values that change for the method and for its evaluation.
    """
    numbers, attack = numbers_of(threat, values), attack_of(threat, values)
    start, end = rounds_of(threat, values)
    is_malicious = poisoning.attackers(0 if attack is None else numbers.clients, start=start, end=end)

    def defence_of(value: Any) -> Any:
        is_name = threat.names_aggregator and isinstance(value, str)
        return _defence(value, threat, numbers, values["work"], has_own_work) if is_name else value

    aggregator, counts = defence_of(values.get("aggregator", _own_aggregator(method))), tuple[str, ...]()
    rivals = map(
        defence_of, (values["tune"] | values["grid"]).get("aggregator", ())
    )  # whose runs need the same metrics
    if all(isinstance(one, optax.GradientTransformation) and aggregate.is_filter(one) for one in (aggregator, *rivals)):
        aggregator = aggregate.counting(aggregator, is_malicious)
        counts = ("honest_left_out",) if attack is None else ("honest_left_out", "malicious_left_out")
    aggregator = seen("aggregator", aggregator)
    training, testing = Values(), success_metrics(values, attack)
    if attack is not None:
        _check_method(label, attack, method, values)
    learning = None
    if isinstance(attack, poisoning.Attack):
        training["work"] = seen("attack", poisoning.malicious(values["work"], is_malicious, attack))
    elif isinstance(attack, poisoning.AdaptiveAttack):
        training["work"] = seen("attack", adaptive.following(values["work"], is_malicious, attack))
        learning = functools.partial(adaptive.learning, work=values["work"], is_malicious=is_malicious, attack=attack)
    elif attack is not None:
        aggregator = aggregate.attacked(aggregator or aggregate.mean(), seen("attack", attack), is_malicious)
    if "aggregator" in values or aggregator is not None:
        training["aggregator"] = aggregator
    return Armed(training, testing, counts, learning)


def success_metrics(values: Values, attack: Any) -> Values:
    """The value `metrics` with the success of an attack; nothing if the attack has no goal."""
    if isinstance(attack, poisoning.AdaptiveAttack):
        return {"metrics": adaptive.with_present_success(values["metrics"], attack)}
    if not isinstance(attack, poisoning.Attack) or attack.goal is None:
        return {}
    return {"metrics": poisoning.with_success(values["metrics"], attack)}


def _own_aggregator(method: Callable) -> optax.GradientTransformation | None:
    """The default of a method's argument `aggregator`, which an attack must not replace by the mean."""
    default = getattr(_by_name.named(method).get("aggregator"), "default", None)
    return default if isinstance(default, optax.GradientTransformation) else None


def attack_of(threat: Threat, values: Values) -> poisoning.Attack | poisoning.AdaptiveAttack | aggregate.Attack | None:
    """Makes the attack that the values name; None for "none"."""
    value = values.get("attack") if "attack" in threat.names else None
    if value is None or is_none(value):
        return None
    if any(value is factory for factory in registry.functions("attack").values()):
        raise ValueError(
            f"compare(attack={value.__name__}): this is a function that makes an attack, not an attack. Either call "
            "it, or give its name as a string."
        )
    attack = _named_attack(value, threat, numbers_of(threat, values)) if isinstance(value, str) else value
    if not isinstance(attack, _IN_TRAINING | optax.GradientTransformation) and not callable(attack):
        raise ValueError(
            f"compare(attack={_validate.shown(value)}): this value is not an attack. Give a name such as 'backdoor', a "
            "poisoning.Attack, or an attack of jfed.aggregate such as aggregate.sign_flip()."
        )
    return attack


def facts(threat: Threat, values: Values) -> dict[str, str]:
    """The facts of attack and defence, for the caption and for `report.by_defence`."""
    numbers, texts = numbers_of(threat, values), {}
    if "attack" in threat.names:
        attack = values["attack"]
        texts["attack"] = attack if isinstance(attack, str) else "none" if attack is None else "a custom one"
    if attack_of(threat, values) is not None:
        texts["attackers"] = f"{numbers.malicious} of {threat.num_clients} clients"
        if isinstance(values["attack"], str):
            chosen = chosen_for_attack(values["attack"], threat, numbers)
            texts["attack_values"] = ", ".join(f"{name} = {x:.3g}" for name, x in chosen.items())
        texts |= {
            name: str(values[name])
            for name in options.names("attack", kind="whole")
            if name in threat.names and values.get(name)
        }
    if threat.names_aggregator and isinstance(values.get("aggregator"), str):
        texts["aggregator"] = values["aggregator"]
        texts["byzantine"] = str(numbers.tolerated) if threat.knows_cohort or numbers.is_tolerated_given else ""
        texts["root"] = f"{len(jax.tree.leaves(threat.root.examples)[0])} training examples" if threat.root else ""
    if threat.knows_cohort and (last := last_rule(threat, values, numbers.cohort)):
        rule, messages = last
        most = max((messages - 3) // 4, 0)
        if registry.found("aggregator", rule).function is aggregate.bulyan and most < numbers.tolerated:
            texts["bulyan"] = f"{most} among {messages} messages"
    return texts


def chosen_for_attack(text: str, threat: Threat, numbers: Numbers) -> Values:
    """The usual values that an attack gets because its name leaves them out.

    Args:
      text: the name with its arguments.
      threat: of the cell.
      numbers: of its attackers.

    Returns:
      The values by name.
    """
    return _needed("attack", text, {}, _usual_for_attacks(threat, numbers))


def _usual_for_attacks(threat: Threat, numbers: Numbers) -> Values:
    if not threat.knows_cohort:
        return {"epsilon": 0.1}
    in_round = max(round(numbers.expected), 1)
    usual: Values = {"boost": numbers.cohort / max(numbers.expected, 1), "epsilon": 0.1}
    if 2 * in_round < numbers.cohort:
        usual["z"] = aggregate.alie_z(numbers.cohort, in_round)
    return usual


def _named_attack(text: str, threat: Threat, numbers: Numbers) -> Any:
    known = {} if threat.of_classes is None else {"num_classes": int(threat.of_classes["y"].max()) + 1}
    num_classes = registry.found("attack", text).named.get("num_classes", 0)
    if known and _validate.is_whole(num_classes) and num_classes > known["num_classes"]:
        raise ValueError(
            f"compare(attack={text!r}): num_classes is too large, since the data have {known['num_classes']} classes. "
            "Leave num_classes out, so that it is read from the data."
        )
    if flips_from_one(text, threat):
        known["num_classes"] += 1

    def with_class_numbers(own: Values) -> Values:
        names = [name for name in ("target", "source") if own.get(name) is not None and not _spelling.is_own(text)]
        numbers = _classes.named(f"compare(attack={text!r})", [[own[name]] for name in names], threat.labels)
        return own | {name: number for name, [number] in zip(names, numbers, strict=True)}

    return _made("attack", text, known, _usual_for_attacks(threat, numbers), with_class_numbers)


def flips_from_one(text: str, threat: Threat) -> bool:
    """Whether the name of an attack reverses the labels of arrays that count from 1, which must stay among these."""
    function, _, named = registry.found("attack", text)
    reverses = function is poisoning.label_flip and all(
        named.get(name) in (None, "none") for name in ("target", "num_classes")
    )
    return reverses and not threat.labels and threat.of_classes is not None and int(threat.of_classes["y"].min()) == 1


def _defence(text: str, threat: Threat, numbers: Numbers, work: Any, has_own_work: bool) -> Any:
    """Makes the aggregator of a text such as "nnm+median", in which each rule but the last wraps the next."""
    known: Values = {"num_clients": threat.num_clients, "work": work}
    if threat.root is not None:
        known["examples"] = threat.root.examples
        with jax.ensure_compile_time_eval():
            known |= {} if has_own_work else {"steps": int(work.steps(threat.root.client_size))}

    def chain_of(parts: list[str], messages: int) -> optax.GradientTransformation:
        function, inner = registry.found("aggregator", parts[0]).function, {}
        usual = _usual_for_rule(parts[0], threat, numbers, messages)
        if ("aggregator" in _by_name.takes(function)) != (len(parts) > 1):
            cure = (
                f"It ends in a rule that only preprocesses updates, so write {text}+median"
                if len(parts) == 1
                else "Among jfed's rules, only nnm and bucketing can stand before a +, as in nnm+median"
            )
            raise ValueError(
                f"compare(aggregator={text!r}): the aggregator needs exactly one rule that aggregates, in last place. "
                f"{cure}."
            )
        if len(parts) > 1:
            inner["aggregator"] = chain_of(parts[1:], _passed_on(parts[0], messages))
        aggregator = _made("aggregator", parts[0], known | inner, usual)
        if not isinstance(aggregator, optax.GradientTransformation):
            raise ValueError(
                f"compare(aggregator={text!r}): this function does not return an optax transform. Make it return one, "
                "as aggregate.median() does."
            )
        return aggregator

    return None if is_none(text) else chain_of(rules_in(text), numbers.cohort)


def _usual_for_rule(rule: str, threat: Threat, numbers: Numbers, messages: int) -> Values:
    """The values that a rule may need. With a sampler of the user's, `registry` asks for those that follow from m."""
    function, unnamed, named = registry.found("aggregator", rule)
    own: Any = (dict(zip(_by_name.required(function), unnamed, strict=False)) | named).get("byzantine")
    f = own if _validate.is_whole(own) else numbers.tolerated
    usual: Values = {"radius": 1.0, "size": _BUCKET}
    if threat.knows_cohort or numbers.is_tolerated_given:
        usual |= {"byzantine": f, "threshold": f + 1}
    if threat.knows_cohort:
        usual |= {"keep": max(messages - f, 1), "trim": min(f, (messages - 1) // 2) / messages}
    return usual


def _passed_on(rule: str, messages: int) -> int:
    """The number of messages that a rule before a + hands to the next."""
    function, unnamed, named = registry.found("aggregator", rule)
    size = named.get("size", unnamed[0] if unnamed else _BUCKET) if function is aggregate.bucketing else 1
    return -(-messages // size) if _validate.is_whole(size, 1) else messages


def last_rule(threat: Threat, values: Values, cohort: int) -> tuple[str, int] | None:
    """The rule that makes the aggregate, and the number of messages that it gets; None unless it has a name."""
    text = values.get("aggregator")
    if not threat.names_aggregator or not isinstance(text, str) or is_none(text):
        return None
    *wrappers, last = rules_in(text)
    for wrapper in wrappers:
        cohort = _passed_on(wrapper, cohort)
    return last, cohort


def _made(kind: str, text: str, known: Values, usual: Values, read: Callable[[Values], Values] = dict) -> Any:
    """Calls the function of a name with the `known` values that it takes, and the `usual` ones that it needs."""
    missing = [name for name in _unset(kind, text, known) if name not in usual]
    if missing and _spelling.is_own(text):
        raise ValueError(
            f"compare({kind}={text!r}): this function is called once to make the {kind}, and needs "
            f"{', '.join(missing)}, for which no values are given. Let it return {_OWN[kind]}, and write its arguments "
            f"after its name, as in :{missing[0]}=VALUE."
        )
    return registry.made(kind, text, known | _needed(kind, text, known, usual), read)


def _needed(kind: str, text: str, known: Values, usual: Values) -> Values:
    return {name: usual[name] for name in _unset(kind, text, known) if name in usual}


def _unset(kind: str, text: str, known: Values) -> list[str]:
    """The arguments of a name's function that have no default, and that neither the text nor `known` gives."""
    function, unnamed, named = registry.found(kind, text)
    needed = [name for name in _by_name.required(function) if name not in known][len(unnamed) :]
    return [name for name in needed if name not in named]


def _check_method(label: str, attack: Any, method: Callable, values: Mapping[str, Any]) -> None:
    """Refuses an attack that would not reach a method."""
    if _by_name.declaration(method).clients == "pooled":
        reason = (
            "has no clients that can attack. Give the attack to the other methods only, as in fedavg:attack=backdoor"
        )
    elif isinstance(attack, _IN_TRAINING):
        has_work = _by_name.takes_work(method, values)
        reason = (
            ""
            if has_work
            else (
                "does not take the work (the clients' local training), which this attack changes. Give the attack to "
                "the other methods only, or let a method of your own train its clients with an argument `work`"
            )
        )
    else:
        has_aggregator = "aggregator" in _by_name.takes(method) and not _refuses_aggregators(method, values)
        reason = (
            ""
            if has_aggregator
            else (
                "takes no aggregator, and this attack changes the updates as they enter the aggregator. Use an attack "
                "on local training, such as label_flip"
            )
        )
    if reason:
        raise ValueError(f"compare(attack={_validate.shown(values['attack'])}): {label} {reason}.")


def _refuses_aggregators(method: Callable, values: Mapping[str, Any]) -> bool:
    """Whether a method that was given no aggregator can be made only without one, as DP-FedAvg, which sums."""
    if values.get("aggregator") is not None:
        return False
    try:
        _by_name.call(method, {**values, "aggregator": aggregate.mean()})
    except (TypeError, ValueError):  # the first if it passes on an aggregator of its own as well
        _by_name.call(method, values)  # raises the error again if it has another cause
        return True
    return False
