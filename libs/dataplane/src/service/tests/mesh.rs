//! Connections through the mesh's proxy, with translation and filter in the order of a worker.

use overlay_routing::fib::Fib;
use overlay_wire::icmp::tcp_reset;
use overlay_wire::mesh::{MeshSide, PROXY_PORT, ticket_ranges};

use super::*;
use crate::policy::FlowTuple;
use crate::slots::{FlowSlot, SharedSlots};
use crate::tables::OwnerLocation;

const PROXY: &str = "10.42.1.9";
/// An instance on this host.
const HERE: &str = "10.42.1.6:8080";
const RULE: &str = "allow tcp/8080 from any to 10.42.1.6 http GET";

type Pair = (SocketAddr, SocketAddr);

/// The end of a packet.
#[derive(PartialEq, Debug)]
enum SendOutcome {
    ToPeer(Pair),
    ToDevice(Pair),
    Turned(Pair),
    Lost(DropReason),
}

impl SendOutcome {
    #[track_caller]
    fn ends(self) -> Pair {
        match self {
            Self::ToPeer(ends) | Self::ToDevice(ends) => ends,
            other => panic!("{other:?}"),
        }
    }
}

fn proxy(port: u16) -> SocketAddr {
    SocketAddr::new(ip(PROXY), port)
}

fn mesh() -> MeshTable {
    let frontend = Arc::new(MeshFrontend { is_open: true, targets: [(7, at(TWO[1]))].into() });
    let entrances = [(at("10.96.0.1:80"), frontend)].into();
    MeshTable { serving: vec![ip(PROXY)], proxies: vec![ip(PROXY)], entrances, ..MeshTable::default() }
}

impl Host {
    fn meshed(rules: &str, mesh: MeshTable) -> Self {
        let mut host = Self::new(&TWO[..1], &FrontendOptions::default());
        let owners =
            [(prefix("10.42.1.0/24"), OwnerLocation::Local), (prefix("10.42.2.0/24"), OwnerLocation::Peer(H2))];
        host.world.tables.owners =
            Fib::build(owners.into_iter().chain(ticket_ranges().map(|it| (it, OwnerLocation::Local))).collect());
        host.world.tables.proxies = vec![ip(PROXY)];
        host.world.set_policy(rules);
        host.services = host.services.with_mesh(Some(Arc::new(mesh)));
        host
    }

    /// Sends a segment without data. The first byte of a direction is 1001 from the opener, and 5001 to it.
    fn send(&mut self, (src, dst): Pair, flags: u8, is_reply: bool) -> SendOutcome {
        let (seq, ack) = if is_reply { (5001, 1001) } else { (1001, 5001) };
        let (seq, ack) = (seq - u32::from(flags & SYN != 0), if flags & ACK == 0 { 0 } else { ack });
        self.carry(&mut segment(
            &src.ip().to_string(),
            src.port(),
            &dst.ip().to_string(),
            dst.port(),
            flags,
            seq,
            ack,
            0,
        ))
    }

    /// Sends a segment of an open connection.
    fn send_data(&mut self, ends: Pair, seq: u32, ack: u32, len: usize) -> SendOutcome {
        let (src, dst) = ends;
        self.carry(&mut segment(
            &src.ip().to_string(),
            src.port(),
            &dst.ip().to_string(),
            dst.port(),
            ACK,
            seq,
            ack,
            len,
        ))
    }

    /// Lets time pass, and returns the resets of a whole sweep.
    fn sweep_after(&mut self, sweep: &mut UncheckedSweep, pause: Duration) -> Vec<ConnectionResets> {
        self.advance(pause);
        let mut resets = Vec::new();
        while let Some(swept) = sweep.step(&self.translator, self.context(), self.world.now) {
            resets.extend(swept.resets);
            self.advance(Duration::from_micros(100));
        }
        resets
    }

    fn carry(&mut self, bytes: &mut [u8]) -> SendOutcome {
        let (src, dst) = ends(bytes);
        let verdict = if self.world.tables.owner(src.ip()) == Some(OwnerLocation::Peer(H2)) {
            self.world.from(H2, bytes)
        } else {
            let (headers, now) = (Headers::parse(bytes).unwrap(), self.world.now);
            let translate =
                if self.services.is_virtual(dst.ip()) { NatTranslator::forward } else { NatTranslator::direct };
            match translate(&self.translator, self.context(), &headers, bytes, ChecksumState::Complete, now) {
                ForwardOutcome::Refused(reason) | ForwardOutcome::Dropped(reason) => return SendOutcome::Lost(reason),
                _ => self.world.out(bytes),
            }
        };
        if verdict != Verdict::Deliver {
            return verdict.drop_reason().map_or_else(|| SendOutcome::ToPeer(ends(bytes)), SendOutcome::Lost);
        }
        let headers = Headers::parse(bytes).unwrap();
        let inward = self.translator.inward(self.context(), &headers, bytes, ChecksumState::Complete, self.world.now);
        match if inward == BackwardOutcome::Direct { self.backward(bytes) } else { inward } {
            BackwardOutcome::Refused(reason) | BackwardOutcome::Dropped(reason) => SendOutcome::Lost(reason),
            BackwardOutcome::Turned { reset, .. } => SendOutcome::Turned(ends(&reset)),
            _ => (check(bytes), SendOutcome::ToDevice(ends(bytes))).1,
        }
    }

    /// Makes a whole handshake, and returns the ends that its far side sees.
    #[track_caller]
    fn open(&mut self, (src, dst): Pair) -> Pair {
        let seen = self.send((src, dst), SYN, false).ends();
        assert_eq!(self.send((seen.1, seen.0), SYN | ACK, true).ends(), (dst, src));
        assert_eq!(self.send((src, dst), ACK, false).ends(), seen);
        seen
    }

    /// Connects the client to the service, and returns its ticket.
    fn call(&mut self, port: u16) -> IpAddr {
        let (client, instance) = (SocketAddr::new(ip(CLIENT), port), at(TWO[0]));
        assert_eq!(self.send((client, at("10.96.0.1:80")), SYN, false), SendOutcome::ToPeer((client, instance)));
        assert_eq!(self.send((instance, client), SYN | ACK, true), SendOutcome::Turned((client, instance)));
        let (ticket, to) = self.open((client, at("10.96.0.1:80")));
        assert_eq!((MeshSide::of(ticket.ip()), to), (Some(MeshSide::Client), proxy(PROXY_PORT)));
        ticket.ip()
    }
}

#[test]
fn instance_sees_the_client_behind_the_proxy() {
    let mut host = Host::meshed("default members", mesh());
    let ticket = host.call(40_000);
    let (from, to) = host.open((proxy(50_000), (ticket, 7).into()));
    assert_eq!((from.ip(), to), (ip(CLIENT), at(TWO[1])));
    // The next connection needs no instance's answer, until that is too old.
    assert_eq!(host.open((at("10.42.1.5:40001"), at("10.96.0.1:80"))).0.ip(), ticket);
    host.advance(Duration::from_secs(3));
    assert_eq!(host.call(40_002), ticket);
    let frontend = host.services.find(at("10.96.0.1:80"), overlay_wire::packet::protocol::TCP).expect("the service");
    assert_eq!(
        (frontend.algorithm, frontend.has_maglev()),
        (BalancingAlgorithm::Maglev, false),
        "a table takes 128 KiB"
    );
}

#[test]
fn filter_judges_the_client_and_not_the_proxy() {
    let rules = "deny tcp from 10.42.1.5 to 10.42.2.6\nallow tcp from 10.42.1.5 to any\ndefault deny";
    let mut host = Host::meshed(rules, mesh());
    let ticket = host.call(40_000);
    assert_eq!(host.send((proxy(50_000), (ticket, 7).into()), SYN, false), SendOutcome::Lost(DropReason::PolicyDeny));
    let other = (at("10.42.1.7:40000"), at("10.96.0.1:80"));
    assert_eq!(host.send(other, SYN, false), SendOutcome::Lost(DropReason::PolicyDefault));
}

#[test]
fn ticket_serves_only_the_proxy_only_for_its_service_and_only_while_its_client_is_there() {
    let mut host = Host::meshed("default members", mesh());
    let (ticket, no_ticket) = (host.call(40_000), SendOutcome::Lost(DropReason::NoTicket));
    assert_eq!(host.send((at("10.42.1.7:50000"), (ticket, 7).into()), SYN, false), no_ticket);
    assert_eq!(host.send((proxy(50_000), (ticket, 8).into()), SYN, false), no_ticket);
    for side in [MeshSide::Client, MeshSide::Server] {
        assert_eq!(host.send((proxy(50_000), (side.ticket(ticket, 1), 7).into()), SYN, false), no_ticket);
    }
    assert_eq!(
        host.send((at("10.42.2.5:50000"), (ticket, 7).into()), SYN, false),
        SendOutcome::Lost(DropReason::Martian)
    );
    let held = (proxy(50_001), (ticket, 7).into());
    host.open(held);
    host.translator.end_tickets_of(&[ip(CLIENT)]);
    assert_eq!(host.send((proxy(50_002), (ticket, 7).into()), SYN, false), no_ticket);
    assert_eq!(host.send(held, ACK, false), SendOutcome::Lost(DropReason::TcpNoFlow));
}

#[test]
fn connection_under_a_rule_about_requests_passes_the_proxy_on_every_way_in() {
    let mut host = Host::meshed(&format!("{RULE}\ndefault open"), mesh());
    let clients = [("10.42.2.5", "10.42.2.5"), (CLIENT, CLIENT), ("198.51.100.7", "198.51.100.7"), ("10.42.1.1", MASK)];
    for (port, (client, shown)) in (50_000..).zip(clients) {
        let (ticket, to) = host.open(((ip(client), 40_000).into(), at(HERE)));
        let told = host.translator.ticket(ticket.ip()).unwrap();
        assert_eq!((told.client, told.called, to), (ip(client), at(HERE), proxy(PROXY_PORT)));
        let (from, to) = host.open((proxy(port), (ticket.ip(), 22).into()));
        assert_eq!((from.ip(), to), (ip(shown), at(HERE)), "the ticket's port chooses nothing");
    }
    let other_port = (at("10.42.2.5:40000"), at("10.42.1.6:8081"));
    assert_eq!(host.open(other_port), other_port);
    let as_client = (at(HERE), at("10.42.2.5:80"));
    assert_eq!(host.open(as_client), as_client);
}

#[test]
fn nothing_passes_unchecked_unless_the_rule_is_on_audit() {
    let (old, new) = ((at("10.42.2.5:40000"), at(HERE)), (at("10.42.2.5:40001"), at(HERE)));
    let mut host = Host::meshed("default members", MeshTable { serving: Vec::new(), ..mesh() });
    host.open(old);
    host.world.set_policy(&format!("{RULE} audit"));
    assert_eq!(
        (host.send(old, ACK, false), host.send(new, SYN, false)),
        (SendOutcome::ToDevice(old), SendOutcome::ToDevice(new))
    );
    host.world.set_policy(RULE);
    assert_eq!(host.send_data(old, 1001, 5001, 1), SendOutcome::Lost(DropReason::MeshBypass));
    assert_eq!(host.send(new, SYN, false), SendOutcome::Lost(DropReason::MeshDown));
    assert_eq!(
        host.send((at("10.42.1.5:40000"), at("10.96.0.1:80")), SYN, false),
        SendOutcome::Lost(DropReason::MeshDown)
    );
    let tuple =
        FlowTuple { src: old.0.ip(), dst: old.1.ip(), protocol: protocol::TCP, src_port: 40_000, dst_port: 8080 };
    host.services = ServiceTable::default();
    assert_eq!(
        host.translator.hand_over(
            host.context(),
            &tuple,
            &SharedSlots::new(Arc::new(vec![FlowSlot::default()])),
            0,
            host.world.now
        ),
        None
    );
    assert_eq!(host.send(new, SYN, false), SendOutcome::Lost(DropReason::MeshDown));
}

#[test]
fn tickets_survive_a_restart_and_a_take_over_with_their_flows() {
    let mut host = Host::meshed(&format!("{RULE}\ndefault members"), mesh());
    let (ticket, inbound) = (host.call(40_000), (at("10.42.2.5:40000"), at(HERE)));
    let seen = host.open(inbound);
    let (now, start) = (host.world.now, host.world.now - Duration::from_secs(1000));
    let [restarted, successor] = [(); 2].map(|()| NatTranslator::new(16_000, [3; 16], start));
    assert_eq!(restarted.restore(&host.translator.save(now), now), 2);
    host.translator.begin_copy();
    host.translator.take_changes(now, &mut |changes| assert_eq!(successor.apply_changes(changes, now), 0));
    for (port, translator) in [(50_000, restarted), (50_002, successor)] {
        host.translator = translator;
        assert_eq!(host.send(inbound, ACK, false), SendOutcome::ToDevice(seen));
        assert_eq!(host.open((proxy(port), (ticket, 7).into())).0.ip(), ip(CLIENT));
        assert_eq!(host.open((proxy(port + 1), (seen.0.ip(), 8080).into())).0.ip(), inbound.0.ip());
    }
}

#[test]
fn proxy_cannot_act_on_the_server_side_for_a_client_that_is_denied_now() {
    let mut host = Host::meshed(RULE, mesh());
    let ticket = (host.open((at("10.42.2.5:40000"), at(HERE))).0.ip(), 8080).into();
    host.open((proxy(50_000), ticket));
    host.world.set_policy(&format!("deny tcp from 10.42.2.5 to any\n{RULE}"));
    assert_eq!(host.send((proxy(50_000), ticket), ACK, false), SendOutcome::Lost(DropReason::PolicyRevoked));
    assert_eq!(host.send((proxy(50_001), ticket), SYN, false), SendOutcome::Lost(DropReason::PolicyRevoked));
}

#[test]
fn client_that_the_service_address_hides_is_checked_as_itself() {
    let mut host = Host::meshed("allow tcp/8080 from 10.42.1.5 to any http GET", mesh());
    host.bridged = Some(prefix("10.42.1.0/28"));
    host.serve(&[HERE], &FrontendOptions::default(), &[], 2);
    host.services = host.services.with_mesh(Some(Arc::new(MeshTable { entrances: [].into(), ..mesh() })));
    let (ticket, to) = host.open((at("10.42.1.5:40000"), at("10.96.0.1:80")));
    assert_eq!((host.translator.ticket(ticket.ip()).map(|it| it.client), to), (Some(ip(CLIENT)), proxy(PROXY_PORT)));
}

#[test]
fn client_that_an_instance_on_the_host_does_not_see_is_a_hidden_call() {
    for (backend, is_hidden) in [("10.42.1.1:8080", true), (HERE, false)] {
        let mut host = Host::new(&[backend], &FrontendOptions::default());
        host.open((at("10.42.1.5:40000"), at("10.96.0.1:80")));

        let calls = host.translator.hidden_calls(&host.world.tables, &host.services, Duration::MAX, host.world.now);
        let call = FlowTuple::between(6, at("10.42.1.5:0"), at(backend));
        assert_eq!(Vec::from_iter(calls), Vec::from_iter(is_hidden.then_some(call)));
    }
}

#[test]
fn hidden_client_keeps_its_ticket_across_a_restart_and_a_take_over() {
    let mut host = Host::meshed("allow tcp/8080 from 10.42.1.5 to any http GET", mesh());
    host.bridged = Some(prefix("10.42.1.0/28"));
    host.serve(&[HERE], &FrontendOptions::default(), &[], 2);
    host.services = host.services.with_mesh(Some(Arc::new(MeshTable { entrances: [].into(), ..mesh() })));
    let calls: Vec<Pair> = (40_000..40_040)
        .map(|port| (SocketAddr::new(ip(CLIENT), port), at(if port % 4 == 0 { HERE } else { "10.96.0.1:80" })))
        .collect();
    let seen: Vec<Pair> = calls.iter().map(|call| host.open(*call)).collect();
    let ticket = seen[0].0.ip();
    assert!(seen.iter().all(|(from, _)| from.ip() == ticket), "direct and hidden calls share the ticket");

    let (now, start) = (host.world.now, host.world.now - Duration::from_secs(1000));
    let [restarted, successor] = [(); 2].map(|()| NatTranslator::new(16_000, [3; 16], start));
    // The slots of a busy table are in no order, so a flow may come before the one that hides its client.
    let mut saved = host.translator.save(now);
    saved.reverse();
    assert_eq!(restarted.restore(&saved, now), saved.len());
    let mut round = Vec::new();
    host.translator.begin_copy();
    host.translator.take_changes(now, &mut |changes| round.extend_from_slice(changes));
    let round: Vec<u8> = round.rchunks(round.len() / saved.len()).flatten().copied().collect();
    assert_eq!(successor.apply_changes(&round, now), 0);

    for translator in [restarted, successor] {
        host.translator = translator;
        assert_eq!(host.translator.ticket(ticket).map(|it| it.client), Some(ip(CLIENT)));
        for (call, seen) in calls.iter().zip(&seen) {
            assert_eq!(host.send(*call, ACK, false), SendOutcome::ToDevice(*seen));
        }
    }
}

#[test]
fn older_connection_finishes_its_response_and_is_then_closed() {
    let client = at("10.42.2.5:40000");
    let forth = (client, at(HERE));
    let back = (at(HERE), client);
    let mut sweep = UncheckedSweep::default();
    let mut host = Host::meshed("default members", mesh());
    host.open(forth);
    host.send_data(forth, 1001, 5001, 100);
    host.send_data(back, 5001, 1101, 0);

    host.world.set_policy(RULE);
    assert_eq!(host.sweep_after(&mut sweep, Duration::from_secs(60)), [], "the client waits");

    host.send_data(back, 5001, 1101, 100);
    assert_eq!(host.sweep_after(&mut sweep, Duration::from_secs(2)), [], "the response may be lost");

    assert_eq!(host.send_data(forth, 1101, 5101, 0), SendOutcome::ToDevice(forth));
    let resets =
        ConnectionResets { to_client: tcp_reset(at(HERE), client, 5101), to_server: tcp_reset(client, at(HERE), 1101) };
    assert_eq!(host.sweep_after(&mut sweep, Duration::from_millis(300)), [resets]);
}

#[test]
fn sweep_spares_connections_that_are_audited_checked_or_not_covered() {
    let pause = Duration::from_secs(2);
    let mut sweep = UncheckedSweep::default();
    let mut host = Host::meshed("default members", mesh());
    host.open((at("10.42.2.5:40000"), at(HERE)));
    host.open((at("10.42.2.5:40001"), at("10.42.1.6:8081")));

    host.world.set_policy(&format!("{RULE} audit"));
    host.open((at("10.42.2.5:40002"), at(HERE)));
    assert_eq!(host.sweep_after(&mut sweep, pause), []);

    host.world.set_policy(RULE);
    let closed: Vec<Pair> = host.sweep_after(&mut sweep, pause).iter().map(|resets| ends(&resets.to_server)).collect();
    assert_eq!(closed, [(at("10.42.2.5:40000"), at(HERE))]);
}

#[test]
fn request_on_an_untracked_connection_is_reset_only_under_a_rule() {
    let request = || segment("10.42.1.1", 40_000, "10.42.1.6", 8080, ACK, 1001, 5001, 100);
    let mut host = Host::meshed("default members", mesh());
    host.advance(Duration::from_secs(100));
    assert_eq!(host.world.out(&mut request()), Verdict::Drop(DropReason::TcpNoFlow));

    host.world.set_policy(RULE);
    assert_eq!(host.world.out(&mut request()), Verdict::DropWithReply(DropReason::TcpNoFlow));
}

#[test]
fn syn_that_is_repeated_after_its_answer_keeps_its_leg() {
    let mut host = Host::meshed(RULE, mesh());
    let called = (at("10.42.2.5:40000"), at(HERE));
    let (ticket, proxy) = host.send(called, SYN, false).ends();
    host.send((proxy, ticket), SYN | ACK, true).ends();

    assert_eq!(host.send(called, SYN, false).ends(), (ticket, proxy));

    let another = &mut segment("10.42.2.5", 40_000, "10.42.1.6", 8080, SYN, 900_000, 0, 0);
    assert_ne!(host.carry(another).ends(), (ticket, proxy));
}
