"""Rules that all training shares: for keys, labels, optimizers, privacy and simulated time.

A method carries what it declares in one record (`_declaration`). `federated` and `build` derive the usual one: the
model down, the update up, and one gradient a step. A method adds its differences with `declared`, and `_replace` passes
the record on to a wrapper. An `Algorithm` without one counts as the usual one, and its own metric "traffic" stays as it
is; `_undeclared` refuses it if it hides a method that differs. The record declares:

* The bytes of each message, and whether it belongs to the set-up, a round or the test. Examples are FedGCN's sums
  before training, Mime's gradients, SplitFed's activations and CCVR's statistics. The metric "traffic" reads this, and
  so the ledger and `systems.clocked` do; a comparison adds the messages of the test once to each row.
  `tests/algorithms/test_declared_bytes.py` compares the bytes of every method with the arrays that a client map sees.
* Whether the server sees only the sum of a message, and whether the message reads examples outside the gradient, as
  AFL's losses do. `_influence` reports each message that noise or a secure sum does not protect.
* The gradients in a local step, such as 2 for Ditto and `local.sam`, and the examples outside the steps, such as a pass
  for Mime. `availability.timed`, `systems.clocked`, asynchronous methods and `gradient_calls` read these.
* Whether the method needs all clients (MARINA), the mean over those that report (FedNova) or a plain mean (SCAFFOLD),
  and whether it has a server (`local_only` has none). By these, `_needs` refuses or warns of samplers, sums,
  aggregators and downlinks.
* The calls that have made the method. By their declarations a comparison tests it, whichever function has returned it.
"""
