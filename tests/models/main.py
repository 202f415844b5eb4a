"""`make test SUITE=models`: compares dlc with transformers and timm, from name to rows.

| part | checks |
|---|---|
| `hub` | six real models, by name and from an empty cache, on 20 photographs |
| `shipped` | the graphs that need no Python: with real or random weights, and as older files |
| `shipped-exports` | fine-tuned copies of those models, against their exports |
| `shipped-settings` | CASES changes of one setting per model, from SEED |
| `architectures` | small models with random weights; rewrites their table in the reference |
| `wrong-crop` | that both the verification and this test notice a wrong crop |
| `reproducible` | that two exports of one checkpoint are equal byte for byte |
| `from-torch` | `dlc.Model.from_torch`: trained models, kinds of outputs, and refusals |
| `checkpoints` | pickles, PEFT adapters, open_clip, and a detector that pads |
| `workloads` | published workloads, each with its own library and its own transform |
| `exporters` | ONNX files without Python, as timm, Keras, Ultralytics and others write them |
| `rewrites` | the graphs for a GPU, for each shipped graph and for exports of timm and YOLO |
| `yolo-outputs` | CASES generated outputs of each YOLO task against Ultralytics, from SEED |
| `yolo` | real exports of all seven tasks against `YOLO.predict`, and training on their boxes |
| `maps` | segmentation and depth, with random weights, and their memory at 12 megapixels |
| `regions` | tiles against SAHI, and DETR with ResNet-18 on each box against a loop, also in time |
| `full-decode` | ResNet-18 and DINOv2 on 12-megapixel JPEGs and panoramas |
| `large` | a model of 2.5 GB on two nodes, and the memory of its runners |
| `preprocessing` | FUNCTIONS generated preprocessing functions, 500 by default, from SEED |
| `prompts` | SmolVLM in llama.cpp and in `transformers serve`, through `--endpoint` |
| `coco` | the mAP of DETR, if COCO names a directory with the images and their instances.json |

The arguments select parts. ONLY selects the models whose names match a regular expression.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import torch
import transformers

import comparison
import dlc
import originals
from architectures import ARCHITECTURES
from comparison import Refused, Wrong, require

ROOT = Path(__file__).resolve().parents[2]
DETR = "facebook/detr-resnet-50"
HUB_MODELS = {
    "timm/resnet18.a1_in1k": comparison.check_timm,
    "microsoft/resnet-50": comparison.check_classifier,
    "google/vit-base-patch16-224": comparison.check_classifier,
    "facebook/dinov2-small": comparison.check_embedding,
    DETR: comparison.check_detector,
    "google/siglip2-base-patch16-224": comparison.check_zero_shot,
}
AGREEING_ARCHITECTURES_MIN = 22
# The mAP of DETR in transformers, by pycocotools, on the 15 images of COCO val2017 that
# tests/README.md names.
DETR_MAP = 0.445
MAP_DIFFERENCE_MAX = 0.005
TABLE = re.compile(r"(?<=<!-- make test SUITE=models -->\n).*?(?=<!-- end -->)", re.DOTALL)
# What the table omits from a refusal.
ADVICE = re.compile(r"dlc would .*?, because | for the test image .*|: see /.*|\. [A-Z].*")
# The exporter's `sitecustomize`, which changes the exported settings in its working directory.
WRONG_CROP = """
import atexit, pathlib

@atexit.register
def change_crop():
    path = pathlib.Path("description.json")
    path.write_text(path.read_text().replace('"cover": [224, 224]', '"cover": [230, 230]'))
"""


def is_selected(name):
    return re.search(os.environ.get("ONLY", ""), name)


def photographs(count):
    """Returns a directory with this many flowers, of all classes."""
    directory = Path(f"photographs-{count}").absolute()
    directory.mkdir(exist_ok=True)
    files = sorted(ROOT.glob("data/flowers/*/*.jpg"))
    for file in files[:: len(files) // count][:count]:
        shutil.copy(file, directory)
    return directory


def judge(name, check, *arguments):
    """Prints and returns the verdict, which begins with `agrees`, `refused` or `WRONG`."""
    try:
        verdict = f"agrees: {check(*arguments)}"
    except (Refused, dlc.UnsupportedModelError) as refusal:
        verdict = f"refused: {refusal}"
    except Wrong as difference:
        verdict = f"WRONG: {difference}"
    print(f"{name} {verdict}", flush=True)
    return verdict


def save(architecture):
    """Saves a random model, and returns its directory and the name of its processor."""
    torch.manual_seed(0)
    directory = Path("models", architecture.name).absolute()
    return str(directory), architecture.save(directory)


def test_hub():
    names = filter(is_selected, HUB_MODELS)
    verdicts = [judge(name, HUB_MODELS[name], name, photographs(20)) for name in names]
    require(all(verdict.startswith("agrees") for verdict in verdicts), "a model does not agree")


def update_table(new_rows):
    """Replaces these rows of the table in the reference, and returns the whole table."""
    page = ROOT / "bin/docs/reference/models.md"
    text = page.read_text()
    rows = {row.split("`")[1]: row for row in TABLE.search(text)[0].splitlines()[2:] + new_rows}
    rows = [rows[one.name] for one in ARCHITECTURES if one.name in rows]
    table = "\n".join(["| architecture | processor | result |", "|---|---|---|", *rows, ""])
    page.write_text(TABLE.sub(lambda _: table, text))
    return table


def test_architectures():
    """Checks each architecture. Architectures that ONLY excludes keep their recorded results."""
    for architecture in ARCHITECTURES:
        if is_selected(architecture.name):
            directory, processor = save(architecture)
            verdict = judge(architecture.name, architecture.check, directory, photographs(5))
            update_table([f"| `{architecture.name}` | {processor} | {ADVICE.sub('', verdict)} |"])
    table = update_table([])
    require("| WRONG" not in table, "a model gives wrong rows")
    agreeing = table.count("| agrees")
    require(agreeing >= AGREEING_ARCHITECTURES_MIN, f"only {agreeing} architectures agree")


def test_wrong_crop():
    [architecture] = [one for one in ARCHITECTURES if one.name == "Dinov2Model"]
    directory = shutil.copytree(save(architecture)[0], os.path.abspath("models/cropped"))
    hooks = Path("wrong-crop").absolute()
    hooks.mkdir()
    (hooks / "sitecustomize.py").write_text(WRONG_CROP)

    def export_wrongly():
        return comparison.infer(directory, photographs(5), PYTHONPATH=str(hooks))

    verdict = judge("a wrong crop in the export is", export_wrongly)
    require(re.match("refused: .*preprocessing", verdict), "the verification misses a wrong crop")

    comparison.check_embedding(directory, photographs(5))
    [export] = Path("cache").glob("dlc/export/exports/cropped-*/")
    # In its cache, dlc would notice the change and export the model again.
    manifest = Path("changed/model.toml").absolute()
    manifest.parent.mkdir()
    for file in export.glob("cropped.*"):
        shutil.copy(file, manifest.with_suffix(file.suffix))
    manifest.write_text(manifest.read_text().replace("cover = [224, 224]", "cover = [256, 256]"))

    def check_changed_export():
        rows, images = comparison.infer(manifest.parent, photographs(5))
        return comparison.compare_embeddings(rows, originals.embed(directory, images))

    verdict = judge("a wrong crop after the verification is", check_changed_export)
    require(verdict.startswith("WRONG: the cosine"), "this test misses a wrong crop")


def test_reproducible():
    names = ["ViTForImageClassification", "DetrForObjectDetection", "timm-test_convnext"]
    for architecture in [one for one in ARCHITECTURES if one.name in names]:
        original, _ = save(architecture)
        exports = set()
        # The cache has an entry for each name.
        for name in [f"first-{architecture.name}", f"second-{architecture.name}"]:
            comparison.infer(shutil.copytree(original, os.path.abspath(name)), photographs(5))
            [export] = Path("cache").glob(f"dlc/export/exports/*/{name}.onnx")
            exports.add(export.read_bytes())
        require(len(exports) == 1, f"two exports of {architecture.name} differ")


def test_coco():
    if not os.environ.get("COCO"):
        print("coco: skipped, because COCO is not set")
        return
    coco = ROOT / os.environ["COCO"]
    with ExitStack() as processes:
        run = comparison.start_cluster(processes, coco, nodes=1)
        job = json.loads(run("infer", DETR, coco, "--threshold", 0))["job"]
        run("wait", job)
        report = run("evaluate", job, "--annotations", coco / "instances.json")
    mean_precision = json.loads(report)["map"]
    print(f"{DETR} has a mAP of {mean_precision:.4f}")
    require(abs(mean_precision - DETR_MAP) <= MAP_DIFFERENCE_MAX, f"the mAP is not {DETR_MAP}")


def test_from_torch():
    import torch_modules

    torch_modules.compare_all(photographs(20))


def judge_all(cases, *arguments):
    verdicts = [judge(name, cases[name], *arguments) for name in filter(is_selected, cases)]
    require(all(verdict.startswith("agrees") for verdict in verdicts), "a case does not agree")


def test_shipped():
    import shipped

    judge_all(shipped.list_cases(), photographs(3))


def test_shipped_exports():
    import shipped_exports

    judge_all(shipped_exports.list_cases(), photographs(5))


def test_shipped_settings():
    import shipped_settings

    judge_all(shipped_settings.list_cases(), photographs(3))


def test_checkpoints():
    import checkpoints

    judge_all(checkpoints.CASES, photographs(5))


def test_workloads():
    import workloads

    judge_all(workloads.CASES, photographs(10))


def test_maps():
    import maps

    judge_all(maps.CASES, photographs(5))


def test_exporters():
    """Runs exporters.py. Keras has its own environment, because nothing else needs TensorFlow."""
    keras = subprocess.check_output([ROOT / "tests/support/environment.sh", "keras"], text=True)
    program = Path(os.environ["DLC_BIN"], "dlc")
    script = [ROOT / "tests/models/exporters.py", program, ROOT / "data/flowers", "exporters"]
    for python, names in [
        (sys.executable, ["timm", "torchvision", "huggingface", "ultralytics", "customvision"]),
        (Path(keras.strip(), "bin/python"), ["keras"]),
    ]:
        require(subprocess.call([python, "-B", *script, *names]) == 0, f"{names} do not all agree")


def test_regions():
    import regions

    judge_all(regions.CASES, photographs(10))


def test_yolo_outputs():
    import yolo

    yolo.check_generated_outputs()


def test_rewrites():
    result = subprocess.run([sys.executable, "-B", ROOT / "tests/models/rewrites.py"])
    require(result.returncode == 0, "some rewritten graphs are wrong")


def test_yolo():
    import yolo
    import yolo_without_boxes

    for name in filter(is_selected, yolo_without_boxes.CASES):
        yolo_without_boxes.check(name)
    for architecture in filter(is_selected, yolo.ARCHITECTURES):
        yolo.check_trained_model(architecture)


def test_prompts():
    import prompts

    judge_all(prompts.CASES, photographs(3))


def test_full_decode():
    import large_inputs

    large_inputs.check_full_decode(photographs(20))


def test_large():
    import large_inputs

    large_inputs.check_large_model(photographs(20))


def test_preprocessing():
    import differential

    count = int(os.environ.get("FUNCTIONS") or 500)
    try:
        print(
            differential.check(comparison.program("dlc"), count, int(os.environ.get("SEED") or 0))
        )
    except AssertionError as error:
        raise Wrong(error) from None


PARTS = {
    "hub": test_hub,
    "shipped": test_shipped,
    "shipped-exports": test_shipped_exports,
    "shipped-settings": test_shipped_settings,
    "architectures": test_architectures,
    "wrong-crop": test_wrong_crop,
    "reproducible": test_reproducible,
    "from-torch": test_from_torch,
    "checkpoints": test_checkpoints,
    "workloads": test_workloads,
    "exporters": test_exporters,
    "rewrites": test_rewrites,
    "yolo-outputs": test_yolo_outputs,
    "yolo": test_yolo,
    "maps": test_maps,
    "regions": test_regions,
    "full-decode": test_full_decode,
    "large": test_large,
    "preprocessing": test_preprocessing,
    "prompts": test_prompts,
    "coco": test_coco,
}


def main():
    names = sys.argv[1:] or list(PARTS)
    if not set(names) <= set(PARTS):
        sys.exit(f"the parts are {', '.join(PARTS)}")
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    # These libraries would otherwise install packages, or check online for updates.
    os.environ.update(NO_ALBUMENTATIONS_UPDATE="1", YOLO_OFFLINE="1", YOLO_AUTOINSTALL="false")
    os.environ.setdefault("YOLO_VERBOSE", "false")
    work = tempfile.mkdtemp(prefix="dlc-model-test-")
    os.chdir(work)
    os.environ.update(YOLO_CONFIG_DIR=work, YOLOV5_CONFIG_DIR=work, YOLOv5_AUTOINSTALL="false")
    print(f"dlc writes its messages to {work}/dlc.log", flush=True)
    failures = []
    for name in names:
        try:
            PARTS[name]()
        except (Refused, Wrong) as failure:
            failures.append(f"{name}: {failure}")
    if failures:
        sys.exit("\n".join([*failures, f"the files are in {work}"]))
    shutil.rmtree(work)


if __name__ == "__main__":
    main()
