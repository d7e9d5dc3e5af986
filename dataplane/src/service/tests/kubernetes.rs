//! What the Services of Kubernetes need of the translator.

use super::*;
use crate::policy::Node;
use crate::service::Unlisted;

#[test]
fn connection_outlives_an_unlisted_backend_only_where_its_service_says_so() {
    for (unlisted, expected) in
        [(Unlisted::Keep, Way::Translated), (Unlisted::Reset, Way::Refused(DropReason::BackendGone))]
    {
        let options = FrontendOptions { unlisted, ..FrontendOptions::default() };
        let mut host = Host::new(&TWO[..1], &options);
        let backend = host.connect(1000);
        host.answer(backend, 1000, SYN | ACK);
        host.connect(1001);
        host.serve(&TWO[1..], &options, &[], 2);
        assert_eq!(host.forward(&mut segment(CLIENT, 1000, VIP, 80, ACK, 1001, 5001, 9)), expected);
        assert_eq!(host.connect(1001), at(TWO[1]), "a connect that was not answered moves on");
    }
}

#[test]
fn client_is_masked_where_the_kernel_would_drop_its_packet_or_bypass_the_answer() {
    let source = |client: &str, backend: &str| {
        let mut host = Host::new(&[backend], &FrontendOptions::default());
        let node = Node { pods: vec![prefix("10.42.1.0/24")], addresses: vec![ip("192.0.2.1")] };
        host.world.tables.policy = host.world.tables.policy.clone().with_node(Some(node));
        let mut syn = segment(client, 1000, VIP, 80, SYN, 1000, 0, 0);
        assert_eq!(host.forward(&mut syn), Way::Translated);
        let (seen, backend) = ends(&syn);
        assert_eq!(host.translator.vip_of(protocol::TCP, seen, backend, host.world.now), Some(at("10.96.0.1:80")));
        seen.ip().to_string()
    };
    assert_eq!([source(CLIENT, "192.0.2.1:6443"), source(CLIENT, "192.0.2.9:6443")], [MASK, CLIENT]);
    assert_eq!([source("10.42.1.1", "192.0.2.9:6443"), source("10.42.1.1", TWO[0])], [MASK, "10.42.1.1"]);
}
