"""Devices, networks and energy: what learning costs where it really happens.

    phones  servers  devices  join_fleets     speed, links, power and battery of N devices, a `Fleet`
    charging                                  when phones are available, and whether they stay so
    traces                                    phones as FLASH and FedScale recorded them
    clocked                                   a clock and a meter around any method
    inviting                                  its server samples among the devices that are available
    duration                                  the same fleet for methods with a clock of their own
    step  links                               the same fleet for data-parallel workers, pipelines and peers
    timeline  steps_by_speed                  the same fleet for DiLoCo's variants: who waits for whom
    power_of_choice  tiers  tifl              choose clients by loss and speed; `losses_of` measures loss
    in_time  fedcs  oort
    Joules  total  carbon                     energy by device and cause, and what it emits

    measured                                  joules that this machine really uses

Simulated joules are no measurement of this machine; keep both apart.
"""

from jfed.systems import traces
from jfed.systems.clock import ClockedState, clocked, duration
from jfed.systems.energy import (
    FIXED_LINE,
    GRAMS,
    MOBILE,
    Joules,
    Measurement,
    Step,
    carbon,
    links,
    measured,
    step,
    total,
)
from jfed.systems.fleet import Available, Fleet, charging, devices, join_fleets, phones, servers
from jfed.systems.invitations import InvitingState, inviting
from jfed.systems.selection import Offer, Selection, fedcs, in_time, losses_of, oort, power_of_choice, tiers, tifl
from jfed.systems.waiting import Timeline, steps_by_speed, timeline

__all__ = [
    "FIXED_LINE",
    "GRAMS",
    "MOBILE",
    "Available",
    "ClockedState",
    "Fleet",
    "InvitingState",
    "Joules",
    "Measurement",
    "Offer",
    "Selection",
    "Step",
    "Timeline",
    "carbon",
    "charging",
    "clocked",
    "devices",
    "duration",
    "fedcs",
    "in_time",
    "inviting",
    "join_fleets",
    "links",
    "losses_of",
    "measured",
    "oort",
    "phones",
    "power_of_choice",
    "servers",
    "step",
    "steps_by_speed",
    "tiers",
    "tifl",
    "timeline",
    "total",
    "traces",
]
