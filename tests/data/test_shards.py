"""A list of files, and a folder of `save_to_disk`, are read as the one table that they make."""

import json

import pandas as pd
import pytest
from helpers import tiny_models

from jfed import data

arrow = pytest.importorskip("pyarrow")

FRAME = pd.DataFrame({"text": ["007", "08", "a", "b"], "x": [1, 2, None, 0.5], "y": [1, 0, 1, 1]})
CHAT = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]


def texts(source, **options):
    found = data.read_texts(source, data.tokenizer(tiny_models.FOLDER / "llama"), length=32, **options)
    return found.examples["x"].tolist(), found.examples["y"].tolist(), found.classes, found.clients


def table(source):
    found = data.read_table(source, label="y")
    return found.examples["x"].tolist(), found.examples["y"].tolist(), found.rules


def written(folder, *contents, suffix="csv"):
    for i, content in enumerate(contents):
        (folder / f"{i}.{suffix}").write_text(content)
    return [str(folder / f"{i}.{suffix}") for i in range(len(contents))]


def saved(folder, frame=FRAME, classes=("no", "maybe")):
    """Two shards, beside a cache of `Dataset.map`."""
    info = {"info": {"features": {"y": {"_type": "ClassLabel", "names": classes}}}}
    whole = arrow.table(frame).replace_schema_metadata({"huggingface": json.dumps(info)})
    folder.mkdir(exist_ok=True)
    for name, rows in {"b": whole[:2], "a": whole[2:], "cache": whole}.items():
        with arrow.ipc.new_stream(str(folder / f"{name}.arrow"), whole.schema) as stream:
            stream.write_table(rows, max_chunksize=1)
    (folder / "state.json").write_text(json.dumps({"_data_files": [{"filename": f"{x}.arrow"} for x in "ba"]}))
    (folder / "dataset_info.json").write_text("{}")
    return folder


@pytest.mark.parametrize("kind", ["csv", "json", "parquet"])
def test_shards_give_what_the_whole_table_gives(kind, tmp_path):
    files = [tmp_path / "b.csv", tmp_path / f"a.{kind}"]
    FRAME[:2].to_csv(files[0], index=False)
    getattr(FRAME.iloc[2:, ::-1].reset_index(drop=True), f"to_{kind}")(files[1])
    assert table(files) == table(FRAME)
    assert texts(files, label="y") == texts(FRAME, label="y")


@pytest.mark.parametrize(
    ("second", "message"),
    [
        ("x,y\n1,0\n2,\n", r"1\.csv, line 3: 'y' is missing"),
        ("x,z,y\n1,1,0\n", "only one has the column 'z'"),
        ("x;y\n1,234;0\n", "1,234 may mean 1.234 or 1234"),
    ],
)
def test_a_shard_that_does_not_fit_is_refused(second, message, tmp_path):
    with pytest.raises(ValueError, match=message):
        table(written(tmp_path, "x,y\n0.5,1\n", second))


def test_long_ids_stay_apart_beside_a_shard_of_floats(tmp_path):
    for name, ids in {"a": [2**60, 2**60 + 1], "b": [1.0]}.items():
        pd.DataFrame({"text": "a", "who": ids}).to_parquet(tmp_path / name)
    assert texts(sorted(tmp_path.iterdir()), client="who")[-1] == [str(2**60), str(2**60 + 1), "1"]


def test_names_of_missing_files_do_not_become_texts_in_silence(tmp_path):
    files = written(tmp_path, "a, b\n", "c\n", suffix="txt")
    assert texts(files, column_names=["text"]) == texts(["a, b", "c"])
    with pytest.raises(FileNotFoundError, match="typo"):
        texts([*files, "typo.txt"], column_names=["text"])
    with pytest.raises(ValueError, match="there are no files"):
        texts(["typo.csv"])


def test_a_saved_data_set_has_the_rows_of_its_listed_shards_and_its_classes(tmp_path):
    (*arrays, rules), (*expected, of_frame) = table(saved(tmp_path)), table(FRAME)
    assert arrays == expected and rules == of_frame._replace(classes=["no", "maybe"])
    assert texts(tmp_path, label="y") == texts(FRAME, label="y", classes=["no", "maybe"])
    assert texts(saved(tmp_path, FRAME.assign(text=[CHAT] * 4))) == texts([CHAT] * 4)


def test_splits_other_classes_and_damage_of_a_saved_data_set_are_named(tmp_path):
    train, test = saved(tmp_path / "train"), saved(tmp_path / "test", classes=("maybe", "no"))
    (tmp_path / "dataset_dict.json").write_text('{"splits": ["train"]}')
    assert texts(tmp_path) == texts(FRAME)
    (tmp_path / "dataset_dict.json").write_text('{"splits": ["train", "test"]}')
    with pytest.raises(ValueError, match="has the splits"):
        texts(tmp_path)
    with pytest.raises(ValueError, match="different class names for the column 'y'"):
        texts([str(train), str(test)], label="y")
    (train / "a.arrow").write_bytes((train / "a.arrow").read_bytes()[:-20])
    with pytest.raises(ValueError, match="a.arrow: it is damaged"):
        texts(train)
    (train / "a.arrow").unlink()
    with pytest.raises(ValueError, match="a.arrow, which is missing"):
        texts(train)
