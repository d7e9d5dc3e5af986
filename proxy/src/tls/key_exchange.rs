//! The groups for key exchange. They come from AWS-LC, because ring lacks the post-quantum X25519MLKEM768.

use std::sync::{Arc, LazyLock};

use tokio_rustls::rustls::NamedGroup;
use tokio_rustls::rustls::crypto::aws_lc_rs::kx_group::{SECP256R1, SECP384R1, X25519, X25519MLKEM768};
use tokio_rustls::rustls::crypto::{CryptoProvider, SupportedKxGroup};

/// The provider for calling servers. Some appliances fail on the long hello of the hybrid.
pub(crate) static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| provider(&[X25519, SECP256R1, SECP384R1]));

/// The providers for clients, one for each [`KeyExchangeGroup`]. The hybrid outranks the others, which serve TLS 1.2.
static PROVIDERS: LazyLock<[Arc<CryptoProvider>; KeyExchangeGroup::ALL.len()]> = LazyLock::new(|| {
    [
        provider(&[X25519MLKEM768, X25519, SECP256R1, SECP384R1]),
        provider(&[X25519]),
        provider(&[SECP256R1]),
        provider(&[SECP384R1]),
    ]
});

/// Ciphers and most signatures stay with ring, which decides what keys and certificates the proxy accepts.
#[allow(deprecated, reason = "it lacks post-quantum groups, and these replace its own")]
fn provider(groups: &[&'static dyn SupportedKxGroup]) -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { kx_groups: groups.to_vec(), ..tokio_rustls::rustls::crypto::ring::default_provider() })
}

/// The group of one handshake with a client.
///
/// The TLS library takes the strongest group that both sides know, even if the client has sent no key for it. That costs a second hello.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum KeyExchangeGroup {
    #[default]
    Hybrid,
    X25519,
    P256,
    P384,
}

impl KeyExchangeGroup {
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

#[cfg(test)]
mod tests {
    use tokio_rustls::rustls::client::ClientConfig;
    use tokio_rustls::rustls::server::Acceptor;
    use tokio_rustls::rustls::{ClientConnection, HandshakeKind};

    use super::*;
    use crate::tls::certificate::{PemBundle, TlsCertificate};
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
        let certificate = TlsCertificate::new(PemBundle::generated("a", &signed, &key)).unwrap();
        let group = KeyExchangeGroup::choose(accepted.client_hello().named_groups().unwrap());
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
        let mut groups: [&dyn SupportedKxGroup; 4] = [X25519MLKEM768, X25519, SECP256R1, SECP384R1];
        for _ in 0..groups.len() {
            assert_eq!(shake_hands(&groups), (HandshakeKind::Full, groups[0].name()));
            groups.rotate_left(1);
        }
    }

    #[test]
    fn malformed_shares_are_refused() {
        let share = X25519MLKEM768.start().unwrap().pub_key().to_vec();
        let (beyond_modulus, zero_point) = ([&[0xff; 3], &share[3..]].concat(), [&share[..1184], &[0; 32]].concat());

        for bad in [&[][..], &share[1..], &beyond_modulus, &zero_point] {
            assert!(X25519MLKEM768.start_and_complete(bad).is_err());
        }
    }
}
