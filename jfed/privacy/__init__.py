"""Differential privacy, secure aggregation and attacks, on the rounds of `jfed.algorithms`.

    central_dp  distributed_dp  local_dp       budgets, which give any method of a comparison a guarantee
    example_dp  mechanism                      the same for single examples; the calibrated parts of a budget
    secure_aggregation                         a secure sum that keeps the saving of compression
    gaussian  correlated  AdaptiveClip         noise at the server, for the clients' privacy
    discrete_gaussian                          noise at the clients, under secure aggregation
    local_gaussian                             noise on each update by itself, as an uplink
    secure_sum  fixed_point  masks  chain      sums of masked integers; several summations in a row
    private_examples                           noise in local training, for the privacy of single examples
    epsilon  noise_for                         what noise guarantees, and the noise that a guarantee needs
    secret_key                                 the key of a run whose model is to be private
    frequent_words  votes                      words that many users have
    secagg                                     secure aggregation, message by message
    attacks                                    what an update or a model gives away

`gaussian`, `correlated`, `discrete_gaussian` and the sums are values of `summed_as`, which `fedavg` and most other
methods take. The extra `jfed[privacy]`
installs the packages for keys and accounting. All noise comes from the run's key, which must be a `secret_key` unless
the run is an experiment; `docs/privacy.md` teaches the budgets, and has the limits. What follows is for those who
assemble the parts themselves.

**Which function protects whom.**

  * `secure_aggregation` and `secure_sum` hide a client's update from an honest-but-curious server and clients. The
    first keeps the saving of compression; the second sums decoded updates, at 4 bytes a parameter. They hide nothing
    else, and a method is refused if its clients send more: FedGCN's sums of features, SplitFed's activations and
    labels, AFL's losses, and the statistics that CCVR, HeteroFL and FedRolex collect after training.
  * `gaussian` (DP-FedAvg) and `correlated` (DP-FTRL, for clients that cannot be sampled at random) protect all data of
    a client from all who see the model; the server is trusted. `chain(gaussian(...), secure_sum(largest=1.0))` adds
    secure aggregation.
  * `discrete_gaussian`, followed by `masks`, protects them from the server as well, but with a larger epsilon, since
    the server knows who takes part.
  * `local_gaussian`, as `uplink`, does so without cryptography, with so much noise that it suits few tasks.
  * `private_examples` (DP-SGD) protects one example from the server, and from all who see the model.
  * `frequent_words` (TrieHH) protects a user's word from all who see the words found; the server is trusted.
  * `jfed.vertical.matching` hides the ids that two parties do not share, if both follow the protocol.

`clients` is the size of the population in `noise_for` and `epsilon`, but the expected size of a cohort in `gaussian`.
The accounting takes only the samplers that `noise_for` lists. For a small population, give its size as the `capacity`
of `sampling.poisson`.

**What voids a guarantee.** Noise is calibrated to the most that one client, or one example, can add to a sum. That
bound fails if one client can change the weights of others. Such a combination raises a `ValueError` that names the
cause and the fix, at the latest when its round is traced. `experiment.record` counts the rounds within a wrapper too.

  * User-level DP holds with `sampling.uniform`, `poisson`, `full` and `in_turns`; with `availability.dropout`,
    `distributed_steps` and `over_time`; and with `clocked`, also with a `deadline` or `in_time`. It is void with
    `with_replacement`, `by_size` and `distinct_by_size`; with `availability.available`, `drop` and `partial_work`; with
    auctions; with `clocked` and `first`, `available`, `sends` or another selection; and in FedGCN and SplitFed.
    `correlated` also refuses samplers that may draw a client again too soon.
  * Example-level DP holds with a `loss` given to `build`, and with a term added by `work.remake`. It is void in
    Per-FedAvg, pFedMe and FedMatch; with any `remake` that takes several gradients or reads other examples; if clients
    are chosen by their loss; and with optimizers that read the loss.
  * Local DP holds if clients send only an update. It is void if they send more, and with error feedback around it. A
    compressor before it is refused.

If your own sampler or wrapper makes one client's participation depend on others, declare this with
`cohort._replace(drawn=core.Drawn(why, cure))`.
"""

from jfed.privacy import attacks, secagg
from jfed.privacy.accounting import epsilon, noise_for
from jfed.privacy.budgets import Budget, central_dp, distributed_dp, example_dp, local_dp
from jfed.privacy.by_example import private_examples
from jfed.privacy.discrete import discrete_gaussian
from jfed.privacy.frequent import frequent_words, votes
from jfed.privacy.keys import secret_key
from jfed.privacy.mechanisms import Mechanism, mechanism
from jfed.privacy.secure import secure_aggregation
from jfed.privacy.summing import chain, fixed_point, masks, secure_sum
from jfed.privacy.users import AdaptiveClip, correlated, gaussian, local_gaussian

__all__ = [
    "AdaptiveClip",
    "Budget",
    "Mechanism",
    "attacks",
    "central_dp",
    "distributed_dp",
    "example_dp",
    "local_dp",
    "mechanism",
    "secure_aggregation",
    "chain",
    "correlated",
    "discrete_gaussian",
    "epsilon",
    "fixed_point",
    "frequent_words",
    "gaussian",
    "local_gaussian",
    "masks",
    "noise_for",
    "private_examples",
    "secagg",
    "secret_key",
    "secure_sum",
    "votes",
]
