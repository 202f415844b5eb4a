"""Which runs may continue a table. `test_repeated_runs.py` checks what they do to its rows."""

import http.server
import io
import json
import os
import re
import shutil
import subprocess
import tarfile
import threading
import warnings
from contextlib import ExitStack
from pathlib import Path

import pytest
from conftest import COLORS
from numbered_images import infer_command, png, read_rows, write_number_model
from tiny_models import write_embedder

import dlc


@pytest.fixture(autouse=True)
def model(workspace):
    write_number_model()


def write_images(directory, *numbers):
    Path(directory).mkdir(parents=True, exist_ok=True)
    for position, number in enumerate(numbers):
        Path(directory, f"{position}.png").write_bytes(png(number))


def write_shard(path, *numbers):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(path, "w") as archive:
        for position, number in enumerate(numbers):
            member = tarfile.TarInfo(f"{position}.png")
            member.size = len(png(number))
            archive.addfile(member, io.BytesIO(png(number)))
    os.utime(path, (0, numbers[0]))


def run(*arguments, status=0, **settings):
    """Runs a job. Returns its counts, or its stderr if the expected `status` is not 0."""
    ended = subprocess.run(infer_command(*arguments, **settings), capture_output=True, text=True)
    assert ended.returncode == status, ended.stderr
    return ended.stderr if status else json.loads(ended.stdout)


def run_with_faults(*arguments):
    """Runs a job that must complete with status 3, and returns its counts."""
    # Permissions do not apply to root, unless it gives up these capabilities.
    as_user = ["setpriv", "--bounding-set=-dac_override,-dac_read_search"] * (os.getuid() == 0)
    ended = subprocess.run([*as_user, *infer_command(*arguments)], capture_output=True, text=True)
    assert ended.returncode == 3, ended.stderr
    return json.loads(ended.stdout)


def infer(inputs, **options):
    return dlc.infer("model/number.onnx", inputs, task="embedding", out="table", **options)


def numbers(table="table"):
    return sorted(row["number"] for row in read_rows(table) if row["number"])


def test_another_dataset_is_refused_appended_or_replaces_the_first():
    write_images("monday", 1, 2)
    write_images("tuesday", 3)
    run("monday")
    Path("monday").rename("moved")
    assert "--allow-change dataset" in run("moved", status=1)
    assert run("moved", "--allow-change", "dataset")["computed"] == 0
    run("tuesday", "--append")
    assert numbers() == [1, 2, 3], "both directories have 0.png"
    write_images("moved", 4)
    assert run_with_faults("moved")["changed"] == ["0.png"]
    assert numbers() == [1, 2, 3]
    Path("tuesday").rename("unclear")
    assert "several directories" in run("unclear", "--allow-change", "dataset", status=1)


def test_appending_gives_a_file_one_row_whichever_dataset_names_it():
    write_images("all/june/first", 1, 2)
    write_images("all/june2", 3)
    Path(os.fsdecode(b"all/june/first/\xe9.png")).write_bytes(png(4))
    Path("list.txt").write_text("all/june/first/0.png\nall/june2/0.png\n")
    datasets = ["all/june", "list.txt", "all/june/first", "all", "all/*/0.png", "list.txt"]
    assert [run(dataset, "--append")["computed"] for dataset in datasets] == [3, 1, 0, 0, 0, 0]
    assert "first/0.png" in [row["file"] for row in read_rows("table")], "it keeps its first name"
    write_images("all/june/first", 5)
    write_images("all/june2", 6)
    for dataset in ["all", "list.txt"]:
        counts = run_with_faults(dataset)
        assert [counts["computed"], counts["stale"], len(counts["changed"])] == [0, 2, 2]
    assert numbers() == [1, 2, 3, 4]


def test_appending_gives_the_members_of_a_shard_one_row_each():
    write_shard("all/june/0.tar", 1, 2)
    assert [run(dataset, "--append")["computed"] for dataset in ["all", "all/june"]] == [2, 0]
    write_shard("all/june/0.tar", 3)
    counts = run_with_faults("all/june")
    assert [counts["computed"], counts["stale"], len(counts["changed"])] == [0, 2, 1]
    assert numbers() == [1, 2]
    Path("all/june/0.tar").rename("all/june/1.tar")
    assert run("all/june")["computed"] == 1
    assert numbers() == [1, 2, 3]


def test_appending_gives_an_input_one_error_row_if_it_fails_in_another_way():
    write_images("all/june", 1, 2)
    Path("all/june/0.png").write_bytes(b"")
    run("all/june", "--append", status=3)
    Path("all/june/0.png").unlink()
    Path("all/june/0.png").symlink_to("nowhere")
    for dataset in ["all/june", "all"]:
        assert run_with_faults(dataset)["rows"] == 2


def test_results_of_vanished_inputs_stay_until_a_run_prunes_them():
    write_images("images", *range(1, 21))
    run("images")
    for position in range(15):
        Path(f"images/{position}.png").unlink()
    assert [run("images")["vanished"], len(numbers())] == [15, 20]
    counts = run("images", "--prune")
    assert [counts["vanished"], counts["removed"], numbers()] == [0, 15, [16, 17, 18, 19, 20]]
    Path("images/15.png").unlink()
    assert run("images")["vanished"] == 1, "the option applies to one run"


def test_pruning_is_refused_where_it_has_no_meaning():
    write_images("images", 1, 2)
    assert "--prune" in run("images", "--prune", "--append", status=2)
    assert "--prune" in run("images", "--prune", out="rows.parquet", status=2)
    run("images", "--append")
    Path("images/0.png").rename("images/2.png")
    assert "--append" in run("images", "--prune", status=1)
    assert sorted(row["file"] for row in read_rows("table")) == ["0.png", "1.png"]


@pytest.mark.parametrize("fault", ["empty directory", "broken link", "unreadable directory"])
def test_a_missing_mount_stops_pruning_but_not_the_run(fault):
    write_images("images", 1, 2)
    write_images("images/nas", 3)
    run("images")
    Path("images/0.png").unlink()
    Path("images/new.png").write_bytes(png(4))
    Path("images/nas").rename("unmounted")
    if fault == "broken link":
        Path("images/nas").symlink_to("nowhere")
    else:
        Path("images/nas").mkdir(mode=0o755 if fault == "empty directory" else 0)
    counts = run_with_faults("images", "--prune")
    assert "nas" in counts["prune_refusal"]
    assert numbers() == [1, 2, 3, 4]


def test_an_empty_dataset_fails_and_prunes_nothing():
    write_images("images", 1)
    run("images")
    Path("images/0.png").unlink()
    Path("images/README").write_text("The disk is not mounted.")
    run("images", "--prune", status=1)
    assert numbers() == [1]


@pytest.mark.parametrize("has_several_parts", [False, True])
def test_libraries_read_exactly_the_rows_of_a_table(tmp_path, has_several_parts):
    import datasets
    import duckdb
    import pandas
    import polars

    write_images("images", 1, 2, 3, 4)
    if has_several_parts:
        run("images")
    Path("images/0.png").unlink()
    Path("images/1.png").write_bytes(png(5) + b"longer")
    assert run("images", "--prune")["removed"] == has_several_parts
    assert (len(list(Path("table").glob("*.parquet"))) > 1) == has_several_parts
    cache = str(tmp_path / "cache")
    loaded = datasets.load_dataset("parquet", data_files="table/*.parquet", cache_dir=cache)
    frames = {
        "pandas": pandas.read_parquet("table/"),
        "Polars": polars.read_parquet("table/*.parquet").to_pandas(),
        "DuckDB": duckdb.sql("select * from 'table/*.parquet'").df(),
        "datasets": loaded["train"].to_pandas(),
    }
    for library, frame in frames.items():
        rows = sorted((row.file, round(row.embedding[0])) for row in frame.itertuples())
        assert rows == [("1.png", 5), ("2.png", 3), ("3.png", 4)], library


def test_a_table_of_shards_is_not_replaced_by_images_beside_them():
    write_shard("data/z.tar", 1, 2)
    run("data")
    write_images("data", 7, 8, 9)
    counts = run("data")
    assert [counts["unchanged"], counts["skipped"], numbers()] == [2, 3, [1, 2]]
    write_images("data", *range(101, 221))
    assert "both images" in run("data", status=1)
    Path("data/z.tar").unlink()
    assert run("data", "--prune")["rows"] == 120


def test_a_table_of_images_is_not_replaced_by_shards_beside_them():
    write_images("data", 1)
    run("data")
    write_shard("data/backup.tar", 2, 3, 4, 5, 6)
    assert "both images" in run("data", status=1)
    assert numbers() == [1]
    counts = run("data", "--allow-change", "dataset")
    assert [counts["computed"], counts["vanished"], numbers()] == [5, 1, [1, 2, 3, 4, 5, 6]]


def test_a_restored_dataset_is_not_computed_again_after_a_wrong_mount():
    write_images("images/right", 1, 2, 3)
    run("images")
    Path("images/right").rename("away")
    write_images("images/wrong", 4)
    assert run("images")["vanished"] == 3
    shutil.rmtree("images/wrong")
    Path("away").rename("images/right")
    counts = run("images", "--prune")
    assert [counts["computed"], counts["removed"], numbers()] == [0, 1, [1, 2, 3]]


def test_a_table_continues_beside_a_marker_and_without_its_manifest():
    write_images("images", 1)
    run("images")
    Path("table/_SUCCESS").touch()
    Path("table/_manifest.json").write_text("{")
    assert "damaged" in run("images", status=1)
    Path("table/_manifest.json").unlink()
    assert run("images")["unchanged"] == 1


def test_a_new_occurrence_does_not_take_the_result_of_an_old_one():
    write_images("images", 1)
    Path("list.csv").write_text("path,id\nimages/0.png,old\n")
    run("list.csv", "--keep", "id")
    shutil.rmtree("images")
    Path("list.csv").write_text("path,id\nimages/0.png,new\nimages/0.png,old\n")
    run("list.csv", "--keep", "id", status=3)
    assert {row["id"]: row["number"] for row in read_rows("table")} == {"old": 1, "new": None}


def test_a_model_may_be_renamed_but_changes_only_with_permission():
    write_images("images", 1)
    run("images")
    write_number_model("elsewhere/renamed.onnx")
    assert run("images", model="elsewhere/renamed.onnx")["computed"] == 0
    assert run("images", "--full-decode")["computed"] == 0
    assert "normalize" in run("images", "--normalize", status=1)
    write_number_model(length=5)
    assert "3 values" in run("images", "--allow-change", "model", status=1)
    write_number_model(factor=10)
    assert "differs in its weights:" in run("images", status=1)
    Path("images/new.png").write_bytes(png(2))
    run("images", "--allow-change", "model")
    assert numbers() == [1, 20]
    assert len(json.loads(Path("table/_manifest.json").read_text())["earlier_models"]) == 1
    next(Path("table").glob("_lease-*")).unlink()
    assert run("images")["computed"] == 0


def test_a_gap_in_a_range_keeps_the_rows_that_it_may_match():
    for day in [1, 2, 10]:
        write_images(f"days/{day:02}-camera", day)
    assert "03-*" in run("days/{01..10}-*/*.png", status=3)
    shutil.rmtree("days/02-camera")
    assert "1 stale row" in run("days/{01..10}-*/*.png", status=3)
    assert numbers() == [1, 2, 10]


def test_python_warns_once_of_vanished_results_and_prunes_them(capsys):
    write_images("images", 1, 2, 3)
    paths = [f"images/{position}.png" for position in range(3)]
    infer(paths)
    with pytest.warns(dlc.VanishedRowsWarning, match="prune=True") as caught:
        assert infer(paths[:2]).vanished == 1
    assert len(caught) == 1 and "--prune" not in capsys.readouterr().err
    summary = infer(paths[:2], prune=True)
    assert [summary.vanished, summary.removed, numbers()] == [0, 1, [1, 2]]
    Path(paths[0]).unlink()
    with pytest.warns(dlc.StaleRowsWarning, match="0.png"):
        assert infer(paths[:2]).stale == 1


def test_python_warns_of_a_refused_prune_and_of_a_missing_part():
    write_images("images", 1)
    write_images("images/nas", 2)
    infer("images")
    (part,) = Path("table").glob("part-*")
    part.unlink()
    with pytest.warns(dlc.DlcWarning, match=part.name):
        assert infer("images").computed == 2
    Path("images/nas/0.png").unlink()
    with pytest.warns(dlc.SkippedFilesWarning):
        with pytest.warns(dlc.VanishedRowsWarning, match="removed nothing.*nas"):
            assert infer("images", prune=True).removed == 0


def test_python_warns_of_changed_but_not_of_vanished_inputs_if_the_table_appends():
    write_images("images", 1, 2)
    infer("images", append=True)
    Path("images/1.png").unlink()
    assert infer("images").vanished == 1
    Path("images/0.png").write_bytes(png(3) + b"longer")
    with pytest.warns(dlc.StaleRowsWarning, match="new path.*0.png"):
        assert infer("images").stale == 1


def test_readers_refuse_a_manifest_of_a_newer_release():
    write_embedder("vectors/model.onnx")
    write_images("images", 1, 2)
    dlc.infer("vectors/model.onnx", "images", out="table/")
    manifest = {"format": "dlc-parts", "version": 7, "complete": "another type"}
    Path("table/_manifest.json").write_text(json.dumps(manifest))
    with pytest.raises(dlc.InvalidInputError, match="newer release"):
        dlc.open_table("table")
    with pytest.raises(dlc.DlcError, match="version 7"):
        dlc.duplicates("table", threshold=0.9)
    with pytest.raises(dlc.DlcError, match="version 7"):
        dlc.train("kinds", "table")


def test_the_manifest_of_another_program_does_not_make_images_a_table():
    write_embedder("vectors/model.onnx")
    write_images("images", 1, 2)
    Path("images/_manifest.json").write_text('{"version": 12}')
    with pytest.raises(dlc.InvalidInputError, match="true label"):
        dlc.train("kinds", "images", model="vectors/model.onnx")


def test_python_reads_only_the_parts_of_a_complete_manifest():
    write_images("images", 1, 2)
    infer("images")
    shutil.copytree("table", "mirror")
    Path("images/0.png").unlink()
    infer("images", prune=True)
    shutil.copytree("table", "mirror", dirs_exist_ok=True)
    assert dlc.open_table("mirror").to_table()["file"].to_pylist() == ["1.png"]
    Path("mirror/_manifest.json").unlink()
    with pytest.warns(dlc.DlcWarning, match="no complete manifest"):
        assert dlc.open_table("mirror").count_rows() == 3
    (part,) = Path("table").glob("part-*")
    part.unlink()
    with pytest.raises(dlc.InvalidInputError, match=part.name):
        dlc.open_table("table")


@pytest.mark.parametrize("append", [False, True])
def test_each_reader_in_python_warns_once_of_vanished_results(cluster, capsys, append):
    def count_warnings(read):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            read()
        assert "--prune" not in capsys.readouterr().err
        return sum(warning.category is dlc.VanishedRowsWarning for warning in caught)

    labels = "".join(f"{number:02}.png,{COLORS[number % 3]}\n" for number in range(11))
    Path("photos/labels.csv").write_text(f"file,label\n{labels}")
    cluster.submit("colors.onnx", "./photos", out="tables/t", append=append).wait()
    Path("photos/11.png").unlink()
    job = cluster.submit("colors.onnx", "./photos", out="tables/t")
    readers = [
        job.to_arrow,
        lambda: list(cluster.job(job.id).to_batches()),
        lambda: dlc.evaluate("tables/t", "photos"),
        lambda: dlc.evaluate("tables/t", "photos", progress=False),
        lambda: dlc.open_table("tables/t"),
    ]
    assert [count_warnings(read) for read in readers] == [0 if append else 1] * len(readers)


def test_the_debug_log_says_why_an_input_is_computed_again(monkeypatch):
    write_images("images", 1)
    run("images")
    Path("images/0.png").write_bytes(b"")
    monkeypatch.setenv("RUST_LOG", "debug")
    assert "computes 0.png again: its file has changed" in run("images", status=3)
    assert "computes 0.png again" not in run("images", status=3)


def test_python_prints_the_summary_of_the_command_line(capsys):
    def count_summaries(start):
        # In a slow run, the progress bar is erased after the summary.
        pattern = start + r" in .+ s \(.+ images/s\), .+B"
        lines = capsys.readouterr().err.splitlines()
        return sum(bool(re.fullmatch(pattern, line)) for line in lines)

    dlc.infer("colors.onnx", "photos", device="cpu", batch_size=5)
    assert count_summaries("computed 12 rows") == 1
    dlc.infer("colors.onnx", "photos", out="table")
    assert count_summaries("table/ has 12 rows: 12 computed") == 1


@pytest.mark.parametrize("option", ["--append", "--allow-change=dataset"])
def test_a_run_without_inputs_leaves_the_settings_as_they_were(option):
    write_images("images", 1)
    run("images")
    Path("empty.txt").touch()
    run("empty.txt", option, status=1)
    assert run("images", "--prune")["unchanged"] == 1


@pytest.mark.parametrize("intact_bytes, zeros", [(1100, 0), (540, 2 << 20)])
def test_a_sample_that_is_cut_off_keeps_its_result(intact_bytes, zeros):
    with tarfile.open("0.tar", "w", format=tarfile.USTAR_FORMAT) as archive:
        for name, content in [("1.png", png(1)), ("1.txt", b"cat")]:
            member = tarfile.TarInfo(name)
            member.size = len(content)
            archive.addfile(member, io.BytesIO(content))
    options = [] if zeros else ["--keep", "txt"]
    run("0.tar", *options)
    before = read_rows("table")
    Path("0.tar").write_bytes(Path("0.tar").read_bytes()[:intact_bytes] + bytes(zeros))
    assert run_with_faults("0.tar", *options)["stale"] == 1
    assert [row for row in read_rows("table") if not row["error"]] == before


def test_a_table_that_is_read_as_a_list_warns_of_vanished_inputs():
    write_images("images", 1, 2)
    paths = [str(path.absolute()) for path in Path("images").iterdir()]
    for count in [2, 1]:
        Path("list.txt").write_text("\n".join(paths[:count]))
        run("list.txt")
    again = infer_command("table/", "--column", "file", out="rows.parquet")
    assert "1 result of vanished" in subprocess.run(again, capture_output=True, text=True).stderr


def test_a_url_is_requested_again_only_for_new_values_and_never_loses_its_result():
    requests = []

    class Handler(http.server.SimpleHTTPRequestHandler):
        def log_request(self, *_):
            requests.append(self.path)

    write_images("images", 1, 2)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, ExitStack() as stack:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        stack.callback(server.shutdown)
        prefix = f"http://127.0.0.1:{server.server_port}/images"
        arguments = ["list.csv", "--keep", "tag", "--share", prefix]

        def write_list(signature, tag):
            lines = [f"{prefix}/{name}.png?X-Amz-Signature={signature},{tag}" for name in range(2)]
            Path("list.csv").write_text("\n".join(["url,tag", *lines]))

        write_list("monday", "old")
        run(*arguments)
        write_list("tuesday", "old")
        counts = run(*arguments, "--prune")
        assert [counts["unchanged"], counts["removed"], len(requests)] == [2, 0, 2]

        write_list("tuesday", "new")
        Path("images/0.png").write_text("<html>Please log in.</html>")
        counts = run_with_faults(*arguments)
        assert [counts["computed"], counts["stale"]] == [1, 1]
    rows = sorted((row["number"], row["tag"]) for row in read_rows(Path("table")))
    assert rows == [(1, "old"), (2, "new")]
