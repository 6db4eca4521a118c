"""The parts of a federated round; `algorithms.federated` checks its options and puts them together.

    round          broadcast, train, combine, step, remember
    client         makes, compresses and checks the message of one client
    combination    the interface by which messages are combined, and the weighted mean
    stacked        keeps all messages, for an aggregator or a round in Python
    encoded        adapts a `core.Summation`: noise, masks, grids and secrets
    buffered       keeps messages until they are due, for FedBuff and FedAsync

A new way to combine messages is a subclass of `Combination`, which `federated` takes as its `aggregator`.
"""
