//! Checks where and how often tasks and their inputs run.

use dlc_messages::scheduler::task::Task;
use dlc_types::JobId;
use dlc_types::input_result::InputResult;

use crate::event_loop::Sim;
use crate::network::HostId;

impl Sim {
    /// Checks that no task runs on two nodes (guarantee P8), and that no input is in more than two
    /// tasks, plus two for each fault so far.
    pub fn check_task(&mut self, id: HostId, assignment: &Task) {
        for input in &assignment.inputs {
            // Of a job with an endpoint, the module `endpoints` counts the paid calls instead.
            if self.is_resumed(id, assignment.job, input.index)
                || assignment.output.calls_endpoint()
            {
                continue;
            }
            let input_of_job = (assignment.job, input.index);
            let runs = self.checker.assignment_counts.entry(input_of_job).or_default();
            *runs += 1;
            // Two are allowed because of speculative execution.
            let is_surplus = *runs > 2 * (1 + self.checker.fault_count);
            if *runs == 2 {
                self.count("inputs re-executed");
            }
            // After a failed read, any input may run again as a canary.
            let inputs = (assignment.job, 0)..=(assignment.job, u32::MAX);
            let has_failed = self.devices.failed_inputs.range(inputs).next().is_some();
            // Nodes drop the inputs of a cancelled job, and a leader with a slow disk assigns them
            // again until it has applied the cancellation too (seed 12652).
            if is_surplus && !has_failed && !self.is_cancelled_on_any_node(assignment.job) {
                let message = format!(
                    "input {} of job {} ran too often for {} faults, last on node-{id}",
                    input.index, assignment.job, self.checker.fault_count
                );
                return self.report_violation("P8", message);
            }
        }
        if let Some(other) = self.checker.task_hosts.insert(assignment.id, id) {
            let message = format!("{:?} ran on both node-{other} and node-{id}", assignment.id);
            self.report_violation("P8", message);
        }
    }

    /// Allows one more run of each input that a broken runner has left without one of the `rows`.
    pub fn excuse_lost_inputs(&mut self, assignment: &Task, rows: &[(u32, InputResult)]) {
        for input in &assignment.inputs {
            let has_row = rows.iter().any(|(index, _)| *index == input.index);
            let runs = self.checker.assignment_counts.get_mut(&(assignment.job, input.index));
            if !has_row && let Some(runs) = runs {
                *runs = runs.saturating_sub(1);
            }
        }
    }

    fn is_cancelled_on_any_node(&self, job: JobId) -> bool {
        let processes = self.hosts.iter().filter_map(|host| host.process());
        processes
            .filter_map(|process| process.node.state().jobs.job(job))
            .any(|job| job.is_aborted())
    }
}
