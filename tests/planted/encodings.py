"""Faults in the encoding of tables: of sites, of parties, of kept models, and of resumed runs."""

from planted import Fault

_DATA = "jfed/experiment/_workloads/data"
_LIBRARIES = "tests/experiment/test_tables_of_libraries.py"

FAULTS = [
    Fault(
        "encoding: the frames of clients are joined by position",
        "jfed/data/_named_columns.py",
        "[names.index(name) for name in wanted]",
        "list(range(len(wanted)))",
        f"{_LIBRARIES} -k frames_of_clients",
    ),
    Fault(
        "encoding: a second Parquet file has the first one's numbers of classes",
        "jfed/data/_tables/_spellings.py",
        "names_of.setdefault(label, classes)",
        "names_of[label] = classes",
        f"{_LIBRARIES} -k classes_of_its_schema",
    ),
    Fault(
        "encoding: resumed runs get the classes that a Parquet file declares",
        f"{_DATA}/alignment.py",
        "[name_of[number] for number in begun.classes]",
        "list(name_of.values())",
        f"{_LIBRARIES} -k only_the_numbers",
    ),
    Fault(
        "encoding: the mean of the sites weighs all alike",
        "jfed/data/_tables/_sites.py",
        '{"count": rows - missing, "sum": learned * (rows - missing)}',
        '{"count": 1, "sum": learned}',
        "tests/data/test_sites.py -k rules_of_summaries",
    ),
    Fault(
        "encoding: only values that are missing at all sites get an indicator",
        "jfed/data/_tables/_sites.py",
        'if any(own[name]["gaps"]',
        'if all(own[name]["gaps"]',
        "tests/data/test_sites.py -k rules_of_summaries",
    ),
    Fault(
        "encoding: a party keeps its own order of rows",
        "jfed/data/_tables/_parties.py",
        "frame.loc[ids]",
        "frame[frame.index.isin(ids)]",
        "tests/experiment/test_party_files.py -k joined_table",
    ),
    Fault(
        "encoding: a missing value is decoded as the first category",
        "jfed/data/_tables/_decoding.py",
        "np.full(len(x), 0.5)",
        "np.full(len(x), 0.0)",
        "tests/experiment/test_party_files.py -k joined_table",
    ),
    Fault(
        "encoding: a test set keeps its own numbers of classes",
        f"{_DATA}/alignment.py",
        '("train", "test", "own_test",',
        '("train", "own_test",',
        "tests/experiment/test_one_encoding.py -k images_get",
    ),
    Fault(
        "encoding: probabilities add up over the rows",
        "jfed/experiment/_predicting.py",
        "axis=1)",
        "axis=0)",
        "tests/experiment/test_predicting.py -k kept_scaling",
    ),
    Fault(
        "encoding: the kept model is that of the last round",
        "jfed/experiment/kept.py",
        '"validation": f"validation_{metric}", ',
        "",
        "tests/experiment/test_chosen_round.py -k asked_for_its_model",
    ),
]
