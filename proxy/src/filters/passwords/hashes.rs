//! Checks a password against a hash of `htpasswd`. Digests are compared in constant time.

use md5::{Digest as _, Md5};
use overlay_routes::password::PasswordHash;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use sha_crypt::{Params, sha256_crypt, sha512_crypt};
use subtle::ConstantTimeEq as _;

/// The limit of `htpasswd`. Unlike bcrypt, the other hashes read the whole password in every round.
const MAX_PASSWORD_BYTES: usize = 256;
const MD5_ROUNDS: usize = 1000;
const CRYPT_DIGITS: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";

// The orders in which the formats write a digest's bytes.
const MD5_ORDER: [usize; 16] = [0, 6, 12, 1, 7, 13, 2, 8, 14, 3, 9, 15, 4, 10, 5, 11];
const SHA256_ORDER: [usize; 32] = [
    0, 10, 20, 21, 1, 11, 12, 22, 2, 3, 13, 23, 24, 4, 14, 15, 25, 5, 6, 16, 26, 27, 7, 17, 18, 28, 8, 9, 19, 29, 31,
    30,
];
const SHA512_ORDER: [usize; 64] = [
    0, 21, 42, 22, 43, 1, 44, 2, 23, 3, 24, 45, 25, 46, 4, 47, 5, 26, 6, 27, 48, 28, 49, 7, 50, 8, 29, 9, 30, 51, 31,
    52, 10, 53, 11, 32, 12, 33, 54, 34, 55, 13, 56, 14, 35, 15, 36, 57, 37, 58, 16, 59, 17, 38, 18, 39, 60, 40, 61, 19,
    62, 20, 41, 63,
];

/// Whether a password has this hash. It can take a second.
pub(super) fn matches(password: &[u8], hash: &str) -> bool {
    let Ok(parsed) = PasswordHash::parse(hash) else { return false };

    match parsed {
        PasswordHash::Bcrypt => bcrypt::verify(password, hash).unwrap_or(false),
        _ if password.len() > MAX_PASSWORD_BYTES => false,
        PasswordHash::Sha1(expected) => digest(&SHA1_FOR_LEGACY_USE_ONLY, password).as_ref().ct_eq(&expected).into(),
        PasswordHash::Md5 { variant, salt, digest } => {
            is_written_as(&md5_crypt(password, variant, salt), &MD5_ORDER, digest)
        }
        PasswordHash::Sha256(hash) => Params::new(hash.rounds).is_ok_and(|rounds| {
            is_written_as(&sha256_crypt(password, hash.salt.as_bytes(), rounds), &SHA256_ORDER, hash.digest)
        }),
        PasswordHash::Sha512(hash) => Params::new(hash.rounds).is_ok_and(|rounds| {
            is_written_as(&sha512_crypt(password, hash.salt.as_bytes(), rounds), &SHA512_ORDER, hash.digest)
        }),
    }
}

/// Compares a digest with a text in the Base64 of crypt(3), which writes the low bits of each group first.
fn is_written_as<const BYTES: usize>(digest: &[u8; BYTES], order: &[usize; BYTES], expected: &str) -> bool {
    let mut text = Vec::new();

    for group in order.chunks(3) {
        let bits = group.iter().fold(0, |bits, index| (bits << 8) | usize::from(digest[*index]));
        text.extend((0..=group.len()).map(|digit| CRYPT_DIGITS[(bits >> (6 * digit)) & 0x3f]));
    }

    text.ct_eq(expected.as_bytes()).into()
}

/// FreeBSD's MD5-crypt. Apache's apr1 differs only in the name of the variant.
fn md5_crypt(password: &[u8], variant: &str, salt: &str) -> [u8; 16] {
    let filler = Md5::digest([password, salt.as_bytes(), password].concat());
    let mut seed = [password, format!("${variant}${salt}").as_bytes()].concat();
    seed.extend(filler.iter().cycle().take(password.len()));

    let mut length = password.len();
    while length > 0 {
        seed.push(if length & 1 == 1 { 0 } else { password[0] });
        length >>= 1;
    }

    let mut digest: [u8; 16] = Md5::digest(seed).into();
    for round in 0..MD5_ROUNDS {
        let (first, last) = if round.is_multiple_of(2) { (&digest[..], password) } else { (password, &digest[..]) };

        let mut hasher = Md5::new_with_prefix(first);
        if !round.is_multiple_of(3) {
            hasher.update(salt);
        }
        if !round.is_multiple_of(7) {
            hasher.update(password);
        }
        digest = hasher.chain_update(last).finalize().into();
    }
    digest
}

#[cfg(test)]
mod tests {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use overlay_routes::password::{HtpasswdUser, parse_file};

    use super::*;

    #[test]
    fn hash_from_htpasswd_takes_only_its_password() {
        for HtpasswdUser { name, hash } in parse_file(include_str!("users.htpasswd")).unwrap() {
            assert!(matches(name.as_bytes(), &hash), "{hash}");

            for wrong in ["", &format!("{name}x"), &hash] {
                assert!(!matches(wrong.as_bytes(), &hash), "{hash}");
            }
        }
    }

    #[test]
    fn password_beyond_the_limit_of_htpasswd_is_refused() {
        for (length, passes) in [(256, true), (257, false)] {
            let password = vec![b'x'; length];
            let hash = format!("{{SHA}}{}", STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &password)));
            assert_eq!(matches(&password, &hash), passes);
        }
    }
}
