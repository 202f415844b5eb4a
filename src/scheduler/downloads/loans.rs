//! The URLs of one job that one node downloads or holds.

use std::collections::BTreeMap;
use std::sync::Arc;

use dlc_protocol::downloads::DownloadOrder;
use dlc_protocol::types::{NodeId, Time};

use super::queue::{Route, UrlInput, UrlQueue};

/// A node has at most this many URLs of a job.
const LOANS_MAX: usize = 4_096;
/// At most this many of them wait for one host, so a slow host leaves room for the others.
const PENDING_PER_HOST_MAX: usize = 96;
/// A node gets no more while this many wait for its model.
const SETTLED_MAX: usize = 512;
/// Keeps an order with the longest URLs within a frame.
const URLS_PER_ORDER_MAX: usize = 256;

#[derive(Clone, Debug)]
pub(super) struct Loan {
    pub(super) input: UrlInput,
    pub(super) is_settled: bool,
}

/// The leader's record of one node's downloads.
#[derive(Clone, Debug, Default)]
pub(super) struct Borrower {
    pub(super) loans: BTreeMap<u32, Loan>,
    /// It is sent again until its report arrives.
    pub(super) unanswered: Option<DownloadOrder>,
    pub(super) next_order_at: Time,
    /// The number of inputs in the last order.
    pub(super) ordered: usize,
    /// When the node could last run the job, or was first seen.
    pub(super) ready_at: Time,
    /// Whether it has ever settled a URL, and so has a route to some host.
    pub(super) is_connected: bool,
    /// See [`DownloadReport::delay`](dlc_protocol::downloads::DownloadReport::delay).
    pub(super) delay: Option<String>,
}

impl Borrower {
    /// Takes the oldest URLs for which `node`, one of `candidates`, has room, and returns them.
    pub(super) fn borrow(
        &mut self,
        queue: &mut UrlQueue,
        node: &NodeId,
        candidates: &[NodeId],
    ) -> Vec<(u32, Arc<str>)> {
        let mut pending: BTreeMap<Arc<str>, usize> = BTreeMap::new();
        for loan in self.loans.values().filter(|loan| !loan.is_settled) {
            *pending.entry(loan.input.route.host.clone()).or_default() += 1;
        }
        if self.loans.len() - pending.values().sum::<usize>() >= SETTLED_MAX {
            return Vec::new();
        }
        let fair_share = queue.len().div_ceil(candidates.len());
        let count = fair_share.min(URLS_PER_ORDER_MAX).min(LOANS_MAX - self.loans.len());
        let mut urls = Vec::new();
        let mut from = 0;
        while urls.len() < count {
            let is_open = |route: &Route| {
                pending.get(&route.host).is_none_or(|count| *count < PENDING_PER_HOST_MAX)
                    && route.suits(node, candidates)
            };
            let Some(input) = queue.pop(from, is_open) else { break };
            from = input.index;
            *pending.entry(input.route.host.clone()).or_default() += 1;
            urls.push((input.index, input.url.clone()));
            self.loans.insert(input.index, Loan { input, is_settled: false });
        }
        urls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_that_is_sorted_by_host_keeps_all_hosts_busy() {
        let mut queue = UrlQueue::default();
        for index in 0..10_000 {
            queue.push(UrlInput::new(index, format!("http://{}/{index}", index / 5_000).into()));
        }
        let nodes = [NodeId::new("a").unwrap()];
        let mut borrow = |borrower: &mut Borrower| {
            let urls = borrower.borrow(&mut queue, &nodes[0], &nodes);
            Vec::from_iter(urls.into_iter().map(|(index, _)| index))
        };
        let mut borrower = Borrower::default();
        assert_eq!(borrow(&mut borrower), Vec::from_iter((0..96).chain(5_000..5_096)));
        borrower.loans.get_mut(&5_007).unwrap().is_settled = true;
        assert_eq!(borrow(&mut borrower), [5_096]);
    }
}
