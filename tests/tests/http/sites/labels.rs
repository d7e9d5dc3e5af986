//! Paths and shared settings that instances claim.

use anyhow::Result;
use overlay_tests::sites::{Backend, Edge, OUTSIDE};

use super::edge;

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
