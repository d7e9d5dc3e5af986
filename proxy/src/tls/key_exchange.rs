//! The groups for key exchange, and the hybrid X25519MLKEM768 (draft-ietf-tls-ecdhe-mlkem).

use std::sync::{Arc, LazyLock};

use ml_kem::{Decapsulate as _, DecapsulationKey, EncapsulationKey, KeyExport as _, MlKem768};
use ring::rand::{SecureRandom as _, SystemRandom};
use tokio_rustls::rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use tokio_rustls::rustls::crypto::{
    ActiveKeyExchange, CompletedKeyExchange, CryptoProvider, SharedSecret, SupportedKxGroup,
};
use tokio_rustls::rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};
use zeroize::Zeroizing;

/// The length of the part for X25519, with which both sides' shares end.
const X25519_BYTES: usize = 32;
const BAD_SHARE: Error = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);

/// The provider for calling servers. Some appliances fail on the long hello of the hybrid.
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| provider(&[X25519, SECP256R1, SECP384R1]));

/// The providers for clients, one for each [`Group`]. The hybrid outranks the others, which serve TLS 1.2.
static PROVIDERS: LazyLock<[Arc<CryptoProvider>; Group::ALL.len()]> = LazyLock::new(|| {
    [
        provider(&[&Hybrid, X25519, SECP256R1, SECP384R1]),
        provider(&[X25519]),
        provider(&[SECP256R1]),
        provider(&[SECP384R1]),
    ]
});

#[allow(deprecated, reason = "the other provider needs CMake and a second library in C")]
fn provider(groups: &[&'static dyn SupportedKxGroup]) -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { kx_groups: groups.to_vec(), ..tokio_rustls::rustls::crypto::ring::default_provider() })
}

/// The group of one handshake with a client.
///
/// The TLS library takes the strongest group that both sides know, even if the client has sent no key for it. That costs a second hello.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Group {
    #[default]
    Hybrid,
    X25519,
    P256,
    P384,
}

impl Group {
    pub(super) const ALL: [Self; 4] = [Self::Hybrid, Self::X25519, Self::P256, Self::P384];

    /// The first of a client's groups that the proxy knows. Clients send their keys for those that they prefer.
    pub(crate) fn choose(offered: &[NamedGroup]) -> Self {
        let known = |name: &NamedGroup| Self::ALL.into_iter().find(|it| it.provider().kx_groups[0].name() == *name);
        offered.iter().find_map(known).unwrap_or_default()
    }

    pub(super) fn provider(self) -> &'static Arc<CryptoProvider> {
        &PROVIDERS[self as usize]
    }
}

/// X25519MLKEM768. In the shares and in the secret, the part for ML-KEM comes first.
#[derive(Debug)]
struct Hybrid;

impl SupportedKxGroup for Hybrid {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let classical = X25519.start()?;
        let key = DecapsulationKey::<MlKem768>::from_seed((*random::<64>()?).into());
        let share = [&key.encapsulation_key().to_bytes()[..], classical.pub_key()].concat();
        Ok(Box::new(HybridExchange { key, classical, share }))
    }

    fn start_and_complete(&self, client_share: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let (key, point) = split(client_share)?;
        let key = EncapsulationKey::<MlKem768>::new(key.try_into().map_err(|_| BAD_SHARE)?).map_err(|_| BAD_SHARE)?;
        let classical = X25519.start_and_complete(point)?;

        let (ciphertext, secret) = key.encapsulate_deterministic(&(*random::<32>()?).into());
        Ok(CompletedKeyExchange {
            group: self.name(),
            pub_key: [&ciphertext[..], &classical.pub_key].concat(),
            secret: [&secret[..], classical.secret.secret_bytes()].concat().into(),
        })
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }
}

/// A client's side of the hybrid.
struct HybridExchange {
    key: DecapsulationKey<MlKem768>,
    classical: Box<dyn ActiveKeyExchange>,
    share: Vec<u8>,
}

impl ActiveKeyExchange for HybridExchange {
    fn complete(self: Box<Self>, server_share: &[u8]) -> Result<SharedSecret, Error> {
        let (ciphertext, point) = split(server_share)?;
        let secret = self.key.decapsulate(ciphertext.try_into().map_err(|_| BAD_SHARE)?);
        Ok([&secret[..], self.classical.complete(point)?.secret_bytes()].concat().into())
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }
}

fn split(share: &[u8]) -> Result<(&[u8], &[u8]), Error> {
    Ok(share.split_at(share.len().checked_sub(X25519_BYTES).ok_or(BAD_SHARE)?))
}

fn random<const BYTES: usize>() -> Result<Zeroizing<[u8; BYTES]>, Error> {
    let mut bytes = Zeroizing::new([0; BYTES]);
    SystemRandom::new().fill(&mut *bytes).map_err(|_| Error::FailedToGetRandomBytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use tokio_rustls::rustls::client::ClientConfig;
    use tokio_rustls::rustls::server::Acceptor;
    use tokio_rustls::rustls::{ClientConnection, HandshakeKind};

    use super::*;
    use crate::tls::certificate::{Bundle, Certificate};
    use crate::tls::verifiers::AnyServer;

    /// Returns the kind and the group of a handshake with a client that has a key for the first of its groups.
    fn shake_hands(groups: &[&'static dyn SupportedKxGroup]) -> (HandshakeKind, NamedGroup) {
        let builder = ClientConfig::builder_with_provider(provider(groups)).with_safe_default_protocol_versions();
        let config = builder.unwrap().dangerous().with_custom_certificate_verifier(Arc::new(AnyServer));
        let mut client = ClientConnection::new(config.with_no_client_auth().into(), "a".try_into().unwrap()).unwrap();

        let (mut bytes, mut acceptor) = (Vec::new(), Acceptor::default());
        client.write_tls(&mut bytes).unwrap();
        acceptor.read_tls(&mut &bytes[..]).unwrap();
        let accepted = acceptor.accept().unwrap().unwrap();

        let key = rcgen::KeyPair::generate().unwrap();
        let signed = rcgen::CertificateParams::new(["a".to_owned()]).unwrap().self_signed(&key).unwrap();
        let certificate = Certificate::new(Bundle::generated("a", &signed, &key)).unwrap();
        let group = Group::choose(accepted.client_hello().named_groups().unwrap());
        let config = crate::tls::for_clients(None, Default::default()).unwrap().showing(certificate.key, group);

        bytes.clear();
        accepted.into_connection(config.into()).unwrap().write_tls(&mut bytes).unwrap();
        client.read_tls(&mut &bytes[..]).unwrap();
        client.process_new_packets().unwrap();
        assert!(!client.is_handshaking() || client.wants_write());
        (client.handshake_kind().unwrap(), client.negotiated_key_exchange_group().unwrap().name())
    }

    #[test]
    fn every_client_needs_one_hello() {
        let mut groups: [&dyn SupportedKxGroup; 4] = [&Hybrid, X25519, SECP256R1, SECP384R1];
        for _ in 0..groups.len() {
            assert_eq!(shake_hands(&groups), (HandshakeKind::Full, groups[0].name()));
            groups.rotate_left(1);
        }
    }

    #[test]
    fn malformed_shares_are_refused() {
        let share = Hybrid.start().unwrap().pub_key().to_vec();
        let (beyond_modulus, zero_point) = ([&[0xff; 3], &share[3..]].concat(), [&share[..1184], &[0; 32]].concat());

        for bad in [&[][..], &share[1..], &beyond_modulus, &zero_point] {
            assert!(Hybrid.start_and_complete(bad).is_err());
        }
    }
}
