//! Paths and shared settings that instances claim, also beside a host whose release knows neither.

use anyhow::Result;
use overlay_netns_harness::older;
use overlay_tests::sites::{Backend, Edge, HOSTS, OUTSIDE, connect};

use super::{await_success, edge, own_edge};

const LOGIN: &str = "[settings.login]\nforward_auth = { to = 'doorman', path = '/auth' }\n\
                     [[settings.login.rule]]\npath = '/oauth2'\nto = 'doorman'\nforward_auth = false";

/// Starts an instance with these words in its claim.
fn claimant(edge: &Edge, host: usize, service: &str, words: &str) -> Result<Backend> {
    let container = &edge.overlay.containers[host];
    let backend = Backend::start(container.view.namespace(), (container.v4, 0).into(), service.to_owned())?;

    let address = backend.address.to_string();
    let mut command = vec!["instance", "add", service, &address];
    command.extend(words.split(' ').flat_map(|word| ["--site", word]));
    edge.lab().ctl_ok(edge.lab().hosts()[host].name(), &command)?;
    Ok(backend)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn path_is_closed_until_its_login_is_defined_and_shares_the_limit_of_its_delegation() -> Result<()> {
    let Some(edge) = edge() else { return Ok(()) };
    edge.ctl("site allow two.test --hosts all --set rule=[{path='/slow',rate_limit={rate='1/h'}}]")?;
    let api =
        claimant(&edge, 2, "two-api", "host=two.test path=/api strip=true settings=login share=two-web timeout=5m")?;
    let _web = claimant(&edge, 0, "two-web", "host=two.test share=two-api")?;
    let doorman = edge.backend(1, "doorman")?;
    let trace = format!("trace {OUTSIDE} http://two.test/api/x");

    edge.await_verdict("GET two.test", (200, ""))?;
    edge.await_verdict("GET two.test/api/x", (403, "closed"))?;
    assert!(edge.await_problem("h3", "SITE_CLOSED")?.contains("login is not defined"));
    let refusal = edge.lab().ctl("h1", &Vec::from_iter(trace.split(' ')))?;
    assert!(format!("{refusal:?}").contains("login is not defined"), "{refusal:?}");

    edge.apply(LOGIN)?;
    edge.await_verdict("GET two.test/api/x", (200, ""))?;
    edge.ask("GET two.test/api/x?y", &["X-Forwarded-Prefix: /forged"])?;
    assert!(api.last().head.starts_with("GET /x?y "));
    assert_eq!(api.last().header("x-forwarded-prefix"), "/api");
    assert!(edge.ctl(&trace)?.contains("the set login, timeout 5m"));

    assert_eq!(edge.ask("GET two.test/slow", &[])?.status(), 200);
    assert_eq!(edge.ask("GET two.test/api/slow", &[])?.status(), 429);

    edge.ask("GET two.test/oauth2/start", &[])?;
    assert!(doorman.last().head.starts_with("GET /oauth2/start "));
    doorman.behave("403");
    assert_eq!(edge.ask("GET two.test/api", &[])?.verdict(), (403, "auth_refused"));

    assert!(edge.ctl("site settings set login --set sources=all").is_err());
    for command in ["site settings list", "site settings show login", "site export", "export"] {
        assert!(edge.ctl(command)?.contains("forward_auth"), "{command}");
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn older_host_does_not_serve_a_claim_without_its_settings() -> Result<()> {
    let Some(edge) = own_edge("silab") else { return Ok(()) };
    let lab = edge.lab();
    lab.expect_problems(&["SITE_UNSERVED"]);
    edge.ctl("site allow *.test --hosts all")?;
    edge.ctl("site settings add lan --set sources=10.0.0.0/8")?;
    let guarded = claimant(&edge, 0, "guarded", "host=guarded.test settings=lan")?;
    let await_on_h2 = |name: &str, status: u16| {
        await_success(&format!("{status} for {name}"), || {
            let response = connect(&edge.outside, HOSTS[1], 80)?.ask(&format!("GET {name}"), &[])?;
            anyhow::ensure!(response.status() == status, "{}", response.head);
            Ok(())
        })
    };

    // An older proxy beside a newer daemon gets the guard in keys that it knows.
    edge.proxies[1].replace_or_end(libc::SIGTERM)?;
    lab.install("h2", older::build("0.3.0")?)?;
    let _older_proxy = lab.start_proxy("h2", &[])?;
    await_on_h2("guarded.test", 403)?;

    lab.stop_daemon("h2")?;
    lab.start_daemon("h2")?;
    let later = claimant(&edge, 0, "later", "host=later.test settings=lan")?;
    let _plain = claimant(&edge, 0, "plain", "host=plain.test")?;
    await_on_h2("plain.test", 200)?;
    await_on_h2("later.test", 404)?;
    connect(&edge.outside, HOSTS[1], 80)?.ask("GET guarded.test", &[])?;

    assert_eq!([guarded.requests(), later.requests()], [0, 0]);
    assert!(edge.await_problem("h1", "SITE_UNSERVED")?.contains("before 0.4.0"));
    Ok(())
}
