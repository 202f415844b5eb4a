//! The URLs that no node is downloading, ordered so that a busy host can be skipped in one step.

use std::collections::BTreeMap;
use std::sync::Arc;

use dlc_protocol::address::authority;
use dlc_protocol::types::NodeId;

/// Why a URL was taken from a node. The later variant weighs more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Setback {
    /// The node has downloaded it, but has not made a row of it.
    NoRow,
    /// The node cannot reach its host, or lacks its decoder.
    NoAccess,
}

/// What decides which nodes may take a URL.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Route {
    pub(super) host: Arc<str>,
    pub(super) setbacks: BTreeMap<NodeId, Setback>,
}

impl Route {
    /// Returns whether none of `candidates` has better prospects than `node`.
    pub(super) fn suits(&self, node: &NodeId, candidates: &[NodeId]) -> bool {
        let own = self.setbacks.get(node);
        own.is_none() || candidates.iter().all(|other| own <= self.setbacks.get(other))
    }
}

/// An input that is a URL.
#[derive(Clone, Debug)]
pub(super) struct UrlInput {
    pub(super) index: u32,
    pub(super) url: Arc<str>,
    pub(super) route: Route,
}

impl UrlInput {
    pub(super) fn new(index: u32, url: Arc<str>) -> UrlInput {
        let route = Route { host: authority(&url).into(), setbacks: BTreeMap::new() };
        UrlInput { index, url, route }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct UrlQueue {
    by_route: BTreeMap<Route, BTreeMap<u32, Arc<str>>>,
    /// Each route, by the index of its first input.
    heads: BTreeMap<u32, Route>,
    len: usize,
}

impl UrlQueue {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn push(&mut self, UrlInput { index, url, route }: UrlInput) {
        let urls = self.by_route.entry(route.clone()).or_default();
        let head = urls.keys().next().copied().unwrap_or(index);
        urls.insert(index, url);
        self.heads.remove(&head);
        self.heads.insert(head.min(index), route);
        self.len += 1;
    }

    /// Removes the first input, from the index `from` on, whose route `is_open`.
    pub(super) fn pop(&mut self, from: u32, is_open: impl Fn(&Route) -> bool) -> Option<UrlInput> {
        let (_, route) = self.heads.extract_if(from.., |_, route| is_open(route)).next()?;
        let urls = self.by_route.get_mut(&route)?;
        let (index, url) = urls.pop_first()?;
        match urls.keys().next() {
            Some(head) => drop(self.heads.insert(*head, route.clone())),
            None => drop(self.by_route.remove(&route)),
        }
        self.len -= 1;
        Some(UrlInput { index, url, route })
    }
}
