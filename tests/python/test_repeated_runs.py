"""P20: a run adds and updates rows, never replaces a result because of a failure to read, and
removes results only with `--prune`. Hypothesis changes a dataset between runs of the real `dlc`.

The cases are a short fixed sample. `make test SUITE=python MINUTES=30` draws new ones.
"""

import json
import re
import shutil
import signal
import subprocess
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil
import pytest
from changing_dataset import BAD, GROUPS, KINDS, ROOT, UNREADABLE, Dataset, Record, Row
from conftest import wait_until
from hypothesis import note, stateful
from hypothesis import strategies as st
from numbered_images import infer_command, read_rows, write_number_model
from sampling import MINUTES, samples

TABLE = Path("table")

names = st.sampled_from("abcde")
images = st.one_of(st.integers(1, 200), st.sampled_from([1, 2, 3, BAD, UNREADABLE]))
tags = st.sampled_from("xyz")
groups = st.sampled_from(GROUPS)
records = st.builds(Record, groups, names, tags, images)
positions = st.integers(0, 11)
changes = st.one_of(
    st.tuples(st.just("add"), records),
    st.tuples(st.sampled_from(["delete", "repeat"]), positions),
    st.tuples(st.just("edit"), positions, st.just("image"), images),
    st.tuples(st.just("edit"), positions, st.just("image"), st.just(UNREADABLE)),
    st.tuples(st.just("edit"), positions, st.just("name"), names),
    st.tuples(st.just("edit"), positions, st.just("tag"), tags),
    st.tuples(st.just("rename_group"), groups, groups),
    st.tuples(st.just("damage"), groups, st.integers(0, 2)),
    st.tuples(st.sampled_from(["repair", "reverse"])),
    st.tuples(st.sampled_from(["fill", "reuse_paths"]), groups),
    st.tuples(st.just("empty"), groups),
    st.tuples(st.just("restore_with_times"), st.sampled_from(["own", "new", "equal"])),
    st.tuples(st.sampled_from(["toggle_stray_file", "toggle_nesting", "rename_all"])),
)


def results(rows):
    return Counter(row for row in rows if row.image != BAD)


def errors(rows):
    return Counter(row.file for row in rows if row.image == BAD)


def files(rows):
    """Counts the results of each file."""
    return Counter(row.file for row in rows if row.image != BAD)


def shard_of(file):
    return re.split("[/#]", file)[0]


@dataclass
class Expected:
    """The rows that a completed run must leave, if it does not prune."""

    # The results and error rows of the inputs as they are now.
    current: list = field(default_factory=list)
    stale: list = field(default_factory=list)
    vanished: list = field(default_factory=list)
    # The files and shards that `--append` does not compute.
    changed: set = field(default_factory=set)

    def earlier(self, has_pruned):
        return self.stale if has_pruned else self.stale + self.vanished


def claim_results(inputs, earlier, needs_same_tag):
    """Returns each input's earlier result or `None`, and removes those results from `earlier`.

    Only a list can have several rows for one file. Its entries get the most similar rows first."""
    criteria = [["file", "tag", "image"], ["file", "tag"]]
    if not needs_same_tag:
        criteria.append(["file"])
    claimed = [None] * len(inputs)
    for fields in criteria:
        for position, new in enumerate(inputs):
            for old in earlier:
                is_match = all(getattr(old, name) == getattr(new, name) for name in fields)
                if is_match and not claimed[position]:
                    claimed[position] = old
                    earlier.remove(old)
                    break
    return claimed


def expect(dataset, before, append, changed_shards):
    """The reference model of a run, which begins with the rows `before`.

    `changed_shards` are the shards whose results in a table with `--append` come from other bytes.
    """
    expected = Expected(changed=set(changed_shards))
    inputs = [row for row in dataset.inputs() if shard_of(row.file) not in changed_shards]
    earlier = list(results(before).elements())
    claimed = claim_results(inputs, earlier, needs_same_tag=append and dataset.is_list)
    for new, old in zip(inputs, claimed):
        if old and new.image == UNREADABLE:
            expected.stale.append(old)
        elif old and append and new.image != old.image:
            expected.stale.append(old)
            expected.changed.add(new.file)
        elif new.image == UNREADABLE:
            expected.current.append(Row(new.file, new.tag, BAD))
        else:
            expected.current.append(new)
    for old in earlier:
        if dataset.is_below_unread_path(old.file) or shard_of(old.file) in changed_shards:
            expected.stale.append(old)
        else:
            expected.vanished.append(old)
    return expected


def forbids_pruning(dataset, expected):
    """Returns whether the dataset looks as if a part of it were merely out of reach."""
    if dataset.unread_paths() or dataset.has_broken_link() or dataset.has_only_nulls():
        return True
    is_emptied = any(dataset.is_below_empty_place(row.file) for row in expected.vanished)
    return is_emptied or not dataset.inputs()


class Nights(stateful.RuleBasedStateMachine):
    runs = Counter()

    def __init__(self, kind, append):
        super().__init__()
        self.append = append
        self.dataset = Dataset(kind)
        shutil.rmtree(TABLE, ignore_errors=True)
        # After an interrupted run: the rows before it, and those that it would have left. The table
        # may have both rows of an input, and its columns do not tell which of them counts.
        self.interrupted = []
        # With `--append`, after an interrupted run: the results that the table can have at most.
        self.possible_results = None
        # With `--append`: the content from which the results of each shard were computed.
        self.computed_shards = {}

    @stateful.initialize(
        first=st.lists(records, min_size=4, max_size=9),
        large_groups=st.lists(groups, max_size=2),
        is_nested=st.booleans(),
    )
    def begin(self, first, large_groups, is_nested):
        self.dataset.records = first
        self.dataset.is_nested = is_nested
        self.run([("fill", group) for group in large_groups], prune=False)

    def rows(self):
        rows = []
        for row in read_rows(TABLE):
            # The root of a nested dataset is one level higher.
            file = row["file"].removeprefix(f"{ROOT.name}/")
            rows.append(Row(file, row.get("txt"), row["number"] or BAD))
        return rows

    def rows_before_run(self):
        """Returns the rows, without the copies that an interrupted rewrite of a part leaves."""
        rows = self.rows()
        if self.possible_results is None:
            return rows
        error_rows = [row for row in rows if row.image == BAD]
        return error_rows + list((results(rows) & self.possible_results).elements())

    def start(self, changes, prune):
        for method, *arguments in changes:
            getattr(self.dataset, method)(*arguments)
        options = ["--append"] * self.append + ["--prune"] * prune
        command = infer_command(*self.dataset.write(self.append), *options)
        pipe = subprocess.PIPE
        return subprocess.Popen(command, stdout=pipe, stderr=pipe, start_new_session=True)

    def expect(self, before):
        changed_shards = set()
        for shard, content in self.dataset.shards().items():
            if self.computed_shards.get(shard, content) != content:
                changed_shards.add(shard)
        return expect(self.dataset, before, self.append, changed_shards)

    def record_computed_shards(self):
        if not self.append:
            return
        shards = self.dataset.shards()
        for shard in {shard_of(file) for file in files(self.rows())} & shards.keys():
            self.computed_shards.setdefault(shard, shards[shard])

    @stateful.rule(changes=st.lists(changes, min_size=1, max_size=4), prune=st.booleans())
    def run(self, changes, prune):
        prune = prune and not self.append
        before = self.rows_before_run()
        process = self.start(changes, prune)
        output, notices = process.communicate(timeout=300)
        note(f"before: {before}\nafter: {self.rows()}\n{output.decode()}{notices.decode()}")
        self.runs["runs"] += 1
        expected = self.expect(before)
        if not self.dataset.inputs():
            # A dataset is not known to be empty if a list or a shard of it is not read. The job may
            # still fail before it runs, if no file shows its columns.
            may_have_inputs = self.dataset.unread_paths() or expected.changed
            assert process.returncode in ([1, 3] if may_have_inputs else [1])
            if process.returncode == 1:
                self.check_nothing_is_lost(self.interrupted or [before])
                return
        assert process.returncode in [0, 3]
        counts = json.loads(output)
        has_pruned = prune and not counts["prune_refusal"]
        self.check_results(before, expected, has_pruned)
        self.check_error_rows(before, expected)
        self.check_manifest(counts)
        if not self.interrupted:
            self.check_pruning(expected, prune, counts)
            self.check_counts(expected, has_pruned, counts, process.returncode)
            self.check_work(before, counts)
        self.interrupted = []
        self.possible_results = None
        self.record_computed_shards()
        for name in ["stale", "vanished", "removed", "changed", "prune_refusal"]:
            self.runs[name] += bool(counts[name])

    @stateful.precondition(lambda self: not self.append)
    @stateful.rule(group=groups, changes=st.lists(changes, max_size=1), prune=st.booleans())
    def lose_a_large_group(self, group, changes, prune):
        """Fills and empties a group, because single changes rarely remove many results."""
        self.run([("fill", group)], prune=False)
        self.run([("empty", group), *changes], prune)

    @stateful.precondition(lambda self: not self.append)
    @stateful.rule(position=positions)
    def repair_and_prune(self, position):
        """Damage lasts until it is repaired, so few other runs get to remove anything."""
        self.run([("repair",), ("delete", position)], prune=True)

    @stateful.precondition(lambda self: self.append)
    @stateful.rule(group=groups)
    def reuse_paths_below_another_root(self, group):
        self.run([("toggle_nesting",), ("reuse_paths", group)], prune=False)

    @stateful.precondition(lambda self: not self.interrupted)
    @stateful.rule(
        changes=st.lists(changes, min_size=1, max_size=4),
        prune=st.booleans(),
        how=st.sampled_from([signal.SIGKILL, signal.SIGINT]),
        writes=st.integers(1, 10),
    )
    def interrupt(self, changes, prune, how, writes):
        """Stops a run once it has begun to write this many files."""
        prune = prune and not self.append
        before = self.rows_before_run()
        process = self.start(changes, prune)
        old = set(TABLE.glob("_staged-*"))
        while process.poll() is None:
            # A name ends with the writer's count of files, or with the small id of a worker's part.
            staged = set(TABLE.glob("_staged-*")) - old
            if any(int(path.stem.rpartition("-")[2]) >= writes for path in staged):
                stop(process, how)
                self.runs["interruptions"] += 1
                break
            time.sleep(0.0002)
        process.communicate(timeout=300)
        note(f"before: {before}\nafter the interruption: {self.rows()}")
        expected = self.expect(before)
        has_pruned = prune and not forbids_pruning(self.dataset, expected)
        completed = expected.current + expected.earlier(has_pruned)
        self.check_nothing_is_lost([before, completed])
        # A table with `--append` never has two different results of one input.
        if self.append:
            self.possible_results = results(before) | results(completed)
        else:
            self.interrupted = [before, completed]
        self.record_computed_shards()

    def check_nothing_is_lost(self, tables):
        """Checks a run that has not completed, and has left a state between the `tables`."""
        actual = self.rows()
        assert files(tables[0]) & files(tables[-1]) <= files(actual)
        assert results(tables[0]) & results(tables[-1]) <= results(actual) or self.dataset.is_list
        assert results(tables[0]) <= results(actual) or not self.append

    def check_results(self, before, expected, has_pruned):
        actual = results(self.rows())
        assert results(expected.current) <= actual
        # All other results are earlier rows, unchanged. The occurrences of a list's entry are
        # interchangeable, so only their number is certain.
        others = actual - results(expected.current)
        assert others <= results(before)
        assert results(before) <= actual or not self.append
        tables = self.interrupted or [before]
        bounds = [files(self.expect(table).earlier(has_pruned)) for table in tables]
        assert bounds[0] & bounds[-1] <= files(others.elements()) <= bounds[0] | bounds[-1]

    def check_error_rows(self, before, expected):
        actual = self.rows()
        assert self.dataset.is_list or len({row.file for row in actual}) == len(actual)
        # After an interruption, an unreadable input has a result or an error row, depending on how
        # far that run has come.
        tables = self.interrupted or [before]
        bounds = [errors(self.expect(table).current) for table in tables]
        assert bounds[0] & bounds[-1] <= errors(actual)
        allowed = bounds[0] | bounds[-1]
        if self.append:
            # The error rows of vanished inputs stay, but an input that fails again gets no second.
            earlier = Counter(row for row in before if row.image == BAD)
            current = Counter(row for row in expected.current if row.image == BAD)
            allowed = errors((earlier | current).elements())
        assert set(errors(actual) - allowed) <= set(self.dataset.unread_paths())

    def check_manifest(self, counts):
        manifest = json.loads((TABLE / "_manifest.json").read_text())
        assert manifest["complete"] and manifest["append"] == self.append
        assert manifest["rows"] == len(self.rows())
        for name in ["rows", "stale", "vanished", "removed"]:
            assert manifest[name] == counts[name]
        # Some readers take every Parquet file below a directory.
        parts = {TABLE / part["name"] for part in manifest["parts"]}
        assert set(TABLE.rglob("*.parquet")) == parts
        assert not counts["missing_parts"]

    def check_pruning(self, expected, prune, counts):
        if not (prune and forbids_pruning(self.dataset, expected)):
            assert not counts["prune_refusal"]
        elif expected.vanished:
            assert counts["prune_refusal"]
        elif not expected.stale:
            assert not counts["prune_refusal"], "there was nothing to remove"

    def check_counts(self, expected, has_pruned, counts, status):
        removed = len(expected.vanished) if has_pruned else 0
        assert counts["stale"] == len(expected.stale)
        assert counts["vanished"] == len(expected.vanished) - removed
        assert counts["removed"] == removed
        # A damaged shard has changed too, but may be reported as unreadable.
        named = {name.removeprefix(f"{ROOT.name}/") for name in counts["changed"]}
        assert named <= expected.changed
        assert len(counts["changed"]) >= min(
            10, len(expected.changed - set(self.dataset.unread_paths()))
        )
        has_faults = errors(expected.current) or self.dataset.unread_paths()
        assert status == (3 if has_faults or expected.stale or counts["prune_refusal"] else 0)
        if not self.append:
            assert counts["errors"] == errors(self.rows()).total()
            parts = ["computed", "unchanged", "stale", "vanished"]
            assert counts["rows"] == sum(counts[name] for name in parts)

    def check_work(self, before, counts):
        """Checks that the run has computed no input whose result was up to date."""
        if self.dataset.has_shards:
            return
        inputs = self.dataset.inputs()
        # A new true label, kept value or time of a file costs no inference. With `--append`, a new
        # kept value adds a row.
        fields = (lambda row: row) if self.append else (lambda row: (row.file, row.image))
        now, earlier = (
            Counter(map(fields, results(rows).elements())) for rows in (self.rows(), before)
        )
        # Only an image that was undecodable before may keep its error row without a task.
        spared = (errors(before) & errors(inputs)).total()
        # An entry with a new kept value may take the row of another occurrence in a later list.
        occurrences = files(inputs)
        repeated = [row for row in inputs if occurrences[row.file] > 1]
        has_new_entry = bool(results(inputs) - results(before))
        optional = 0 if self.append else len(repeated) * has_new_entry
        required = (now - earlier).total() + counts["errors"]
        assert required - spared <= counts["computed"] <= required + optional


def stop(process, how):
    """Stops a run with the signal `how`. After SIGKILL, also releases the table's lease, for which
    the next run would otherwise wait 30 s."""
    if how == signal.SIGINT:
        process.send_signal(how)
        return
    for node in psutil.Process(process.pid).children():
        with suppress(psutil.NoSuchProcess):
            node.kill()
            wait_until(lambda node=node: node.status() == "zombie" and node.num_threads() == 1)
    process.kill()
    for lease in TABLE.glob("_lease-*.json"):
        lease.write_text(lease.read_text().replace('"is_released":false', '"is_released":true'))


@pytest.mark.parametrize("mode", ["update", "append"])
@pytest.mark.parametrize("kind", KINDS)
def test_the_table_follows_its_dataset(kind, mode):
    write_number_model()
    examples, steps = (5, 16) if MINUTES else (3, 5)
    Nights.runs.clear()
    for sample in samples(tests=2 * len(KINDS), max_examples=examples, stateful_step_count=steps):
        stateful.run_state_machine_as_test(lambda: Nights(kind, mode == "append"), settings=sample)
    print(kind, mode, dict(Nights.runs))
