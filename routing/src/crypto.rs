//! Key schedule and sealing of gossip datagrams; docs/internals/wire-format.md gives the layout and test vectors.
//!
//! Every key is BLAKE2s-256 keyed with an X25519 shared secret over a domain tag, the cluster id and the public values
//! of both sides. Datagrams are sealed with XChaCha20-Poly1305 under random 192-bit nonces; the header in clear is
//! authenticated with them.

use blake2::Blake2sMac256;
use blake2::digest::Mac as _;
use chacha20poly1305::XChaCha20Poly1305;
use chacha20poly1305::aead::{Aead as _, KeyInit, Payload};
use overlay_wire::HostId;
use overlay_wire::gossip::key_proof::KeyProof;
use rand_core::CryptoRng;
use x25519_dalek::{PublicKey, SharedSecret, StaticSecret};
use zeroize::Zeroizing;

pub(crate) const SEAL_DOMAIN: &[u8] = b"overlay gossip seal v1\0";
pub(crate) const TAG_DOMAIN: &[u8] = b"overlay gossip tag v1\0";
pub(crate) const GRE_DOMAIN: &[u8] = b"overlay gre key v1\0";
pub(crate) const INTRODUCE_DOMAIN: &[u8] = b"overlay introduce v1\0";
pub(crate) const INTRODUCE_TAG_DOMAIN: &[u8] = b"overlay introduce tag v1\0";
pub(crate) const INTRODUCE_ACK_DOMAIN: &[u8] = b"overlay introduce-ack v1\0";
pub(crate) const INTRODUCE_SIGNATURE_DOMAIN: &[u8] = b"overlay introduce signature v1\0";
const KEY_PROOF_DOMAIN: &[u8] = b"overlay wireguard proof v1\0";

/// A 32-byte symmetric key, wiped when dropped.
pub(crate) type SymmetricKey = Zeroizing<[u8; 32]>;

/// One direction of a pair: its sender, its receiver and their box keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ChannelDirection<'a> {
    pub(crate) cluster: &'a [u8; 32],
    pub(crate) from: HostId,
    pub(crate) to: HostId,
    pub(crate) from_box: [u8; 32],
    pub(crate) to_box: [u8; 32],
}

impl ChannelDirection<'_> {
    /// The key that seals this direction.
    pub(crate) fn seal_key(&self, shared: &SharedSecret) -> SymmetricKey {
        self.derive(SEAL_DOMAIN, shared)
    }

    /// The tag that identifies this direction to the receiver.
    pub(crate) fn tag(&self, shared: &SharedSecret) -> [u8; 8] {
        first_eight(&self.derive(TAG_DOMAIN, shared))
    }

    /// The GRE key of the pair, the same for both directions: call it on the direction from the lower host id.
    pub(crate) fn gre_key(&self, shared: &SharedSecret) -> u32 {
        let key = self.derive(GRE_DOMAIN, shared);
        u32::from_be_bytes([key[0], key[1], key[2], key[3]])
    }

    fn derive(&self, domain: &[u8], shared: &SharedSecret) -> SymmetricKey {
        kdf(shared.as_bytes(), &[domain, self.cluster, &self.from.0, &self.to.0, &self.from_box, &self.to_box])
    }
}

/// The proof that `from` gives `to`, from the secret that their WireGuard keys share. It is of no use between any other two hosts.
pub(crate) fn key_proof(shared: &SharedSecret, cluster: &[u8; 32], from: HostId, to: HostId) -> KeyProof {
    let mac = kdf(shared.as_bytes(), &[KEY_PROOF_DOMAIN, cluster, &from.0, &to.0]);
    std::array::from_fn(|at| mac[at])
}

/// The keys of one first contact.
pub(crate) struct IntroduceKeys {
    shared: SharedSecret,
}

impl IntroduceKeys {
    /// From the initiator's ephemeral secret and the responder's identity, or the other way round.
    ///
    /// Returns `None` if the shared secret does not depend on our key.
    pub(crate) fn new(secret: &StaticSecret, public: &PublicKey) -> Option<Self> {
        diffie_hellman(secret, public).map(|shared| Self { shared })
    }

    /// The key that seals the INTRODUCE.
    pub(crate) fn introduce_key(&self, cluster: &[u8; 32], responder: HostId, ephemeral: &[u8; 32]) -> SymmetricKey {
        kdf(self.shared.as_bytes(), &[INTRODUCE_DOMAIN, cluster, &responder.0, ephemeral])
    }

    /// The tag that identifies the INTRODUCE in its answer.
    pub(crate) fn tag(&self, ephemeral: &[u8; 32]) -> [u8; 8] {
        first_eight(&kdf(self.shared.as_bytes(), &[INTRODUCE_TAG_DOMAIN, ephemeral]))
    }

    /// The key that seals the answer: bound to both identities, the INTRODUCE, and the responder's box key.
    pub(crate) fn ack_key(&self, transcript: &AckTranscript<'_>, box_shared: &SharedSecret) -> SymmetricKey {
        let chain = kdf(
            self.shared.as_bytes(),
            &[
                INTRODUCE_ACK_DOMAIN,
                transcript.cluster,
                &transcript.initiator.0,
                &transcript.responder.0,
                transcript.ephemeral,
                transcript.responder_box,
                &transcript.nonce.to_be_bytes(),
            ],
        );
        kdf(&chain, &[box_shared.as_bytes()])
    }
}

/// The values that the key of an answer is bound to.
pub(crate) struct AckTranscript<'a> {
    pub(crate) cluster: &'a [u8; 32],
    pub(crate) initiator: HostId,
    pub(crate) responder: HostId,
    pub(crate) ephemeral: &'a [u8; 32],
    pub(crate) responder_box: &'a [u8; 32],
    pub(crate) nonce: u64,
}

/// The bytes an INTRODUCE's signature covers.
pub(crate) fn introduce_signed_bytes(
    cluster: &[u8; 32],
    responder: HostId,
    ephemeral: &[u8; 32],
    unsigned: &[u8],
) -> Vec<u8> {
    [INTRODUCE_SIGNATURE_DOMAIN, cluster, &responder.0, ephemeral, unsigned].concat()
}

/// Draws a private key. The random bytes are wiped afterwards.
pub(crate) fn random_key<Key: From<[u8; 32]>>(rng: &mut impl CryptoRng) -> Key {
    let mut bytes = Zeroizing::new([0; 32]);
    rng.fill_bytes(bytes.as_mut_slice());
    Key::from(*bytes)
}

/// Computes a shared secret, refusing one that would be the same whatever our secret key.
pub(crate) fn diffie_hellman(secret: &StaticSecret, public: &PublicKey) -> Option<SharedSecret> {
    let shared = secret.diffie_hellman(public);
    shared.was_contributory().then_some(shared)
}

/// Seals `content` and returns `header` followed by the ciphertext.
pub(crate) fn seal(key: &SymmetricKey, nonce: &[u8; 24], header: Vec<u8>, content: &[u8]) -> Vec<u8> {
    let cipher = XChaCha20Poly1305::new((&**key).into());
    let ciphertext = cipher
        .encrypt(nonce.into(), Payload { msg: content, aad: &header })
        .expect("a datagram is far below the cipher's length limit");
    let mut datagram = header;
    datagram.extend_from_slice(&ciphertext);
    datagram
}

/// The sealed part of a datagram as it came in.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SealedPayload<'a> {
    /// Everything before the ciphertext; authenticated with it.
    pub(crate) header: &'a [u8],
    pub(crate) nonce: [u8; 24],
    pub(crate) ciphertext: &'a [u8],
}

impl SealedPayload<'_> {
    /// Opens the ciphertext; `None` when it does not authenticate.
    pub(crate) fn open(&self, key: &SymmetricKey) -> Option<Zeroizing<Vec<u8>>> {
        let cipher = XChaCha20Poly1305::new((&**key).into());
        let payload = Payload { msg: self.ciphertext, aad: self.header };
        cipher.decrypt((&self.nonce).into(), payload).ok().map(Zeroizing::new)
    }

    pub(crate) fn len(&self) -> usize {
        self.header.len() + self.ciphertext.len()
    }
}

pub(crate) fn kdf(key: &[u8; 32], parts: &[&[u8]]) -> SymmetricKey {
    let mut mac = <Blake2sMac256 as blake2::digest::KeyInit>::new(key.into());
    parts.iter().for_each(|part| mac.update(part));
    Zeroizing::new(mac.finalize().into_bytes().into())
}

pub(crate) fn first_eight(key: &SymmetricKey) -> [u8; 8] {
    let mut tag = [0; 8];
    tag.copy_from_slice(&key[..8]);
    tag
}
