//! Jobs with `--precision half`, on nodes that choose different arithmetics.

use std::time::Duration;

use dlc_messages::client::JobStatus;
use dlc_types::job::JobSpec;
use dlc_types::model::precision::{Arithmetic, ArithmeticChoice, Precision};

use crate::clients::model_key;
use crate::faults::Fault;
use crate::model_loads::Load;
use crate::network::HostId;
use crate::runners::check_rows;
use crate::user_scenario::{Scenario, seconds};

/// Returns what node `id` chooses for a job of this `precision`. Every other node has AMX.
pub fn choice(id: HostId, precision: Precision) -> ArithmeticChoice {
    let is_fast = precision == Precision::Half && id.is_multiple_of(2);
    let arithmetic = if is_fast { Arithmetic::Bfloat16 } else { Arithmetic::Float32 };
    ArithmeticChoice { arithmetic, ..ArithmeticChoice::default() }
}

#[test]
fn both_precisions_share_one_model_fairly_and_survive_a_failover() {
    let mut scenario =
        Scenario::with_nodes(0, &[Duration::ZERO; 4], |_, _| Load::Succeeds(seconds(1)));
    for precision in [Precision::Full, Precision::Half] {
        let spec = JobSpec::new(model_key("resnet50").at(precision), "set.png");
        scenario.sim().submit_job(0, JobSpec { batch_size: Some(4), ..spec });
    }
    let jobs = scenario.jobs_after(seconds(15));
    let [first, second] = [0, 1].map(|index| jobs[index].stats.count);
    assert!(first < 1_000 && 10 * first.abs_diff(second) < first, "{first} and {second} rows");

    scenario.sim().inject(Fault::PauseLeader(seconds(6)));
    for job in scenario.jobs_after(seconds(150)) {
        assert_eq!(job.info.status, JobStatus::Completed, "{:?}", job.stats);
        check_rows(&mut scenario, job.info.job);
        let fast =
            job.stages.nodes.keys().filter(|node| job.choices.of(node) == Arithmetic::Bfloat16);
        assert_eq!(fast.count(), if job.info.precision == Precision::Half { 2 } else { 0 });
    }
}
