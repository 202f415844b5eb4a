"""Detectors are recognized by their shapes and values, as plain files and through `from_onnx`."""

import json
import re
from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from tiny_models import write_constant_model

import dlc

LABELS = ["ant", "bee", "cat", "dog"]
QUERIES = 12
# In an image of 200 x 100 pixels, each model finds only a bee, with this confidence and this box.
CONFIDENCE = 0.9
BOX = [60, 40, 140, 60]
CENTERS = np.tile([0.5, 0.5, 0.4, 0.2], (QUERIES, 1))
CORNERS = np.tile([0.3, 0.4, 0.7, 0.6], (QUERIES, 1))
LISTS = {"b": np.ones(QUERIES, np.int64), "c": np.eye(QUERIES)[0] * CONFIDENCE}
RF_DETR = {"num_classes": 4, "class_id_to_name": {"1": "bee", "4": "dog"}}


def logits(empty_query, bee_query=None):
    """Returns logits whose first query finds a bee with odds of 9 to 1, by softmax or sigmoid."""
    values = np.tile(np.float32(empty_query), (QUERIES, 1))
    values[0] = bee_query or empty_query
    values[0, 1] = np.log(9)
    return values


SOFTMAX = logits([-2, 1, 0, 0, 6], [-20, 0, -20, -20, 0])
# The outputs, the labels, and further arguments of `write_constant_model`.
MODELS = {
    "softmax": ({"a": SOFTMAX, "b": CENTERS}, LABELS, {}),
    "softmax-without-labels": ({"a": SOFTMAX, "b": CENTERS}, [], {}),
    "sigmoid-with-four-classes": ({"a": logits([-3] * 4), "b": CENTERS}, LABELS, {}),
    "unused-last-class": ({"a": CENTERS, "b": logits([-3, -4, -4, -4, -9])}, LABELS, {}),
    "rf-detr": (
        {"dets": CENTERS, "labels": logits([-5] * 5)},
        [],
        {"metadata": {"rfdetr_inference": json.dumps(RF_DETR)}},
    ),
    "lists-in-pixels": ({"a": CORNERS * 64, **LISTS}, LABELS, {}),
    "size-as-second-input": ({"a": CORNERS, **LISTS}, LABELS, {"scaled": "a"}),
}


def stretch(image):
    return np.float32(image.convert("RGB").resize((64, 64))).transpose(2, 0, 1) / 255


def write(outputs, labels, options):
    path = write_constant_model("detector/model.onnx", outputs, **options)
    Path("detector/labels.txt").write_text("\n".join(labels))
    Path("detector/preprocessor_config.json").write_text('{"size": 64, "do_normalize": false}')
    return path


def check_finds_the_bee(model, label="bee"):
    [row] = dlc.infer(model, [Image.new("RGB", (200, 100))]).to_pylist()
    [box] = row["boxes"]
    assert (box["label"], box["confidence"]) == (label, pytest.approx(CONFIDENCE))
    assert box["box"] == pytest.approx(BOX)


@pytest.mark.parametrize("name", MODELS)
def test_a_file_is_recognized_whatever_its_outputs_are_called(name):
    check_finds_the_bee(write(*MODELS[name]), "1" if "without-labels" in name else "bee")


@pytest.mark.parametrize(
    "outputs",
    [
        # The first class could be the unused one, which would shift all labels.
        {"a": CENTERS, "b": logits([-9, -4, -4, -4, -3])},
        {"a": CENTERS, "b": logits([-5] * 4), "c": logits([-6] * 4)},
        {"a": CORNERS, **LISTS},
    ],
)
def test_a_refusal_shows_the_line_that_settles_it(outputs):
    model = write(outputs, LABELS, {})
    with pytest.raises(dlc.DlcError) as refusal:
        check_finds_the_bee(model)
    line = re.search("`(detector = .*?)`", str(refusal.value))[1]
    Path("detector/model.toml").write_text(line)
    check_finds_the_bee(model)


@pytest.mark.parametrize(
    "outputs",
    [
        {"offsets": CENTERS * [1, -1, 1, -1], "logits": logits([-5] * 3)},
        {"corners": np.tile([0.7, 0.7, 0.9, 0.8], (QUERIES, 1)), "logits": logits([-5] * 3)},
        {"boxes": CENTERS, "shifted_softmax": SOFTMAX - 10},
    ],
)
def test_outputs_that_only_resemble_rt_detr_are_refused(outputs):
    with pytest.raises(dlc.DlcError, match="not clearly"):
        dlc.infer(write(outputs, [], {}), "photos", task="detection")


def test_rf_detr_prefers_its_labels_to_the_labels_of_another_model():
    model = write(*MODELS["unused-last-class"])
    Path("detector/model.toml").write_text('detector = { layout = "rf-detr" }')
    Path("detector/config.json").write_text('{"id2label": {"0": "day", "1": "night"}}')
    check_finds_the_bee(model)


def test_labels_that_fit_no_layout_are_named_as_the_cause():
    model = write({"pred_boxes": CENTERS, "logits": logits([-5] * 9)}, LABELS, {})
    with pytest.raises(dlc.DlcError, match="9 logits per box, but the model has 4 labels"):
        check_finds_the_bee(model)


def test_a_second_input_with_another_meaning_is_refused():
    with pytest.raises(dlc.DlcError, match='second input "sizes"'):
        check_finds_the_bee(write({"a": CORNERS * 64, **LISTS}, LABELS, {"scaled": "a"}))


def test_from_onnx_has_the_rules_of_a_plain_file():
    sized = write(*MODELS["size-as-second-input"])
    check_finds_the_bee(dlc.Model.from_onnx(sized, stretch, labels=LABELS))

    fractions = write({"a": CORNERS, **LISTS}, LABELS, {})
    with pytest.raises(dlc.UnsupportedModelError) as refusal:
        dlc.Model.from_onnx(fractions, stretch, labels=LABELS)
    argument = json.loads(re.search("`detector=(.*?)`", str(refusal.value))[1])
    check_finds_the_bee(dlc.Model.from_onnx(fractions, stretch, labels=LABELS, detector=argument))

    tokens = write({"last_hidden_state": np.eye(5)}, [], {})
    table = dlc.infer(dlc.Model.from_onnx(tokens, stretch, task="embedding"), "photos")
    assert table["embedding"][0].as_py() == [1, 0, 0, 0, 0]
