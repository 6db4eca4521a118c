"""The tests that README's command runs: every law of the architecture, and what a user relies on in every package.

An entry is a file below tests/ without "test_", then any words. With words, it takes the tests whose names have one;
a word may go on into the name of a case, as in `finished_runs[objects`.
"""

from pathlib import PurePath

# What the kit exists for runs first: rounds, collectives, pipelines and tensor parallelism, and compressors.
CORE = "test_golden.py", "algorithms/", "run/", "clients/", "collectives/", "parallel/", "compress/"

LAWS = {  # by the tests that docs/architecture.md names for each
    "experiment/test_split_first.py": ["experiment/split_first bits_of_training[0"],
    "test_advice.py": ["advice", "experiment/verdict is_stable"],
    "methods.py": ["algorithms/common change_nothing every_client_map empty_slots saved_and_restored"],
    "experiment/test_wrapped_methods.py": ["experiment/wrapped_methods alike_in_every_wrapper"],
    "privacy/test_wrapped_noise.py": ["privacy/wrapped_noise noise_is_counted"],
    "test_resume.py": ["resume"],
    "cluster/": ["cluster/stopping a_forked_child a_split_and_donated", "cluster/buckets", "cluster/joining"],
    "experiment/test_compiling.py": ["experiment/compiling the_same_comparison"],
    "experiment/test_one_encoding.py": ["experiment/one_encoding names_the_column[30"],
    "experiment/test_table_laws.py": ["experiment/table_laws each_function_gets a_row_without_the_uplink"],
    "cpu/test_costs.py": ["cpu/costs cost_a_small_multiple"],
    "run/test_stream.py": ["run/stream is_the_run_on"],
    "run/test_client_state.py": ["run/client_state computes_the_same"],
    "test_highest_precision.py": ["highest_precision"],
    "poisoning/test_wrapper.py": ["poisoning/wrapper an_honest_client a_flip_of_all"],
    "privacy/test_sensitivity.py": ["privacy/sensitivity a_client_moves_the_release"],
    "test_local.py": ["local"],
    "compress/test_common.py": ["compress/common within_its_bounds a_sharded_array on_a_manual_axis"],
    "helpers/own_maps.py": [
        "parallel/own_maps a_part_has a_pipeline_has",
        "collectives/own_maps a_replicated_all_reduce a_gather_or_scatter",
        "run/own_maps own_run",
        "own_maps own_examples",
    ],
    "compress/test_chains.py": ["compress/chains after_a_compressor draw_independently"],
    "helpers/derivatives.py": ["programs/reverse any_length a_root"],
    "reduces.py": ["collectives/common"],
    "test_explicit.py": ["explicit give_the_result_of_automatic has_a_row"],
    "parallel/test_data.py": ["parallel/data devices_train_as_one diloco_is_the_papers"],
    "meshes.py": [
        "parallel/sharded",
        "parallel/pipeline",
        "parallel/any_model three_steps_of_adam plan_of_megatron",
    ],
    "helpers/diloco_methods.py": ["parallel/seldom eight_devices_train"],
    "peer_methods.py": ["gossip/common"],
    "test_process.py": ["process"],
    "helpers/analyses.py": ["programs/spellings", "programs/operations a_new_product"],
    "test_released_manual.py": ["released_manual"],
    "test_released.py": [
        "released finished_runs[two_seeds finished_runs[objects finished_runs[subroutine",
    ],
}

PACKAGES = {  # besides the laws
    "aggregate": ["aggregate/common", "aggregate/rules"],
    "algorithms": [
        "golden",
        "algorithms/federated",
        "algorithms/papers",
        "algorithms/builder a_stack_has_each what_cannot_work",
        "algorithms/in_python trains_from_its_own_model",
        "algorithms/eager draws_differ an_exception what_it_cannot",
        "algorithms/refusals it_is_short",
    ],
    "analysis": ["analysis/count"],
    "availability": ["sampling", "availability dropout partial_work"],
    "clients": ["clients/maps"],
    "collectives": ["collectives/compressed", "collectives/cost"],
    "compress": ["compress/sparse", "compress/quantize", "compress/sign", "compress/feedback"],
    "data": ["data/partition dirichlet", "data/population"],
    "deploy": ["deploy/methods nodes_train_the_model", "transport"],
    "experiment": [
        "experiment/compare a_mistake_is_named",
        "experiment/command learns_a_table",
    ],
    "gossip": ["gossip/methods"],
    "graphs": ["graphs/cutting"],
    "_gpu": [
        "gpu/rewriting",
        "gpu/convolutions sum_of_each_client",
    ],
    "incentives": ["incentives/shapley"],
    "local": ["local/passes"],
    "metrics": ["metrics"],
    "models": ["models/losses"],
    "parallel": ["parallel/tensor", "parallel/schedules"],
    "plot": ["report/page"],
    "poisoning": ["poisoning/backdoors"],
    "privacy": ["privacy/budgets with_a_norm_it_is_dp_fedavg"],
    "problems": ["problems"],
    "report": ["report/comparison"],
    "run": ["run/rounds", "checkpoint"],
    "systems": ["systems/fleet", "systems/traces"],
    "vertical": ["vertical/split the_programs_of_the_parties"],
    "_cpu": ["cpu/kernels random_programs_equal_lax"],
}

PROJECT = [  # what any change may outdate
    "dependencies",
    "docstrings",
    "essentials",
    "faults changes_one_line still_occurs",
    "layers a_room only_one the_round no_new",
    "manual_links",
    "stubs up_to_date",
    "validate",
]

ENTRIES = [entry.split() for entry in sum((*LAWS.values(), *PACKAGES.values()), PROJECT)]


def file_of(name: str) -> str:
    """The path of an entry's file below tests/."""
    path = PurePath(name)
    return path.with_name(f"test_{path.name}.py").as_posix()


WORDS = {file_of(name): words for name, *words in ENTRIES}


def place_of(file: str) -> tuple[int, int]:
    """Sorts the files of README's command: those of the core in its order, and otherwise as they are listed here."""
    part = next((place for place, start in enumerate(CORE) if file.startswith(start)), len(CORE))
    return part, list(WORDS).index(file)


def holds(file: str, test: str) -> bool:
    """Whether README's command runs a test of a file below tests/."""
    return file in WORDS and (not WORDS[file] or any(word in test for word in WORDS[file]))
