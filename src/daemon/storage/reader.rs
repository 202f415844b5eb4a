//! Reads whole files into memory, from a local or a remote replica, and verifies their digests.

use std::time::Duration;

use dlc_protocol::sdfs::Located;
use dlc_protocol::types::Time;
use dlc_transport::Dialer;
use dlc_transport::pull::{PullError, Puller};

use super::scrub::CopyChecker;
use crate::storage::disk::DiskError;

pub(crate) struct Reader {
    pub(crate) copies: CopyChecker,
    others: Puller,
    /// Start and end of the last remote read.
    last_read: (Time, Time),
}

impl Reader {
    pub(crate) fn new(copies: &CopyChecker) -> Reader {
        let (keyring, me) = (copies.shared.keyring.clone(), copies.shared.me.clone());
        Reader {
            copies: copies.clone(),
            others: Puller::new(Dialer::new(keyring, None), Some(me)),
            last_read: Default::default(),
        }
    }

    /// Reads a file from the local replica, falling back to other nodes.
    pub(crate) fn read(&mut self, want: &Located, bytes_max: u64) -> Result<Vec<u8>, String> {
        match read_here(&self.copies, want, bytes_max) {
            Err(why) if want.blob.bytes <= bytes_max => {
                let mut contents = self.read_elsewhere(std::slice::from_ref(want), vec![why]);
                contents.pop().expect("one result per file")
            }
            content => content,
        }
    }

    /// The part of the last remote read's duration that came after `time`.
    pub(crate) fn waited_since(&self, time: Time) -> Duration {
        self.last_read.1.since(self.last_read.0.max(time))
    }

    /// Reads files from other nodes. `local_errors` holds the reason why each local read failed,
    /// which is returned for a file that has no other source.
    pub(crate) fn read_elsewhere(
        &mut self,
        wants: &[Located],
        reasons: Vec<String>,
    ) -> Vec<Result<Vec<u8>, String>> {
        let mut contents = vec![Vec::new(); wants.len()];
        let clock = self.copies.shared.clock;
        let begun = clock.now();
        let results = self.others.read(wants, &mut contents);
        self.last_read = (begun, clock.now());
        let found = results.into_iter().zip(contents).zip(reasons);
        let found = found.map(|((result, content), reason)| match result {
            Ok(()) => Ok(content),
            Err(PullError::NoSource) => Err(reason),
            Err(error) => Err(format!("no replica could be read: {error}")),
        });
        found.collect()
    }
}

pub(crate) fn read_here(
    copies: &CopyChecker,
    want: &Located,
    bytes_max: u64,
) -> Result<Vec<u8>, String> {
    if want.blob.bytes > bytes_max {
        return Err(format!(
            "the file has {} bytes, and the limit is {bytes_max} bytes: use a smaller file",
            want.blob.bytes
        ));
    }
    match copies.blobs.read_known(want.blob.id, want.blob.bytes, want.blob.digest) {
        Ok(content) => Ok(content),
        Err(DiskError::NoBlob(_)) => {
            Err("no replica could be read: start a node that holds one".into())
        }
        Err(error) => Err(copies.report(want.blob.id, error).to_string()),
    }
}
