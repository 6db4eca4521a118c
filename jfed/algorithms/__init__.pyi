# Written by `python tests/stubs.py`; do not edit.
from collections.abc import Callable
from collections.abc import Sequence
from jfed.algorithms._builder._torch_loss import torch_loss as torch_loss
from jfed.algorithms._kinds import Kind as Kind
from jfed.algorithms._wrapping import wrapped as wrapped
from jfed.algorithms.baselines import pooled as pooled
from jfed.algorithms.builder import Client as Client
from jfed.algorithms.builder import Forward as Forward
from jfed.algorithms.builder import Server as Server
from jfed.algorithms.builder import Share as Share
from jfed.algorithms.builder import Stack as Stack
from jfed.algorithms.downlink import DownlinkState as DownlinkState
from jfed.algorithms.downlink import compressed_downlink as compressed_downlink
from jfed.algorithms.federated import FederatedState as FederatedState
from jfed.algorithms.federated import federated as federated
from jfed.algorithms.few_labels.kfed import Clusters as Clusters
from jfed.algorithms.few_labels.kfed import kfed as kfed
from jfed.algorithms.fine_tuning.ranks import Ranks
from jfed.algorithms.first_order._theory import Compressor
from jfed.algorithms.first_order._theory import StepSize
from jfed.algorithms.in_python import PythonServer as PythonServer
from jfed.algorithms.in_python import PythonState as PythonState
from jfed.algorithms.in_python import Reply as Reply
from jfed.algorithms.non_iid.ccvr import calibrate_head as calibrate_head
from jfed.algorithms.partial import Mask
from jfed.algorithms.sub_models._rates import Rates
from jfed.algorithms.sub_models.splitfed import SplitFedState as SplitFedState
from jfed.algorithms.sub_models.splitfed import splitfed_v2 as splitfed_v2
from jfed.algorithms.sub_models.static_norm import measure_statistics as measure_statistics
from jfed.availability import Duration
from jfed.availability.stages import Stages
from jfed.core import Algorithm
from jfed.core import ClientWork
from jfed.core import Cohort
from jfed.core import Tree
from jfed.problems import Constants
from jfed.vertical.split import Split
from typing import Any
import jax
import optax

__all__ = [
    "Client", "Clusters", "DownlinkState", "FederatedState", "Forward", "Kind", "PythonServer", "PythonState", "Reply",
    "Server", "Share", "SplitFedState", "Stack", "adiana", "afl", "apfl", "build", "calibrate_head", "ccvr",
    "centralised", "cfl", "compressed_downlink", "compressed_gd", "dasha", "diana", "ditto", "eager", "ef21", "ef21_p",
    "fed_ga", "fedacg", "fedadagrad", "fedadam", "fedala", "fedamp", "fedasync", "fedavg", "fedavgm", "fedbabu",
    "fedbn", "fedbuff", "fedcm", "feddc", "feddecorr", "feddf", "feddyn", "fedema", "federated", "fedewc", "fedex_lora",
    "fedexp", "fedgcn", "fedgen", "fedgh", "fedgta", "fedit", "fedkseed", "fedlc", "fedlwf", "fedmatch", "fedmd",
    "fednova", "fedntd", "fedosd", "fedpac", "fedper", "fedproto", "fedprox", "fedpub", "fedrep", "fedreplay", "fedrod",
    "fedrolex", "fedrs", "fedsam", "fedsgd", "fedspeed", "fedsr", "fedu", "fedvarp", "fedyogi", "fetchsgd", "ffa_lora",
    "fine_tune", "flexlora", "flora", "fpl", "gcfl_plus", "gradient_ascent", "heterofl", "hetlora", "hierarchical",
    "ifca", "in_python", "kfed", "lg_fedavg", "local_only", "marina", "measure_statistics", "mime", "mimelite", "moon",
    "partially_local", "perfedavg", "perfedavg_fo", "perfedavg_hf", "pfedme", "pooled", "qfedavg", "retrain",
    "scaffnew", "scaffold", "semifl", "splitfed_v1", "splitfed_v2", "task_finetune", "torch_loss", "wrapped",
]

def adiana(
    work: ClientWork, *, num_clients: int, uplink: Compressor = None, step_size: StepSize = 'theory',
    step_multiple: float = 1.0, constants: Constants | None = None, model: Any = ..., state: Any = ...,
    memory: Any = ..., down: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ..., up: Any = ...,
    update: Any = ..., personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ...,
    equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ..., global_model: Any = ...,
    after_step: Any = ..., select: Any = ..., tested_model: Any = ..., trains: Any = ..., server: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def afl(
    work: ClientWork, *, learning_rate: float, num_clients: int, uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
    nbytes: Any = ..., server: Any = ...,
) -> Algorithm: ...

def apfl(
    work: ClientWork, *, alpha: float, num_clients: int, alpha_learning_rate: float = 0.0, server: Any = ...,
    uplink: Any = ..., aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ...,
    decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def build(
    work: ClientWork, model: Any = None, *, name: str = 'build', state: Callable[..., Tree] | None = None,
    memory: Callable[..., Tree] | None = None, down: Callable[[Tree, Tree, jax.Array], Tree] | None = None,
    begin: Callable[[Tree, Client], tuple[Tree, Tree]] | None = None,
    loss: Callable[[Forward, Tree], Any] | None = None, gradient_term: Callable[[Tree, Tree, Tree], Tree] | None = None,
    up: Callable[[Tree, Tree, Tree, Client], Tree] | None = None,
    update: Callable[[Tree, Tree, Tree, Server], tuple[Tree, Tree] | tuple[Tree, Tree, dict]] | None = None,
    personal: Callable[[Tree, Tree], Tree] | None = None, nbytes: Callable[..., tuple[Any, Any]] | None = None,
    compressed: Sequence[str] | None = None, stacked: bool = False, equal_weights: bool = False,
    needs_mean: bool = False, path_length: bool = False, global_model: bool = True,
    after_step: Callable[[Forward, Tree, Tree], tuple[Tree, Tree]] | None = None,
    select: Callable[[Cohort, Tree, Tree, Server], tuple[jax.Array, Tree]] | None = None,
    tested_model: Callable[[Tree, Tree], Tree] | None = None,
    gradients: int | Callable[[jax.Array], jax.Array] | None = None, trains: Callable[[str], bool] | None = None,
    server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def ccvr(
    work: ClientWork, *, model: Any = ..., state: Any = ..., memory: Any = ..., down: Any = ..., begin: Any = ...,
    loss: Any = ..., gradient_term: Any = ..., up: Any = ..., update: Any = ..., personal: Any = ..., nbytes: Any = ...,
    compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ...,
    global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ...,
) -> Algorithm: ...

def centralised(
    work: ClientWork, *, server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
    nbytes: Any = ...,
) -> Algorithm: ...

def cfl(
    work: ClientWork, *, num_clients: int, mean_below: float = 0.4, max_above: float = 1.6, warmup_rounds: int = 20,
    max_clusters: int = 8, model: Any = ..., memory: Any = ..., begin: Any = ..., loss: Any = ...,
    gradient_term: Any = ..., up: Any = ..., nbytes: Any = ..., compressed: Any = ..., equal_weights: Any = ...,
    needs_mean: Any = ..., path_length: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ...,
) -> Algorithm: ...

def compressed_gd(
    work: ClientWork, *, num_clients: int, uplink: Compressor = None, step_size: StepSize = 'theory',
    step_multiple: float = 1.0, constants: Constants | None = None, model: Any = ..., state: Any = ...,
    memory: Any = ..., down: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ..., up: Any = ...,
    personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    trains: Any = ..., server: Any = ..., aggregator: Any = ..., client_map: Any = ..., message: Any = ...,
    broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def dasha(
    work: ClientWork, *, num_clients: int, uplink: Compressor = None, step_size: StepSize = 'theory',
    step_multiple: float = 1.0, constants: Constants | None = None, correction_rate: float | None = None,
    model: Any = ..., state: Any = ..., memory: Any = ..., down: Any = ..., begin: Any = ..., loss: Any = ...,
    gradient_term: Any = ..., up: Any = ..., update: Any = ..., personal: Any = ..., nbytes: Any = ...,
    compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ...,
    global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., trains: Any = ...,
    server: Any = ..., aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ...,
    decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def diana(
    work: ClientWork, *, num_clients: int, uplink: Compressor = None, step_size: StepSize = 'theory',
    step_multiple: float = 1.0, constants: Constants | None = None, shift_rate: float | None = None, model: Any = ...,
    state: Any = ..., memory: Any = ..., down: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ...,
    up: Any = ..., update: Any = ..., personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ...,
    equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ..., global_model: Any = ...,
    after_step: Any = ..., select: Any = ..., tested_model: Any = ..., trains: Any = ..., server: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def ditto(
    work: ClientWork, *, strength: float, num_clients: int, server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def eager(
    client: Callable, work: ClientWork, model: Any = None, *, context: Any = None, test: Callable | bool | None = None,
    personal: Callable[[Any, Any, dict, int], Tree] | None = None, name: str = 'eager', client_map: Any = ...,
    num_clients: Any = ..., uplink: Any = ..., aggregator: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
    server: Any = ...,
) -> Algorithm: ...

def ef21(
    work: ClientWork, *, num_clients: int, uplink: Compressor = None, step_size: StepSize = 'theory',
    step_multiple: float = 1.0, constants: Constants | None = None, model: Any = ..., state: Any = ...,
    memory: Any = ..., down: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ..., up: Any = ...,
    update: Any = ..., personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ...,
    equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ..., global_model: Any = ...,
    after_step: Any = ..., select: Any = ..., tested_model: Any = ..., trains: Any = ..., server: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def ef21_p(
    work: ClientWork, *, num_clients: int, uplink: Compressor = None, step_size: StepSize = 'theory',
    step_multiple: float = 1.0, constants: Constants | None = None, downlink: Compressor,
    shift_rate: float | None = None, model: Any = ..., state: Any = ..., memory: Any = ..., down: Any = ...,
    begin: Any = ..., loss: Any = ..., gradient_term: Any = ..., up: Any = ..., update: Any = ..., personal: Any = ...,
    nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    trains: Any = ..., server: Any = ..., aggregator: Any = ..., client_map: Any = ..., message: Any = ...,
    broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fed_ga(
    work: ClientWork, model: Any, *, num_clients: int, rounds: int, step_size: float = 0.2, gap: str = 'accuracy',
    down: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ..., personal: Any = ...,
    nbytes: Any = ..., needs_mean: Any = ..., path_length: Any = ..., global_model: Any = ..., after_step: Any = ...,
    select: Any = ..., tested_model: Any = ..., gradients: Any = ..., trains: Any = ..., server: Any = ...,
    uplink: Any = ..., aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ...,
    decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedacg(
    work: ClientWork, *, momentum: float = 0.85, beta: float = 0.001, model: Any = ..., memory: Any = ...,
    begin: Any = ..., loss: Any = ..., up: Any = ..., personal: Any = ..., nbytes: Any = ..., compressed: Any = ...,
    stacked: Any = ..., needs_mean: Any = ..., path_length: Any = ..., global_model: Any = ..., after_step: Any = ...,
    select: Any = ..., tested_model: Any = ..., gradients: Any = ..., trains: Any = ..., server: Any = ...,
    uplink: Any = ..., aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., message: Any = ...,
    broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedadagrad(
    work: ClientWork, *, learning_rate: optax.ScalarOrSchedule, tau: float = 0.001, uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., message: Any = ...,
    broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedadam(
    work: ClientWork, *, learning_rate: optax.ScalarOrSchedule, b1: float = 0.9, b2: float = 0.99, tau: float = 0.001,
    uplink: Any = ..., aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., memory: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
    nbytes: Any = ...,
) -> Algorithm: ...

def fedala(
    work: ClientWork, *, is_adaptive: Callable[[str], bool], num_clients: int, eta: float = 1.0,
    sample_share: float = 0.8, batch_size: int = 10, tolerance: float = 0.1, max_passes: int = 100, model: Any = ...,
    state: Any = ..., down: Any = ..., loss: Any = ..., gradient_term: Any = ..., update: Any = ..., nbytes: Any = ...,
    compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ...,
    global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedamp(
    work: ClientWork, *, num_clients: int, strength: float = 0.1, sigma: float = 10.0, alpha: float | None = None,
    self_weight: float | None = None, model: Any = ..., loss: Any = ..., nbytes: Any = ..., compressed: Any = ...,
    equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ..., after_step: Any = ..., select: Any = ...,
    tested_model: Any = ..., gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedasync(
    work: ClientWork, *, concurrency: int, mixing: float, duration: Duration,
    staleness: Callable[[jax.Array], jax.Array] = ..., summed_as: Any = ..., client_map: Any = ..., uplink: Any = ...,
    num_clients: Any = ..., memory: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    nbytes: Any = ...,
) -> Algorithm: ...

def fedavg(
    work: ClientWork, *, uplink: Any = ..., aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ...,
    memory: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedavgm(
    work: ClientWork, *, learning_rate: optax.ScalarOrSchedule = 1.0, momentum: float = 0.9, uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., message: Any = ...,
    broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedbabu(
    work: ClientWork, *, is_head: Callable[[str], bool], model: Any = ..., state: Any = ..., memory: Any = ...,
    down: Any = ..., gradient_term: Any = ..., up: Any = ..., personal: Any = ..., compressed: Any = ...,
    stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ...,
    global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ...,
) -> Algorithm: ...

def fedbn(
    work: ClientWork, *, num_clients: int, is_local: Mask = ..., server: Any = ..., uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedbuff(
    work: ClientWork, *, concurrency: int, buffer: int, duration: Duration,
    server: optax.GradientTransformation | None = None, staleness: Callable[[jax.Array], jax.Array] = ...,
    summed_as: Any = ..., client_map: Any = ..., uplink: Any = ..., num_clients: Any = ..., memory: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedcm(
    work: ClientWork, *, alpha: float = 0.1, rho: float | None = None, model: Any = ..., memory: Any = ...,
    loss: Any = ..., personal: Any = ..., nbytes: Any = ..., stacked: Any = ..., equal_weights: Any = ...,
    global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ...,
) -> Algorithm: ...

def feddc(
    work: ClientWork, *, num_clients: int, alpha: float = 0.1, model: Any = ..., loss: Any = ..., personal: Any = ...,
    nbytes: Any = ..., stacked: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ...,
    tested_model: Any = ..., gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def feddecorr(
    work: ClientWork, model: Any, *, beta: float = 0.1, state: Any = ..., memory: Any = ..., down: Any = ...,
    begin: Any = ..., gradient_term: Any = ..., up: Any = ..., update: Any = ..., personal: Any = ...,
    nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def feddf(
    kinds: Sequence[Kind], *, kind_of: Sequence[int], public: jax.Array, public_size: int,
    distill: optax.GradientTransformation, distill_epochs: int = 1, distill_batch: int = 64, uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., message: Any = ...,
    broadcast: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def feddyn(
    work: ClientWork, *, alpha: float, num_clients: int, mean_size: float | None = None, tested_model: str = 'server',
    uplink: Any = ..., aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ...,
    decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedema(
    work: ClientWork, *, num_clients: int, strength: float | None = None, first: float = 0.7,
    drift_in: Callable[[str], bool] | None = None, server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedewc(
    work: ClientWork, model: Any, *, stages: Stages, strength: float = 1000.0, cap: float = 0.0001,
    fisher_batch: int = 128, state: Any = ..., memory: Any = ..., down: Any = ..., gradient_term: Any = ...,
    update: Any = ..., personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ...,
    equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ..., global_model: Any = ...,
    after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ..., trains: Any = ...,
    server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedex_lora(
    work: ClientWork, *, rank: int | None = None, adapts: Callable[[str], bool] | None = None,
    count_missed: bool = False, ranks: Ranks | None = None, whole_model: bool | None = None, uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., broadcast: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedexp(
    work: ClientWork, *, eps: float = 0.001, eps_decay: float | None = None, model: Any = ..., memory: Any = ...,
    down: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ..., personal: Any = ...,
    nbytes: Any = ..., stacked: Any = ..., equal_weights: Any = ..., path_length: Any = ..., global_model: Any = ...,
    after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ..., trains: Any = ...,
    server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedgcn(
    work: ClientWork, *, num_clients: int, hops: int = 2, model: Any = ..., state: Any = ..., down: Any = ...,
    begin: Any = ..., loss: Any = ..., gradient_term: Any = ..., update: Any = ..., personal: Any = ...,
    nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., needs_mean: Any = ..., path_length: Any = ...,
    global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedgen(
    work: ClientWork, model: Any, *, alpha: float = 10.0, beta: float = 10.0, annealing: float = 0.98,
    diversity: float = 1.0, generator_rate: float = 0.0003, generator_steps: int = 50, generator_batch: int = 32,
    generator_noise: int = 32, generator_hidden: int = 256, memory: Any = ..., gradient_term: Any = ...,
    personal: Any = ..., nbytes: Any = ..., equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ...,
    global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ...,
) -> Algorithm: ...

def fedgh(
    work: ClientWork, model: Any, *, num_clients: int, rates: Rates = 1, learning_rate: float = 0.01,
    head_batch_size: int = 10, gradient_term: Any = ..., nbytes: Any = ..., compressed: Any = ...,
    equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ..., after_step: Any = ..., select: Any = ...,
    tested_model: Any = ..., gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedgta(
    work: ClientWork, model: Any, *, num_clients: int, threshold: float = 0.5, propagations: int = 5,
    alpha: float = 0.5, moments: int = 10, temperature: float = 20.0, begin: Any = ..., loss: Any = ...,
    gradient_term: Any = ..., nbytes: Any = ..., compressed: Any = ..., equal_weights: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedit(
    work: ClientWork, *, rank: int | None = None, adapts: Callable[[str], bool] | None = None,
    whole_model: bool | None = None, uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    num_clients: Any = ..., broadcast: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedkseed(
    work: ClientWork, *, seeds: int = 4096, epsilon: float = 0.0005, seed: int = 0, uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., broadcast: Any = ...,
    decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedlc(
    work: ClientWork, model: Any, *, tau: float = 1.0, state: Any = ..., memory: Any = ..., down: Any = ...,
    gradient_term: Any = ..., up: Any = ..., update: Any = ..., personal: Any = ..., nbytes: Any = ...,
    compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ...,
    global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ...,
) -> Algorithm: ...

def fedlwf(
    work: ClientWork, model: Any, *, stages: Stages, strength: float = 3.0, temperature: float = 2.0, state: Any = ...,
    memory: Any = ..., down: Any = ..., gradient_term: Any = ..., up: Any = ..., update: Any = ..., personal: Any = ...,
    nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedmatch(
    work: ClientWork, *, logits: Callable[[Tree, jax.Array], jax.Array],
    augment: Callable[[jax.Array, jax.Array], jax.Array], probes: jax.Array, num_clients: int, helpers: int = 2,
    every: int = 10, confidence: float = 0.75, labelled: float = 10.0, agreement: float = 0.01,
    consistency: float = 0.01, apart: float = 10.0, sparse: float = 0.0001, server: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., normalise_by: Any = ...,
    nbytes: Any = ...,
) -> Algorithm: ...

def fedmd(
    kinds: Sequence[Kind], *, kind_of: Sequence[int], public: jax.Array, public_size: int,
    digest: optax.GradientTransformation, digest_epochs: int = 1, digest_batch: int = 64, smoothing: float = 0.01,
    num_clients: Any = ..., client_map: Any = ..., uplink: Any = ..., aggregator: Any = ..., message: Any = ...,
    decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fednova(
    work: ClientWork, *, server: optax.GradientTransformation | None = None, uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedntd(
    work: ClientWork, model: Any, *, beta: float = 1.0, temperature: float = 1.0, state: Any = ..., memory: Any = ...,
    down: Any = ..., begin: Any = ..., gradient_term: Any = ..., up: Any = ..., update: Any = ..., personal: Any = ...,
    nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedosd(
    work: ClientWork, *, stages: Stages, unlearning_rate: float = 0.1, recovery_rate: float = 0.1, model: Any = ...,
    state: Any = ..., memory: Any = ..., down: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ...,
    up: Any = ..., personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., equal_weights: Any = ...,
    needs_mean: Any = ..., path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ...,
    tested_model: Any = ..., gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., message: Any = ..., broadcast: Any = ...,
    decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedpac(
    work: ClientWork, model: Any, *, num_clients: int, strength: float = 1.0, head_rate: float = 0.1,
    head_momentum: float = 0.5, head_weight_decay: float = 0.0005, batch_size: int = 50, memory: Any = ...,
    gradient_term: Any = ..., nbytes: Any = ..., equal_weights: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedper(
    work: ClientWork, *, is_local: Mask, num_clients: int, server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedproto(
    work: ClientWork, model: Any, *, num_clients: int, strength: float = 1.0, predict_by: str = 'prototypes',
    gradient_term: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedprox(
    work: ClientWork, *, mu: float, server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    num_clients: Any = ..., memory: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedpub(
    work: ClientWork, model: Any, *, num_clients: int, tau: float = 3.0, l1: float = 0.0, proximal: float = 0.0,
    prune_below: float = 0.001, nbytes: Any = ..., compressed: Any = ..., equal_weights: Any = ...,
    needs_mean: Any = ..., path_length: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ...,
) -> Algorithm: ...

def fedrep(
    work: ClientWork, *, is_local: Mask, head_epochs: int, num_clients: int, server: Any = ..., uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedreplay(
    work: ClientWork, model: Any, *, stages: Stages, strength: float = 1.0, temperature: float = 2.0, state: Any = ...,
    memory: Any = ..., down: Any = ..., gradient_term: Any = ..., up: Any = ..., update: Any = ..., personal: Any = ...,
    nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedrod(
    work: ClientWork, model: Any, *, num_clients: int, state: Any = ..., down: Any = ..., gradient_term: Any = ...,
    update: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ...,
    needs_mean: Any = ..., path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ...,
    tested_model: Any = ..., gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedrolex(
    work: ClientWork, model: Any, *, rates: Rates = 'a-b-c-d-e', units: str = 'rolling', dynamic: bool = False,
    scaler: bool = True, masked_loss: bool = True, draw_seed: int = 0, state: Any = ..., memory: Any = ...,
    down: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ..., up: Any = ..., update: Any = ...,
    personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedrs(
    work: ClientWork, model: Any, *, alpha: float = 0.5, by_counts: bool = False, state: Any = ..., memory: Any = ...,
    down: Any = ..., gradient_term: Any = ..., up: Any = ..., update: Any = ..., personal: Any = ..., nbytes: Any = ...,
    compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ...,
    global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ...,
) -> Algorithm: ...

def fedsam(
    work: ClientWork, *, rho: float = 0.1, model: Any = ..., state: Any = ..., memory: Any = ..., down: Any = ...,
    begin: Any = ..., loss: Any = ..., gradient_term: Any = ..., up: Any = ..., update: Any = ..., personal: Any = ...,
    nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def fedsgd(
    work: ClientWork, *, learning_rate: optax.ScalarOrSchedule, uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., message: Any = ..., broadcast: Any = ...,
    decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedspeed(
    work: ClientWork, *, num_clients: int, strength: float = 0.1, rho: float = 0.1, model: Any = ..., down: Any = ...,
    loss: Any = ..., personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ...,
) -> Algorithm: ...

def fedsr(
    work: ClientWork, model: Any, *, l2r: float = 0.01, cmi: float | None = 0.001, gradient_term: Any = ...,
    personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ..., state: Any = ..., memory: Any = ..., down: Any = ...,
    begin: Any = ..., up: Any = ..., update: Any = ...,
) -> Algorithm: ...

def fedu(
    work: ClientWork, *, is_predictor: Callable[[str], bool], threshold: float, num_clients: int,
    drift_in: Callable[[str], bool] | None = None, server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fedvarp(
    work: ClientWork, *, num_clients: int, model: Any = ..., down: Any = ..., begin: Any = ..., loss: Any = ...,
    gradient_term: Any = ..., personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ...,
) -> Algorithm: ...

def fedyogi(
    work: ClientWork, *, learning_rate: optax.ScalarOrSchedule, b1: float = 0.9, b2: float = 0.99, tau: float = 0.001,
    uplink: Any = ..., aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., memory: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
    nbytes: Any = ...,
) -> Algorithm: ...

def fetchsgd(
    work: ClientWork, *, rows: int = 5, columns: int, fraction: float, learning_rate: float = 1.0,
    momentum: float = 0.9, seed: int = 0, server_decay: float | Callable[[jax.Array], jax.Array] | None = None,
    client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., message: Any = ..., broadcast: Any = ...,
    decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def ffa_lora(
    work: ClientWork, *, rank: int | None = None, adapts: Callable[[str], bool] | None = None,
    whole_model: bool | None = None, uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    num_clients: Any = ..., broadcast: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fine_tune(
    work: ClientWork, *, trains: Callable[[str], bool], uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    num_clients: Any = ..., memory: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def flexlora(
    work: ClientWork, *, ranks: Ranks, uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    num_clients: Any = ..., broadcast: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def flora(
    work: ClientWork, *, rank: int | None = None, adapts: Callable[[str], bool] | None = None,
    count_missed: bool = False, ranks: Ranks | None = None, whole_model: bool | None = None, uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., broadcast: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def fpl(
    work: ClientWork, model: Any, *, temperature: float = 0.02, max_clusters: int = 10, memory: Any = ...,
    gradient_term: Any = ..., personal: Any = ..., nbytes: Any = ..., equal_weights: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def gcfl_plus(
    work: ClientWork, *, num_clients: int, mean_below: float = 0.05, max_above: float = 0.1, warmup_rounds: int = 20,
    length: int = 5, max_clusters: int = 8, is_local: Callable[[str], bool] | None = None, model: Any = ...,
    loss: Any = ..., gradient_term: Any = ..., nbytes: Any = ..., compressed: Any = ..., equal_weights: Any = ...,
    needs_mean: Any = ..., path_length: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ...,
) -> Algorithm: ...

def gradient_ascent(
    work: ClientWork, *, stages: Stages, unlearning_rate: float = 0.1, radius: float = 0.05, model: Any = ...,
    state: Any = ..., memory: Any = ..., down: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ...,
    up: Any = ..., update: Any = ..., personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ...,
    equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ..., global_model: Any = ...,
    after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ..., trains: Any = ...,
    server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def heterofl(
    work: ClientWork, model: Any, *, rates: Rates = 'a-b-c-d-e', dynamic: bool = False, scaler: bool = True,
    masked_loss: bool = True, draw_seed: int = 0, rescale: bool | None = None, state: Any = ..., memory: Any = ...,
    down: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ..., up: Any = ..., update: Any = ...,
    personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def hetlora(
    work: ClientWork, *, ranks: Ranks, keep: float = 1.0, strength: float = 0.0, uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., broadcast: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def hierarchical(
    work: ClientWork, *, num_clients: int, edges: int | Sequence[int] = 5, edge_rounds: int = 2, model: Any = ...,
    memory: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ..., personal: Any = ...,
    compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ...,
    global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def ifca(
    work: ClientWork, *, clusters: int, num_clients: int, draw: Callable[[jax.Array], Tree] | None = None,
    uplink: Any = ..., client_map: Any = ..., broadcast: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
    nbytes: Any = ...,
) -> Algorithm: ...

def in_python(
    round: Callable[[Any, Any, PythonServer], tuple], work: ClientWork, model: Any = None, *, name: str = 'in_python',
    state: Callable[..., Any] | None = None, memory: Callable[..., Tree] | None = None,
    personal: Callable[[Any, Any, Any, int], Tree] | None = None, state_dicts: bool = False,
    exchanges: int | None = None, client: Callable | None = None, test: Callable | bool | None = None,
    client_map: Any = ..., num_clients: Any = ..., uplink: Any = ..., aggregator: Any = ...,
) -> Algorithm: ...

def lg_fedavg(
    work: ClientWork, *, is_local: Mask, num_clients: int, server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def local_only(
    work: ClientWork, *, num_clients: int, uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
    nbytes: Any = ...,
) -> Algorithm: ...

def marina(
    work: ClientWork, *, num_clients: int, uplink: Compressor = None, step_size: StepSize = 'theory',
    step_multiple: float = 1.0, constants: Constants | None = None, probability: float | None = None, model: Any = ...,
    state: Any = ..., memory: Any = ..., down: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ...,
    up: Any = ..., update: Any = ..., personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ...,
    needs_mean: Any = ..., path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ...,
    tested_model: Any = ..., trains: Any = ..., server: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def mime(
    work: ClientWork, *, uplink: Any = ..., client_map: Any = ..., num_clients: Any = ..., memory: Any = ...,
    decode: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def mimelite(
    work: ClientWork, *, uplink: Any = ..., aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ...,
    memory: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def moon(
    work: ClientWork, model: Any, *, num_clients: int, mu: float = 1.0, temperature: float = 0.5, state: Any = ...,
    down: Any = ..., gradient_term: Any = ..., update: Any = ..., personal: Any = ..., nbytes: Any = ...,
    compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ...,
    global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def partially_local(
    work: ClientWork, *, is_local: Mask, num_clients: int, server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def perfedavg(
    work: ClientWork, *, alpha: float, server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., message: Any = ..., broadcast: Any = ...,
    decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def perfedavg_fo(
    work: ClientWork, *, alpha: float, server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., message: Any = ..., broadcast: Any = ...,
    decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def perfedavg_hf(
    work: ClientWork, *, alpha: float, delta: float = 0.001, server: Any = ..., uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., message: Any = ...,
    broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def pfedme(
    work: ClientWork, *, strength: float, personal_learning_rate: float, num_clients: int, inner_steps: int = 5,
    beta: float = 1.0, personal_weight_decay: float | None = None, uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def qfedavg(
    work: ClientWork, *, q: float, learning_rate: float, uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def retrain(
    work: ClientWork, *, stages: Stages, model: Any = ..., state: Any = ..., memory: Any = ..., down: Any = ...,
    begin: Any = ..., loss: Any = ..., gradient_term: Any = ..., up: Any = ..., update: Any = ..., personal: Any = ...,
    nbytes: Any = ..., compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ...,
    path_length: Any = ..., global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ...,
    gradients: Any = ..., trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ...,
    client_map: Any = ..., num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def scaffnew(
    work: ClientWork, *, num_clients: int, uplink: Compressor = None, step_size: StepSize = 'theory',
    step_multiple: float = 1.0, constants: Constants | None = None, probability: float | None = None, model: Any = ...,
    state: Any = ..., memory: Any = ..., down: Any = ..., begin: Any = ..., loss: Any = ..., gradient_term: Any = ...,
    up: Any = ..., update: Any = ..., personal: Any = ..., nbytes: Any = ..., compressed: Any = ..., stacked: Any = ...,
    equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ..., global_model: Any = ...,
    after_step: Any = ..., select: Any = ..., tested_model: Any = ..., trains: Any = ..., server: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ...,
    summed_as: Any = ..., normalise_by: Any = ...,
) -> Algorithm: ...

def scaffold(
    work: ClientWork, *, num_clients: int, server: optax.GradientTransformation | None = None, uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ...,
    nbytes: Any = ...,
) -> Algorithm: ...

def semifl(
    work: ClientWork, *, logits: Callable[[Tree, jax.Array], jax.Array],
    augment: Callable[[jax.Array, jax.Array], jax.Array], labelled: Tree, at_server: ClientWork,
    threshold: float | None = 0.95, server: optax.GradientTransformation | None = None, uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., message: Any = ...,
    broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def splitfed_v1(
    net: Split, optimizer: optax.GradientTransformation, *, batch_size: int, epochs: int = 1, uplink: Any = ...,
    aggregator: Any = ..., client_map: Any = ..., num_clients: Any = ..., memory: Any = ..., message: Any = ...,
    broadcast: Any = ..., decode: Any = ..., summed_as: Any = ..., normalise_by: Any = ..., nbytes: Any = ...,
) -> Algorithm: ...

def task_finetune(
    work: ClientWork, model: Any, *, stages: Stages, state: Any = ..., memory: Any = ..., down: Any = ...,
    gradient_term: Any = ..., up: Any = ..., update: Any = ..., personal: Any = ..., nbytes: Any = ...,
    compressed: Any = ..., stacked: Any = ..., equal_weights: Any = ..., needs_mean: Any = ..., path_length: Any = ...,
    global_model: Any = ..., after_step: Any = ..., select: Any = ..., tested_model: Any = ..., gradients: Any = ...,
    trains: Any = ..., server: Any = ..., uplink: Any = ..., aggregator: Any = ..., client_map: Any = ...,
    num_clients: Any = ..., message: Any = ..., broadcast: Any = ..., decode: Any = ..., summed_as: Any = ...,
    normalise_by: Any = ...,
) -> Algorithm: ...
