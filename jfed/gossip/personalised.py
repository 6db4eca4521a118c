"""Personalised decentralised learning: part of the model is averaged by gossip, the rest stays local to each peer.

As in federated methods with local parts (`algorithms.partially_local`), a mask selects the leaves that never leave a
peer, such as the last layer; the others are averaged with neighbours. Both are trained together.
"""

from collections.abc import Callable

import jax

from jfed import tree
from jfed.core import Algorithm, ClientWork, Tree
from jfed.gossip.decentralised import plus, with_options
from jfed.gossip.topology import graph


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

    def local_leaves(params: Tree) -> list[bool]:
        return [bool(is_local(tree.name_of(path))) for path, _ in jax.tree.leaves_with_path(params)]

    def step(net, x, g, optimizer, memory):
        updates, optimizer = net.descend(g)
        x = plus(x, updates)
        leaves, structure = jax.tree.flatten(x)
        flags = local_leaves(x)
        mixed = iter(net.mix([leaf for leaf, local in zip(leaves, flags, strict=True) if not local]))
        leaves = [leaf if local else next(mixed) for leaf, local in zip(leaves, flags, strict=True)]
        return jax.tree.unflatten(structure, leaves), optimizer, memory

    algorithm = with_options("personalised", work, topology, options, step=step)

    def init_fn(params: Tree):
        flags = local_leaves(params)
        if all(flags) or not any(flags):
            names = [tree.name_of(path) for path, _ in jax.tree.leaves_with_path(params)]
            raise ValueError(
                f"personalised(is_local): it holds for {sum(flags)} of the leaves {names}; some must be local and some "
                "shared."
            )
        return algorithm.init(params)

    return algorithm._replace(init=init_fn)
