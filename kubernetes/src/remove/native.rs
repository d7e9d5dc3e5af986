//! Recognises the state directory of an overlayd that was installed on the machine itself. It has the same path as a node's,
//! and may hold the only copy of an authority's key.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_wire::kubernetes::NODE_LABEL;
use overlay_wire::membership::SignedCertificate;
use serde_json::Value;

/// The length of the header of a state file. It is the same in every release.
const HEAD_BYTES: usize = 54;

/// Says why a state directory is not that of a node's overlayd, which runs as the user `owner`. A missing one is fine.
pub(super) fn evidence(directory: &Path, owner: u32) -> io::Result<Option<&'static str>> {
    match directory.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
        Ok(found) if found.uid() != owner => return Ok(Some("it does not belong to root")),
        Ok(_) => {}
    }
    let mut copies = Vec::new();
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name();
        if name.as_encoded_bytes().starts_with(b"issuer.") {
            return Ok(Some("it holds an authority's key"));
        }
        if name == "membership.a" || name == "membership.b" {
            copies.push(is_of_node(&fs::read(directory.join(name))?));
        }
    }
    Ok(if copies.contains(&Some(false)) {
        Some("its membership is not that of a Kubernetes node")
    } else if !copies.is_empty() && !copies.contains(&Some(true)) {
        Some("its membership cannot be read")
    } else {
        None
    })
}

/// Whether a copy of the membership has a node's certificate, or `None` if it is damaged.
fn is_of_node(file: &[u8]) -> Option<bool> {
    let saved: Value = serde_json::from_slice(file.get(HEAD_BYTES..)?).ok()?;
    let signed = SignedCertificate::decode(&STANDARD.decode(saved["certificate"].as_str()?).ok()?).ok()?;
    Some(signed.certificate.labels.contains_key(NODE_LABEL))
}

#[cfg(test)]
mod tests {
    use overlay_wire::membership::{CaId, Certificate, MemberRights, SerialNumber};

    use super::*;

    fn membership(label: &str) -> Vec<u8> {
        let certificate = Certificate {
            ca: CaId([1; 16]),
            identity: [2; 32],
            name: "n1".to_owned(),
            serial: SerialNumber(1),
            admitted: SerialNumber(1),
            grants: Vec::new(),
            max_prefixes: 1,
            labels: [(label.to_owned(), "a".to_owned())].into(),
            rights: MemberRights::NONE,
            not_before: 0,
            not_after: 1,
        };
        let bytes = SignedCertificate { certificate, signature: [0; 64] }.to_bytes();
        let saved = serde_json::json!({ "certificate": STANDARD.encode(bytes) });
        [&[0; HEAD_BYTES][..], saved.to_string().as_bytes()].concat()
    }

    #[test]
    fn only_the_membership_of_a_node_may_go() {
        let directory = tempfile::tempdir().unwrap();
        let (path, owner) = (directory.path(), directory.path().metadata().unwrap().uid());
        fs::write(path.join("membership.a"), "damaged").unwrap();
        fs::write(path.join("membership.b"), membership(NODE_LABEL)).unwrap();
        assert_eq!(evidence(path, owner).unwrap(), None);
        fs::write(path.join("membership.b"), membership("zone")).unwrap();
        assert_eq!(evidence(path, owner).unwrap(), Some("its membership is not that of a Kubernetes node"));
    }

    #[test]
    fn directory_of_another_user_or_with_a_key_or_an_unknown_membership_is_spared() {
        let directory = tempfile::tempdir().unwrap();
        let (path, owner) = (directory.path(), directory.path().metadata().unwrap().uid());
        let add = |name: &str| {
            fs::write(path.join(name), "").unwrap();
            evidence(path, owner).unwrap()
        };
        assert_eq!(evidence(&path.join("missing"), owner).unwrap(), None);
        assert_eq!(add("plumbing.json"), None);
        assert_eq!(evidence(path, owner + 1).unwrap(), Some("it does not belong to root"));
        assert_eq!(add("membership.b"), Some("its membership cannot be read"));
        assert_eq!(add("issuer.a"), Some("it holds an authority's key"));
    }
}
