//! Golden-file tests. A *script* is the annotated transcript of all messages of a job. The expected
//! scripts are in the directory `scripts`, and `WRITE_SCRIPTS=1 cargo test -p dlc-scheduler
//! scripts` writes them anew.

use super::lockstep::{Lockstep, Shards, table_job};

/// Runs the job to its end, and compares its messages with the golden file `scripts/{name}.txt`.
fn finish_as_scripted(mut cluster: Lockstep, name: &str) {
    cluster.finish();
    let path = format!("{}/tests/scripts/{name}.txt", env!("CARGO_MANIFEST_DIR"));
    let actual = cluster.transcript.text.expect("the run has a comment");
    if std::env::var_os("WRITE_SCRIPTS").is_some() {
        std::fs::write(&path, &actual).expect("the script can be written");
    }
    let expected = std::fs::read_to_string(&path).expect("the script exists");
    assert!(actual == expected, "the messages differ from {path}. They are:\n{actual}");
}

#[test]
fn a_small_job() {
    let mut cluster = Lockstep::new(table_job(Some(2)), Shards::large(2, 2, 4), 2);
    cluster.transcript.comment(
        "Two nodes write a table from two shards, with a batch size of 2. Each shard has two
         ranges of four images: `0.tar@1` is the second range of the first shard. `[0..4]` are the
         inputs 0 to 3. A read takes 10 ms, and each image takes 10 ms.

         One node lists the directory. Then each node reads a range, and says only how many images
         it has found.",
    );
    cluster.run_until(|cluster| cluster.now.millis() == 20);
    cluster.transcript.comment(
        "The log records each range as a split: consecutive input numbers, and where to read them.
         Each node gets the lease of what it has read. It computes one task at a time, and reads its
         next range meanwhile. The rows stay on the node.",
    );
    cluster.run_until(|cluster| cluster.job().row_count == 12);
    cluster.transcript.comment(
        "With the last rows, each node writes a part. Once the parts are in the table, the log
         forgets the splits, because no range will have to be read again.",
    );
    finish_as_scripted(cluster, "small_job");
}

/// Returns a cluster with one job, in which each of two nodes has computed two of its six images.
fn half_done() -> Lockstep {
    let mut cluster = Lockstep::new(table_job(Some(2)), Shards::large(2, 1, 6), 2);
    cluster.run_until(|cluster| cluster.job().row_count == 4);
    cluster
}

#[test]
fn a_lost_worker() {
    let mut cluster = half_done();
    cluster.transcript.comment(
        "n0 has leased [0..6] from 0.tar, and n1 has leased [6..12] from 1.tar. Each holds two rows,
         and runs its second task. Now n1 dies.

         Its rows are lost, and its lease ends. The log records only which range of 1.tar has its
         images, not their names, so n0 reads that range again. One of the images may have killed
         n1, so n0 decodes in subprocesses.",
    );
    cluster.kill("n1");
    finish_as_scripted(cluster, "lost_worker");
}

#[test]
fn a_takeover() {
    let mut cluster = half_done();
    cluster.query_times.values_mut().for_each(|time| *time *= 2);
    cluster.run_until(|cluster| cluster.job().row_count == 8);
    cluster.transcript.comment(
        "n0 has leased [0..6] from 0.tar, and n1 has leased [6..12] from 1.tar. Each holds four rows,
         and runs its last task. Now the leader dies, and a standby takes over.

         The log says which range of a shard has which inputs (the splits), and who holds each row.
         The nodes' reports have the leases and the tasks. So the new leader adopts all of them, and
         nothing is read or computed again.",
    );
    cluster.elect();
    finish_as_scripted(cluster, "takeover");
}
