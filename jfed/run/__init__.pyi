# Written by `python tests/stubs.py`; do not edit.
from collections.abc import Callable
from collections.abc import Mapping
from collections.abc import Sequence
from jfed import report
from jfed.core import Tree
from jfed.experiment import protocols
from jfed.experiment.profiling import Profile as Profile
from jfed.experiment.sweep_results import Quickest as Quickest
from jfed.experiment.sweep_results import at_grid_edge as at_grid_edge
from jfed.experiment.sweep_results import best_setting as best_setting
from jfed.experiment.sweep_results import quickest_setting as quickest_setting
from jfed.experiment.sweep_results import sweep_table as sweep_table
from jfed.experiment.sweeps import Sweep as Sweep
from jfed.experiment.sweeps import sweep as sweep
from jfed.run.client_state import init as init
from jfed.run.debugging import debug as debug
from jfed.run.evaluation import Scores as Scores
from jfed.run.evaluation import evaluate as evaluate
from jfed.run.evaluation import evaluate_adapted as evaluate_adapted
from jfed.run.evaluation import evaluate_clients as evaluate_clients
from jfed.run.evaluation import evaluate_peers as evaluate_peers
from jfed.run.probe import linear_probe as linear_probe
from jfed.run.rounds import Moment as Moment
from jfed.run.rounds import iterate as iterate
from jfed.run.rounds import scan_rounds as scan_rounds
from jfed.run.rounds import step as step
from jfed.run.scoring import score as score
from jfed.run.scoring import score_clients as score_clients
from jfed.run.stream import stream as stream
from jfed.run.stream import stream_clients as stream_clients
from typing import Any
import os

__all__ = [
    "Moment", "Profile", "Quickest", "Scores", "Sweep", "at_grid_edge", "best_setting", "compare", "debug", "evaluate",
    "evaluate_adapted", "evaluate_clients", "evaluate_peers", "init", "iterate", "linear_probe", "profile",
    "quickest_setting", "scan_rounds", "score", "score_clients", "step", "stream", "stream_clients", "sweep",
    "sweep_table",
]

def compare(
    methods: Sequence[Any] | Mapping[str, Any], model: Any = None, train: Tree = None, test: Tree = None, *,
    rounds: int | None | Any = None, seeds: int | None | Any = None, settings: Mapping[str, Any] | None | Any = None,
    tune: Mapping[str, Sequence[Any]] | None | Any = None, grid: Mapping[str, Sequence[Any]] | None | Any = None,
    metric: str | Callable | None | Any = None, last: float | Any = 1,
    out: str | os.PathLike | report.Run | None | Any = None, resume: bool | Any = False, track: str | None | Any = None,
    job: int | Mapping[str, int | str] | None | Any = None,
    order: Callable | Mapping[str, Callable] | None | Any = None, keep_models: bool | None | Any = None,
    data_name: str | None | Any = None, protocol: str | protocols.Protocol | None | Any = None,
    result: protocols.Result | None | Any = None, client_state: str | None | Any = None, merge_lora: bool | Any = ...,
    download: bool | Any = ..., seed: int | Any = ..., strict: bool | Any = ..., debug: bool | Any = ...,
    dry_run: Any = ..., listen: Any = ..., credentials: str | Any = ..., timeout: float | Any = ...,
    accept_changes: bool | Any = ..., may_diverge: bool | Any = ..., retrain_changed: bool | Any = ...,
    reuse: Any = ..., metrics: Any = ..., split: str | Any = ..., time: str | Any = ..., window: int | Any = ...,
    horizon: int | Any = ..., online: Any = ..., history: int | Any = ..., validation: Any = ..., partition: Any = ...,
    num_clients: int | Any = ..., cohort: int | Any = ..., cohorts: Any = ..., server_data: float | Any = ...,
    equal_weights: bool | Any = ..., every: int | Any = ..., target: float | Any = ..., stop: bool | Any = ...,
    patience: int | Any = ..., start_from: Any = ..., clock: Any = ..., fleet: Any = ..., train_when: Any = ...,
    send_when: Any = ..., deadline: float | Any = ..., first: int | Any = ..., unfinished: str | Any = ...,
    secure_sum: int | Any = ..., privacy: Any = ..., public_data: Any = ..., secret: bool | Any = ...,
    audit: int | Any = ..., invert: bool | Any = ..., devices: int | Any = ..., together: bool | Any = ...,
    parties: Any = ..., party: str | Any = ..., embedding: int | Any = ..., holder: str | Any = ..., shift: Any = ...,
    shifted: Any = ..., tests: Any = ..., hold_out: Any = ..., clients_per_domain: int | Any = ..., tasks: Any = ...,
    replay: int | Any = ..., forget: Any = ..., stage_rounds: Any = ..., remember: int | Any = ...,
    epochs: int | Any = ..., batch_size: int | Any = ..., learning_rate: float | Any = ..., momentum: float | Any = ...,
    local_steps: int | Any = ..., optimizer: Any = ..., client_optimizer: Any = ..., warmup: float | Any = ...,
    lr_schedule: Any = ..., accumulate: int | Any = ..., gradient_accumulation_steps: int | Any = ...,
    keep_optimizer: bool | Any = ..., drop_last: bool | Any = ..., shuffle: bool | Any = ..., batches: Any = ...,
    weight_decay: float | Any = ..., clip: float | Any = ..., decay: float | Any = ..., augment: Any = ...,
    standardise: bool | Any = ..., precision: Any = ..., remat: bool | Any = ..., lora: int | Any = ...,
    server: Any = ..., server_rate: float | Any = ..., server_momentum: float | Any = ..., problem: Any = ...,
    uplink: Any = ..., downlink: Any = ..., topology: Any = ..., epsilon: Any = ..., attack: Any = ...,
    attackers: Any = ..., attack_start: int | Any = ..., attack_end: int | Any = ..., aggregator: Any = ...,
    byzantine: int | Any = ..., label: str | Any = ..., client: str | Any = ..., id: str | Any = ...,
    text: str | Any = ..., vocabulary: int | Any = ..., characters: bool | Any = ..., length: int | Any = ...,
    tokenizer: Any = ..., token_dtype: str | Any = ..., join_rows: Any = ..., test_tokens: int | Any = ...,
    task: Any = ..., leave_out: Any = ..., words: Any = ..., missing: Any = ..., column_names: Any = ...,
    encoding: Any = ..., separator: str | Any = ..., decimal: Any = ..., quoted: Any = ..., sheet: Any = ...,
    edges: str | Any = ..., node: str | Any = ..., ends: Any = ..., side: int | Any = ..., channels: int | Any = ...,
    layout: str | Any = ..., image: str | Any = ..., labels: Any = ..., part: str | Any = ..., masks: Any = ...,
    ignore: Any = ..., mask_values: Any = ..., drawn_on: str | Any = ..., bits: int | Any = ...,
    train_part: str | Any = ..., summed_as: Any = ..., client_map: Any = ..., loss: Any = ..., work: Any = ...,
    sampler: Any = ..., evaluate: Any = ..., summarise: Any = ..., pick: Any = ..., **values: Any,
) -> report.Comparison: ...

def profile(
    model: Any, train: Tree, *, method: Any = 'fedavg', download: bool | Any = ..., protocol: Any = ...,
    test: Any = ..., partition: Any = ..., num_clients: int | Any = ..., cohort: int | Any = ...,
    epochs: int | Any = ..., batch_size: int | Any = ..., learning_rate: float | Any = ..., momentum: float | Any = ...,
    local_steps: int | Any = ..., optimizer: Any = ..., client_optimizer: Any = ..., warmup: float | Any = ...,
    lr_schedule: Any = ..., accumulate: int | Any = ..., gradient_accumulation_steps: int | Any = ...,
    keep_optimizer: bool | Any = ..., drop_last: bool | Any = ..., shuffle: bool | Any = ..., batches: Any = ...,
    weight_decay: float | Any = ..., clip: float | Any = ..., decay: float | Any = ..., augment: Any = ...,
    standardise: bool | Any = ..., precision: Any = ..., remat: bool | Any = ..., lora: int | Any = ...,
    server: Any = ..., server_rate: float | Any = ..., server_momentum: float | Any = ..., uplink: Any = ...,
    topology: Any = ..., epsilon: Any = ..., attack: Any = ..., attackers: Any = ..., attack_start: int | Any = ...,
    attack_end: int | Any = ..., aggregator: Any = ..., byzantine: int | Any = ..., label: str | Any = ...,
    client: str | Any = ..., id: str | Any = ..., text: str | Any = ..., vocabulary: int | Any = ...,
    characters: bool | Any = ..., length: int | Any = ..., tokenizer: Any = ..., token_dtype: str | Any = ...,
    join_rows: Any = ..., test_tokens: int | Any = ..., task: Any = ..., leave_out: Any = ..., words: Any = ...,
    missing: Any = ..., column_names: Any = ..., encoding: Any = ..., separator: str | Any = ..., decimal: Any = ...,
    quoted: Any = ..., sheet: Any = ..., edges: str | Any = ..., node: str | Any = ..., ends: Any = ...,
    side: int | Any = ..., channels: int | Any = ..., layout: str | Any = ..., image: str | Any = ...,
    labels: Any = ..., part: str | Any = ..., masks: Any = ..., ignore: Any = ..., mask_values: Any = ...,
    drawn_on: str | Any = ..., bits: int | Any = ..., train_part: str | Any = ..., summed_as: Any = ...,
    client_map: Any = ..., loss: Any = ..., work: Any = ..., sampler: Any = ..., **values: Any,
) -> Profile: ...
