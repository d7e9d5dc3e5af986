//! Describes the shared certificates: why an order has failed or waits, until when, and what would help.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::{CertificateState, ProxyRunState};
use overlay_control::{ProblemCode, Timestamp};
use overlay_routes::proxy::AcmeChallenge;
use overlay_routes::site::CertificateSource;
use overlay_wire::ShellWord;

use super::{CertificateReport, state};
use crate::certificates::backoff::{OrderBackoff, WildcardFallback};
use crate::certificates::inner::is_authority;
use crate::certificates::limits::{LimitScope, OrderLimit};
use crate::certificates::public_pki::{self, TrustLevel, WEEKLY_CERTIFICATES};
use crate::certificates::requirements::{CertificateRequirements, MAX_ORDERED};
use crate::certificates::store::CertificateStore;
use crate::clock::unix_ms;
use crate::status::problem;
use crate::tables::ActiveTables;
use crate::tls::certificate::TlsCertificate;

/// A limit that ends sooner than this is not a problem by itself.
const MIN_REPORTED_WAIT_MS: u64 = 30_000;

pub(in crate::certificates) struct OrderReport<'a> {
    pub(in crate::certificates) requirements: &'a CertificateRequirements<'a>,
    pub(in crate::certificates) store: &'a CertificateStore,
    pub(in crate::certificates) backoff: &'a OrderBackoff,
    /// The names that have been due for long.
    pub(in crate::certificates) overdue: BTreeSet<&'a str>,
    pub(in crate::certificates) tables: &'a ActiveTables,
}

/// The reason why a name is not being ordered.
struct OrderDelay {
    why: String,
    advice: String,
    /// A Unix time.
    until_ms: u64,
}

impl OrderDelay {
    fn schedule(&self) -> String {
        if self.until_ms <= unix_ms() {
            return "the order will be retried soon".to_owned();
        }
        format!("the next order waits until {}", Timestamp::from_unix_ms(self.until_ms).to_short_string())
    }

    fn next(&self) -> String {
        format!("{}; {}", self.advice, self.schedule())
    }
}

impl OrderReport<'_> {
    pub(in crate::certificates) fn add_to(&self, report: &mut CertificateReport) {
        let CertificateRequirements { shared, in_use, .. } = self.requirements;

        let mut required = Vec::from_iter(shared);
        required.sort_by_key(|(_, requirement)| requirement.quota.is_some());
        let substitutes = in_use.iter().filter(|name| !shared.contains_key(*name));

        let mut names = required.into_iter().map(|(name, _)| name).chain(substitutes);
        for name in names.by_ref().take(MAX_ORDERED) {
            self.add_name(name, report);
        }
        report.unlisted += names.count();

        self.add_domains_over_limit(report);
    }

    fn add_name(&self, name: &str, report: &mut CertificateReport) {
        let current = self.store.shared_certificate(name);
        let expiry = current.as_ref().and_then(|certificate| certificate.expiry_warning(unix_ms()));
        let failures = self.backoff.failure(name).map_or(0, |failure| failure.count);

        let needs_order = current.is_none() || expiry.is_some() || failures > 0;
        let delay = if needs_order { self.delay(name) } else { None };

        match (expiry, &delay) {
            (_, Some(delay)) if self.is_replaced_by_single_names(name) => {
                let what = format!("{name} cannot be obtained, so each of its sites has a certificate of its own");
                report.fallbacks.push(problem(ProblemCode::CertificatePerName, what, &delay.why, delay.next()));
            }
            (Some(expiry), Some(delay)) => {
                report.add_problem(&format!("the certificate of {name} {expiry}"), &delay.why, &delay.next());
            }
            (Some(expiry), None) => {
                let (why, next) = match TrustLevel::of(&self.requirements.directory) {
                    TrustLevel::Staging => ("the proxy orders from a staging directory", "set `acme.directory` back"),
                    _ => ("no proxy has renewed it", "see `overlayctl status` on the proxy's other hosts"),
                };
                report.add_problem(&format!("the certificate of {name} {expiry}"), why, next);
            }
            (None, Some(delay)) => {
                let verb = if failures > 0 { "has failed" } else { "has to wait" };
                let mut next = delay.next();
                if self.could_use_single_names(name) {
                    next += "; with `acme.single_names = true`, each site that is not hidden gets its own, \
                             and its name becomes public";
                }
                report.add_problem(&format!("the order of a certificate for {name} {verb}"), &delay.why, &next);
            }
            (None, None)
                if current.is_none() && self.overdue.contains(name) && self.requirements.awaited.contains(name) =>
            {
                report.add_problem(
                    &format!("{name} has no certificate on this host"),
                    "its order is still under way, or waits for its turn, here or on another host",
                    "wait, and see `overlayctl status` on the proxy's other hosts",
                )
            }
            (None, None) => {}
        }

        let note = delay.map(|delay| delay.schedule()).or_else(|| self.origin_note(current.as_deref()?));
        let note = note.and_then(|text| report.note(text));
        let source = if is_authority(name) { CertificateSource::Inner } else { CertificateSource::Acme };
        report.certificates.push(CertificateState { failures, note, ..state(name, source, current.as_deref()) });
    }

    fn could_use_single_names(&self, wildcard: &str) -> bool {
        self.tables.settings.acme.as_ref().is_some_and(|acme| !acme.single_names)
            && self.backoff.fallback(wildcard) != WildcardFallback::Off
            && self.requirements.awaited.contains(wildcard)
    }

    fn is_replaced_by_single_names(&self, wildcard: &str) -> bool {
        let CertificateRequirements { awaited, in_use, .. } = self.requirements;
        let has_sites = self.requirements.covering.contains(wildcard);
        has_sites
            && self.backoff.fallback(wildcard) != WildcardFallback::Off
            && !awaited.contains(wildcard)
            && !in_use.contains(wildcard)
    }

    fn origin_note(&self, certificate: &TlsCertificate) -> Option<String> {
        let origin = &certificate.bundle.origin;

        if is_authority(&certificate.bundle.name) {
            None
        } else if TrustLevel::of(origin) == TrustLevel::Staging {
            Some("its certificate is from a staging directory, which clients do not trust".to_owned())
        } else {
            (*origin != self.requirements.directory).then(|| "its certificate is from a former directory".to_owned())
        }
    }

    /// The longer of a name's back-off and the limits on its order.
    fn delay(&self, name: &str) -> Option<OrderDelay> {
        let after_failure = self.backoff.failure(name).map(|failure| OrderDelay {
            why: failure.why.clone(),
            advice: failure.advice.as_deref().unwrap_or(failure.kind.advice(self.challenge())).to_owned(),
            until_ms: failure.until_ms,
        });

        let subject = self.requirements.order_subject(name, self.store);
        let limit = self.store.limits.lock().blocking_limit(&subject);
        let limit = limit.filter(|limit| after_failure.is_some() || limit.until_ms > unix_ms() + MIN_REPORTED_WAIT_MS);

        let by_limit = limit.and_then(|limit| self.explain(limit));
        after_failure.into_iter().chain(by_limit).max_by_key(|delay| delay.until_ms)
    }

    fn explain(&self, limit: OrderLimit) -> Option<OrderDelay> {
        let (why, advice) = match limit.scope {
            LimitScope::Reserved(_) if self.are_all_hosts_running() => return None,
            LimitScope::Reserved(_) => (
                "another host has ordered it, and has not shared it yet".to_owned(),
                "start the proxy on all its hosts",
            ),
            LimitScope::Spent { delegation, .. } => (
                format!("the claims under {delegation} have used up their share of this week's certificates"),
                "define the site, or use `--acme-dns` and names that the delegation's wildcard covers",
            ),
            _ => (limit.why, limit.kind.advice(self.challenge())),
        };
        Some(OrderDelay { why, advice: advice.to_owned(), until_ms: limit.until_ms })
    }

    fn are_all_hosts_running(&self) -> bool {
        self.tables.other_peers().all(|peer| peer.host.state == ProxyRunState::Running)
    }

    fn add_domains_over_limit(&self, report: &mut CertificateReport) {
        let mut by_domain: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
        for name in self.requirements.shared.keys() {
            by_domain.entry(public_pki::registered_domain(name)).or_default().push(name);
        }

        let has_limit = public_pki::has_weekly_limit(&self.requirements.directory);
        for (domain, names) in by_domain.into_iter().filter(|(_, names)| names.len() > WEEKLY_CERTIFICATES) {
            // Another authority that has issued them all has no such limit.
            if !has_limit && !names.iter().any(|name| self.requirements.awaited.contains(*name)) {
                continue;
            }

            let what = format!("more than {WEEKLY_CERTIFICATES} names in {domain} need a certificate of their own");
            let why = format!(
                "Let's Encrypt issues {WEEKLY_CERTIFICATES} new ones a week for a domain, and then one every 202 minutes"
            );
            let next = match self.challenge() {
                AcmeChallenge::Dns => {
                    "put the names directly below one domain, so that its wildcard covers them".to_owned()
                }
                _ => format!(
                    "get a wildcard by the DNS challenge: `overlayctl proxy set {} --acme-dns`",
                    ShellWord(&self.tables.name)
                ),
            };
            report.fallbacks.push(problem(ProblemCode::CertificatePerName, what, why, next));
        }
    }

    fn challenge(&self) -> AcmeChallenge {
        self.tables.settings.acme.as_ref().map_or(AcmeChallenge::Http, |acme| acme.challenge)
    }
}
