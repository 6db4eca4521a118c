"""A federated method whose client is plain Python, such as a training loop in PyTorch, and whose server averages.

    def client(net, dataset):
        ...  # any training
        return net

The page "A client in plain Python" of the manual has examples.
"""

from collections.abc import Callable
from typing import Any

from jfed.algorithms._python._eager.exchange import is_function
from jfed.algorithms._python._server import PythonServer
from jfed.algorithms.in_python import with_server
from jfed.core import Algorithm, ClientWork, Tree


def eager(
    client: Callable,
    work: ClientWork,
    model: Any = None,
    *,
    context: Any = None,
    test: Callable | bool | None = None,
    personal: Callable[[Any, Any, dict, int], Tree] | None = None,
    name: str = "eager",
    **options: Any,
) -> Algorithm:
    """Builds a federated method from a client in plain Python; the server averages the weights that clients return.

    The client may do anything: several backward passes, its own optimizer, scikit-learn, shapes that depend on data.
    Clients run one after another on the host. For a server of your own, take `in_python(round, ..., client=client)`.

    It gets those of these arguments that it names:

    | argument | is |
    |---|---|
    | `weights` | what the server has sent: a `state_dict` for a PyTorch model, and else a tree of numpy's arrays |
    | `net` | a new PyTorch module with these weights, in training mode and on `device` |
    | `initial_net` | the same with the run's initial weights, from which PFLlib makes a client that joins late |
    | `dataset` | its own examples, with items `(x, y)` and the attributes `x` and `y` |
    | `test_dataset` | in a `test`, the examples to test on; in training it is empty |
    | `context` | what else the server has sent |
    | `state` | a dict that outlasts the round. It may hold arrays, tensors, modules, optimizers and plain objects |
    | `id`, `round`, `steps` | its row in the population, the rounds completed, and the local steps of the `work` |
    | `seed` | of the global generators of PyTorch, numpy and Python, which follows from the run's key |
    | `device` | PyTorch's GPU, or else its CPU |

    It returns its weights, `(weights, further)` or `(weights, further, metrics)`. The weights are a module, a whole or
    partial `state_dict`, a tree, or None. `further` is a dict of arrays and numbers, with which the message becomes
    `{"weights": weights, **further}`. `metrics` is a dict of numbers, of which "loss" is the training loss.

    A class, or a function that returns an object, is called in the same way in each round, and the object then gets
    the attributes that it had after its last round. Its method `fit` takes these arguments and returns these results.
    An object of PFLlib has `set_parameters(net)`, `train()` and the attribute `model` instead. Flower's `NumPyClient`
    gets the context as its `config`, counts by the number of examples that it returns, and keeps no attributes; in a
    private or secure sum that number is not used. Before a test, an object of PFLlib gets `set_parameters` too.

    Attributes from other libraries than PyTorch and scikit-learn, such as a logger, are not restored, and it is an
    error if training changes one. An object should keep its data set itself, and not a copy or its length, so that it
    follows the examples of a stage or a test. An attack changes neither a client's further arrays nor its state.

    Args:
      client: the function or the class.
      work: the local training that the client stands for. Samplers and clocks take its steps, and an attack of
        `poisoning.malicious` changes the client's examples and weights. Its loss and its optimizer are not used.
      model: needed for a PyTorch module, as `models.from_torch` converts it.
      context: arrays, numbers, texts and modules in dicts and lists, or `round -> context`.
      test: lets clients test themselves in a comparison: a function that returns a dict of metrics, and takes the
        client's arguments and `client`, its object; or True for the object's method `evaluate`.
      personal: `(weights, None, state, id) -> weights`, a client's own model, which jfed then tests; `state` has the
        attributes of an object too.
      name: of the method, for errors.
      **options: `uplink`, `aggregator`, `summed_as`, `normalise_by`, `server` and `num_clients`, as in `federated`.

    Returns:
      The method. Its state is a `PythonState`, and its metrics are those of `federated`.

    >>> import jax, jax.numpy as jnp, optax
    >>> from jfed import core, local
    >>> work = local.full_batch(lambda w, x, key: (w - x) ** 2 / 2, optax.sgd(1.0))
    >>> population = core.Population(jnp.array([1.0, 2.0, 9.0, 4.0]), jnp.array([0, 3]), jnp.array([3, 1]))
    >>> method = eager(lambda dataset: max(dataset), work)
    >>> cohort = core.make_cohort(population, jnp.arange(2), steps=work.steps)
    >>> print(method.round(method.init(0.0), cohort, jax.random.key(0))[0].params)
    7.75
    """

    def round(params: Any, state: None, server: PythonServer) -> tuple[Any, None]:
        replies = server.train_clients(params, context(server.round) if is_function(context) else context)
        return server._averaged(params, replies), state

    functions = {"round": round, "state": _nothing, "memory": None, "personal": personal, "client": client}
    return with_server(name, functions, work, model, options, test=test, averages=True)


def _nothing(params: Tree) -> None:
    """The server keeps no state."""
