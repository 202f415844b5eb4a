"""Jobs with `--endpoint`, against a stand-in. `tests/models` has real servers."""

import json
import os
import random
import shutil
import signal
import subprocess
import threading
import time
from contextlib import ExitStack
from pathlib import Path

import jsonschema
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pydantic
import pytest
from chat_server import INPUT_TOKENS, OUTPUT_TOKENS, ChatServer, completion, error, write_images
from conftest import TIMEOUT_SECONDS, in_mount_namespace, start_server, wait_until
from PIL import Image

import dlc

KEY = "sk-0123456789-secret"


@pytest.fixture
def server():
    with ChatServer() as server:
        yield server


def start(server, *options, out="rows/", prefix=()):
    words = [
        *prefix,
        "dlc",
        "infer",
        "some/vlm",
        "scans",
        "--endpoint",
        server.url,
        "--prompt",
        "Which?",
    ]
    words += ["--out", out, *options]
    return subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def finish(process, status=0):
    """Returns all that the command has printed."""
    printed, _ = process.communicate(timeout=TIMEOUT_SECONDS)
    assert process.returncode == status, printed
    return printed


def read_rows(table="rows"):
    return {int(Path(row["file"]).stem): row for row in pq.read_table(table).to_pylist()}


def check_rows(count, table="rows"):
    texts = {number: row["text"] for number, row in read_rows(table).items()}
    assert texts == {number: str(number) for number in range(count)}


def test_each_image_is_paid_once_and_a_table_is_continued_only_with_the_same_request(server):
    write_images("scans", 40)
    Path("scans/broken.png").write_bytes(Path("scans/0000.png").read_bytes()[:50])
    server.answer_after(0.05)
    printed = finish(start(server, "--endpoint-requests", "4"), 3)
    assert "4,000 input and 280 output tokens" in printed
    assert "unverified" in printed
    assert sorted(call.number for call in server.calls) == list(range(40))
    assert server.peak <= 4

    Path("scans/broken.png").unlink()
    write_images("scans", 40)
    for options in [["--system", "Be brief."], ["--request", '{"seed": 1}'], ["--max-side", "99"]]:
        assert "differs in its" in finish(start(server, *options), 1)
    Path("schema.json").write_text('{"properties": {"n": {"type": "integer"}}}')
    assert "other columns" in finish(start(server, "--schema", "schema.json"), 1)
    assert len(server.calls) == 40

    with ChatServer() as other:
        finish(start(other, "--prune"))
        finish(start(other, "--max-tokens", "50"))
        # The images were written again with the same bytes.
        assert not other.calls
    check_rows(40)
    table = pq.read_table("rows")
    counts = ["input_tokens", "output_tokens", "sent_width", "sent_height"]
    assert table.column_names == ["file", "text", *counts, "error"]
    assert set(table["input_tokens"].to_pylist()) == {INPUT_TOKENS}


def test_the_server_gets_the_request_as_written_and_sees_what_a_person_sees(server):
    Path("scans").mkdir()
    exif = Image.Exif()
    exif[0x0112] = 6
    exif[0x010E] = "private"
    Image.new("RGB", (4000, 2000), "#001").save("scans/1.jpg", exif=exif)
    Image.new("RGBA", (30, 20), (0, 0, 0, 0)).save("scans/2.webp", lossless=True)
    Image.new("L", (20, 30), 0).save("scans/3.tiff")
    schema = '{"properties": {"z": {"type": "boolean"},\n "a": {"type": "string"}}}'
    Path("schema.json").write_text(schema)
    server.reply = lambda call: completion('```json\n{"a": "<b>x</b>", "z": true}\n```')
    options = ["--schema", "schema.json", "--system", "- {Rule}", "--request", '{"seed": 1}']
    finish(start(server, *options, "--metadata", "--report", "page.html"))

    images = {call.image.size: call.image for call in server.calls}
    assert images.keys() == {(720, 1440), (30, 20), (20, 30)}
    assert images[30, 20].getpixel((0, 0)) == (255, 255, 255)
    assert all(image.format == "JPEG" and not image.getexif() for image in images.values())
    call = server.calls[0]
    system, user = call.body["messages"]
    assert (system["content"], user["content"][1]["text"]) == ("- {Rule}", "Which?")
    assert (call.body["model"], call.body["seed"]) == ("some/vlm", 1)
    assert schema in call.text
    assert "authorization" not in map(str.lower, call.headers)
    row = read_rows()[1]
    assert (list(row)[:3], row["metadata"]["width"]) == (["file", "z", "a"], 2000)
    page = Path("page.html").read_text()
    assert page.count('class="answer"') == 3
    assert "<b>x</b>" not in page

    finish(start(server, "--schema", "schema.json", out="rows.csv"))
    assert Path("rows.csv").read_text().splitlines()[1] == "1.jpg,true,<b>x</b>,100,7,720,1440,"


def test_only_a_complete_answer_is_a_result_and_a_bad_one_is_requested_once_more(server):
    at_limit = completion("It is a")
    at_limit[1]["usage"]["completion_tokens"] = 20
    partial = {"type": "text", "text": "It is a"}
    abandoned = completion("It is a", None)
    abandoned[1]["choices"][0]["error"] = {"message": "upstream died"}
    bad = [
        (completion("It is a", "length"), "--max-tokens"),
        (at_limit, "--max-tokens"),
        (completion(None, reasoning_content="Hmm"), "reasoning"),
        (completion("<think>Hmm"), "reasoning"),
        (completion("", "content_filter"), "declined"),
        (completion(None, refusal="I cannot"), "I cannot"),
        (completion([partial, {"type": "refusal", "refusal": "I stop"}]), "I stop"),
        (abandoned, "upstream died"),
        ((200, completion("It is a", None)[1] | error(200, "proxy died")[1]), "proxy died"),
        (error(400, "too wide"), "too wide"),
        (error(500, "bad image"), "bad image"),
        (None, "no response"),
    ]
    good = [
        completion("<think>Hmm</think>\n\nyes"),
        completion("Hmm</think>yes"),
        completion([{"type": "text", "text": "yes"}]),
        completion("yes", ""),
        (200, completion("yes")[1] | {"error": None}),
    ]
    quoting = "The slide says to close with </think> and to answer."
    replies = dict(enumerate([reply for reply, _ in bad] + good)) | {19: completion(quoting)}

    def reply(call):
        if "max_tokens" in call.body:
            return error(400, "'max_tokens' is not supported. Use 'max_completion_tokens' instead.")
        return replies.get(call.number, completion("yes"))

    server.reply = reply
    write_images("scans", 20)
    finish(start(server, "--max-tokens", "20"), 3)
    rows = read_rows()
    for number, (_, cause) in enumerate(bad):
        assert cause in rows[number]["error"], rows[number]
        assert rows.pop(number)["text"] is None
    assert rows.pop(19)["text"] == quoting
    assert [row["text"] for row in rows.values()] == ["yes"] * 7
    # An image is sent again after a failure of the server too, which may have charged for it.
    paid = [number for number in server.paid if number not in (7, 8)]
    assert sorted(paid) == sorted([*range(7), *range(7), *range(12, 20)])


def draw_schema(generator, depth=0):
    """Returns a schema of an object whose properties have random types and constraints."""

    def draw_property(depth):
        choices = [
            {"type": "string", "maxLength": 3},
            {"type": "string", "pattern": "^a"},
            {"type": "integer", "minimum": 0},
            {"type": "number", "exclusiveMaximum": 5},
            {"type": "boolean"},
            {"type": ["integer", "null"]},
            {"enum": ["a", "b", None]},
            {"$ref": "#/$defs/flag"},
        ]
        if depth < 3:
            choices += [{"type": "array", "items": draw_property(depth + 1), "maxItems": 2}] * 2
            choices += [{"anyOf": [draw_schema(generator, depth + 1), {"type": "null"}]}] * 2
        return generator.choice(choices)

    names = generator.sample("stuvw", generator.randint(1, 4 if depth == 0 else 2))
    properties = {name: draw_property(depth + 1) for name in names}
    schema = {"type": "object", "properties": properties, "required": names[1:]}
    return schema | ({"$defs": {"flag": {"type": "boolean"}}} if depth == 0 else {})


def draw_value(generator, schema):
    """Returns a value that usually fits `schema`."""
    if generator.random() < 0.04:
        return generator.choice([None, True, -1, 7.5, "", "bcde", [], {}])
    if "anyOf" in schema:
        return draw_value(generator, generator.choice(schema["anyOf"]))
    if "properties" in schema:
        present = [name for name in schema["properties"] if generator.random() < 0.95]
        return {name: draw_value(generator, schema["properties"][name]) for name in present}
    if "items" in schema:
        return [draw_value(generator, schema["items"]) for _ in range(generator.randrange(3))]
    values = {
        "string": ["a", "aé\n"],
        "integer": [0, 3.0, 2**62 + 1],
        "number": [0.1, -2, 1e-300],
        "boolean": [True, False],
        "null": [None],
    }
    kind = schema.get("type", "boolean")
    kind = generator.choice(kind) if isinstance(kind, list) else kind
    return generator.choice(schema.get("enum") or values[kind])


def without_nulls(value):
    """A table cannot tell a missing property from a null."""
    if isinstance(value, dict):
        return {name: without_nulls(inner) for name, inner in value.items() if inner is not None}
    return [without_nulls(inner) for inner in value] if isinstance(value, list) else value


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("seed", range(6))
def test_the_results_are_the_answers_that_the_reference_validator_accepts(server, seed):
    generator = random.Random(seed)
    schema = draw_schema(generator)
    answers = [draw_value(generator, schema) for _ in range(80)]
    server.reply = lambda call: completion(json.dumps(answers[call.number]))
    write_images("scans", len(answers))
    options = {"endpoint": server.url, "prompt": "Which?", "schema": schema}
    rows = dlc.infer("vlm", "scans", **options).to_pylist()
    validator = jsonschema.Draft202012Validator(schema)
    assert {validator.is_valid(answer) for answer in answers} == {True, False}
    for row, answer in zip(rows, answers, strict=True):
        assert (row["error"] is None) == validator.is_valid(answer), (schema, answer, row)
        if not row["error"]:
            fields = {name: row[name] for name in schema["properties"]}
            assert without_nulls(fields) == without_nulls(answer)


def test_a_pydantic_class_gives_typed_columns(server):
    class Item(pydantic.BaseModel):
        name: str
        price: float | None

    class Receipt(pydantic.BaseModel):
        items: list[Item]
        dearest: Item = pydantic.Field(description="This puts a keyword beside `$ref`.")
        is_paid: bool = False

    answer = {"items": [{"name": "tea", "price": None}], "is_paid": True}
    server.reply = lambda call: completion(json.dumps(answer | {"dearest": answer["items"][0]}))
    images = [Image.new("RGB", (8, 8))] * 2
    table = dlc.infer("vlm", images, endpoint=server.url, prompt="Read.", schema=Receipt)
    assert table.select(["items", "is_paid"]).to_pylist() == [answer] * 2
    item = pa.struct({"name": pa.string(), "price": pa.float64()})
    assert table.schema.field("items").type.value_type == item
    assert table["output_tokens"].to_pylist() == [OUTPUT_TOKENS] * 2
    assert server.calls[0].body["response_format"]["json_schema"]["strict"]


def test_an_answer_is_checked_although_the_schema_is_lax_or_old(server):
    answers = [{"n": 1}, {}, {"receipt": {"n": 1}}, {"n": -1}]
    server.reply = lambda call: completion(json.dumps(answers[call.number]))
    write_images("scans", len(answers))
    # In this draft, `$ref` would hide `minimum`.
    schema = {"$schema": "http://json-schema.org/draft-07/schema#"}
    schema["properties"] = {"n": {"$ref": "#/definitions/count", "minimum": 0}}
    schema["definitions"] = {"count": {"type": "integer"}}
    Path("schema.json").write_text(json.dumps(schema))
    finish(start(server, "--schema", "schema.json"), 3)
    rows = read_rows()
    assert [bool(rows[number]["error"]) for number in range(4)] == [False, False, True, True]


def test_what_dlc_cannot_do_is_refused_before_any_call(server):
    write_images("scans", 1)
    for properties, advice in [
        ({"a": {"type": "integer", "minimun": 0}}, "`minimun`"),
        ({"a": {"type": "string", "format": "colour"}}, "colour"),
        ({"a": {"type": ["string", "integer"]}}, "several types"),
        ({"a": {"type": "object"}}, "fixed `properties`"),
        ({"a": {"$ref": "http://127.0.0.1:1/other.json"}}, "`$defs`"),
        ({"a": {"$ref": "#/$defs/loop"}}, "recursive"),
        ({"Error": {"type": "string"}}, "another column"),
    ]:
        loop = {"type": "array", "items": {"$ref": "#/$defs/loop"}}
        Path("schema.json").write_text(
            json.dumps({"properties": properties, "$defs": {"loop": loop}})
        )
        assert advice in finish(start(server, "--schema", "schema.json"), 2)
    for options in [["--top", "2"], ["--request", '{"stream": true}'], ["--max-side", "5000"]]:
        assert options[0] in finish(start(server, *options), 2)
    server.url = server.url.replace("//", f"//user:{KEY}@")
    assert KEY not in finish(start(server), 2)
    assert not server.calls


@pytest.mark.parametrize(
    "colour, is_strict",
    [
        ({"$ref": "#/$defs/Code"}, True),
        ({"anyOf": [{"$ref": "#/$defs/Code"}], "description": "Its code."}, True),
        ({"$ref": "#/$defs/Code", "description": "Its code."}, False),
        ({"oneOf": [{"type": "string"}, {"type": "null"}]}, False),
        ({"allOf": [{"type": "string"}]}, False),
    ],
)
def test_only_a_schema_that_strict_mode_takes_is_sent_as_strict(server, colour, is_strict):
    schema = {"properties": {"colour": colour}, "required": ["colour"]}
    schema |= {"additionalProperties": False, "$defs": {"Code": {"type": "string"}}}
    server.reply = lambda call: completion('{"colour": "red"}')
    dlc.infer("vlm", [Image.new("RGB", (8, 8))], endpoint=server.url, prompt="?", schema=schema)
    assert server.calls[0].body["response_format"]["json_schema"]["strict"] == is_strict


@pytest.mark.parametrize("out", ["rows/", "rows.parquet"])
def test_the_row_of_an_invalid_answer_keeps_all_of_it_and_its_tokens(server, out):
    write_images("scans", 2)
    Path("schema.json").write_text('{"properties": {"n": {"type": "integer"}}}')
    invalid = '{"note": "' + "long " * 2_000 + '",\n "n": 1,}'
    server.reply = lambda call: completion(invalid if call.number else '{"n": 0}')
    assert len(finish(start(server, "--schema", "schema.json", out=out), 3)) < 2_000
    row = read_rows(out)[1]
    assert row["error"].endswith(invalid) and "line 2 column 9" in row["error"]
    assert (row["n"], row["output_tokens"], row["sent_width"]) == (None, OUTPUT_TOKENS, 64)


def test_azure_gets_its_version_and_its_key_and_a_plain_port_ends_a_job(server, monkeypatch):
    write_images("scans", 1)
    monkeypatch.setenv("DLC_ENDPOINT_KEY", KEY)
    plain = server.url
    server.url += "/deployments/vlm/chat/completions?api-version=2024-10-21"
    finish(start(server))
    [call] = server.calls
    assert call.path == "/v1/deployments/vlm/chat/completions?api-version=2024-10-21"
    assert call.headers["api-key"] == KEY
    server.url = plain.replace("http:", "https:")
    assert "begin its URL with http://" in finish(start(server, out="other/"), 1)


def test_a_fault_of_the_server_makes_no_error_row(server):
    write_images("scans", 60)
    faults = [None] * 12 + [(429, {}, {"Retry-After": "0.1"})] * 6 + [error(503, "loading")] * 3

    def reply(call):
        with server.lock:
            if len(server.paid) >= 10 and faults:
                return faults.pop(0)
        return completion(str(call.number))

    server.reply = reply
    assert "no response to" in finish(start(server, "--endpoint-requests", "8"))
    check_rows(60)
    assert (faults, len(server.paid)) == ([], 60)


def test_a_job_without_a_server_says_so_and_a_redirect_or_an_ignored_schema_ends_it(server):
    write_images("scans", 200)
    with ChatServer() as absent:
        pass
    with start(absent) as waiting:
        assert any("cannot be reached" in line for line in waiting.stdout)
        waiting.send_signal(signal.SIGINT)
        finish(waiting, 130)

    with ChatServer() as other:
        server.reply = lambda call: (307, {}, {"Location": f"{other.url}/chat/completions"})
        assert "redirects" in finish(start(server), 1)
        assert not other.calls
    server.answer_after(0.05)
    Path("schema.json").write_text('{"properties": {"n": {"type": "integer"}}}')
    options = ["--schema", "schema.json", "--endpoint-requests", "4"]
    assert "ignore --schema" in finish(start(server, *options, out="other/"), 1)
    assert len(server.paid) < 16


@pytest.mark.parametrize("out", ["rows/", "rows.parquet"])
@pytest.mark.parametrize("end", ["quota", signal.SIGINT, signal.SIGTERM])
def test_a_job_that_ends_early_keeps_each_paid_answer(server, out, end):
    write_images("scans", 100)
    may_answer = threading.Event()

    def reply(call):
        if len(server.paid) >= 20 and end == "quota":
            return 429, {"error": {"code": "insufficient_quota"}}
        if len(server.paid) >= 20:
            may_answer.wait(TIMEOUT_SECONDS)
            time.sleep(0.5)
        return completion(str(call.number))

    server.reply = reply
    Path("rows.partial.parquet").write_text("the answers of an earlier attempt")
    process = start(server, "--endpoint-requests", "4", out=out)
    if end != "quota":
        wait_until(lambda: len(server.paid) >= 20 and server.in_flight == 4)
        process.send_signal(end)
        if end == signal.SIGTERM:
            # `timeout` sends this signal twice. The pause keeps the kernel from merging them.
            time.sleep(0.01)
            process.send_signal(end)
        assert any("under way" in line for line in process.stdout)
        may_answer.set()
    printed = finish(process, 1 if end == "quota" else 130)
    assert end != "quota" or "quota" in printed
    assert 20 <= len(server.paid) < 100
    if out == "rows.parquet":
        assert "rows.partial-2.parquet" in printed
        assert sorted(read_rows("rows.partial-2.parquet")) == sorted(server.paid)
        assert not Path(out).exists()
        return
    server.answer_after(0)
    finish(start(server))
    check_rows(100)
    assert len(server.paid) == 100


def test_a_rerun_waits_for_the_node_of_a_killed_command_which_stores_its_answers(server):
    write_images("scans", 8)
    may_answer = threading.Event()
    server.reply = lambda call: may_answer.wait(TIMEOUT_SECONDS) and completion(str(call.number))
    with start(server) as killed:
        wait_until(lambda: server.in_flight == 8)
        killed.kill()
    rerun = start(server)
    assert any("killed command" in line for line in rerun.stdout)
    may_answer.set()
    finish(rerun)
    check_rows(8)
    assert len(server.paid) == 8


def test_a_rerun_does_not_wait_for_the_lease_of_a_dead_node(server):
    write_images("scans", 8)
    may_answer = threading.Event()
    server.reply = lambda call: may_answer.wait(TIMEOUT_SECONDS) and completion(str(call.number))
    with start(server) as killed:
        wait_until(lambda: server.in_flight == 8)
        nodes = psutil.Process(killed.pid).children(recursive=True)
        for process in [*nodes, killed]:
            process.kill()
    may_answer.set()
    assert "lease" not in finish(start(server))
    check_rows(8)


def test_a_second_ctrl_c_ends_at_once(server):
    write_images("scans", 4)
    has_ended = threading.Event()
    server.reply = lambda call: has_ended.wait(TIMEOUT_SECONDS) and None
    process = start(server)
    wait_until(lambda: server.in_flight == 4)
    process.send_signal(signal.SIGINT)
    assert any("under way" in line for line in process.stdout)
    process.send_signal(signal.SIGINT)
    # The command does not get as far as its last message.
    assert "interrupted" not in finish(process, 130)
    has_ended.set()


def files_with_key():
    """Searches the test's directory. The nodes must have ended, because they rename their files."""
    files = [path for path in Path().rglob("*") if path.is_file() and path.name != "endpoint.key"]
    return [path for path in files if KEY.encode() in path.read_bytes()]


def processes_with_key():
    processes = psutil.process_iter(["cmdline"], ad_value=[])
    return [it for it in processes if KEY in " ".join(it.info["cmdline"] or [])]


def leak_key(call):
    """A server that repeats the key wherever it can."""
    header = {name.lower(): value for name, value in call.headers.items()}["authorization"]
    assert header == f"Bearer {KEY}"
    replies = [error(400, f"bad image for {header}"), completion(f"your key is {header}")]
    return dict(enumerate(replies)).get(call.number, completion(str(call.number)))


def test_the_key_of_a_private_node_appears_nowhere(server, monkeypatch):
    monkeypatch.setenv("DLC_ENDPOINT_KEY", KEY)
    write_images("scans", 6)
    found = []

    def reply(call):
        if call.number == 5:
            found.append([child.cmdline() for child in psutil.Process().children(recursive=True)])
        return leak_key(call)

    server.reply = reply
    monkeypatch.setenv("RUST_LOG", "trace")
    printed = finish(start(server, "--report", "page.html", out="rows.jsonl"), 3)
    server.reply = lambda call: error(401, f"{KEY} is wrong")
    printed += finish(start(server), 1)
    assert "[key] is wrong" in printed
    assert "--temporary" in str(found)
    server.reply = lambda call: error(401, f"{KEY[:-3]}... is wrong")
    assert KEY[:-3] not in printed + finish(start(server), 1) + str(found)
    assert processes_with_key() == files_with_key() == []


@pytest.fixture
def nodes(tmp_path, capfd):
    """Three nodes, each with its own server. Yields their addresses, processes and servers."""
    Path("tables").mkdir()
    write_images("scans", 300)
    Path("endpoint.key").write_text(f"{KEY}\n")
    with ExitStack() as stack:
        options = ["--join", "--introducer", start_server(stack, "introducer"), "--http", "off"]
        options += ["--share", "scans", "--writable", "tables"]
        options += ["--endpoint-key-file", "endpoint.key", "--endpoint-requests", "4"]
        nodes = {}
        for name in ["n1", "n2", "n3"]:
            server = stack.enter_context(ChatServer())
            own = ["--name", name, "--data-dir", name, "--endpoint", f"vlm={server.url}"]
            nodes[name] = (start_server(stack, "node", *options, *own), server)
        wait_until(lambda: roles(nodes["n1"][0]).count("standby") == 2)
        yield nodes
        assert processes_with_key() == []
    assert files_with_key() == []
    assert KEY not in "".join(capfd.readouterr())


def list_members(address):
    listed = subprocess.run(["dlc", "--node", address, "--json", "list_mem"], capture_output=True)
    return json.loads(listed.stdout or "{}").get("members", [])


def roles(address):
    return [member["role"] for member in list_members(address)]


def test_a_cluster_knows_endpoints_by_name_and_keeps_their_keys(nodes):
    address, server = nodes["n1"]
    cluster = dlc.connect(address)
    with pytest.raises(dlc.InvalidInputError, match="node --endpoint"):
        cluster.submit("vlm", "./scans", endpoint=server.url, prompt="Which?")
    with pytest.raises(dlc.NotFoundError, match="--endpoint other=URL"):
        cluster.submit("vlm", "./scans", endpoint="other", prompt="Which?")
    for _, server in nodes.values():
        server.reply = leak_key
    job = cluster.submit("vlm", "./scans", endpoint="vlm", prompt="Which?")
    with pytest.warns(UserWarning):
        rows = job.wait().to_arrow().to_pylist()
    assert [row["text"] for row in rows] == [None, None, *map(str, range(2, 300))]
    models = subprocess.check_output(["dlc", "--node", address, "--json", "models"])
    assert json.loads(models)["models"] == []


def test_a_cancelled_job_keeps_each_paid_answer(nodes):
    servers = [server for _, server in nodes.values()]
    for server in servers:
        server.answer_after(1)
    cluster = dlc.connect(nodes["n1"][0])
    job = cluster.submit("vlm", "./scans", out="tables/rows/", endpoint="vlm", prompt="Which?")
    wait_until(lambda: all(server.in_flight for server in servers))
    job.cancel()
    with pytest.raises(dlc.JobCancelledError):
        job.wait()
    called = [call.number for server in servers for call in server.calls]
    assert sorted(read_rows("tables/rows")) == sorted(called)


@pytest.mark.parametrize("victim", ["server", "coordinator"])
def test_a_cluster_survives_the_loss_of_a_server_or_of_its_coordinator(nodes, victim):
    members = {member["role"]: member["name"] for member in list_members(nodes["n1"][0])}
    _, lost_server = nodes[members["coordinator"]]
    for _, server in nodes.values():
        server.answer_after(0.2)
    cluster = dlc.connect(nodes[members["standby"]][0])
    job = cluster.submit("vlm", "./scans", out="tables/rows/", endpoint="vlm", prompt="Which?")
    wait_until(lambda: len(lost_server.paid) >= 10)
    if victim == "server":
        lost_server.reply = lambda call: None
    else:
        children = psutil.Process().children()
        [process] = [child for child in children if members["coordinator"] in child.cmdline()]
        process.kill()
    job.wait()
    check_rows(300, "tables/rows")
    paid = sum(len(server.paid) for _, server in nodes.values())
    assert paid == 300 if victim == "server" else paid < 400


def test_the_answers_wait_for_room_in_a_full_temporary_directory(server):
    write_images("scans", 60)
    disk = Path("disk").absolute()
    disk.mkdir()
    prefix = [*in_mount_namespace("none", disk, "-t tmpfs -o size=400m"), "env", f"TMPDIR={disk}"]
    is_full = threading.Event()

    def answer_once_full(call):
        is_full.wait(TIMEOUT_SECONDS)
        return completion(str(call.number))

    server.reply = answer_once_full
    process = start(server, out="rows.parquet", prefix=prefix)
    wait_until(lambda: server.calls)
    filler = Path(f"/proc/{process.pid}/root{disk}/filler")
    with filler.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, shutil.disk_usage(filler).free)
    is_full.set()
    assert any("the disk of TMPDIR is full" in line for line in process.stdout)
    filler.unlink()
    finish(process)
    check_rows(60, "rows.parquet")
    assert len(server.calls) == 60
