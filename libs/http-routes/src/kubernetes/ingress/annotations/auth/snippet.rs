//! The directives that shape the request to an authentication service, and those that use its response.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use http::header::SET_COOKIE;
use regex_lite::Regex;

use crate::gateway::{AuthSubrequest, AuthTextPart};
use crate::kubernetes::ingress::directives::{self, Directive, SyntaxError};
use crate::kubernetes::ingress::snippet::{MAX_EFFECTS, MAX_FAULTS};
use crate::values::{Field, quoted};
use crate::variables::{MAX_VARIABLES, NginxText, TextError};

/// The script in oauth2-proxy's guide that passes a session's second cookie on. The proxy passes all of them on.
static COOKIE_SCRIPT: LazyLock<Regex> = LazyLock::new(|| {
    let tokens = [
        r#"access_by_lua_block \{ if ngx\.var\.\w+ ~= "" then ngx\.header\["Set-Cookie"\] = "[\w-]+=""#,
        r#"\.\. ngx\.var\.\w+ \.\. ngx\.var\.auth_cookie:match\("\(; \.\*\)"\) end \}"#,
    ];
    Regex::new(&tokens.join(" ").replace(' ', r"\s*")).expect("the expression is valid")
});
static VARIABLE: LazyLock<Regex> = LazyLock::new(|| Regex::new(r"\$(?:\w+|\{\w+\})").expect("the expression is valid"));

/// The reason why a part of `auth-snippet` cannot be translated.
#[derive(Debug, thiserror::Error)]
pub(in crate::kubernetes::ingress) enum AuthSnippetError {
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
    #[error(transparent)]
    Text(#[from] TextError),
    #[error("the header {} cannot be set", quoted(.0))]
    Header(String),
    #[error("the directive {} may change who is let in, and only headers can be set; remove it", quoted(.0))]
    Directive(String),
    #[error("the request to the service would get more than {MAX_EFFECTS} headers")]
    TooManyHeaders,
}

/// The variables of `auth_request_set`, and their uses in `configuration-snippet`.
#[derive(Debug, Default)]
pub(super) struct AuthCaptures {
    /// The header of the response for each name; `None` if the variable stays empty.
    variables: BTreeMap<String, Option<Field>>,
    pub(super) identity: Vec<(Field, Vec<AuthTextPart>)>,
    pub(super) always_sets_cookies: bool,
}

/// Parses `configuration-snippet`, and leaves out the directives that belong to the authentication service.
pub(in crate::kubernetes::ingress) fn other_directives(text: &str) -> Result<Vec<Directive>, SyntaxError> {
    AuthCaptures::default().take_from(text)
}

/// Sets one header of the request to the service.
pub(in crate::kubernetes::ingress) fn set_header(
    subrequest: &mut AuthSubrequest,
    name: &str,
    value: &str,
) -> Result<(), AuthSnippetError> {
    let text = NginxText::parse(value)?;
    match Field::try_from(name.to_owned()) {
        Ok(_) if subrequest.headers.len() >= MAX_EFFECTS => return Err(AuthSnippetError::TooManyHeaders),
        Ok(field) => subrequest.headers.push((field, text)),
        // The request has no body, and none of the client's headers about the connection.
        Err(_) if value.is_empty() => {}
        Err(_) if name.eq_ignore_ascii_case("host") => subrequest.host = Some(text),
        Err(_) => return Err(AuthSnippetError::Header(name.to_owned())),
    }
    Ok(())
}

/// Applies `auth-snippet`, and returns its faults.
pub(super) fn apply(text: &str, subrequest: &mut AuthSubrequest, captures: &mut AuthCaptures) -> Vec<AuthSnippetError> {
    let directives = match directives::parse(text) {
        Ok(directives) => directives,
        Err(error) => return vec![error.into()],
    };

    let mut faults = Vec::new();
    for directive in directives {
        match tokens(&directive)[..] {
            ["proxy_set_header", name, value] => faults.extend(set_header(subrequest, name, value).err()),
            // Vouch's guide has these. nginx never evaluates them in this place.
            ["auth_request_set", variable, _] => {
                captures.variables.entry(variable_name(variable)).or_default();
            }
            ["proxy_pass_request_body", "off"]
            | ["proxy_ssl_verify" | "proxy_ssl_server_name", "on"]
            | ["proxy_ssl_trusted_certificate", "/etc/ssl/certs/ca-certificates.crt"]
            | ["proxy_ssl_session_reuse" | "proxy_ssl_verify_depth" | "proxy_buffer_size" | "proxy_buffers", ..] => {}
            _ => faults.push(AuthSnippetError::Directive(directive.name.clone())),
        }
    }
    faults.truncate(MAX_FAULTS);
    faults
}

impl AuthCaptures {
    /// Reads `configuration-snippet`. Its faults are reported with its [`other_directives`].
    pub(super) fn of(text: &str) -> Self {
        let mut captures = Self::default();
        let _ = captures.take_from(text);
        captures
    }

    /// Parses a text that may have these variables beside those of the request.
    pub(super) fn text_parts(&self, text: &str) -> Result<Vec<AuthTextPart>, TextError> {
        if text.matches('$').count() > MAX_VARIABLES {
            return Err(TextError::TooManyVariables);
        }

        let mut text_parts = Vec::new();
        let mut start = 0;
        for variable in VARIABLE.find_iter(text) {
            let Some(header) = self.variables.get(&variable_name(variable.as_str())) else { continue };
            text_parts.push(AuthTextPart::Request(NginxText::parse(&text[start..variable.start()])?));
            text_parts.extend(header.clone().map(AuthTextPart::Response));
            start = variable.end();
        }
        text_parts.push(AuthTextPart::Request(NginxText::parse(&text[start..])?));
        Ok(text_parts)
    }

    fn take_from(&mut self, text: &str) -> Result<Vec<Directive>, SyntaxError> {
        let mut directives = directives::parse(&COOKIE_SCRIPT.replace(text, ""))?;
        self.variables.insert("auth_cookie".to_owned(), Some(Field(SET_COOKIE)));

        directives.retain(|directive| self.take_definition(directive).is_none());
        directives.retain(|directive| self.take_use(directive).is_none());
        Ok(directives)
    }

    fn take_definition(&mut self, directive: &Directive) -> Option<()> {
        let ["auth_request_set", variable, source] = tokens(directive)[..] else { return None };
        // nginx lets a snippet redefine variables such as `$args`.
        if NginxText::parse(variable).is_ok() || VARIABLE.find(source)?.len() != source.len() {
            return None;
        }
        // Only the script for cookies can use these. Anywhere else the variable stays unknown.
        if source.starts_with("$upstream_cookie_") {
            return Some(());
        }

        let header = source.strip_prefix("$upstream_http_")?.replace('_', "-").try_into().ok()?;
        self.variables.insert(variable_name(variable), Some(header));
        Some(())
    }

    fn take_use(&mut self, directive: &Directive) -> Option<()> {
        match tokens(directive)[..] {
            // A line beyond the limit is left over, and its unknown variable refuses the Ingress.
            ["proxy_set_header", name, value] if self.identity.len() < MAX_EFFECTS => {
                let text_parts = self.text_parts(value).ok().filter(|text_parts| text_parts.len() > 1)?;
                self.identity.push((name.to_owned().try_into().ok()?, text_parts));
            }
            ["add_header", name, value] if self.passes_cookies(name, value) => {}
            ["add_header", name, value, "always"] if self.passes_cookies(name, value) => {
                self.always_sets_cookies = true
            }
            _ => return None,
        }
        Some(())
    }

    fn passes_cookies(&self, name: &str, value: &str) -> bool {
        SET_COOKIE == name && self.variables.get(&variable_name(value)) == Some(&Some(Field(SET_COOKIE)))
    }
}

fn variable_name(variable: &str) -> String {
    variable.trim_matches(['$', '{', '}']).to_ascii_lowercase()
}

/// The name and the arguments of a directive; none if it has a block.
fn tokens(directive: &Directive) -> Vec<&str> {
    if directive.block.is_some() {
        return Vec::new();
    }
    [&directive.name].into_iter().chain(&directive.arguments).map(String::as_str).collect()
}
