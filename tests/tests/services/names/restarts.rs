//! Names while a daemon restarts.

use overlay_control::api::ControlState;
use overlay_tests::RESTART_TIME;
use std::io::ErrorKind;

use super::*;

/// A query for the address of h1.
fn question(id: u8) -> Vec<u8> {
    let name: &[u8] = b"\x02h1\x04node\x07overlay\x08internal\x00\x00\x01\x00\x01";
    [&[0, id, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0], name].concat()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn client_that_keeps_its_port_is_answered_after_a_restart() {
    let Some(overlay) = overlay() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let (h1, inside) = (lab.host("h1").unwrap(), overlay.container("h1c1"));
    let ends: [(IpAddr, IpAddr); 2] =
        [(inside.v4.into(), h1.overlay_v4().into()), (inside.v6.into(), h1.overlay_v6().into())];
    let clients = ends.map(|(own, server)| {
        let socket = udp_socket(inside.view.namespace(), (own, 0).into()).unwrap();
        socket.connect((server, 53)).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(300))).unwrap();
        socket
    });
    let expect_answers = |id: u8| {
        let question = question(id);
        for client in &clients {
            let is_answered = || {
                let mut answer = [0; 512];
                client.send(&question).ok()?;
                std::iter::from_fn(|| client.recv(&mut answer).ok().map(|_| answer[1])).find(|got| *got == id)
            };
            wait_for(&format!("an answer to {client:?}"), MAX_WAIT, is_answered).unwrap();
        }
    };
    expect_answers(1);
    lab.stop_daemon("h1").unwrap();
    lab.start_daemon("h1").unwrap();
    expect_answers(2);
    lab.wait_ready(MAX_WAIT).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn containers_of_a_restarting_host_keep_their_names_on_other_hosts() {
    let Some(overlay) = overlay() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    name(&overlay, "h2", "h2c2", &["lasting"]);
    let words = format!("@{} lasting.ctr.overlay.internal", lab.host("h1").unwrap().overlay_v4());
    let is_found = || short(&overlay.container("h1c1").view, &words) == [overlay.container("h2c2").v4.to_string()];
    wait_for("the name to come to h1", MAX_WAIT, || is_found().then_some(())).unwrap();
    let stopped = Instant::now();
    lab.stop_daemon("h2").unwrap();
    let is_down = || (overlay.peer("h1", "h2").ok()?.control == ControlState::Down).then_some(());
    wait_for("h1 to hear of the stop", MAX_WAIT, is_down).unwrap();
    let (was_found, took) = ((0..3).all(|_| is_found()), stopped.elapsed());
    lab.start_daemon("h2").unwrap();
    lab.wait_ready(MAX_WAIT).unwrap();
    assert!(was_found || !timing::in_time("asking after the stop", RESTART_TIME, took));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn queries_wait_while_the_daemon_starts_and_are_not_refused() {
    let Some(overlay) = overlay() else { return };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let (server, inside) = (lab.host("h1").unwrap().overlay_v4(), overlay.container("h1c1"));
    let open = || {
        let client = udp_socket(inside.view.namespace(), (inside.v4, 0).into()).unwrap();
        client.connect((server, 53)).unwrap();
        client
    };
    let ask_from = |client: &std::net::UdpSocket, limit| {
        client.set_read_timeout(Some(limit)).unwrap();
        client.send(&question(1)).and_then(|_| client.recv(&mut [0; 512])).map_err(|error| error.kind())
    };
    // The kernel remembers that this one's queries go to a port of the old daemon.
    let kept = open();
    ask_from(&kept, MAX_WAIT).unwrap();
    lab.stop_daemon("h1").unwrap();
    let ask = || match ask_from(&open(), Duration::from_millis(2)) {
        Ok(_) | Err(ErrorKind::WouldBlock) => ask_from(&kept, Duration::from_millis(2)),
        refused => refused,
    };
    let outcome = std::thread::scope(|scope| {
        let asking = scope.spawn(|| {
            let end = Instant::now() + MAX_WAIT;
            std::iter::repeat_with(ask).find(|got| *got != Err(ErrorKind::WouldBlock) || Instant::now() > end)
        });
        lab.start_daemon("h1").unwrap();
        asking.join().unwrap()
    });
    lab.wait_ready(MAX_WAIT).unwrap();
    assert!(matches!(outcome, Some(Ok(_))), "{outcome:?}");
}
