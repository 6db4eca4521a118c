"""The workload in which a round is some optimizer steps of all devices on batches from all training examples.

Notation: n devices, B examples in the batch of a step, H steps in a round.
"""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable, Sequence, Set
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jfed import declare, mesh, tree
from jfed._base import _marks, _unread, _validate
from jfed._distributed import _processes, _virtual
from jfed._host import _machine
from jfed._training import _declaration
from jfed.core import Algorithm, ClientWork, Population, Sampler, Tree
from jfed.experiment import _by_name, _local_strategies, _strategies, registry
from jfed.experiment._by_name import Values
from jfed.experiment._workloads import examples
from jfed.experiment._workloads.data import pretrained
from jfed.experiment._workloads.distributed import costs, memory, placing
from jfed.experiment._workloads.evaluation import Evaluation
from jfed.experiment._workloads.request import Request
from jfed.experiment._workloads.workload import Facts, Made, Outline, with_extras
from jfed.experiment.options import OPTIMIZER, names
from jfed.experiment.plan import _recipe
from jfed.experiment.training._stepwise import Stepwise
from jfed.models.pytorch import origin_of
from jfed.parallel.mesh._choosing import Choice
from jfed.parallel.mesh._forecast import Forecast
from jfed.parallel.mesh._workers_forecast import WorkersForecast
from jfed.run.evaluation import as_now

OPTIONS = ("devices", "together")

_OF_CLIENTS = ("partition", "num_clients", "problem", *names("scenario"))
_OF_OPTIMIZER = ("momentum", "weight_decay", "clip", *OPTIMIZER, "warmup", "lr_schedule")
# Not all axes of these divide a batch.
_OF_SEVERAL_AXES = (_strategies.tensor, _strategies.pipeline, _strategies.mesh, _strategies.auto)
_ACCUMULATE = "accumulate as given"  # a value that no function can name
_FUNCTIONS = ("all_reduce", "schedule")  # the values of a strategy that may be names
_OF_STATISTICS = (
    "BatchNorm normalises over each microbatch; over a device's share of the batch in an all-reduce, a parameter "
    "server and DiLoCo; and else over the whole batch."
)
_REFUSED = {
    "decay": (
        "a distributed training strategy cannot decay its learning rate by round. Give lr_schedule=cosine instead, or "
        "in Python a schedule of optax as the learning_rate."
    ),
    "keep_optimizer": "a distributed training strategy always keeps its optimizer state. Leave out keep_optimizer.",
    **dict.fromkeys(
        ("drop_last", "shuffle", "batches"),
        "this option is for federated clients, but a distributed training strategy draws its own batches. Leave out "
        "this option.",
    ),
}


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class Distributed(examples.Examples):
    """Examples without clients.

    Attributes:
      devices: n.
      is_together: whether these are the devices of several processes.
      has_frozen_in_files: whether a run would read the matrices of a frozen model straight into their shards.
    """

    devices: int
    is_together: bool
    has_frozen_in_files: bool = False

    def defaults(self, declared: declare.Method) -> Values:
        """The devices, the sampler, and the shapes of a batch; a user's strategy takes the sizes of jfed's too."""
        shapes = declare.Derived(self._shapes_of_batch, "the shapes of a batch")
        with _processes.seen(self.is_together):
            devices = mesh.make((self.devices,), ("data",))
        workers = {} if _divides_devices(declared) else {"workers": self.devices}
        parts = {"mesh": devices, "batch": shapes, "sampler": _sampler, "work": _work}
        return declare._SIZES_OF_STRATEGIES | workers | parts

    def for_method(self, values: Values) -> Values:
        """Gives a declared strategy its optimizer, and the functions that its values name."""
        takes = _by_name.takes(values["method"])
        if not _by_name.declaration(values["method"]).is_strategy:
            return values
        named = {kind: registry.with_arguments(kind, values[kind]) for kind in _FUNCTIONS if kind in takes & {*values}}
        accumulate = self._on_each_device(values.get("accumulate"), values["batch_size"], values["method"])
        loss = _recipe.accumulating(values["loss"], accumulate)
        named |= {"accumulate": accumulate or 1} if "accumulate" in takes else {"loss": loss}
        named[_ACCUMULATE] = values.get("accumulate") or 1
        return values | named | ({"optimizer": _optimizer_of(values["work"])} if "optimizer" in takes else {})

    def _on_each_device(self, accumulate: Any, batch_size: Any, method: Callable) -> Any:
        """Microbatches that the devices cannot each share are dealt out to them, as nanoGPT's 40 of 12 to 8 devices."""
        are_whole = _validate.is_whole(accumulate, 1) and _validate.is_whole(batch_size, 1)
        if not are_whole or method is _strategies.single or batch_size % accumulate:
            return accumulate
        if _divides_devices(_by_name.declaration(method)):  # each worker divides its own share
            return accumulate
        is_shared = batch_size // accumulate % self.devices == 0 or "accumulate" not in _by_name.takes(method)
        return (
            accumulate if is_shared or method in _OF_SEVERAL_AXES else accumulate // math.gcd(accumulate, self.devices)
        )

    def spans_processes(self, method: Callable) -> bool:
        """With the option `together`, except for the strategies that compute on one."""
        return self.is_together and method not in (_strategies.single, _strategies.asynchronous)

    def evaluation(self, algorithm: Algorithm, declared: declare.Method, values: Values) -> Evaluation:
        """Evaluates a split model by the plan that trains it, and any other on one device."""
        training = placing.plan_of_weights(algorithm, self.model)
        is_plain = not (self.scored.metrics or declared.before_test or declared.test_examples)
        if training is not None and is_plain and not self.mean_over_clients:
            if values["metrics"] is not self.metrics:
                self._check_metrics(values["metrics"], training.request.params)
            return placing.evaluation(training, algorithm, values["metrics"], may_be_padded=self.clients.may_pad_tests)
        whole = algorithm._replace(params=placing.on_one_device(algorithm.params), personal=None)
        return super().evaluation(whole, declared, values)._replace(by_client=None)

    def _check_metrics(self, metrics: Callable, params: Tree) -> None:
        as_now("evaluate", metrics, params, self._shapes_of_batch(2 * self.devices), 2 * self.devices)

    def around(self, parts: Made, values: Values, order_of: Callable[[str], Callable]) -> Made:
        """Makes rounds of the method's steps, augments their batches, and measures a step after the run."""
        _check_values(values, self.devices)
        step = parts.algorithm
        sampler = _augmenting(parts.sampler, registry.augment(values.get("augment")))
        at_once = _steps_in_a_call(step, values)

        def summarise_fn(state: Tree, test: Tree, population: Population) -> dict[str, Any]:
            def first_batch() -> Tree:
                batches = _in_calls(jax.jit(sampler)(population, jax.random.key(0), 0), at_once)
                return jax.tree.map(lambda x: x[0], batches)

            own = parts.summarise(state, test, population)
            return measured(state, first_batch) | own

        def forecast_fn() -> Forecast:
            kind = WorkersForecast if placing.planned_workers(step) else Forecast
            batch = self._shapes_of_batch(values["batch_size"] * at_once)
            return kind(step, self.model, batch, beside=self._bytes_held_whole(step))

        def choose_fn() -> Choice | None:
            batch = self._shapes_of_batch(values["batch_size"])
            job = values["loss"], _optimizer_of(values["work"]), self.model, self.devices, batch
            return _strategies.chosen(*job, accumulate=values.get(_ACCUMULATE, 1))

        def check_fn() -> None:
            memory.check_strategy(_by_name.name_of(values["method"]), forecast_fn(), choose_fn)

        stepwise = self._stepwise(step, values, at_once)
        measured = costs.Meter(step, self.devices, at_once, stepwise)
        in_rounds = parts._replace(algorithm=_in_rounds(step, at_once), sampler=sampler, summarise=summarise_fn)
        extras: Values = {"check_memory": check_fn, "steps_at_once": at_once, "stepwise": stepwise}
        extras |= {"forecast": forecast_fn, "choose": choose_fn}
        if origin_of(self.model) is None:  # PyTorch draws on the host, once for all strategies
            extras["first_state"] = functools.partial(placing.first_state, step, self.model)
        if not _by_name.declaration(values["method"]).before_test:
            extras["final_model"] = functools.partial(placing.final_model, step)
        return with_extras(in_rounds, **extras)

    def _bytes_held_whole(self, step: Algorithm) -> int:
        """What the first device holds beside the state of a strategy, since it is loaded there."""
        is_split = placing.plan_of(step, self.model) is not None or placing.planned_workers(step)
        frozen = getattr(self.model, "frozen", ()) if is_split and not self.has_frozen_in_files else ()
        is_given = origin_of(self.model) is not None
        return tree.nbytes([frozen, jax.eval_shape(self.model.init, jax.random.key(0)) if is_given else ()])

    def _stepwise(self, step: Algorithm, values: Values, at_once: int) -> Stepwise | None:
        """What runs the calls of a strategy one by one, if its batches come from the host."""
        return None

    def check_fleet(self, label: str) -> None:
        """Refuses any, since the steps of a strategy are timed on its devices."""
        raise ValueError(
            f"compare(devices=...): {label} is timed on the devices that train it, so it cannot run on a simulated "
            "fleet. Leave out the fleet, and options such as deadline that imply one."
        )

    def description(self) -> Values:
        """Adds the number of devices."""
        return super().description() | {"devices": self.devices}

    def caption(self, facts: Facts, outline: Outline) -> Facts:
        """Has the devices in place of clients."""
        facts = super().caption(facts, outline)
        kind = "virtual CPU" if not _machine.on_accelerator() else _processes.devices()[0].device_kind
        has_statistics = tree.has_running(jax.eval_shape(self.model.init, jax.random.key(0)))
        of_devices = {
            "devices": f"{self.devices}, {kind}",
            "steps": str(outline.values.get("local_steps", "")),
            "costs": f"{_OF_STATISTICS} {costs.note()}" if has_statistics else costs.note(),
        }
        unused = dict.fromkeys(("clients", "cohort", "partition", "local_steps", "epochs", "bits"), "")
        return facts | unused | of_devices

    def stated(self) -> Set[str]:
        """The workers, which are its devices, and the options that a strategy may take."""
        return {"workers", *names("sgd", "recipe")}

    def _shapes_of_batch(self, batch_size: int) -> Tree:
        _validate.at_least_one(
            "compare",
            "batch_size",
            batch_size,
            "give the number of examples that all devices together process in a step",
        )
        if batch_size % self.devices:
            raise ValueError(
                f"compare(batch_size={batch_size}): a batch must divide evenly among the {self.devices} devices. Give "
                f"a multiple of {self.devices}, such as {-(-batch_size // self.devices) * self.devices}."
            )
        first = self.clients.first_examples()
        return jax.tree.map(lambda x: jax.ShapeDtypeStruct((batch_size, *x.shape[1:]), jnp.result_type(x)), first)


def is_strategy(method: Callable) -> bool:
    """Whether a method trains on the devices that a comparison gives to it."""
    return "devices" in _by_name.declaration(method).usual or bool({"workers", "mesh"} & _by_name.takes(method))


def splits_model(method: Callable) -> bool:
    """Whether a method is one of jfed's strategies that run a model only by a plan of `on_mesh`."""
    return _marks.behind_partial(method) in (*_OF_SEVERAL_AXES, _strategies.fsdp)


def reserve_devices(settings: Sequence[Values]) -> None:
    """Splits a CPU into as many devices as any setting asks for, if JAX has not started."""
    counts = [
        options["devices"] * (1 if _is_together(options) else _processes.joined())
        for options in settings
        if _validate.is_whole(options.get("devices"), 1)
    ]
    if counts:
        mesh.sizes_of(f"data={max(counts)}", ["data"])


def on_enough_devices(settings: Sequence[Values], levels: Sequence[Values]) -> contextlib.AbstractContextManager:
    """Moves a whole comparison to the CPU if any strategy lacks accelerators, so that its times stay comparable."""
    of_strategies = [level for level in levels if "method" in level and is_strategy(level["method"])]
    counts = [
        values["devices"] for values in (*settings, *of_strategies) if _validate.is_whole(values.get("devices"), 1)
    ]
    return _virtual.where_needed(max(counts)) if counts else contextlib.nullcontext()


def workload(request: Request) -> Distributed:
    """Makes the workload for the option `devices`."""
    options, is_together = request.options, _is_together(request.values)
    with _processes.seen(is_together):
        available = _processes.device_count()
    devices = available if request.values["devices"] == "all" else request.values["devices"]
    _validate.at_least_one("compare", "devices", devices, "give the number of devices, such as 4")
    if is_together and devices != available:
        raise ValueError(
            f"compare(devices={devices}, together=True): training together uses all devices of all processes, and "
            f"there are {available}. Give devices={available}."
        )
    if devices > available:
        with _processes.seen(is_together):
            cure = f"{_virtual.how_to_get(devices)}, or lower `devices`."
        if devices == jax.device_count():
            cure = "Give together=True to train on the devices of all processes."
        raise ValueError(
            f"compare(devices={devices}): there are too few devices, since this process has {available}. {cure}"
        )
    if of_clients := [name for name in _OF_CLIENTS if options.get(name) is not None]:
        raise ValueError(
            f"compare({of_clients[0]}=...): this option needs clients, but a distributed training strategy draws its "
            f"batches from all examples. Leave out {of_clients[0]}."
        )
    if options.get("work") is not None:
        raise ValueError(
            "compare(work=...): `work` is the local training of clients, but a distributed training strategy has no "
            "clients. Give `loss` and options such as optimizer or momentum instead."
        )
    has_clients = isinstance(examples.first_examples(options["train"]), Population)
    plain = examples.workload(request if has_clients else request._replace(options=options | {"num_clients": 1}))
    fields = {field.name: getattr(plain, field.name) for field in dataclasses.fields(plain)}
    fields |= {"reads": plain.reads | {*OPTIONS}, "refuses": _REFUSED, "fills_devices": True, "keeps_optimizer": True}
    fields["optional"] = frozenset({"uplink"})  # which applies to the strategies that send gradients
    is_unread = any(isinstance(x, _unread.Unread) for x in jax.tree.leaves(getattr(plain.model, "frozen", ())))
    fields["has_frozen_in_files"] = request.is_split and is_unread and pretrained.is_name(plain.blueprint.name)
    return Distributed(**fields, devices=devices, is_together=is_together).pooled()  # type: ignore[return-value]


def _divides_devices(declared: declare.Method) -> bool:
    """Whether a strategy is of the DiLoCo family, whose `workers` need not be the devices."""
    return any(_by_name.rests_on(declared, getattr(_local_strategies, name)) for name in _local_strategies.__all__)


def _is_together(options: Values) -> bool:
    together = _by_name.meant("together", options.get("together") or False, False)
    _validate.flags("compare", together=together)
    return together and _processes.joined() > 1


def _check_values(values: Values, devices: int) -> None:
    """Refuses a method that is no strategy, and values that it would leave unused."""
    method, takes = values["method"], _by_name.takes(values["method"])
    name = _by_name.name_of(method)
    if not is_strategy(method):
        raise ValueError(
            f"compare(devices=...): {name} is not a strategy for training on several devices. Use a strategy such as "
            "ring, or your own function with an argument `mesh` or `workers`, or leave out devices."
        )
    if values["epochs"] != 1:
        raise ValueError(
            "compare(epochs=...): a distributed training strategy measures a round in steps, not in epochs. Leave "
            "epochs out, and give local_steps."
        )
    if not _divides_devices(_by_name.declaration(method)) and values["workers"] != devices:
        raise ValueError(
            f"compare(workers={values['workers']}): {name} always has one worker on each device. Give devices instead "
            "of workers."
        )
    is_declared = _by_name.declaration(method).is_strategy
    unused = [] if "work" in takes or (is_declared and "optimizer" in takes) else list(_OF_OPTIMIZER)
    for option in unused + ["accumulate"] * (not is_declared):
        if values.get(option) is not None and option not in takes:
            if option == "accumulate":
                raise ValueError(
                    f"compare(accumulate=...): {name} would ignore this option, since compare accumulates gradients "
                    "only for declared strategies. Add an argument `accumulate` to the function, or decorate it with "
                    "@declare.strategy(NAME)."
                )
            raise ValueError(
                f"compare({option}=...): {name} makes its own optimizer, so it would ignore this option. Add an "
                f"argument `{option}` to the function, or add an argument `optimizer` and decorate the function with "
                "@declare.strategy(NAME)."
            )


def _optimizer_of(work: ClientWork) -> optax.GradientTransformation:
    optimizers = []

    def read(gradient: Callable, optimizer: optax.GradientTransformation) -> tuple:
        optimizers.append(optimizer)
        return gradient, optimizer

    assert work.remake is not None  # the comparison has made it
    work.remake(read)
    return optimizers[0]


def _steps_in_a_call(step: Algorithm, values: Values) -> int:
    """The optimizer steps in a call of a strategy's round, as it declares them or as its algorithm does."""
    method, in_round = values["method"], values["local_steps"]
    name, declared = _by_name.name_of(method), _by_name.declaration(method)
    _validate.at_least_one("compare", "local_steps", in_round, "give the number of optimizer steps in a round")
    steps: Any = declared.steps or _declaration.of(step).steps
    if isinstance(steps, str):
        steps = ({own: x.default for own, x in _by_name.named(method).items()} | values).get(steps)
        _validate.at_least_one(
            name,
            str(declared.steps),
            steps,
            "declare.strategy(steps=...) reads the number of steps from this argument, so give it a value",
        )
    if steps is None and "local_steps" in _by_name.takes(method):
        raise ValueError(
            f"compare: {name} has an argument local_steps, but does not declare how many steps a call of its round "
            "takes. Declare them with @declare.strategy(NAME, "
            "steps='local_steps'), or with steps=1."
        )
    if steps is None or in_round % steps == 0:
        return steps or 1
    raise ValueError(
        f"compare(local_steps={in_round}): {name} takes {steps} steps at a time. Give local_steps={steps}, or a "
        f"multiple of {steps}."
    )


def _work(
    loss: Callable, learning_rate: Any, batch_size: int, local_steps: int | None, momentum: Any = None
) -> ClientWork:
    """The work of a cell without a recipe, of which strategies take the optimizer and the number of steps."""
    return _recipe.sgd(loss, learning_rate, batch_size, 1, momentum, local_steps=local_steps)


def _sampler(local_steps: int, batch_size: int) -> Sampler:
    """Draws the H batches of a round, [H, B, ...], with replacement."""
    shape = local_steps, batch_size

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Tree:
        rows = population.start[0] + jax.random.randint(key, shape, 0, population.size[0])
        return jax.tree.map(lambda x: x[rows], population.examples)

    return sample


def _augmenting(sampler: Sampler, augment: Callable | None) -> Sampler:
    if augment is None:
        return sampler

    def sample(population: Population, key: jax.Array, t: jax.Array) -> Tree:
        batches: Any = sampler(population, key, t)
        keys = jax.random.split(jax.random.fold_in(key, 1), len(batches["x"]))
        return batches | {"x": jax.vmap(augment)(keys, batches["x"])}

    return sample


def _in_calls(batches: Tree, steps: int) -> Tree:
    """Batches [H, B, ...] for a method that takes so many steps in a call: [H / steps, steps B, ...]."""
    return jax.tree.map(lambda x: x.reshape(len(x) // steps, -1, *x.shape[2:]), batches)


def _in_rounds(step: Algorithm, steps: int) -> Algorithm:
    def round_fn(state: Tree, batches: Tree, key: jax.Array) -> tuple[Tree, dict]:
        calls = _in_calls(batches, steps)
        keys = jax.random.split(key, len(jax.tree.leaves(calls)[0]))
        state, metrics = jax.lax.scan(lambda state, given: step.round(state, *given), state, (calls, keys))
        return state, {"loss": jnp.mean(metrics["loss"])}

    return Algorithm(*step)._replace(round=round_fn)  # without the declaration, which describes one call
