//! The client certificates that were refused lately, for `status`.
//!
//! Anybody can cause a refusal. So they are fallbacks, which leave the host healthy, and only a few are kept. An entry
//! never changes, because each change would be logged.

use std::mem::discriminant;
use std::net::IpAddr;

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use parking_lot::Mutex;

use super::failure::{TlsFailure, TlsPeer};
use crate::clock::now_ms;
use crate::status::problem;

/// The most sites that are listed with one kind of cause. Scanners without a certificate thus hide no expired one.
const MAX_SITES_PER_CAUSE: usize = 3;
const SHOWN_MS: u64 = 300_000;

#[derive(Debug, Default)]
pub(crate) struct RefusedClients(Mutex<Vec<RefusedClient>>);

#[derive(Debug)]
struct RefusedClient {
    site: String,
    client: IpAddr,
    failure: TlsFailure,
    expires_ms: u64,
}

impl RefusedClients {
    /// `site` must be a configured name, and not one that the client has chosen.
    pub(crate) fn insert(&self, site: &str, client: IpAddr, failure: TlsFailure) {
        let mut refusals = self.0.lock();
        let mut alike = refusals.iter().filter(|refusal| discriminant(&refusal.failure) == discriminant(&failure));
        if alike.clone().count() >= MAX_SITES_PER_CAUSE || alike.any(|refusal| refusal.site == site) {
            return;
        }

        refusals.push(RefusedClient { site: site.to_owned(), client, failure, expires_ms: now_ms() + SHOWN_MS });
    }

    /// Forgets the old refusals, and lists the others.
    pub(crate) fn fallbacks(&self) -> Vec<Problem> {
        let mut refusals = self.0.lock();
        refusals.retain(|refusal| now_ms() < refusal.expires_ms);
        refusals.iter().map(RefusedClient::fallback).collect()
    }
}

impl RefusedClient {
    fn fallback(&self) -> Problem {
        let what = format!("{} has refused the TLS handshake of {}", self.site, self.client);
        let next =
            format!("if the client is yours, {}; `overlayctl tap` shows others", self.failure.remedy(TlsPeer::Client));
        problem(ProblemCode::ClientCertificate, what, &self.failure, next)
    }
}
