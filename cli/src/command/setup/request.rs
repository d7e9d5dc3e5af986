//! The checked command line. Files and the token are read here, so that an error in them shows before anything has changed.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use overlay_control::api::{ApiError, SecretText};
use overlay_control::codes::Code;
use overlay_definitions::definition::{Definition, key_named};
use overlay_routes::site::KeyTable;
use overlay_routing::membership::{Token, TokenError};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use serde_json::json;

use super::sites::DelegatedDomain;
use crate::args::SetupArgs;
use crate::command::{definition, membership};
use crate::output::CliError;

#[derive(Default)]
pub(super) struct SetupRequest {
    pub(super) args: SetupArgs,
    pub(super) invitation: Option<JoinParameters>,
    pub(super) domain: Option<DelegatedDomain>,
}

/// The token and addresses for joining an existing cluster.
pub(super) struct JoinParameters {
    pub(super) text: SecretText,
    pub(super) token: Token,
    /// Addresses to ask besides the token's.
    pub(super) at: Vec<SocketAddr>,
}

impl SetupRequest {
    pub(super) fn check(args: SetupArgs) -> Result<Self, CliError> {
        let invitation = args.join.as_deref().map(|source| invitation(source, &args.at)).transpose()?;
        let domain = match &args.domain {
            Some(name) => Some(DelegatedDomain { name: domain_name(name)?, acme: acme_settings(&args)? }),
            None => None,
        };
        Ok(Self { args, invitation, domain })
    }
}

fn invitation(source: &str, at: &[String]) -> Result<JoinParameters, CliError> {
    let text = membership::read_token(source)?;
    let token = text.reveal().parse().map_err(|error: TokenError| {
        let next = "copy all that `overlayctl invite` printed; nothing was changed";
        ApiError::new(Code::Token, "this is not a token", error.to_string(), next)
    })?;

    let at = at.iter().map(|text| membership::addresses_of(text)).collect::<Result<Vec<_>, _>>()?.concat();
    Ok(JoinParameters { text, token, at })
}

fn domain_name(text: &str) -> Result<String, ApiError> {
    let refusal = |why: &str| {
        let next = "write it as in --domain example.com, which includes all names below it";
        ApiError::new(Code::Invalid, format!("`{text}` is not a domain"), why, next)
    };

    let name = key_named(DefinitionKind::DELEGATION, text).map_err(|fault| refusal(&fault.why))?.name;
    if name.contains('*') || name.parse::<IpAddr>().is_ok() {
        return Err(refusal("it is a wildcard or an address"));
    }
    Ok(name)
}

/// The keys below `acme` that the user has given.
fn acme_settings(args: &SetupArgs) -> Result<KeyTable, ApiError> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
    let default_directory = variable("OVERLAY_ACME_DIRECTORY").map(|url| url.to_string_lossy().into_owned());
    let directory = args.acme_directory.clone().or(default_directory);
    let ca_file = args.acme_ca.clone().or(variable("OVERLAY_ACME_CA").map(PathBuf::from));
    let ca = ca_file.as_deref().map(definition::read_text).transpose()?;
    let challenge = args.acme_dns.then(|| "dns-01".to_owned());

    let given = [("email", args.acme_email.clone()), ("directory", directory), ("ca", ca), ("challenge", challenge)];
    let settings: KeyTable =
        given.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?.into()))).collect();

    let sample = KeyTable::from_iter([("hosts".to_owned(), json!(["sample"])), ("acme".to_owned(), json!(settings))]);
    Definition::Proxy(sample)
        .check(&DefinitionId::new(DefinitionKind::PROXY, "sample"))
        .map_err(|fault| definition::usage(DefinitionKind::PROXY, fault))?;
    Ok(settings)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn domain_is_one_name_in_lower_case() {
        assert_eq!(domain_name("Example.COM.").unwrap(), "example.com");
        for text in ["", "*", "*.example.com", "https://example.com", "a b.com", "192.0.2.1", "a.com'; id"] {
            assert!(domain_name(text).is_err(), "{text}");
        }
    }

    #[test]
    fn faulty_acme_settings_are_refused() {
        let email = |text: &str| SetupArgs { acme_email: Some(text.to_owned()), ..SetupArgs::default() };
        assert_eq!(acme_settings(&email("a@example.com")).unwrap()["email"], "a@example.com");
        assert!(acme_settings(&email("nobody")).is_err());
        assert!(
            acme_settings(&SetupArgs { acme_directory: Some("http://ca.test".into()), ..SetupArgs::default() })
                .is_err()
        );
    }
}
