//! The filters that need input, output or much memory: authentication, compression, the cache and reports of faults.

mod cache;
mod compress;
mod faults;
pub(crate) mod forward_auth;
mod passwords;
mod refusal;
mod tokens;

pub(crate) use cache::{CacheKey, CacheLookup, CacheStatus, SharedCache};
pub(crate) use compress::{compress, must_ask_for_whole};
pub(crate) use faults::injected_faults;
pub(crate) use forward_auth::AuthPermission;
pub(crate) use passwords::PasswordChecker;
pub(crate) use refusal::AuthRefusal;
pub(crate) use tokens::TokenIssuers;

use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;

/// The credentials of a request, if it has exactly one header for them, of this scheme.
fn credentials<'a>(headers: &'a HeaderMap, scheme: &str) -> Option<&'a str> {
    let mut all = headers.get_all(AUTHORIZATION).iter();
    let (given, rest) = all.next()?.to_str().ok()?.split_once(' ')?;
    (given.eq_ignore_ascii_case(scheme) && all.next().is_none()).then_some(rest.trim())
}
