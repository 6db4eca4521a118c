"""The parts of a method whose round is Python; `algorithms.in_python` puts them together.

    _server        the calls that a round makes
    _clients       splits an exchange by the shapes of what is sent, runs each part in fixed slots, and counts bytes
    _exchange      the compiled program: `build`'s client, with the uplink and the checks of `federated`
    _programs      finds a program by its functions' code and the values that these read, so new lambdas compile nothing
    _arrays        views of the results as numpy's arrays or state_dicts
    _aggregation   the mean, attacks and defences
    _limits        the exchanges that a guarantee of privacy allows
    _downlink      compressed changes
    _time          simulated time, and late replies
    _eager         clients in plain Python
    _remote        tells nodes which exchange to run; `_references` names its functions, so that no code travels

The method's `round` runs on the host and cannot be traced, as its declaration says. `run` then loops on the host, and a
comparison tunes one value after another. Clocks, downlinks and guarantees see each exchange through
`jfed._training._exchanges`, and `jfed.experiment.folder._untraced` describes the round's code for a folder.

A client's first training in a round draws the same random numbers as in any other method. Between rounds the user's
state is a `Snapshot`, a node without leaves that a checkpoint stores as bytes. Each round gets it decoded anew, so a
resumed round gets what an uninterrupted one does.
"""
