//! The public authorities: which directories are theirs, and how they count names.

use hyper::Uri;

/// The new certificates that Let's Encrypt issues in a week for one registered domain.
pub(super) const WEEKLY_CERTIFICATES: usize = 50;

const LETS_ENCRYPT: &str = "letsencrypt.org";
const GOOGLE: &str = "pki.goog";
/// The domains of the directories of well-known public authorities.
const PUBLIC_AUTHORITIES: [&str; 5] = [LETS_ENCRYPT, "zerossl.com", GOOGLE, "ssl.com", "actalis.com"];

/// How widely an authority's certificates are trusted, as far as the URL of its directory tells.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TrustLevel {
    /// It is meant for testing, and no client trusts it.
    Staging,
    Private,
    Public,
}

impl TrustLevel {
    pub(super) fn of(directory: &str) -> Self {
        let has_word = |word: &str| directory.split(['.', '-', '/', ':']).any(|part| part.eq_ignore_ascii_case(word));
        let is_public = is_public_authority(directory);

        if has_word("staging") || is_public && has_word("test") {
            Self::Staging
        } else if is_public {
            Self::Public
        } else {
            Self::Private
        }
    }
}

/// Whether a directory belongs to a public authority. Its staging directory does too.
pub(super) fn is_public_authority(directory: &str) -> bool {
    operator(directory).is_some()
}

/// Whether [`WEEKLY_CERTIFICATES`] is known to apply.
pub(super) fn has_weekly_limit(directory: &str) -> bool {
    operator(directory) == Some(LETS_ENCRYPT) && TrustLevel::of(directory) == TrustLevel::Public
}

/// Whether an account needs a mail address.
pub(super) fn needs_contact(directory: &str) -> bool {
    operator(directory) == Some(GOOGLE)
}

fn operator(directory: &str) -> Option<&'static str> {
    let host = directory.parse::<Uri>().ok()?.host()?.to_ascii_lowercase();
    PUBLIC_AUTHORITIES.into_iter().find(|domain| *domain == registered_domain(&host))
}

/// The public suffix of a name with one more label, such as `example.co.uk`.
pub(super) fn registered_domain(name: &str) -> &str {
    let name = without_wildcard(name);
    psl::domain_str(name).unwrap_or(name)
}

/// The domain whose control an order for a name proves (RFC 8555, section 7.1.3).
pub(super) fn without_wildcard(name: &str) -> &str {
    name.strip_prefix("*.").unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_is_graded_by_its_url() {
        for (directory, level) in [
            ("https://acme-v02.api.letsencrypt.org/directory", TrustLevel::Public),
            ("https://acme-staging-v02.api.letsencrypt.org/directory", TrustLevel::Staging),
            ("https://dv.acme-v02.api.pki.goog/directory", TrustLevel::Public),
            ("https://dv.acme-v02.test-api.pki.goog/directory", TrustLevel::Staging),
            ("https://letsencrypt.org.test/directory", TrustLevel::Private),
            ("https://192.0.2.1:14000/dir", TrustLevel::Private),
        ] {
            assert_eq!(TrustLevel::of(directory), level, "{directory}");
        }
    }
}
