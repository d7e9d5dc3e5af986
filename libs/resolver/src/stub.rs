//! A stub resolver (RFC 1123, section 6.1.3.1): which names are tried, at which servers, and in which order.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use domain::base::Name;
use domain::base::iana::Rtype;

use crate::LookupError;
use crate::exchange;
use crate::files::{self, ResolverSettings};

/// The addresses of a name, from the text of `/etc/hosts` or else from the DNS.
pub(crate) fn addresses(name: &str, hosts: &str, settings: &ResolverSettings) -> Result<Vec<IpAddr>, LookupError> {
    let plain = name.strip_suffix('.').unwrap_or(name);
    let listed = files::in_hosts(hosts, plain);
    if !listed.is_empty() {
        return Ok(listed);
    }
    // RFC 6761, section 6.3.
    if plain.rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("localhost")) {
        return Ok(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
    }
    if plain.is_empty() || Name::vec_from_str(name).is_err() {
        return Err(LookupError::Invalid);
    }
    let mut failure = LookupError::Unknown;
    // A domain can make a name too long.
    for candidate in settings.candidates(name).iter().filter_map(|name| Name::vec_from_str(name).ok()) {
        match of_both_families(&candidate, settings) {
            Ok(found) if found.is_empty() => {}
            Ok(mut found) => {
                // RFC 6724, section 6, rule 1.
                found.sort_by_cached_key(|address| !exchange::has_route(*address));
                return Ok(found);
            }
            Err(error) if is_refusal(&error) => failure = error,
            // Servers that are silent for one name would be silent for the next.
            Err(error) => return Err(error),
        }
    }
    Err(failure)
}

fn is_refusal(error: &LookupError) -> bool {
    matches!(error, LookupError::Unanswered { cause, .. } if cause.kind() == io::ErrorKind::Other)
}

/// IPv4 addresses, then IPv6 addresses. One family is enough, because some servers fail on the other (RFC 4074).
fn of_both_families(name: &Name<Vec<u8>>, settings: &ResolverSettings) -> Result<Vec<IpAddr>, LookupError> {
    let ask = || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let both = async { tokio::join!(of_type(name, Rtype::A, settings), of_type(name, Rtype::AAAA, settings)) };
        Ok(runtime.block_on(both))
    };
    // The calling thread may be in a runtime already, and cannot start a second.
    let answers = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("lookup".to_owned()).spawn_scoped(scope, ask)?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });

    let (v4, v6) = answers.map_err(LookupError::System)?;
    match (v4, v6) {
        (Ok(v4), Ok(v6)) => Ok([v4, v6].concat()),
        (Ok(found), Err(_)) | (Err(_), Ok(found)) if !found.is_empty() => Ok(found),
        (Err(error), _) | (_, Err(error)) => Err(error),
    }
}

/// Asks the servers in turn. Only silence is a reason to ask them again.
async fn of_type(name: &Name<Vec<u8>>, kind: Rtype, settings: &ResolverSettings) -> Result<Vec<IpAddr>, LookupError> {
    let Some(last) = settings.servers.last() else { return Err(LookupError::Unknown) };
    let mut attempts = 1;
    loop {
        match exchange::ask(&settings.servers, name, kind, settings.timeout).await {
            Err(cause) if cause.kind() == io::ErrorKind::TimedOut && attempts < settings.attempts => attempts += 1,
            outcome => return outcome.map_err(|cause| LookupError::Unanswered { server: last.ip(), cause }),
        }
    }
}
