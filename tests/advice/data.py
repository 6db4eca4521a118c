"""Why the result is right beside each warning of the readers, and of the workloads that they feed."""

_TWO_CLIENTS = "the clients are those that the data name, and tables list them by these names"
_VOID = "255 beside classes that count up is the border mark of VOC and Cityscapes, whose metrics ignore it too"

REASONS = {
    "jfed/data/_corpus/__init__.py::splits_of": [
        "a file without a split in its name is in no part, so it enters neither training nor the test",
    ],
    "jfed/data/_corpus/_documents.py::shards_of": ["the files of other formats are in no part; the others are whole"],
    "jfed/data/_corpus/_store.py::tokenised": ["a row without a text has no token to learn", _TWO_CLIENTS],
    "jfed/data/_dirichlet.py::capped": ["each row has one client, and each client the least size that was asked for"],
    "jfed/data/_images/_label_tables.py::_entries": ["a row without an image is no example, and no label moves"],
    "jfed/data/_images/_label_tables.py::_classes": ["an image without a label counts in no loss and no metric"],
    "jfed/data/_images/_masks.py::_border": [_VOID],
    "jfed/data/_images/_masks.py::_classes": ["the labels are exactly the one value that the masks have"],
    "jfed/data/_images/_masks.py::_unsmoothed": [
        "only blended pixels change, each to a class around it; masks whose classes are unclear are refused",
    ],
    "jfed/data/_tables/_delimited.py::_parser_of_copy": ["the text keeps every character that its cell has"],
    "jfed/data/_tables/_frames.py::_with_schema": ["a row without a value in any column that is read is no example"],
    "jfed/data/_tables/_frames.py::_without_repeated_header": ["a row that equals the header is no example"],
    "jfed/data/_tables/_names.py::warn_of_marks": [
        "it concerns only the name of a client or a split, which holds exactly the rows with that name",
    ],
    "jfed/data/_tables/_times.py::_check_steps": [
        "windows are defined and captioned in rows, and these are in the order of time, as working days are",
    ],
    "jfed/data/_texts/_prompts.py::with_text": ["a row without a text or an answer has nothing to learn"],
    "jfed/data/_texts/_prompts.py::texts": ["the text is the value of the cell, such as the answer 42"],
    "jfed/data/_texts/_prompts.py::_warn_of_arguments": ["the template gets the arguments as they were written"],
    "jfed/data/_texts/_prompts.py::_warn_of_roles": [
        "the template gets the conversation as it was written, and the loss is that of the assistant's messages",
    ],
    "jfed/data/_texts/_targets.py::_check_unknown": [
        "the classes are declared, and a mark such as N/A that is none of them counts in no loss and no metric",
    ],
    "jfed/data/_texts/_text_folders.py::files_in": ["files of other formats are in no part; the others are whole"],
    "jfed/data/_texts/_text_folders.py::with_a_class": ["notes and unlabelled texts have no class to learn or to test"],
    "jfed/data/_texts/_text_folders.py::read": ["an empty text has nothing to learn"],
    "jfed/data/images.py::read_images": [
        "it names files or splits that are in no part, clients with similar names, or that each image has a mask as "
        "its label; a listing that may train on a test split or take masks for classes is refused",
    ],
    "jfed/data/table.py::_kinds": ["each different value has its own feature or class, so that none is misread"],
    "jfed/data/texts.py::_warn_of_unread": ["the prompts hold exactly the columns that the arguments name"],
    "jfed/data/texts.py::_owners": [_TWO_CLIENTS],
    "jfed/data/texts.py::_next_tokens": ["a text without a target token adds nothing to a loss or a metric"],
    "jfed/data/words.py::_split": ["the vocabulary has the size that was asked for, and other words are unknown"],
    "jfed/experiment/_workloads/data/labels.py::_has_void": [_VOID],
    "jfed/experiment/_workloads/data/timeline.py::_checked_history": [
        "an empty period adds nothing to a metric, and each period is a round, as the caption says",
    ],
    "jfed/experiment/_workloads/graph.py::_of_nodes": [
        "the results are those of this partition and split, in which some clients have only test nodes",
    ],
    "jfed/experiment/_workloads/online.py::_warn_of_other_scale": [
        "the scaling is that of the history, as it must be, and the metrics show what the drift does",
    ],
    "jfed/experiment/_workloads/scenario/wrapping.py::in_scenario": [
        "the user's own loss and metrics are computed as they were written",
    ],
    "jfed/experiment/_workloads/text/reading.py::_check_tokens": [
        "all ordinary tokens have the model's ids; only added ones differ, as between a base and a chat model",
    ],
}
