"""Situations from the bug reports of other tools: unusual parents, files and places for output."""

import fcntl
import os
import signal
import subprocess
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import dlc


def infer(*arguments):
    command = ["dlc", "infer", "colors.onnx", *arguments]
    return subprocess.run(command, capture_output=True, text=True)


def test_a_failure_is_noticed_although_sigchld_is_ignored():
    earlier = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        assert dlc.infer("colors.onnx", "photos").num_rows == 12
        with pytest.raises(dlc.DlcError, match="absent"):
            dlc.infer("absent", "photos")
    finally:
        signal.signal(signal.SIGCHLD, earlier)


def test_a_non_blocking_pipe_gets_all_rows():
    Path("list.txt").write_text("photos/00.png\n" * 2_000)
    reader, writer = os.pipe()
    fcntl.fcntl(writer, fcntl.F_SETPIPE_SZ, 4_096)
    os.set_blocking(writer, False)
    command = ["dlc", "infer", "colors.onnx", "list.txt", "--out", "-"]
    with subprocess.Popen(command, stdout=writer) as process, open(reader, "rb", 0) as pipe:
        os.close(writer)
        # Without a buffer, Python reads a line byte by byte, which is slower than the writer.
        assert len(pipe.readlines()) == 1 + 2_000
    assert process.returncode == 0


def test_a_parquet_page_with_a_wrong_checksum_gives_no_result():
    table = pa.table({"image": [Path("photos/00.png").read_bytes()], "text": ["hello"]})
    shard = Path("shard.parquet")
    pq.write_table(table, shard, compression="none", write_page_checksum=True)
    assert "hello" in infer(shard, "--keep=text", "--out=-").stdout
    shard.write_bytes(shard.read_bytes().replace(b"hello", b"jello"))
    ended = infer(shard, "--keep=text", "--out=-")
    assert ended.returncode and "jello" not in ended.stdout


def test_an_archive_may_have_a_volume_label():
    subprocess.run(["tar", "--label=backup", "-cf", "photos.tar", "photos"], check=True)
    assert dlc.infer("colors.onnx", "photos.tar").num_rows == 12


def test_an_output_that_would_spoil_later_runs_is_refused():
    assert "true labels" in infer("photos", "--out=./photos/labels.csv").stderr
    assert "beside" in infer("photos", "--out=table/", "--report=table/page.html").stderr
    assert not Path("photos/labels.csv").exists() and not Path("table").exists()


def test_a_report_names_its_limit():
    rows = "".join(f"{number:02}.png,red\n" for number in range(12))
    Path("photos/labels.csv").write_text(f"file,label\n{rows}")
    infer("photos", "--limit=2", "--out=-", "--report=page.html")
    page = Path("page.html").read_text()
    assert "only the first 2 inputs" in page and "had no image" not in page


def test_stored_files_do_not_hide_other_local_files(node):
    subprocess.run(["dlc", "--node", node, "upload_data", "photos"], check=True)
    Path("photos/00.png").unlink()
    assert "write ./photos" in infer("photos", "--node", node).stderr
    assert "write ./" not in infer("./photos", "--node", node).stderr


def test_an_edited_table_is_kept_under_each_of_its_paths():
    infer("photos", "--out=rows.csv")
    edited = Path("rows.csv").read_text().replace("red", "pink")
    Path("rows.csv").write_text(edited)
    Path("link").symlink_to(".")
    for path in ["photos/../rows.csv", "link/rows.csv"]:
        assert "has changed" in infer("photos", "--out", path).stderr
    assert Path("rows.csv").read_text() == edited
