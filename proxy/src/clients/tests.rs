//! Crowds at each limit, and a well-behaved client beside them.

use super::DeploymentKind;
use crate::testing::http2::{self, Channel};
use crate::testing::{CLIENT, Kind, OK, OTHER_CLIENT, Proxy, Wire, in_every_mode, serve, sleep_secs, until_idle};

const WEBSOCKET: [&str; 2] = ["Connection: Upgrade", "Upgrade: websocket"];

fn status(proxy: &Proxy) -> String {
    let problems = proxy.shared.clients.problems(DeploymentKind::Mesh, &proxy.shared.tables.load().settings);
    problems.iter().flat_map(|problem| [&problem.what, ": ", &problem.why]).collect()
}

async fn websockets(proxy: &Proxy, count: usize) -> Vec<Wire> {
    let mut wires = Vec::new();
    for _ in 0..count {
        let mut wire = proxy.connect();
        assert_eq!(wire.request("GET web", &WEBSOCKET).await.status(), 101);
        wires.push(wire);
    }
    until_idle().await;
    wires
}

async fn count_closed(wires: &mut [Wire]) -> usize {
    let mut closed = 0;
    for wire in wires {
        closed += usize::from(wire.is_closed().await);
    }
    closed
}

#[tokio::test(start_paused = true)]
async fn one_client_may_use_all_the_room() {
    in_every_mode("", async |proxy, _backend| {
        let _open = websockets(&proxy, 1100).await;
        assert_eq!(status(&proxy), "");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn full_proxy_refuses_its_largest_user_and_makes_room_for_others() {
    in_every_mode("", async |mut proxy, _backend| {
        proxy.configure("max_connections = 20");
        let mut crowd = websockets(&proxy, 20).await;
        assert!(proxy.connect().is_closed().await);
        assert_eq!(count_closed(&mut crowd).await, 0);

        assert_eq!(proxy.connect_from(OTHER_CLIENT).request("GET web", &[]).await.verdict(), OK);
        assert_eq!(count_closed(&mut crowd).await, 1);

        let shown = status(&proxy);
        assert!(shown.contains("`max_connections`, 20") && shown.contains(&format!("{CLIENT} (20)")), "{shown}");
        sleep_secs(61).await;
        assert_eq!(status(&proxy), "");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn idle_connection_gives_way_before_a_busy_one() {
    in_every_mode("", async |mut proxy, _backend| {
        proxy.configure("max_connections = 20");
        let mut crowd = websockets(&proxy, 19).await;
        let mut idle = proxy.connect_from(OTHER_CLIENT);
        idle.request("GET web", &[]).await;
        sleep_secs(6).await;

        assert_eq!(proxy.connect_from("192.0.2.9").request("GET web", &[]).await.verdict(), OK);
        assert!(idle.is_closed().await);
        assert_eq!(count_closed(&mut crowd).await, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn crowd_that_keeps_coming_never_displaces_a_small_client() {
    let (mut proxy, _backend) = serve(Kind::Site, "");
    proxy.configure("max_connections = 40");
    let mut crowd = Vec::new();

    for _ in 0..100 {
        let mut wire = proxy.connect_from(OTHER_CLIENT);
        crowd.extend((0..24).map(|index| proxy.connect_from(&format!("203.0.113.{}", index % 8))));
        until_idle().await;
        assert_eq!(wire.request("GET web", &[]).await.verdict(), OK);

        drop(wire);
        until_idle().await;
    }
    assert!(crowd.len() - count_closed(&mut crowd).await <= 40);
}

#[tokio::test(start_paused = true)]
async fn unfinished_requests_give_way_at_either_limit() {
    for (rule, settings, named) in
        [("max_requests = 20", "", "`max_requests`, 20"), ("", "max_connections = 10", "twice")]
    {
        in_every_mode(&format!("protocol = 'http1'\n{rule}"), async |mut proxy, _backend| {
            proxy.configure(settings);
            let mut channel = Channel::open(proxy.connect()).await;
            let mut crowd = Vec::new();
            for _ in 0..21 {
                crowd.push(channel.post(&[]));
                until_idle().await;
            }
            assert_eq!(crowd.pop().unwrap().response.await.unwrap().status(), 503);

            assert_eq!(proxy.connect_from(OTHER_CLIENT).request("GET web", &[]).await.verdict(), OK);
            assert_eq!(crowd.remove(0).response.await.unwrap().status(), 503);
            let shown = status(&proxy);
            assert!(shown.contains(named) && shown.contains(CLIENT), "{shown}");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn hanging_site_with_many_clients_leaves_room_for_other_sites() {
    let (mut proxy, _backend) = serve(Kind::Site, "");
    proxy.define("other", "to = 'web'");
    proxy.configure(&format!("max_connections = 10\ntrusted = '{CLIENT}'"));

    let mut balancer = Channel::open(proxy.connect()).await;
    let _waiting: Vec<_> =
        (0..20).map(|index| balancer.post(&[("x-forwarded-for", &format!("203.0.113.{index}"))])).collect();
    until_idle().await;

    let mut wire = proxy.connect_from(OTHER_CLIENT);
    assert_eq!(wire.request("GET web", &[]).await.verdict(), (503, "proxy_busy"));
    assert_eq!(wire.request("GET other", &[]).await.verdict(), OK);
}

#[tokio::test(start_paused = true)]
async fn bodies_beyond_the_budget_end_only_the_largest_users_requests() {
    let mut proxy = Proxy::start(Kind::Site);
    let _deaf = proxy.add_listener("web");
    proxy.define("web", "to = 'web'");
    proxy.configure("max_connections = 100");

    let body = bytes::Bytes::from(vec![0; 2 << 20]);
    let mut modest = Channel::open(proxy.connect_from(OTHER_CLIENT)).await.post(&[]);
    modest.body.send_data(body.clone(), false).unwrap();
    let mut channel = Channel::open(proxy.connect()).await;
    let mut crowd: Vec<http2::Call> = (0..90).map(|_| channel.post(&[])).collect();
    for call in &mut crowd {
        call.body.send_data(body.clone(), false).unwrap();
    }
    sleep_secs(1).await;

    let in_flight = proxy.shared.clients.requests_in_flight();
    assert!((40..80).contains(&in_flight.len()), "{}", in_flight.len());
    assert!(in_flight.iter().any(|request| request.client().to_string() == OTHER_CLIENT));
    assert!(status(&proxy).contains("64 MiB of memory"));
}
