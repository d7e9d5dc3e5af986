//! Containers and the proxy that come back, long after their cooldown and after a restart of the daemon.

use std::fs;
use std::net::IpAddr;

use overlay_control::api::{AddressHold, EndpointRequest, PROXY_NAME};
use overlay_wire::gossip::NetworkOptions;

use super::host::on_host;
use crate::plumber::ReconcileScope;
use crate::{Plumber, PlumbingConfig};

fn request(name: &str) -> EndpointRequest {
    EndpointRequest { name: name.into(), interface: "eth0".into(), netns: name.into(), ..EndpointRequest::default() }
}

/// Attaches an endpoint and removes it again. Returns the addresses that it had.
async fn visit(plumber: &mut Plumber, name: &str) -> Vec<IpAddr> {
    let lease = plumber.prepare(&request(name)).await.unwrap();
    plumber.commit(lease.id).unwrap();
    plumber.remove(name).await.unwrap().addresses
}

/// Opens the state as a daemon would that starts years later. Its files lose the keys in `without`.
async fn much_later(config: &PlumbingConfig, without: &[&str]) -> Plumber {
    for file in ["leases", "held"].iter().flat_map(|folder| fs::read_dir(config.state_dir.join(folder)).unwrap()) {
        let path = file.unwrap().path();
        let mut saved: serde_json::Map<_, _> = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
        saved.insert("changed_unix".to_owned(), 1.into());
        saved.retain(|key, _| !without.contains(&key.as_str()));
        fs::write(path, serde_json::to_vec(&saved).unwrap()).unwrap();
    }
    start(config).await
}

async fn start(config: &PlumbingConfig) -> Plumber {
    let mut plumber = Plumber::open(config.clone()).unwrap();
    assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
    plumber
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn address_waits_for_its_container_until_somebody_asks_for_it() {
    on_host(|config| async move {
        let mut plumber = start(&config).await;
        let first = visit(&mut plumber, "web").await;

        let mut plumber = much_later(&config, &[]).await;
        assert!(plumber.addresses().is_empty(), "it counts as free");
        assert_eq!(plumber.remembered_addresses().iter().map(|it| it.address).collect::<Vec<_>>(), first);
        assert!(visit(&mut plumber, "stranger").await.iter().all(|address| !first.contains(address)));
        let failed = plumber.prepare(&request("web")).await.unwrap();
        plumber.abort(failed.id).await.unwrap();
        assert_eq!(visit(&mut plumber, "web").await, first);

        let mut plumber = much_later(&config, &[]).await;
        plumber.prepare(&EndpointRequest { addresses: vec![first[0]], ..request("fixed") }).await.unwrap();
        let last = visit(&mut plumber, "web").await;
        assert!(last[0] != first[0] && last[1] == first[1]);
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn proxy_of_an_older_release_keeps_its_address_even_on_a_full_host() {
    on_host(|config| async move {
        let mut config = PlumbingConfig { own_prefixes: vec!["10.42.1.0/29".parse().unwrap()], ..config };
        config.host_addresses.retain(IpAddr::is_ipv4);
        let mut plumber = start(&config).await;
        visit(&mut plumber, "web").await;
        let own = visit(&mut plumber, PROXY_NAME).await;

        let mut plumber = much_later(&config, &["tenant"]).await;
        let refusal = plumber.prepare(&EndpointRequest { addresses: own.clone(), ..request("thief") }).await;
        assert!(refusal.unwrap_err().to_string().contains("proxy"));
        for name in ["a", "b"] {
            assert_ne!(plumber.prepare(&request(name)).await.unwrap().addresses, own);
        }
        assert!(plumber.prepare(&request("c")).await.is_err());
        assert_eq!(visit(&mut plumber, PROXY_NAME).await, own);
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn replica_gets_its_address_in_a_network_that_was_removed_and_made_again() {
    on_host(|config| async move {
        let within = config.own_prefixes[0];
        let hold = |plumber: &mut Plumber, owner: &str, identity| {
            let expected =
                AddressHold { owner: owner.into(), within, address: None, network: Some("shop".into()), part: None };
            plumber.join_network("shop", NetworkOptions::default()).unwrap();
            plumber.reserve_for_container(&expected, identity).unwrap().address
        };
        let mut plumber = start(&config).await;
        let first = [Some("api"), None].map(|identity| hold(&mut plumber, "docker/old", identity));
        plumber.release_for_plugin(first[0], "docker/old").unwrap();
        plumber.release_for_container(first[1], "docker/old", Some("db")).unwrap();
        plumber.leave_network("shop").unwrap();

        let mut plumber = much_later(&config, &[]).await;
        let [db, stranger, api] = ["db", "stranger", "api"].map(|it| hold(&mut plumber, "docker/new", Some(it)));
        assert_eq!([api, db], first);
        assert!(!first.contains(&stranger));
    });
}
