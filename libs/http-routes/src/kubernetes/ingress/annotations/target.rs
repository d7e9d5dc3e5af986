//! The annotation `rewrite-target`: a new path with an optional query, or a URL to which nginx redirects.

use super::reader::AnnotationReader;
use crate::kubernetes::ingress::replacement::{is_url, redirect, rewrite};
use crate::kubernetes::ingress::settings::IngressSettings;

const NAME: &str = "rewrite-target";

pub(super) fn read(reader: &mut AnnotationReader<'_>, settings: &mut IngressSettings) {
    let Some(written) = reader.text(NAME) else { return };

    if is_url(written) {
        let expected = "a URL in which only $scheme, $host, $1 to $9 and a final $request_uri are variables";
        let redirect = reader.parsed(NAME, expected, redirect);
        if settings.rule.redirect.is_none() {
            settings.rule.redirect = redirect.map(Box::new);
        }
    } else if let Some((path, query)) = reader.parsed(NAME, "a path in which only $1 to $9 are variables", rewrite) {
        settings.rewrite_target = Some(path);
        settings.extras.query = query;
    }
}
