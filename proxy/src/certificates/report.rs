//! Describes the certificates and their problems, for `status`, `site show` and the other hosts.

mod orders;

use std::collections::BTreeMap;
use std::path::Path;

use overlay_control::api::{CertificateState, Problem};
use overlay_control::{ProblemCode, Timestamp};
use overlay_routes::site::CertificateSource;
use overlay_wire::ShellWord;

pub(super) use self::orders::OrderReport;
use super::requirements::{MAX_ORDERED, SiteFault};
use super::store::CertificatesByName;
use crate::status::{MAX_SHOWN, SharedStatus, problem};
use crate::tables::ActiveTables;
use crate::tls::certificate::TlsCertificate;

/// The most names from files that are reported in full. Every member stores their state.
const MAX_REPORTED_FILES: usize = 512;
/// The space for further names, which are reported with only their expiry. It is enough for about 7,000.
const MAX_FURTHER_BYTES: usize = 256 * 1024;
/// The JSON of such an entry, without its name.
const FURTHER_ENTRY_BYTES: usize = 14;
/// The most names whose certificate is reported as missing. The whole report must fit one request.
const MAX_REPORTED_MISSING: usize = 1024;
/// The most notes for `site show`, for the same reason. `status` has the first problems in full.
const MAX_NOTES: usize = 256;
const PUBLISH_ADVICE: &str = "if the name may be public, set its `certificate` to `acme`";

#[derive(Debug, Default)]
pub(super) struct CertificateReport {
    certificates: Vec<CertificateState>,
    /// Sites without a certificate or an order.
    missing: Vec<CertificateState>,
    further_files: BTreeMap<String, u64>,
    unlisted: usize,
    notes: usize,
    fallbacks: Vec<Problem>,
    problems: Vec<Problem>,
}

impl CertificateReport {
    pub(super) fn add_problems(&mut self, problems: impl IntoIterator<Item = Problem>) {
        self.problems.extend(problems);
    }

    /// Adds the fault of a site. `directory` is the place for certificate files.
    pub(super) fn add_site_fault(&mut self, name: &str, fault: SiteFault, tables: &ActiveTables, directory: &Path) {
        let directory = directory.display();
        let missing = format!("{name} has no certificate on this host");

        match fault {
            SiteFault::InvalidClientCa => self.add_problem(
                &format!("an authority in the `client_ca` of {name} has expired, or is not valid yet"),
                "clients with its certificates are refused",
                "replace it in the site's `client_ca`, or take it out",
            ),
            SiteFault::OutsideInnerDomain => self.add_problem(
                &missing,
                &format!("the inner authority signs only names below {}", tables.domain),
                &format!(
                    "add its domain with `overlayctl proxy set {} --set local_domains=DOMAIN`",
                    ShellWord(&tables.name)
                ),
            ),
            SiteFault::NoAcmeAuthority => self.add_problem(
                &missing,
                "its proxy has no ACME authority",
                &format!("`overlayctl proxy set {} --acme`", ShellWord(&tables.name)),
            ),
            SiteFault::TooManyOrders => self.add_problem(
                &missing,
                &format!("a proxy orders at most {MAX_ORDERED}"),
                &format!("use `--acme-dns`, or put a wildcard certificate into {directory}"),
            ),
            SiteFault::PrivateName => self.add_unordered(
                name,
                "no public authority signs a name outside the internet's domains",
                &format!(
                    "add its domain to the proxy's `local_domains`, put its certificate and key into {directory}, \
                     or set its `certificate` to `none` for plain HTTP"
                ),
            ),
            SiteFault::HiddenLacksFile => self.add_unordered(
                name,
                "its certificate file is missing or has expired, and an order would make the hidden name public",
                &format!("put a valid certificate and its key into {directory}; {PUBLISH_ADVICE}"),
            ),
            SiteFault::HiddenLacksWildcard => self.add_unordered(
                name,
                "a wildcard should cover it, and an order of its own would make the hidden name public",
                &format!(
                    "run `overlayctl proxy set {} --acme-dns`, or put the wildcard's certificate into {directory}; \
                     {PUBLISH_ADVICE}",
                    ShellWord(&tables.name)
                ),
            ),
            SiteFault::WildcardNeedsDns => self.add_unordered(
                name,
                "a wildcard needs the DNS challenge",
                &format!("`overlayctl proxy set {} --acme-dns`", ShellWord(&tables.name)),
            ),
            SiteFault::WildcardTooWide => self.add_unordered(
                name,
                "a wildcard must be at or below a registered domain",
                &format!("use a longer name, or put a certificate and its key into {directory}"),
            ),
            SiteFault::NoFile => self.add_problem(
                &missing,
                "no file covers the name",
                &format!("put its certificate and key into {directory}"),
            ),
            SiteFault::ExpectedFile(reason) => {
                let next = format!(
                    "put its certificate and key into {directory}; \
                     it serves plain HTTP only if you set its `certificate` to `none`"
                );
                self.add_problem(&missing, reason.explanation(), &next);
                self.add_missing(state(name, CertificateSource::Files, None));
            }
            SiteFault::ExpiringFile(expiry) => self.add_problem(
                &format!("the certificate of {name} {expiry}"),
                "it comes from a file",
                &format!("replace it in {directory}"),
            ),
        }
    }

    /// Adds a site that speaks plain HTTP until it has a certificate.
    pub(super) fn add_plain(&mut self, name: &str) {
        self.add_missing(state(name, CertificateSource::None, None));
    }

    fn add_unordered(&mut self, name: &str, why: &str, next: &str) {
        self.add_problem(&format!("no certificate is ordered for {name}"), why, next);

        let note = self.note(why.to_owned());
        self.add_missing(CertificateState { note, ..state(name, CertificateSource::Acme, None) });
    }

    fn add_missing(&mut self, state: CertificateState) {
        if self.missing.len() < MAX_REPORTED_MISSING {
            self.missing.push(state);
        } else {
            self.unlisted += 1;
        }
    }

    fn note(&mut self, text: String) -> Option<String> {
        self.notes += 1;
        (self.notes <= MAX_NOTES).then_some(text)
    }

    pub(super) fn add_files(&mut self, files: &CertificatesByName) {
        for (name, certificate) in files.iter().take(MAX_REPORTED_FILES) {
            self.certificates.push(state(name, CertificateSource::Files, Some(certificate)));
        }

        let mut bytes = 0;
        for (name, certificate) in files.iter().skip(MAX_REPORTED_FILES) {
            bytes += FURTHER_ENTRY_BYTES + name.len();
            if bytes <= MAX_FURTHER_BYTES {
                self.further_files.insert(name.clone(), certificate.valid_ms.end / 1000);
            } else {
                self.unlisted += 1;
            }
        }
    }

    pub(super) fn publish(self, status: &SharedStatus, authorities: Option<String>) {
        status.set_problems("certificates", self.problems);
        status.set_problems("wildcards", self.fallbacks);
        status.change_state(|state| {
            state.certificates = self.missing;
            state.certificates.extend(self.certificates);
            state.further_files = self.further_files;
            state.unlisted_certificates = self.unlisted;
            state.authority = authorities;
        });
    }

    fn add_problem(&mut self, what: &str, why: &str, next: &str) {
        if self.problems.len() < MAX_SHOWN {
            self.problems.push(problem(ProblemCode::SiteCertificate, what, why, next));
        }
    }
}

fn state(name: &str, source: CertificateSource, certificate: Option<&TlsCertificate>) -> CertificateState {
    CertificateState {
        name: name.to_owned(),
        source: source.name().to_owned(),
        fingerprint: certificate.map(|certificate| certificate.fingerprint.clone()).unwrap_or_default(),
        expires: certificate.map(|certificate| Timestamp::from_unix_ms(certificate.valid_ms.end)),
        ..CertificateState::default()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::tls::certificate::PemBundle;

    #[test]
    fn thousands_of_files_are_listed_or_counted() {
        let key = rcgen::KeyPair::generate().unwrap();
        let signed = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap().self_signed(&key).unwrap();
        let certificate = Arc::new(TlsCertificate::new(PemBundle::generated("a.test", &signed, &key)).unwrap());
        let files = (0..10_000).map(|number| (format!("site-{number}.example.com"), Arc::clone(&certificate)));

        let mut report = CertificateReport::default();
        report.add_files(&files.collect());

        let listed = report.certificates.len() + report.further_files.len();
        assert!((7000..10_000).contains(&listed));
        assert_eq!(listed + report.unlisted, 10_000);
    }
}
