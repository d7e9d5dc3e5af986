//! The file as people write it, and its faults.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use super::*;

const TOKEN: &str = "s3cret-Zq8vK1xW7pLm";

fn read_with(contents: impl AsRef<[u8]>, other_file: &str) -> AcmeCredentials {
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), Permissions::from_mode(0o750)).unwrap();
    fs::write(directory.path().join(FILE_NAME), contents).unwrap();
    fs::write(directory.path().join("other"), other_file).unwrap();
    AcmeCredentials::read(directory.path())
}

fn read(contents: impl AsRef<[u8]>) -> AcmeCredentials {
    read_with(contents, &format!("{TOKEN}\r\n"))
}

fn by_dns() -> AcmeSettings {
    AcmeSettings { challenge: AcmeChallenge::Dns, ..AcmeSettings::default() }
}

#[test]
fn forms_of_shells_compose_and_windows_give_the_same_token() {
    let plain = read(format!("CF_DNS_API_TOKEN={TOKEN}"));
    let ProviderApi::Cloudflare(api) = plain.provider().unwrap().api else { panic!("another provider") };
    assert_eq!(api.logins[0].records["authorization"], format!("Bearer {TOKEN}"));

    for form in [
        "\u{feff}# a comment\r\n\r\nexport CF_DNS_API_TOKEN=\"@\" # mine\r\n",
        "  - CLOUDFLARE_DNS_API_TOKEN = '@'\nTZ=${TZ}\nCF_ZONE_API_TOKEN=\n",
        "CF_API_TOKEN=old\rCLOUDFLARE_API_TOKEN=@\t# Caddy's name",
        "CF_DNS_API_TOKEN_FILE=other",
    ] {
        assert_eq!(read(form.replace('@', TOKEN)).revision(), plain.revision(), "{form}");
    }

    let wide: Vec<u8> = format!("\u{feff}CF_DNS_API_TOKEN={TOKEN}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(read(wide).revision(), plain.revision());
    assert_ne!(read(format!("CF_DNS_API_TOKEN={TOKEN}#1")).revision(), plain.revision());
    assert_eq!(read(r#"HTTPREQ_PASSWORD="a\"\\ #b""#).revision(), read(r#"HTTPREQ_PASSWORD='a"\ #b'"#).revision());
}

#[test]
fn faults_are_explained_without_text_from_the_file() {
    for (form, cause) in [
        ("\n@", "line 2: write NAME=VALUE"),
        ("s3cret==", "it has none of"),
        ("CF_DNS_API_TOKEN: @=", "line 1: write NAME=VALUE"),
        ("CF_DNS_API_TOKEN=\"@", "closing quote"),
        ("CF_DNS_API_TOKEN=Bearer @", "a space"),
        ("CF_DNS_API_TOKEN=${@}", "not expanded"),
        ("CF_DNS_API_TOKEN_FILE=@", "does not exist"),
        ("CF_DNS_API_TOKEN_FILE=/dev/zero", "not a regular file"),
        ("CF_API_KEY=@", "CF_API_EMAIL is missing"),
        ("CF_API_KEY=@\nHTTPREQ_ENDPOINT=https://a.test", "several"),
        ("HTTPREQ_ENDPOINT=@", "write a URL"),
        ("HTTPREQ_ENDPOINT=http://a.test:99999/@", "line 1"),
        ("HTTPREQ_ENDPOINT=http://[::1]:8080/@", "loopback"),
        ("HTTPREQ_ENDPOINT=https://a.test\nHTTPREQ_PASSWORD=@", "HTTPREQ_USERNAME is missing"),
        ("RFC2136_NAMESERVER=ns.test:@", "HOST:PORT"),
        ("RFC2136_NAMESERVER=ns.test\nRFC2136_TSIG_KEY=a\nRFC2136_TSIG_SECRET=@!", "line 3: the key is not in Base64"),
        ("RFC2136_NAMESERVER=ns.test\nRFC2136_TSIG_FILE=other", "tsig-keygen"),
        ("CF_DNS_API_TOKEN=@\nLEGO_EAB_KID=@", "LEGO_EAB_HMAC is missing"),
    ] {
        let shown = format!("{:?}", read(form.replace('@', TOKEN)).problems(Some(&by_dns())));
        assert!(shown.contains(cause) && !shown.to_lowercase().contains("s3cret"), "{form}: {shown}");
    }
}

#[test]
fn key_file_of_bind_and_newer_names_are_read() {
    let key_file = "key \"Acme.\" {\n\talgorithm hmac-sha512;\n\tsecret \"//8+AQ==\";\n};\n";
    let credentials = read_with("DNSUPDATE_NAMESERVER=[2001:db8::1]:5353\nDNSUPDATE_TSIG_FILE=other", key_file);

    let ProviderApi::Rfc2136(server) = credentials.provider().unwrap().api else { panic!("another provider") };
    assert_eq!((server.host.as_str(), server.port), ("2001:db8::1", 5353));
    assert_eq!(format!("{} {}", server.key.name(), server.key.algorithm()), "acme hmac-sha512");
}

#[test]
fn external_account_needs_no_provider_and_can_be_tied_to_an_authority() {
    let credentials = read("LEGO_EAB_KID=k\nLEGO_EAB_HMAC=_-8\nLEGO_SERVER=https://ca.test/dir");
    let applies_to = |url| credentials.external_account(&Uri::from_static(url)).unwrap().is_some();

    assert!(applies_to("https://ca.test/dir") && !applies_to("https://other.test/dir"));
    assert_eq!(credentials.problems(Some(&AcmeSettings::default())), []);
}

#[test]
fn missing_file_matters_only_for_dns() {
    let credentials = AcmeCredentials::read(tempfile::tempdir().unwrap().path());

    assert!(credentials.problems(Some(&by_dns()))[0].why.ends_with("acme.env: the file is missing"));
    assert_eq!(credentials.problems(Some(&AcmeSettings::default())), []);
}

#[test]
fn file_is_reported_only_if_everybody_can_reach_and_read_it() {
    let directory = tempfile::tempdir_in("/tmp").unwrap();
    let file = directory.path().join(FILE_NAME);
    fs::write(&file, "CF_DNS_API_TOKEN=a").unwrap();

    for (directory_mode, file_mode, problems) in [(0o755, 0o644, 1), (0o750, 0o644, 0), (0o755, 0o640, 0)] {
        fs::set_permissions(directory.path(), Permissions::from_mode(directory_mode)).unwrap();
        fs::set_permissions(&file, Permissions::from_mode(file_mode)).unwrap();
        assert_eq!(AcmeCredentials::read(directory.path()).problems(Some(&by_dns())).len(), problems);
    }
}

#[test]
fn secret_is_hidden_also_in_part() {
    let credentials = read(format!("CF_DNS_API_TOKEN={TOKEN}"));
    assert_eq!(credentials.redact(&format!("é {TOKEN}, {}…", &TOKEN[..10])), "é [hidden], [hidden]…");
}
