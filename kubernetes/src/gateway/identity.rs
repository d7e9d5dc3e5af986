//! The controller's certificate. It lasts in a Secret, because every proxy's pod is told to trust only this one.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::PostParams;
use kube::{Api, Client};
use overlay_control::api::GATEWAY_CONTROLLER;
use overlay_routes::gateway::Credential;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{self, ServerConfig};

use crate::admission::tls::provider;

const KEYS: [&str; 2] = ["tls.crt", "tls.key"];

/// Makes a key, and a certificate that it has signed itself.
pub(super) fn self_signed(name: &str) -> Result<Credential> {
    let made = rcgen::generate_simple_self_signed([name.to_owned()])?;
    let pem = |label: &str, der: &[u8]| {
        let lines: String = der.chunks(48).map(|line| STANDARD.encode(line) + "\n").collect();
        format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
    };
    let (chain, key) = (pem("CERTIFICATE", made.cert.der()), pem("PRIVATE KEY", &made.signing_key.serialize_der()));
    Ok(Credential { origin: "a self-signed certificate".to_owned(), chain, key, hosts: Some(Vec::new()) })
}

/// Reads the certificate from its Secret, or makes it there. Returns it in PEM, and the acceptor that shows it.
pub(super) async fn provide(client: &Client, namespace: &str) -> Result<(String, TlsAcceptor)> {
    let secrets = Api::<Secret>::namespaced(client.clone(), namespace);
    let mut secret = secrets.get(GATEWAY_CONTROLLER).await?;
    if !secret.data.as_ref().is_some_and(|data| KEYS.iter().all(|key| data.contains_key(*key))) {
        let Credential { chain, key, .. } = self_signed(GATEWAY_CONTROLLER)?;
        secret.data =
            Some(KEYS.map(str::to_owned).into_iter().zip([chain, key].map(|pem| ByteString(pem.into()))).collect());
        secret = secrets.replace(GATEWAY_CONTROLLER, &PostParams::default(), &secret).await?;
    }
    let [chain, key] = KEYS.map(|key| secret.data.as_ref().and_then(|data| data.get(key)).map_or(&[][..], |it| &it.0));
    let pair = CertificateDer::from_pem_slice(chain).ok().zip(PrivateKeyDer::from_pem_slice(key).ok());
    let (certificate, key) = pair.context("it is damaged; remove its keys, and the controller makes new ones")?;
    let config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)?;
    Ok((String::from_utf8_lossy(chain).into_owned(), Arc::new(config).into()))
}
