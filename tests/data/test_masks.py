"""Images with segmentation masks: which files are pairs, and what the pixels of a mask mean."""

import io
import tracemalloc

import numpy as np
import pytest
from PIL import Image, ImageDraw, ImageOps

from jfed import data
from jfed.data._images import _masks, _pixels

pytestmark = pytest.mark.filterwarnings("error")

Y = np.array([[0, 1, 2], [2, 2, 0]], np.uint8)
PALETTE = np.array([[0, 0, 0], [128, 0, 0], [0, 128, 0]], np.uint8)


def write(root, masks, image="images/{}.png", mask="masks/{}.png"):
    """Writes each mask with an image, all of whose pixels are the pair's number."""
    for number, one in enumerate(masks):
        one = Image.fromarray(one) if isinstance(one, np.ndarray) else one
        for name, content in ((image, Image.new("L", one.size, number)), (mask, one)):
            path = root / name.format(number)
            path.parent.mkdir(parents=True, exist_ok=True)
            content.save(path)
    return root


def indexed(indices, palette):
    image = Image.fromarray(indices)
    image.putpalette(palette.ravel().tolist())
    return image


@pytest.mark.parametrize(
    "image, mask, options",
    [
        ("images/{}.jpg", "masks/{}.png", {}),
        ("JPEGImages/{}.jpg", "SegmentationClass/{}.png", {}),
        ("lung_seg/img/img_{}.png", "lung_seg/Ground Truth/gt_{}.tif", {}),
        ("images/training/{}.png", "annotations/training/{}.png", {}),
        ("train/{}.png", "train_labels/{}_mask.png", {}),
        ("{}.png", "{}_segmentation.png", {}),
        ("{}.png", "{}_outline.png", {"masks": "_outline"}),
        ("ct/{}.png", "outlines/{}.png", {"image": "ct", "masks": "outlines"}),
    ],
)
def test_each_image_gets_its_own_mask(tmp_path, image, mask, options):
    train, test, classes, clients = data.read_images(write(tmp_path, [Y, 2 - Y], image, mask), **options)
    assert train["x"][:, 0, 0, 0].tolist() == [0, 1] and train["y"].dtype == np.int32
    np.testing.assert_array_equal(train["y"], [Y, 2 - Y])
    assert (test, classes, clients) == (None, ["0", "1", "2"], [])


@pytest.mark.parametrize(
    "masks, classes, y",
    [
        ([indexed(Y, PALETTE), Y], "0 1 2", Y),
        ([indexed(Y, PALETTE), indexed(2 - Y, PALETTE[::-1])], "0 #008000 #800000", np.array([0, 2, 1])[Y]),
        ([indexed(Y, PALETTE), PALETTE[Y]], "0 #008000 #800000", np.array([0, 2, 1])[Y]),
        ([np.dstack([Y, 0 * Y + 255]), np.dstack([Y] * 3), Y.astype(np.uint16)], "0 1 2", Y),
        ([Y > 0, np.uint8(255) * (Y > 0), np.dstack([0 * Y, np.uint8(255) * (Y > 0)])], "0 255", Y > 0),
        ([np.array([0, 128, 255], np.uint8)[Y]], "0 128 255", Y),
    ],
)
def test_a_mask_means_the_same_however_it_is_stored(tmp_path, masks, classes, y):
    images = data.read_images(write(tmp_path, masks))
    assert images.classes == classes.split()
    np.testing.assert_array_equal(images.train["y"], [y] * len(masks))


def test_the_noise_of_jpeg_makes_no_classes_and_a_third_value_is_refused(tmp_path):
    disc = (np.hypot(*np.mgrid[-16:16, -16:16]) < 11).astype(np.uint8)
    np.testing.assert_array_equal(data.read_images(write(tmp_path, [255 * disc], mask="gt/{}.jpg")).train["y"][0], disc)
    with pytest.raises(ValueError, match="1.jpg: .*must be a PNG"):
        data.read_images(write(tmp_path, [255 * disc, 160 * disc], mask="gt/{}.jpg"))


def test_255_beside_numbered_classes_is_ignored_unless_the_user_decides(tmp_path):
    write(tmp_path, [np.array([[0, 1, 255]], np.uint8)])
    with pytest.warns(UserWarning, match="ignore=255"):
        assert data.read_images(tmp_path).train["y"].ravel().tolist() == [0, 1, -100]
    for ignore, y in ((255, [0, 1, -100]), ("none", [0, 1, 2]), (["#000000"], [-100, 0, 1])):
        assert data.read_images(tmp_path, ignore=ignore).train["y"].ravel().tolist() == y


def test_masks_are_resized_by_the_nearest_pixel(tmp_path):
    mask = np.random.default_rng(0).integers(0, 3, (9, 15), np.uint8)
    np.testing.assert_array_equal(data.read_images(write(tmp_path, [mask]), side=3).train["y"][0], mask[1::3, 2::5])
    Image.new("L", (4, 4)).save(tmp_path / "images/0.png")
    with pytest.raises(ValueError, match="has 15 x 9 pixels, but its image has 4 x 4"):
        data.read_images(tmp_path)


def test_folders_above_masks_are_sites_or_classes_as_the_user_decides(tmp_path):
    for site, masks in (("north", [Y]), ("south", [Y, Y])):
        write(tmp_path / site, masks)
    with pytest.warns(UserWarning, match="masks=True .* masks=False"):
        data.read_images(tmp_path)
    by_class = data.read_images(tmp_path, masks=False)
    assert by_class.classes == ["north", "south"] and by_class.train["y"].tolist() == [0, 1, 1]
    write(tmp_path / "test", [0 * Y + 2])
    train, test, _, clients = data.read_images(tmp_path, masks=True)
    assert clients == ["north", "south"] and train.size.tolist() == [1, 2] and np.all(test["y"] == 2)


@pytest.mark.parametrize("folder, message", [("masks", "images without a mask"), ("images", "masks without an image")])
def test_a_missing_file_is_named_and_shifts_no_other_pair(tmp_path, folder, message):
    (write(tmp_path, [Y, 2 - Y]) / folder / "0.png").unlink()
    with pytest.warns(UserWarning, match=f"1 {message}.*0.png"):
        np.testing.assert_array_equal(data.read_images(tmp_path).train["y"], [2 - Y])


def test_two_masks_of_an_image_are_refused_until_one_is_chosen(tmp_path):
    write(write(tmp_path, [Y]), [2 - Y], mask="labels/{}.png")
    with pytest.raises(ValueError, match="may be its mask; give masks="):
        data.read_images(tmp_path)
    np.testing.assert_array_equal(data.read_images(tmp_path, masks="labels").train["y"], [2 - Y])


@pytest.mark.parametrize("name, pixels", [("labels", np.arange(100, dtype=np.uint8).reshape(10, 10)), ("ann", Y)])
def test_photographs_and_common_names_are_classes_once_declared(tmp_path, name, pixels):
    with pytest.raises(ValueError, match="masks="):
        data.read_images(write(tmp_path, [pixels], "raw/{}.png", name + "/{}.png"))
    assert data.read_images(tmp_path, layout="class").classes == [name, "raw"]


def test_a_table_beside_masks_is_named_and_can_be_chosen(tmp_path):
    (write(tmp_path, [Y, Y]) / "metadata.csv").write_text("id,dx\n0,nv\n1,mel")
    with pytest.warns(UserWarning, match="metadata.csv is not read. Give masks=True .* or labels=True"):
        data.read_images(tmp_path)
    assert data.read_images(tmp_path, labels=True).train["y"].tolist() == [1, 0]


def save(path, pixels, orientation=1):
    exif = Image.Exif()
    exif[0x0112] = orientation
    path.parent.mkdir(exist_ok=True)
    Image.fromarray(pixels).save(path, exif=exif)


def corner(height, width):
    """A picture that every turn and mirror changes."""
    pixels = np.zeros((height, width), np.uint8)
    pixels[: height // 4, : width // 2] = 255
    return pixels


def write_turned(root, stored, orientation, drawn_on, name="a.png", own=1, step=1):
    """Writes a photo with an orientation, and a mask that equals its stored or its upright pixels."""
    save(root / "images" / name, stored, orientation)
    with open(root / "images" / name, "rb") as file:
        upright = np.asarray(ImageOps.exif_transpose(Image.open(file)))
    save(root / "masks" / name, (stored if drawn_on == "stored" else upright)[::step, ::step], own)
    return root


def is_aligned(examples):
    return np.array_equal(examples["x"][..., 0] > 127, examples["y"])


@pytest.mark.parametrize("name", ["a.png", "a.tif"])
@pytest.mark.parametrize("drawn_on", ["upright", "stored"])
def test_the_shape_of_a_mask_tells_how_to_turn_it_whatever_its_own_tag(tmp_path, name, drawn_on):
    for orientation in (5, 6, 7, 8):
        for own, step, side in ((1, 1, None), (orientation, 1, None), (1, 2, 8)):
            write_turned(tmp_path, corner(16, 32), orientation, drawn_on, name, own, step)
            assert is_aligned(data.read_images(tmp_path, masks=True, side=side).train), (orientation, own, step)


@pytest.mark.parametrize("orientation, width", [(2, 16), (3, 16), (4, 16), (6, 8)])
def test_where_shapes_cannot_tell_the_user_or_the_other_masks_decide(tmp_path, orientation, width):
    for drawn_on in ("upright", "stored"):
        write_turned(tmp_path, corner(8, width), orientation, drawn_on)
        assert is_aligned(data.read_images(tmp_path, masks=True, drawn_on=drawn_on).train)
    with pytest.raises(ValueError, match="a.png have another EXIF orientation .* drawn_on='stored'"):
        data.read_images(tmp_path, masks=True)
    write_turned(tmp_path, corner(8, 16), 8, "stored", "b.png")
    assert is_aligned(data.read_images(tmp_path, masks=True, side=8).train)


def test_a_mask_of_another_aspect_ratio_is_named_and_one_on_its_side_is_refused(tmp_path, caplog):
    caplog.set_level("INFO", "jfed")
    save(tmp_path / "images/a.png", corner(20, 30))
    save(tmp_path / "masks/a.png", corner(7, 10))
    data.read_images(tmp_path, masks=True, side=8)
    assert "another aspect ratio" not in caplog.text
    save(tmp_path / "masks/a.png", corner(20, 20))
    data.read_images(tmp_path, masks=True, side=8)
    assert "another aspect ratio" in caplog.text
    save(tmp_path / "masks/a.png", corner(30, 20))
    with pytest.raises(ValueError, match="no EXIF orientation says how to turn it"):
        data.read_images(tmp_path, masks=True, side=8)


def discs(count):
    mask = Image.new("L", (128, 128))
    for k, box in enumerate([(8, 10, 70, 60), (50, 40, 115, 100)][: count - 1], 1):
        ImageDraw.Draw(mask).ellipse(box, fill=k)
    return np.array(mask)


def through_jpeg(mask):
    mask.save(file := io.BytesIO(), "JPEG", quality=85)
    return Image.open(file)


SMOOTHINGS = {
    "bilinear": lambda mask: mask.resize((90, 90), Image.Resampling.BILINEAR),
    "lanczos": lambda mask: mask.resize((200, 200), Image.Resampling.LANCZOS),
    "anti-aliased": lambda mask: mask.resize((512, 512), 0).rotate(0.2).reduce(5),
    "jpeg": through_jpeg,
}


@pytest.mark.parametrize("smoothing", SMOOTHINGS)
@pytest.mark.parametrize("values", [[0, 255], [0, 128, 255], [[0, 0, 0], [0, 200, 0], [255, 0, 0]]], ids=str)
def test_smoothing_adds_no_class_and_no_rim_of_another_class(tmp_path, smoothing, values):
    y = discs(len(values))
    mask = SMOOTHINGS[smoothing](Image.fromarray(np.array(values, np.uint8)[y]))
    with pytest.warns(UserWarning, match="smoothed .* mask_values="):
        train, _, classes, _ = data.read_images(write(tmp_path, [mask]))
    expected = np.array(Image.fromarray(y).resize(mask.size, Image.Resampling.NEAREST))
    assert len(classes) == len(values) and np.mean(train["y"][0] == expected) > 0.985
    if len(values) == 3:
        assert not np.any(train["y"][0, :, mask.width * 5 // 8 :] == 1)
    np.testing.assert_array_equal(data.read_images(tmp_path, mask_values=classes).train["y"], train["y"])


def test_a_few_added_values_are_refused_until_the_user_decides(tmp_path):
    write(tmp_path, [Image.fromarray(255 * discs(2)).reduce(2)])
    with pytest.raises(ValueError, match="come from smoothing.* mask_values="):
        data.read_images(tmp_path)
    assert data.read_images(tmp_path, mask_values="all").classes == ["0", "64", "128", "191", "255"]
    assert data.read_images(tmp_path, mask_values=[0, 255]).classes == ["0", "255"]


def values_of(images):
    return np.array(images.classes, int)[images.train["y"][0]]


def layers(values, heights):
    return np.tile(np.repeat(np.uint8(values), heights)[:, None], 64)


@pytest.mark.parametrize("count", [6, 18])
def test_thin_layers_between_thick_ones_keep_their_classes(tmp_path, count):
    mask = layers(np.linspace(0, 255, count), [8, *[8, 1] * (count // 2 - 1), 8])
    with pytest.raises(ValueError, match="come from smoothing"):
        data.read_images(write(tmp_path, [mask]))
    np.testing.assert_array_equal(values_of(data.read_images(tmp_path, mask_values="all", ignore="none")), mask)


def test_lines_close_to_the_value_around_them_are_no_noise(tmp_path):
    mask = layers([0, 80, 81, 90, 100, 90, 101, 90], [16, 16, 16, 6, 2, 6, 2, 6])
    np.testing.assert_array_equal(values_of(data.read_images(write(tmp_path, [mask]))), mask)


def test_large_areas_of_close_values_stay_apart_in_smoothed_masks(tmp_path):
    mask = Image.fromarray(np.uint8([0, 200, 205])[discs(3)])
    with pytest.warns(UserWarning, match="were smoothed"):
        assert data.read_images(write(tmp_path, [SMOOTHINGS["bilinear"](mask)])).classes == ["0", "200", "205"]


def test_faint_noise_does_not_make_white_a_border(tmp_path):
    mask = 255 * discs(2)
    mask[30, 30:50:4], mask[100, 30:50:4] = 254, 1
    with pytest.raises(ValueError, match="come from smoothing"):
        data.read_images(write(tmp_path, [mask]))
    np.testing.assert_array_equal(values_of(data.read_images(tmp_path, mask_values="all", ignore="none")), mask)


@pytest.mark.parametrize("rows_of_noise", [512, 300])
def test_a_photograph_is_told_from_a_mask_in_little_memory(rows_of_noise):
    pixels = np.zeros((512, 512, 3), np.uint8)
    pixels[:rows_of_noise] = np.random.default_rng(0).integers(0, 256, (rows_of_noise, 512, 3))
    Image.fromarray(pixels).save(file := io.BytesIO(), "BMP")
    tracemalloc.start()
    try:
        is_mask = _masks.is_mask(_pixels.Picture("photo", file.getvalue()))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < (40 if rows_of_noise == 512 else 140) * 512**2
    assert not is_mask


def test_smoothed_lines_keep_their_class_and_small_objects_survive_jpeg(tmp_path):
    lines, dots = Image.new("L", (96, 96)), Image.fromarray(255 * discs(2))
    ImageDraw.Draw(lines).line((5, 10, 90, 70), fill=255, width=3)
    ImageDraw.Draw(dots).ellipse((99, 99, 110, 112), fill=128)
    for mask, count in ((SMOOTHINGS["bilinear"](lines), 2), (through_jpeg(dots), 3)):
        with pytest.warns(UserWarning, match="smoothed"):
            assert len(data.read_images(write(tmp_path, [mask]), masks=True).classes) == count


@pytest.mark.parametrize("values", [[0, 1, 2, 3, 4], [0, 255, 60, 120, 180], [0, 7, 26, 24, 33]], ids=str)
def test_thin_classes_are_no_smoothing(tmp_path, values):
    mask = Image.new("L", (64, 64))
    ImageDraw.Draw(mask).ellipse((8, 8, 40, 40), fill=1, outline=2)
    ImageDraw.Draw(mask).line((0, 50, 63, 60), fill=3)
    ImageDraw.Draw(mask).point([(50, 5), (55, 20)], fill=4)
    images = data.read_images(write(tmp_path, [np.array(values, np.uint8)[mask]]))
    np.testing.assert_array_equal(np.array(images.classes, int)[images.train["y"][0]], np.array(values)[mask])


def test_smoothed_numbers_of_classes_are_refused_or_named(tmp_path):
    write(tmp_path, [SMOOTHINGS["bilinear"](Image.fromarray(np.array([0, 1, 255], np.uint8)[discs(3)]))])
    with pytest.raises(ValueError, match="smoothed, and blended edge values cannot be told from classes"):
        data.read_images(tmp_path, masks=True)
    with pytest.raises(ValueError, match=r"\['255'\] are not in mask_values=, and do not look like smoothing"):
        data.read_images(tmp_path, masks=True, mask_values=[0, 1])
    specks, doubled = discs(2), SMOOTHINGS["bilinear"](Image.fromarray(255 * discs(2))).resize((180, 180), 0)
    specks[30, 30:50:4] = 2
    for mask in (specks, doubled, SMOOTHINGS["bilinear"](Image.fromarray(discs(3)))):
        with pytest.raises(ValueError, match="come from smoothing.* mask_values="):
            data.read_images(write(tmp_path, [mask]), masks=True)
