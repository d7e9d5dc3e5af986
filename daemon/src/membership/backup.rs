//! Opens the files that `ca export` writes.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_control::api::SecretText;
use overlay_control::{ApiError, Code};
use overlay_routing::membership::Issuer;

use super::refusals::export_refused;

pub(crate) fn decode_export(export: &SecretText) -> Result<Vec<u8>, ApiError> {
    STANDARD.decode(export.reveal()).map_err(|error| {
        let next = "give the file that `overlayctl ca export` wrote, whole";
        ApiError::new(Code::Invalid, "this is not an export", error.to_string(), next)
    })
}

/// Decrypts an export on another thread, because stretching the passphrase takes a while.
pub(super) async fn open_export(file: Vec<u8>, passphrase: SecretText) -> Result<Issuer, ApiError> {
    match tokio::task::spawn_blocking(move || Issuer::import(&file, passphrase.reveal().as_bytes())).await {
        Ok(opened) => opened.map_err(|error| export_refused(&error)),
        Err(_) => Err(ApiError::new(Code::Internal, "nothing was imported", "the thread ended", "try again")),
    }
}
