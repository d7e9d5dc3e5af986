//! Says why packets to members keep WireGuard's own cipher although the configuration asks for AES.

use std::time::Instant;

use overlay_config::Config;
use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_forwarder::peers::TunnelPeerKind;
use overlay_forwarder::probe::DataPathState;
use overlay_wire::Cipher;
use overlay_wire::gossip::body::FEATURE_AES;

use crate::state::gossip_view::GossipView;
use crate::state::host_info::offers_aes;
use crate::state::packet_path::PacketPath;

/// The fallback about the members that packets reach, but not with AES.
pub(crate) fn fallback(gossip_view: &GossipView, packet_path: &PacketPath, config: &Config) -> Option<Problem> {
    if config.overlay.cipher != Cipher::Aes256Gcm {
        return None;
    }
    let (view, snapshot, now) = (gossip_view.view.load(), packet_path.shared.snapshot.load(), Instant::now());
    let (mut unasked, mut unanswered) = (Vec::new(), Vec::new());
    for path in snapshot.peers.iter().filter(|path| path.encapsulation.is_encrypted()) {
        let TunnelPeerKind::Member(host) = path.peer.kind else { continue };
        let has_keys = path.peer.state.lock().tunnel.as_ref().is_some_and(|it| it.aes.source_ports(now).is_some());
        if has_keys || path.peer.probes.lock().state() != DataPathState::Up {
            continue;
        }
        if let Some(member) = view.members.iter().find(|member| member.host == host) {
            if member.lacks(FEATURE_AES) { &mut unasked } else { &mut unanswered }.push(member.name.as_str());
        }
    }
    describe(offers_aes(config), unasked, unanswered)
}

fn describe(has_instructions: bool, unasked: Vec<&str>, unanswered: Vec<&str>) -> Option<Problem> {
    let (whom, why, next) = if !has_instructions {
        (
            "all members".to_owned(),
            "this host's processor has no AES instructions",
            "remove `cipher` from this host's file",
        )
    } else if !unanswered.is_empty() {
        let why = "no key is confirmed yet; if that lasts, something on the path passes only WireGuard's own packets";
        (first_names(unanswered), why, "let the overlay's UDP port pass whatever its datagrams contain")
    } else if !unasked.is_empty() {
        let why = "the other end does not ask for AES, or has no AES instructions";
        (
            first_names(unasked),
            why,
            "set cipher = \"aes-256-gcm\" under [overlay] there too; `overlayctl status` there says more",
        )
    } else {
        return None;
    };
    Some(Problem {
        code: ProblemCode::AesUnused.into(),
        what: format!("packets to {whom} are encrypted with ChaCha20-Poly1305, which is slower"),
        why: why.to_owned(),
        next: next.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_instructions_come_before_any_cause_at_a_member() {
        assert_eq!(describe(true, vec![], vec![]), None);
        let why =
            |has, unanswered| describe(has, vec!["h2"], unanswered).map(|it| it.what + &it.why).unwrap_or_default();
        assert!(why(false, vec!["h3"]).contains("this host's processor"));
        assert!(why(true, vec!["h3"]).contains("to h3 ") && why(true, vec![]).contains("to h2 "));
    }
}
