"""Each setting of jfed beside a source, whose code ran on `inputs` in place of its data set."""

import dataclasses
import functools
from collections.abc import Callable
from pathlib import Path

import jax
import numpy as np

from authors.checks import Source
from authors.settings import devices, draws, inputs
from jfed import availability, data, graphs, sampling, vertical
from jfed.data import augment, changes, partition, shift
from jfed.privacy import discrete

NIID_BENCH = Source("Xtra-Computing/NIID-Bench", "61b901a", True)
PFLLIB = Source("TsingZ0/PFLlib", "d832e76", True)
MOON = Source("QinbinLi/MOON", "8fcba3c", True)
PFNM = Source("IBM/probabilistic-federated-neural-matching", "f44cf42", True)
FEDGCN = Source("yh-yao/FedGCN", "378438d", True)
FEDDYN = Source("alpemreacar/FedDyn", "48a19fa", True)
FEDPROTO = Source("yuetan031/FedProto", "97e42e2", True)
FEDPROX = Source("litian96/FedProx", "d2a4501", True)
PFEDME = Source("CharlieDinh/pFedMe", "caf24b1", True)
OPENFGL = Source("xkLi-Allen/OpenFGL", "5483768", True)
SCHEMES = Source("lx10077/fedavgpy", "4001608", True)
FEDCORR = Source("Xu-Jingyi/FedCorr", "d9c0d86", True)
CUTOUT = Source("uoguelph-mlrg/Cutout", "287f934", True)
IFCA = Source("jichan3751/ifca", "61e44b8", True)
DOMAINBED = Source("facebookresearch/DomainBed", "b93c22a", True)
BUCKETING = Source("epfml/byzantine-robust-noniid-optimizer", "0e27349", True)
FLSIM = Source("facebookresearch/FLSim", "7311f2d", True)
FEDPUB = Source("JinheonBaek/FED-PUB", "302980d", True)
CREFF = Source("shangxinyi/CReFF-FL", "fbec98f", True)
POWER_OF_CHOICE = Source("peng-ju/Power-of-Choice", "8c857a2", True)  # its copy of the paper's supplement
OORT = Source("SymbioticLab/Oort", "05a3aa1", True)
FEDSCALE = Source("SymbioticLab/FedScale", "7ec441c", True)
FLASH = Source("PKU-Chengxu/FLASH", "55cbede", True)
MARVELL = Source("OscarcarLi/label-protection", "9f371c5", True)
DISCRETE_GAUSSIAN = Source("IBM/discrete-gaussian-differential-privacy", "cb190d2", True)
SELECEVAL = Source("jsincn/SelecEval", "a606770", False)
FLGO = Source("WwZzz/easyFL", "ea07f1d", False)
FEDAVG = Source("AshwinRJ/Federated-Learning-PyTorch", "26eaec4", False)
FLOWER = Source("flwr-datasets", "0.6.1", False)
TORCHVISION = Source("torchvision", "0.28.0", True)


@dataclasses.dataclass(frozen=True)
class Random:
    """A random setting beside one source.

    Attributes:
      name: that of the function within jfed.
      source: what was executed.
      case: its arguments, in words.
      draw: from a seed to the statistics of jfed's draw.
      wrong: the same for a nearby setting, which the test must reject.
      differs: in place of `wrong`, the words of the function's docstring on a difference that stays.
      only: if given, the statistics that show this difference; all others are alike.
    """

    name: str
    source: Source
    case: str
    draw: Callable
    wrong: Callable | None = None
    differs: str = ""
    only: tuple[str, ...] = ()


@dataclasses.dataclass(frozen=True)
class Fixed:
    """A setting without randomness; `output` is a function of an amount, and the source was given `amount`."""

    name: str
    source: Source
    case: str
    output: Callable
    amount: float
    tolerance: float = 1e-5


def key_of(row):
    return f"{row.name}, {row.source.name.rpartition('/')[2]}, {row.case}"


@functools.cache
def stored():
    with np.load(Path(__file__).with_name("stored.npz")) as arrays:
        return dict(arrays)


def _partition(function, source, case, rows, clients, *, wrong=None, differs="", **options):
    """`wrong` has the options of the nearby setting."""
    draw = functools.partial(draws.partition, rows=rows, clients=clients, **options)
    name = f"data.{'partition.' * hasattr(partition, function.__name__)}{function.__name__}"
    nearby = wrong and draw(**{"function": function} | wrong)
    return Random(name, source, f"{clients} clients{case and ', '}{case}", draw(function), nearby, differs)


def _classes(clients, k, classes=10, rows=2000):
    options = {"classes": classes, "classes_per_client": k, "wrong": {"classes_per_client": k - 1 or 2}}
    return _partition(partition.classes, NIID_BENCH, f"{k} of {classes} classes", rows, clients, **options)


def _capped(source, clients, alpha, min_size=10):
    options = {"alpha": alpha, "min_size": min_size, "wrong": {"function": partition.dirichlet}}
    return _partition(partition.dirichlet_capped, source, f"alpha {alpha}", 4000, clients, **options)


def _augmentation(factory, source, image, arguments, wrong=None, differs=""):
    draw, nearby = (x and draws.augmentation(x, image) for x in (factory(*arguments), wrong))
    return Random(f"data.augment.{factory.__name__}", source, ", ".join(map(str, arguments)), draw, nearby, differs)


def _defence(factory, arguments, wrong):
    draw, nearby = draws.gradient_noise(factory(*arguments)), draws.gradient_noise(wrong)
    return Random(
        f"vertical.{factory.__name__}", MARVELL, ", ".join(["200 gradients", *map(str, arguments)]), draw, nearby
    )


def _sampler(factory, source, wrong):
    return Random(f"sampling.{factory.__name__}", source, "4 of 10", draws.cohorts(factory), draws.cohorts(wrong))


PARTITIONS = [
    _partition(partition.iid, NIID_BENCH, "", 1003, 10, by_number=True, wrong={"rows": 1010}),
    _classes(100, 2),
    _classes(10, 1),
    _classes(10, 2),
    _classes(25, 3),
    _classes(100, 5, classes=100, rows=5000),
    _partition(partition.classes, PFLLIB, "`pat`", 4000, 20, classes_per_client=2, differs="PFLlib's `pat` is another"),
    dataclasses.replace(
        _partition(partition.dirichlet, FLOWER, "alpha 0.5", 4000, 10, alpha=0.5, differs="rounds down"),
        only=("classes, last",),
    ),
    _partition(partition.dirichlet, NIID_BENCH, "alpha 0.5", 4000, 10, alpha=0.5, differs="is `dirichlet_capped`"),
    _capped(NIID_BENCH, 10, 0.5),
    _capped(MOON, 10, 0.5),
    _capped(PFLLIB, 10, 0.1, min_size=40),
    _capped(PFNM, 16, 0.5),
    _capped(FEDGCN, 10, 1.0),
    _partition(partition.dirichlet_equal, FEDDYN, "alpha 0.6", 1000, 20, alpha=0.6, wrong={"alpha": 0.5}),
    _partition(partition.shards, FEDAVG, "2 shards", 60000, 100, wrong={"shards_per_client": 3}),
    _partition(partition.similarity, BUCKETING, "0.1", 2000, 20, similarity=0.1, wrong={"similarity": 0.12}),
    _partition(
        partition.quantity_lognormal, FEDDYN, "sigma 0.3", 20000, 20, by_number=True, sigma=0.3, wrong={"sigma": 0.35}
    ),
    _partition(
        partition.quantity_power_law,
        FEDPROX,
        "exponent 1",
        20000,
        30,
        by_number=True,
        exponent=1.0,
        differs="from a lognormal distribution instead",
    ),
    _partition(data.ways_and_shots, FEDPROTO, "", 24000, 20, wrong={"max_ways": 4}),
    Random("data.of_own_classes", FEDPROTO, "40 shots", draws.own_classes(40), draws.own_classes(44)),
    Random("graphs.metis", FEDPUB, "5 clients", draws.cut(graphs.metis), draws.cut(graphs.louvain)),
    Random("graphs.metis", OPENFGL, "5 clients", draws.cut(graphs.metis), differs="recursive bisection"),
    Random(
        "graphs.louvain",
        OPENFGL,
        "5 clients",
        draws.cut(graphs.louvain),
        differs="the client with the fewest nodes",
        only=("size, least", "size, most"),
    ),
    Random(
        "data.synthetic",
        FEDPROX,
        "1, 1",
        draws.synthetic(data.synthetic, 1, 1),
        draws.synthetic(data.synthetic, 1, 0.7),
    ),
    Random(
        "data.synthetic",
        PFEDME,
        "0.5, 0.5",
        draws.synthetic(data.synthetic, 0.5, 0.5, size_factor=5),
        draws.synthetic(data.synthetic, 0.5, 0.5**0.5, size_factor=5),
    ),
    Random(
        "data.synthetic_iid",
        FEDPROX,
        "5 clients",
        draws.synthetic(data.synthetic_iid),
        draws.synthetic(data.synthetic, 0, 0),
    ),
]

PARTICIPATION = [
    _sampler(sampling.uniform, FEDPROX, sampling.with_replacement),
    _sampler(sampling.by_size, SCHEMES, sampling.distinct_by_size),
    _sampler(sampling.distinct_by_size, FLGO, sampling.by_size),
    Random(
        "availability.drop",
        FEDPROX,
        "0.75",
        draws.work(availability.drop, 0.75),
        draws.work(availability.dropout, 0.75),
    ),
    Random(
        "availability.partial_work",
        FEDPROX,
        "0.5 with 5 epochs",
        draws.work(availability.partial_work, 0.5, 5),
        differs="its published code never draws E",
    ),
    Random(
        "availability.half_normal",
        FLSIM,
        "1.25",
        draws.durations(availability.half_normal(1.25)),
        draws.durations(availability.exponential(1.0)),
    ),
]

SYSTEMS = [
    Random(
        "systems.power_of_choice",
        POWER_OF_CHOICE,
        "10 of 30 candidates",
        devices.power_of_choice(30),
        devices.power_of_choice(27),
    ),
    Random("systems.tifl", FLGO, "rising losses", devices.tifl(trend=1.01), devices.tifl(trend=1.01, every=20)),
    Random(
        "systems.tifl",
        FLGO,
        "credits, equal probabilities",
        devices.tifl(credits=[24, 18, 12, 6, 3], every=60),
        devices.tifl(credits=[24, 18, 12, 6, 6], every=60),
    ),
    Random("systems.tifl", FLGO, "falling losses", devices.tifl(trend=0.99), differs="also if that loss has fallen"),
    Random(
        "systems.tifl",
        FLGO,
        "credits, rising losses",
        devices.tifl(trend=1.01, credits=[2, 60, 2, 60, 60]),
        differs="ranks only the tiers that have credits left",
    ),
    Random("systems.oort", OORT, "10 of 100", devices.oort(), devices.oort(speed=0.35)),
    Random(
        "systems.inviting", FEDSCALE, "4 of 10, of which 7 are available", devices.inviting(), devices.inviting(apart=2)
    ),
    Random(
        "systems.phones", FLASH, "rates from round to round", devices.rates(), differs="a truncated normal distribution"
    ),
]

AUGMENTATIONS = [
    _augmentation(augment.crop_flip, TORCHVISION, inputs.ramps(), [4], augment.crop_flip(3)),
    _augmentation(augment.resized_crop, TORCHVISION, inputs.ramps(), [0.7], differs="to whole pixels"),
    _augmentation(augment.resized_crop, TORCHVISION, inputs.ramps(), [0.08], augment.resized_crop(0.2)),
    _augmentation(augment.colour_jitter, TORCHVISION, inputs.colours(), [0.3], augment.colour_jitter(0.4)),
    _augmentation(augment.grey, TORCHVISION, inputs.colours(), [0.1], augment.grey(0.15)),
    _augmentation(augment.hole, CUTOUT, inputs.ramps(), [16], augment.hole(15)),
    _augmentation(augment.hole, CUTOUT, inputs.ramps(), [9], differs="rounds an odd side down"),
]

NOISE = [
    Random(
        "data.shift.noise",
        NIID_BENCH,
        "0.1",
        draws.feature_noise(functools.partial(shift.noise, sigma=0.1)),
    ),
    Random(
        "data.changes.noise",
        NIID_BENCH,
        "0 to 0.1",
        draws.feature_noise(lambda key, clean: changes.apply(key, changes.noise(0, 0.1), clean)),
        draws.feature_noise(lambda key, clean: changes.apply(key, changes.noise(0, 0.11), clean)),
    ),
    Random(
        "data.changes.noisy_labels",
        FEDCORR,
        "0.5",
        draws.label_noise(changes.noisy_labels(0.5, num_classes=10)),
        draws.label_noise(changes.noisy_labels(0.5, num_classes=10, kind="symmetric")),
    ),
    _defence(vertical.marvell, [0.25], vertical.marvell(0.28)),
    _defence(vertical.marvell, [4.0], vertical.marvell(4.4)),
    _defence(vertical.isotropic, [2.0], vertical.isotropic(2.1)),
    _defence(vertical.max_norm, [], vertical.isotropic(1.0)),
    Random(
        "privacy.discrete.draw",
        DISCRETE_GAUSSIAN,
        "sigma 0.5",
        draws.integers(functools.partial(discrete.draw, sigma=0.5)),
        draws.integers(lambda key, shape: (0.5 * jax.random.normal(key, shape)).round()),
    ),
]

RANDOM = [*PARTITIONS, *PARTICIPATION, *SYSTEMS, *AUGMENTATIONS, *NOISE]


def _changed(factory, image):
    return lambda amount: changes.apply(jax.random.key(0), factory(amount), {"x": image[None]})["x"][0]


def _quarter_turns(clients):
    images = data.by_owner({"x": np.stack([inputs.digit()] * 4)}, np.arange(4) + round(clients) - 4, allow_empty=True)
    return shift.rotate(images).examples["x"]


def _flipped(classes):
    clients = data.by_owner({"y": np.arange(10)}, np.zeros(10, int))
    return shift.flip_labels(clients, [0], num_classes=round(classes)).examples["y"]


def _long_tail(factor):
    kept = changes.apply(jax.random.key(0), changes.long_tail(factor, num_classes=10), {"y": inputs.labels(50000)})
    return np.bincount(kept["y"])


def _blurred_inside(sigma):
    return _changed(changes.blur, inputs.colours(20))(sigma)[6:-6, 6:-6]


FIXED = [
    *(
        Fixed(f"data.changes.{factory.__name__}", TORCHVISION, str(amount), _changed(factory, inputs.colours()), amount)
        for factory, amount in [
            (changes.brightness, 1.3),
            (changes.contrast, 1.3),
            (changes.saturation, 1.3),
            (changes.hue, 0.2),
        ]
    ),
    Fixed("data.changes.blur", TORCHVISION, "1, away from the edges", _blurred_inside, 1.0),
    Fixed("data.changes.rotate", DOMAINBED, "30, of bytes", _changed(changes.rotate, inputs.digit()), 30, tolerance=1),
    Fixed("data.shift.rotate", IFCA, "4 groups", _quarter_turns, 4),
    Fixed("data.shift.flip_labels", BUCKETING, "10 classes", _flipped, 10),
    Fixed("data.changes.long_tail", CREFF, "0.01", _long_tail, 0.01),
    Fixed("systems.fedcs", SELECEVAL, "200 fleets of 100", devices.fedcs, 60.0),
    Fixed("systems.traces.read_flash", FLASH, "8 made-up phones", devices.flash_trace, 1.0),
    Fixed("systems.traces.read_fedscale", FEDSCALE, "8 made-up phones", devices.fedscale_trace, 1.0),
    Fixed("systems.traces.read_fedscale_devices", FEDSCALE, "8 made-up phones", devices.fedscale_seconds, 20),
]
