//! Finds the sizes and ETags of many objects with few requests.
//!
//! One LIST request covers 1,000 keys, and costs as much as 12 HEAD requests. So the keys are
//! listed for as long as enough of them are wanted, and each remaining object gets a HEAD request.

use dlc_types::source::listing::{ChangeTime, RelativePath};

use std::collections::BTreeMap;

use super::{Prefix, plain, stamp};
use crate::parallel::in_parallel;
use crate::s3::{ListFrom, S3Error};
use crate::store::Stamps;

const KEYS_PER_LIST: usize = 1_000;
/// The number of wanted objects that a LIST request must find on average. Below that, listing
/// stops, and each remaining object gets a HEAD request.
const OBJECTS_PER_LIST: usize = 16;
/// This many LIST requests are tried in any case, because the first wanted keys may lie far from
/// all others.
const TRIAL_LISTS: usize = 2;
/// The number of HEAD requests in flight.
const HEADS_AT_ONCE: usize = 64;

impl Prefix {
    /// Returns the sizes and hashed ETags of the `files` that exist. Stops early if the store has
    /// an outage.
    pub(super) fn examine(&self, files: &[RelativePath]) -> Stamps {
        let keys = files.iter().filter_map(|file| Some((self.key(plain(file).ok()?), file)));
        let mut unknown = BTreeMap::from_iter(keys);
        let mut stamps = self.list_stamps(&mut unknown);
        // Send a HEAD request even for a key that the listing has passed. Some stores do not list
        // in lexicographic order, so a listing cannot show that an object is missing.
        for batch in Vec::from_iter(unknown).chunks(HEADS_AT_ONCE) {
            let mut replies = in_parallel(batch, |(key, _)| self.client.head(self.bucket(), key));
            // The client has retried each request, and further batches would wait as long in vain.
            if replies.iter().all(|reply| reply.as_ref().is_err_and(S3Error::is_transient)) {
                stamps.outage = replies.swap_remove(0).err().map(|cause| self.error("", cause));
                break;
            }
            for ((_, file), reply) in batch.iter().zip(replies) {
                if let Ok((bytes, etag)) = reply {
                    let found = (stamp(bytes, &etag), ChangeTime::default());
                    stamps.found.insert((*file).clone(), found);
                }
            }
        }
        stamps
    }

    /// Lists the common prefix of the `unknown` keys while that is cheaper than HEAD requests, and
    /// removes the keys it finds.
    fn list_stamps(&self, unknown: &mut BTreeMap<String, &RelativePath>) -> Stamps {
        let mut stamps = Stamps::default();
        let Some((first, last)) = unknown.keys().next().zip(unknown.keys().next_back()) else {
            return stamps;
        };
        let pairs = first.chars().zip(last.chars());
        let prefix =
            String::from_iter(pairs.take_while(|(own, other)| own == other).map(|(own, _)| own));
        let mut listed_to = String::new();
        for requests in 0.. {
            let mut ahead = unknown.range(listed_to.clone()..).map(|(key, _)| key);
            let Some(mut before_next) = ahead.next().cloned() else { break };
            // Stop if the requests so far have found too few wanted objects, or too few remain for
            // another LIST request to be cheaper than HEAD requests.
            let has_paid = requests < TRIAL_LISTS + stamps.found.len() / OBJECTS_PER_LIST;
            if !has_paid || ahead.nth(OBJECTS_PER_LIST).is_none() {
                break;
            }
            // LIST starts after a given key. Dropping the last character of the next wanted key
            // gives a key that sorts shortly before it.
            before_next.pop();
            let from = ListFrom::AfterKey(before_next.max(listed_to));
            // The node may be allowed to read the objects, but not to list them.
            let Ok(page) = self.client.list(self.bucket(), &prefix, &from, KEYS_PER_LIST) else {
                break;
            };
            let Some(last) = page.objects.last() else { break };
            listed_to = last.key.clone();
            for object in page.objects {
                if let Some(file) = unknown.remove(&object.key) {
                    let found = (stamp(object.bytes, &object.etag), ChangeTime::default());
                    stamps.found.insert(file.clone(), found);
                }
            }
        }
        stamps
    }
}
