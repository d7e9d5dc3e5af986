//! The URLs that definitions may have.

use serde_json::json;

use super::*;
use crate::Site;
use crate::mesh::ServiceRules;

#[test]
fn url_has_one_spelling() {
    for (written, canonical, port) in [
        ("HTTPS://NAS.lan:443/", "https://nas.lan", 443),
        ("http://my_box.", "http://my_box.", 80),
        ("https://192.0.2.7:80", "https://192.0.2.7:80", 80),
        ("http://[2001:DB8:0::7]", "http://[2001:db8::7]", 80),
        ("http://[::1]:81", "http://[::1]:81", 81),
        ("http://[::ffff:127.0.0.1]:81", "http://127.0.0.1:81", 81),
        ("http://[64:ff9b::192.0.2.7]", "http://[64:ff9b::c000:207]", 80),
    ] {
        let url: BackendUrl = written.parse().unwrap();
        assert_eq!((url.to_string().as_str(), url.port), (canonical, port));
        assert_eq!(canonical.parse(), Ok(url));
    }
}

#[test]
fn malformed_url_is_refused_with_its_cause() {
    for (rests, error) in [
        ("a/b a// a?b a#b", UrlError::Path),
        ("u@a u:p/q@a", UrlError::Credentials),
        ("a: a:0 a:65536 a:+80 a:http", UrlError::Port),
        (":80 . a..b *.a ä.lan a\\b a\0 ::1 [::1 [a] [fe80::1%25eth0] [192.0.2.7]", UrlError::Host),
        ("2851997447 0xA9FE0707 0251.0376.7.7 169.254.1799 169.254.7.0x7 169.254.7.7. 127.1 0", UrlError::Host),
    ] {
        for rest in rests.split(' ') {
            assert_eq!(format!("http://{rest}").parse::<BackendUrl>(), Err(error), "{rest}");
        }
    }
    assert_eq!("h2c://a".parse::<BackendUrl>(), Err(UrlError::Scheme));
}

#[test]
fn forbidden_address_is_found_in_every_embedding() {
    for (addresses, verdict) in [
        (
            "169.254.7.7 ::ffff:169.254.7.7 64:ff9b::169.254.7.7 2002:a9fe:707::1 febf::1",
            Err(ForbiddenAddress::LinkLocal),
        ),
        ("100.100.100.200 64:ff9b::168.63.129.16 fd00:ec2::254 fd20:ce::254", Err(ForbiddenAddress::Metadata)),
        ("0.0.0.0 :: ::ffff:0.0.0.0 224.0.0.1 255.255.255.255 ff02::1", Err(ForbiddenAddress::Reserved)),
        ("::169.254.7.7 ::ffff:0:169.254.7.7 64:ff9b:1::a9fe:707 64:ff9b::127.0.0.1", Err(ForbiddenAddress::Reserved)),
        ("169.253.7.7 100.100.100.201 10.0.0.1 fd00::1 2001:db8::1 127.0.1.1 ::1", Ok(())),
    ] {
        for address in addresses.split(' ') {
            assert_eq!(check_address(address.parse().unwrap()), verdict, "{address}");
        }
    }
}

#[test]
fn refusal_never_quotes_a_password() {
    for url in ["https://u:hunter2@a", "ftp://u:hunter2@a", "u:hunter2@a", "https://u:hunter2", "http://a?k=hunter2"] {
        for site in [json!({ "to": url }), json!({ "to": { url: 1 } }), json!({ "to": "a", "mirror": { "to": url } })] {
            let fault = Site::parse("a.test", &site.to_string()).unwrap_err();
            assert!(fault.key.ends_with("to") && !fault.to_string().contains("hunter2"), "{fault}");
        }
    }
}

#[test]
fn only_a_url_can_stand_in_for_the_tls_name() {
    let parse = |to| {
        let site = json!({ "to": to, "tls": { "ca": include_str!("../authority.test.pem") } });
        Site::parse("a.test", &site.to_string())
    };
    assert!(parse(json!("https://nas.lan")).is_ok());
    assert_eq!(parse(json!({ "https://nas.lan": 1, "web": 1 })).unwrap_err().key, "tls");
}

#[test]
fn mesh_refuses_urls() {
    for (rules, key) in [
        (json!({ "to": "http://a" }), "to"),
        (json!({ "mirror": { "to": "http://a" } }), "mirror.to"),
        (json!({ "mirror": ["http://a", 5] }), "mirror.to"),
        (json!({ "rule": [{ "forward_auth": { "to": "http://a", "path": "/" } }] }), "rule 1.forward_auth.to"),
    ] {
        assert_eq!(ServiceRules::parse("api", &rules.to_string()).unwrap_err().key, key);
    }
}
