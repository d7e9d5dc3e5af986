//! Reads the files that commands name, such as that of `--set KEY=@FILE`.

use std::io::Read as _;
use std::path::Path;

use overlay_control::api::ApiError;
use overlay_control::codes::Code;
use overlay_routes::pem::{self, RequiredContents};
use overlay_routes::{file, password};
use serde_json::Value;

/// The largest file that is read.
const MAX_FILE_BYTES: u64 = file::MAX_FILE_BYTES as u64;

/// Reads a whole file of text, or standard input for `-`.
pub(crate) fn read_text(path: &Path) -> Result<String, ApiError> {
    file::decode(read(path)?).map_err(|error| refused(Code::Io, path, error, "save it as UTF-8 text"))
}

/// Reads the value of a key. Users and certificates are converted to the form that a definition has.
pub(super) fn read_value(key: &str, path: &Path) -> Result<Value, ApiError> {
    match key.rsplit('.').next().map(str::trim) {
        Some("basic_auth") => read_users(path),
        Some("ca" | "client_ca") => read_certificates(path).map(Value::from),
        _ => read_text(path).map(Value::from),
    }
}

fn read_users(path: &Path) -> Result<Value, ApiError> {
    let users = password::parse_file(&read_text(path)?).map_err(|fault| {
        refused(Code::Invalid, path, fault, "correct it; `basic_auth` takes a file as `htpasswd` writes it")
    })?;
    Ok(users.iter().map(|user| format!("{}:{}", user.name, user.hash)).collect())
}

fn read_certificates(path: &Path) -> Result<String, ApiError> {
    pem::from_file(&read(path)?).map_err(|format| {
        let next = match format.conversion(&path.to_string_lossy(), RequiredContents::Certificates) {
            Some(command) => format!("run `{command}`, and give the result"),
            None => "give the authority's certificate, in PEM or DER".to_owned(),
        };
        refused(Code::Invalid, path, format, &next)
    })
}

fn read(path: &Path) -> Result<Vec<u8>, ApiError> {
    let mut bytes = Vec::new();
    let read = if path == Path::new("-") {
        std::io::stdin().take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)
    } else {
        std::fs::File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes))
    };

    if read.map_err(|error| refused(Code::Io, path, error, "check the path"))? as u64 > MAX_FILE_BYTES {
        return Err(refused(Code::Io, path, format!("it is larger than {} MiB", MAX_FILE_BYTES >> 20), "split it"));
    }
    Ok(bytes)
}

fn refused(code: Code, path: &Path, why: impl ToString, next: &str) -> ApiError {
    ApiError::new(code, format!("cannot read {}", path.display()), why.to_string(), next)
}
