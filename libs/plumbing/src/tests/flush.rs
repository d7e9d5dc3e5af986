//! The paths of a host whose ruleset has been flushed.

use overlay_dataplane::HostPolicy;

use super::host::{on_host, sh};
use super::namespaces::{Namespace, attach};
use crate::Plumber;
use crate::plumber::ReconcileScope;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn refused_calls_to_a_guarded_port_lead_into_the_daemon_and_allowed_ones_do_not() {
    on_host(|config| async move {
        let rules = "allow tcp/80-81 from 10.42.2.4 to any http GET\nreject tcp/80 from any to any".parse().unwrap();
        let policy = HostPolicy::new(&rules, &|_: &str| None, &config.own_prefixes);
        let mut plumber = Plumber::open(config).unwrap();
        plumber.set_host_policy(&policy);
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let server = Namespace::new("server");
        let lease = attach(&mut plumber, &server, "server").await;

        sh("nft flush ruleset");

        for address in &lease.addresses {
            let route = |port: u16| sh(&format!("ip route get {address} ipproto tcp dport {port}"));
            assert!(route(80).contains("dev overlay0"), "{}", route(80));
            assert!(route(81).contains(&lease.host_ifname), "{}", route(81));
        }
    });
}
