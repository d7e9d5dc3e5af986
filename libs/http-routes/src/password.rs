//! Users and the hashes of their passwords, as Apache's `htpasswd` writes them.
//!
//! A text may be a password by mistake, so no message quotes it.

use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

/// At 14, one check takes about a second.
const BCRYPT_COSTS: RangeInclusive<u32> = 4..=14;
/// The highest number takes about as long.
const SHA_ROUNDS: RangeInclusive<u32> = 1000..=1_000_000;
/// The rounds of a hash that names none.
const DEFAULT_SHA_ROUNDS: u32 = 5000;

const BCRYPT_DIGITS: usize = 53;
const MD5_DIGITS: usize = 22;
const SHA256_DIGITS: usize = 43;
const SHA512_DIGITS: usize = 86;
const MAX_MD5_SALT_BYTES: usize = 8;
const MAX_SHA_SALT_BYTES: usize = 16;

const DAMAGED: &str = "the hash is truncated or corrupt; copy it again, or make one with `htpasswd -nB NAME`";
const UNKNOWN: &str = "this is not a hash of bcrypt, apr1, SHA-1 or SHA-2, and plain text and crypt are unsafe; \
    make one with `htpasswd -nB NAME`, and put it in single quotes in a shell";

/// A user with the hash of a password.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
pub struct HtpasswdUser {
    /// The name.
    pub name: String,
    /// The hash, which [`PasswordHash::parse`] reads.
    pub hash: String,
}

impl HtpasswdUser {
    /// Whether guesses can be tried against its hash very quickly.
    #[must_use]
    pub fn has_weak_hash(&self) -> bool {
        matches!(PasswordHash::parse(&self.hash), Ok(PasswordHash::Md5 { .. } | PasswordHash::Sha1(_)))
    }
}

impl TryFrom<String> for HtpasswdUser {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let (name, hash) = text.trim().split_once(':').unwrap_or_default();
        if name.is_empty() || name.contains(char::is_control) {
            return Err("write NAME:HASH, as `htpasswd -nB NAME` prints it for bcrypt");
        }
        if hash.contains(['\n', ',']) && hash.contains(':') {
            return Err("these are several users; write them as a list, or give a file with `--set basic_auth=@FILE`");
        }

        match PasswordHash::parse(hash) {
            Ok(_) => Ok(Self { name: name.to_owned(), hash: hash.to_owned() }),
            Err(_) if PasswordHash::parse(&hash.replace("$$", "$")).is_ok() => {
                Err("each $ of the hash is doubled, as a Compose file needs it; write a single $ here")
            }
            Err(why) => Err(why),
        }
    }
}

/// A fault in a password file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {why}")]
pub struct HtpasswdError {
    /// The line, from 1.
    pub line: usize,
    /// The cause.
    pub why: &'static str,
}

/// Parses a password file. It may have empty lines, comments, and a remark as each user's third field.
///
/// # Errors
/// With the first line that is not a user, or if there are no users.
pub fn parse_file(text: &str) -> Result<Vec<HtpasswdUser>, HtpasswdError> {
    let mut users = Vec::new();

    for (line, number) in text.replace("\r\n", "\n").split(['\n', '\r']).zip(1..) {
        let line = line.trim_start_matches('\u{feff}').trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }

        let end = line.match_indices(':').nth(1).map_or(line.len(), |(index, _)| index);
        let user = HtpasswdUser::try_from(line[..end].to_owned());
        users.push(user.map_err(|why| HtpasswdError { line: number, why })?);
    }

    if users.is_empty() { Err(HtpasswdError { line: 1, why: "it has no users" }) } else { Ok(users) }
}

/// A checked hash of a password.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PasswordHash<'a> {
    /// `htpasswd -B`.
    Bcrypt,
    /// MD5-crypt, the default of `htpasswd`.
    Md5 {
        /// `apr1` or `1`, which is hashed too.
        variant: &'a str,
        /// The salt.
        salt: &'a str,
        /// The result, in the Base64 of crypt(3).
        digest: &'a str,
    },
    /// `htpasswd -s`, which has no salt.
    Sha1([u8; 20]),
    /// `htpasswd -2`.
    Sha256(ShaCrypt<'a>),
    /// `htpasswd -5`.
    Sha512(ShaCrypt<'a>),
}

/// The fields of a hash by SHA-crypt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShaCrypt<'a> {
    /// 1,000 to 1,000,000.
    pub rounds: u32,
    /// The salt.
    pub salt: &'a str,
    /// The result, in the Base64 of crypt(3).
    pub digest: &'a str,
}

impl<'a> PasswordHash<'a> {
    /// Parses a hash.
    ///
    /// # Errors
    /// If it is of another kind, damaged, or too costly to check.
    pub fn parse(hash: &'a str) -> Result<Self, &'static str> {
        if let Some(encoded) = hash.strip_prefix("{SHA}") {
            let digest = STANDARD.decode(encoded).map_err(|_| DAMAGED)?;
            return digest.try_into().map(Self::Sha1).map_err(|_| DAMAGED);
        }

        match hash.split('$').collect::<Vec<_>>()[..] {
            ["", "2a" | "2b" | "2y", cost, digits] if has_digits(digits, BCRYPT_DIGITS) => match cost.parse() {
                Ok(cost) if BCRYPT_COSTS.contains(&cost) => Ok(Self::Bcrypt),
                _ => Err("the cost of the hash must be 4 to 14"),
            },
            ["", variant @ ("apr1" | "1"), salt, digest]
                if is_salt(salt, MAX_MD5_SALT_BYTES) && has_digits(digest, MD5_DIGITS) =>
            {
                Ok(Self::Md5 { variant, salt, digest })
            }
            ["", "5", ref fields @ ..] => ShaCrypt::parse(fields, SHA256_DIGITS).map(Self::Sha256),
            ["", "6", ref fields @ ..] => ShaCrypt::parse(fields, SHA512_DIGITS).map(Self::Sha512),
            ["", "2a" | "2b" | "2y" | "apr1" | "1", ..] => Err(DAMAGED),
            _ => Err(UNKNOWN),
        }
    }
}

impl<'a> ShaCrypt<'a> {
    fn parse(fields: &[&'a str], digit_count: usize) -> Result<Self, &'static str> {
        let hash = match *fields {
            [salt, digest] => Self { rounds: DEFAULT_SHA_ROUNDS, salt, digest },
            [rounds, salt, digest] => {
                let rounds = rounds.strip_prefix("rounds=").and_then(|number| number.parse().ok()).ok_or(DAMAGED)?;
                Self { rounds, salt, digest }
            }
            _ => return Err(DAMAGED),
        };

        if !is_salt(hash.salt, MAX_SHA_SALT_BYTES) || !has_digits(hash.digest, digit_count) {
            return Err(DAMAGED);
        }
        if !SHA_ROUNDS.contains(&hash.rounds) {
            return Err("the hash must have 1,000 to 1,000,000 rounds");
        }
        Ok(hash)
    }
}

fn has_digits(text: &str, count: usize) -> bool {
    text.len() == count && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'/'))
}

fn is_salt(text: &str, max_bytes: usize) -> bool {
    text.len() <= max_bytes && text.bytes().all(|byte| byte.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::*;

    const APR1: &str = "$apr1$s1avf6ge$pF4A6tPX5Ly7Rxm1k/ltq/";

    #[test]
    fn refusal_names_its_cause() {
        let sha256 = |rounds: u32| format!("$5$rounds={rounds}$salt${}", "a".repeat(43));

        for (hash, cause) in [
            ("hunter2".to_owned(), "plain text"),
            ("lufINxR1Ptv8.".to_owned(), "crypt are unsafe"),
            (APR1.replace('$', "$$"), "doubled"),
            (APR1[..30].to_owned(), "truncated"),
            ("{SHA}aGk=".to_owned(), "truncated"),
            (format!("{APR1},bob:{APR1}"), "several users"),
            (sha256(999), "rounds"),
            (sha256(1_000_001), "rounds"),
            (format!("$2y$15${}", "a".repeat(53)), "cost"),
        ] {
            let why = HtpasswdUser::try_from(format!("ann:{hash}")).unwrap_err();
            assert!(why.contains(cause), "{hash}: {why}");
        }
    }

    #[test]
    fn file_yields_all_its_users_or_the_faulty_line() {
        let file = format!("\u{feff}# staff\r\nann:{APR1}\r\n\r\n  bob:{APR1}:Bob, room 2: sales \r\n#eve:{APR1}\r\n");
        let names: Vec<String> = parse_file(&file).unwrap().into_iter().map(|user| user.name).collect();

        assert_eq!(names, ["ann", "bob"]);
        assert_eq!(parse_file(&format!("{file}eve:hunter2")).unwrap_err().line, 6);
        assert!(parse_file("# nobody\n").is_err());
    }
}
