"""Released aggregators, attacks and rules keep the checksums by which folders of `compare` recognise them."""

import functools
import operator

from jfed import aggregate, incentives
from jfed.experiment._released._checksums import described
from jfed.gossip import mix, robust

FEW = functools.partial(operator.gt, 3)  # the checksum of a lambda would hold its line of this file
TRANSFORM = "GradientTransformationExtraArgs"

# What `jfed.run._cell.described` returns at commit 3ddd1f5.
RELEASED = [
    (aggregate.mean(), f"{TRANSFORM} 14f8a7f6"),
    (aggregate.median(), f"{TRANSFORM} e4c50a35"),
    (aggregate.trimmed_mean(0.2), f"{TRANSFORM} 16df1d3c"),
    (aggregate.krum(2), f"{TRANSFORM} f5a910d0"),
    (aggregate.multi_krum(2, 5), f"{TRANSFORM} cf8ee546"),
    (aggregate.geometric_median(), f"{TRANSFORM} 8ee6a43f"),
    (aggregate.centred_clipping(1.0), f"{TRANSFORM} 9f793169"),
    (aggregate.bucketing(aggregate.median(), 2), f"{TRANSFORM} 5fe5fe50"),
    (aggregate.attacked(aggregate.krum(1), aggregate.sign_flip(), FEW), f"{TRANSFORM} a2c7f408"),
    (aggregate.attacked(aggregate.mean(), aggregate.ipm(0.1), FEW), f"{TRANSFORM} ef9deb53"),
    (aggregate.attacked(aggregate.mean(), aggregate.alie(1.5), FEW), f"{TRANSFORM} 638bfe61"),
    (aggregate.attacked(aggregate.mean(), aggregate.mimic(), FEW), f"{TRANSFORM} 396f617f"),
    (robust.clipped(1.0), "rule 09782169"),
    (robust.clipped_adaptive(0.2), "rule 2727b73e"),
    (robust.from_aggregator(aggregate.median()), "rule 4f31fa37"),
    (robust.dissensus(1.5), "attack 444e1216"),
    (robust.gaussian(3.0), "attack 93302ed8"),
    (robust.sending(aggregate.sign_flip()), "attack_fn f32e9023"),
    (robust.robust(mix.sparse(), robust.clipped(1.0)), "mixing_fn c8efdc0a"),
    (incentives.without_free_riders(aggregate.mean(), num_clients=4), f"{TRANSFORM} 3ca48714"),
]


def test_released_objects_are_described_as_they_were():
    assert [described(value) for value, _ in RELEASED] == [text for _, text in RELEASED]
