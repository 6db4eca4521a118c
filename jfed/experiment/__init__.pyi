# Written by `python tests/stubs.py`; do not edit.
from collections.abc import Mapping
from collections.abc import Sequence
from jfed import report
from jfed.clients.sharded import over_devices as over_devices
from jfed.experiment._workloads.text.task import language_task as language_task
from jfed.experiment.kept import load_model as load_model
from jfed.experiment.recording import fairness as fairness
from jfed.experiment.recording import record as record
from jfed.experiment.replaying import Replay as Replay
from jfed.experiment.replaying import Weights
from jfed.experiment.script import Options as Options
from jfed.experiment.script import as_script as as_script
from jfed.experiment.script import cli as cli
from jfed.experiment.script import client_map as client_map
from jfed.experiment.script import conclude as conclude
from jfed.experiment.script import mean_of_seeds as mean_of_seeds
from jfed.experiment.script import over_cells as over_cells
from jfed.experiment.script import over_seeds as over_seeds
from jfed.experiment.script_data import ClassificationData as ClassificationData
from jfed.experiment.script_data import DataOptions as DataOptions
from jfed.experiment.script_data import PartyOptions as PartyOptions
from jfed.experiment.throughput import Throughput as Throughput
from jfed.experiment.throughput import throughput_of as throughput_of
from typing import Any

__all__ = [
    "ClassificationData", "DataOptions", "Options", "PartyOptions", "Replay", "Throughput", "as_script", "cli",
    "client_map", "compare", "conclude", "fairness", "language_task", "load_model", "mean_of_seeds", "over_cells",
    "over_devices", "over_seeds", "record", "replay", "throughput_of",
]

def compare(
    name: str, options: Options, *arguments: Any, model: Any = ..., train: Any = ..., test: Any = ...,
    rounds: int | Any = ..., settings: Any = ..., tune: Any = ..., grid: Any = ..., metric: str | Any = ...,
    last: float | Any = ..., resume: bool | Any = ..., track: str | Any = ..., job: Any = ..., order: Any = ...,
    keep_models: bool | Any = ..., data_name: str | Any = ..., protocol: Any = ..., result: Any = ...,
    client_state: Any = ..., methods: Any = ..., merge_lora: bool | Any = ..., download: bool | Any = ...,
    seed: int | Any = ..., strict: bool | Any = ..., debug: bool | Any = ..., dry_run: Any = ..., listen: Any = ...,
    credentials: str | Any = ..., timeout: float | Any = ..., accept_changes: bool | Any = ...,
    may_diverge: bool | Any = ..., retrain_changed: bool | Any = ..., reuse: Any = ..., metrics: Any = ...,
    split: str | Any = ..., time: str | Any = ..., window: int | Any = ..., horizon: int | Any = ..., online: Any = ...,
    history: int | Any = ..., validation: Any = ..., partition: Any = ..., num_clients: int | Any = ...,
    cohort: int | Any = ..., cohorts: Any = ..., server_data: float | Any = ..., equal_weights: bool | Any = ...,
    every: int | Any = ..., target: float | Any = ..., stop: bool | Any = ..., patience: int | Any = ...,
    start_from: Any = ..., clock: Any = ..., fleet: Any = ..., train_when: Any = ..., send_when: Any = ...,
    deadline: float | Any = ..., first: int | Any = ..., unfinished: str | Any = ..., secure_sum: int | Any = ...,
    privacy: Any = ..., public_data: Any = ..., secret: bool | Any = ..., audit: int | Any = ...,
    invert: bool | Any = ..., devices: int | Any = ..., together: bool | Any = ..., parties: Any = ...,
    party: str | Any = ..., embedding: int | Any = ..., holder: str | Any = ..., shift: Any = ..., shifted: Any = ...,
    tests: Any = ..., hold_out: Any = ..., clients_per_domain: int | Any = ..., tasks: Any = ...,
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

def replay(
    method: Any, model: Any, train: Any, weights: Sequence[Weights] | Mapping[int, Weights], *,
    personal: Mapping[int, Mapping[int, Weights]] | None | Any = None, tolerance: float | Any = 0.0001, test: Any = ...,
    cohorts: Any = ..., epochs: int | Any = ..., batch_size: int | Any = ..., learning_rate: float | Any = ...,
    momentum: float | Any = ..., local_steps: int | Any = ..., optimizer: Any = ..., client_optimizer: Any = ...,
    warmup: float | Any = ..., lr_schedule: Any = ..., accumulate: int | Any = ..., keep_optimizer: bool | Any = ...,
    drop_last: bool | Any = ..., shuffle: bool | Any = ..., batches: Any = ..., weight_decay: float | Any = ...,
    clip: float | Any = ..., decay: float | Any = ..., augment: Any = ..., **options: Any,
) -> Replay: ...
