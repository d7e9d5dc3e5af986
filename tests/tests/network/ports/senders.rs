//! The policy on the real sender of a call to a published port or to the HTTP API. The packet, `policy test` and `trace` must agree.

use overlay_tests::refusal::{Answer, Attempt, counted};

use super::*;

/// Checks the packet and both commands. `refusal` is the number of the rule that refuses.
fn check(overlay: &Overlay, view: &View, from: IpAddr, to: SocketAddr, refusal: Option<u32>, rules: &[&str]) {
    let context = format!("{from} to {to} under {rules:?}");
    let ask = |words: String| overlay.lab.ctl("h1", &words.split(' ').collect::<Vec<_>>()).unwrap();
    for words in [
        format!("policy test {from} {} tcp/{}", to.ip(), to.port()),
        format!("trace {from} {} --port {}", to.ip(), to.port()),
    ] {
        let output = ask(words);
        let said = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.success(), refusal.is_none(), "{context}: {said}");
        assert!(refusal.is_none_or(|rule| said.contains(&format!("rule {rule}"))), "{context}: {said}");
    }

    let Some(rule) = refusal else {
        return drop(netns::within(view.namespace(), || load::connect(to, MAX_WAIT)).expect(&context));
    };
    let comment = [format!("comment \"rule {rule}\"")];
    let comment = comment.each_ref().map(String::as_str);
    let in_kernel = Denial::in_kernel(overlay.lab.host("h1").unwrap().view(), "inet overlay-host", &comment);
    let in_daemon = Denial::new(&overlay.lab, &["h1"], POLICY_DROPS);
    let attempt =
        counted(|| Ok(in_kernel.count()? + in_daemon.count()?), || Attempt::start(view.namespace(), None, to));
    assert_ne!(attempt.expect(&context).answer().unwrap(), Some(Answer::Open), "{context}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn refusal_matches_the_real_sender_and_a_closed_port_needs_a_rule() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let _tidy = Tidy(&overlay);
    let h1 = overlay.lab.host("h1").unwrap();
    let h2 = overlay.lab.host("h2").unwrap();
    let [near, far] = [("h1c1", 7301), ("h2c1", 7302)].map(|(name, port)| {
        let container = overlay.container(name);
        let target = SocketAddr::new(container.v4.into(), 83);
        ctl(&overlay, "h1", &format!("nat publish {port} {target}"));
        (SocketAddr::new(h1.underlay_v4().into(), port), Teller::start(&container.view, target))
    });
    let sandbox = overlay.container("h1c2");
    let inside = (&sandbox.view, IpAddr::V4(sandbox.v4));
    let outside = (h2.view(), IpAddr::V4(h2.underlay_v4()));
    let api = SocketAddr::new(h1.overlay_v4().into(), 8500);
    let calls = [(inside, near.0), (inside, far.0), (inside, api), (outside, near.0), (outside, far.0)];

    // Its port is not a published one, but the others at that address are.
    ctl(&overlay, "h1", &format!("service add front -p 7303:83 --public {}", h1.underlay_v4()));
    let has_rule = || run_in(h1.view(), &["nft", "list", "ruleset"]).ok().filter(|rules| rules.contains("7303"));
    wait_for("the public address", MAX_WAIT, has_rule).unwrap();

    for (rules, refusals) in [
        (&[][..], [0, 0, 0, 0, 0]),
        (&["deny any from INSIDE to any"], [1, 1, 1, 0, 0]),
        (&["reject tcp/7301,8500 from INSIDE to any"], [1, 0, 1, 0, 0]),
        (&["allow tcp/83 from INSIDE to any", "deny any from INSIDE to any"], [0, 0, 2, 0, 0]),
        (&["allow tcp/83 from 10.42.1.2 to any", "deny any from INSIDE to any"], [0, 2, 2, 0, 0]),
        (&["deny tcp/83 from OUTSIDE to any"], [0, 0, 0, 1, 1]),
        (&["published closed"], [1, 1, 0, 1, 1]),
        (&["published closed", "allow tcp/83 from OUTSIDE to any"], [1, 1, 0, 0, 0]),
        (&["allow tcp/83 from INSIDE to any", "published closed"], [0, 0, 0, 2, 2]),
    ] {
        let fill =
            |rule: &&str| rule.replace("INSIDE", &inside.1.to_string()).replace("OUTSIDE", &outside.1.to_string());
        let filled: Vec<String> = rules.iter().map(fill).collect();
        apply(&overlay, "h1", "members", &filled.iter().map(String::as_str).collect::<Vec<_>>());
        for (((view, from), to), refusal) in calls.into_iter().zip(refusals) {
            check(&overlay, view, from, to, Some(refusal).filter(|rule| *rule != 0), rules);
        }
    }
    assert!(ask_tcp(h1.view(), near.0).is_some(), "the host itself needs no rule");
    ctl(&overlay, "h1", "service rm front");
}
