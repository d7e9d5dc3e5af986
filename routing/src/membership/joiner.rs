//! The new host's side of a join: it repeats one JOIN until a valid JOIN-ACK arrives or the time is up.
//!
//! The token is the only source of trust. Both messages are sealed with keys that derive from the token's secret and from
//! an X25519 exchange with the token's issuer. An admission counts only under the authority that the token names.
//! Anything else is ignored, so a forged datagram cannot end a join. `docs/internals/wire-format.md` has the formats.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::body::MAX_NAME_BYTES;
use overlay_wire::gossip::codec::is_name;
use overlay_wire::gossip::envelope::{Envelope, join_header};
use overlay_wire::membership::{JoinAdmission, JoinAnswer, JoinContent, JoinRefusal, MemberRights};
use rand_chacha::ChaCha20Rng;
use rand_core::{Rng as _, SeedableRng as _};
use x25519_dalek::{PublicKey, StaticSecret};
use zeroize::{Zeroize as _, Zeroizing};

use super::join_keys::{JoinKeys, JoinTranscript, join_signed_bytes};
use super::{Token, ca_id, verify_certificate};
use crate::cluster::cluster_id;
use crate::crypto::{SealedPayload, random_key};
use crate::identity::{IdentityKey, IdentityPublic};
use crate::mark::mark_nonce;
use crate::transmit::Transmit;

/// The outcome of a join.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinEvent {
    /// The host is a member.
    Admitted(Box<JoinAdmission>),
    /// The issuer refuses it.
    Refused(JoinRefusal),
    /// Nobody answered in time.
    NoAnswer,
}

/// The reason why a join cannot begin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum JoinerError {
    /// The requested name is not valid.
    #[error("a name is 1 to 63 printable ASCII characters without spaces")]
    Name,
    /// The issuer's key gives no shared secret.
    #[error("the token's issuer is not a valid key")]
    Issuer,
}

/// The wait before the first retransmission. Each further wait is twice as long, up to [`MAX_RETRY_INTERVAL`].
const FIRST_RETRY_INTERVAL: Duration = Duration::from_millis(250);
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The joining side of the exchange. Like gossip, it is a state machine without I/O.
///
/// Every attempt sends the same datagram to all of the token's endpoints. That is safe, because the issuer answers a
/// repeated request with the same certificate.
pub struct Joiner {
    token: Token,
    secret_digest: Zeroizing<[u8; 32]>,
    host: HostId,
    identity: IdentityPublic,
    keys: JoinKeys,
    /// The public half of the X25519 key that was made for this join.
    ephemeral: [u8; 32],
    /// The sealed JOIN.
    request: Vec<u8>,
    retry_interval: Duration,
    /// The time of the next attempt, or the deadline if that is earlier. `None` once the join has ended.
    next_timeout: Option<Instant>,
    deadline: Instant,
    transmits: VecDeque<Transmit>,
    event: Option<JoinEvent>,
}

impl Joiner {
    /// Starts a join and queues the first datagrams. `seed` must come from the operating system's generator.
    ///
    /// # Errors
    /// When the name or the token is not usable.
    pub fn new(
        token: Token,
        identity: &IdentityKey,
        name: &str,
        seed: [u8; 32],
        now: Instant,
        timeout: Duration,
    ) -> Result<Self, JoinerError> {
        if name.len() > MAX_NAME_BYTES || !is_name(name.as_bytes()) {
            return Err(JoinerError::Name);
        }

        let mut rng = ChaCha20Rng::from_seed(seed);
        let ephemeral_secret: StaticSecret = random_key(&mut rng);
        let mut nonce = [0; 24];
        rng.fill_bytes(&mut nonce);
        let ephemeral = PublicKey::from(&ephemeral_secret).to_bytes();
        // The mark lets the recipient tell this JOIN from junk before it spends time on a key agreement.
        mark_nonce(&token.issuer, &mut nonce, |nonce| join_header(&ephemeral, &token.id.0, nonce));

        let keys = JoinKeys::new(&ephemeral_secret, &token.issuer.to_x25519()).ok_or(JoinerError::Issuer)?;
        let secret_digest = token.secret_digest();
        let mut joiner = Self {
            host: identity.host_id(),
            identity: identity.public(),
            keys,
            ephemeral,
            request: Vec::new(),
            retry_interval: FIRST_RETRY_INTERVAL,
            next_timeout: Some(now),
            deadline: now + timeout,
            transmits: VecDeque::new(),
            event: None,
            secret_digest,
            token,
        };

        // The secret proves that this host has the token, and the signature proves that it owns the identity.
        // Each buffer that holds the secret in clear is wiped.
        let mut content = JoinContent {
            identity: *joiner.identity.as_bytes(),
            name: name.to_owned(),
            secret: *joiner.token.secret,
            signature: [0; 64],
        };
        let transcript = joiner.transcript();
        let unsigned = Zeroizing::new(content.unsigned_bytes());
        let signed = Zeroizing::new(join_signed_bytes(&transcript, &unsigned));
        content.signature = identity.sign(&signed);

        let encoded = Zeroizing::new(content.encode());
        joiner.request = joiner.keys.seal_request(&transcript, &nonce, &encoded);
        content.secret.zeroize();

        // The first attempt is due at once.
        joiner.handle_timeout(now);
        Ok(joiner)
    }

    /// Handles a datagram; anything but the issuer's answer is ignored. `from` becomes the issuer's first address in
    /// the admission, because an issuer behind a NAT does not know that address itself.
    pub fn handle_datagram(&mut self, from: SocketAddr, bytes: &[u8]) {
        if self.next_timeout.is_none() {
            return;
        }

        let Ok(Envelope::JoinAck { header, tag, nonce, ciphertext }) = Envelope::parse(bytes) else { return };
        // The tag names the JOIN that is being answered.
        if tag != self.keys.tag(&self.ephemeral) {
            return;
        }
        let key = self.keys.answer_key(&self.transcript(), self.host);
        let Some(content) = (SealedPayload { header, nonce, ciphertext }).open(&key) else { return };

        let event = match JoinAnswer::decode(&content) {
            Ok(JoinAnswer::Refused(refusal)) => JoinEvent::Refused(refusal),
            Ok(JoinAnswer::Admitted(mut admission)) if self.matches_token(&admission) => {
                admission.endpoints.retain(|endpoint| *endpoint != from);
                admission.endpoints.insert(0, from);
                JoinEvent::Admitted(admission)
            }
            // The answer is unreadable, or its certificates do not match the token. A valid one may still come.
            _ => return,
        };

        self.next_timeout = None;
        self.transmits.clear();
        self.event = Some(event);
    }

    /// Resends the request if a retry is due, or gives up.
    pub fn handle_timeout(&mut self, now: Instant) {
        let Some(due) = self.next_timeout else { return };
        if now >= self.deadline {
            self.next_timeout = None;
            self.event = Some(JoinEvent::NoAnswer);
            return;
        }
        if now < due {
            return;
        }

        self.next_timeout = Some((now + self.retry_interval).min(self.deadline));
        self.retry_interval = (self.retry_interval * 2).min(MAX_RETRY_INTERVAL);

        // Unsent datagrams of the last attempt would only be duplicates.
        self.transmits.clear();
        for &to in &self.token.endpoints {
            self.transmits.push_back(Transmit { to, source: None, ttl: 0, bytes: self.request.clone() });
        }
    }

    /// The request, for a transport other than UDP.
    #[must_use]
    pub fn request(&self) -> &[u8] {
        &self.request
    }

    /// The next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// The outcome of the join. There is at most one event.
    pub fn poll_event(&mut self) -> Option<JoinEvent> {
        self.event.take()
    }

    /// The time at which to call [`Self::handle_timeout`] next; `None` once the join has ended.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.next_timeout
    }

    /// Whether an admission names the token's authority, and has valid certificates for this host and the token's issuer.
    fn matches_token(&self, admission: &JoinAdmission) -> bool {
        let Ok(ca) = IdentityPublic::from_bytes(&admission.ca) else { return false };
        if ca_id(&ca) != self.token.ca {
            return false;
        }

        // While the authority's key is being rotated, either key may have signed a certificate.
        let mut trusted = vec![ca];
        match admission.other_ca.map(|key| IdentityPublic::from_bytes(&key)) {
            Some(Ok(other)) => trusted.push(other),
            Some(Err(_)) => return false,
            None => {}
        }

        let cluster = cluster_id(&admission.settings.name);
        verify_certificate(&admission.certificate, &cluster, &trusted).ok() == Some(self.identity)
            && verify_certificate(&admission.issuer, &cluster, &trusted).ok() == Some(self.token.issuer)
            && admission.issuer.certificate.rights.contains(MemberRights::ISSUER)
    }

    fn transcript(&self) -> JoinTranscript<'_> {
        JoinTranscript {
            ca: self.token.ca,
            issuer: self.token.issuer.host_id(),
            token: self.token.id,
            ephemeral: self.ephemeral,
            secret_digest: &self.secret_digest,
        }
    }
}
