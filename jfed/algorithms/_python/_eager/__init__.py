"""Clients in plain Python, which run one after another on the host, within a round in Python.

    client      calls the user's function or object, and reads what it returns
    arguments   what it gets
    datasets    a client's examples, as its model takes them
    state       stores what a client keeps, such as modules and optimizers, without pickle
    remade      finds changes in what cannot be stored, and so is made anew in each round
    devices     lets code for a GPU run where PyTorch has none
    exchange    gives the results to the exchange of any round in Python: uplink, bytes, clock and limits
    summed      gives them to `federated` instead, for a summation or a server optimizer
    own_tests   lets clients test themselves

No client outlasts its call. An object is made anew, and gets its stored attributes, so a resumed run repeats an
uninterrupted one, and clients without a state take no memory.
"""
