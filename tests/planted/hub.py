"""Faults in `jfed._host._hub`."""

from planted import Fault

FAULTS = [
    Fault(
        "tokenizer: the config's padding wins over the tokenizer's",
        "jfed/_host/_hub/vocabulary.py",
        "own_pad, pad, end",
        "pad, own_pad, end",
        "tests/data/test_tokens.py -k padding",
    ),
    Fault(
        "hub: any cached file passes for the whole model",
        "jfed/_host/_hub/download.py",
        "cached(allow_patterns=wanted)",
        "cached(allow_patterns=[])",
        "tests/test_hub.py -k partly_filled",
    ),
    Fault(
        "hub: a cache without a list of files moves to the newest commit",
        "jfed/_host/_hub/download.py",
        "local_files_only=True).resolved",
        "local_files_only=True)",
        "tests/test_hub.py -k keeps_its_commit",
    ),
    Fault(
        "hub: the first answer has no time limit",
        "jfed/_host/_hub/download.py",
        ", timeout=min(_PATIENCE, hub.constants.HF_HUB_ETAG_TIMEOUT)",
        "",
        "tests/test_hub.py -k silent_hub",
    ),
    Fault(
        "hub: weights come from a later commit than the config",
        "jfed/_host/_hub/download.py",
        "revision=commit,",
        "revision=revision,",
        "tests/test_hub.py -k commit_of",
    ),
    Fault(
        "hub: a damaged file is only fetched again",
        "jfed/_host/_hub/files.py",
        'kind == "models"',
        "False",
        "tests/test_hub.py -k damaged_file",
    ),
    Fault(
        "hub: an expired token is not named",
        "jfed/_host/_hub/download.py",
        "status == 401 and",
        "False and",
        "tests/test_hub.py -k expired_token",
    ),
    Fault(
        "hub: subfolders are not named",
        "jfed/_host/_hub/files.py",
        "_name_a_subfolder(path) or fix",
        "fix",
        "tests/models/test_model_files.py -k its_subfolders",
    ),
]
