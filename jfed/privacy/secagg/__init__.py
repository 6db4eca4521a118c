"""Secure aggregation with real keys (SecAgg+): the server learns the sum of the clients' integers and nothing else.

The protocol has four rounds (Bonawitz et al. 2017, doi:10.1145/3133956.3133982; Bell et al. 2020,
doi:10.1145/3372297.3417885). In each, a client answers the server by one function, and the server routes or adds:

| client | server |
|---|---|
| `advertise`: two public keys | `keys_for`: those of its neighbours |
| `share`: shares of its secrets, encrypted | `shares_for`: those meant for it |
| `mask`: its integers under masks | adds them modulo 2^32 |
| `unmask`: shares of its neighbours' secrets | `mask_keys_left`, then `unmasked`: the sum |

The functions are pure, and messages are bytes and arrays, so that the same code runs for a thousand simulated clients
(`together.secure_sum`, `privacy.secure_sum`) and in processes of their own. Server and clients are expected to follow
the protocol, and may be curious: messages are not signed, so a server that lies about public keys can read updates.
"""

from jfed.privacy.secagg.protocol import (
    Client,
    Plan,
    Server,
    advertise,
    graph,
    keys_for,
    mask,
    mask_keys_left,
    plan,
    share,
    shares_for,
    unmask,
    unmasked,
)
from jfed.privacy.secagg.together import ROUNDS, Sum, secure_sum

__all__ = [
    "ROUNDS",
    "Client",
    "Plan",
    "Server",
    "Sum",
    "advertise",
    "graph",
    "keys_for",
    "mask",
    "mask_keys_left",
    "plan",
    "secure_sum",
    "share",
    "shares_for",
    "unmask",
    "unmasked",
]
