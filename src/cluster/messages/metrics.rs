//! What a cluster measures: counters, rates and the times of tasks.

pub(crate) mod counter;
pub mod rate_chart;
pub mod task_times;
