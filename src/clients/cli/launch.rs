//! The nodes that `dlc` starts for a single command, on this machine or in a Slurm step.

pub mod slurm;
pub mod temporary_node;
