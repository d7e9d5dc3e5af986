//! The annotations for passwords, client certificates and authentication services.

mod service;
pub(in crate::kubernetes::ingress) mod snippet;

use http::header::AUTHORIZATION;

use super::reader::{AnnotationReader, items};
use crate::gateway::{ClientCertificates, VerifyClient};
use crate::kubernetes::ingress::IngressRefusal;
use crate::kubernetes::ingress::logins::{BasicAuthSettings, ClientCertRequirement, LoginSettings, UserFormat};
use crate::kubernetes::ingress::path::CHALLENGES;
use crate::kubernetes::ingress::settings::IngressSettings;
use crate::values::{AnchoredRegex, Field, FieldValue};

/// Adds the logins to the other settings of an Ingress.
pub(super) fn read(reader: &mut AnnotationReader<'_>, settings: &mut IngressSettings) {
    let open_paths = reader.take_default("no-auth-locations").unwrap_or(CHALLENGES);
    let logins = LoginSettings {
        passwords: passwords(reader),
        service: service::read(reader),
        clients: client_cert_requirement(reader),
        satisfies_any: reader.parsed_or_ignored("satisfy", "any or all", satisfies_any).unwrap_or(false),
        open_paths: items(open_paths).map(str::to_owned).collect(),
    };

    if settings.is_passthrough && logins.authenticates() {
        reader.refuse(IngressRefusal::PassthroughWithAuth);
    }
    if logins.satisfies_any && logins.authenticates() && !settings.rule.deny_sources.is_empty() {
        reader.differs("satisfy", "does not let a client from a denied range log in");
    }

    // ingress-nginx keeps the password from the backend, unless the authentication service replaces it.
    let authorization = Field(AUTHORIZATION);
    if logins.passwords.is_some() && !logins.service.as_ref().is_some_and(|service| service.sets(&authorization)) {
        settings.rule.request_headers.get_or_insert_default().remove.push(authorization);
    }
    settings.logins = logins;
}

fn satisfies_any(value: &str) -> Option<bool> {
    matches!(value, "any" | "all").then_some(value == "any")
}

fn passwords(reader: &mut AnnotationReader<'_>) -> Option<BasicAuthSettings> {
    reader.text("auth-type")?;
    reader.keyword("auth-type", "basic");

    let format = reader.parsed("auth-secret-type", "auth-file or auth-map", |value| match value {
        "auth-file" => Some(UserFormat::File),
        "auth-map" => Some(UserFormat::Map),
        _ => None,
    });
    let realm =
        reader.text("auth-realm").map(|realm| realm.replace(|c: char| c.is_control() || "\"\\".contains(c), ""));
    let secret = reader.reference("auth-secret").ok_or(IngressRefusal::NoPasswordSecret);
    Some(BasicAuthSettings { secret: reader.accept(secret)?, format: format.unwrap_or(UserFormat::File), realm })
}

fn client_cert_requirement(reader: &mut AnnotationReader<'_>) -> Option<ClientCertRequirement> {
    let earlier_refusals = reader.verdict.refusals.len();
    let verify = reader.parsed("auth-tls-verify-client", "on, off, optional or optional_no_ca", verify_client);
    let Some(secret) = reader.reference("auth-tls-secret") else {
        if verify.is_some_and(|verify| verify != VerifyClient::Off) {
            reader.refuse(IngressRefusal::NoAuthoritySecret);
        }
        return None;
    };

    let settings = ClientCertificates {
        verify: verify.unwrap_or_default(),
        // ingress-nginx takes 0 for its default too.
        max_intermediates: reader.number("auth-tls-verify-depth").unwrap_or(1).max(1),
        subject: reader.parsed("auth-tls-match-cn", "an expression without look-around", subject_pattern),
        error_page: reader.parsed_or_ignored("auth-tls-error-page", "an absolute URL without variables", error_page),
        passes_certificate: reader.is_on("auth-tls-pass-certificate-to-upstream"),
        ..ClientCertificates::default()
    };
    Some(ClientCertRequirement {
        secret,
        settings: (reader.verdict.refusals.len() == earlier_refusals).then_some(settings),
    })
}

fn verify_client(value: &str) -> Option<VerifyClient> {
    crate::values::read(value.into()).ok()
}

/// nginx searches the whole subject for the expression, which may be in quotes.
fn subject_pattern(value: &str) -> Option<AnchoredRegex> {
    let unquoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote));
    let alone = AnchoredRegex::try_from(unquoted.unwrap_or(value).to_owned()).ok()?;
    format!(".*(?:{}).*", alone.source()).try_into().ok()
}

fn error_page(value: &str) -> Option<FieldValue> {
    let is_url = value.starts_with("https://") || value.starts_with("http://");
    value.to_owned().try_into().ok().filter(|_| is_url && !value.contains('$'))
}
