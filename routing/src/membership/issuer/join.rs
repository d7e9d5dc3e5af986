//! Handles a JOIN. Only a sender that knows the token's secret gets a reply.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use overlay_wire::HostId;
use overlay_wire::gossip::envelope::Envelope;
use overlay_wire::membership::join::MAX_ISSUER_ENDPOINTS;
use overlay_wire::membership::{
    CaId, EPHEMERAL_LABEL, JoinAdmission, JoinAnswer, JoinContent, JoinRefusal, MemberRights, SignedCertificate,
    TokenId,
};
use subtle::ConstantTimeEq as _;
use x25519_dalek::PublicKey;

use super::{Issuer, IssuerError, PendingChange, is_host_name, nodes};
use crate::cluster::MAX_MEMBERS;
use crate::crypto::SealedPayload;
use crate::identity::{IdentityKey, IdentityPublic};
use crate::membership::ca::ca_id;
use crate::membership::join_keys::{JoinKeys, JoinTranscript, join_signed_bytes};
use crate::membership::state::{TokenEntry, TokenRequest};
use crate::membership::token::secret_digest;

/// The inputs to [`Issuer::handle_join`] apart from the datagram.
#[derive(Debug, Clone, Copy)]
pub struct JoinContext<'a> {
    /// The issuer's host identity.
    pub identity: &'a IdentityKey,
    /// The issuer's own certificate.
    pub certificate: &'a SignedCertificate,
    /// The issuer's endpoints. The first four are sent to the joiner.
    pub endpoints: &'a [SocketAddr],
    /// The names of all members this host knows, itself included.
    pub names: &'a BTreeMap<String, HostId>,
    /// Every host known to be revoked by any issuer.
    pub revoked: &'a BTreeSet<HostId>,
    /// The keys of all authorities trusted in the cluster.
    pub trusted: &'a [IdentityPublic],
    /// The wall clock, Unix seconds.
    pub unix_now: u64,
    /// Fresh randomness for the answer's seal.
    pub nonce: [u8; 24],
}

/// Why a JOIN gets no reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinSilence {
    /// It is not a JOIN.
    Malformed,
    /// The token is not in the ledger.
    UnknownToken,
    /// The seal, the secret, the identity or the signature is wrong.
    Unauthenticated,
}

/// The response to a JOIN.
#[must_use = "an admission must be stored, and an answer sent"]
pub enum JoinDecision {
    /// Send nothing.
    Silent(JoinSilence),
    /// Send this: a refusal, or the certificate that the same identity was given before.
    Answer {
        /// The datagram.
        datagram: Vec<u8>,
        /// Why the joiner is refused; `None` where it was admitted before.
        refusal: Option<JoinRefusal>,
        /// Its certificate in that case.
        certificate: Option<Box<SignedCertificate>>,
    },
    /// Save the state, commit, and send the resulting datagram.
    Admit {
        /// Gives the datagram with the certificate.
        pending: PendingChange<Vec<u8>>,
        /// The datagram to send if the state could not be saved.
        if_not_stored: Vec<u8>,
        /// The admitted host's certificate.
        certificate: Box<SignedCertificate>,
    },
}

/// A JOIN whose sender proved the secret and its identity.
struct OpenedJoin<'a> {
    keys: JoinKeys,
    transcript: JoinTranscript<'a>,
    identity: IdentityPublic,
    name: String,
}

impl Issuer {
    /// Whether a JOIN names a token in the ledger that is not a node's, and so may take subnets from the slice.
    #[must_use]
    pub fn may_allocate(&self, datagram: &[u8]) -> bool {
        let Ok(Envelope::Join { token, .. }) = Envelope::parse(datagram) else { return false };
        self.state().tokens.get(&TokenId(token)).is_some_and(|entry| !entry.request.is_for_node())
    }

    /// Decides how to respond to a JOIN datagram.
    pub fn handle_join(&self, datagram: &[u8], context: &JoinContext<'_>) -> JoinDecision {
        self.handle_join_among(datagram, context, &BTreeSet::new())
    }

    /// The same in a cluster whose definitions give rights to these host names. A joiner that picks one does not inherit them.
    pub fn handle_join_among(
        &self,
        datagram: &[u8],
        context: &JoinContext<'_>,
        privileged: &BTreeSet<String>,
    ) -> JoinDecision {
        let Ok(Envelope::Join { header, ephemeral, token, nonce, ciphertext }) = Envelope::parse(datagram) else {
            return JoinDecision::Silent(JoinSilence::Malformed);
        };
        let id = TokenId(token);
        let Some(entry) = self.state().tokens.get(&id) else {
            return JoinDecision::Silent(JoinSilence::UnknownToken);
        };
        let sealed = SealedPayload { header, nonce, ciphertext };
        let Some(opened) = open(id, entry, ephemeral, &sealed, context.identity) else {
            return JoinDecision::Silent(JoinSilence::Unauthenticated);
        };
        let refuse = |refusal| match self.sealed(&opened, &JoinAnswer::Refused(refusal), context) {
            Some(datagram) => JoinDecision::Answer { datagram, refusal: Some(refusal), certificate: None },
            None => JoinDecision::Silent(JoinSilence::Malformed),
        };
        let host = opened.identity.host_id();
        let is_current = self.key_of(entry.ca).is_some() && !self.is_followed(context.trusted);
        if entry.is_revoked || self.is_behind || self.is_revoked(host, context) || !is_current {
            return refuse(JoinRefusal::Revoked);
        }
        let before = self.state().issued.get(&host).filter(|_| entry.redeemed.contains_key(&host));
        if let Some(held) = before {
            // The answer was lost or the host is retrying. Send the same certificate without redeeming the token again.
            return match self.admission(entry, held, context).and_then(|answer| self.sealed(&opened, &answer, context))
            {
                Some(datagram) => {
                    JoinDecision::Answer { datagram, refusal: None, certificate: Some(Box::new(held.clone())) }
                }
                None => refuse(JoinRefusal::Unavailable),
            };
        }
        if context.unix_now.max(self.time_floor) >= entry.expires {
            return refuse(JoinRefusal::Expired);
        }
        let Some(uses_left) = entry.uses_left.checked_sub(1) else {
            return refuse(JoinRefusal::UsedUp);
        };
        let mut name = entry.request.name.clone().unwrap_or_else(|| opened.name.clone());
        let replaced = nodes::replaced_by(self.state(), &entry.request, host);
        let is_own = |known: &HostId| *known == host || replaced.contains(known);
        // Machines from one image have the same host name, and nobody is there to choose another.
        if entry.request.labels.contains_key(EPHEMERAL_LABEL)
            && entry.request.name.is_none()
            && is_host_name(&name)
            && (self.is_name_taken(&name, is_own, context) || self.reservations.has_host(&name))
        {
            name = distinct_name(&name, host);
        }
        // There is no refusal for invalid names, but this one makes the joiner choose another.
        if !is_host_name(&name) || self.is_name_taken(&name, is_own, context) {
            return refuse(JoinRefusal::NameTaken);
        }
        if context.names.len() >= MAX_MEMBERS && !context.names.values().any(is_own) {
            return refuse(JoinRefusal::Full);
        }
        if self.reservations.check(&entry.request, &name).is_err() {
            return refuse(JoinRefusal::NoSubnet);
        }
        let mut request = entry.request.clone();
        request.rights = request.rights | self.name_rights(&request, host, &name, privileged);
        let mut next = self.next(context.unix_now);
        let certificate = match self.certify(&mut next, &opened.identity, &name, &request, context.unix_now) {
            Ok(certificate) => certificate,
            Err(
                IssuerError::NoSubnet | IssuerError::OutsidePool(_) | IssuerError::Grant(_) | IssuerError::Request(_),
            ) => {
                return refuse(JoinRefusal::NoSubnet);
            }
            Err(IssuerError::Revoked) => return refuse(JoinRefusal::Revoked),
            Err(_) => return refuse(JoinRefusal::Full),
        };
        if let Some(entry) = next.tokens.get_mut(&id) {
            entry.uses_left = uses_left;
            entry.redeemed.insert(host, certificate.certificate.serial);
        }
        let answer = self.admission(entry, &certificate, context);
        let datagram = answer.and_then(|answer| self.sealed(&opened, &answer, context));
        let fallback = self.sealed(&opened, &JoinAnswer::Refused(JoinRefusal::Unavailable), context);
        match (datagram, fallback) {
            (Some(datagram), Some(if_not_stored)) => JoinDecision::Admit {
                pending: PendingChange { next, value: datagram },
                if_not_stored,
                certificate: Box::new(certificate),
            },
            _ => refuse(JoinRefusal::Unavailable),
        }
    }

    /// The marks that say how a joiner has come by its name. One that joins again under the same name keeps its own.
    fn name_rights(
        &self,
        request: &TokenRequest,
        host: HostId,
        name: &str,
        privileged: &BTreeSet<String>,
    ) -> MemberRights {
        let active = self.heard.certificates.iter().find(|(member, _)| *member == host).map(|(_, held)| held);
        let earlier = active.or(self.state().issued.get(&host)).map(|held| &held.certificate);
        match earlier.filter(|held| held.name == name) {
            _ if request.is_for_node() => MemberRights::NONE,
            _ if request.name.is_some() => MemberRights::NAME_GRANTED,
            Some(held) => MemberRights(held.rights.0 & (MemberRights::NAME_GRANTED | MemberRights::NAME_CLAIMED).0),
            None if privileged.contains(name) => MemberRights::NAME_CLAIMED,
            None => MemberRights::NONE,
        }
    }

    pub(super) fn key_of(&self, ca: CaId) -> Option<IdentityPublic> {
        self.trusted().into_iter().find(|key| ca_id(key) == ca)
    }

    /// Another issuer's revocation applies as soon as it is known here; our own applies even before it is published.
    fn is_revoked(&self, host: HostId, context: &JoinContext<'_>) -> bool {
        context.revoked.contains(&host) || self.state().revoked.contains(&host)
    }

    fn is_name_taken(&self, name: &str, is_own: impl Fn(&HostId) -> bool, context: &JoinContext<'_>) -> bool {
        let elsewhere = context.names.get(name).is_some_and(|known| !is_own(known));
        let is_live = |known: &HostId| !is_own(known) && !self.is_revoked(*known, context);
        elsewhere || self.state().issued.iter().any(|(known, held)| held.certificate.name == name && is_live(known))
    }

    fn admission(
        &self,
        entry: &TokenEntry,
        certificate: &SignedCertificate,
        context: &JoinContext<'_>,
    ) -> Option<JoinAnswer> {
        let pinned = self.key_of(entry.ca)?;
        let other = self.trusted().into_iter().find(|key| *key != pinned);
        Some(JoinAnswer::Admitted(Box::new(JoinAdmission {
            ca: *pinned.as_bytes(),
            other_ca: other.map(|key| *key.as_bytes()),
            certificate: certificate.clone(),
            settings: self.settings().clone(),
            issuer: context.certificate.clone(),
            endpoints: context.endpoints.iter().copied().take(MAX_ISSUER_ENDPOINTS).collect(),
        })))
    }

    fn sealed(&self, opened: &OpenedJoin<'_>, answer: &JoinAnswer, context: &JoinContext<'_>) -> Option<Vec<u8>> {
        let content = answer.encode().ok()?;
        let host = opened.identity.host_id();
        Some(opened.keys.seal_answer(&opened.transcript, host, &context.nonce, &content))
    }
}

/// Returns the name for a short-lived host whose own is taken: the same with the start of its id.
#[must_use]
pub fn distinct_name(name: &str, host: HostId) -> String {
    // A name has at most 63 characters.
    let stem: String = name.chars().take(54).collect();
    format!("{stem}-{:.8}", host.to_string())
}

fn open<'a>(
    token: TokenId,
    entry: &'a TokenEntry,
    ephemeral: [u8; 32],
    sealed: &SealedPayload<'_>,
    issuer: &IdentityKey,
) -> Option<OpenedJoin<'a>> {
    let keys = JoinKeys::new(&issuer.to_x25519(), &PublicKey::from(ephemeral))?;
    let transcript = JoinTranscript {
        ca: entry.ca,
        issuer: issuer.host_id(),
        token,
        ephemeral,
        secret_digest: &entry.secret_digest,
    };
    let bytes = sealed.open(&keys.request_key(&transcript))?;
    let content = JoinContent::decode(&bytes).ok()?;
    // The seal needs only the digest. The secret itself proves that the sender has the token, not just the ledger.
    let digest = secret_digest(token, &content.secret);
    if !bool::from(digest.ct_eq(&*entry.secret_digest)) {
        return None;
    }
    let identity = IdentityPublic::from_bytes(&content.identity).ok()?;
    identity.verify(&join_signed_bytes(&transcript, &content.unsigned_bytes()), &content.signature).ok()?;
    Some(OpenedJoin { keys, transcript, identity, name: content.name })
}
