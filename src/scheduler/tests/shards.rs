//! Who lists a shard, who runs its inputs, and when it is given up.

use dlc_protocol::job::OutputSpec;
use dlc_protocol::listing::{Access, Cursor, ListRequest, ListedPage, ShardFailure};
use dlc_protocol::outcome::Outcome;
use dlc_protocol::scheduler::{TaskResult, WorkerStatus};
use dlc_protocol::types::{Digest, JobId};

use super::sealing::{leader, page};
use super::{Leader, NO_INPUTS, node_id, prediction};
use crate::SchedulerOutput;
use crate::jobs::Inputs;

const JOB: JobId = JobId(0);
const PIECE_INPUTS: u32 = 40;

/// Returns the leader of the nodes `a` and `b`, whose job has found this many shards.
fn with_shards(count: u8) -> Leader {
    let mut leader = leader(Inputs::below("/data"), OutputSpec::default(), "ab", 1);
    leader.report_access('a', Access::Listable(Digest::of(b"")));
    let (_, request) = leader.take_list_request();
    let mut root = page(&[], true);
    root.findings.shards = (0..count).map(|shard| Cursor([shard].into())).collect();
    leader.send_page(&request, &root);
    let Some(SchedulerOutput::Log(command)) = leader.file_outputs.pop() else { panic!() };
    leader.apply(command);
    "ab".chars().for_each(|name| leader.report_access(name, Access::Ready));
    leader
}

impl Leader {
    /// Takes the newest request for a page that the node has got.
    fn request_of(&mut self, name: char) -> Option<ListRequest> {
        let is_its =
            |output: &mut _| matches!(output, SchedulerOutput::List(to, _) if *to == node_id(name));
        match self.file_outputs.extract_if(.., is_its).last()? {
            SchedulerOutput::List(_, request) => Some(request),
            _ => None,
        }
    }

    /// Has the node list the piece that it was asked for, and opens that page.
    fn list_piece(&mut self, name: char, is_last: bool) -> ListRequest {
        let request = self.request_of(name).expect("a request");
        let mut piece = ListedPage { is_held: true, ..page(&["x"; PIECE_INPUTS as usize], true) };
        piece.findings.next =
            (!is_last).then(|| Cursor([&request.cursor.0[..], b"+"].concat().into()));
        let first = self.job().total as u32;
        self.send_page_from(name, &request, &piece);
        self.commit_file();
        self.scheduler.handle_page(self.now, &self.jobs, JOB, first, Some(piece.files.into()));
        self.drain();
        request
    }

    /// Finishes the node's task after `millis`, and returns the inputs of its next one.
    fn work(&mut self, name: char, millis: u64) -> Vec<u32> {
        self.wait(millis);
        let task = self.tasks.remove(&node_id(name)).expect("a task");
        let rows: Vec<(u32, Outcome)> =
            task.inputs.iter().map(|input| (input.index, prediction("0"))).collect();
        let sources = [(JOB, Access::Ready)].into();
        let status = WorkerStatus { sources, ..self.status(task.token + 1) };
        self.report(name, status, Some(TaskResult::new(task.id, rows, self.waited)));
        self.inputs(name)
    }
}

#[test]
fn a_node_runs_what_it_has_listed_and_lists_one_piece_ahead() {
    let mut leader = with_shards(3);
    let first = leader.list_piece('a', false);
    let other = leader.list_piece('b', false);
    assert_ne!(first.id, other.id);
    assert_eq!((leader.inputs('a'), leader.inputs('b')), (vec![0], vec![PIECE_INPUTS]));
    assert_eq!(leader.list_piece('a', false).id, first.id, "it stays with its shard");
    while leader.request_of('a').is_none() {
        assert!(leader.work('a', 1)[0] < PIECE_INPUTS);
    }
    assert!(leader.inputs('a')[0] > PIECE_INPUTS - 5, "it has asked too early");
    while leader.work('a', 1)[0] < PIECE_INPUTS {}
    assert_eq!(leader.inputs('a'), [2 * PIECE_INPUTS]);
}

#[test]
fn an_idle_node_takes_inputs_only_from_a_holder_that_is_slow_or_gone() {
    let mut leader = with_shards(1);
    leader.list_piece('a', true);
    leader.work('a', 1);
    assert_eq!(leader.inputs('b'), NO_INPUTS);
    let mut slow = with_shards(1);
    slow.list_piece('a', true);
    slow.work('a', 500);
    assert!(slow.inputs('b')[0] > PIECE_INPUTS / 2);

    leader.set_members("b", true);
    let mut count = 1;
    while !leader.work('b', 1).is_empty() {
        count += 1;
    }
    assert!(count > PIECE_INPUTS - 10, "{count}");
}

#[test]
fn a_shard_gets_its_error_row_after_all_nodes_have_tried_for_a_while() {
    let mut leader = with_shards(1);
    let failure = Some(ShardFailure { has_reached_store: true });
    let failed = ListedPage { failure, ..page(&["shard"], true) };
    let mut tried = String::new();
    while !matches!(leader.file_outputs.last(), Some(SchedulerOutput::Store(_))) {
        leader.wait(500);
        for name in "ab".chars() {
            if let Some(request) = leader.request_of(name) {
                leader.send_page_from(name, &request, &failed);
                tried.push(name);
            }
        }
        assert!(leader.now.millis() < 20_000);
    }
    assert!(leader.now.millis() >= 15_000 && tried.contains("ab") && tried.len() < 5, "{tried}");
}
