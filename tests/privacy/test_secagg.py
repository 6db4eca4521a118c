"""Secure aggregation, message by message."""

import numpy as np
import pytest

from jfed.privacy import chacha20, secagg
from jfed.privacy.secagg import protocol, secrets, together

SIZES = secagg.Plan(neighbours=6, threshold=4)
VALUES = np.random.default_rng(0).integers(0, 2**32, (12, 50), dtype=np.uint32)


def secure_sum(lost=((), (), (), ()), sizes=SIZES):
    return secagg.secure_sum(lambda i: VALUES[i], len(VALUES), sizes=sizes, lost=lost)


def ready():
    """Twelve clients that have each other's shares, and what each was sent."""
    server, states, public = together.advertised(range(12), 12, SIZES)
    server, keys = secagg.keys_for(server, public)
    return together.shared(server, states, keys)


def test_keys_agree_with_rfc_7748():  # section 5.2
    private = "a546e36bf0527c9d3b16154b82465edd62144c0ac1fc5a18506a2244ba449ac4"
    public = "e6db6867583030db3594c1a424b15f7c726624ec26b3353b10a903a6d0ab1c4c"
    found = secrets.agree(bytes.fromhex(private), bytes.fromhex(public))
    assert found.hex() == "c3da55379de9c6908e94ea4df28d084f32eccf03491c71f754b4075577a28552"


def test_derived_keys_agree_with_rfc_5869():  # appendix A.3
    assert secrets.derive(b"\x0b" * 22, b"").hex() == "8da4e775a563c18f715f802a063c5a31b8a11f5c5ee1879ec3454e5f3c738d2d"


@pytest.mark.parametrize("expand", [secrets.expand, lambda key, n: chacha20.expand(np.frombuffer(key, "<u4"), n)])
def test_masks_agree_with_rfc_8439(expand):  # appendix A.1, vector 1
    first = "76b8e0ada0f13d90405d6ae55386bd28bdd219b8a08ded1aa836efcc8b770dc7"
    assert np.asarray(expand(bytes(32), 8)).tobytes().hex() == first


def test_masks_are_the_same_inside_and_outside_of_a_program():
    key = bytes(range(32))
    inside = chacha20.expand(np.frombuffer(key, "<u4"), 5003)  # more than one part, and no whole block
    np.testing.assert_array_equal(inside, secrets.expand(key, 5003))


@pytest.mark.parametrize("seed", range(5))
def test_masks_cancel_to_the_bit_whoever_drops_out(seed):
    rng = np.random.default_rng(seed)
    lost = [rng.choice(12, count, replace=False).tolist() for count in rng.multinomial(2, [0.25] * 4)]
    found = secure_sum(lost)
    gone = set(lost[0]) | set(lost[1]) | set(lost[2])
    assert set(found.reported) == set(range(12)) - gone
    np.testing.assert_array_equal(found.total, VALUES[list(found.reported)].sum(0, dtype=np.uint32))


def test_an_observer_sees_the_masked_values_of_the_clients_that_report():
    seen = {}
    found = secagg.secure_sum(lambda i: VALUES[i], 12, sizes=SIZES, lost=([], [], [4], []), observe=seen.__setitem__)
    assert tuple(seen) == found.reported and 4 not in seen
    assert all(masked.shape == (50,) and np.mean(masked == VALUES[i]) < 0.1 for i, masked in seen.items())
    np.testing.assert_array_equal(found.total, VALUES[list(seen)].sum(0, dtype=np.uint32))


def test_one_survivor_too_few_keeps_the_sum_hidden():
    everyone = secagg.Plan(neighbours=11, threshold=8)  # of 11 neighbours; 8 remain if 3 clients are gone
    assert len(secure_sum([[], [], [0, 1, 2], []], everyone).reported) == 9
    with pytest.raises(ValueError, match="7 neighbours of client .* and 8 are needed; too many clients dropped out"):
        secure_sum([[], [], [0, 1, 2], [3]], everyone)
    with pytest.raises(ValueError, match="only 7 neighbours of client .* sent shares, and 8 are needed"):
        secure_sum([[], [0, 1, 2, 3], [], []], everyone)


def test_a_server_that_asks_for_both_secrets_of_a_client_is_refused():
    server, states, routed = ready()
    state, _ = secagg.mask(states[0], routed[0], VALUES[0])
    neighbour = server.neighbours[0][0]
    with pytest.raises(ValueError, match="both secrets"):
        secagg.unmask(state, [neighbour], [neighbour])
    state, _ = secagg.unmask(state, [neighbour], [])
    with pytest.raises(ValueError, match="already answered"):  # and not one after the other
        secagg.unmask(state, [], [neighbour])


def test_a_threshold_that_half_of_the_neighbours_reach_is_refused():
    _, states, public = together.advertised(range(5), 5, secagg.Plan(4, 2))
    with pytest.raises(ValueError, match="above half"):
        secagg.share(states[0], public, 2)


def test_a_changed_share_is_noticed():
    server, states, routed = ready()
    sender, message = next(iter(routed[0].items()))
    changed = routed[0] | {sender: message[:-1] + bytes([message[-1] ^ 1])}
    state, _ = secagg.mask(states[0], changed, VALUES[0])
    with pytest.raises(ValueError, match="cannot be decrypted"):
        secagg.unmask(state, [sender], [])


def test_masked_values_are_uniform_whatever_the_values():
    _, states, routed = ready()
    message = secagg.mask(states[0], routed[0], np.zeros(2**16, np.uint32))[1].view(np.uint8)
    counts = np.bincount(message, minlength=256)
    expected = len(message) / 256
    assert np.sum((counts - expected) ** 2 / expected) < 400  # chi-square of 255 degrees: 1e-8 of draws exceed it


def test_no_key_serves_twice():
    def keys():
        _, states, routed = ready()
        found = [protocol.mask_keys(protocol.received(state, routed[i])) for i, state in states.items()]
        own, shared = [one[0][0] for one in found], [key for one in found for key, _ in one[1:]]
        assert len(set(shared)) == len(shared) / 2  # each is known to two clients
        return set(own) | set(shared)

    first, second = keys(), keys()
    assert len(first) == 12 + 12 * 6 / 2 and not first & second


def test_neighbourhoods_are_mutual_and_grow_slowly():
    around = secagg.graph(100, 12, np.random.default_rng(0))
    adjacent = np.zeros((100, 100), int)
    adjacent[np.arange(100)[:, None], around] = 1
    assert (adjacent == adjacent.T).all() and (adjacent.sum(0) == 12).all() and adjacent.trace() == 0
    assert secagg.plan(100).neighbours < secagg.plan(10_000).neighbours < 3 * secagg.plan(100).neighbours


def test_neighbourhoods_are_as_small_as_the_paper_allows():
    """Hypergeometric tails by scipy: t corrupt clients are unlikely, and so are fewer than t survivors."""
    from scipy.stats import hypergeom

    k, t = secagg.plan(1000, corrupt=0.1, dropout=0.1)
    assert 1000 * hypergeom.sf(t - 1, 999, 100, k) <= 2**-40
    assert 1000 * hypergeom.sf(k - t, 999, 100, k) <= 2**-20
    k -= 2
    assert all(
        1000 * hypergeom.sf(t - 1, 999, 100, k) > 2**-40 or 1000 * hypergeom.sf(k - t, 999, 100, k) > 2**-20
        for t in range(k // 2 + 1, k + 1)
    )


def test_rates_that_no_neighbourhood_survives_are_refused():
    with pytest.raises(ValueError, match="Lower `corrupt` or `dropout`"):
        secagg.plan(20, corrupt=0.5, dropout=0.5)
