//! Ejection of backends, for one client and for all.

use std::ops::Range;

use super::*;

const NEIGHBOUR: &str = "10.42.1.6";
const NEWCOMER: &str = "10.42.1.7";

fn two_backends() -> Host {
    Host::new(&TWO, &FrontendOptions { retries: 0, ..with(BalancingAlgorithm::RoundRobin) })
}

/// Connects once from each port, and counts the connects that each backend gets. Those in `refusing` answer with a reset.
fn spread(host: &mut Host, client: &str, ports: Range<u16>, refusing: &[&str]) -> [usize; 2] {
    let mut counts = [0; 2];
    for port in ports {
        let mut syn = segment(client, port, VIP, 80, SYN, 1000, 0, 0);
        assert_eq!(host.forward(&mut syn), ForwardOutcome::Translated);
        let backend = ends(&syn).1;
        assert!(matches!(host.world.out(&mut syn), Verdict::Forward(_)));
        let index = TWO.iter().position(|it| at(it) == backend).expect("one of the backends");
        counts[index] += 1;
        let flags = if refusing.contains(&TWO[index]) { RST | ACK } else { SYN | ACK };
        let mut answer = segment(&backend.ip().to_string(), backend.port(), client, port, flags, 5000, 1001, 0);
        assert_eq!(host.world.from(H2, &mut answer), Verdict::Deliver);
        host.backward(&mut answer);
    }
    counts
}

#[test]
fn denied_client_ejects_no_backend_for_its_neighbour() {
    let mut host = two_backends();
    // The client has been answered before, as when a rule is new.
    assert_eq!(spread(&mut host, CLIENT, 1000..1002, &[]), [1, 1]);
    spread(&mut host, CLIENT, 1010..1030, &TWO);
    assert_eq!(spread(&mut host, NEIGHBOUR, 2000..2040, &[]), [20, 20]);
}

#[test]
fn several_clients_that_were_never_answered_eject_no_backend_for_others() {
    let mut host = two_backends();
    spread(&mut host, CLIENT, 1000..1010, &TWO);
    spread(&mut host, NEIGHBOUR, 2000..2010, &TWO);
    assert_eq!(spread(&mut host, NEWCOMER, 3000..3040, &[]), [20, 20]);
}

#[test]
fn backend_that_stops_answering_several_clients_is_ejected_for_all() {
    let mut host = two_backends();
    assert_eq!(spread(&mut host, CLIENT, 1000..1002, &[]), [1, 1]);
    assert_eq!(spread(&mut host, CLIENT, 1010..1014, &TWO[..1]), [2, 2]);
    assert_eq!(spread(&mut host, NEIGHBOUR, 2000..2002, &TWO[..1]), [1, 1]);
    assert_eq!(spread(&mut host, NEWCOMER, 3000..3010, &[]), [0, 10]);
}
