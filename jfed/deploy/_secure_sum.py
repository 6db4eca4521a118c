"""The server's side of a secure sum between real machines; `_masking` lists the messages.

Nodes train before they agree on masks, so one that is late costs the others nothing. A node counts once its masked
words have arrived.

A sum that is discarded is tried again. Once the server has asked for the shares that remove masks, only the same nodes
may try, since late shares could still decrypt the first sum, and two sums show their difference. After a restart of the
server, the nodes tell it who these were.

Notation: C slots of the cohort.
"""

import collections
from collections.abc import Iterable, Mapping

import jax
import jax.numpy as jnp
import numpy as np

from jfed._training._summands import protection_of
from jfed.core import Cohort, Shared, Tree
from jfed.deploy import _masking, _words, _works
from jfed.deploy._asking import Answers, Asker
from jfed.deploy._masking import KEY_BYTES, SEALED_BYTES, SHARE_BYTES, as_rows, by_node
from jfed.deploy._request import Request
from jfed.privacy.secagg import protocol, secrets

_ATTEMPTS = 3
"""Of one sum. Under central and distributed DP, each in which a node sends its words costs an update of its budget."""


class _NoSum(Exception):
    """Ends an attempt whose sum cannot be decrypted."""

    def __init__(self, why: str, fix: str = ""):
        super().__init__(why)
        self.fix = fix  # if nodes are not just missing


class SecureSum:
    """The answers of a round in which the server reads only their sum."""

    def __init__(self, one: _works.Asked, clients: Cohort):
        slots = len(clients.ids)
        if not 2 <= slots <= _words.MOST_SLOTS:
            raise ValueError(
                f"deploy.over: secure aggregation needs between 2 and {_words.MOST_SLOTS} nodes per round, but the "
                f"sampler draws {slots}. Use a sampler that draws a number of nodes in that range."
            )
        summation: Tree = _works.summation_of(clients)
        has_poisson_noise = summation.apart and clients.drawn.usual_clients
        if has_poisson_noise and not protection_of(summation).public_participation:
            raise ValueError(
                "deploy.over: an epsilon for Poisson sampling would not hold, because a secure sum of too few nodes is "
                "discarded, so one node's presence can decide whether the others count. Use the sampler and summed_as "
                "of privacy.mechanism(..., secure=privacy.secure_aggregation())."
            )
        self._size, self._fewest = (slots, clients.drawn.at_most), _masking.fewest_of(one)
        self._layout = _words.Layout(one.reply)
        sums, self._structure = jax.tree.flatten((one.reply.codes, one.reply.trained))
        self.shapes = [jax.ShapeDtypeStruct((slots,), bool)] * 2 + [
            jax.ShapeDtypeStruct(x.shape, x.dtype) for x in sums
        ]

    def collect(self, ask: Asker, requests: Mapping[int, Request], ids: np.ndarray) -> tuple[list[int], list]:
        """Asks the nodes of the slots `ids` [C]; returns those in the sum, and arrays of `shapes`."""
        times = collections.Counter(ids.tolist())
        requests = {
            i: one._replace(arrays=[*one.arrays, _masking.header(*self._size, times[i])]) for i, one in requests.items()
        }
        reported, total, without_update = list[int](), self._layout.total([]), set[int]()
        fixed: list[int] = []  # the nodes of a sum that the server has begun to decrypt
        for attempt in range(1, _ATTEMPTS + 1):
            asked = {i: requests[i] for i in fixed} or requests
            demands, public = self._advertised(ask, asked, at_least=len(fixed))
            if earlier := _summed_before(ask, demands, requests, fixed):
                fixed = earlier
                demands, public = self._advertised(ask, {i: requests[i] for i in fixed}, at_least=len(fixed))
            without_update |= {i for i, fewest in demands.items() if not fewest}
            members = _satisfied({i: fewest for i, fewest in demands.items() if fewest})
            if min(filter(None, demands.values()), default=0) > len(ids):
                raise ValueError(
                    f"deploy.over: each node demands a secure sum of more than the {len(ids)} updates that a round can "
                    "have. Sample more nodes per round, or lower `fewest` in Node and in privacy.secure_aggregation "
                    "(`secure_sum` in compare)."
                )
            if not members or len(members) < len(fixed):  # waiting has not helped, or could not
                _works.tell(
                    "the secure sum is discarded, because the nodes demand a sum of more updates than the "
                    f"{len(demands)} nodes that answered can give. Start more nodes, or lower `fewest` in Node and in "
                    "privacy.secure_aggregation (`secure_sum` in compare)"
                )
                break
            for i in sorted(demands.keys() - members - without_update):
                _works.tell(
                    f"{ask.listed([i])} demands a secure sum of at least {demands[i]} updates, but this round has "
                    "fewer, so the round continues without that node"
                )
            threshold = max((len(members) - 1) // 2 + 1, max(demands[i] for i in members) - 1)
            phases = _Phases(ask, requests[members[0]].number, threshold, needs_all=bool(fixed) or ask.needs_all)
            try:
                reported, total = self._decrypted(phases, {i: public[i] for i in members}, times)
                break
            except _NoSum as why:
                _works.tell(f"the secure sum is discarded, because {why}")
                phases.discard()
                fixed = phases.unmasked or fixed
                if attempt == _ATTEMPTS:
                    ask.give_up(
                        requests,
                        self._fewest,
                        f"its secure sum was discarded {attempt} times, the last time because {why}",
                        fix=why.fix,
                    )
        return reported, [np.isin(ids, reported), np.isin(ids, list(without_update)), *self._layout.arrays(total)]

    def mapped(self, shared: Shared, clients: Cohort, results: list[jax.Array]) -> tuple[Tree, Tree]:
        """What a client map returns for the work of `federated`, from these arrays."""
        is_in_sum, has_no_update, *sums = results
        codes, trained = jax.tree.unflatten(self._structure, sums)
        kept = {
            "remembered": {name: clients.state[name] for name in _works.KEPT},
            "reports": is_in_sum,
            "answered": is_in_sum | has_no_update,
        }
        return kept, {
            "message": codes,
            "trained": trained,
            "weight": jnp.sum(jnp.where(is_in_sum, clients.weight, 0.0)),
            "reports": jnp.sum(is_in_sum, dtype=jnp.int32),
            "dropped": jnp.sum(has_no_update & (clients.weight != 0), dtype=jnp.int32),
        }

    def _advertised(
        self, ask: Asker, requests: Mapping[int, Request], at_least: int
    ) -> tuple[dict[int, int], dict[int, bytes]]:
        """Lets nodes train until they allow a sum; returns the updates that each demands, or 0, and their keys."""

        def demands_in(answers: Answers) -> dict[int, int]:
            valid = {i: int(fewest) for i, (fewest, public) in answers.items() if _has_keys(public)}
            return {i: max(fewest, self._fewest) if fewest > 0 else 0 for i, fewest in valid.items()}

        def needs(answers: Answers) -> int:
            ready = {i: fewest for i, fewest in demands_in(answers).items() if fewest}
            if _satisfied(ready):
                return at_least
            lacking = min([max(fewest - place, 1) for place, fewest in enumerate(sorted(ready.values()), 1)] or [0])
            return max(len(answers) + max(lacking, self._fewest - len(ready)), at_least)

        like = [jax.ShapeDtypeStruct((), np.int32), _octets(KEY_BYTES)]
        answers = _typed(ask.until(requests, like, needs), like)
        demands = demands_in(dict(answers))
        for i in sorted(answers.keys() - demands.keys()):
            _works.tell(
                f"{ask.listed([i])} answered with an invalid public key, so the round continues without that node"
            )
        return demands, {i: answers[i][1].tobytes() for i in demands}

    def _decrypted(
        self, phases: "_Phases", public: dict[int, bytes], times: Mapping[int, int]
    ) -> tuple[list[int], np.ndarray]:
        """Runs the protocol; returns the nodes whose words have arrived, and the sum of these."""
        members = list(public)
        neighbours: Tree = {i: [other for other in members if other != i] for i in members}
        server = protocol.Server(_masking.name_of(phases.number), neighbours, phases.threshold, public)

        keys = [np.array(members), as_rows(public.values()), np.array(phases.threshold)]
        answers = phases.run(_masking.SHARE, dict.fromkeys(members, keys), [_octets(len(members) - 1, SEALED_BYTES)])
        sealed = {i: by_node(neighbours[i], rows, SEALED_BYTES) for i, (rows,) in answers.items()}
        server, routed = protocol.shares_for(server, sealed)

        letters = {i: [np.array(list(own)), as_rows(own.values())] for i, own in routed.items()}
        masked = phases.run(_masking.MASK, letters, self._layout.packed_shapes)
        reported = list(masked)

        arrived = dict.fromkeys(reported, [np.array(reported)])
        answers = phases.run(_masking.UNMASK, arrived, [_octets(len(routed) - 1, SHARE_BYTES)])
        shares = {i: by_node(sorted(routed[i]), rows, SHARE_BYTES) for i, (rows,) in answers.items()}
        left = protocol.mask_keys_left(server, reported, shares)
        total = protocol.unmasked(self._layout.total(list(masked.values())), left)
        if total[-1] != sum(times[i] for i in reported):
            raise _NoSum(
                "its masks do not cancel, which means that a node has sent a wrong masked update or wrong secret "
                "shares",
                fix="The server cannot tell which node, so install the same, unmodified version of jfed on all nodes",
            )
        return reported, total


class _Phases:
    """Asks the nodes of one sum, as long as enough of them are left to restore each other's secrets.

    Attributes:
      unmasked: the nodes whose masks the server has asked to remove.
    """

    def __init__(self, ask: Asker, number: int, threshold: int, *, needs_all: bool):
        self._ask, self.number, self.threshold, self._needs_all = ask, number, threshold, needs_all
        self.unmasked: list[int] = []
        self._have_sent: list[int] = []  # their masked words

    def run(self, phase: str, arrays: Mapping[int, list], like: list) -> dict[int, list[np.ndarray]]:
        # A node forgets the request that it answers too late, but by the last phase its update counts.
        number = self.number + (phase == _masking.UNMASK)
        if phase == _masking.UNMASK:
            self.unmasked = list(arrays)
        answers = _typed(self._ask({i: Request(phase, own, number, -1) for i, own in arrays.items()}, like), like)
        if phase == _masking.MASK:
            self._have_sent = list(answers)
        needed = len(arrays) if self._needs_all and not self.unmasked else self.threshold + 1
        if len(answers) < needed:
            gone = self._ask.listed(arrays.keys() - answers.keys())
            raise _NoSum(f"it needs {needed} nodes to stay until its end, and has lost {gone}")
        return answers

    def discard(self) -> None:
        """Tells nodes at once that their words did not count, which a server that starts again would not know."""
        if self._have_sent:
            self._ask(dict.fromkeys(self._have_sent, Request(_masking.DISCARD, [], self.number, -1)), [])


def _summed_before(ask: Asker, answered: Iterable[int], requests: Mapping[int, Request], fixed: list[int]) -> list[int]:
    """The nodes that the sum of a repeated round had, unless the server knows them already."""
    earlier = [] if fixed else next((list(ask.summed[i]) for i in answered if ask.summed.get(i)), [])
    if absent := {*earlier} - requests.keys():
        raise ValueError(
            f"deploy.over: this round is repeated without {ask.listed(absent)}, and its two secure sums would reveal "
            "the difference. Start the server again once all nodes are running, or begin a new run in another folder."
        )
    return earlier


def _has_keys(public: np.ndarray) -> bool:
    """Whether other nodes can agree on secrets with both keys of a node; if not, they would all leave the round."""
    try:
        for key in np.split(np.asarray(public, np.uint8), 2):
            secrets.agree(bytes(range(32)), key.tobytes())
    except ValueError:
        return False
    return True


def _satisfied(demands: Mapping[int, int]) -> list[int]:
    """The largest set of nodes that is as large as each of them demands."""
    members = sorted(demands, key=demands.__getitem__)
    while members and demands[members[-1]] > len(members):
        members.pop()
    return sorted(members)


def _typed(answers: Answers, like: list) -> dict[int, list[np.ndarray]]:
    """The answers in the dtypes of `like`, which a transport may have changed."""
    return {i: [np.asarray(x, y.dtype) for x, y in zip(answers[i], like, strict=True)] for i in sorted(answers)}


def _octets(*shape: int) -> jax.ShapeDtypeStruct:
    return jax.ShapeDtypeStruct(shape, np.uint8)
