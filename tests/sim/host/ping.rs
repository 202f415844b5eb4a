//! Drivers of the membership state machines: a node's ping thread, and the introducer.

use std::net::SocketAddr;
use std::sync::Arc;

use dlc_membership::Output;
use dlc_messages::membership::{Datagram, MembershipRequest};
use dlc_messages::{decode_datagram, encode_datagram};
use dlc_node::io::NodeEvent;
use dlc_transport::secure::OpenOutcome;
use dlc_types::View;

use super::{Action, BootId, Channel, HostId, HostProcess, MembershipHandler, PingInput, Sim};

impl Sim {
    pub fn wake_ping(&mut self, id: HostId) {
        let global = self.now;
        let now = self.hosts[id].clock.local(self.now);
        let Some(process) = self.hosts[id].process_mut() else {
            return;
        };
        if process.ping_timer.is_some_and(|at| at > global) {
            // Stale timer: an earlier one superseded it and has already scheduled the next.
            return;
        }
        process.ping_timer = None;
        if process.membership.poll_timeout().is_some_and(|at| at <= now) {
            process.membership.handle_timeout(now);
        }
        self.drain_ping(id);
    }

    pub fn handle_ping(&mut self, id: HostId, input: PingInput) {
        let now = self.hosts[id].clock.local(self.now);
        let Some(process) = self.hosts[id].process_mut() else {
            return;
        };
        let membership = &mut process.membership;
        match input {
            PingInput::Join { is_new } => membership.handle_join(now, is_new),
            PingInput::Entered(cluster) => membership.handle_cluster_id_saved(now, cluster),
            PingInput::Leave => membership.handle_leave(now),
            PingInput::Stop => membership.handle_stop(),
            PingInput::Health(health) => membership.handle_health(now, health),
            PingInput::Request(request, handler) => {
                let reply = membership.handle_request(now, request);
                handler(self, reply);
            }
            PingInput::Exchanged(id, result) => membership.handle_exchange_result(now, id, result),
            PingInput::Closed(node) => membership.handle_connection_closed(now, &node),
        }
        self.drain_ping(id);
    }

    /// Delivers a datagram to a node or an introducer.
    pub fn handle_datagram(&mut self, id: HostId, from: HostId, bytes: &[u8]) {
        let now = self.hosts[id].clock.local(self.now);
        let addr = self.hosts[from].addr;
        let opened = self.hosts[id].sessions.open(now, addr, bytes);
        self.flush_datagrams(id);
        let OpenOutcome::Message(message) = opened else {
            if let HostProcess::Introducer(introducer) = &mut self.hosts[id].process {
                introducer.handle_unreadable_datagram(now);
            }
            return;
        };
        let datagram = match decode_datagram(&message) {
            Ok(datagram) => datagram,
            Err(error) => {
                let violation =
                    format!("node-{id} cannot decode a datagram from node-{from}: {error}");
                return self.report_violation("wire", violation);
            }
        };
        self.trace.hash_bytes(&message);
        self.trace
            .host_event(self.now, id, "datagram", || format!("from node-{from} {datagram:?}"));
        match &mut self.hosts[id].process {
            HostProcess::Stopped => {}
            HostProcess::Node(process) => {
                process.membership.handle_datagram(now, addr, datagram);
                self.drain_ping(id);
            }
            HostProcess::Introducer(introducer) => {
                introducer.handle_datagram(now, addr, datagram);
                while let HostProcess::Introducer(introducer) = &mut self.hosts[id].process
                    && let Some((to, datagram)) = introducer.poll_output()
                {
                    self.transmit(id, to, &datagram);
                }
            }
        }
    }

    fn drain_ping(&mut self, id: HostId) {
        while let Some(output) =
            self.hosts[id].process_mut().and_then(|process| process.membership.poll_output())
        {
            match output {
                Output::Transmit { to, datagram } => self.transmit(id, to, &datagram),
                Output::Exchange { id: exchange, to, request } => {
                    self.exchange(id, exchange, to, request);
                }
                Output::ViewChanged => {
                    let process = self.hosts[id].process_mut();
                    if let Some(view) = process.map(|process| process.membership.view().clone()) {
                        self.publish_view(id, view);
                    }
                }
                Output::SaveClusterId { cluster, is_founder: begins } => {
                    let input = NodeEvent::PrepareJoin { cluster, bootstrap: begins };
                    self.send_to_node_thread(id, Channel::PingToNode, input);
                }
                Output::Joined { member, cluster } => {
                    self.checker.on_join(self.now, id);
                    let input = NodeEvent::Joined { member, cluster };
                    self.send_to_node_thread(id, Channel::PingToNode, input);
                }
                Output::JoinRefused { reason } => {
                    let input = NodeEvent::JoinRefused(reason);
                    self.send_to_node_thread(id, Channel::PingToNode, input);
                }
                Output::Left => {
                    self.send_to_node_thread(id, Channel::PingToNode, NodeEvent::Left);
                }
                Output::Evicted { reason } => {
                    self.report_violation("P2", format!("node-{id} was evicted: {reason}"));
                }
                Output::SaveIncarnation(incarnation) => {
                    self.update_identity(id, |identity| {
                        identity.incarnation = identity.incarnation.max(incarnation)
                    });
                }
            }
        }
        let Some(process) = self.hosts[id].process() else {
            return;
        };
        let due = process.membership.poll_timeout();
        if let Some(at) = self.next_timer(id, due, process.ping_timer) {
            self.hosts[id].process_mut().expect("node is running").ping_timer = Some(at);
            let boot = self.boot_id(id);
            self.schedule(at, Some(boot), Action::WakePing);
        }
    }

    fn publish_view(&mut self, id: HostId, view: View) {
        self.trace.host_event(self.now, id, "view", || {
            let members = view.members.values();
            let names: Vec<String> =
                members.map(|m| format!("{}#{}{:?}", m.node, m.incarnation.0, m.state)).collect();
            names.join(" ")
        });
        self.check_view(id, &view);
        if view.members.len() > 1 {
            let members = view.members.values().map(|member| member.addr).collect();
            self.update_identity(id, |identity| identity.members = members);
        }
        self.update_peers(id, &view);
        let Some(process) = self.hosts[id].process_mut() else {
            return;
        };
        // If an older view is still in flight, this one replaces it.
        if process.pending_view.replace(view).is_none() {
            let at = self.next_arrival(id, Channel::PingToNode);
            let boot = self.boot_id(id);
            self.schedule(at, Some(boot), Action::ViewReady);
        }
    }

    fn transmit(&mut self, from: HostId, to: SocketAddr, datagram: &Datagram) {
        let message = match encode_datagram(datagram) {
            Ok(message) => message,
            Err(error) => {
                let violation = format!("node-{from} cannot encode {datagram:?}: {error}");
                return self.report_violation("wire", violation);
            }
        };
        let host = &mut self.hosts[from];
        host.sessions.send(host.clock.local(self.now), to, message);
        self.flush_datagrams(from);
    }

    fn flush_datagrams(&mut self, from: HostId) {
        while let Some((to, bytes)) = self.hosts[from].sessions.poll_output() {
            if let Some(to) = self.host_at(to) {
                self.send_datagram(from, to, bytes.into());
            }
        }
    }

    fn send_datagram(&mut self, from: HostId, to: HostId, bytes: Arc<[u8]>) {
        let delays = self.network.datagram_delays();
        if !self.network.is_open(from, to) {
            return;
        }
        for delay in delays.into_iter().flatten() {
            let boot = self.boot_id(to);
            let action = Action::Datagram(from, bytes.clone());
            self.schedule(self.now + delay, Some(boot), action);
        }
    }

    /// Delivers a TCP request from host `from` to a node or an introducer.
    pub fn deliver_membership_request(
        &mut self,
        from: HostId,
        boot: BootId,
        request: MembershipRequest,
        handler: MembershipHandler,
    ) {
        let now = self.hosts[boot.0].clock.local(self.now);
        let is_local = self.hosts[from].addr.ip() == self.hosts[boot.0].addr.ip();
        match &mut self.hosts[boot.0].process {
            HostProcess::Stopped => {}
            HostProcess::Node(_) => {
                self.notify_ping_thread(boot, PingInput::Request(request, handler))
            }
            HostProcess::Introducer(introducer) => {
                let reply = introducer.handle_request(now, request, is_local);
                handler(self, reply);
            }
        }
    }
}
