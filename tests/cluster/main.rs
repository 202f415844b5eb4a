//! `make cluster-test`: integration tests on real processes, with real threads, sockets and disks.
//! The behaviour of the protocols under faults is tested in the simulator (`tests/sim`).

mod addresses;
mod archive;
mod bad_input;
mod buckets;
mod classify;
mod connections;
mod connectivity;
mod console;
mod containers;
mod custom_models;
mod dashboard;
mod datasets;
mod disks;
mod evaluation;
mod exporters;
mod failures;
mod files;
mod http_jobs;
mod jobs;
mod long_runs;
mod malicious_models;
mod manual_start;
mod operations;
mod programs;
mod recovery;
mod repair;
mod security;
mod shares;
mod slurm;
mod standalone;
mod tables;
mod terminal;
mod transfer_faults;
mod web;
mod zero_shot;
