"""P20: a completed run leaves the table that a first run would write, except that a failure to read
never replaces a result, and that a table shrinks by more than a tenth only if the user allows it.
Hypothesis changes a dataset between runs of the real `dlc`.

The cases are a short fixed sample. `make python-test MINUTES=30` draws new ones for that long.
"""

import json
import shutil
import signal
import subprocess
import time
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
from changing_dataset import BAD, GROUPS, KINDS, ROOT, UNREADABLE, Dataset, Record, Row
from conftest import wait_until
from hypothesis import stateful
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
    st.tuples(st.sampled_from(["toggle_stray_file", "toggle_nesting", "rename_all"])),
)


def is_too_few(count, baseline):
    return count < 0.9 * baseline and count < baseline - 10


def expect(dataset, before, append):
    """The reference model of a run. Returns the rows after the run, the number of stale rows, and
    the removed rows.

    It assumes that the table may shrink, and that `--append` copies no replaced result."""
    rows, stale, removed = [], 0, []
    earlier = sorted(before, key=lambda row: row.image == BAD)
    for new in dataset.inputs():
        same = [old for old in earlier if old.file == new.file]
        if append and dataset.is_list:
            same = [old for old in same if old.tag == new.tag]
        old = min(same, key=lambda old: (old.image == BAD, old.tag != new.tag), default=None)
        if old:
            earlier.remove(old)
        if new.image == UNREADABLE:
            new = replace(new, image=old.image if old else BAD)
            stale += new.image != BAD
        rows.append(new)
    for old in earlier:
        is_stale = old.image != BAD and dataset.is_below_unread_path(old.file, append)
        stale += is_stale
        if is_stale or append:
            rows.append(old)
        elif old.image != BAD:
            removed.append(old)
    return rows, stale, removed


def results(rows):
    return Counter(row for row in rows if row.image != BAD)


def files(rows):
    return Counter(row.file for row in rows)


def versions(rows):
    return Counter((row.file, row.image) for row in rows if row.image != BAD)


class Nights(stateful.RuleBasedStateMachine):
    runs = Counter()

    def __init__(self, kind):
        super().__init__()
        self.dataset = Dataset(kind)
        shutil.rmtree(TABLE, ignore_errors=True)
        # Whether an interrupted run may have left rows that newer ones replace.
        self.has_duplicates = False
        self.interrupted_inputs = []
        # The number of results after the last completed run that the shrink limit did not affect.
        self.baseline = 0

    @stateful.initialize(
        first=st.lists(records, min_size=4, max_size=9),
        large_groups=st.lists(groups, max_size=2),
        append=st.integers(0, 2),
        is_nested=st.booleans(),
    )
    def begin(self, first, large_groups, append, is_nested):
        self.dataset.records = first
        self.dataset.is_nested = is_nested
        self.append = append == 2
        self.run([("fill", group) for group in large_groups], may_shrink=False)

    def rows(self, directory=TABLE):
        rows = []
        for row in read_rows(directory):
            # The root of a nested dataset is one level higher.
            file = row["file"].removeprefix(f"{ROOT.name}/")
            rows.append(Row(file, row.get("txt"), row["number"] or BAD))
        return rows

    def start(self, changes, *options):
        for method, *arguments in changes:
            getattr(self.dataset, method)(*arguments)
        command = infer_command(
            *self.dataset.write(self.append), *["--append"] * self.append, *options
        )
        pipe = subprocess.PIPE
        return subprocess.Popen(command, stdout=pipe, stderr=pipe, start_new_session=True)

    @stateful.rule(
        changes=st.lists(changes, min_size=1, max_size=4),
        may_shrink=st.sampled_from([False, False, True]),
    )
    def run(self, changes, may_shrink):
        before = self.rows()
        shutil.rmtree(TABLE / "_removed", ignore_errors=True)
        process = self.start(changes, *["--allow-change=size"] * may_shrink)
        output, notices = process.communicate(timeout=300)
        self.runs["runs"] += 1
        self.check_nothing_is_lost(before)
        if not self.dataset.inputs():
            assert process.returncode in (1, 3), notices
            self.read_baseline()
            return
        rows, stale, removed = expect(self.dataset, before, self.append)
        actual = self.rows()
        if self.has_duplicates:
            # `expect` cannot tell which of two earlier rows counts. The next run checks the rest.
            self.has_duplicates = False
            self.interrupted_inputs = []
            assert self.dataset.is_list or len({row.file for row in actual}) == len(actual)
            # `expect` also cannot tell whether the interrupted run has completed.
            baseline = max(self.baseline, results(before).total())
            may_protect = not may_shrink and is_too_few(results(rows).total(), baseline)
            assert stale or self.append or may_protect or results(actual) == results(rows), notices
            self.read_baseline()
            return
        is_protected = (
            bool(removed) and not may_shrink and is_too_few(results(rows).total(), self.baseline)
        )
        if is_protected:
            assert b"--allow-change size" in notices
            rows, stale, removed = rows + removed, stale + len(removed), []
        self.baseline = self.baseline if is_protected else results(rows).total()
        self.check_rows(before, actual, rows)
        copies = self.rows(TABLE / "_removed")
        assert results(copies) <= results(before)
        # With `--append`, `check_nothing_is_lost` has looked for the results that were replaced.
        assert self.append or files(copies) == files(removed)
        counts = json.loads(output)
        assert (counts["stale"], counts["removed"]) == (stale, len(copies)), notices
        self.check_counts(before, actual, counts)
        is_outage = 0 < stale == results(rows).total() and not is_protected
        assert process.returncode == (1 if is_outage else 3 if stale or counts["errors"] else 0)
        self.runs.update(stale=bool(stale), removed=bool(removed), outages=is_outage)
        self.runs.update(protected=is_protected, replaced=self.append and bool(copies))

    @stateful.precondition(lambda self: not self.append)
    @stateful.rule(group=groups, changes=st.lists(changes, max_size=1))
    def lose_a_large_group(self, group, changes):
        """Fills and empties a group, because single changes rarely remove more than ten results."""
        self.run([("fill", group)], may_shrink=False)
        self.run([("empty", group), *changes], may_shrink=False)

    @stateful.precondition(lambda self: self.append)
    @stateful.rule(group=groups)
    def reuse_paths_below_another_root(self, group):
        self.run([("toggle_nesting",), ("reuse_paths", group)], may_shrink=False)

    def read_baseline(self):
        """Reads the baseline from the table's manifest, after a run that `expect` cannot
        predict."""
        manifest = TABLE / "_manifest.json"
        if manifest.exists():
            self.baseline = json.loads(manifest.read_text()).get("baseline_results") or 0

    @stateful.precondition(lambda self: not self.has_duplicates)
    @stateful.rule(
        changes=st.lists(changes, min_size=1, max_size=4),
        how=st.sampled_from([signal.SIGKILL, signal.SIGINT]),
        writes=st.integers(1, 10),
    )
    def interrupt(self, changes, how, writes):
        """Stops a run once it has begun to write this many files."""
        before = self.rows()
        process = self.start(changes)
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
        self.has_duplicates = True
        self.interrupted_inputs = self.dataset.inputs()
        self.check_nothing_is_lost(before)

    def check_nothing_is_lost(self, before):
        inputs = self.dataset.inputs()
        kept = {row.file for row in results(self.rows())}
        # An interrupted run may have read a bad image, and left its error row beside the result.
        read = inputs + self.interrupted_inputs
        kept |= {row.file for row in read if row.image == BAD}
        for file in {row.file for row in results(before)} - kept:
            assert file in files(self.rows(TABLE / "_removed")), f"{file} has lost its result"
            assert file not in files(inputs) and not self.dataset.is_below_unread_path(
                file, self.append
            )
            assert not self.append
        if self.append:
            everywhere = self.rows() + self.rows(TABLE / "_removed")
            assert set(versions(before)) <= set(versions(everywhere)), "a result was overwritten"

    def check_rows(self, before, actual, expected):
        # The occurrences of a list entry are interchangeable, so any of them may get the result.
        occurrences = files(before) | files(self.dataset.inputs())
        repeated = {file for file, count in occurrences.items() if count > 1}
        read = results(row for row in self.dataset.inputs() if row.image != UNREADABLE)
        assert read <= results(actual)
        assert files(results(actual).elements()) == files(results(expected).elements())
        for row in results(actual) - results(expected):
            assert row.file in repeated and (row.file, row.image) in versions(before)
        # Each input has a row. Any other error row belongs to a damaged file, or to `--append`.
        assert files(self.dataset.inputs()) <= files(actual)
        assert set(files(actual) - files(expected)) <= set(self.dataset.unread_paths())

    def check_counts(self, before, actual, counts):
        assert counts["rows"] == len(actual)
        if self.append:
            return
        assert counts["errors"] == len(actual) - results(actual).total()
        has_one_version_each = len(versions(before)) == len(files(results(before)))
        if not self.dataset.has_shards and has_one_version_each:
            new = versions(actual) - versions(before)
            # Only an image that was undecodable before may keep its error row without a task.
            errors_before = files(row for row in before if row.image == BAD)
            undecodable = files(row for row in self.dataset.inputs() if row.image == BAD)
            spared = counts["errors"] + new.total() - counts["computed"]
            assert 0 <= spared <= (errors_before & undecodable).total()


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


@pytest.mark.parametrize("kind", KINDS)
def test_the_table_follows_its_dataset(kind):
    write_number_model()
    examples, steps = (5, 16) if MINUTES else (3, 5)
    Nights.runs.clear()
    for sample in samples(tests=len(KINDS), max_examples=examples, stateful_step_count=steps):
        stateful.run_state_machine_as_test(lambda: Nights(kind), settings=sample)
    print(kind, dict(Nights.runs))
