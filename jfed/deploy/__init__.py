"""Runs a simulated method on real machines: the server's rounds and the clients' work stay as they are.

over           a client map that sends messages to nodes and waits for their answers
population     the nodes' numbers of examples, for samplers
Node           a client with its own rows, memory, secrets and terms
here           nodes in the same process, to try a deployment
listen         a server to which nodes connect over TCP, with TLS
run_node       connects a node to it
flower         nodes of Flower, a framework for deployments; needs `pip install "jfed[flower]"`

`over` sends each client's inputs to its node. `ClientWork.send` makes the message at the node, and `ClientWork.receive`
reads it at the server, so messages travel compressed and the client state stays at the node. The round's program is cut
at this client map, so that the host talks to nodes between two programs. Under a secure sum the node also encodes and
masks its message, and whatever declares noise gets the machine's own key.

A node compares these with the server's on any versions and devices: shapes; the method and its hyperparameters; the
arguments of jfed's local training, compressors, secure sums and models; the numbers of an optax optimizer; the clipping
norm, and the noise multiplier for the node's size. The `fewest` of a secure sum may differ, since the stricter one
holds. Columns and classes of `data.read_table` are compared with those of the examples given to `population`, or else
among the nodes.

On other transports than `listen`, a silent node costs the timeout twice, and is then asked after 4, 8, 16 and every 32
rounds. The server holds one message of each node, and all requests if each node gets its own, as in SCAFFOLD.

A round in Python may ask a node 64 times. Its variables that a node's functions read travel whole. They may be numbers,
strings, the round's own functions, optax transforms, and arrays of 1,024 entries in all; send anything else as the
context. Variables outside the round are a node's own: it compares their numbers and strings with the server's, and the
round must not change them.
"""

from jfed.deploy import flower
from jfed.deploy.node import Node, Request
from jfed.deploy.processes import listen, run_node
from jfed.deploy.server import Here, Nodes, here, over, population

__all__ = ["Here", "Node", "Nodes", "Request", "flower", "here", "listen", "over", "population", "run_node"]
