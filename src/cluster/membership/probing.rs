//! Executes the failure detector's actions: pings, indirect probes and TCP probes.
//!
//! In an indirect probe, helpers ping the target for this node. They are chosen round-robin from
//! the target's nearest responsive ring predecessors.

use std::net::SocketAddr;

use dlc_messages::membership::{MembershipReply, MembershipRequest, Message};
use dlc_types::{MemberState, NodeId, ServerId, Time};

use crate::detector::Action;
use crate::{ExchangeError, ExchangePurpose, Membership, config};

impl Membership {
    /// Advances the probes that are due, and executes the resulting actions.
    pub(super) fn run_detector(&mut self, now: Time) {
        // Two of the members are this node and the probe's target.
        let has_other_members = self.members.alive_count() > 2;
        self.detector.handle_timeout(now, has_other_members);
        self.run_probe_actions(now);
    }

    pub(super) fn run_probe_actions(&mut self, now: Time) {
        for action in self.detector.take_actions() {
            match action {
                Action::Ping { target, sequence } => self.ping(&target, sequence),
                Action::RequestIndirectProbes { target, sequence, round, connect } => {
                    self.request_indirect_probes(now, &target, sequence, round, connect)
                }
                Action::Connect { target, sequence } => self.probe_over_tcp(now, target, sequence),
                Action::ProbeFailed { target, failure, accuse } => {
                    self.handle_probe_failure(now, &target, failure, accuse)
                }
                Action::RelayAck { requester, addr, sequence, target } => {
                    let message = Message::IndirectAck { sequence, target };
                    self.transmit(addr, Some(&requester), message, Vec::new());
                }
            }
        }
    }

    /// Asks some of the ring predecessors of `target` to probe it. `round` rotates through them. If
    /// `connect` is set, they also try TCP immediately.
    fn request_indirect_probes(
        &mut self,
        now: Time,
        target: &NodeId,
        sequence: u64,
        round: u32,
        connect: bool,
    ) {
        let candidates: Vec<(NodeId, SocketAddr)> = self
            .members
            .successors_of(target)
            .rev()
            .filter(|member| member.state == MemberState::Alive && member.node != self.me.node)
            .filter(|member| !self.detector.is_unresponsive(now, &member.node))
            .take(config::HELPER_CANDIDATES)
            .map(|member| (member.node.clone(), member.addr))
            .collect();
        if candidates.is_empty() {
            // No helper is available, so send another direct ping instead.
            self.ping(target, sequence);
        }
        let count = config::HELPERS.min(candidates.len());
        for offset in 0..count {
            let (helper, addr) =
                candidates[(round as usize * count + offset) % candidates.len()].clone();
            let message = Message::PingReq { sequence, target: target.clone(), connect };
            self.transmit(addr, Some(&helper), message, Vec::new());
        }
    }

    fn probe_over_tcp(&mut self, now: Time, target: ServerId, sequence: u64) {
        let Some(member) = self.members.live(&target.node) else {
            return;
        };
        let addr = member.addr;
        let request = MembershipRequest::Probe {
            target: target.clone(),
            joined: member.joined,
            is_new: false,
        };
        let purpose = ExchangePurpose::Probe { target, sequence };
        self.start_exchange(now, addr, request, purpose);
    }

    /// Handles the result of a TCP probe.
    pub(super) fn handle_probe_result(
        &mut self,
        now: Time,
        addr: SocketAddr,
        target: &ServerId,
        sequence: u64,
        result: Result<MembershipReply, ExchangeError>,
    ) {
        match result {
            Ok(MembershipReply::Present { digest, .. }) => {
                self.detector.record_heard(now, &target.node);
                self.detector.handle_ack(now, target, sequence);
                // This lets the two member lists converge even if no datagrams get through.
                if let Some(member) = self.members.live(&target.node).cloned() {
                    self.compare_digest(now, addr, &member, digest);
                }
            }
            // Any other reply means that the target no longer runs at this address.
            Ok(_) | Err(ExchangeError::Refused) => {
                self.detector.handle_refusal(now, target, sequence);
            }
            Err(ExchangeError::Unreachable) => {
                self.detector.handle_broken_connection(now, target, sequence);
            }
            // The probe's own deadline decides when silence becomes a failure.
            Err(ExchangeError::TimedOut) => {}
        }
        self.run_probe_actions(now);
    }
}
