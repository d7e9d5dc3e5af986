//! Examples of the allowed differences that generated scripts stay clear of.

use super::setup::{HttpVersions, TestDeployment, TestMode, TestSetup};
use crate::testing::{OK, sleep_secs, until_idle};

fn deploy(mode: TestMode) -> TestDeployment {
    println!("way: {mode:?}");
    TestDeployment::start(TestSetup { mode, protocols: HttpVersions::Http1 }, "")
}

#[tokio::test(start_paused = true)]
async fn ignored_expect_gets_100_except_in_the_mesh() {
    for mode in TestMode::ALL {
        let deployment = deploy(mode);
        let mut wire = deployment.connect();
        wire.begin("POST web", &["Expect: 100-continue", "Content-Length: 1"]).await;

        sleep_secs(2).await;
        assert_eq!(wire.send("x").await.status(), if mode.is_mesh() { 200 } else { 100 });
    }
}

#[tokio::test(start_paused = true)]
async fn silent_connection_times_out_except_in_the_mesh() {
    for mode in TestMode::ALL {
        let deployment = deploy(mode);
        let mut unused = deployment.connect();
        let mut idle = deployment.connect();
        assert_eq!(idle.request("GET web", &[]).await.verdict(), OK);

        sleep_secs(74).await;
        assert!(!idle.is_closed().await);

        sleep_secs(600).await;
        assert_eq!(unused.is_closed().await, !mode.is_mesh());
        assert_eq!(idle.is_closed().await, !mode.is_mesh());
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_exchange_times_out_except_in_the_mesh() {
    for mode in TestMode::ALL {
        let deployment = deploy(mode);
        deployment.backend.set_body("x".repeat(4 << 20));
        let mut download = deployment.connect();
        download.begin("GET web", &[]).await;
        let mut upload = deployment.connect();
        upload.begin("POST web", &["Content-Length: 1"]).await;

        sleep_secs(600).await;
        assert_eq!(download.read().await.is_some(), mode.is_mesh());
        assert_eq!(upload.send("x").await.status(), if mode.is_mesh() { 200 } else { 408 });
    }
}

#[tokio::test(start_paused = true)]
async fn url_with_a_byte_that_hyper_refuses_gets_400() {
    let targets: [&[u8]; 8] = [b"/<", b"/>", b"/`", b"/\xe9", b"/?\"", b"/?<", b"/?>", b"/?\xe9"];

    for mode in TestMode::ALL {
        let deployment = deploy(mode);
        for target in targets {
            let request = [b"GET ", target, b" HTTP/1.1\r\nHost: web\r\n\r\n"].concat();
            assert_eq!(deployment.connect().send(request).await.status(), 400, "{}", target.escape_ascii());
        }
        assert_eq!(deployment.backend.requests(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_head_gets_431_or_502() {
    for mode in TestMode::ALL {
        let deployment = deploy(mode);
        let long_field = format!("X-Long: {}", "x".repeat(200_000));
        assert_eq!(deployment.connect().request("GET web", &[&long_field]).await.status(), 431);
        assert_eq!(deployment.connect().request("GET web", &["X: 1"; 5000]).await.status(), 431);

        deployment.backend.set_script(|_| format!("200 OK\r\nX-Long: {}", "x".repeat(1 << 20)));
        assert_eq!(deployment.connect().request("GET web", &[]).await.status(), 502);
    }
}

#[tokio::test(start_paused = true)]
async fn requests_on_separate_connections_share_one_to_the_instance() {
    for mode in TestMode::ALL {
        let deployment = deploy(mode);
        for _ in 0..3 {
            assert_eq!(deployment.connect().request("GET web", &[]).await.verdict(), OK);
            until_idle().await;
        }
        assert_eq!(deployment.backend.accepted_connections(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn request_without_a_host_or_a_path_passes_only_in_the_mesh() {
    for mode in TestMode::ALL {
        let deployment = deploy(mode);
        for request in ["GET / HTTP/1.0\r\n\r\n", "CONNECT web:1 HTTP/1.1\r\nHost: web:1\r\n\r\n"] {
            let mut wire = deployment.connect();
            wire.write(request).await;
            assert_eq!(wire.read_head().await.unwrap().verdict() == OK, mode.is_mesh(), "{request}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn absolute_target_stays_only_in_the_mesh_and_a_fragment_nowhere() {
    for mode in TestMode::ALL {
        let deployment = deploy(mode);
        let response = deployment.connect().send("GET http://web/a#b HTTP/1.1\r\nHost: web\r\n\r\n").await;
        assert_eq!(response.echoed().target(), if mode.is_mesh() { "http://web/a" } else { "/a" });
    }
}

#[tokio::test(start_paused = true)]
async fn ambiguous_message_is_refused() {
    let ambiguous = [
        "Host: other",
        "Content-Length: 0\r\nContent-Length: 1",
        "Transfer-Encoding: gzip, chunked",
        "X : 1",
        "X: 1\r\n 2",
    ];

    for mode in TestMode::ALL {
        let deployment = deploy(mode);
        for fields in ambiguous {
            assert_ne!(deployment.connect().request("POST web", &[fields]).await.verdict(), OK, "{fields}");
        }
        assert_eq!(deployment.backend.requests(), 0);

        let response = deployment.connect().request("GET web", &["X-Respond: Content-Length: 1"]).await;
        assert_eq!(response.status(), 502);
    }
}
