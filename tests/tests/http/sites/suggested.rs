//! A suggested policy lets checks and proxies work, even those that made no connection during the recording.

use anyhow::{Result, ensure};

use super::{await_success, own_edge};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn site_and_its_check_work_under_the_suggested_policy() -> Result<()> {
    let Some(edge) = own_edge("sisug") else { return Ok(()) };
    let (lab, backend) = (edge.lab(), edge.backend(2, "shop")?);
    lab.expect_problems(&super::LEFT_BEHIND);
    let check = |interval: &str| {
        let address = backend.address.to_string();
        let words =
            ["instance", "add", "shop", &address, "--id", &backend.id, "--check-tcp", "-", "--interval", interval];
        lab.ctl_ok("h3", &words)
    };
    check("1h")?;
    edge.site("shop.test", "to = 'shop'")?;

    edge.ctl("policy record 1h")?;
    let mut rules = String::new();
    await_success("the proxy's rule", || {
        rules = edge.ctl("policy suggest")?;
        ensure!(rules.contains("from proxy=edge to service:shop"), "{rules}");
        Ok(())
    })?;
    println!("{rules}");
    let file = edge.write("rules.txt", &rules)?;
    for host in ["h1", "h2", "h3"] {
        lab.ctl_ok(host, &["policy", "apply", "--local", &file])?;
    }

    check("1s")?;
    await_success("the site", || {
        ensure!(lab.ctl_ok("h3", &["check", "list"])?.contains("passing"), "the check fails");
        let response = edge.ask("GET shop.test", &[])?;
        ensure!(response.status() == 200, "{}", response.head);
        Ok(())
    })
}
