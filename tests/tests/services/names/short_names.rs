//! Names without a domain, and calls into a network that appears on another host after the caller was attached.

use super::*;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_in_two_networks_finds_and_reaches_a_later_one_also_across_a_restart() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let ctl = |host, words: &str| lab.ctl_ok(host, &words.split(' ').collect::<Vec<_>>()).unwrap();
    let client = &overlay.container("h1c1").view;
    for host in ["h1", "h2"] {
        ctl(host, "network create back");
    }
    ctl("h1", &format!("endpoint add second --netns {} --interface eth1 --network back", client.namespace()));
    ctl(
        "h2",
        &format!("endpoint add store --netns {} --network back", lab.add_namespace("store").unwrap().namespace()),
    );
    ctl("h2", "dns name store store.example.com");
    let store = lab.container("store").unwrap();

    let [(_, over_v4), (_, over_v6), ..] = askers(&overlay, "h1", "h1c1");
    wait_for("the name to come to h1", MAX_WAIT, || short(client, &format!("{over_v4} store.example.com")).pop())
        .unwrap();
    for name in ["store", "store.back", "store.example.com", "store.near.overlay.internal"] {
        assert_eq!(short(client, &format!("{over_v6} {name}")), [store.v4.to_string()]);
        assert_eq!(short(client, &format!("{over_v4} +tcp {name} AAAA")), [store.v6.to_string()]);
    }
    assert!(short(&overlay.container("h1c2").view, &format!("{over_v4} store")).is_empty());

    let listener = netns::within(store.view.namespace(), || Ok(std::net::TcpListener::bind("[::]:5432")?)).unwrap();
    let connections = [IpAddr::V4(store.v4), store.v6.into()].map(|address| {
        let near = netns::within(client.namespace(), || Ok(TcpStream::connect((address, 5432))?)).unwrap();
        [near, listener.accept().unwrap().0]
    });
    ctl("h1", &format!("trace {} store --port 5432", overlay.container("h1c1").v4));

    lab.kill_daemon("h1").unwrap();
    lab.start_daemon("h1").unwrap();
    // dig repeats a query that is lost, but not one that is denied.
    assert!(short(client, &format!("{over_v4} store.example.com")).contains(&store.v4.to_string()));
    for [mut near, mut far] in connections {
        near.write_all(b"x").and(far.write_all(b"y")).unwrap();
        for mut end in [near, far] {
            end.set_read_timeout(Some(MAX_WAIT)).unwrap();
            end.read_exact(&mut [0]).unwrap();
        }
    }

    for (host, endpoint) in [("h1", "second"), ("h2", "store")] {
        ctl(host, &format!("endpoint rm {endpoint}"));
        ctl(host, "network rm back");
    }
    lab.wait_ready(MAX_WAIT).unwrap();
}
