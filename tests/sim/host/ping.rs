//! Drivers of the membership state machines: a node's ping thread, and the introducer.

use std::net::SocketAddr;
use std::sync::Arc;

use dlc_membership::Output;
use dlc_node::io::NodeEvent;
use dlc_protocol::membership::{Datagram, MembershipRequest};
use dlc_protocol::types::View;
use dlc_protocol::{decode_datagram, encode_datagram};
use dlc_transport::secure::Opened;

use super::{Action, Channel, HostId, Life, MembershipHandler, PingInput, Running, Sim};

impl Sim {
    pub fn wake_ping(&mut self, id: HostId) {
        let (global, now) = (self.now, self.hosts[id].clock.local(self.now));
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
            PingInput::Entered(cluster) => membership.handle_entered(now, cluster),
            PingInput::Leave => membership.handle_leave(now),
            PingInput::Condition(own) => membership.handle_condition(now, own),
            PingInput::Request(request, handler) => {
                let reply = membership.handle_request(now, request);
                handler(self, reply);
            }
            PingInput::Exchanged(id, result) => membership.handle_exchanged(now, id, result),
            PingInput::Closed(node) => membership.handle_connection_closed(now, &node),
        }
        self.drain_ping(id);
    }

    /// Delivers a datagram to a node or an introducer.
    pub fn handle_datagram(&mut self, id: HostId, from: HostId, bytes: &[u8]) {
        let now = self.hosts[id].clock.local(self.now);
        let addr = self.hosts[from].addr;
        let opened = self.hosts[id].sessions.open(now, addr, bytes);
        self.send_datagrams(id);
        let Opened::Message(message) = opened else {
            return;
        };
        let datagram = match decode_datagram(&message) {
            Ok(datagram) => datagram,
            Err(error) => {
                let what = format!("node-{id} cannot decode a datagram from node-{from}: {error}");
                return self.violate("wire", what);
            }
        };
        self.trace.bytes(&message);
        self.trace.note(self.now, id, "datagram", || format!("from node-{from} {datagram:?}"));
        match &mut self.hosts[id].running {
            Running::Nothing => {}
            Running::Node(process) => {
                process.membership.handle_datagram(now, addr, datagram);
                self.drain_ping(id);
            }
            Running::Introducer(core) => {
                core.handle_datagram(now, addr, datagram);
                while let Running::Introducer(core) = &mut self.hosts[id].running
                    && let Some((to, datagram)) = core.poll_output()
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
                    if let Some(view) = process.map(|it| it.membership.view().clone()) {
                        self.publish_view(id, view);
                    }
                }
                Output::Enter { cluster, begins } => {
                    let input = NodeEvent::Enter { cluster, begins };
                    self.hop_to_node(id, Channel::PingToNode, input);
                }
                Output::Joined { member, cluster } => {
                    self.watchers.joined(self.now, id);
                    let input = NodeEvent::Joined { member, cluster };
                    self.hop_to_node(id, Channel::PingToNode, input);
                }
                Output::JoinRefused { reason } => {
                    let input = NodeEvent::JoinRefused(reason.to_string());
                    self.hop_to_node(id, Channel::PingToNode, input);
                }
                Output::Left => {
                    self.hop_to_node(id, Channel::PingToNode, NodeEvent::Left);
                }
                Output::Evicted { reason } => {
                    self.violate("P2", format!("node-{id} was evicted: {reason}"));
                }
                Output::Incarnation(incarnation) => {
                    self.change_identity(id, |it| it.incarnation = it.incarnation.max(incarnation));
                }
            }
        }
        let Some(process) = self.hosts[id].process() else {
            return;
        };
        let due = process.membership.poll_timeout();
        if let Some(at) = self.next_timer(id, due, process.ping_timer) {
            self.hosts[id].process_mut().expect("node is running").ping_timer = Some(at);
            let life = self.life(id);
            self.schedule(at, Some(life), Action::WakePing);
        }
    }

    fn publish_view(&mut self, id: HostId, view: View) {
        self.trace.note(self.now, id, "view", || {
            let members = view.members.values();
            let names: Vec<String> =
                members.map(|m| format!("{}#{}{:?}", m.node, m.incarnation.0, m.state)).collect();
            names.join(" ")
        });
        self.watch_view(id, &view);
        if view.members.len() > 1 {
            let members = view.members.values().map(|member| member.addr).collect();
            self.change_identity(id, |it| it.members = members);
        }
        self.update_peers(id, &view);
        let Some(process) = self.hosts[id].process_mut() else {
            return;
        };
        // If an older view is still in flight, this one replaces it.
        if process.view_slot.replace(view).is_none() {
            let (at, life) = (self.arrival(id, Channel::PingToNode), self.life(id));
            self.schedule(at, Some(life), Action::ViewReady);
        }
    }

    fn transmit(&mut self, from: HostId, to: SocketAddr, datagram: &Datagram) {
        let message = match encode_datagram(datagram) {
            Ok(message) => message,
            Err(error) => {
                let what = format!("node-{from} cannot encode {datagram:?}: {error}");
                return self.violate("wire", what);
            }
        };
        let host = &mut self.hosts[from];
        host.sessions.send(host.clock.local(self.now), to, message);
        self.send_datagrams(from);
    }

    fn send_datagrams(&mut self, from: HostId) {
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
            let life = self.life(to);
            let action = Action::Datagram(from, bytes.clone());
            self.schedule(self.now + delay, Some(life), action);
        }
    }

    /// Delivers a TCP request from host `from` to a node or an introducer.
    pub fn ask_membership(
        &mut self,
        from: HostId,
        life: Life,
        request: MembershipRequest,
        handler: MembershipHandler,
    ) {
        let now = self.hosts[life.0].clock.local(self.now);
        let is_local = self.hosts[from].addr.ip() == self.hosts[life.0].addr.ip();
        match &mut self.hosts[life.0].running {
            Running::Nothing => {}
            Running::Node(_) => self.tell_ping(life, PingInput::Request(request, handler)),
            Running::Introducer(core) => {
                let reply = core.handle_request(now, request, is_local);
                handler(self, reply);
            }
        }
    }
}
