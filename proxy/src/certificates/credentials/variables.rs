//! Reads lines of `NAME=VALUE`, as shells, systemd and Docker Compose take them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::Uri;
use overlay_routes::file;
use overlay_routes::values::Url;
use zeroize::Zeroizing;

use super::fault::{CredentialsFault, ReadError};
use crate::digest;

const MAX_FILE_BYTES: u64 = 64 * 1024;
/// The beginnings of the names that are read. The file may also have other programs' variables.
const PREFIXES: [&str; 4] = ["CF_", "RFC2136_", "HTTPREQ_", "LEGO_"];
/// Other beginnings that lego and Caddy's users write, each with ours. They apply in this order.
const SYNONYMS: [(&str, &str); 4] = [
    ("CLOUDFLARE_", "CF_"),
    ("CF_EMAIL", "CF_API_EMAIL"),
    ("CF_API_TOKEN", "CF_DNS_API_TOKEN"),
    ("DNSUPDATE_", "RFC2136_"),
];
const SECRET_ENDINGS: [&str; 6] = ["_TOKEN", "_API_KEY", "_SECRET", "_PASSWORD", "_KID", "_HMAC"];
const READABLE_BY_OTHERS: u32 = 0o004;
const SEARCHABLE_BY_OTHERS: u32 = 0o001;

/// The variables that are not empty. `NAME_FILE` has become `NAME`, with that file's text.
#[derive(Default)]
pub(super) struct EnvVariables {
    values: BTreeMap<String, EnvValue>,
    public_files: BTreeSet<PathBuf>,
}

pub(super) struct EnvValue {
    text: Zeroizing<String>,
    line: usize,
}

impl EnvVariables {
    pub(super) fn read(path: &Path) -> Result<Self, CredentialsFault> {
        let mut variables = Self::default();
        let text = match variables.read_file(path) {
            Ok(text) => text,
            Err(ReadError::Absent) if !path.is_symlink() => return Err(CredentialsFault::Missing),
            Err(cause) => return Err(CredentialsFault::Unreadable(cause)),
        };

        for (text, line) in text.lines().flat_map(|line| line.split('\r')).zip(1..) {
            let assignment = parse_line(text).map_err(|why| CredentialsFault::Line { line, why })?;
            let Some((mut name, mut text)) = assignment else { continue };

            if let Some(stem) = name.strip_suffix("_FILE")
                && !text.is_empty()
            {
                let contents = variables.read_file(&path.with_file_name(text.as_str()));
                text = contents
                    .map_err(|cause| CredentialsFault::UnreadableValue { line, cause })?
                    .trim()
                    .to_owned()
                    .into();
                name = stem.to_owned();
            }
            if !text.is_empty() {
                variables.values.insert(name, EnvValue { text, line });
            }
        }
        Ok(variables)
    }

    pub(super) fn get(&self, name: &str) -> Option<&EnvValue> {
        self.values.get(name)
    }

    pub(super) fn require(&self, name: &'static str) -> Result<&EnvValue, CredentialsFault> {
        self.get(name).ok_or(CredentialsFault::Lacks(name))
    }

    /// Two variables that only work together.
    pub(super) fn pair(
        &self,
        first: &'static str,
        second: &'static str,
    ) -> Result<Option<(&EnvValue, &EnvValue)>, CredentialsFault> {
        if self.get(first).or(self.get(second)).is_none() {
            return Ok(None);
        }
        Ok(Some((self.require(first)?, self.require(second)?)))
    }

    pub(super) fn secrets(&self) -> impl Iterator<Item = &str> {
        let secrets = self.values.iter().filter(|(name, _)| SECRET_ENDINGS.iter().any(|end| name.ends_with(end)));
        secrets.map(|(_, value)| value.text())
    }

    /// The files that every user of the host can read.
    pub(super) fn public_files(&self) -> &BTreeSet<PathBuf> {
        &self.public_files
    }

    pub(super) fn hash(&self) -> u64 {
        let parts: Vec<&str> = self.values.iter().flat_map(|(name, value)| [name.as_str(), value.text()]).collect();
        digest::short(&parts)
    }

    fn read_file(&mut self, path: &Path) -> Result<Zeroizing<String>, ReadError> {
        // Opening a named pipe would block.
        let metadata = fs::metadata(path)?;
        if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
            return Err(ReadError::NoSmallFile);
        }

        if metadata.mode() & READABLE_BY_OTHERS != 0 && fs::canonicalize(path)?.ancestors().skip(1).all(is_open_to_all)
        {
            self.public_files.insert(path.to_owned());
        }

        let text = Zeroizing::new(file::decode(fs::read(path)?).map_err(|_| ReadError::NoText)?);
        Ok(text.trim_start_matches('\u{feff}').to_owned().into())
    }
}

impl EnvValue {
    pub(super) fn text(&self) -> &str {
        &self.text
    }

    /// A part of this value, whose faults name the same line.
    pub(super) fn part(&self, text: &str) -> Self {
        Self { text: text.to_owned().into(), line: self.line }
    }

    pub(super) fn fault(&self, why: &'static str) -> CredentialsFault {
        CredentialsFault::Line { line: self.line, why }
    }

    /// Decodes a key in either alphabet of Base64, with or without padding.
    pub(super) fn base64(&self) -> Result<Zeroizing<Vec<u8>>, CredentialsFault> {
        let digits = self.text.trim_end_matches('=').bytes().map(|digit| match digit {
            b'+' => b'-',
            b'/' => b'_',
            other => other,
        });

        match URL_SAFE_NO_PAD.decode(Zeroizing::new(digits.collect::<Vec<u8>>())) {
            Ok(key) if !key.is_empty() => Ok(key.into()),
            _ => Err(self.fault("the key is not in Base64")),
        }
    }

    pub(super) fn url(&self) -> Result<Uri, CredentialsFault> {
        match Url::try_from(self.text().to_owned()) {
            Ok(Url(url)) => Ok(url),
            Err(_) => Err(self.fault("write a URL that begins with https:// or http://, without user and password")),
        }
    }
}

fn is_open_to_all(directory: &Path) -> bool {
    fs::metadata(directory).is_ok_and(|metadata| metadata.mode() & SEARCHABLE_BY_OTHERS != 0)
}

/// Returns the name and value of a line that sets one of our variables.
fn parse_line(line: &str) -> Result<Option<(String, Zeroizing<String>)>, &'static str> {
    const EXPECTED: &str = "write NAME=VALUE";

    let line = line.trim();
    if line.is_empty() || line.starts_with(['#', ';']) {
        return Ok(None);
    }

    let (name, value) = line.split_once('=').ok_or(EXPECTED)?;
    let mut name = match name.split_whitespace().collect::<Vec<_>>()[..] {
        [name] | ["export" | "-", name] => name.to_ascii_uppercase(),
        _ => return Err(EXPECTED),
    };
    if !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Err(EXPECTED);
    }

    for (theirs, ours) in SYNONYMS {
        if let Some(rest) = name.strip_prefix(theirs) {
            name = format!("{ours}{rest}");
        }
    }
    if !PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
        return Ok(None);
    }
    Ok(Some((name, parse_value(value)?)))
}

fn parse_value(written: &str) -> Result<Zeroizing<String>, &'static str> {
    let trimmed = written.trim_start();
    if let Some(quoted) = trimmed.strip_prefix('\'') {
        return unquote(quoted, '\'');
    }
    if trimmed.starts_with(['“', '„', '‘']) {
        return Err("write straight quotes");
    }

    let value = if let Some(quoted) = trimmed.strip_prefix('"') {
        unquote(quoted, '"')?
    } else {
        let comment = written.match_indices('#').find(|(at, _)| written[..*at].ends_with(char::is_whitespace));
        written[..comment.map_or(written.len(), |(at, _)| at)].trim().to_owned().into()
    };
    if value.contains("${") {
        return Err("variables are not expanded; write the value itself, in single quotes if it has `${`");
    }
    Ok(value)
}

/// Reads up to the closing quote. Between double quotes, a backslash escapes what it does in a shell.
fn unquote(text: &str, quote: char) -> Result<Zeroizing<String>, &'static str> {
    let mut value = Zeroizing::new(String::with_capacity(text.len()));
    let mut characters = text.chars();

    while let Some(character) = characters.next() {
        let rest = characters.as_str();
        if character == quote {
            let is_last = rest.is_empty() || rest.trim_start().starts_with('#');
            return if is_last { Ok(value) } else { Err("there is text after the closing quote") };
        }

        if quote == '"' && character == '\\' && rest.starts_with(['"', '\\', '$', '`']) {
            value.extend(characters.next());
        } else {
            value.push(character);
        }
    }
    Err("the closing quote is missing")
}
