"""Images with segmentation masks: which files are pairs, and what the pixels of a mask mean."""

import numpy as np
import pytest
from PIL import Image

from jfed import data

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
def test_photographs_and_common_names_stay_classes_with_a_warning(tmp_path, name, pixels):
    with pytest.warns(UserWarning, match="masks="):
        assert data.read_images(write(tmp_path, [pixels], "raw/{}.png", name + "/{}.png")).classes == [name, "raw"]


def test_a_table_beside_masks_is_named_and_can_be_chosen(tmp_path):
    (write(tmp_path, [Y, Y]) / "metadata.csv").write_text("id,dx\n0,nv\n1,mel")
    with pytest.warns(UserWarning, match="metadata.csv is not read; give masks=True or labels=True"):
        data.read_images(tmp_path)
    assert data.read_images(tmp_path, labels=True).train["y"].tolist() == [1, 0]
