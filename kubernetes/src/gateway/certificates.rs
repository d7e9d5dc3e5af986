//! The expiry of the certificates that proxies show to clients.

use std::collections::BTreeMap;

use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;

use super::state::ControllerState;

/// Let's Encrypt's certificates of 90 days are renewed 30 days before their end, so by now that has failed for long.
const NOTICE_SECONDS: i64 = 14 * 86_400;

/// The validity of a certificate, in Unix time.
#[derive(Debug, Clone, Copy)]
pub(super) struct ValidityPeriod {
    pub(super) not_before: i64,
    pub(super) not_after: i64,
}

impl ValidityPeriod {
    /// Whether it should have been renewed. A short-lived certificate has until the last quarter of its life.
    pub(super) fn is_ending(self, now: i64) -> bool {
        self.not_after - now < NOTICE_SECONDS.min((self.not_after - self.not_before) / 4)
    }

    fn of(chain: &str) -> Option<Self> {
        let leaf = CertificateDer::from_pem_slice(chain.as_bytes()).ok()?;
        let (_, parsed) = x509_parser::parse_x509_certificate(&leaf).ok()?;
        let validity = parsed.validity();
        Some(Self { not_before: validity.not_before.timestamp(), not_after: validity.not_after.timestamp() })
    }
}

/// The certificates of all listeners, by the namespace and name of their Secret.
pub(super) fn in_use(state: &ControllerState) -> BTreeMap<(&str, &str), ValidityPeriod> {
    let listeners = state.outcome.proxies.values().flat_map(|proxies| &proxies.plan.listeners);
    let chains: BTreeMap<_, _> = listeners
        .flat_map(|listener| &listener.certificates)
        .filter_map(|credential| Some((credential.origin.split_once('/')?, &credential.chain)))
        .collect();
    chains.into_iter().filter_map(|(secret, chain)| Some((secret, ValidityPeriod::of(chain)?))).collect()
}
