//! Whether connections are spread as each algorithm promises.

use anyhow::{Result, ensure};
use overlay_dataplane::service::{Backend, BalancingAlgorithm, Frontend, FrontendOptions};
use overlay_netns_harness::wait_for;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::site::LIMIT;
use super::{Bound, Figure, Late, Run, address, ask, service, site};

/// The critical value of chi squared with 3 degrees of freedom at 0.1 percent.
const CHI_SQUARED: f64 = 16.27;
/// The kernel repeats an unanswered SYN after this long.
pub(super) const SYN_REPEATED_MS: f64 = 1000.0;

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let site = site("svcbal", run, 2, 2, &["--lb", "rr"])?;
    let lab = &site.overlay.lab;
    let to = address(lab, "h1", "web", 4)?;
    let client = site.overlay.container("h1c1").view.namespace().to_owned();
    let count = run.count(10_000, 800);
    let change = |algorithm: &str| -> Result<()> {
        lab.ctl_ok("h1", &["service", "set", "web", "--lb", algorithm])?;
        wait_for("the change to be active", LIMIT, || {
            (service(lab, "h1", "web").ok()?["definition"]["lb"] == algorithm).then_some(())
        })?;
        Ok(())
    };
    let turns = ask(&client, to, count)?;
    let spread = |answers: &BTreeMap<String, u64>| {
        let counts = || answers.values().copied();
        counts().max().unwrap_or(u64::MAX) - if answers.len() == 4 { counts().min().unwrap_or(0) } else { 0 }
    };
    change("random")?;
    // A fair balancer fails this once in a thousand runs, so it gets a second try.
    let mut chi = f64::MAX;
    for _ in 0..2 {
        let met = ask(&client, to, count)?;
        let wanted = count as f64 / 4.0;
        chi = chi.min(met.answers.values().map(|answers| (*answers as f64 - wanted).powi(2) / wanted).sum());
        if chi < CHI_SQUARED {
            break;
        }
    }
    change("rr")?;
    for (id, weight) in [("h1c1", "3"), ("h1c2", "2")] {
        lab.ctl_ok("h1", &["instance", "weight", id, weight])?;
    }
    let weighted = ask(&client, to, count / 7 * 7)?;
    let part = |id: &str| weighted.answers.get(id).copied().unwrap_or(0) as f64 / (count / 7 * 7) as f64;
    let off = [("h1c1", 3.0), ("h1c2", 2.0), ("h2c1", 1.0), ("h2c2", 1.0)];
    let off = off.iter().map(|(id, weight)| (part(id) - weight / 7.0).abs() * 100.0).fold(0.0, f64::max);
    let failed = turns.errors.len() + weighted.errors.len();
    // A client that repeats its SYN is given another instance, out of turn. The balance then says nothing.
    let slowest = turns.slowest().max(weighted.slowest());
    let is_even = spread(&turns.answers) <= 1 && off <= 2.0;
    ensure!(is_even || slowest < SYN_REPEATED_MS, Late(format!("a connect took {slowest:.0} ms, and upset the turns")));
    for met in [&turns, &weighted] {
        ensure!(!met.has_only_timeouts(), Late(format!("clients gave up waiting: {:?}", met.errors)));
    }
    Ok(vec![
        Figure::new("failed connects", failed as f64, "", Bound::AtMost(0.0)),
        Figure::new(
            format!("{count} connections in turns: most less fewest"),
            spread(&turns.answers) as f64,
            "",
            Bound::AtMost(1.0),
        ),
        Figure::new("at random over 4: chi squared", chi, "", Bound::AtMost(CHI_SQUARED)),
        Figure::new("weights 3:2:1:1: furthest off", off, "%", Bound::AtMost(2.0)),
    ])
}

/// The percentage of clients that move to another backend although theirs was not removed.
fn moved(count: u16) -> f64 {
    let backends = |without: Option<u16>| {
        let one = |n: u16| Backend {
            id: format!("h{n}/web").into(),
            address: ([10, 42, (n >> 8) as u8, n as u8], 80).into(),
            weight: 1,
            draining: false,
            drained_at: 0,
            bridged: None,
            host: None,
            state: Arc::default(),
        };
        (1..=count).filter(|n| Some(*n) != without).map(one).collect::<Vec<_>>()
    };
    let table = |without| {
        let options = FrontendOptions { algorithm: BalancingAlgorithm::SourceHash, ..FrontendOptions::default() };
        Frontend::new("web".into(), ([10, 96, 0, 9], 80).into(), 6, &options, backends(without), Arc::default())
    };
    let whole = table(None);
    let translator = overlay_dataplane::service::NatTranslator::new(1000, [0; 16], std::time::Instant::now());
    let mut worst = 0.0_f64;
    for gone in (1..=count).step_by(usize::from(count / 10).max(1)) {
        let rest = table(Some(gone));
        let (mut stayed, mut changed) = (0u32, 0u32);
        for client in 0..20_000u32 {
            let client = std::net::Ipv4Addr::from(0x0a2a_0000 + client).into();
            let (before, after) = (translator.foresee(&whole, client, 0), translator.foresee(&rest, client, 0));
            if before != Some(format!("h{gone}/web")) {
                stayed += 1;
                changed += u32::from(before != after);
            }
        }
        worst = worst.max(f64::from(changed) / f64::from(stayed) * 100.0);
    }
    worst
}

pub(super) fn maglev(run: &Run) -> Result<Vec<Figure>> {
    let site = site("svcmag", run, 3, 2, &["--lb", "source_hash"])?;
    let lab = &site.overlay.lab;
    let (mut others, mut seen) = (0u32, std::collections::BTreeSet::new());
    let clients = run.count(500, 40);
    for number in 0..clients {
        let client = format!("10.42.{}.{}", number % 200, number / 200 + 10);
        let choice = |host: &str| -> Result<String> {
            // A host that stalls counts as down for a moment, and the others then choose among fewer instances.
            let (answer, _) = wait_for(&format!("{host} to choose among all instances"), LIMIT, || {
                let answer = lab.ctl_json(host, &["lb", "explain", "web", "--from", &client]).ok()?;
                let open = answer["choices"][0]["candidates"].as_array()?.iter().filter(|it| it["share"] != 0).count();
                (open == 6).then_some(answer)
            })?;
            Ok(answer["choices"][0]["chosen"].as_str().unwrap_or_default().to_owned())
        };
        let first = choice("h1")?;
        others += u32::from(["h2", "h3"].iter().any(|host| choice(host).ok().as_ref() != Some(&first)));
        seen.insert(first);
    }
    ensure!(seen.len() == 6, "not every instance was chosen: {seen:?}");
    Ok(vec![
        Figure::new(format!("{clients} clients: other choice on another host"), others.into(), "", Bound::AtMost(0.0)),
        Figure::new("one of 50 leaves: clients of others that move", moved(50), "%", Bound::AtMost(1.0)),
    ])
}
