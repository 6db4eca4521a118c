"""The options of `run.compare` and `jfed compare`, one row each.

The parser, the checks, the caption, the help, the saved file and the manual's table all read these rows. To add an
option, write its row, and use it where `Owner` says.
"""

import dataclasses
import textwrap
from typing import Any, Literal

Owner = Literal[
    "command",  # `command.py`; only on the command line
    "call",  # an argument of `compare`, the same for all methods and settings
    "cell",  # a field of `Cell`
    "parts",  # a value that `Cell.made` passes by name
    "sgd",  # an argument of the default work
    "recipe",  # a keyword argument of `_recipe.sgd`
    "model",  # a field of the `Blueprint` of a workload's model
    "attack",  # `_attacks/`, beside an attack
    "threat",  # `_attacks/`, beside an attack or an aggregator
    "system",  # `_protections/system`
    "privacy",  # the rest of `_protections/`
    "scenario",  # `_workloads/scenario/`
    "method",  # an argument of the methods that take it
    "reader",  # an argument of the reader of `data`
]

Kind = Literal["whole", "number", "flag", "text", "list", "object", "function", "any"]
"""A "text" is never read as a number. No word stands for an "object", or a "function", which takes values by name."""


@dataclasses.dataclass(frozen=True)
class Option:
    """An option of a comparison."""

    name: str
    kind: Kind
    owner: Owner
    help: str  # "" hides it
    default: Any = None
    caption: str = ""  # for the owners "sgd" and "recipe": a sentence with {} for the value
    also_called: tuple[str, ...] = ()  # by other tools; an error then suggests this option
    readers: tuple[str, ...] = ()  # those that take it: "images", "table", "second table", "corpus" or "name"
    yields: bool = False  # to a function that has an argument of this name; see `YIELDING`
    for_all: bool = False  # a method without it would have an unfair advantage
    saved: bool = True  # in the file that repeats a comparison
    continues: bool = False  # a command that resumes with only such options takes the others from that file
    single: bool = False  # several values on the command line are an error, and not settings
    last_counts: bool = False  # if its flag is repeated; otherwise the values add up
    parsed_as: Any = None  # the type by which the parser checks it; other flags may also be those of a method
    for_speed: bool = False  # it changes only speed and rounding, so a folder resumes with another value
    topic: str = ""  # of `jfed compare --help TOPIC` and the manual; by default that of its owner or its first reader


_WORDS = tuple[str, ...]
_TABLE, _FILE, _IMAGES = ("table",), ("table", "second table"), ("images",)
_CORPUS = ("corpus",)
_OF_A_CORPUS: dict[str, Any] = {"readers": _CORPUS, "yields": True, "topic": "language"}
_OF_THIS_CALL: dict[str, Any] = {"saved": False, "continues": True}
_UNLESS_TAKEN: dict[str, Any] = {"readers": _IMAGES, "yields": True}
_OF_SOME_TABLES: dict[str, Any] = {"readers": _TABLE, "yields": True}
_TOPIC_OF_OWNER = {"command": "runs", "call": "runs", "system": "phones", "privacy": "privacy", "scenario": "scenarios"}
_TOPIC_OF_OWNER |= {"attack": "attacks", "threat": "attacks"}

# fmt: off
_ROWS = (
    Option("methods", "list", "call", "such as fedavg, fedprox:mu=0.1 or mine.py:ours; FedAvg=fedavg gives a label",
           continues=True, last_counts=True, parsed_as=_WORDS, topic="training"),
    Option("data", "text", "command", "names, folders or files; such as cifar10, images, a table, a graph or LIBSVM",
           default="fashion_small", last_counts=True, parsed_as=_WORDS, topic="data"),
    Option("seeds", "whole", "call", "runs of each method in each setting",
           default=3, continues=True, single=True, parsed_as=int, topic="results"),
    Option("tune", "list", "cell", "values to try, as in learning_rate=0.01,0.03,0.1; validation data choose",
           parsed_as=_WORDS, topic="results"),
    Option("grid", "list", "cell", "values to run with all seeds; the best on the test data is shown",
           parsed_as=_WORDS, topic="results"),
    Option("columns", "list", "command", "of the table, such as accuracy, best, best_round, last_5, bytes_up, "
           "bytes_down, simulated_seconds, epsilon, tuned, or server_NAME for what a method logs",
           continues=True, parsed_as=_WORDS, topic="results"),
    Option("against", "text", "command", "a method to which the table gives paired differences, with their intervals",
           yields=True, continues=True, topic="results"),
    Option("show", "list", "command", "the methods that tables and figures show, in this order; by default all",
           yields=True, topic="results", **_OF_THIS_CALL),
    Option("experiments", "list", "command", "those of the file to run; by default all", yields=True, **_OF_THIS_CALL),
    Option("config", "list", "command", "a TOML or YAML file of these options, which the command line overrides",
           saved=False, parsed_as=_WORDS),
    Option("out", "text", "call", "the folder of the results; by default a new one under runs/",
           single=True, parsed_as=str, **_OF_THIS_CALL),
    Option("resume", "flag", "call", "continues the comparison in that folder; it may add methods, seeds or rounds",
           single=True, parsed_as=bool, **_OF_THIS_CALL),
    Option("job", "any", "call", "trains only run N, or the runs of seed=N, method=X, setting=X or cell=N",
           yields=True, single=True, parsed_as=_WORDS, **_OF_THIS_CALL),
    Option("keep_models", "flag", "call",
           "keeps all final models and the last checkpoint, whatever their size; under DP it implies secret",
           yields=True, continues=True, single=True, parsed_as=bool),
    Option("merge_lora", "flag", "call", "also writes a language model with its LoRA matrices merged; by default true",
           yields=True, continues=True, single=True, topic="language"),
    Option("track", "text", "call", "also sends the rows of each run to tensorboard, wandb or mlflow",
           single=True, parsed_as=Literal["tensorboard", "wandb", "mlflow"] | None, **_OF_THIS_CALL),
    Option("download", "flag", "reader", "fetches the data set if it is not found",
           readers=("images", "table", "name"), single=True, parsed_as=bool, topic="data"),
    Option("join_cluster", "flag", "command", "deals the runs to the processes of a TPU pod or a Kubernetes Job",
           parsed_as=bool, topic="devices", **_OF_THIS_CALL),
    Option("seed", "whole", "call", "trains only this seed, as a job", yields=True, **_OF_THIS_CALL),
    Option("strict", "flag", "call", "makes warnings that put a result in doubt errors", yields=True, **_OF_THIS_CALL),
    Option("debug", "flag", "call", "runs two clients step by step, for print and pdb, and finds a NaN; writes nothing",
           yields=True, **_OF_THIS_CALL),
    Option("dry_run", "any", "call", "only predicts the memory and time of strategies, here or on such as a100",
           yields=True, single=True, topic="devices", **_OF_THIS_CALL),
    Option("listen", "any", "call", "HOST:PORT, at which it trains with sites that run `jfed site`",
           yields=True, single=True, topic="devices", **_OF_THIS_CALL),
    Option("credentials", "text", "call", "for listen: a folder with authority.pem, server.pem and server.key",
           yields=True, single=True, topic="devices", **_OF_THIS_CALL),
    Option("timeout", "number", "call", "for listen: the seconds to wait for sites",
           default=600.0, yields=True, single=True, topic="devices", **_OF_THIS_CALL),
    Option("accept_changes", "flag", "call", "resumes runs that have changed, and says so in the caption",
           yields=True, **_OF_THIS_CALL),
    Option("may_diverge", "flag", "call", "a diverged run or an always dropped client is a result, not an error",
           yields=True, **_OF_THIS_CALL),
    Option("retrain_changed", "flag", "call", "trains the methods that have changed anew, and sets their runs aside",
           yields=True, **_OF_THIS_CALL),
    Option("reuse", "list", "call", "folders of other comparisons, whose equal runs are copied and not trained again",
           yields=True, **_OF_THIS_CALL),
    Option("client_state", "any", "call", "device, sharded, host or disk; by default the first that has room",
           yields=True, single=True, topic="devices", **_OF_THIS_CALL),
    Option("protocol", "any", "call", "a paper's clients, test set, recipe and model, such as pfllib or moon",
           yields=True, topic="training"),
    Option("metric", "text", "call", "to tune by and show, such as auc, f1 or dice; by default accuracy or rmse",
           single=True, topic="results"),
    Option("metrics", "list", "parts", "further ones, by name or as functions; or one function like models.metrics",
           topic="results"),
    Option("order", "any", "call", "min if less of the metric is better, max if more is", yields=True, topic="results"),
    Option("last", "number", "call", "the number, or the share, of evaluations whose mean is a run's result",
           default=1, single=True, topic="results"),
    Option("result", "any", "call", "last; validation, the round that is best on such data; or best, on the test data",
           yields=True, topic="results"),
    Option("split", "text", "call", "time takes each client's last rows to test and validate on, and not random ones",
           yields=True, topic="tables"),
    Option("time", "text", "call", "the column of a table that orders its rows; it implies such a split", yields=True,
           topic="tables"),
    Option("window", "whole", "call", "forecasts the label of a time series from so many earlier rows", yields=True,
           topic="tables"),
    Option("horizon", "whole", "call", "the rows that a window forecasts", default=1, yields=True, topic="tables"),
    Option("online", "any", "call", "tests on each period's examples, then trains on them; its length, such as 1d",
           yields=True, topic="scenarios"),
    Option("history", "whole", "call", "the first periods of online learning, which train and scale, and test nothing",
           default=10, yields=True, topic="scenarios"),
    Option("data_name", "text", "call", "the name of the data set in the caption", yields=True, single=True,
           topic="data"),

    Option("method", "function", "cell", ""),
    Option("train", "any", "cell", ""),
    Option("model", "any", "cell", "such as two_nn, resnet20 or net.py:Net; values follow a colon, as in mlp:64",
           last_counts=True),
    Option("test", "any", "cell", "a share of each client's examples, a part of a folder, or further tables",
           last_counts=True, topic="data"),
    Option("validation", "any", "cell", "a share of each client's training examples, examples, or a part of a folder",
           default=0.1, topic="data"),
    Option("partition", "any", "cell", "such as iid, dirichlet:0.1 or metis; or given, as in split.json",
           default="iid", last_counts=True, topic="data"),
    Option("num_clients", "whole", "cell", "the number of clients", default=100, last_counts=True, topic="data"),
    Option("cohort", "whole", "parts", "clients in a round, by default a tenth and at least 10; None takes all",
           also_called=("clients_per_round",), last_counts=True),
    Option("cohorts", "any", "parts", "the clients of each round, as in [[0, 2], [1, 2]]; or a JSON file of them",
           yields=True),
    Option("server_data", "number", "parts", "the share of the examples that the server holds, for FedDF or SemiFL",
           yields=True, also_called=("public_share", "proxy_data"), topic="data"),
    Option("equal_weights", "flag", "parts", "all clients count the same at the server; some methods always weigh so",
           yields=True, also_called=("uniform_weights", "unweighted")),
    Option("rounds", "whole", "cell", "rounds of each run",
           default=100, also_called=("num_rounds",), continues=True, last_counts=True),
    Option("every", "whole", "cell", "rounds between evaluations; by default a twentieth of all", topic="results"),
    Option("target", "number", "cell", "of the metric, such as 0.8, for the rounds and bytes until it is reached",
           last_counts=True, topic="results"),
    Option("stop", "flag", "cell", "ends a run at the target; its curves then repeat their last point",
           topic="results"),
    Option("patience", "whole", "parts", "ends a run after so many evaluations without progress on validation data",
           yields=True, also_called=("early_stopping",), topic="results"),
    Option("start_from", "any", "parts", "the folder of a kept model, parameters or PyTorch's weights, to begin with",
           yields=True, also_called=("warm_start", "init_from", "initial_parameters")),
    Option("clock", "any", "parts", "the seconds of a client's round, for all methods, such as lognormal:1,0.5",
           yields=True, topic="phones"),

    Option("fleet", "any", "system", "simulated devices, such as phones or phones:work=0.1, for time and energy"),
    Option("train_when", "any", "system", "a condition such as charging; the server samples among such devices"),
    Option("send_when", "any", "system", "a condition such as wifi, for which a finished update waits"),
    Option("deadline", "number", "system", "the simulated seconds after which an update is late"),
    Option("first", "whole", "system", "a synchronous round ends when so many updates have arrived"),
    Option("unfinished", "text", "system", "lost, or sent: a client that must stop sends its partial work",
           default="lost"),
    Option("secure_sum", "whole", "system", "secure aggregation, with the fewest updates that the server may decrypt",
           also_called=("secure_aggregation", "secagg"), topic="privacy"),
    Option("privacy", "any", "privacy", "a guarantee for each method: central:8, distributed:8, local:8 or example:8",
           also_called=("dp", "dp_sgd")),
    Option("public_data", "any", "call", "test, a file or examples, from which moments, categories and vocabulary come",
           yields=True, single=True, topic="privacy"),
    Option("secret", "flag", "privacy", "draws noise and samples from a secret key, and keeps the private model"),
    Option("audit", "whole", "privacy", "canaries in a further run of each seed, for a lower bound on epsilon"),
    Option("invert", "flag", "privacy", "shows what the server recovers from one update"),

    Option("devices", "whole", "parts", "for strategies such as ring and pipeline; a CPU is split into so many",
           yields=True, topic="devices"),
    Option("together", "flag", "parts", "all processes train each strategy at once, and devices counts those of all",
           yields=True, for_speed=True, topic="devices"),

    Option("parties", "list", "parts", "each party's columns, as in bank=age,income shop; shop gets the rest",
           yields=True, topic="tables"),
    Option("party", "text", "parts", "a method sees only the columns of this party", yields=True, topic="tables"),
    Option("embedding", "whole", "parts", "the numbers that each party sends for an example in vertical; by default 16",
           yields=True, topic="tables"),
    Option("holder", "text", "parts", "the party that has the labels in vertical, by default the last; or none",
           yields=True, topic="tables"),

    Option("shift", "any", "scenario", "changes the examples, such as rotate:0,75, noisy_labels:0.4 or long_tail:0.01"),
    Option("shifted", "list", "scenario", "the clients that it changes: names, numbers or a share; by default all"),
    Option("tests", "list", "scenario", "a column for each: clients, domains, changes such as blur:1, or sets by name",
           topic="results"),
    Option("hold_out", "any", "scenario", "clients that only test: a name, a list, a share, or each in turn"),
    Option("clients_per_domain", "whole", "scenario", "deals the examples of each client of the data to so many"),
    Option("tasks", "list", "scenario", "a number of class-incremental tasks, their classes, changes, or stage"),
    Option("replay", "whole", "scenario", "the examples of earlier tasks that each client keeps"),
    Option("forget", "list", "scenario", "the clients to unlearn: names, numbers or a share"),
    Option("stage_rounds", "list", "scenario", "of each task, or of training, unlearning and recovery"),
    Option("remember", "whole", "scenario", "the last periods whose examples a client keeps online; by default all"),

    Option("epochs", "whole", "sgd", "local epochs in a round",
           default=1, caption="Local epochs: {}.", also_called=("local_epochs",), last_counts=True),
    Option("batch_size", "whole", "sgd", "of the clients' SGD",
           default=10, caption="Batch size: {}.", last_counts=True),
    Option("learning_rate", "number", "sgd", "of the clients' SGD",
           default=0.05, caption="Learning rate: {}.", also_called=("lr", "local_lr", "client_lr"), last_counts=True),
    Option("momentum", "number", "sgd", "of the clients' SGD", caption="Momentum: {}."),
    Option("local_steps", "whole", "recipe", "in a round, in place of epochs", caption="Local steps: {}."),
    Option("optimizer", "any", "recipe", "of clients and strategies: sgd, adam, adamw, muon or mine.py:ours",
           caption="Optimizer: {}."),
    Option("client_optimizer", "any", "recipe", "another name of optimizer", caption="Client optimizer: {}."),
    Option("warmup", "number", "recipe", "the steps, or the share of all, in which the learning rate rises from 0",
           caption="Warm-up: {}.", also_called=("warmup_steps", "warmup_ratio")),
    Option("lr_schedule", "any", "recipe", "how the learning rate then falls: cosine, cosine:0.1, linear or wsd",
           caption="Schedule of the learning rate: {}.", also_called=("scheduler", "lr_scheduler_type")),
    Option("accumulate", "whole", "recipe", "the microbatches into which each batch is divided, to save memory",
           caption="Gradients are accumulated over {} microbatches."),
    Option("gradient_accumulation_steps", "whole", "method", "multiplies the batch, as in nanoGPT",
           single=True, topic="language"),
    Option("keep_optimizer", "flag", "recipe", "each client keeps its optimizer state from round to round",
           caption="Clients keep their optimizer state: {}."),
    Option("drop_last", "flag", "recipe", "an epoch leaves out its short last batch, as in PyTorch",
           caption="The short last batch of an epoch is {}."),
    Option("shuffle", "flag", "recipe", "false reads each client's examples in their stored order",
           caption="Examples are read in {} order."),
    Option("batches", "any", "recipe", "those of another run, by round, client and step; or a JSON file of them",
           caption="Batches are {}."),
    Option("weight_decay", "number", "recipe", "it is added to the gradient after clip; adamw and muon decouple it",
           caption="Weight decay: {}.", also_called=("wd",)),
    Option("clip", "number", "recipe", "the largest global norm of a local gradient, with a method's terms",
           caption="Gradients are clipped to norm {}."),
    Option("decay", "number", "recipe", "round t, from 0, multiplies the learning rate by decay^t, or by decay(t)",
           caption="The learning rate decays by a factor of {}."),
    Option("augment", "any", "recipe", "of training batches: crop_flip, shift:2+grey, or a function (key, x) -> x",
           caption="Augmentation: {}."),
    Option("standardise", "flag", "model", "standardises inputs by channel, with the moments of the training data"),
    Option("standardize", "flag", "model", ""),
    Option("precision", "any", "model", "bfloat16, or float16 for a T4, by models.mixed_precision",
           default="float32", also_called=("amp", "mixed_precision")),
    Option("remat", "flag", "model", "recomputes activations to save memory, by models.rematerialised",
           also_called=("gradient_checkpointing",), for_speed=True),
    Option("lora", "whole", "model", "trains only LoRA matrices of this rank, with alpha twice as large",
           topic="language"),

    Option("server", "any", "method", "the server optimizer of FedBuff and others: sgd, adam, yogi or mine.py:ours",
           for_all=True),
    Option("server_rate", "number", "method", "the learning rate of that server, or of FedAvgM, FedAdam and the like",
           also_called=("server_lr", "server_learning_rate")),
    Option("server_momentum", "number", "method", "the momentum of such a server"),
    Option("problem", "any", "parts", "such as logistic:0.001 or quadratics, in place of model and test set",
           yields=True),
    Option("uplink", "any", "method", "compresses what clients send, such as top_k:0.01+quantize:4+error_feedback",
           for_all=True, topic="compression"),
    Option("downlink", "any", "parts", "compresses the changes of the model that the server sends, such as top_k:0.1",
           yields=True, topic="compression"),
    Option("topology", "any", "method", "of decentralised methods", default="ring"),
    Option("epsilon", "any", "method", "of DP-FedAvg, which is added unless a method has an argument of this name",
           topic="privacy"),
    Option("attack", "any", "attack", "such as backdoor:target=2, label_flip, min_max or none", yields=True),
    Option("attackers", "any", "threat", "a share or a number, which take the first clients, or a list of ids",
           default=0.1),
    Option("attack_start", "whole", "attack", "the rounds that are completed when the attack starts", default=0),
    Option("attack_end", "whole", "attack", "the rounds after which it ends, for the plot of its durability"),
    Option("aggregator", "any", "method", "such as median, multi_krum, flame or nnm+median",
           also_called=("defence", "defense"), for_all=True, topic="attacks"),
    Option("byzantine", "whole", "threat", "attackers in a round to tolerate; by default their mean + 2 deviations"),

    Option("label", "text", "reader", "the column to predict", readers=_TABLE + _IMAGES),
    Option("client", "text", "reader", "the column that names each row's client", readers=_TABLE + _IMAGES + _CORPUS),
    Option("id", "text", "reader", "the column that joins a table for each party of vertical learning",
           **_OF_SOME_TABLES),
    Option("text", "text", "reader", "a column of texts, for next-word prediction or a tokenizer", topic="texts",
           readers=_TABLE + _CORPUS, yields=True),
    Option("vocabulary", "whole", "reader", "the most frequent words of these texts; by default 10,000",
           topic="texts", **_OF_SOME_TABLES),
    Option("characters", "flag", "reader", "cuts Chinese, Thai and the like into characters; by default if unsegmented",
           topic="texts", **_OF_SOME_TABLES),
    Option("length", "whole", "reader", "of an example of these texts; by default 20 words, or 128 tokens",
           also_called=("seq_len", "block_size", "max_length"), topic="texts", readers=_TABLE + _CORPUS, yields=True),
    Option("tokenizer", "any", "reader", "characters, bytes, or a Hugging Face name or folder; by default the model's",
           **_OF_A_CORPUS),
    Option("token_dtype", "text", "reader", "of a file of tokens without a header; by default uint16", **_OF_A_CORPUS),
    Option("join_rows", "any", "reader", "reads rows as one text, without end tokens; a text given stands between",
           **_OF_A_CORPUS),
    Option("test_tokens", "whole", "reader", "the most tokens that an evaluation reads", default=32768, **_OF_A_CORPUS),
    Option("task", "any", "reader", "classification or regression", readers=_TABLE),
    Option("leave_out", "list", "reader", "columns that are no features", readers=_TABLE),
    Option("words", "list", "reader", "columns that hold categories", readers=_TABLE),
    Option("missing", "list", "reader", "the marks of missing values", readers=_TABLE),
    Option("column_names", "list", "reader", "for a table without a header", readers=_FILE),
    Option("encoding", "any", "reader", "of a table, such as cp1252", readers=_FILE + _CORPUS),
    Option("separator", "text", "reader", "between the cells of a table", readers=_FILE),
    Option("decimal", "any", "reader", "the decimal sign, a point or a comma", readers=_FILE),
    Option("quoted", "any", "reader", "whether quotation marks enclose cells", readers=_FILE),
    Option("sheet", "any", "reader", "the number or name of an Excel sheet", readers=_FILE),
    Option("edges", "text", "reader", "a table of edges, which makes the rows of the data nodes",
           topic="graphs", **_OF_SOME_TABLES),
    Option("node", "text", "reader", "the column of the nodes' ids", topic="graphs", **_OF_SOME_TABLES),
    Option("ends", "list", "reader", "the two columns of the edges that hold these ids",
           topic="graphs", **_OF_SOME_TABLES),
    Option("side", "whole", "reader", "resizes images to this side", readers=_IMAGES),
    Option("channels", "whole", "reader", "1 for grey images, 3 for colour", readers=_IMAGES),
    Option("layout", "text", "reader", "of a folder of images, such as client/class", readers=_IMAGES),
    Option("image", "text", "reader", "the column of images or file names, or their folder", readers=_IMAGES),
    Option("labels", "any", "reader", "the table of labels beside images; false ignores it", **_UNLESS_TAKEN),
    Option("part", "text", "reader", "the column of that table, or of nodes, that names train and test",
           readers=_TABLE + _IMAGES, yields=True, topic="images"),
    Option("masks", "any", "reader", "the folder of masks; true finds it, false leaves masks out", **_UNLESS_TAKEN),
    Option("ignore", "list", "reader", "values of masks that are no class, such as 255, or none", **_UNLESS_TAKEN),
    Option("mask_values", "list", "reader", "the classes of smoothed masks, such as 0 255, or all", **_UNLESS_TAKEN),
    Option("drawn_on", "text", "reader", "upright or stored: the images that masks were drawn on", **_UNLESS_TAKEN),
    Option("bits", "whole", "reader", "the bits in use in 16-bit images, such as 12", **_UNLESS_TAKEN),
    Option("train_part", "text", "reader", "the part of a folder to train on; also --train", readers=_IMAGES),

    Option("summed_as", "object", "method", "a Summation, such as privacy.gaussian(...)", for_all=True),
    Option("client_map", "object", "method", "how the clients of a round run, such as clients.lanes(4)",
           for_speed=True),
    Option("loss", "object", "parts", "by default cross-entropy, or squared error for float labels"),
    Option("work", "function", "parts", "returns the local training; by default SGD"),
    Option("sampler", "function", "parts", "returns the client sampler; by default a uniform one"),
    Option("evaluate", "function", "parts", "replaces the evaluation; each number that it returns becomes a curve"),
    Option("summarise", "function", "cell", "like evaluate, but once after a run, on the host"),
    Option("pick", "object", "cell", "a function from a report.Grid to the index of the setting to show"),
)
# fmt: on

OPTIONS = {option.name: option for option in _ROWS}


def names(*owners: Owner, **fields: Any) -> tuple[str, ...]:
    """The names of the options of these owners, or of all, whose fields have these values.

    >>> names("sgd", kind="whole")
    ('epochs', 'batch_size')
    """
    rows = (option for option in OPTIONS.values() if option.owner in owners or not owners)
    return tuple(option.name for option in rows if fields.items() <= vars(option).items())


YIELDING = frozenset(names("recipe", "model", "scenario", "system", "privacy") + names(yields=True))
"""The options that leave their value to a function with an argument of that name, as programs of earlier releases need.

A new option must be one of them.
"""

OPTIMIZER = ("optimizer", "client_optimizer")
"""The two names of one option."""

STANDARDISE = ("standardise", "standardize")
"""The two spellings of one option."""


def of_reader(reader: str) -> tuple[str, ...]:
    """The names of the options that a reader takes."""
    return tuple(option.name for option in OPTIONS.values() if reader in option.readers)


def of_topic(topic: str | None) -> list[Option]:
    """The options of a topic of the help, or all, without the hidden ones."""
    return [option for option in OPTIONS.values() if option.help and topic in (None, _topic(option))]


def table(topic: str | None = None) -> str:
    """The options of a topic, or all, as a table in Markdown, for the manual and for `help(run.compare)`."""
    lines = ["| option | default | meaning |", "|---|---|---|"]
    for option in of_topic(topic):
        name = flag(option) if option.owner == "command" else option.name
        default = "" if option.default is None else option.default
        lines.append(f"| `{name}` | {default} | {option.help}{' (Python only)' * _needs_python(option)} |")
    return "\n".join(lines)


def usage(topic: str | None = None) -> str:
    """The lines of `jfed compare --help` for the options of a topic, or for all."""
    return "\n".join(line(option, explained(option)) for option in of_topic(topic))


def line(option: Option, text: str) -> str:
    """An option as the command line takes it, with a text beside it, in 80 columns."""
    value = {"flag": "", "whole": "N", "list": "X ..."}.get(option.kind, "X")
    head = f"  {option.name}=" if _needs_python(option) else f"  {flag(option)} {value}"
    return textwrap.fill(text, 80, initial_indent=f"{head:23} ", subsequent_indent=" " * 24, break_on_hyphens=False)


def explained(option: Option) -> str:
    """The help of an option, with its default."""
    return option.help if option.default is None else f"{option.help}; default {option.default}"


def flag(option: Option) -> str:
    """An option's name on the command line."""
    return f"--{option.name.replace('_', '-')}"


def _topic(option: Option) -> str:
    if option.topic:
        return option.topic
    if _needs_python(option):
        return "python"
    if option.owner == "reader":
        return "images" if option.readers == _IMAGES else "tables"
    return _TOPIC_OF_OWNER.get(option.owner, "training")


def _needs_python(option: Option) -> bool:
    return option.kind in ("object", "function")
