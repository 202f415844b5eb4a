//! `make cluster-test`: tests on real processes, which check threads, sockets and disks. How the
//! protocols behave under faults is tested by the simulator (`tests/sim`).

mod alone;
mod archive;
mod bad_input;
mod by_hand;
mod classify;
#[path = "../support/client.rs"]
mod client;
mod closed_door;
mod console;
mod dashboard;
mod disks;
mod exporters;
mod failures;
mod files;
mod hostile_networks;
mod jobs;
mod moving;
mod odd_files;
mod ordinary_days;
mod own_model;
mod page;
mod reach;
mod recovery;
mod terminal;
mod upkeep;
mod web;
mod words;
