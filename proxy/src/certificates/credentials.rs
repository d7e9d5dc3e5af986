//! The file `acme.env`: the DNS provider with its address and credentials, and the key of an external account.
//!
//! It has the variables of lego, the ACME client inside Traefik. No message quotes the file, because even a faulty
//! line may hold a secret. For the same reason the types that hold values have no `Debug`.

mod fault;
mod providers;
#[cfg(test)]
mod tests;
mod tsig_key;
mod variables;

use std::path::{Path, PathBuf};

use hyper::Uri;
use instant_acme::ExternalAccountKey;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_routes::proxy::{AcmeChallenge, AcmeSettings};

pub(super) use self::fault::CredentialsFault;
pub(super) use self::providers::{
    Cloudflare, CloudflareLogin, DnsProvider, ProviderApi, Rfc2136, Webhook, WebhookMode,
};
use self::variables::EnvVariables;
use crate::status::problem;

/// The file's name in the directory of certificates.
pub(super) const FILE_NAME: &str = "acme.env";
/// The shortest part of a secret that is hidden. A server may cut a secret off, or escape some of its characters.
const MIN_HIDDEN_BYTES: usize = 8;

/// One reading of the file.
pub(super) struct AcmeCredentials {
    path: PathBuf,
    variables: Result<EnvVariables, CredentialsFault>,
}

impl AcmeCredentials {
    pub(super) fn read(directory: &Path) -> Self {
        let path = directory.join(FILE_NAME);
        Self { variables: EnvVariables::read(&path), path }
    }

    /// A hash of the values; 0 without a usable file.
    pub(super) fn revision(&self) -> u64 {
        self.variables.as_ref().map_or(0, EnvVariables::hash)
    }

    pub(super) fn provider(&self) -> Result<DnsProvider, CredentialsFault> {
        DnsProvider::new(self.variables.as_ref().map_err(CredentialsFault::clone)?)
    }

    /// The key that binds a new account at this authority to an external one (RFC 8555, section 7.3.4).
    pub(super) fn external_account(&self, directory: &Uri) -> Result<Option<ExternalAccountKey>, CredentialsFault> {
        let variables = match &self.variables {
            Ok(variables) => variables,
            Err(CredentialsFault::Missing) => return Ok(None),
            Err(fault) => return Err(fault.clone()),
        };

        let Some((id, key)) = variables.pair("LEGO_EAB_KID", "LEGO_EAB_HMAC")? else { return Ok(None) };
        if let Some(server) = variables.get("LEGO_SERVER")
            && server.url()? != *directory
        {
            return Ok(None);
        }
        Ok(Some(ExternalAccountKey::new(id.text().to_owned(), &key.base64()?)))
    }

    /// Takes the secrets out of a text that a server has sent.
    pub(super) fn redact(&self, text: &str) -> String {
        let mut is_hidden = vec![false; text.len()];
        for secret in self.variables.iter().flat_map(EnvVariables::secrets) {
            let length = secret.len().min(MIN_HIDDEN_BYTES);
            for (start, part) in text.as_bytes().windows(length).enumerate() {
                if secret.as_bytes().windows(length).any(|known| known.eq_ignore_ascii_case(part)) {
                    is_hidden[start..start + length].fill(true);
                }
            }
        }

        let mut redacted = String::new();
        for (at, character) in text.char_indices() {
            if !is_hidden[at] {
                redacted.push(character);
            } else if at == 0 || !is_hidden[at - 1] {
                redacted.push_str("[hidden]");
            }
        }
        redacted
    }

    /// The problems of the file for a proxy with these settings.
    pub(super) fn problems(&self, settings: Option<&AcmeSettings>) -> Vec<Problem> {
        let path = self.path.display();
        let mut problems = Vec::new();
        let mut add = |what: &str, why: String, next: &str| {
            problems.push(problem(ProblemCode::SiteCertificate, what, why, next));
        };

        if let Some(settings) = settings {
            if settings.challenge == AcmeChallenge::Dns
                && let Err(fault) = self.provider()
            {
                add("this host cannot order certificates by DNS", format!("{path}: {fault}"), fault.advice());
            } else if let Err(fault) = self.external_account(&settings.directory.0) {
                add("this host cannot open an ACME account", format!("{path}: {fault}"), fault.advice());
            }
        }

        for file in self.variables.iter().flat_map(EnvVariables::public_files) {
            add(
                "every user of this host can read the credentials for ACME",
                format!("{} and its directories are open to all", file.display()),
                "give the file the group overlay-proxy and the mode 0640, and consider new credentials",
            );
        }
        problems
    }
}
