//! The CPU time of a node's threads, including the threads that end meanwhile.

use std::collections::BTreeMap;
use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// Sampling pauses for this multiple of its own duration. A thread's time after its last sample is
/// lost.
const PAUSE_FACTOR: u32 = 20;

/// The name and the CPU time of each thread, by its id.
type Sample = BTreeMap<String, (String, Duration)>;

/// The threads that have one name, apart from a number at its end.
#[derive(Default)]
struct Group {
    total: Duration,
    longest: Duration,
    /// The most threads that have existed at once.
    peak: u32,
}

/// What the threads of a process have used during some work.
pub struct ThreadTimes(BTreeMap<String, Group>);

impl ThreadTimes {
    /// Samples the threads of `process` while `work` runs.
    pub fn measure(process: u32, work: impl FnOnce()) -> ThreadTimes {
        let is_done = AtomicBool::new(false);
        let earlier = sample(process);
        std::thread::scope(|scope| {
            let sampler = scope.spawn(|| sample_until(process, &earlier, &is_done));
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
            is_done.store(true, Ordering::Relaxed);
            result.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            sampler.join().expect("the node runs")
        })
    }

    /// Returns the time of all threads with this name.
    pub fn total(&self, name: &str) -> Duration {
        self.0.get(name).unwrap_or_else(|| panic!("no thread is called {name}")).total
    }

    /// Returns the name and the time of the busiest thread. Threads that follow each other count as
    /// one. The pools `compute` and `share` are left out, because they grow with the cores.
    pub fn busiest(&self) -> (&str, Duration) {
        let fixed = self.0.iter().filter(|(name, _)| !["compute", "share"].contains(&&name[..]));
        let times =
            fixed.map(|(name, group)| (&name[..], group.longest.max(group.total / group.peak)));
        times.max_by_key(|(_, time)| *time).expect("a thread")
    }
}

fn sample_until(process: u32, earlier: &Sample, is_done: &AtomicBool) -> ThreadTimes {
    let mut groups = BTreeMap::<String, Group>::new();
    let mut latest = Sample::new();
    while !is_done.load(Ordering::Relaxed) {
        let started = Instant::now();
        let threads = sample(process);
        let mut counts = BTreeMap::<&str, u32>::new();
        for (name, _) in threads.values() {
            *counts.entry(name).or_default() += 1;
        }
        for (name, count) in counts {
            let group = groups.entry(name.into()).or_default();
            group.peak = group.peak.max(count);
        }
        latest.extend(threads);
        std::thread::sleep(PAUSE_FACTOR * started.elapsed());
    }
    for (id, (name, time)) in latest {
        let used = time.saturating_sub(earlier.get(&id).map_or(Duration::ZERO, |(_, time)| *time));
        let group = groups.entry(name).or_default();
        group.total += used;
        group.longest = group.longest.max(used);
    }
    ThreadTimes(groups)
}

fn sample(process: u32) -> Sample {
    let threads = fs::read_dir(format!("/proc/{process}/task")).expect("the node runs");
    let measure = |thread: fs::DirEntry| {
        let read = |file| fs::read_to_string(thread.path().join(file)).ok();
        let time = Duration::from_nanos(read("schedstat")?.split(' ').next()?.parse().ok()?);
        let name = read("comm")?.trim_end_matches(|last: char| !last.is_alphabetic()).to_string();
        Some((thread.file_name().display().to_string(), (name, time)))
    };
    threads.flatten().filter_map(measure).collect()
}
