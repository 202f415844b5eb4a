//! `make bench SUITE=scale`: whether more machines are faster. It runs the real `node` and `dlc` on up to
//! 20 simulated machines.
//!
//! `PARTS` selects from `in-place`, `busy` and `traffic`. They are in [`parts`], and the other
//! modules are their rig. The part [`gpus`] has a rig of its own.

mod cores;
mod gpus;
mod parts;
mod rig;
mod stand_ins;
mod timeline;

use std::process::ExitCode;

use test_support::namespaces::{is_in_hub, run_in_hub};
use test_support::parts::run_parts;

use self::cores::{CORES, DECODING_SECONDS_PER_BYTE, INFERENCE_SECONDS, SHARE_GIGABITS};

fn main() -> ExitCode {
    if !is_in_hub() {
        run_in_hub("simulated machines", &[""], parts::MACHINES_MAX);
        return ExitCode::SUCCESS;
    }
    print_what_is_simulated();
    run_parts(&[
        ("in-place", |_| parts::in_place()),
        ("busy", |_| parts::busy()),
        ("traffic", |_| parts::traffic()),
        ("gpus", gpus::measure),
    ])
}

fn print_what_is_simulated() {
    let inference = 1e3 * INFERENCE_SECONDS;
    let decoding = 1e3 * 4e6 * DECODING_SECONDS_PER_BYTE;
    println!(
        "\
REAL: the programs `node` and `dlc`, TCP and encryption. The client runs on the last machine.
SIMULATED:
- Machines are network namespaces on this one. `tc` limits their links, which have no latency.
- Each has {CORES} cores that sleep instead of computing. Its node and the client share them by
  nice value. Only inference and decoding use them; everything else runs on the real cores.
- The model takes 224 x 224 pixels, returns a 768-dimensional embedding, and costs
  {inference:.0} ms of a core per image. A batch of fewer than {CORES} images uses all cores
  without loss. Every node has loaded the model before the measurement.
- Photographs are small JPEG files, padded to their size. Decoding costs {decoding:.0} ms of a core
  per 4 MB, wherever it runs.
- Disks are in memory. So is the share, and all reads from it queue for {SHARE_GIGABITS} Gbit/s.
Work that is done twice does not count towards throughput or busy cores."
    );
}
