//! Turns the names that commands take into addresses. The daemon resolves them as it does for `trace`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_control::api::{ApiError, ResolvedAddress, ResolvedName, call};
use overlay_control::codes::Code;
use overlay_wire::Prefix;

use super::Context;
use crate::args::NameOr;
use crate::output::CliError;

/// Asks the daemon. An unknown name is a usage error, like any other word that is not an address.
pub(super) fn resolve(context: &mut Context<'_>, name: &str) -> Result<ResolvedName, CliError> {
    let error = match context.call(call::Resolve { name: name.to_owned() }) {
        Err(CliError::Api(error)) => error,
        answer => return answer,
    };

    let what = format!("`{name}` is neither an address nor a known name");
    Err(CliError::Api(match Code::from_name(&error.code) {
        Some(Code::NotFound | Code::Invalid) => ApiError::new(Code::Usage, what, error.why, error.next),
        _ => error,
    }))
}

/// Every address that traffic of this name may carry.
pub(super) fn all_addresses(context: &mut Context<'_>, name: &str) -> Result<BTreeSet<IpAddr>, CliError> {
    let ResolvedName { addresses, others } = resolve(context, name)?;
    Ok(addresses.iter().map(|own| own.address).chain(others).collect())
}

/// The prefixes that an argument selects. They do not overlap.
pub(super) fn prefixes(context: &mut Context<'_>, word: &NameOr<Prefix>) -> Result<Vec<Prefix>, CliError> {
    match word {
        NameOr::Literal(prefix) => Ok(vec![*prefix]),
        NameOr::Name(name) => Ok(all_addresses(context, name)?.into_iter().map(Prefix::host).collect()),
    }
}

/// The addresses among which a command that needs only one chooses, the best first.
pub(super) fn candidates(context: &mut Context<'_>, word: &NameOr<IpAddr>) -> Result<Vec<ResolvedAddress>, CliError> {
    match word {
        NameOr::Literal(address) => Ok(vec![ResolvedAddress { address: *address, network: String::new() }]),
        NameOr::Name(name) => Ok(resolve(context, name)?.addresses),
    }
}

/// Chooses the first address.
pub(super) fn address(context: &mut Context<'_>, word: &NameOr<IpAddr>) -> Result<IpAddr, CliError> {
    let candidates = candidates(context, word)?;
    let chosen = candidates.first().ok_or_else(no_address)?.address;
    remark_on_choice(context, chosen, &candidates);
    Ok(chosen)
}

/// Chooses the ends of a packet: of one family, and in one network, as far as they have any in common.
pub(super) fn pair(
    context: &Context<'_>,
    sources: &[ResolvedAddress],
    destinations: &[ResolvedAddress],
) -> Result<(IpAddr, IpAddr), CliError> {
    let pairs = sources.iter().flat_map(|from| destinations.iter().map(move |to| (from, to)));
    let best =
        pairs.min_by_key(|(from, to)| (from.address.is_ipv4() != to.address.is_ipv4(), from.network != to.network));
    let (from, to) = best.ok_or_else(no_address)?;

    remark_on_choice(context, from.address, sources);
    remark_on_choice(context, to.address, destinations);
    Ok((from.address, to.address))
}

fn remark_on_choice(context: &Context<'_>, chosen: IpAddr, candidates: &[ResolvedAddress]) {
    let count = candidates.iter().filter(|other| other.address.is_ipv4() == chosen.is_ipv4()).count();
    if count > 1 {
        context.output.remark(&format!("using {chosen}, one of {count} addresses with that name"));
    }
}

fn no_address() -> ApiError {
    ApiError::new(Code::Usage, "the name has no address", "the daemon knows none for it", "give an address")
}
