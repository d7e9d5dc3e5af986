//! Certificate files as other tools write and arrange them. `fixtures/make.sh` makes the samples.

use std::fs;
use std::path::Path;

use overlay_routes::pem;
use tempfile::TempDir;

use super::authority::self_signed;
use super::{DAY, unix_s};
use crate::certificates::files::CertificateFiles;
use crate::clock::unix_ms;
use crate::storage::StateDirectory;
use crate::tls::certificate::{PemBundle, TlsCertificate};

const NAME: &str = "shop.test";

struct Directory {
    files: CertificateFiles,
    _root: TempDir,
}

impl Directory {
    fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let files =
            CertificateFiles::open(root.path().join("ann's files"), StateDirectory::new(root.path().join("state")));
        Self { files, _root: root }
    }

    fn with(mut self, name: &str, contents: impl AsRef<[u8]>) -> Self {
        let path = self.files.directory().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, contents).unwrap();

        // The second reload sets the watches, on which the next change depends.
        self.files.reload(unix_ms());
        self.files.reload(unix_ms());
        self
    }

    /// The length of the chain that is served, which must come without a problem.
    #[track_caller]
    fn served(&self) -> usize {
        assert_eq!(self.files.problems(), []);
        self.files.certificates_by_name()[NAME].key.cert.len()
    }

    #[track_caller]
    fn assert_refused(&self, why: &str, next: &str) {
        let problems = self.files.problems();
        assert!(matches!(&problems[..], [only] if only.why.contains(why) && only.next.contains(next)), "{problems:#?}");
        assert!(self.files.certificates_by_name().is_empty());
    }
}

fn sample(name: &str) -> Vec<u8> {
    fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("src/certificates/tests/fixtures").join(name)).unwrap()
}

fn generate(name: &str) -> PemBundle {
    self_signed(name, unix_s()..unix_s() + DAY)
}

#[test]
fn keys_of_keytool_and_files_in_der_are_served() {
    for (chain, key) in [
        ("keytool-p256.pem", "keytool-p256.pem"),
        ("keytool-p384.pem", "keytool-p384.pem"),
        ("p256.der", "p256-pkcs8.der"),
        ("p256.der", "p256-sec1.der"),
        ("rsa.der", "rsa-pkcs1.der"),
        ("rsa.der", "rsa.pem"),
    ] {
        assert_eq!(Directory::new().with("a.cer", sample(chain)).with("a.key", sample(key)).served(), 1);
    }
}

#[test]
fn text_is_served_however_it_was_saved_or_joined() {
    let PemBundle { chain, key, .. } = generate(NAME);
    let issuer = generate("issuer.test").chain;
    let blocks = [chain.as_str(), &issuer, &key];
    let windows = format!("\u{feff}{}", blocks.concat().replace('\n', "\r\n"));

    let files: [Vec<u8>; 7] = [
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        blocks.join("\u{feff}").into(),
        blocks.map(str::trim).concat().into(),
        blocks.concat().replace('\n', " \n    ").into(),
        [b"# M\xfcller, not ENCRYPTED\n", blocks.concat().as_bytes()].concat(),
        [issuer.as_str(), &chain, &key].concat().into(),
    ];
    for contents in files {
        assert_eq!(Directory::new().with("a.pem", contents).served(), 2);
    }
}

#[test]
fn layouts_of_other_tools_are_served_with_the_whole_chain() {
    let PemBundle { chain: leaf, key, .. } = generate(NAME);
    let chain = leaf.clone() + &generate("issuer.test").chain;

    let layouts: [(&str, &str, &str, &[&str]); 9] = [
        ("", "shop.test+1.pem", "shop.test+1-key.pem", &[]),
        ("", "cert.pem", "key.pem", &[]),
        ("", "fullchain.pem", "privkey.pem", &["cert.pem", "chain.pem", "README"]),
        ("", "a.crt", "a.key", &["a.issuer.crt", "a.json", "acme.env", "acme.env~", "acme.d/token"]),
        ("", "acme.envoy.test.crt", "acme.envoy.test.key", &[]),
        ("letsencrypt/live/a/", "fullchain.pem", "privkey.pem", &["cert.pem"]),
        (".lego/certificates/", "a.crt", "a.key", &["a.issuer.crt", "a.json", "a.pfx"]),
        ("caddy/certificates/authority/a/", "a.crt", "a.key", &["a.json", "../../../pki/root.crt"]),
        ("a_ecc/", "fullchain.cer", "a.key", &["a.cer", "ca.cer"]),
    ];
    for (place, chain_file, key_file, others) in layouts {
        let mut directory =
            Directory::new().with(&format!("{place}{chain_file}"), &chain).with(&format!("{place}{key_file}"), &*key);
        for other in others {
            directory = directory.with(&format!("{place}{other}"), &leaf);
        }
        assert_eq!(directory.served(), 2, "{place}{chain_file}");
    }
}

#[test]
fn file_with_its_own_key_takes_none_from_its_neighbours() {
    let directory = Directory::new()
        .with("cert.pem", sample("rsa.pem"))
        .with("fullchain.pem", sample("p256.der"))
        .with("privkey.pem", sample("p256-sec1.der"));
    assert_eq!(directory.served(), 1);
}

#[test]
fn backups_and_staging_certificates_stay_out_of_use() {
    for stem in ["old/a", "certificates/acme-staging-v02.api.letsencrypt.org-directory/a/a"] {
        let directory = Directory::new().with(&format!("{stem}.crt"), sample("rsa.pem"));
        directory.with(&format!("{stem}.key"), sample("rsa.pem")).assert_refused("the proxy reads", "");
    }
}

#[test]
fn refusal_has_the_true_cause_and_a_command() {
    for (chain, key, why, next) in [
        ("p256.der", "encrypted.pem", "a.key: the key has a passphrase", "openssl pkey"),
        ("p256.der", "encrypted-sec1.pem", "a.key: the key has a passphrase", "openssl pkey"),
        ("p256.der", "encrypted.der", "a.key: the key has a passphrase", "openssl pkey"),
        ("p521.pem", "p521.pem", "its key is P-521", "openssl genpkey"),
        ("rsa1024.pem", "rsa1024.pem", "RSA with 1024 bits", "openssl genpkey"),
        ("chain.p7b", "p256-sec1.der", "PKCS #7", "openssl pkcs7"),
        ("rsa.der", "p256-pkcs8.der", "does not belong", ""),
        ("rsa.der", "rsa.der", "no private key", "NAME.key"),
    ] {
        Directory::new().with("a.crt", sample(chain)).with("a.key", sample(key)).assert_refused(why, next);
    }

    Directory::new().with("a.pfx", sample("store.p12")).assert_refused("PKCS #12", "openssl pkcs12");
    Directory::new().with("keystore", sample("store.jks")).assert_refused("Java", "keytool");
}

#[test]
fn key_without_its_public_part_is_still_checked_against_the_certificate() {
    let mut other_key = sample("p256-pkcs8.der");
    *other_key.last_mut().unwrap() ^= 1;

    Directory::new().with("a.crt", sample("p256.der")).with("a.key", other_key).assert_refused("does not belong", "");
}

#[test]
fn damaged_der_causes_no_panic() {
    let certificate = pem::from_file(&sample("p256.der")).unwrap();
    let key = sample("p256-pkcs8.der");

    for index in 0..key.len() {
        for bytes in
            [&[0][..], &[0x80], &[0x88, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff], &[0x30, 0x80].repeat(500)]
        {
            let Ok(damaged) = pem::from_file(&[&key[..index], bytes, &key[index + 1..]].concat()) else { continue };
            let _ = TlsCertificate::of_pem(&certificate, &damaged);
        }
    }
}
