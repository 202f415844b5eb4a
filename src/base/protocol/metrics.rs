//! What a cluster measures: counters, rates, times and accuracy.

pub mod accuracy;
pub(crate) mod counter;
pub mod rate_chart;
pub mod stages;
pub mod task_times;
