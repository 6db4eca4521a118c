"""Folders of images: which folders are parts, clients and classes, and what becomes of the pixels."""

import io
import os
import pickle
import re
import struct
import unicodedata
import zlib

import jax
import numpy as np
import pytest
from PIL import Image

from jfed import data
from jfed.data import download
from jfed.data._images import _pixels

COLOURS = np.random.default_rng(0).integers(0, 256, (4, 6, 3), np.uint8)


def put(path, image, **options):
    path.parent.mkdir(parents=True, exist_ok=True)
    image = Image.fromarray(image) if isinstance(image, np.ndarray) else image
    image.save(path, **{"format": "PNG", **options})


def tree(root, paths):
    """Writes an image for each path, all of whose pixels are the path's number."""
    for number, path in enumerate(paths.split()):
        put(root / path, np.full((2, 3), number, np.uint8))
    return root


def rows(images, part):
    """Each image of `tree` as "number client/class"."""
    if part is None:
        return None
    has_clients = not isinstance(part, dict)
    examples = part.examples if has_clients else part
    assert examples["x"].dtype == np.uint8 and examples["y"].dtype == np.int32
    owners = [f"{images.clients[i]}/" for i in data.owner(part)] if has_clients else [""] * len(examples["y"])
    found = zip(np.asarray(examples["x"]), owners, examples["y"].tolist(), strict=True)
    return ", ".join(f"{x[0, 0, 0]} {owner}{images.classes[y]}" for x, owner, y in found)


def read(root, **options):
    images = data.read_images(root, **options)
    return rows(images, images.train), rows(images, images.test)


def pixels(root, **options):
    return data.read_images(root, layout="class", **options).train["x"]


@pytest.mark.parametrize(
    "paths, train, test",
    [
        ("2/b.png 2/a.PNG 10/a.JPG", "2 10, 1 2, 0 2", None),
        ("train/a/0.png train/b/0.png train/c/0.png test/c/0.png", "0 a, 1 b, 2 c", "3 c"),
        ("Training/b/0.png val/a/0.png val/b/0.png", "0 b", "1 a, 2 b"),
        ("set/train/a/0.png set/train/b/0.png", "0 a, 1 b", None),
        ("x_train/x_train/a/0.png x_train/x_train/b/0.png x_test/x_test/b/0.png", "0 a, 1 b", "2 b"),
        ("cat/a_train.png test_tube/0.png train/test.png", "0 cat, 1 test_tube, 2 train", None),
        ("train/bus/0.png train/train/0.png test/train/0.png", "0 bus, 1 train", "2 train"),
        ("art/dog/0.png photo/cat/0.png photo/dog/0.png", "0 art/dog, 1 photo/cat, 2 photo/dog", None),
        ("p/bus/0.png p/train/0.png q/train/0.png", "0 p/bus, 1 p/train, 2 q/train", None),
        ("0/0/0.png 0/1/0.png 1/1/0.png", "0 0/0, 1 0/1, 2 1/1", None),
        ("dslr/images/a/0.png dslr/images/b/0.png web/images/b/0.png", "0 dslr/a, 1 dslr/b, 2 web/b", None),
        ("train/p/a/0.png train/q/a/0.png train/q/b/0.png test/q/b/0.png", "0 p/a, 1 q/a, 2 q/b", "3 q/b"),
        ("p/train/a/0.png q/train/a/0.png q/train/b/0.png q/test/b/0.png", "0 p/a, 1 q/a, 2 q/b", "3 q/b"),
        ("a/train/0.png b/train/0.png b/test/0.png", "0 a, 1 b", "2 b"),
        ("TrainingSet/a/0.png TrainingSet/b/0.png TestSet/b/0.png", "0 a, 1 b", "2 b"),
        ("traindata/a/0.png traindata/b/0.png valset/b/0.png", "0 a, 1 b", "2 b"),
        ("BulletTrain/0.png FreightTrain/0.png TestTube/0.png", "0 BulletTrain, 1 FreightTrain, 2 TestTube", None),
        ("p/Train/a/0.png q/train/b/0.png q/train/a/0.png q/test/b/0.png", "0 p/a, 2 q/a, 1 q/b", "3 q/b"),
        ("mask/0.png no_mask/0.png", "0 mask, 1 no_mask", None),
        ("p/a/0.png q/a/0.png q/b/0.png test/b/0.png", "0 p/a, 1 q/a, 2 q/b", "3 b"),
        ("train/p/a/0.png train/q/a/0.png train/q/b/0.png val/b/0.png", "0 p/a, 1 q/a, 2 q/b", "3 b"),
        ("p/train/a/0.png q/train/a/0.png q/train/b/0.png test/b/0.png", "0 p/a, 1 q/a, 2 q/b", "3 b"),
        ("s/c/p/a/0.png s/c/q/a/0.png s/c/q/b/0.png s/global_test/b/0.png", "0 p/a, 1 q/a, 2 q/b", "3 b"),
    ],
)
@pytest.mark.filterwarnings("error")
def test_a_usual_layout_is_recognised(tmp_path, paths, train, test):
    assert read(tree(tmp_path, paths)) == (train, test)


def test_classes_are_sorted_as_text_and_both_parts_have_all_clients(tmp_path):
    tree(tmp_path, "train/p/2/0.png train/q/2/0.png train/q/a/0.png train/q/B/0.png test/p/10/0.png test/p/2/0.png")
    (tmp_path / "train/p/empty").mkdir()
    train, test, classes, clients = data.read_images(tmp_path)
    assert classes == ["10", "2", "B", "a"] and clients == ["p", "q"]
    assert train.size.tolist() == [1, 3] and test.size.tolist() == [2, 0]


def test_tiny_imagenets_validation_images_get_the_classes_of_its_table(tmp_path):
    paths = "train/n2/images/a.JPEG train/n1/images/a.JPEG val/images/v0.JPEG val/images/v1.JPEG test/images/t.JPEG"
    tree(tmp_path, paths)
    (tmp_path / "train/n1/n1_boxes.txt").write_text("a.JPEG\t0\t0\t1\t1\n")
    table = tmp_path / "val/val_annotations.txt"
    table.write_bytes(b"v1.JPEG\tn1\t0\t0\t1\t1\r\nv0.JPEG\tn2\t0\t0\t1\t1\r\n")
    assert read(tmp_path) == ("1 n1, 0 n2", "3 n1, 2 n2")
    put(tmp_path / "val/images/v2.JPEG", COLOURS)
    with pytest.raises(ValueError, match="has no line for .*v2.JPEG"):
        read(tmp_path)
    (tmp_path / "val/images/v2.JPEG").unlink()
    for file, name in (("v0.JPEG", "n2"), ("v1.JPEG", "n1")):  # as scripts prepare it for ImageFolder
        os.renames(tmp_path / "val/images" / file, tmp_path / "val/images" / name / file)
    assert read(tmp_path) == ("1 n1, 0 n2", "3 n1, 2 n2")


@pytest.mark.parametrize(
    "paths, by_class, by_client",
    [
        ("a/x/0.png b/y/0.png", "0 a, 1 b", "0 a/x, 1 b/y"),
        ("set/train/a/x/0.png set/train/b/y/0.png", "0 a, 1 b", "0 a/x, 1 b/y"),
        ("a/x/deep/0.png b/x/0.png", "0 a, 1 b", "0 a/x, 1 b/x"),
        ("ann/x/0.png val/x/0.png", "0 ann, 1 val", "0 ann/x, 1 val/x"),
    ],
)
def test_an_unclear_layout_is_refused_and_both_fixes_work(tmp_path, paths, by_class, by_client):
    with pytest.raises(ValueError, match="unclear which folders are classes") as error:
        read(tree(tmp_path, paths))
    fixes = re.findall("layout='(.*?)'", str(error.value))
    assert [read(tmp_path, layout=fix)[0] for fix in fixes] == [by_class, by_client]


def test_a_layout_may_have_classes_above_clients(tmp_path):
    assert read(tree(tmp_path, "a/q/0.png b/p/0.png b/q/0.png"), layout="class/client")[0] == "1 p/b, 0 q/a, 2 q/b"


@pytest.mark.parametrize(
    "paths, options, message",
    [
        ("", {}, "contains no images"),
        ("0.png 1.png", {}, "are not in a class folder"),
        ("train/0.png test/0.png", {}, "are not in a class folder"),
        ("data/0.png", {}, "only class would be 'data'"),
        ("a/0.png b/x/0.png", {}, "as deep as b/x, but also in a"),
        ("train/p/a/0.png train/q/a/0.png test/b/0.png", {}, "as deep as p/a, but also in b"),
        ("p_train/a/0.png q_train/a/0.png", {}, "choose one, as in train='p_train'"),
        ("train/a/0.png test/a/0.png", {"test": "val"}, "test='val' is not a split"),
        ("train/a/0.png test/a/0.png", {"train": "test", "test": "test"}, "are both 'test'"),
        ("a/0.png b/0.png", {"test": "val"}, "has no split folders"),
        ("a/0.png", {"label": "y"}, "label='y' does not apply"),
        ("a/0.png", {"layout": "domain/class"}, "must contain 'class' once"),
        ("a/0.png", {"side": 0}, "side must be a whole number"),
        ("a/0.png", {"channels": 4}, "channels must be 1"),
    ],
)
def test_what_cannot_be_read_is_refused_with_its_cause(tmp_path, paths, options, message):
    with pytest.raises(ValueError, match=message):
        read(tree(tmp_path, paths), **options)


def test_a_source_that_is_no_folder_is_named(tmp_path):
    with pytest.raises(FileNotFoundError, match="no such folder"):
        read(tmp_path / "absent")
    with pytest.raises(ValueError, match="0.png: this is a single file, but not a Parquet file"):
        read(tree(tmp_path, "0.png") / "0.png")


@pytest.mark.parametrize(
    "more, message",
    [
        ("test/a/0.png val/a/0.png", r"splits \['val'\] are left out, and the test split is 'test'"),
        ("test/a/0.png extra/a/0.png", r"splits \['extra'\] are left out"),
        ("val/0.png", r"splits \['val'\] have no labels"),
        ("train/lost.png preview.png", "2 images that are not in a class folder are left out, such as .*preview.png"),
        ("train/.c/0.png", r"hidden folders of images are left out, such as .*\.c"),
    ],
)
def test_a_warning_tells_of_images_that_are_left_out(tmp_path, more, message):
    with pytest.warns(UserWarning, match=message):
        assert read(tree(tmp_path, f"train/a/0.png train/b/0.png {more}"))[0] == "0 a, 1 b"


@pytest.mark.filterwarnings("error")
def test_the_parts_can_be_chosen_by_name(tmp_path):
    tree(tmp_path, "source/a/0.png source/b/0.png test/a/0.png target/b/0.png")
    assert read(tmp_path, train="source", test="target") == ("0 a, 1 b", "3 b")


@pytest.mark.filterwarnings("error")
def test_stray_files_are_passed_over_but_no_image_whatever_its_name(tmp_path):
    tree(tmp_path, "a/.0.png a/no_ending b/README.png b/x.jpg_large __MACOSX/a/0.png a/.ipynb_checkpoints/0.png")
    for name in (".DS_Store", "a/Thumbs.db", "a/._0.jpg", "README", "b/b_boxes.txt", "b/desktop.ini"):
        (tmp_path / name).write_bytes(b"P1 is the first patient\0")
    assert read(tmp_path) == ("0 a, 1 a, 2 b, 3 b", None)


@pytest.mark.parametrize("name", ["holdout", "XrayTest", "eval_set"])
def test_a_client_that_is_named_like_a_test_part_is_refused_and_can_be_one(tmp_path, name):
    tree(tmp_path, f"p/a/0.png q/a/0.png q/b/0.png {name}/b/0.png")
    with pytest.raises(ValueError, match=f"'{name}' would be trained on.*test="):
        read(tmp_path)
    assert read(tmp_path, test=name) == ("0 p/a, 1 q/a, 2 q/b", "3 b")


@pytest.mark.parametrize("other", ["Sea_lion", "sea_lion ", "sea lion", "SeaLion", "\uff53ea_lion"])
@pytest.mark.parametrize("kind, path", [("classes", "{}/p/{}/0.png"), ("clients", "{}/{}/a/0.png")])
def test_two_spellings_of_a_class_are_refused_and_those_of_a_client_are_named(tmp_path, other, kind, path):
    for part, name in (("train", "sea_lion"), ("train", "x"), ("train", other), ("test", "x")):
        put(tmp_path / path.format(part, name), COLOURS)
    with (pytest.raises if kind == "classes" else pytest.warns)(
        ValueError if kind == "classes" else UserWarning, match=f"name two {kind}"
    ):
        data.read_images(tmp_path, layout="part/client/class")


def test_the_parts_are_named_and_validation_changes_nothing_in_the_others(tmp_path):
    tree(tmp_path, "train/b/0.png train/c/0.png test/b/0.png val/c/0.png extra/b/0.png new/0.png")
    put(tmp_path / "val/a/0.png", np.full((2, 3, 3), 9, np.uint8))
    with pytest.warns(UserWarning, match="left out"):
        images = pickle.loads(pickle.dumps(data.read_images(tmp_path)))
    left_out = ("extra", "left out", 1), ("new", "left out", 1)
    assert images.parts == (*left_out, ("test", "test", 1), ("train", "train", 2), ("val", "validation", 2))
    assert images.classes == ["b", "c"] and images.validation["y"].tolist() == [-100, 1]
    assert images.validation["x"][:, 0, 0].tolist() == [[9], [3]]
    assert data.Images(*images).validation is None


def test_a_name_is_one_class_however_its_accents_are_stored(tmp_path):
    apart = unicodedata.normalize("NFD", "café")
    images = data.read_images(tree(tmp_path, f"train/café/é.png train/猫/猫.png test/{apart}/0.png"))
    assert images.classes == ["café", "猫"] and images.test["y"].tolist() == [0]


def test_links_are_followed_once_and_a_broken_one_is_named(tmp_path):
    tree(tmp_path, "set/a/0.png elsewhere/0.png")
    links = {"b": "../elsewhere", "a/1.png": "../../elsewhere/0.png", "a/loop": "..", "up": "..", "b/back": "../set"}
    for name, target in links.items():
        (tmp_path / "set" / name).symlink_to(target)
    assert read(tmp_path / "set") == ("0 a, 1 a, 1 b", None)
    (tmp_path / "set/a/gone.png").symlink_to("gone.png")
    with pytest.warns(UserWarning, match="broken links .*gone.png"):
        read(tmp_path / "set")


@pytest.mark.parametrize("kind", ["PNG", "BMP", "TIFF", "PPM", "GIF"])
def test_lossless_formats_give_the_pixels_that_were_written(tmp_path, kind):
    put(tmp_path / "a/0.png", COLOURS, format=kind)
    np.testing.assert_array_equal(pixels(tmp_path), COLOURS[None])


def test_grey_has_one_channel_unless_there_is_colour_in_either_part(tmp_path):
    grey = COLOURS[..., :1]
    put(tmp_path / "train/a/0.png", grey[..., 0])
    np.testing.assert_array_equal(pixels(tmp_path / "train")[0], grey)
    np.testing.assert_array_equal(pixels(tmp_path / "train", channels=3)[0], grey.repeat(3, -1))
    put(tmp_path / "test/a/0.png", COLOURS)
    np.testing.assert_array_equal(data.read_images(tmp_path, layout="part/class").train["x"][0], grey.repeat(3, -1))
    np.testing.assert_allclose(
        pixels(tmp_path / "test", channels=1)[0, ..., 0], COLOURS @ [0.299, 0.587, 0.114], atol=1
    )


def palette():
    image = Image.new("P", (1, 1), 1)
    image.putpalette([0, 0, 0, 10, 20, 30])
    return image


@pytest.mark.parametrize(
    "image, options, colour",
    [
        (palette(), {}, [10, 20, 30]),
        (palette(), {"transparency": 1}, [255, 255, 255]),
        (Image.new("1", (1, 1), 1), {}, [255]),
        (Image.new("LA", (1, 1), (0, 51)), {}, [204]),
        (Image.new("RGBA", (1, 1), (255, 0, 0, 51)), {}, [255, 204, 204]),
        (Image.new("CMYK", (1, 1), (255, 0, 0, 0)), {"format": "JPEG", "quality": 100}, [0, 255, 255]),
        (np.full((1, 1), 0x4321, np.uint16), {}, [0x43]),
        (np.full((1, 1), 0x4321, ">u2"), {"format": "TIFF"}, [0x43]),
        (np.full((1, 1), 0x4321, np.uint16), {"format": "TIFF", "tiffinfo": {262: 0}}, [255 - 0x43]),
        (np.full((1, 1), 0x4321, np.int32), {"format": "PPM"}, [0x43]),
    ],
)
def test_every_mode_gives_the_colour_that_a_viewer_shows_on_white(tmp_path, image, options, colour):
    put(tmp_path / "a/0.png", image, **options)
    assert pixels(tmp_path).ravel().tolist() == colour


def test_a_white_drawing_on_a_clear_ground_stays_visible(tmp_path):
    put(tmp_path / "a/0.png", np.array([[[255, 255], [255, 0]]], np.uint8))
    assert pixels(tmp_path).ravel().tolist() == [255, 0]


@pytest.mark.parametrize("bits", [8, 10, 12, 14, 16])
def test_all_16_bit_images_get_the_scale_of_the_bits_in_use(tmp_path, bits):
    put(tmp_path / "a/0.png", np.array([[7, 2**bits // 8]], np.uint16), transparency=7)
    put(tmp_path / "a/1.png", np.array([[0, 2**bits - 1]], np.uint16))
    assert pixels(tmp_path).ravel().tolist() == [255, 32, 0, 255]


def test_one_bright_pixel_that_darkens_all_images_is_named_and_can_be_clipped(tmp_path):
    put(tmp_path / "a/0.png", np.array([[1600]], np.uint16))
    put(tmp_path / "a/1.png", np.array([[0x8000]], np.uint16))
    with pytest.raises(ValueError, match="0.png would be nearly black, since .*1.png needs 16 bits"):
        pixels(tmp_path)
    assert pixels(tmp_path, bits=12).ravel().tolist() == [100, 255]


def test_colours_of_12_bits_keep_all_their_levels(tmp_path):
    lines = b"".join(b"\0" + line.tobytes() for line in (COLOURS.astype(int) * 16).astype(">u2"))
    chunks = [b"IHDR" + struct.pack(">II5B", 6, 4, 16, 2, 0, 0, 0), b"IDAT" + zlib.compress(lines), b"IEND"]
    framed = (struct.pack(">I", len(chunk) - 4) + chunk + struct.pack(">I", zlib.crc32(chunk)) for chunk in chunks)
    (tmp_path / "a").mkdir()
    (tmp_path / "a/0.png").write_bytes(b"\x89PNG\r\n\x1a\n" + b"".join(framed))
    np.testing.assert_array_equal(pixels(tmp_path)[0], COLOURS)


def test_pixels_whose_range_is_unknown_are_refused(tmp_path):
    put(tmp_path / "a/0.tif", np.ones((2, 2), np.float32), format="TIFF")
    with pytest.raises(ValueError, match="0.tif: .*white is unknown"):
        pixels(tmp_path)


@pytest.mark.parametrize("kind", ["JPEG", "PNG", "TIFF"])
def test_all_eight_exif_orientations_give_the_upright_image(tmp_path, kind):
    upright = (np.arange(6, dtype=np.uint8).reshape(2, 3) * 40).repeat(8, 0).repeat(8, 1)
    # The EXIF standard says at which sides of the scene the first stored row and column lie.
    stored = [upright, upright[:, ::-1], upright[::-1, ::-1], upright[::-1]]
    stored += [upright.T, upright.T[::-1], upright.T[::-1, ::-1], upright.T[:, ::-1]]
    for orientation, image in enumerate(stored, 1):
        exif = Image.Exif()
        exif[0x0112] = orientation
        put(tmp_path / f"a/{orientation}.jpg", image, format=kind, exif=exif)
    np.testing.assert_allclose(pixels(tmp_path)[..., 0].astype(int), [upright] * 8, atol=1)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("kind", ["JPEG", "PNG"])
@pytest.mark.parametrize("exif", [b"rubbish!", b"II*\0\x08\0\0\0\x09\0\x12\x01", b"II*\0\xff\xff\xff\x7f"])
def test_damaged_exif_data_do_not_stop_a_read(tmp_path, kind, exif):
    put(tmp_path / "a/0.jpg", COLOURS, format=kind, exif=b"Exif\0\0" + exif)
    assert pixels(tmp_path).shape == (1, 4, 6, 3)


@pytest.mark.parametrize("shape", [(8, 8), (6, 4)])
def test_unequal_sizes_are_an_error_that_names_two_files(tmp_path, shape):
    put(tmp_path / "a/0.png", COLOURS)
    put(tmp_path / "a/1.png", np.zeros(shape, np.uint8))
    with pytest.raises(ValueError, match=f"0.png has 6 x 4 pixels, but .*1.png has {shape[1]} x {shape[0]}; give side"):
        pixels(tmp_path)
    assert pixels(tmp_path, side=5).shape == (2, 5, 5, 3)


def test_side_resizes_bilinearly_with_antialiasing(tmp_path):
    put(tmp_path / "a/0.png", COLOURS)
    expected = jax.image.resize(COLOURS.astype(np.float32), (3, 3, 3), "bilinear", antialias=True)
    np.testing.assert_allclose(pixels(tmp_path, side=3)[0], expected, atol=1)


@pytest.mark.parametrize("kind", ["JPEG", "PNG"])
@pytest.mark.parametrize("kept", [0, 0.01, 0.7])
def test_a_truncated_image_is_named(tmp_path, kind, kept):
    noise = np.random.default_rng(0).integers(0, 256, (64, 64, 3), np.uint8)
    for name in "012":
        put(tmp_path / f"a/{name}.jpg", noise, format=kind)
    os.truncate(tmp_path / "a/1.jpg", int(kept * (tmp_path / "a/1.jpg").stat().st_size))
    with pytest.raises(ValueError, match="1.jpg: (is damaged|cannot be read)"):
        pixels(tmp_path)


@pytest.mark.parametrize(
    "side, options, message",
    [
        (13_300, {}, "0.png: has more than 175000000 pixels"),
        (100_000, {}, "0.png: has more than 175000000 pixels"),
        (10, {"side": 10**6}, "more than the limit of 256 GiB; give a smaller side="),
    ],
)
def test_what_is_too_large_is_refused_by_its_header(tmp_path, side, options, message):
    file = io.BytesIO()
    Image.new("L", (1, 1)).save(file, "PNG")
    content = bytearray(file.getvalue())
    content[16:24] = struct.pack(">II", side, side)
    content[29:33] = struct.pack(">I", zlib.crc32(content[12:29]))
    (tmp_path / "a").mkdir()
    (tmp_path / "a/0.png").write_bytes(content)
    with pytest.raises(ValueError, match=message):
        pixels(tmp_path, **options)


def test_threads_keep_the_order_and_a_long_read_reports_progress(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(_pixels, "_IMAGES_A_TASK", 3)
    tree(tmp_path, " ".join(f"a/{number:02}.png" for number in range(50)))
    assert pixels(tmp_path)[:, 0, 0, 0].tolist() == list(range(50))
    assert not capsys.readouterr().err
    monkeypatch.setattr(download, "SECONDS_BETWEEN_LINES", 0.0)
    pixels(tmp_path)
    assert "50 of 50 images decoded, 0 s left" in capsys.readouterr().err
