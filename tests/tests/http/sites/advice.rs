//! Runs the commands that `status` advises. Each must end its problem, and change nothing else.

use anyhow::{Context as _, Result};
use overlay_control::api::call;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Lab, wait_for};
use overlay_wire::service::{HOSTS_META, Registration};
use serde_json::{Map, Value};

use crate::sites::own_edge;

/// Every key of every definition, as `NAME.KEY`.
fn definitions(lab: &Lab) -> Result<Map<String, Value>> {
    let mut all = Map::new();
    let mut insert = |name: &str, keys: Map<String, Value>| {
        all.extend(keys.into_iter().map(|(key, value)| (format!("{name}.{key}"), value)))
    };
    for site in lab.control("h1")?.call(call::site::Read { only: None })? {
        insert(&site.name, serde_json::from_str(&site.text.unwrap_or_default())?);
    }
    for service in lab.control("h1")?.call(call::service::List)? {
        insert(&service.name, serde_json::from_value(serde_json::to_value(service.definition)?)?);
    }
    all.insert("policy".to_owned(), serde_json::to_value(lab.control("h1")?.call(call::PolicyShow)?.policy)?);
    Ok(all)
}

/// Runs on h1 the first command that a host advises for a problem, and waits until that is gone. Returns the keys that have changed.
pub(crate) fn follow(lab: &Lab, host: &str, code: &str, blanks: &[(&str, &str)]) -> Result<Vec<String>> {
    let shown = || lab.status(host).ok().map(|status| [status.problems, status.fallbacks].concat());
    let find = || shown()?.into_iter().find(|problem| problem.code == code);
    let (problem, _) = wait_for(code, MAX_WAIT, find)?;
    let command = problem.next.split('`').find_map(|part| part.strip_prefix("overlayctl ")).context("no command")?;
    let command = blanks.iter().fold(command.to_owned(), |command, (blank, word)| command.replace(blank, word));

    let before = definitions(lab)?;
    let output = lab.exec("h1", &["sh", "-c", &format!("{} {command}", lab.program(lab.host("h1")?, "overlayctl"))])?;
    assert!(output.status.success() && !String::from_utf8_lossy(&output.stdout).contains("warning"), "{output:?}");
    let is_gone = || shown().filter(|problems| problems.iter().all(|other| other.what != problem.what));
    wait_for(&format!("`{command}` to end {code}"), MAX_WAIT, is_gone)?;

    let after = definitions(lab)?;
    let removed = before.keys().filter(|key| !after.contains_key(*key)).cloned();
    let changed = after.iter().filter(|(key, value)| before.get(*key) != Some(value));
    Ok(changed.map(|(key, value)| format!("{key}={value}")).chain(removed).collect())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn advised_commands_add_what_is_missing_and_keep_the_rest() -> Result<()> {
    let Some(edge) = own_edge("sad") else { return Ok(()) };
    let lab = edge.lab();
    lab.expect_problems(&["SITE_CERTIFICATE"]);
    let register = |service: &str, port: u16, claim: Option<&str>| {
        let mut instance = Registration::new(service, edge.overlay.containers[2].v4.into(), port);
        instance.id = format!("{service}-{port}");
        instance.meta.extend(claim.map(|name| (HOSTS_META.to_owned(), name.to_owned())));
        anyhow::Ok(lab.control("h3")?.call(call::service::Register(Box::new(instance)))?)
    };
    let follow_on_h1 = |code| follow(lab, "h1", code, &[("NAME", "many"), ("PORT", "80")]);

    edge.ctl("site allow *.apps.test --hosts h1,h2 --set sources=10.0.0.0/8")?;
    register("blog", 80, Some("blog.apps.test"))?;
    assert_eq!(follow_on_h1("SITE_CLAIM_REFUSED")?, [r#"*.apps.test.hosts=["h1","h2","h3"]"#]);
    edge.await_verdict("GET blog.apps.test", (403, "source_denied"))?;
    register("wiki", 80, Some("wiki.test"))?;
    assert_eq!(follow_on_h1("SITE_CLAIM_REFUSED")?, [r#"wiki.test.hosts=["h3"]"#]);

    edge.ctl("site add shop.test --to blog --hosts h2 --set sources=10.0.0.0/8")?;
    assert_eq!(follow_on_h1("SITE_INSTANCE_IGNORED")?, [r#"shop.test.hosts=["h2","h3"]"#]);
    for code in ["PROXY_FAULT", "SOURCES_UNSURE"] {
        edge.ctl("proxy set edge --set ports=[81,444]")?;
        assert_eq!(follow_on_h1(code)?, ["edge.ports=[80,443]"]);
    }

    edge.ctl("site set shop.test --set fault.status=500")?;
    assert_eq!(follow_on_h1("SITE_FAULT_INJECTED")?, ["shop.test.fault"]);

    edge.ctl("service add many --lb random")?;
    for port in 1..=overlay_wire::service::MAX_PORTS as u16 + 1 {
        register("many", port, None)?;
    }
    let changed = follow_on_h1("PORTS_LEFT_OUT")?;
    assert!(matches!(&changed[..], [only] if only.starts_with("many.ports=")), "{changed:?}");

    edge.ctl("site set shop.test --set certificate=acme")?;
    let changed = follow_on_h1("SITE_CERTIFICATE")?;
    assert!(matches!(&changed[..], [only] if only.starts_with("edge.acme=")), "{changed:?}");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn command_that_removes_protection_says_so() -> Result<()> {
    let Some(edge) = crate::sites::edge() else { return Ok(()) };
    for (command, warning) in [
        ("site allow *.warn.test --hosts h1,h2 --set sources=10.0.0.0/8", ""),
        ("site allow a.warn.test --hosts h3", "h1, h2 may no longer"),
        ("site allow b.warn.test --hosts h1 --set sources=10.0.0.0/8", "h2 may no longer"),
        ("site add c.warn.test --to nobody", ""),
        ("site set c.warn.test --set deny_sources=10.0.0.1 --confirm 1m", "unless you confirm it"),
        ("site rollback", "`deny_sources`"),
        ("site set c.warn.test --set sources=10.1.0.0/16", ""),
        ("site rm c.warn.test", "`sources`"),
        ("proxy set edge --set trusted=10.0.0.0/8", "the pool"),
        ("proxy set edge --set trusted=192.0.2.0/24", "the member"),
        ("proxy set edge --unset trusted", ""),
    ] {
        let said = edge.ctl(command)?;
        assert!(said.contains(warning) && said.contains("warning") != warning.is_empty(), "{command}: {said}");
    }
    edge.apply("")
}
