//! Reads the files of one certificate, and says how to fix those that are refused.

use std::ffi::os_str::Display;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use overlay_control::api::PROXY_NAME;
use overlay_routes::pem::{self, ForeignFormat, RequiredContents};

use crate::tls::KeyError;
use crate::tls::certificate::{PemBundle, TlsCertificate};

/// The most bytes that are read of a file.
const MAX_BYTES: u64 = 256 * 1024;
const NEW_KEY_ADVICE: &str = "get a certificate for a new key, such as one from \
    `openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out NAME.key`";

/// The files of a certificate chain and its key. Both may be the same file.
#[derive(Debug)]
pub(super) struct FilePair {
    pub(super) chain: PathBuf,
    pub(super) key: PathBuf,
}

impl FilePair {
    pub(super) fn read(&self, name: &str) -> Result<TlsCertificate, CertificateFileError> {
        let chain = read_pem(&self.chain)?;
        let key = read_pem(&self.key)?.into();
        let bundle = PemBundle { name: name.to_owned(), chain, key, ..PemBundle::default() };

        TlsCertificate::new(bundle).map_err(|error| match error.downcast() {
            Ok(KeyError::Encrypted) => {
                CertificateFileError::Foreign { path: self.key.clone(), format: ForeignFormat::EncryptedKey }
            }
            Ok(error) => CertificateFileError::Key(error),
            Err(error) => CertificateFileError::InvalidContents { message: format!("{error:#}") },
        })
    }
}

/// The reason why a certificate's files are refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CertificateFileError {
    #[error("{}: {message}", file_name(path))]
    Io { path: PathBuf, kind: io::ErrorKind, message: String },
    #[error("{}: it is not a file", file_name(path))]
    NotAFile { path: PathBuf },
    #[error("{}: {format}", file_name(path))]
    Foreign { path: PathBuf, format: ForeignFormat },
    #[error(transparent)]
    Key(KeyError),
    #[error("{message}")]
    InvalidContents { message: String },
    #[error("it has no subject alternative name, and clients ignore the common name")]
    NoNames,
    #[error("it has expired, or is not valid yet")]
    OutsideValidity,
}

impl CertificateFileError {
    /// The next step, where there is more to say than to correct the file.
    pub(super) fn advice(&self) -> Option<String> {
        match self {
            Self::Key(KeyError::Unsupported(_)) => Some(NEW_KEY_ADVICE.to_owned()),
            Self::Key(KeyError::Missing) => {
                Some("put its key beside it as NAME.key, or remove it if it is an authority's".to_owned())
            }
            Self::Foreign { path, format } => {
                let command = format.conversion(&path.to_string_lossy(), RequiredContents::WithKeys)?;
                let last_step = match format {
                    ForeignFormat::EncryptedKey => "put it in the old key's place",
                    ForeignFormat::Pkcs12 | ForeignFormat::KeyStore | ForeignFormat::Traefik => {
                        "move the original away"
                    }
                    _ => "name it after its key, in place of the original",
                };
                Some(format!("run `{command}`, let the group {PROXY_NAME} read the result, and {last_step}"))
            }
            _ => None,
        }
    }
}

/// Reads a file of PEM or DER.
pub(super) fn read_pem(path: &Path) -> Result<String, CertificateFileError> {
    let io_error = |error: io::Error| CertificateFileError::Io {
        path: path.to_owned(),
        kind: error.kind(),
        message: error.to_string(),
    };

    // Opening a pipe would wait for ever.
    if !fs::metadata(path).map_err(io_error)?.is_file() {
        return Err(CertificateFileError::NotAFile { path: path.to_owned() });
    }

    let file = File::open(path).map_err(io_error)?;
    let mut bytes = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut bytes).map_err(io_error)?;

    pem::from_file(&bytes).map_err(|format| CertificateFileError::Foreign { path: path.to_owned(), format })
}

/// Explains an unused file that a command can convert.
pub(super) fn convertible(path: &Path) -> Option<CertificateFileError> {
    let format = match read_pem(path).err()? {
        CertificateFileError::Foreign { format, .. } => format,
        // Traefik and OpenSSL let only the owner read these.
        CertificateFileError::Io { .. } if path.ends_with("acme.json") => ForeignFormat::Traefik,
        CertificateFileError::Io { .. } if matches!(path.extension()?.to_str()?, "p12" | "pfx") => {
            ForeignFormat::Pkcs12
        }
        _ => return None,
    };
    Some(CertificateFileError::Foreign { path: path.to_owned(), format })
}

fn file_name(path: &Path) -> Display<'_> {
    path.file_name().unwrap_or_default().display()
}
