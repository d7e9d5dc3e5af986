//! `overlayctl key`: keeps secret keys in files and prints public keys on standard output. Works without a daemon.

use std::path::Path;

use getrandom::SysRng;
use overlay_config::PublicKey;
use overlay_config::secret::{self, SecretFileError};
use overlay_control::api::ApiError;
use overlay_control::codes::{Code, exit};
use overlay_wire::ShellWord;
use rand_core::{Rng, UnwrapErr};
use zeroize::Zeroizing;

use super::Context;
use crate::args::{KeyCommand, KeyKind};
use crate::output::CliResult;

pub(super) fn run(context: &mut Context<'_>, verb: KeyCommand) -> CliResult {
    let (public, path) = match verb {
        KeyCommand::Generate { out, kind } => {
            let mut key = Zeroizing::new([0; 32]);
            UnwrapErr(SysRng).fill_bytes(key.as_mut_slice());
            secret::write_key(&out, &key).map_err(|error| written(&out, &error))?;
            (public(&key, kind), out)
        }
        KeyCommand::Public { file, kind } => {
            let key = secret::read_key(&file).map_err(|error| {
                let next = "give the path of a file that `overlayctl key generate` or `wg genkey` wrote, mode 0600";
                ApiError::new(Code::Io, "cannot read the key", error.to_string(), next)
            })?;
            (public(&key, kind), file)
        }
    };
    if context.output.json {
        context.output.object("key", &serde_json::json!({ "file": path, "public": public }))?;
    } else {
        context.output.line(&public.to_string())?;
    }
    Ok(exit::OK)
}

fn written(path: &Path, error: &SecretFileError) -> ApiError {
    let exists =
        matches!(error, SecretFileError::Io { error, .. } if error.kind() == std::io::ErrorKind::AlreadyExists);
    if exists {
        let next = format!(
            "`overlayctl key public {}` prints its public half; choose another path for a new key",
            ShellWord(path.display())
        );
        let what = format!("{} exists", path.display());
        return ApiError::new(Code::Conflict, what, "a key that is in use would be lost forever", next);
    }
    ApiError::new(
        Code::Io,
        "cannot write the key",
        error.to_string(),
        "check that the directory exists and is writable",
    )
}

fn public(key: &[u8; 32], kind: KeyKind) -> PublicKey {
    match kind {
        KeyKind::Identity => PublicKey(ed25519_dalek::SigningKey::from_bytes(key).verifying_key().to_bytes()),
        // The conversion clamps, as wg(8) does when it uses a key.
        KeyKind::Wireguard => {
            PublicKey(x25519_dalek::PublicKey::from(&x25519_dalek::StaticSecret::from(*key)).to_bytes())
        }
    }
}
