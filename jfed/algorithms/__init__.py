"""Federated methods, one a file.

Each is an `Algorithm` that `jfed.run` trains, except `kfed`, which returns clusters.

Most methods call `build`, which calls `federated`. One that needs more, such as two models in each step, calls
`federated` itself. It replaces the gradient and the optimizer of a client by `work.remake`, as FedProx does for its
proximal term, SCAFFOLD for control variates and Per-FedAvg for a meta-gradient. `work.whole` gives it the loss and the
gradient over all examples of a client.
"""

from jfed.algorithms._builder._torch_loss import torch_loss
from jfed.algorithms._kinds import Kind
from jfed.algorithms._wrapping import wrapped
from jfed.algorithms.adaptive import fedadagrad, fedadam, fedyogi
from jfed.algorithms.afl import afl
from jfed.algorithms.apfl import apfl
from jfed.algorithms.baselines import centralised, local_only, pooled
from jfed.algorithms.builder import Client, Forward, Server, Share, Stack, build
from jfed.algorithms.ditto import ditto
from jfed.algorithms.domains.fed_ga import fed_ga
from jfed.algorithms.domains.fedsr import fedsr
from jfed.algorithms.domains.fpl import fpl
from jfed.algorithms.downlink import DownlinkState, compressed_downlink
from jfed.algorithms.eager import eager
from jfed.algorithms.fedasync import fedasync
from jfed.algorithms.fedavg import fedavg, fedavgm, fedsgd
from jfed.algorithms.fedbuff import fedbuff
from jfed.algorithms.feddf import feddf
from jfed.algorithms.feddyn import feddyn
from jfed.algorithms.federated import FederatedState, federated
from jfed.algorithms.fedmd import fedmd
from jfed.algorithms.fednova import fednova
from jfed.algorithms.fedprox import fedprox
from jfed.algorithms.fetchsgd import fetchsgd
from jfed.algorithms.few_labels.fedema import fedema, fedu
from jfed.algorithms.few_labels.fedmatch import fedmatch
from jfed.algorithms.few_labels.kfed import Clusters, kfed
from jfed.algorithms.few_labels.semifl import semifl
from jfed.algorithms.fine_tuning.fedkseed import fedkseed
from jfed.algorithms.fine_tuning.fine_tune import fine_tune
from jfed.algorithms.fine_tuning.lora import fedex_lora, fedit, ffa_lora, flora
from jfed.algorithms.fine_tuning.ranks import flexlora, hetlora
from jfed.algorithms.first_order.adiana import adiana
from jfed.algorithms.first_order.compressed_gd import compressed_gd
from jfed.algorithms.first_order.dasha import dasha
from jfed.algorithms.first_order.diana import diana
from jfed.algorithms.first_order.ef21 import ef21
from jfed.algorithms.first_order.ef21_p import ef21_p
from jfed.algorithms.first_order.marina import marina
from jfed.algorithms.first_order.scaffnew import scaffnew
from jfed.algorithms.hierarchical import hierarchical
from jfed.algorithms.ifca import ifca
from jfed.algorithms.in_python import PythonServer, PythonState, Reply, in_python
from jfed.algorithms.mime import mime, mimelite
from jfed.algorithms.non_iid.ccvr import calibrate_head, ccvr
from jfed.algorithms.non_iid.fedacg import fedacg
from jfed.algorithms.non_iid.fedcm import fedcm
from jfed.algorithms.non_iid.feddc import feddc
from jfed.algorithms.non_iid.feddecorr import feddecorr
from jfed.algorithms.non_iid.fedexp import fedexp
from jfed.algorithms.non_iid.fedgen import fedgen
from jfed.algorithms.non_iid.fedlc import fedlc
from jfed.algorithms.non_iid.fedntd import fedntd
from jfed.algorithms.non_iid.fedrs import fedrs
from jfed.algorithms.non_iid.fedsam import fedsam
from jfed.algorithms.non_iid.fedspeed import fedspeed
from jfed.algorithms.non_iid.fedvarp import fedvarp
from jfed.algorithms.non_iid.moon import moon
from jfed.algorithms.on_graphs.fedgcn import fedgcn
from jfed.algorithms.on_graphs.fedgta import fedgta
from jfed.algorithms.on_graphs.fedpub import fedpub
from jfed.algorithms.on_graphs.gcfl import gcfl_plus
from jfed.algorithms.over_time.ewc import fedewc
from jfed.algorithms.over_time.fedosd import fedosd
from jfed.algorithms.over_time.lwf import fedlwf, fedreplay, task_finetune
from jfed.algorithms.over_time.unlearning import gradient_ascent, retrain
from jfed.algorithms.partial import fedbn, fedper, fedrep, lg_fedavg, partially_local
from jfed.algorithms.perfedavg import perfedavg, perfedavg_fo, perfedavg_hf
from jfed.algorithms.personal.cfl import cfl
from jfed.algorithms.personal.fedala import fedala
from jfed.algorithms.personal.fedamp import fedamp
from jfed.algorithms.personal.fedbabu import fedbabu
from jfed.algorithms.personal.fedgh import fedgh
from jfed.algorithms.personal.fedpac import fedpac
from jfed.algorithms.personal.fedproto import fedproto
from jfed.algorithms.personal.fedrod import fedrod
from jfed.algorithms.pfedme import pfedme
from jfed.algorithms.qfedavg import qfedavg
from jfed.algorithms.scaffold import scaffold
from jfed.algorithms.sub_models.heterofl import fedrolex, heterofl
from jfed.algorithms.sub_models.splitfed import SplitFedState, splitfed_v1, splitfed_v2
from jfed.algorithms.sub_models.static_norm import measure_statistics

__all__ = [
    "Client",
    "Clusters",
    "DownlinkState",
    "FederatedState",
    "Forward",
    "Kind",
    "PythonServer",
    "PythonState",
    "Reply",
    "Server",
    "Share",
    "SplitFedState",
    "Stack",
    "adiana",
    "afl",
    "apfl",
    "build",
    "calibrate_head",
    "ccvr",
    "centralised",
    "cfl",
    "compressed_downlink",
    "compressed_gd",
    "dasha",
    "diana",
    "ditto",
    "eager",
    "ef21",
    "ef21_p",
    "fed_ga",
    "fedacg",
    "fedadagrad",
    "fedadam",
    "fedala",
    "fedamp",
    "fedasync",
    "fedavg",
    "fedavgm",
    "fedbabu",
    "fedbn",
    "fedbuff",
    "fedcm",
    "feddc",
    "feddecorr",
    "feddf",
    "feddyn",
    "fedema",
    "federated",
    "fedewc",
    "fedex_lora",
    "fedexp",
    "fedgcn",
    "fedgen",
    "fedgh",
    "fedgta",
    "fedit",
    "fedkseed",
    "fedlc",
    "fedlwf",
    "fedmatch",
    "fedmd",
    "fednova",
    "fedntd",
    "fedosd",
    "fedpac",
    "fedper",
    "fedproto",
    "fedprox",
    "fedpub",
    "fedrep",
    "fedreplay",
    "fedrod",
    "fedrolex",
    "fedrs",
    "fedsam",
    "fedsgd",
    "fedspeed",
    "fedsr",
    "fedu",
    "fedvarp",
    "fedyogi",
    "fetchsgd",
    "ffa_lora",
    "fine_tune",
    "flexlora",
    "flora",
    "fpl",
    "gcfl_plus",
    "gradient_ascent",
    "heterofl",
    "hetlora",
    "hierarchical",
    "ifca",
    "in_python",
    "kfed",
    "lg_fedavg",
    "local_only",
    "marina",
    "measure_statistics",
    "mime",
    "mimelite",
    "moon",
    "partially_local",
    "perfedavg",
    "perfedavg_fo",
    "perfedavg_hf",
    "pfedme",
    "pooled",
    "qfedavg",
    "retrain",
    "scaffnew",
    "scaffold",
    "semifl",
    "splitfed_v1",
    "splitfed_v2",
    "task_finetune",
    "torch_loss",
    "wrapped",
]
