"""Gives the results of clients in plain Python to `federated`, whose summation and server optimizer then act as ever.

Notation: C clients in the cohort.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jfed._programs import _dependence
from jfed._training import _exchanges, _influence
from jfed.algorithms._python import _arrays
from jfed.algorithms._python._reply import Reply
from jfed.algorithms.federated import federated
from jfed.clients import lanes
from jfed.core import ClientWork, Cohort, Shared, Tree

OPTIONS = "summed_as", "normalise_by", "server"
"""Those that need it."""


class Summed:
    """The round of `federated` for clients that bring their trained model as their `state`.

    Attributes:
      encodes: whether it has a summation, whose bounds rest on the sampler's weights.
    """

    def __init__(self, where: str, work: ClientWork, options: dict[str, Any]):
        """`options` are those of `federated`."""

        def finish(shared: Shared, client: Cohort, carry: Tree) -> tuple[Tree, dict]:
            return jax.tree.map(jnp.subtract, shared.params, client.state), dict.fromkeys(
                ("loss", "examples"), jnp.zeros(())
            )

        handing = ClientWork(work.steps, lambda *_: (), lambda *_: (), finish)
        one_by_one: dict[str, Any] = options | {"client_map": lanes(1)}
        self._where, self.method = where, federated(handing, **one_by_one)
        self.encodes = "summed_as" in options
        self._checked = set[str | None]()  # the labels of noise
        self._bytes = dict[int, int]()

    def init(self, params: Tree) -> Tree:
        """The first state of that round, without the model."""
        return self.method.init(params)._replace(params=())

    def bytes_up(self, params: Tree, cohort: Cohort) -> int:
        """Of one client's message, for a clock; the bytes of a secure sum depend on the size of the cohort."""

        def of_round(params: Tree, cohort: Cohort) -> jax.Array:
            models = jax.tree.map(lambda x: jnp.broadcast_to(x, (len(cohort.ids), *x.shape)), params)
            everyone = cohort._replace(weight=jnp.ones_like(cohort.weight), state=models)
            return jnp.max(self.method.round(self.method.init(params), everyone, jax.random.key(0))[1]["traffic"].up)

        if len(cohort.ids) not in self._bytes:
            self._bytes[len(cohort.ids)] = int(jax.jit(of_round)(params, cohort._replace(examples=())))
        return self._bytes[len(cohort.ids)]

    def round(self, state: Tree, cohort: Cohort, replies: list[Reply], key: jax.Array) -> tuple[Tree, dict]:
        """Combines the replies of a cohort's clients, and steps."""
        by_id, like = {reply.id: reply for reply in replies}, _arrays.copied(state.params)
        if any(_arrays.shapes(reply.message) != _arrays.shapes(like) for reply in replies):
            raise ValueError(
                f"{self._where}: a summation or a server optimizer needs the whole model from each client, but a "
                "client returns something else. Make clients return all their weights and nothing more, or write the "
                "server with in_python(round, ..., client=)."
            )
        ids = np.asarray(cohort.ids).tolist()
        models = _arrays.stacked([by_id[i].message if i in by_id else like for i in ids], len(ids))
        weight: Any = np.array([by_id[i].weight if i in by_id else 0 for i in ids], cohort.weight.dtype)
        cohort = cohort._replace(steps=cohort.steps * (weight != 0), weight=weight, examples=(), state=models)
        self._check_noise(state, cohort, key)
        return self.method.round(state, cohort, key)

    def _check_noise(self, state: Tree, cohort: Cohort, key: jax.Array) -> None:
        """Under a guarantee, refuses a new model that depends on those of clients other than through its noise."""
        limits = _exchanges.around().limits
        if limits is None or limits.noise in self._checked:
            return

        def stepped(models: Tree) -> Tree:
            return self.method.round(state, cohort._replace(state=models), key)[0].params

        with _influence.labelling():
            program = jax.make_jaxpr(stepped)(cohort.state).jaxpr
        labels = _influence.private_labels(program, limits.noise)
        if any(_dependence.dependent(program, [True] * len(program.invars), labels)):
            raise ValueError(
                f"{self._where}: the DP noise does not cover the clients' weights. In the function that defines your "
                "method, pass **options on to algorithms.eager, or give the method privacy=none."
            )
        self._checked.add(limits.noise)
