//! Explains why one member, or every member, is unreachable, for `status`, `peer show` and `doctor`.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_director::HostKind;
use overlay_routing::gossip::{DownReason, MemberState, MemberView};
use overlay_wire::ShellWord;
use overlay_wire::gossip::body::FEATURE_NAT;
use overlay_wire::release::UPGRADE_STEP;

use crate::health::doctor::{NoPath, NoPathCause};

/// The time after a start within which live members answer.
const ANSWERS_WITHIN: Duration = Duration::from_secs(60);

/// The explanation for two hosts that both report being behind a NAT.
const BOTH_BEHIND_NAT: &str = "both ends behind NAT, no direct path";

/// Whether this host is behind a NAT, as the other members see it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OwnSide {
    /// Members see this host at its own address.
    Direct,
    /// They see it at another.
    BehindNat,
}

impl OwnSide {
    pub(crate) fn of(is_behind_nat: bool) -> Self {
        if is_behind_nat { Self::BehindNat } else { Self::Direct }
    }
}

/// Whether both ends are behind a NAT.
fn is_between_nats(member: &MemberView, own: OwnSide) -> bool {
    let theirs = member.host_record.as_ref().is_some_and(|record| record.features & FEATURE_NAT != 0);
    theirs && own == OwnSide::BehindNat
}

/// Explains the refusal of a member's release, if there is one.
pub(crate) fn too_old(member: &MemberView) -> Option<NoPath> {
    let (name, release) = (&member.name, member.refused_release.as_ref()?);
    Some(NoPath {
        why: format!("{name} runs {release}, so this host exchanges nothing with it"),
        next: format!("on {name}, {UPGRADE_STEP}"),
        cause: NoPathCause::TooOld,
    })
}

/// Explains why a member does not answer, and what to do about it. `addresses` are this host's own. `is_elsewhere`
/// says whether addresses all lie in private networks that this host is not connected to.
pub(crate) fn explain(
    member: &MemberView,
    own: OwnSide,
    addresses: &[SocketAddr],
    port: u16,
    is_elsewhere: impl Fn(&[SocketAddr]) -> bool,
) -> NoPath {
    let name = &member.name;
    let theirs = member.host_record.as_ref().map_or(&member.candidates, |record| &record.endpoints);
    let has_family = |of: &SocketAddr| addresses.iter().any(|own| own.is_ipv4() == of.is_ipv4());
    if let Some(first) =
        theirs.first().filter(|_| !addresses.is_empty() && !theirs.iter().chain(&member.candidates).any(has_family))
    {
        let (theirs, ours) = if first.is_ipv4() { ("IPv4", "IPv6") } else { ("IPv6", "IPv4") };
        return NoPath {
            why: format!("only {theirs} addresses of {name} are known, and this host has only {ours}"),
            next: format!("give this host an {theirs} address, or {name} an {ours} address"),
            cause: NoPathCause::Families,
        };
    }
    if is_between_nats(member, own) {
        return NoPath {
            why: BOTH_BEHIND_NAT.to_owned(),
            next: format!(
                "forward UDP {port} to one of the two in its router and write the outside address as node.endpoints there, \
                 or let the routers keep the source port"
            ),
            cause: NoPathCause::Nats,
        };
    }
    let why = match member.candidates.as_slice() {
        [] => "it has no known address, and has not contacted this host".to_owned(),
        [only] => format!("no answer on {only}"),
        all => {
            let shown: Vec<String> = all.iter().map(ToString::to_string).collect();
            format!("no answer on any of {} endpoints: {}", all.len(), shown.join(", "))
        }
    };
    // A member that was heard before is reachable through a router, such as a VPN.
    if member.last_heard.is_none() && is_elsewhere(&member.candidates) {
        if member.bypass.is_some() {
            return NoPath {
                why: format!("{why}; only private addresses of {name} are known, as when its network lets no UDP out"),
                next: format!(
                    "let UDP {port} out of that network, or write the public address of {name} as node.endpoints there"
                ),
                cause: NoPathCause::Elsewhere,
            };
        }
        return NoPath {
            why: format!("{why}; private addresses, of a network that this host is not connected to"),
            next: format!(
                "see that {name} runs, and write its public address beside the private one as node.endpoints there; then \
                 `overlayctl config reload`, and open UDP {port}"
            ),
            cause: NoPathCause::Elsewhere,
        };
    }
    if member.state == MemberState::Degraded || member.bypass.is_some() {
        return NoPath {
            why: format!("{why}; other members reach it, so the fault is on the path between these two hosts"),
            next: format!(
                "look at the route and at filters that name one of the two addresses, here and on {name}: `traceroute -U -p {port} \
                 ADDRESS`; where it has another address: `overlayctl peer set {} endpoint=ADDRESS`",
                ShellWord(&name)
            ),
            cause: NoPathCause::Path,
        };
    }
    let next = format!(
        "`overlayctl doctor --peer {}`; where it has another address now: `overlayctl peer set {} endpoint=ADDRESS`",
        ShellWord(&name),
        ShellWord(&name)
    );
    NoPath { why, next, cause: NoPathCause::Silence }
}

/// The problem of a certified member that no other member answers. Members ignore a host that was revoked while it was away, so it
/// never learns of the revocation.
pub(crate) fn isolation_problem(members: &[MemberView], now: Instant) -> Option<Problem> {
    let is_silent = |member: &MemberView| match member.state {
        MemberState::New => now.saturating_duration_since(member.since) > ANSWERS_WITHIN,
        state => !state.is_reachable(),
    };
    // The silence of members that left needs no explanation.
    let has_left = |member: &MemberView| member.down_reason == Some(DownReason::Left);
    let is_alone = members.iter().all(is_silent) && !members.iter().all(has_left);
    is_alone.then(|| Problem {
        code: ProblemCode::Alone.into(),
        what: "no member answers this host".to_owned(),
        why: "all are down or have other addresses than before, the network between fails, or this host was revoked or \
              forgotten while it was away"
            .to_owned(),
        next: "where addresses changed, name one host that runs: `overlayctl peer set NAME endpoint=ADDRESS`; where `overlayctl \
               cert list` on an issuer shows this host as revoked or not at all: `overlayctl leave` here and `overlayctl join` \
               with a new token; else `overlayctl doctor`"
            .to_owned(),
    })
}

/// Adapts the advice of [`isolation_problem`] to a Kubernetes node, which joins by itself.
pub(crate) fn for_kind(problem: Problem, kind: HostKind) -> Problem {
    let next = "let UDP port 51821 through between the nodes, and see `kubectl -n overlay-system get pods -o wide`; else `overlayctl doctor`";
    if kind == HostKind::Node { Problem { next: next.to_owned(), ..problem } } else { problem }
}

#[cfg(test)]
mod tests {
    use overlay_routing::gossip::{CertificateStatus, MemberAuthority};
    use overlay_routing::identity::IdentityKey;
    use overlay_wire::gossip::PlainStatus;

    use super::*;

    fn member(state: MemberState, since: Instant) -> MemberView {
        let identity = IdentityKey::from_bytes(&[2; 32]).public();
        MemberView {
            host: identity.host_id(),
            name: "h2".to_owned(),
            identity,
            state,
            since,
            down_reason: (state == MemberState::Down).then_some(DownReason::NoAnswer),
            endpoint: None,
            bypass: None,
            stream_port: 0,
            candidates: Vec::new(),
            validated_source: None,
            observed: None,
            rtt: None,
            loss_percent: 0,
            last_heard: None,
            plain: PlainStatus::Unknown,
            plain_heard: PlainStatus::Unknown,
            host_record: None,
            refused_release: None,
            authority: MemberAuthority::Static,
            standing: CertificateStatus::Full,
        }
    }

    #[test]
    fn member_never_heard_with_private_addresses_elsewhere_is_to_publish_others() {
        let address = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let candidates = vec![address("10.0.0.5:51821")];
        let member = MemberView { candidates, ..member(MemberState::Down, Instant::now()) };
        let explained =
            |member: &MemberView, is_elsewhere: bool| explain(member, OwnSide::BehindNat, &[], 51821, |_| is_elsewhere);
        let (elsewhere, near) = (explained(&member, true), explained(&member, false));
        assert!(
            elsewhere.cause == NoPathCause::Elsewhere && elsewhere.next.contains("node.endpoints there"),
            "{elsewhere:?}"
        );
        assert!(elsewhere.why.starts_with(&near.why), "{elsewhere:?}");
        assert!(near.cause == NoPathCause::Silence && near.next.contains("overlayctl doctor --peer h2"), "{near:?}");
        let heard = MemberView { last_heard: Some(Instant::now()), ..member };
        assert_eq!(explained(&heard, true), near, "a private network may be routed");
    }

    #[test]
    fn member_of_the_other_family_or_that_others_reach_is_no_matter_of_the_firewall() {
        let address = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let explained = |state, own: &str| {
            let member =
                MemberView { candidates: vec![address("[2001:db8::2]:51821")], ..member(state, Instant::now()) };
            explain(&member, OwnSide::BehindNat, &[address(own)], 51821, |_| false)
        };
        let families = explained(MemberState::Down, "192.0.2.1:51821");
        assert!(families.cause == NoPathCause::Families && families.next.contains("this host an IPv6"), "{families:?}");
        assert_eq!(explained(MemberState::Degraded, "[2001:db8::1]:51821").cause, NoPathCause::Path);
        assert_eq!(explained(MemberState::Down, "[2001:db8::1]:51821").cause, NoPathCause::Silence);
    }

    #[test]
    fn host_that_no_member_answers_hears_that_it_may_be_cut_off() {
        let start = Instant::now();
        let now = start + ANSWERS_WITHIN + Duration::from_secs(1);
        let [up, down, unheard] =
            [MemberState::Up, MemberState::Down, MemberState::New].map(|state| member(state, start));
        let gone = MemberView { down_reason: Some(DownReason::Left), ..down.clone() };
        let is_alone = |members: &[&MemberView], now| {
            let members: Vec<MemberView> = members.iter().copied().cloned().collect();
            isolation_problem(&members, now).is_some()
        };
        assert!(is_alone(&[&down, &unheard], now) && is_alone(&[&down, &gone], now));
        assert!(!is_alone(&[&down, &unheard], start), "one may answer yet");
        assert!(!is_alone(&[&down, &up], now) && !is_alone(&[&gone], now) && !is_alone(&[], now));
    }
}
