//! The targets of nginx's rewrites and redirects, in annotations and in snippets.

use http::uri::Authority;

use crate::nginx::NewQuery;
use crate::rewrite::{HostName, Redirect, Scheme, Template};

/// Whether nginx redirects to a replacement, even if nothing asks for that.
pub(super) fn is_url(text: &str) -> bool {
    ["http://", "https://", "$scheme://"].iter().any(|start| text.starts_with(start))
}

/// A new path, with its query if it has one.
pub(super) fn rewrite(text: &str) -> Option<(Template, Option<NewQuery>)> {
    let target = Template::for_redirect(&with_groups(text)?).ok()?.0;
    let Some((path, query)) = target.split_once('?').filter(|_| !target.contains('#')) else {
        return Some((target.try_into().ok()?, None));
    };

    // A final question mark drops the client's query.
    let query = NewQuery { template: query.trim_end_matches('?').to_owned(), keeps_sent: !target.ends_with('?') };
    Some((path.to_owned().try_into().ok()?, Some(query)))
}

pub(super) fn redirect(url: &str) -> Option<Redirect> {
    let (scheme, rest) = url.split_once("://").filter(|_| !url.ends_with('?'))?;
    let scheme = [Scheme::Http, Scheme::Https].into_iter().find(|known| known.name() == scheme);
    let mut redirect = Redirect { scheme, ..Redirect::default() };

    let target = match rest.strip_prefix("$host").or(rest.strip_prefix("$http_host")) {
        Some(target) => target.strip_prefix(":$server_port").unwrap_or(target),
        None => {
            let (authority, target) = rest.split_at(rest.find(['/', '?', '#', '$']).unwrap_or(rest.len()));
            let authority: Authority = authority.parse().ok()?;
            redirect.host = Some(HostName::try_from(authority.host().to_ascii_lowercase()).ok()?);
            redirect.port = authority.port_u16();
            target
        }
    };

    match target {
        "$request_uri" | "$uri" => {}
        _ if target.starts_with(|first| !"/?#$".contains(first)) => return None,
        _ => redirect.path = Some(Template::for_redirect(&with_groups(target)?).ok()?),
    }
    Some(redirect)
}

/// A replacement as a rule's template.
fn with_groups(text: &str) -> Option<String> {
    braced_groups(&format!("/{}", text.trim_start_matches('/')))
}

/// Writes `$1` as `${1}`, since nginx takes only one digit. The text must have no other variable.
pub(super) fn braced_groups(text: &str) -> Option<String> {
    let mut parts = text.split('$');
    let mut braced = parts.next()?.to_owned();
    for part in parts {
        let (digit, rest) = part.split_at_checked(1).filter(|(digit, _)| matches!(digit.as_bytes(), [b'1'..=b'9']))?;
        braced += &format!("${{{digit}}}{rest}");
    }
    Some(braced)
}
