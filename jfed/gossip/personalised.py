"""Personalised decentralised learning: part of the model is averaged by gossip, the rest stays local to each peer.

As in federated methods with local parts (`algorithms.partially_local`), a mask selects the leaves that never leave a
peer, such as the last layer; the others are averaged with neighbours. Both are trained together.
"""

from collections.abc import Callable

import jax

from jfed import declare, tree
from jfed.core import Algorithm, ClientWork, Tree
from jfed.gossip.decentralised import plus, with_options
from jfed.gossip.topology import graph


@declare.method(
    "Partially local diffusion",
    usual={"is_local": declare.THE_HEAD},
    clients="all",
    tested="peers",
    global_model=False,
)
def personalised(
    work: ClientWork, topology: graph.Topology, *, is_local: Callable[[str], bool], **options
) -> Algorithm:
    """Diffusion (adapt then combine) that averages some leaves and keeps the others local to each peer.

    Local leaves are not sent. `algorithm.personal` is the model of one peer; `algorithm.params` averages local leaves,
    too, and `"consensus"` covers all leaves.

    `is_local` maps the path of a leaf, its names joined by `/`, to whether it stays local; some leaves must be local
    and some shared. Otherwise the arguments are those of `dpsgd`.
    """
    graph.check_rows("personalised", topology)

    def shared(params: Tree) -> Tree:
        """The leaves that are sent, and None for the others."""
        return jax.tree.map_with_path(lambda path, leaf: None if is_local(tree.name_of(path)) else leaf, params)

    def step(net, x, g, optimizer, memory):
        updates, optimizer = net.descend(g)
        x = plus(x, updates)
        return jax.tree.map(lambda own, new: own if new is None else new, x, net.mix(shared(x))), optimizer, memory

    algorithm = with_options("personalised", work, topology, options, step=step)

    def init_fn(params: Tree):
        names = [tree.name_of(path) for path, _ in jax.tree.leaves_with_path(params)]
        if (count := sum(bool(is_local(name)) for name in names)) in (0, len(names)):
            raise ValueError(
                f"personalised(is_local): it selects {count} of the parameters {names}, but some must be local and "
                "some shared. Let is_local return True for some of these names and False for the others."
            )
        return algorithm.init(params)

    return algorithm._replace(init=init_fn)
