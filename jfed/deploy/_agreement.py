"""How a node finds its own work for a request, or says what differs at its server.

A work's name tells whether shapes and traced programs are equal, but the latter only for equal versions and devices.
Declared values hold on any, and have names.
"""

from jfed.deploy import _declared
from jfed.deploy._declared import METHOD, MODEL, OF_CLIENTS
from jfed.deploy._notes import Offer
from jfed.deploy._works import MASKED, NOISE, SETTINGS, SHAPES, Asked

_CURE = "Build the same method and model on the server and on this node"


def own_work(works: dict[str, Asked], work: str, offer: Offer | None, who: str, *, check_model: bool) -> Asked:
    """A node's work for that of a server, whose name differs if they have other versions or kinds of device.

    Args:
      works: those of the node, by name.
      work: the server's name.
      offer: None from a transport that drops it.
      who: the node, for messages.
      check_model: False lets the values of the model differ.

    Returns:
      The work; if there is none, it raises a `ValueError`.
    """
    own = works.get(work) or next((one for name, one in works.items() if name[:SHAPES] == work[:SHAPES]), None)
    everything = (*OF_CLIENTS, METHOD, MODEL)
    if own is None:
        if work.startswith(MASKED) != any(name.startswith(MASKED) for name in works):
            side = "the server" if work.startswith(MASKED) else "this node"
            raise ValueError(
                f"{who}: only {side} has a secure sum (secure aggregation). Give the method the same summed_as= on the "
                "server and on this node."
            )
        named = [_difference(offer, one, values=everything, parts=everything) for one in works.values()]
        raise ValueError(
            f"{who}: the server's method, model or examples have other array shapes than this node's. {_CURE}."
            + (f" The server has a different {named[0]}." if any(named[:1]) else "")
        )
    has_noise, counts_on_noise = (name[SHAPES : SHAPES + 1] == NOISE[True] for name in (own.name, work))
    if counts_on_noise and not has_noise:
        raise ValueError(
            f"{who}: only the server's method adds differential privacy noise at the clients, and this node's method "
            f"does not. {_CURE}."
        )
    if own.name == work:  # so the methods differ at most in what their servers do
        difference = _difference(offer, own, values=OF_CLIENTS, parts=())
    elif own.name[SHAPES + 1 : -SETTINGS] == work[SHAPES + 1 : -SETTINGS]:
        difference = _difference(offer, own, values=everything, parts=everything) or "learning rate or batch size"
    else:
        parts = (*OF_CLIENTS, METHOD) if has_noise == counts_on_noise else (METHOD,)  # a node may add noise unasked
        difference = _difference(offer, own, values=(*OF_CLIENTS, METHOD) + (MODEL,) * check_model, parts=parts)
        if offer is None:
            raise ValueError(
                f"{who}: it cannot check that settings such as the learning rate match the server's, which has another "
                "version or device. Upgrade jfed at the server, or let your transport pass on `Request.offer`."
            )
    if difference:
        raise ValueError(f"{who}: the server has other settings, such as another {difference}. {_CURE}.")
    return own


def _difference(offer: Offer | None, own: Asked, *, values: tuple[str, ...], parts: tuple[str, ...]) -> str:
    if offer is None:
        return ""
    named = _declared.difference(offer.declared, own.declared, values=values, parts=parts)
    return named or _declared.noise_difference(offer.noise, own.declared, offer.size)
