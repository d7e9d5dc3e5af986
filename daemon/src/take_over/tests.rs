use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::Code;
use overlay_dataplane::Conntrack;
use overlay_dataplane::service::NatTranslator;

use super::link::{FlowTableKind, HandOverError, HandOverFrame, HandOverLink};
use super::message::{HandOverMessage, VERSIONS, common_version};
use super::shared_settings::SharedHostSettings;
use super::successor::check_release;
use crate::process::upgrades::{AfterHandOver, Upgrades};

const LONG: Duration = Duration::from_secs(60);

/// The bytes of one frame.
fn frame(send: impl FnOnce(&HandOverLink)) -> Vec<u8> {
    let (near, mut far) = UnixStream::pair().unwrap();
    send(&HandOverLink::new(near).unwrap());
    let mut bytes = Vec::new();
    far.read_to_end(&mut bytes).unwrap();
    bytes
}

fn receive(bytes: &[u8]) -> Result<HandOverFrame, HandOverError> {
    let (near, mut far) = UnixStream::pair().unwrap();
    far.write_all(bytes).unwrap();
    drop(far);
    HandOverLink::new(near).unwrap().receive(LONG)
}

#[test]
fn predecessor_before_0_6_is_refused_with_the_step() {
    let refusal = check_release("0.5.0+549722eac2").unwrap_err();
    assert_eq!(refusal.code, Code::Unsupported.name());
    assert!(refusal.why.contains("0.5.0") && refusal.next.contains("reboot"), "{refusal}");
    check_release("0.6.0+0a85bc974e").unwrap();
}

#[test]
fn every_changed_bit_and_every_cut_is_refused() {
    let whole = frame(|link| link.send_flows(FlowTableKind::Filter, b"some flows").unwrap());
    assert!(
        matches!(receive(&whole), Ok(HandOverFrame::Flows(FlowTableKind::Filter, flows)) if flows == b"some flows")
    );
    for length in 1..whole.len() {
        assert!(matches!(receive(&whole[..length]), Err(HandOverError::Damaged(_))), "cut at {length}");
    }
    for bit in 0..whole.len() * 8 {
        let mut changed = whole.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(matches!(receive(&changed), Err(HandOverError::Damaged(_))), "bit {bit}");
    }
}

#[test]
fn more_descriptors_than_fit_a_frame_arrive_with_their_names() {
    let [near, far] = <[_; 2]>::from(UnixStream::pair().unwrap()).map(|end| HandOverLink::new(end).unwrap());
    let open = |number: u32| (number.to_string(), OwnedFd::from(std::fs::File::open("/dev/null").unwrap()));
    let sent: Vec<_> = (0..70).map(open).collect();
    near.send_descriptors(&sent).unwrap();
    let next =
        || if let Ok(HandOverFrame::Descriptors(some)) = far.receive(LONG) { some } else { panic!("no descriptors") };
    assert!([next(), next()].iter().flatten().map(|(name, _)| name).eq(sent.iter().map(|(name, _)| name)));
    let bare = frame(|link| link.send_descriptors(&sent[..1]).unwrap());
    assert!(matches!(receive(&bare), Err(HandOverError::Damaged(_))), "its descriptor was lost on the way");
}

#[test]
fn newest_common_version_is_chosen() {
    let (oldest, newest) = VERSIONS;
    assert_eq!(common_version((oldest, newest + 5)), Some(newest));
    assert_eq!(common_version((0, oldest)), Some(oldest));
    assert_eq!([(newest + 1, newest + 2), (0, oldest - 1)].map(common_version), [None; 2]);
}

#[test]
fn only_settings_that_both_know_and_fewer_workers_stand_in_the_way() {
    let shared_settings = |settings: &str, workers: u16| -> SharedHostSettings {
        serde_json::from_str(&format!(r#"{{"settings":{{{settings}}},"workers":{workers}}}"#)).unwrap()
    };
    let before = shared_settings(r#""a":"1","b":"1""#, 2);
    assert_eq!(shared_settings(r#""a":"1","c":"7""#, 3).incompatibility(&before), None);
    assert_eq!(shared_settings(r#""a":"2","b":"2""#, 2).incompatibility(&before).unwrap(), "a, b have changed");
    assert_eq!(shared_settings(r#""a":"1""#, 1).incompatibility(&before).unwrap(), "there are fewer workers");
}

/// A release must read the messages of its neighbours, and write nothing less.
#[test]
fn messages_of_version_1_are_read_whole() {
    let lines = include_str!("../../../tests/fixtures/hand-over-1/messages.jsonl").lines();
    assert!(lines.clone().count() >= 10);
    for line in lines {
        let message: HandOverMessage = serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        assert_includes(&serde_json::to_value(message).unwrap(), &serde_json::from_str(line).unwrap());
    }
}

#[test]
fn flows_of_version_1_are_read_whole() {
    let now = Instant::now();
    let (filter, services) = (Conntrack::new(1024, [1; 16], now), NatTranslator::new(16_000, [1; 16], now));
    assert_eq!(filter.apply_changes(include_bytes!("../../../tests/fixtures/hand-over-1/filter-flows"), now), 0);
    assert_eq!(services.apply_changes(include_bytes!("../../../tests/fixtures/hand-over-1/service-flows"), now), 0);
    assert_eq!((filter.len(), services.len()), (6, 2));
}

/// Checks that a value has all of an older one. It may have more fields.
fn assert_includes(new: &serde_json::Value, old: &serde_json::Value) {
    match old {
        serde_json::Value::Object(fields) => fields.iter().for_each(|(key, old)| assert_includes(&new[key], old)),
        serde_json::Value::Array(items) => {
            items.iter().enumerate().for_each(|(at, old)| assert_includes(&new[at], old))
        }
        _ => assert_eq!(new, old),
    }
}

#[test]
fn only_root_and_the_daemons_user_may_ask_for_an_upgrade() {
    // A daemon that lingers refuses even those who may ask, so no program is started.
    let upgrades = Arc::new(Upgrades::new(Path::new("overlayd.toml"), AfterHandOver::Linger));
    let own = overlay_forwarder::device::own_uid();
    for (caller, code) in [(0, Code::Unsupported), (own, Code::Unsupported), (own + 1, Code::Permission)] {
        assert_eq!(upgrades.start_successor(caller).unwrap_err().code, code.name(), "user {caller}");
    }
}
