"""`evaluate` on tables, without a cluster, and the accuracy with which `infer` ends."""

import io
import json
import random
import subprocess
import sys
import tarfile
import warnings
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from conftest import COLORS, ROOT, command
from PIL import Image
from tiny_models import write_detector, write_embedder

import dlc

pytestmark = pytest.mark.filterwarnings("ignore::dlc.DlcWarning")

# The model is right on photographs 0 to 8, and wrong on 9 and 10. The last has no label.
TRUTHS = [*COLORS * 3, "blue", "red", None]
FILES = [f"{number:02}.png" for number in range(12)]


def write_labels(path, files, truths):
    lines = [f"{file},{truth or ''}\n" for file, truth in zip(files, truths)]
    Path(path).write_text("file,label\n" + "".join(lines))


def check_with_reference(script, *arguments, evaluation):
    Path("evaluation.json").write_text(json.dumps(evaluation))
    words = [sys.executable, ROOT / "tests/reference" / script, *arguments, "evaluation.json"]
    subprocess.run(words, check=True)


def write_random_colors(count):
    """Writes images into `val`, a tenth of which are broken. Returns their names and colors."""
    rng = random.Random(1)
    Path("val").mkdir()
    colors = {f"{number}.png": rng.choice(COLORS) for number in range(count)}
    for file, color in colors.items():
        Image.new("RGB", (16, 16), color).save(f"val/{file}")
        if rng.random() < 0.1:
            Path("val", file).write_bytes(b"broken")
    return colors


def infer(*arguments):
    """Runs `dlc infer`, which may end with error rows, and returns its JSON object."""
    process = subprocess.run(["dlc", "--json", "infer", *arguments], stdout=subprocess.PIPE)
    assert process.returncode in (0, 3)
    return json.loads(process.stdout)


def test_each_format_gives_the_figures_of_scikit_learn():
    # CSV escapes the last class, because it looks like a formula.
    classes = {"red": "red", "green": "007", "blue": "=blue"}
    Path("labels.txt").write_text("\n".join(classes.values()))
    colors = write_random_colors(150)
    rng = random.Random(2)
    choices = [*classes.values(), "Red", None]
    truths = [rng.choice([classes[color], rng.choice(choices)]) for color in colors.values()]
    write_labels("val/labels.csv", colors, truths)
    tables = ["rows.parquet", "rows.csv", "rows.jsonl", "parts/"]
    summaries = [infer("colors.onnx", "val", "--top=2", "--out", table) for table in tables]
    rows = pq.read_table("rows.parquet").to_pydict()
    write_labels("predicted.csv", rows["file"], rows["label"])

    expected = dlc.evaluate("rows.parquet", "val")
    check_with_reference("evaluation.py", "val/labels.csv", "predicted.csv", evaluation=expected)
    assert expected["unknown_labels"] == ["Red"]
    assert sum(entry["errors"] for entry in expected["classes"]) > 0
    for table in [*tables, pq.read_table("rows.parquet").to_pandas()]:
        evaluation = dlc.evaluate(table, "val")
        assert {**evaluation, "table": "rows.parquet", "mistakes": expected["mistakes"]} == expected
    assert [summary["accuracy"] for summary in summaries] == [expected["accuracy"]] * 4

    # A repeated run computes one row, and reports the accuracy of all.
    Path("val/0.png").write_bytes(Path("val/0.png").read_bytes() + b"\0")
    summary = infer("colors.onnx", "val", "--top=2", "--out", "parts/")
    assert (summary["computed"], summary["accuracy"]) == (1, expected["accuracy"])


def test_boxes_give_the_figures_of_pycocotools():
    write_detector("yolo/model.onnx")
    rng = random.Random(3)
    images = [{"id": id, "file_name": file} for id, file in enumerate(write_random_colors(60))]
    boxes = []
    for image in images:
        category, (x, y, side) = rng.choice([(1, (2, 2, 8)), (2, (10, 8, 4))])
        bbox = [x, y, side, side * rng.uniform(0.5, 1.5)]
        truth = {"id": len(boxes) + 1, "image_id": image["id"], "category_id": category}
        boxes.append({**truth, "bbox": bbox, "area": bbox[2] * bbox[3], "iscrowd": 0})
    categories = [{"id": 1, "name": "apple"}, {"id": 2, "name": "plum"}]
    coco = {"images": images, "annotations": boxes, "categories": categories}
    Path("coco.json").write_text(json.dumps(coco))
    # JSON Lines records no threshold, and this model has no box of a low confidence.
    infer("yolo/model.onnx", "val", "--threshold=0", "--out", "rows.jsonl")
    assert dlc.evaluate("rows.jsonl", annotations="coco.json")["map"] is None
    for table in ["rows.parquet", "parts/"]:
        infer("yolo/model.onnx", "val", "--threshold=0", "--out", table)
        evaluation = dlc.evaluate(table, annotations="coco.json")
        assert 0 < evaluation["map"] < 1 and evaluation["errors"] > 0
        assert evaluation["threshold"] == 0
        check_with_reference(
            "detection.py", "job", "coco.json", "rows.jsonl", evaluation=evaluation
        )


def test_each_kind_of_dataset_gives_its_labels_by_name():
    import datasets

    images = [Path("photos", file).read_bytes() for file in FILES]
    # The model has these classes in another order.
    classes = datasets.ClassLabel(names=COLORS[::-1])
    numbers = [classes.str2int(truth) if truth else -1 for truth in TRUTHS]

    def hub_dataset(column, feature):
        features = datasets.Features({"image": feature, "label": classes})
        return datasets.Dataset.from_dict({"image": column, "label": numbers}, features)

    in_memory = hub_dataset([{"bytes": image, "path": None} for image in images], datasets.Image())
    in_memory.to_parquet("hub.parquet")
    paths = [f"photos/{file}" for file in FILES]
    with tarfile.open("shard.tar", "w") as archive:
        for file, image, truth in zip(FILES, images, TRUTHS):
            for name, content in [(file, image), (f"{file[:2]}.cls", (truth or "").encode())]:
                member = tarfile.TarInfo(name)
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))
    # This list names a green image twice, with two labels, in place of photograph 10.
    write_labels("list.csv", [*paths[:10], paths[1], paths[11]], TRUTHS)

    listed = hub_dataset(paths, datasets.Value("string"))
    for dataset in [in_memory, listed, "hub.parquet", "shard.tar", "list.csv"]:
        table = dlc.infer("colors.onnx", dataset, report="infer.html")
        evaluation = dlc.evaluate(table, dataset, report="evaluate.html")
        counts = [evaluation[key] for key in ["correct", "labelled", "unlabelled", "unmatched"]]
        assert counts == [9, 11, 1, 0], dataset
        for page in [Path("infer.html").read_text(), Path("evaluate.html").read_text()]:
            assert "81.82 %" in page and page.count("<img ") == 2 + 12, dataset


def test_rows_that_do_not_belong_to_the_dataset_are_counted_or_refused():
    write_labels("photos/labels.csv", FILES, TRUTHS)
    assert "Accuracy: 81.82 % (9 of 11" in command("infer", "colors.onnx", "photos", "-o", "parts/")
    table = pq.read_table("parts").sort_by("file")

    def refusal(table, dataset="photos"):
        with pytest.raises(dlc.InvalidInputError) as raised:
            dlc.evaluate(table, dataset)
        return str(raised.value)

    evaluation = dlc.evaluate(table.slice(1), "photos/0*.png")
    counts = [evaluation[key] for key in ["correct", "labelled", "unmatched"]]
    assert counts == [8, 9, 2]
    assert dlc.evaluate(table.slice(3), "photos")["missing"] == 3
    assert "2 rows without an image" in command("evaluate", "parts", "--dataset", "photos/0*.png")
    assert 'such as "photos/00.png"' in refusal(table, "*/*.png")
    assert "more rows" in refusal(pa.concat_tables([table, table.slice(0, 1)]))
    assert "--dataset" in refusal(table, None)
    filled = table.set_column(3, "error", table["error"].fill_null(""))
    assert dlc.evaluate(filled, "photos")["correct"] == 9
    assert "no column `error`" in refusal("photos/labels.csv")
    Path("cut.csv").write_text("file,label,confidence,error\n00.png,red,1,\n01.png,gr")
    assert "cut.csv" in refusal("cut.csv")

    # A killed run has left the old rows of a table beside one new row.
    manifest = Path("parts/_manifest.json")
    (part,) = Path("parts").glob("*.parquet")
    newer = table.slice(9, 1).set_column(1, "label", pa.array(["blue"]))
    pq.write_table(newer, "parts/part-99999.parquet")
    manifest.write_text(json.dumps({**json.loads(manifest.read_text()), "complete": False}))
    evaluation = dlc.evaluate("parts", "photos")
    assert [evaluation[key] for key in ["correct", "labelled", "complete"]] == [10, 11, False]

    content = bytearray(part.read_bytes())
    content[pq.read_metadata(part).row_group(0).column(2).data_page_offset + 30] ^= 1
    part.write_bytes(content)
    assert "truncated or changed" in refusal("parts")


def test_predictions_are_never_true_labels():
    write_labels("list.csv", [f"photos/{file}" for file in FILES], TRUTHS)
    for table in ["rows.csv", "rows.jsonl", "rows.parquet"]:
        assert infer("colors.onnx", "list.csv", "--out", table)["accuracy"] == 9 / 11
        assert infer("colors.onnx", table, "--out=again.csv")["accuracy"] is None
    frame = pq.read_table("rows.parquet").to_pandas()
    assert dlc.evaluate(frame.set_index("file"), "list.csv")["correct"] == 9
    with_images = frame.assign(file=[Path(file).read_bytes() for file in frame["file"]])
    for dataset in ["rows.csv", frame, with_images]:
        with pytest.raises(dlc.InvalidInputError, match="predictions in a table of results"):
            dlc.evaluate(dlc.infer("colors.onnx", dataset, column="file"), dataset, column="file")
    # A kept column comes after `error`, and still has the true labels.
    kept = frame[["file", "error", "label", "confidence"]]
    assert dlc.evaluate(frame, kept, column="file")["correct"] == 12
    # After any other column, `label` is one that the user has joined to the table.
    for dataset in [frame, with_images]:
        joined = dataset.assign(score=1)[["file", "score", "label", "confidence", "error"]]
        table = dlc.infer("colors.onnx", joined, column="file")
        assert dlc.evaluate(table, joined, column="file")["correct"] == 12
    # A user who has corrected the labels says so by deleting the confidences.
    assert dlc.evaluate(frame, frame.drop(columns="confidence"), column="file")["correct"] == 12


def test_infer_says_that_its_accuracy_includes_unknown_classes(capfd):
    warning = "the model lacks some of the dataset's classes"
    write_labels("photos/labels.csv", FILES, TRUTHS)
    infer("colors.onnx", "photos", "--out=rows.csv")
    assert warning not in capfd.readouterr().err
    write_labels("photos/labels.csv", FILES, ["Red", *TRUTHS[1:]])
    # The second run computes nothing, and reads the table again for its accuracy.
    for _ in range(2):
        assert infer("colors.onnx", "photos", "--out=parts/")["accuracy"] == 8 / 11
        assert warning in capfd.readouterr().err


def test_images_in_memory_must_keep_their_order(capfd):
    images = [Path("photos", file).read_bytes() for file in FILES]
    frame = pa.table({"image": images, "label": TRUTHS})
    table = dlc.infer("colors.onnx", frame, limit=10)
    corrected = frame.set_column(1, "label", pa.array(COLORS * 4))
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert dlc.evaluate(table.slice(2), corrected)["correct"] == 8
    assert "newer" not in capfd.readouterr().err
    with pytest.raises(dlc.InvalidInputError, match="in this order"):
        dlc.evaluate(table, frame.take([1, 0, *range(2, 12)]))
    with pytest.warns(dlc.DlcWarning, match="in this order"):
        dlc.evaluate(table.to_pandas(), frame)
    with pytest.raises(dlc.InvalidInputError, match="beyond the end"):
        dlc.evaluate(table.to_pandas(), frame.slice(3))


def test_a_dataset_that_is_newer_than_its_table_gets_a_warning():
    write_labels("photos/labels.csv", FILES, TRUTHS)
    images = [Path("photos", file).read_bytes() for file in FILES]
    pq.write_table(pa.table({"image": images, "label": TRUTHS}), "shard.parquet")
    for dataset, file, table in [
        ("photos", "photos/03.png", "parts/"),
        ("shard.parquet", "shard.parquet", "rows.csv"),
    ]:
        infer("colors.onnx", dataset, "--out", table)
        # Corrected labels are a reason to evaluate again, and need no warning.
        Path("photos/labels.csv").touch()
        assert "newer" not in command("evaluate", table, "--dataset", dataset)
        Path(file).touch()
        output = command("evaluate", table, "--dataset", dataset)
        assert f'"{Path(file).name}" is newer than the table' in output


def test_two_lists_may_not_give_one_name_to_images_with_different_labels():
    for directory, file, truth in [("a", FILES[0], "red"), ("b", FILES[1], "green")]:
        Path(directory).mkdir()
        Path("photos", file).rename(f"{directory}/1.png")
        Path(directory, "list.csv").write_text(f"file,label,top\n1.png,{truth},5\n")
    # The kept column stands where the ranking of --top would.
    infer("colors.onnx", "a/list.csv", "--keep=top", "--out=one.parquet")
    assert dlc.evaluate("one.parquet", "a/list.csv")["correct"] == 1
    infer("colors.onnx", "*/list.csv", "--out=both.parquet")
    with pytest.raises(dlc.InvalidInputError, match='several images named "1.png"'):
        dlc.evaluate("both.parquet", "*/list.csv")


def test_a_row_belongs_to_its_url_whatever_the_signature():
    url = "https://example.invalid/1.png?X-Amz-Signature="
    Path("rows.csv").write_text(f"file,label,confidence,error\n{url}monday,red,1,\n")
    Path("list.csv").write_text(f"url,label\n{url}tuesday,red\n")
    assert dlc.evaluate("rows.csv", "list.csv")["correct"] == 1


def test_a_kept_label_is_not_a_prediction():
    write_embedder("embedder/model.onnx")
    frame = {"path": [f"photos/{file}" for file in FILES], "label": TRUTHS, "confidence": [1] * 12}
    table = dlc.infer("embedder/model.onnx", frame, keep=["label", "confidence"])
    with pytest.raises(dlc.InvalidInputError, match="only embeddings"):
        dlc.evaluate(table, frame)
    assert dlc.evaluate(table, frame, report="page.html")["accuracy"] is None
    assert "<img " in Path("page.html").read_text()
