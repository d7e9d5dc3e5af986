//! The controller's report for `overlayctl kubernetes status`. It has what the objects' statuses cannot show.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::Timestamp;
use overlay_control::api::{GatewayReport, Problem, ProxySetReport};
use overlay_routes::kubernetes::ObjectKey;
use overlay_wire::ShellWord;

use super::outcome::{ObjectVerdict, ProxyGroup};
use super::state::ControllerState;
use super::{addresses, certificates};
use crate::problems::shortened;

pub(super) fn build(state: &ControllerState, now: Timestamp) -> GatewayReport {
    let mut report =
        GatewayReport { is_leader: state.is_leader, problems: problems(state), ..GatewayReport::default() };
    for (key, proxies) in desired_proxies(state) {
        let addresses =
            addresses::of(&state.objects, key).into_iter().filter_map(|address| address.ip.or(address.hostname));
        let set = ProxySetReport {
            owner: proxies.owner.to_string(),
            connected: connected(state, key),
            addresses: addresses.collect(),
        };
        report.proxies.insert(key.to_string(), set);
        warn_of_proxies(&mut report, state, key, proxies);
    }

    for notice in &state.outcome.notices {
        let what = format!("{} needs attention", notice.object);
        let next = "see \"Classes\" in docs/reference/gateway.md";
        report.warn(problem("INGRESS_CLASS", what, &notice.message, next));
    }
    warn_of_ingresses(&mut report, state);
    warn_of_certificates(&mut report, state, now);
    report
}

/// The sets of proxies that should run.
pub(super) fn desired_proxies(state: &ControllerState) -> impl Iterator<Item = (&ObjectKey, &ProxyGroup)> {
    state.outcome.proxies.iter().filter(|(_, proxies)| !proxies.ports.is_empty())
}

pub(super) fn connected(state: &ControllerState, proxies: &ObjectKey) -> usize {
    state.sessions.get(proxies).map_or(0, BTreeMap::len)
}

/// The watches and writes that fail at present.
pub(super) fn problems(state: &ControllerState) -> Vec<Problem> {
    let next = "correct the value, quota or permission that this names; the controller keeps trying";
    let writes = state.write_errors.iter().take(GatewayReport::MAX_WARNINGS);
    let writes = writes.map(|(object, why)| problem("WRITE_FAILED", format!("{object} cannot be written"), why, next));
    state.api_problems.all().into_iter().chain(writes).collect()
}

fn warn_of_proxies(report: &mut GatewayReport, state: &ControllerState, key: &ObjectKey, proxies: &ProxyGroup) {
    let sessions = state.sessions.get(key).into_iter().flat_map(BTreeMap::keys);
    let mut seen = BTreeSet::new();
    for Problem { what, why, next, .. } in sessions.filter_map(|id| state.proxy_problems.get(id)).flatten() {
        // A tenant can run its own proxy, so it must not choose the code by which warnings are bounded.
        if seen.insert(what) {
            report.warn(problem("PROXY_FAULT", format!("{}: {what}", proxies.owner), why, next));
        }
    }
}

fn warn_of_ingresses(report: &mut GatewayReport, state: &ControllerState) {
    for (id, verdict) in &state.outcome.verdicts {
        if let ObjectVerdict::Ingress { verdict, .. } = verdict
            && verdict.is_refused()
        {
            let reasons: Vec<_> = verdict.refusals.iter().map(ToString::to_string).collect();
            let next = format!("kubectl -n {} edit ingress {}", ShellWord(&id.key.namespace), ShellWord(&id.key.name));
            report.warn(problem("INGRESS_REFUSED", format!("{id} is refused"), &reasons.join("; "), &next));
        }
    }
}

fn warn_of_certificates(report: &mut GatewayReport, state: &ControllerState, now: Timestamp) {
    let now = (now.unix_ms() / 1000).cast_signed();
    let mut ending: Vec<_> =
        certificates::in_use(state).into_iter().filter(|(_, validity)| validity.is_ending(now)).collect();
    ending.sort_by_key(|(_, validity)| validity.not_after);

    for ((namespace, name), validity) in ending {
        let (code, verb) = if validity.not_after < now {
            ("CERTIFICATE_EXPIRED", "has expired")
        } else {
            ("CERTIFICATE_EXPIRING", "expires soon")
        };
        let end = Timestamp::from_unix_ms(u64::try_from(validity.not_after).unwrap_or(0) * 1000);
        let what = format!("the certificate in the Secret {namespace}/{name} {verb}");
        let why = format!("it is valid until {}, and has not been renewed", end.to_short_string());
        let next =
            format!("renew it; with cert-manager, see `kubectl -n {} describe certificates`", ShellWord(&namespace));
        report.warn(problem(code, what, &why, &next));
    }
}

fn problem(code: &str, what: String, why: &str, next: &str) -> Problem {
    shortened(Problem { code: code.to_owned(), what, why: why.to_owned(), next: next.to_owned() })
}
