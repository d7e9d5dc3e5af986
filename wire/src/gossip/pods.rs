//! PODS records: a Kubernetes node's statement about the workload at one of its addresses.
//!
//! They are never gossiped, and are signed under their own domain tag so that they cannot pass for gossip records.
//! A record is its body followed by the signature. The other signed fields travel beside it or follow from the channel.

use std::net::IpAddr;
use std::sync::Arc;

use super::record::RecordKind;
use crate::HostId;
use crate::codec::{BodyError, DecodeError, Reader, put_ip};
use crate::kubernetes::policy::{NamedPort, ObjectLabels, Pod, PolicyProtocol, Workload};

/// The largest body. Ordinary pods take 100 to 500 bytes.
pub const MAX_POD_BYTES: usize = 16 * 1024;
/// The length of the signature behind a body.
pub const SIGNATURE_BYTES: usize = 64;
/// The domain tag at the start of the bytes that the owner signs.
const DOMAIN: &[u8] = b"overlay pod record v1\0";
/// Kubernetes' longest label key: a prefix of 253 bytes, a slash and a name of 63.
const MAX_KEY_BYTES: usize = 317;
/// The label keys that are written as their place in this list, counted from 1. The list is part of the format and never changes.
const COMMON_KEYS: [&str; 16] = [
    "app",
    "app.kubernetes.io/component",
    "app.kubernetes.io/instance",
    "app.kubernetes.io/managed-by",
    "app.kubernetes.io/name",
    "app.kubernetes.io/part-of",
    "app.kubernetes.io/version",
    "apps.kubernetes.io/pod-index",
    "batch.kubernetes.io/controller-uid",
    "batch.kubernetes.io/job-name",
    "controller-revision-hash",
    "controller-uid",
    "helm.sh/chart",
    "job-name",
    "pod-template-hash",
    "statefulset.kubernetes.io/pod-name",
];
const OTHER: u8 = 1;
const POD: u8 = 2;

/// The fields that a signature covers besides the body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PodRecordHead {
    /// The node that signs.
    pub owner: HostId,
    /// The address that the record is about.
    pub address: IpAddr,
    /// The owner's run. A record of a later run replaces every record of an earlier one.
    pub boot_epoch: u64,
    /// Orders the records of one run.
    pub version: u64,
}

impl PodRecordHead {
    /// The bytes that the owner signs. An empty body withdraws the address.
    #[must_use]
    pub fn signed_bytes(&self, cluster: &[u8; 32], body: &[u8]) -> Vec<u8> {
        let mut out = [DOMAIN, cluster, &self.owner.0, &RecordKind::PODS.0.to_be_bytes()].concat();
        put_ip(&mut out, self.address);
        out.extend_from_slice(&self.boot_epoch.to_be_bytes());
        out.extend_from_slice(&self.version.to_be_bytes());
        out.extend_from_slice(body);
        out
    }
}

/// The body that describes a workload. Nothing is ever left out, because a missing label can make a selector match.
///
/// # Errors
/// When the pod takes more than [`MAX_POD_BYTES`], or has a text that Kubernetes would not accept.
pub fn encode_workload(workload: &Workload) -> Result<Vec<u8>, BodyError> {
    let Workload::Pod(pod) = workload else { return Ok(vec![OTHER]) };
    let mut out = vec![POD];
    put_text(&mut out, "pod namespace", &pod.namespace)?;
    put_text(&mut out, "pod name", &pod.name)?;
    // A count beyond 16 bits belongs to a body that is too large anyway.
    out.extend_from_slice(&(pod.labels.len() as u16).to_be_bytes());
    for (key, value) in &pod.labels {
        put_key(&mut out, key)?;
        put_text(&mut out, "label value", value)?;
    }
    out.extend_from_slice(&(pod.ports.len() as u16).to_be_bytes());
    for NamedPort { name, protocol, port } in &pod.ports {
        put_text(&mut out, "port name", name)?;
        out.push(protocol.number());
        out.extend_from_slice(&port.to_be_bytes());
    }
    if out.len() > MAX_POD_BYTES {
        return Err(BodyError::TooLarge { bytes: out.len(), max: MAX_POD_BYTES });
    }
    Ok(out)
}

/// Reads a body that is not empty. Bytes that a newer version has added at the end are ignored.
///
/// # Errors
/// When it is too long, cut short, or not what [`encode_workload`] writes.
pub fn decode_workload(body: &[u8]) -> Result<Workload, DecodeError> {
    if body.len() > MAX_POD_BYTES {
        return Err(DecodeError::TooLong { field: "pod", max: MAX_POD_BYTES });
    }
    let reader = &mut Reader::new(body);
    match reader.u8("occupant")? {
        OTHER => return Ok(Workload::Other),
        POD => {}
        _ => return Err(DecodeError::Value { field: "occupant" }),
    }
    let (namespace, name) = (text(reader, "pod namespace")?, text(reader, "pod name")?);
    let mut labels = ObjectLabels::new();
    for _ in 0..reader.u16("count of labels")? {
        let key = key(reader)?;
        if labels.last_key_value().is_some_and(|(last, _)| *last >= key) {
            return Err(DecodeError::Value { field: "label key" });
        }
        labels.insert(key, text(reader, "label value")?);
    }
    let mut ports = Vec::new();
    for _ in 0..reader.u16("count of ports")? {
        let name = text(reader, "port name")?;
        let protocol = PolicyProtocol::from_number(reader.u8("port protocol")?);
        let protocol = protocol.ok_or(DecodeError::Value { field: "port protocol" })?;
        ports.push(NamedPort { name, protocol, port: reader.u16("port")? });
    }
    Ok(Workload::Pod(Arc::new(Pod { namespace, name, labels, ports })))
}

fn put_key(out: &mut Vec<u8>, key: &str) -> Result<(), DecodeError> {
    if let Some(place) = COMMON_KEYS.iter().position(|common| *common == key) {
        out.push(place as u8 + 1);
        return Ok(());
    }
    check("label key", key.as_bytes(), MAX_KEY_BYTES)?;
    out.push(0);
    out.extend_from_slice(&(key.len() as u16).to_be_bytes());
    out.extend_from_slice(key.as_bytes());
    Ok(())
}

fn key(reader: &mut Reader<'_>) -> Result<String, DecodeError> {
    let field = "label key";
    let key = match usize::from(reader.u8(field)?).checked_sub(1) {
        Some(place) => COMMON_KEYS.get(place).map(|key| (*key).to_owned()),
        None => {
            let len = reader.u16(field)?.into();
            let key = check(field, reader.bytes(field, len)?, MAX_KEY_BYTES)?;
            (!COMMON_KEYS.contains(&key)).then(|| key.to_owned())
        }
    };
    key.ok_or(DecodeError::Value { field })
}

fn put_text(out: &mut Vec<u8>, field: &'static str, text: &str) -> Result<(), DecodeError> {
    check(field, text.as_bytes(), u8::MAX.into())?;
    out.push(text.len() as u8);
    out.extend_from_slice(text.as_bytes());
    Ok(())
}

fn text(reader: &mut Reader<'_>, field: &'static str) -> Result<String, DecodeError> {
    let len = reader.u8(field)?.into();
    check(field, reader.bytes(field, len)?, len).map(str::to_owned)
}

/// Texts end up in logs and on terminals, so they are printable ASCII without spaces.
fn check<'a>(field: &'static str, bytes: &'a [u8], max: usize) -> Result<&'a str, DecodeError> {
    if bytes.len() > max {
        return Err(DecodeError::TooLong { field, max });
    }
    let text = str::from_utf8(bytes).ok().filter(|_| bytes.iter().all(u8::is_ascii_graphic));
    text.ok_or(DecodeError::Value { field })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(labels: &[(&str, &str)]) -> Workload {
        Workload::Pod(Arc::new(Pod {
            namespace: "ns".into(),
            name: "p".into(),
            labels: labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            ports: vec![NamedPort { name: "h".into(), protocol: PolicyProtocol::Sctp, port: 80 }],
        }))
    }

    #[test]
    fn pod_has_these_bytes() {
        let (pod, bytes) =
            (pod(&[("app", "w"), ("x", "")]), b"\x02\x02ns\x01p\0\x02\x01\x01w\0\0\x01x\0\0\x01\x01h\x84\0\x50");
        assert_eq!(encode_workload(&pod).as_deref(), Ok(&bytes[..]));
        assert_eq!(decode_workload(bytes), Ok(pod.clone()));
        assert_eq!(decode_workload(&[&bytes[..], b"newer"].concat()), Ok(pod));
        assert!((0..bytes.len()).all(|length| decode_workload(&bytes[..length]).is_err()));
        assert_eq!(encode_workload(&Workload::Other), Ok(vec![1]));
    }

    #[test]
    fn longest_key_comes_back_and_a_longer_one_is_refused() {
        let longest = pod(&[(&"k".repeat(317), "")]);
        assert_eq!(decode_workload(&encode_workload(&longest).unwrap()), Ok(longest));
        assert!(encode_workload(&pod(&[(&"k".repeat(318), "")])).is_err());
        assert!(encode_workload(&pod(&[("k", &"v".repeat(256))])).is_err());
        assert!(encode_workload(&pod(&[("k", "\x1b[2J")])).is_err());
    }

    #[test]
    fn labels_that_encoding_would_not_write_are_refused() {
        let with = |count: u8, labels: &[u8]| decode_workload(&[b"\x02\0\0\0", &[count][..], labels, b"\0\0"].concat());
        assert!(with(2, b"\x01\0\x02\0").is_ok(), "the control");
        assert!(with(2, b"\x02\0\x01\0").is_err(), "out of order");
        assert!(with(2, b"\x01\0\x01\0").is_err(), "twice");
        assert!(with(1, b"\0\0\x03app\0").is_err(), "a common key written out");
        assert!(with(1, b"\x11\0").is_err(), "beyond the common keys");
        assert!(with(1, b"\x01\x01\n").is_err(), "not printable");
    }
}
