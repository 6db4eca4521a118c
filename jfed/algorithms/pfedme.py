"""pFedMe: the global model descends the Moreau envelopes of the clients' losses.

In each local step a client finds its personal model, `theta = argmin f_i(theta; batch) + lambda / 2
|theta - w|^2`, approximately, by K gradient steps, and moves its local version of the global model
towards it: the envelope's gradient is `lambda (w - theta)` (Dinh et al. 2020, arXiv:2006.08848,
Algorithm 1).

Notation of the paper: w local version of the global model, theta personal model, lambda, K, beta.
"""

import jax
import optax

from jfed import declare, tree
from jfed._base import _validate
from jfed._training._influence import handles_noise
from jfed._training._traffic import UPDATE
from jfed.algorithms._declaring import declared
from jfed.algorithms._work import personalised, remade, scaled, seen_as, side_by_side
from jfed.core import Algorithm, ClientWork
from jfed.local.gradients import mean_of


@declare.method(
    "pFedMe",
    paper="Dinh et al. 2020, arXiv:2006.08848",
    usual={"strength": 15.0, "personal_learning_rate": 0.01},
    tested="personal",
)
def pfedme(
    work: ClientWork,
    *,
    strength: float,
    personal_learning_rate: float,
    num_clients: int,
    inner_steps: int = 5,
    beta: float = 1.0,
    personal_weight_decay: float | None = None,
    **options,
) -> Algorithm:
    """pFedMe: personal models regularised towards a global one by Moreau envelopes.

    Only the cohort trains. In the paper every client does, and the server averages those it drew: the global model is
    the same, and the personal model of a client never drawn lags behind.

    The personal model is theta. The authors' code overwrites it with the client's w before it tests.

    Args:
      work: `local.sgd(...)`; its optimizer, with the rate that the paper calls eta, descends the envelope.
      strength: lambda; the paper uses 15 to 30, with eta lambda below 1.
      personal_learning_rate: of the K steps that find theta.
      num_clients: clients in the population, N.
      inner_steps: K.
      beta: the new global model is `(1 - beta) w + beta mean w_i`.
      personal_weight_decay: times theta, is added to its gradient. The authors' code has 0.001, as a part of f_i.
      **options: those of `fedavg`.

    Returns:
      The method.
    """
    _validate.positive("pfedme", "strength", strength, "15 is usual")
    _validate.positive("pfedme", "personal_learning_rate", personal_learning_rate, "0.1 is a good start")
    _validate.positive("pfedme", "beta", beta, "1 gives plain averaging")
    _validate.at_least_one("pfedme", "inner_steps", inner_steps, "5 is usual")
    if personal_weight_decay is not None:
        _validate.at_least_zero("pfedme", "personal_weight_decay", personal_weight_decay, "the authors use 0.001")

    @handles_noise
    def gradient_fn(gradient, shared, client, params, batch):
        shared = shared._replace(params=shared.params["w"])
        w, theta = params["w"], params["theta"]
        sums = gradient(shared, client, w, batch)

        def inner_step(_, theta):
            slope = mean_of(gradient(shared, client, theta, batch))

            def descend(x, g, w):
                if personal_weight_decay is not None:
                    g = g + personal_weight_decay * x
                return (x - personal_learning_rate * (g + strength * (x - w))).astype(x.dtype)

            measured = jax.tree.map(lambda x, g: (x - g).astype(x.dtype), theta, slope)
            return tree.with_running(jax.tree.map(descend, theta, slope, w), measured)

        new = jax.lax.fori_loop(0, inner_steps, inner_step, theta)
        envelope = jax.tree.map(lambda w, x: strength * (w - x), w, new)
        towards = optax.tree.sub(theta, new)  # descended with a rate of 1
        gradient_of = scaled(sums.examples, tree.wide({"w": envelope, "theta": towards}))
        return sums._replace(gradient=gradient_of | {"w": tree.with_running(gradient_of["w"], sums.gradient)})

    inner = remade("pfedme", work, gradient=gradient_fn, optimizer=lambda o: side_by_side(w=o, theta=optax.sgd(1.0)))
    # theta starts from w, as in the authors' code
    inner = seen_as(inner, lambda shared, client: shared._replace(params={"w": shared.params, "theta": shared.params}))

    def finish_fn(shared, client, carry):
        kept, added = inner.finish(shared, client, carry)
        return (kept["w"], carry.params["theta"]), added

    training = inner._replace(finish=finish_fn)
    method = personalised("pfedme", training, options, server=optax.sgd(beta), num_clients=num_clients)
    why = f"a step takes {inner_steps} gradients of a batch" if inner_steps > 1 else ""
    return declared(method, UPDATE._replace(further_gradients=why), gradients=inner_steps)
