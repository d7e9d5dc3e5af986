//! A joiner believes only the authority and the issuer that its token names.

use overlay_wire::gossip::envelope::Envelope;
use overlay_wire::membership::JoinAnswer;
use x25519_dalek::PublicKey;

use super::*;
use crate::membership::join_keys::{JoinKeys, JoinTranscript};

#[test]
fn well_sealed_admission_by_another_authority_or_issuer_is_ignored() {
    let rights = TokenRequest { rights: MemberRights::ISSUER | MemberRights::POLICY, ..request(1) };
    let certify_issuer = |issuer: &mut Issuer, n: u8, name: &str| {
        let pending = issuer.admit(&key(n).public(), name, &rights, NOW).expect("room");
        issuer.commit(pending).expect("fresh")
    };
    let join = |bench: &mut Bench| {
        let token = bench.invite(request(1), 1);
        let (mut joiner, datagram) = joiner(&token, 1, "h1");
        let decision = bench.ask(&datagram, NOW);
        joiner.handle_datagram(outside(), &bench.commit_join(decision));
        let Some(JoinEvent::Admitted(admission)) = joiner.poll_event() else { panic!("not admitted") };
        (token, admission)
    };
    let mut real = Bench::new(&["10.42.0.0/16"]);
    let (token, genuine) = join(&mut real);
    let mut of_other_issuer = genuine.clone();
    of_other_issuer.issuer = certify_issuer(&mut real.issuer, 201, "second");
    let mut issuer = Issuer::found(CaKey::from_bytes(&[0xbb; 32]), config(&["10.42.0.0/16"])).expect("valid settings");
    let certificate = certify_issuer(&mut issuer, 200, "first");
    let (_, of_other_authority) = join(&mut Bench { issuer, certificate, ..Bench::new(&["10.42.0.0/16"]) });

    // Every sender knows the token's secret. Host 200 is the issuer that the token names.
    for (what, sender, admission, is_believed) in [
        ("another authority", 200, of_other_authority, false),
        ("another issuer's certificate", 200, of_other_issuer, false),
        ("another issuer's key", 201, genuine.clone(), false),
        ("the control", 200, genuine, true),
    ] {
        let (mut victim, datagram) = joiner(&token, 1, "h1");
        let Ok(Envelope::Join { ephemeral, .. }) = Envelope::parse(&datagram) else { panic!("not a JOIN") };
        let digest = token.secret_digest();
        let transcript = JoinTranscript {
            ca: token.ca,
            issuer: token.issuer.host_id(),
            token: token.id,
            ephemeral,
            secret_digest: &digest,
        };
        let keys = JoinKeys::new(&key(sender).to_x25519(), &PublicKey::from(ephemeral)).expect("a shared secret");
        let content = JoinAnswer::Admitted(admission).encode().expect("fits");
        victim.handle_datagram(outside(), &keys.seal_answer(&transcript, key(1).host_id(), &[7; 24], &content));
        assert_eq!(victim.poll_event().is_some(), is_believed, "{what}");
    }
}
