"""Learning without a server: each peer trains its own model and averages it with its neighbours in a graph.

    topology                                        graphs of peers and their mixing matrices; spectral gaps
    mix                                             weighted sums of models, on one device or between devices
    conditions                                      lost messages, failed links, peers that join and leave
    dpsgd  adapt_then_combine  combine_then_adapt   decentralised SGD (Lian et al. 2017); diffusion
    d2  gradient_tracking                           corrections for data that differ between peers
    push_sum  biased_push                           directed graphs
    quasi_global                                    momentum for data that differ between peers
    choco  choco_gossip  choco_step_size            compressed differences
    relay                                           sums of models relayed along a tree
    ad_psgd                                         asynchronous averaging in pairs
    epidemic  epidemic_oracle                       random receivers, drawn in every round
    personalised                                    some layers stay local to each peer
    robust                                          Byzantine peers: clipped gossip, any aggregator, attacks
    masks                                           secure aggregation over each neighbourhood
    averaging                                       averaging without training
    decentralised  PeersState  Net                  the common round, to build other methods

Each method is a `core.Algorithm`, for `jfed.run`: `algorithm.params(state)` is the average of all peers' models, and
`algorithm.personal(state, i)` the model of peer i. `run.evaluate_peers` evaluates every one of them.
"""

from jfed.gossip import conditions, masks, mix, robust, topology
from jfed.gossip.ad_psgd import PairsState, ad_psgd
from jfed.gossip.choco import choco, choco_gossip, choco_step_size
from jfed.gossip.d2 import d2
from jfed.gossip.decentralised import Net, PeersState, consensus_distance, decentralised
from jfed.gossip.dpsgd import adapt_then_combine, averaging, combine_then_adapt, dpsgd
from jfed.gossip.epidemic import epidemic, epidemic_oracle
from jfed.gossip.gradient_tracking import gradient_tracking
from jfed.gossip.personalised import personalised
from jfed.gossip.push_sum import biased_push, push_sum
from jfed.gossip.quasi_global import quasi_global
from jfed.gossip.relay import relay

__all__ = [
    "Net",
    "PairsState",
    "PeersState",
    "ad_psgd",
    "adapt_then_combine",
    "averaging",
    "biased_push",
    "choco",
    "choco_gossip",
    "choco_step_size",
    "combine_then_adapt",
    "conditions",
    "consensus_distance",
    "d2",
    "decentralised",
    "dpsgd",
    "epidemic",
    "epidemic_oracle",
    "gradient_tracking",
    "masks",
    "mix",
    "personalised",
    "push_sum",
    "quasi_global",
    "relay",
    "robust",
    "topology",
]
